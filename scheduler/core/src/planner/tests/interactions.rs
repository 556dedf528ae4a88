//! Tests of feature interactions in the planner. The swarm simulation found each of these cases.

use super::*;
use berth_model::{Admission, FeatureLevel, PlacementSpec};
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
