//! Property test: on random fleets, the state machine accepts every decision, with several plans in
//! flight.

use super::*;
use proptest::prelude::*;

fn rule(number: u8) -> CommandBody {
    let scope = Scope::Host;
    let kind = match number {
        0 => RuleKind::Apart { scope, unless_same: None },
        1 => RuleKind::Together { scope },
        2 => RuleKind::AtMost { scope, count: 2 },
        3 => RuleKind::Spread { scope, max_skew: 1 },
        _ => RuleKind::Apart { scope: Scope::Datastore, unless_same: Some("app".to_owned()) },
    };
    let spec = RuleSpec {
        selector: Selector::default(),
        each: Some("app".to_owned()),
        strength: Strength::Required,
        kind,
    };
    let id = RuleId::from_bytes([1; 16]);
    CommandBody::CreateRule(Box::new(NewRule {
        id,
        name: "kept".to_owned(),
        spec,
        labels: Default::default(),
    }))
}

/// One random container VM: CPUs, priority, whether it belongs to the other endpoint, and the value
/// of the label `app`.
type RandomVm = (u64, i16, bool, Option<u8>);

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]
    #[test]
    fn state_machine_accepts_every_decision_with_several_plans_in_flight(
        hosts in 1..5_u8,
        vms in prop::collection::vec(
            (1..4_u64, 0..3_i16, any::<bool>(), prop::option::of(0..2_u8)), 1..24),
        ends in prop::collection::vec(1..24_u8, 0..6),
        kept in prop::option::of(0..5_u8),
    ) {
        let vms: Vec<RandomVm> = vms;
        let mut cell = Cell::shared(hosts);
        cell.apply_command(command(OTHER_ENDPOINT, new_image(&[], 100))).unwrap();
        if let Some(number) = kept {
            cell.apply(rule(number)).unwrap();
        }
        let mut scenario = Scenario::of(cell);
        let mut in_flight: Vec<Plan> = Vec::new();
        let mut endpoints: Vec<EndpointId> = Vec::new();
        for (n, (cpus, priority, other, app)) in (1..).zip(&vms) {
            let endpoint = if *other { OTHER_ENDPOINT } else { ENDPOINT };
            endpoints.push(endpoint);
            let demand = Demand {
                cpu: MilliCpus::whole(*cpus),
                priority: *priority,
                disk: Bytes::gib(7),
                ..demand()
            };
            let mut spec = spec(demand);
            if let Some(app) = app {
                spec.labels.insert("app".to_owned(), app.to_string());
            }
            scenario.cell.apply_command(command(endpoint, new_container(n, spec))).unwrap();
            in_flight.push(scenario.plan());
            if in_flight.len() > 2 {
                apply_oldest(&mut scenario, &mut in_flight, &endpoints);
            }
        }
        for round in 0..40 {
            in_flight.push(scenario.plan());
            apply_oldest(&mut scenario, &mut in_flight, &endpoints);
            if let Some(end) = ends.get(round) {
                let vm = scenario.cell.fleet.container(vm_id(*end)).map(|vm| (vm.epoch, vm.last_host));
                if let (Some((epoch, Some(host))), "starting" | "running") =
                    (vm, scenario.cell.state_name(*end))
                {
                    scenario.cell.exited(*end, host.as_bytes()[0], epoch, 0);
                }
            }
        }
        // No container VM that fits was left waiting: a new planner must also refuse every VM that
        // still waits.
        let nowhere = |item: &PlaceItem| matches!(item.decision, Decision::Nowhere(_));
        let left = plan(&scenario.cell);
        prop_assert!(left.iter().all(nowhere), "{}", render(&left));
    }
}

/// Applies and settles the oldest plan, and starts the container VMs that got a datastore.
fn apply_oldest(scenario: &mut Scenario, in_flight: &mut Vec<Plan>, endpoints: &[EndpointId]) {
    let plan = in_flight.remove(0);
    if plan.items.is_empty() {
        return;
    }
    let results = scenario.apply(&plan);
    assert!(results.iter().all(Result::is_ok), "{results:?} of {}", render(&plan.items));
    scenario.settle(&plan, &results);
    for item in &plan.items {
        if matches!(item.decision, Decision::Datastore(_)) {
            let n = item.container.as_bytes()[0];
            let start = CommandBody::StartContainer { id: item.container };
            let endpoint = endpoints[usize::from(n) - 1];
            scenario.cell.apply_command(command(endpoint, start)).unwrap();
        }
    }
}
