//! Property test: on random fleets, apply accepts every decision, with several plans in flight.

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
type One = (u64, i16, bool, Option<u8>);

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]
    #[test]
    fn every_plan_is_taken_whole_however_many_are_under_way(
        hosts in 1..5_u8,
        ones in prop::collection::vec(
            (1..4_u64, 0..3_i16, any::<bool>(), prop::option::of(0..2_u8)), 1..24),
        ends in prop::collection::vec(1..24_u8, 0..6),
        kept in prop::option::of(0..5_u8),
    ) {
        let ones: Vec<One> = ones;
        let mut cell = Cell::shared(hosts);
        cell.apply_command(command(OTHER_ENDPOINT, new_image(&[], 100))).unwrap();
        if let Some(number) = kept {
            cell.apply(rule(number)).unwrap();
        }
        let mut story = Story::of(cell);
        let mut under_way: Vec<Plan> = Vec::new();
        let mut endpoints: Vec<EndpointId> = Vec::new();
        for (n, (cpus, priority, other, app)) in (1..).zip(&ones) {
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
            story.cell.apply_command(command(endpoint, new_container(n, spec))).unwrap();
            under_way.push(story.plan());
            if under_way.len() > 2 {
                take(&mut story, &mut under_way, &endpoints);
            }
        }
        for round in 0..40 {
            under_way.push(story.plan());
            take(&mut story, &mut under_way, &endpoints);
            if let Some(end) = ends.get(round) {
                let vm = story.cell.fleet.container(vm_id(*end)).map(|vm| (vm.epoch, vm.last_host));
                if let (Some((epoch, Some(host))), "starting" | "running") =
                    (vm, story.cell.state_name(*end))
                {
                    story.cell.exited(*end, host.as_bytes()[0], epoch, 0);
                }
            }
        }
        // The container VMs that still wait do not fit: a fresh planner also refuses them.
        let nowhere = |item: &PlaceItem| matches!(item.decision, Decision::Nowhere(_));
        let left = plan(&story.cell);
        prop_assert!(left.iter().all(nowhere), "{}", shown(&left));
    }
}

/// Applies and settles the oldest plan, and starts the container VMs that got a datastore.
fn take(story: &mut Story, under_way: &mut Vec<Plan>, endpoints: &[EndpointId]) {
    let plan = under_way.remove(0);
    if plan.items.is_empty() {
        return;
    }
    let answers = story.apply(&plan);
    assert!(answers.iter().all(Result::is_ok), "{answers:?} of {}", shown(&plan.items));
    story.settle(&plan, &answers);
    for item in &plan.items {
        if matches!(item.decision, Decision::Datastore(_)) {
            let n = item.container.as_bytes()[0];
            let start = CommandBody::StartContainer { id: item.container };
            let endpoint = endpoints[usize::from(n) - 1];
            story.cell.apply_command(command(endpoint, start)).unwrap();
        }
    }
}
