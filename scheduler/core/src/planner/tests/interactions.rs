//! Tests of feature interactions in the planner. The swarm simulation found each of these cases.

use super::*;
use berth_model::{Admission, ContainerSpec, FeatureLevel, Placement, PlacementSpec};
use berth_wire::planted::{self, Bug};

/// Container VMs 1 and 2 run on hosts 1 and 2 under a spread rule, and host 1 is lost. Host 3 is
/// empty and in the other cluster.
fn spread_failover() -> Scenario {
    let mut cell = Cell::guarded(2);
    cell.raise_level(FeatureLevel::NEWEST);
    let mut facts = (*cell.fleet.host(host_id(2)).unwrap().facts).clone();
    facts.name = "host-3".to_owned();
    facts.cluster = cell.fleet.cluster(OTHER_CLUSTER).unwrap().name.clone();
    facts.datastores.retain(|id, _| *id == store_id(100));
    cell.host(3, facts);
    cell.run_labelled(1, 1, 100, "app=web");
    cell.run_labelled(2, 2, 100, "app=web");
    cell.apply(rule(1, "app=web", RuleKind::Spread { scope: Scope::Host, max_skew: 1 })).unwrap();
    cell.lose(1);
    Scenario::of(cell)
}

#[test]
fn failover_leaves_cluster_if_spread_rule_requires() {
    assert_eq!(spread_failover().step(), "vm-1: host 3 epoch 2\n");
}

#[test]
fn planner_verifies_decision_on_fleet_copy_after_two_rejections_and_reports_bug() {
    planted::plant(Some(Bug::HomeClusterPinned));
    let mut scenario = spread_failover();
    for _ in 0..2 {
        let plan = scenario.plan();
        let results = scenario.apply(&plan);
        assert_eq!((scenario.settle(&plan, &results), plan.disagreements.len()), (1, 0));
    }
    let plan = scenario.plan();
    assert_eq!((&*render(&plan.items), plan.disagreements.len()), ("vm-1: host 3 epoch 2\n", 1));
    assert_eq!(scenario.apply(&plan), [Ok(vm_id(1))]);
}

#[test]
fn preemptor_starts_immediately_after_preempting_reservation() {
    let mut scenario = Scenario::of(Cell::guarded(1));
    allow_preemption(&mut scenario.cell);
    let held = PlacementSpec {
        demand: Demand { priority: -1, disk: Bytes::ZERO, ..cpus(16) },
        ..placement_spec("")
    };
    scenario.cell.reserve(9, held, on(1)).unwrap();
    wait(&mut scenario.cell, 1, cpus(1));
    assert_eq!(scenario.step(), "vm-1: on host 1 place-9 give way\n");
    assert_eq!(scenario.step(), "vm-1: host 1 epoch 1\n");
}

#[test]
fn no_preemption_if_admission_control_refuses_start() {
    let mut scenario = Scenario::of(Cell::guarded(2));
    allow_preemption(&mut scenario.cell);
    for n in [1, 2] {
        scenario.cell.create_spec(n, 100, spec(Demand { priority: -1, ..cpus(8) }));
        scenario.cell.run(n, n);
    }
    let policy = scenario.cell.fleet.cluster(CLUSTER).unwrap().policy.clone();
    let policy = ClusterPolicy { admission: Admission::HostFailures { count: 1 }, ..policy };
    scenario.cell.apply(CommandBody::SetPolicy { cluster: CLUSTER, policy }).unwrap();
    wait(&mut scenario.cell, 3, cpus(12));
    let planned = scenario.step();
    assert!(planned.starts_with("vm-3: 0 of 2 hosts fit"), "{planned}");
}

#[test]
fn preemptor_with_a_reservation_on_another_host_holds_the_freed_capacity() {
    let mut scenario = Scenario::of(Cell::guarded(2));
    let cell = &mut scenario.cell;
    cell.raise_level(FeatureLevel::NEWEST);
    allow_preemption(cell);
    let urgent = Demand { priority: 9, ..cpus(12) };
    let held = PlacementSpec { demand: urgent.clone(), ..placement_spec("") };
    cell.reserve(1, held, Placement { delta: Some(store_id(100)), ..on(2) }).unwrap();
    let CommandBody::CreateContainer(mut new) = new_container(1, spec(urgent)) else {
        unreachable!("a create")
    };
    new.reservation = Some(reservation_id(1));
    cell.apply(CommandBody::CreateContainer(new)).unwrap();
    cell.place(1, Decision::Datastore(store_id(100))).unwrap();
    cell.create(2, 100, cpus(8));
    cell.run(2, 1);
    cell.apply(CommandBody::SetMaintenance { host: host_id(2), maintenance: true }).unwrap();
    cell.apply(CommandBody::StartContainer { id: vm_id(1) }).unwrap();
    assert_eq!(scenario.step(), "vm-1: on host 1 vm-2 give way\n");
    wait(&mut scenario.cell, 3, cpus(8));
    scenario.step();
    assert_eq!(scenario.cell.state_name(3), "waiting");
}

#[test]
fn vm_refused_by_admission_control_preempts_once_its_host_is_full() {
    let mut scenario = Scenario::of(Cell::guarded(1));
    allow_preemption(&mut scenario.cell);
    let policy = scenario.cell.fleet.cluster(CLUSTER).unwrap().policy.clone();
    let admission = Admission::Percentage { cpu: Permille(250), memory: Permille(250) };
    let policy = ClusterPolicy { admission, ..policy };
    scenario.cell.apply(CommandBody::SetPolicy { cluster: CLUSTER, policy }).unwrap();
    scenario.cell.create(1, 100, cpus(8));
    scenario.cell.run(1, 1);
    wait(&mut scenario.cell, 2, Demand { priority: 2, ..cpus(6) });
    assert!(scenario.step().contains("1 refused by admission"));
    wait(&mut scenario.cell, 3, Demand { priority: 2, ..cpus(4) });
    assert!(scenario.step().contains("vm-3: host 1"));
    assert_eq!(scenario.step(), "vm-2: on host 1 vm-1 give way\n");
}

#[test]
fn refused_restart_passes_its_turn_to_the_restart_queue_before_other_vms() {
    let mut scenario = Scenario::of(Cell::guarded(2));
    let cell = &mut scenario.cell;
    cell.change_availability(|policy| policy.restarts_per_host = 1);
    for (n, label, scope) in [(1, "app=db", Scope::Host), (2, "app=web", Scope::Cluster)] {
        cell.apply(rule(n, label, RuleKind::Apart { scope, unless_same: None })).unwrap();
    }
    for (n, label, priority) in [(1, "app=db", 9), (2, "app=web", 0), (3, "app=web", -1)] {
        let spec = spec(Demand { priority, ..demand() });
        cell.create_spec(n, 100, ContainerSpec { labels: labels(label), ..spec });
    }
    cell.run(1, 1);
    cell.run(2, 1);
    cell.run_labelled(4, 2, 100, "app=db");
    cell.apply(CommandBody::StartContainer { id: vm_id(3) }).unwrap();
    cell.lose(1);
    assert_eq!(cell.state_name(2), "exited");
    while !scenario.step().is_empty() {}
    assert_eq!([2, 3].map(|n| scenario.cell.state_name(n)), ["starting", "waiting"]);
}

/// VM 2 is in the restart queue behind VM 1. VM 3 waits with this priority. The rule selects VMs 2 and 3.
fn queued_restart(kind: RuleKind, priority: i16) -> Scenario {
    let mut scenario = Scenario::of(Cell::guarded(2));
    let cell = &mut scenario.cell;
    cell.apply(rule(1, "app=web", kind)).unwrap();
    for (n, label, priority) in [(1, "app=db", 9), (2, "app=web", 0), (3, "app=web", priority)] {
        let spec = spec(Demand { priority, ..demand() });
        cell.create_spec(n, 100, ContainerSpec { labels: labels(label), ..spec });
    }
    cell.run(1, 1);
    cell.run(2, 1);
    cell.apply(CommandBody::StartContainer { id: vm_id(3) }).unwrap();
    cell.lose(1);
    while !scenario.step().is_empty() {}
    assert_eq!([1, 2].map(|n| scenario.cell.state_name(n)), ["starting", "exited"]);
    scenario
}

#[test]
fn queued_restart_keeps_its_place_under_rules_unless_another_vm_has_a_higher_priority() {
    let apart = || RuleKind::Apart { scope: Scope::Cluster, unless_same: None };
    let at_most = |count| RuleKind::AtMost { scope: Scope::Cluster, count };
    for (kind, priority, expected) in [
        (apart(), -1, "waiting"),
        (apart(), 0, "waiting"),
        (apart(), 1, "starting"),
        (at_most(1), 0, "waiting"),
        (at_most(2), 0, "starting"),
        (RuleKind::Apart { scope: Scope::Host, unless_same: None }, 0, "starting"),
    ] {
        let state = queued_restart(kind.clone(), priority).cell.state_name(3);
        assert_eq!(state, expected, "{kind:?} at priority {priority}");
    }
}

#[test]
fn kept_place_is_explained_by_its_rule_and_freed_when_the_lost_vm_is_stopped() {
    let mut scenario = queued_restart(RuleKind::AtMost { scope: Scope::Cluster, count: 1 }, 0);
    let refusal =
        crate::planner::draft::recorded_refusal(scenario.cell.fleet.container(vm_id(3)).unwrap());
    assert_eq!(refusal.unwrap().refused.get(&berth_model::Filter::Rules), Some(&1));
    scenario.cell.apply(CommandBody::StopContainer { id: vm_id(2), order: None }).unwrap();
    assert_eq!(scenario.step(), "vm-3: host 2 epoch 1\n");
}
