//! Tests of the planner: plans as readable text, the planner's state, and plans for random fleets
//! that the state machine must accept completely.

mod availability;
mod interactions;
mod random;
mod volumes;

use super::{ITEMS_MAX, Plan, PlanOutcome, Planner, Share};
use crate::fleet::Fleet;
use crate::fleet::testing::*;
use berth_model::change::Change;
use berth_model::cluster::ClusterPolicy;
use berth_model::command::{CommandBody, Decision, NewContainer, NewRule, PlaceItem, Planned};
use berth_model::endpoint::EndpointDefaults;
use berth_model::{
    Bytes, ContainerId, Demand, EndpointId, Epoch, MilliCpus, Permille, Quota, Rejection, RuleId,
    RuleKind, RuleSpec, Scope, Selector, Strength,
};
use expect_test::{Expect, expect};
use std::fmt::Write as _;
use std::sync::Arc;

fn render(items: &[PlaceItem]) -> String {
    let mut text = String::new();
    for PlaceItem { container, decision } in items {
        let vm = container.as_bytes()[0];
        match decision {
            Decision::Datastore(store) => {
                writeln!(text, "vm-{vm}: datastore {}", store.as_bytes()[0])
            }
            Decision::Host { host, epoch } => {
                writeln!(text, "vm-{vm}: host {} epoch {}", host.as_bytes()[0], epoch.0)
            }
            Decision::Bound { host, epoch, numa } => {
                let numa: Vec<_> = numa.positions().collect();
                let host = host.as_bytes()[0];
                writeln!(text, "vm-{vm}: host {host} numa {numa:?} epoch {}", epoch.0)
            }
            Decision::Displace { host, victims } => {
                let victims: Vec<_> = victims
                    .iter()
                    .map(|victim| match victim {
                        berth_model::Victim::ContainerVm(id) => format!("vm-{}", id.as_bytes()[0]),
                        berth_model::Victim::Reservation(id) => {
                            format!("place-{}", id.as_bytes()[0])
                        }
                    })
                    .collect();
                let host = host.as_bytes()[0];
                writeln!(text, "vm-{vm}: on host {host} {} give way", victims.join(", "))
            }
            Decision::Nowhere(explanation) => writeln!(text, "vm-{vm}: {explanation}"),
        }
        .expect("writing to a String cannot fail");
    }
    text
}

fn plan(cell: &Cell) -> Vec<PlaceItem> {
    Planner::default().plan(&Arc::new(cell.fleet.clone()), 0).items
}

fn check(cell: &Cell, expected: &Expect) {
    expected.assert_eq(&render(&plan(cell)));
}

fn wait(cell: &mut Cell, n: u8, demand: Demand) {
    cell.create(n, 100, demand);
    cell.apply(CommandBody::StartContainer { id: vm_id(n) }).unwrap();
}

fn cpus(count: u64) -> Demand {
    Demand { cpu: MilliCpus::whole(count), ..demand() }
}

fn allow_preemption(cell: &mut Cell) {
    let once = Permille(1000);
    let policy = ClusterPolicy {
        preemption: true,
        cpu_overcommit: once,
        disk_overcommit: once,
        ..ClusterPolicy::default()
    };
    cell.apply(CommandBody::SetPolicy { cluster: CLUSTER, policy }).unwrap();
}

/// A test cell, and a planner that places its container VMs.
struct Scenario {
    cell: Cell,
    planner: Planner,
}

impl Scenario {
    fn of(cell: Cell) -> Scenario {
        Scenario { cell, planner: Planner::default() }
    }

    fn fleet(&self) -> Arc<Fleet> {
        Arc::new(self.cell.fleet.clone())
    }

    fn plan(&mut self) -> Plan {
        let fleet = self.fleet();
        self.planner.plan(&fleet, 0)
    }

    fn apply(&mut self, plan: &Plan) -> Vec<Result<ContainerId, Rejection>> {
        let body = CommandBody::Place {
            planned: Planned { at: plan.planned_at, by: 0 },
            items: plan.items.clone(),
        };
        match self.cell.apply(body) {
            Ok(Change::Placed { items }) => items,
            other => panic!("{other:?}"),
        }
    }

    fn settle(&mut self, plan: &Plan, results: &[Result<ContainerId, Rejection>]) -> u64 {
        let fleet = self.fleet();
        self.planner.settle(plan.number, &PlanOutcome::Applied(results), &fleet, 0)
    }

    /// Makes a plan, applies it and reports the outcome to the planner. Asserts that the state
    /// machine accepts every decision.
    fn step(&mut self) -> String {
        let plan = self.plan();
        if plan.items.is_empty() {
            return String::new();
        }
        let results = self.apply(&plan);
        assert!(results.iter().all(Result::is_ok), "{results:?} of {plan:?}");
        assert_eq!(self.settle(&plan, &results), 0);
        render(&plan.items)
    }
}

#[test]
fn vm_starts_are_spread_over_hosts_within_one_plan() {
    let mut cell = Cell::shared(3);
    for n in 1..=5 {
        wait(&mut cell, n, demand());
    }
    check(
        &cell,
        &expect![[r#"
            vm-1: host 1 epoch 1
            vm-2: host 2 epoch 1
            vm-3: host 3 epoch 1
            vm-4: host 1 epoch 1
            vm-5: host 2 epoch 1
        "#]],
    );
}

#[test]
fn new_containers_get_datastores_until_space_runs_out() {
    let mut cell = Cell::shared(0);
    cell.host(1, facts(1, "main", &[100, 101]));
    cell.apply(new_image(&[], 100)).unwrap();
    for n in 1..=4 {
        let demand = Demand { disk: Bytes::gib(60), ..demand() };
        cell.apply(new_container(n, spec(demand))).unwrap();
    }
    check(
        &cell,
        &expect![[r#"
            vm-1: datastore 100
            vm-2: datastore 101
            vm-3: 0 of 1 hosts fit: 1 refused by datastores; it would fit with 20 GiB less disk
            vm-4: 0 of 1 hosts fit: 1 refused by datastores; it would fit with 20 GiB less disk
        "#]],
    );
}

#[test]
fn oldest_vm_goes_first_and_smaller_vm_overtakes_refused_vm() {
    let mut cell = Cell::shared(1);
    wait(&mut cell, 9, cpus(3));
    wait(&mut cell, 5, cpus(2));
    wait(&mut cell, 7, demand());
    check(
        &cell,
        &expect![[r#"
            vm-9: host 1 epoch 1
            vm-5: 0 of 1 hosts fit: 1 refused by capacity; it would fit with 1 cpu less
            vm-7: host 1 epoch 1
        "#]],
    );
}

#[test]
fn priority_takes_precedence_over_age() {
    let mut cell = Cell::shared(1);
    wait(&mut cell, 1, cpus(3));
    wait(&mut cell, 2, Demand { priority: 1, ..cpus(3) });
    let text = render(&plan(&cell));
    assert!(text.starts_with("vm-2: host 1 epoch 1\nvm-1: 0 of 1 hosts fit"), "{text}");
}

#[test]
fn busy_endpoint_does_not_starve_single_container() {
    let mut cell = Cell::shared(1);
    cell.apply_command(command(OTHER_ENDPOINT, new_image(&[], 100))).unwrap();
    for n in 1..=9 {
        cell.apply(new_container(n, spec(demand()))).unwrap();
    }
    cell.apply_command(command(OTHER_ENDPOINT, new_container(99, spec(demand())))).unwrap();
    let order: Vec<u8> = plan(&cell).iter().map(|item| item.container.as_bytes()[0]).collect();
    assert_eq!(order, [1, 99, 2, 3, 4, 5, 6, 7, 8, 9]);
}

#[test]
fn recorded_refusal_is_not_proposed_again() {
    let mut cell = Cell::shared(1);
    cell.run(2, 1);
    wait(&mut cell, 1, cpus(4));
    let mut scenario = Scenario::of(cell);
    assert!(scenario.step().starts_with("vm-1: 0 of 1 hosts fit"));
    assert_eq!(plan(&scenario.cell), []);
}

#[test]
fn refused_vm_is_retried_only_after_relevant_change() {
    let mut cell = Cell::shared(1);
    let epoch = cell.run(1, 1);
    wait(&mut cell, 2, cpus(4));
    let mut scenario = Scenario::of(cell);
    assert!(scenario.step().starts_with("vm-2: 0 of 1 hosts fit"));
    assert_eq!(scenario.plan().refusals, []);
    // Creating another container VM frees no capacity, so the planner does not retry the refused
    // VM 2.
    scenario.cell.create(3, 100, demand());
    assert_eq!(scenario.plan().refusals, []);
    scenario.cell.exited(1, 1, epoch, 0);
    assert_eq!(scenario.step(), "vm-2: host 1 epoch 1\n");
}

#[test]
fn refusal_in_lost_plan_is_proposed_again() {
    let mut cell = Cell::shared(1);
    cell.run(2, 1);
    wait(&mut cell, 1, cpus(4));
    let mut scenario = Scenario::of(cell);
    let first = scenario.plan();
    assert_eq!(first.items.len(), 1);
    assert_eq!(scenario.plan().items, []);
    let fleet = scenario.fleet();
    scenario.planner.settle(first.number, &PlanOutcome::Lost, &fleet, 0);
    assert_eq!(scenario.plan().items, first.items);
}

#[test]
fn refused_vm_is_retried_after_stop_and_start() {
    let mut cell = Cell::shared(1);
    cell.run(2, 1);
    wait(&mut cell, 1, cpus(4));
    let mut scenario = Scenario::of(cell);
    scenario.step();
    scenario.cell.apply(CommandBody::StopContainer { id: vm_id(1), order: None }).unwrap();
    scenario.cell.apply(CommandBody::StartContainer { id: vm_id(1) }).unwrap();
    assert!(scenario.step().starts_with("vm-1: 0 of 1 hosts fit"));
}

#[test]
fn retry_of_equivalent_refused_vms_stops_at_first_new_refusal() {
    let mut cell = Cell::shared(1);
    let epoch = cell.run(1, 1);
    for n in 2..=9 {
        wait(&mut cell, n, cpus(4));
    }
    let mut scenario = Scenario::of(cell);
    assert_eq!(scenario.step().lines().count(), 8);
    scenario.cell.exited(1, 1, epoch, 0);
    let plan = scenario.plan();
    assert_eq!(plan.items[0].container, vm_id(2));
    // After placing VM 2, the planner retried only one more of the equivalent waiting VMs, and
    // stopped when that VM was refused.
    assert_eq!(plan.refusals.len(), 1);
}

#[test]
fn capacity_freed_while_refusals_are_in_flight_goes_to_all_vms_that_fit() {
    let mut cell = Cell::shared(1);
    cell.create(1, 100, cpus(4));
    let epoch = cell.start(1, 1);
    cell.started(1, 1, epoch);
    for n in [2, 3] {
        wait(&mut cell, n, cpus(2));
    }
    let mut scenario = Scenario::of(cell);
    let refusals = scenario.plan();
    let results = scenario.apply(&refusals);
    scenario.cell.exited(1, 1, epoch, 0);
    scenario.settle(&refusals, &results);
    assert_eq!(scenario.step(), "vm-2: host 1 epoch 1\nvm-3: host 1 epoch 1\n");
}

/// Two container VMs wait for capacity that suffices for only one. The first VM starts and exits
/// between two fleet states that the planner sees, so the total allocations look unchanged. Checks
/// that the planner still places the second VM.
fn check_swap(restrict: impl FnOnce(&mut Cell)) {
    let mut cell = Cell::shared(1);
    restrict(&mut cell);
    let epoch = cell.run(1, 1);
    for n in [2, 3] {
        wait(&mut cell, n, cpus(1));
    }
    let mut scenario = Scenario::of(cell);
    scenario.step();
    assert_eq!(scenario.plan().items, []);
    scenario.cell.exited(1, 1, epoch, 0);
    let first = scenario.plan();
    assert_eq!(render(&first.items), "vm-2: host 1 epoch 1\n");
    let results = scenario.apply(&first);
    scenario.cell.started(2, 1, Epoch(1));
    scenario.cell.exited(2, 1, Epoch(1), 0);
    scenario.settle(&first, &results);
    assert_eq!(scenario.step(), "vm-3: host 1 epoch 1\n");
}

#[test]
fn capacity_used_and_freed_between_two_fleet_updates_is_reused() {
    check_swap(|cell| {
        let kind = RuleKind::AtMost { scope: Scope::Host, count: 1 };
        let selector = Selector::default();
        let spec = RuleSpec { selector, each: None, strength: Strength::Required, kind };
        let rule = NewRule {
            id: RuleId::from_bytes([1; 16]),
            name: "alone".to_owned(),
            spec,
            labels: Default::default(),
        };
        cell.apply(CommandBody::CreateRule(Box::new(rule))).unwrap();
    });
    check_swap(|cell| {
        let quota = Quota { cpu: Some(MilliCpus::whole(1)), ..Quota::default() };
        let defaults = EndpointDefaults::default();
        cell.apply(CommandBody::ConfigureEndpoint { id: ENDPOINT, defaults, quota }).unwrap();
    });
}

#[test]
fn removing_refused_vm_retries_next_equivalent_vm() {
    let mut cell = Cell::shared(1);
    let epoch = cell.run(1, 1);
    for n in [2, 3] {
        wait(&mut cell, n, cpus(4));
    }
    let mut scenario = Scenario::of(cell);
    scenario.step();
    scenario.cell.exited(1, 1, epoch, 0);
    scenario.cell.apply(CommandBody::RemoveContainer { id: vm_id(2), force: false }).unwrap();
    assert_eq!(scenario.step(), "vm-3: host 1 epoch 1\n");
}

#[test]
fn restarted_vm_gets_next_epoch() {
    let mut cell = Cell::shared(1);
    let epoch = cell.run(1, 1);
    cell.exited(1, 1, epoch, 0);
    cell.apply(CommandBody::StartContainer { id: vm_id(1) }).unwrap();
    check(
        &cell,
        &expect![[r#"
        vm-1: host 1 epoch 2
    "#]],
    );
}

#[test]
fn plan_is_empty_if_no_vm_waits() {
    let mut cell = Cell::shared(2);
    cell.run(1, 1);
    check(&cell, &expect![""]);
}

#[test]
fn plan_size_is_capped_and_remaining_work_is_reported() {
    let mut cell = Cell::shared(2);
    let many = u32::try_from(ITEMS_MAX).expect("small") + 10;
    for n in 0..many {
        let mut bytes = [0; 32];
        bytes[..4].copy_from_slice(&n.to_be_bytes());
        let small = Demand { disk: Bytes::mib(1), ..demand() };
        let new = NewContainer {
            id: ContainerId::from_bytes(bytes),
            name: format!("many-{n}"),
            spec: spec(small),
            labels: Default::default(),
            reservation: None,
        };
        cell.apply(CommandBody::CreateContainer(Box::new(new))).unwrap();
    }
    let mut scenario = Scenario::of(cell);
    let first = scenario.plan();
    assert_eq!((first.items.len(), first.more), (ITEMS_MAX, true));
    // The second plan is made while the first is in flight.
    let second = scenario.plan();
    assert_eq!((second.items.len(), second.more), (10, false));
    for plan in [&first, &second] {
        let results = scenario.apply(plan);
        assert!(results.iter().all(Result::is_ok));
    }
    // Report the outcomes of the two plans in reverse order, which the planner must tolerate.
    for plan in [&second, &first] {
        let results: Vec<_> = plan.items.iter().map(|item| Ok(item.container)).collect();
        assert_eq!(scenario.settle(plan, &results), 0);
    }
    assert_eq!(scenario.plan().items, []);
}

#[test]
fn in_flight_plans_count_against_capacity() {
    let mut cell = Cell::shared(1);
    wait(&mut cell, 1, cpus(3));
    let mut scenario = Scenario::of(cell);
    let first = scenario.plan();
    wait(&mut scenario.cell, 2, cpus(3));
    wait(&mut scenario.cell, 3, cpus(1));
    let second = scenario.plan();
    let text = render(&second.items);
    assert!(text.contains("vm-3: host 1 epoch 1"), "{text}");
    assert!(text.contains("vm-2: 0 of 1 hosts fit: 1 refused by capacity"), "{text}");
    for plan in [&first, &second] {
        assert!(scenario.apply(plan).iter().all(Result::is_ok));
    }
}

#[test]
fn conflicting_decision_is_planned_again() {
    let mut cell = Cell::shared(2);
    wait(&mut cell, 1, cpus(4));
    let mut scenario = Scenario::of(cell);
    let plan = scenario.plan();
    // Another planner takes the capacity first.
    scenario.cell.run(7, 1);
    let results = scenario.apply(&plan);
    assert!(results[0].is_err());
    assert_eq!(scenario.settle(&plan, &results), 1);
    assert_eq!(scenario.step(), "vm-1: host 2 epoch 1\n");
}

#[test]
fn each_container_id_belongs_to_exactly_one_planner_shard() {
    let ids: Vec<ContainerId> = (0..=255).map(vm_id).collect();
    for of in 1..5 {
        for id in &ids {
            let holders = (0..of).filter(|number| Share::new(*number, of).holds(*id)).count();
            assert_eq!(holders, 1);
        }
    }
}

#[test]
fn preemptor_waits_for_victim_and_takes_freed_capacity() {
    let mut cell = Cell::shared(1);
    allow_preemption(&mut cell);
    let epoch = {
        cell.create(1, 100, cpus(4));
        let epoch = cell.start(1, 1);
        cell.started(1, 1, epoch);
        epoch
    };
    wait(&mut cell, 2, Demand { priority: 9, ..cpus(4) });
    let mut scenario = Scenario::of(cell);
    assert_eq!(scenario.step(), "vm-2: on host 1 vm-1 give way\n");
    assert!(scenario.cell.fleet.container(vm_id(1)).unwrap().displaced);
    // The planner makes no further decision for the preempting VM until its victim has stopped.
    assert_eq!(scenario.step(), "");
    scenario.cell.exited(1, 1, epoch, 143);
    let text = scenario.step();
    assert!(text.starts_with("vm-2: host 1 epoch 1\nvm-1: 0 of 1 hosts fit"), "{text}");
    assert_eq!(scenario.cell.state_name(1), "waiting");
}

#[test]
fn new_leader_does_not_preempt_while_earlier_victims_are_stopping() {
    let mut cell = Cell::shared(1);
    allow_preemption(&mut cell);
    for n in [1, 2] {
        cell.create(n, 100, cpus(2));
        let epoch = cell.start(n, 1);
        cell.started(n, 1, epoch);
    }
    wait(&mut cell, 3, Demand { priority: 9, ..cpus(2) });
    let mut scenario = Scenario::of(cell);
    assert!(scenario.step().contains("give way"));
    scenario.planner = Planner::default();
    let text = scenario.step();
    assert!(!text.contains("give way"), "{text}");
}
