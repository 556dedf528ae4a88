//! Tests of the status that the fleet reports: downtime, incident evidence, events and refusal
//! reasons.

use super::super::testing::*;
use super::super::{Downtime, Fleet};
use berth_model::availability::witness::{HostConnectivity, LeaseStatus};
use berth_model::availability::{Evidence, Finding};
use berth_model::{
    Bytes, ChangedPart, CommandBody, ContainerSpec, Demand, EndpointId, Exit, Fact, FeatureLevel,
    FleetEventKind, RestartPolicy, RuleKind, Scope, Timestamp,
};

fn cell() -> Cell {
    let mut cell = Cell::guarded(3);
    cell.raise_level(FeatureLevel::STATUS_DETAILS);
    cell
}

fn down(fleet: &Fleet) -> Vec<(u8, Downtime)> {
    let all = fleet.down_vms(EndpointId::SYSTEM).into_iter();
    all.map(|(vm, reason)| (vm.id.as_bytes()[0], reason)).collect()
}

#[test]
fn vms_on_dead_host_do_not_count_as_running() {
    let mut cell = cell();
    cell.run_labelled(1, 1, 101, "berth.ha=exactly-one");
    cell.run_labelled(2, 1, 100, "");
    cell.run_labelled(3, 2, 100, "");
    let counts = |cell: &Cell, owner| {
        let counts = cell.fleet.reported_counts(owner);
        ["running", "unknown", "lost"].map(|name| counts[name])
    };
    assert_eq!((down(&cell.fleet), counts(&cell, ENDPOINT)), (vec![], [3, 0, 0]));
    cell.silence(1);
    assert_eq!(counts(&cell, EndpointId::SYSTEM), [1, 2, 0]);
    cell.lose(1);
    assert_eq!(down(&cell.fleet), [(1, Downtime::Lost), (2, Downtime::Recovering)]);
    assert_eq!([counts(&cell, EndpointId::SYSTEM), counts(&cell, ENDPOINT)], [[1, 0, 1]; 2]);
    assert_eq!(
        (cell.fleet.down_vms(OTHER_ENDPOINT).len(), counts(&cell, OTHER_ENDPOINT)),
        (0, [0; 3])
    );
}

#[test]
fn abandoned_failover_counts_as_downtime_until_next_start() {
    let mut cell = cell();
    cell.run_labelled(1, 1, 100, "");
    cell.lose(1);
    for _ in 0..1000 {
        if !cell.fleet.is_recovering(vm_id(1)) {
            break;
        }
        cell.time += 60_000;
        cell.apply(CommandBody::Release { ids: Vec::new() }).unwrap();
        let epoch = cell.start(1, 2);
        let exit = Exit { error: "no kernel".to_owned(), ..exit(128) };
        let finished_at = Timestamp(cell.time);
        cell.observe(2, Fact::VmStartFailed { container: vm_id(1), epoch, exit, finished_at });
    }
    assert_eq!(down(&cell.fleet), [(1, Downtime::Failed)]);
    let epoch = cell.run(1, 2);
    cell.exited(1, 2, epoch, 0);
    assert_eq!(down(&cell.fleet), []);
}

#[test]
fn restart_loop_counts_as_downtime_from_third_restart() {
    let mut cell = cell();
    cell.create_spec(1, 100, ContainerSpec { restart: RestartPolicy::Always, ..spec(demand()) });
    let mut crash = || {
        cell.time += 60_000;
        cell.apply(CommandBody::Release { ids: Vec::new() }).unwrap();
        let epoch = cell.run(1, 1);
        cell.exited(1, 1, epoch, 1);
        down(&cell.fleet)
    };
    assert_eq!([crash(), crash(), crash()], [vec![], vec![], vec![(1, Downtime::Restarting)]]);
}

#[test]
fn rule_violation_is_reported_to_rule_owner() {
    let mut cell = cell();
    cell.run_labelled(1, 1, 100, "app=web");
    cell.run_labelled(2, 1, 100, "app=web");
    cell.apply(rule(1, "app=web", RuleKind::Together { scope: Scope::Host })).unwrap();
    cell.apply(rule(2, "app=web", RuleKind::Apart { scope: Scope::Host, unless_same: None }))
        .unwrap();
    let violated = |owner| {
        let all = cell.fleet.violated_rules(owner).into_iter();
        Vec::from_iter(all.map(|(rule, members)| (rule.spec.kind.name(), members)))
    };
    assert_eq!(violated(EndpointId::SYSTEM), [("apart", 2)]);
    assert_eq!((violated(ENDPOINT).len(), violated(OTHER_ENDPOINT).len()), (1, 0));
}

#[test]
fn closed_incident_retains_diagnosis_evidence() {
    let mut cell = cell();
    cell.run_labelled(1, 1, 100, "");
    let incident = cell.lose(1);
    let found_at = cell.fleet.incident(incident).unwrap().found_at;
    // Simulate the dead host booting again: its keeper renews the lease before its node connects,
    // so the diagnosis is briefly `AgentDown`.
    let lease = LeaseStatus::Renewed(HostConnectivity::AgentDown);
    let evidence = vec![Evidence { witness: host_id(99), datastore: store_id(100), lease }];
    cell.time += 60_000;
    cell.apply(CommandBody::JudgeHost { incident, finding: Finding::AgentDown, evidence }).unwrap();
    cell.returns(1);
    let closed = cell.fleet.incident(incident).unwrap();
    assert_eq!((closed.finding, closed.found_at), (Finding::Dead, found_at));
    assert!(closed.evidence.iter().any(|seen| seen.lease == LeaseStatus::Ended), "{closed:?}");
}

#[test]
fn host_report_emits_event_only_on_configuration_change() {
    let mut cell = cell();
    let mut report = |change: fn(&mut berth_model::HostFacts)| {
        let (index, host) = (cell.fleet.index(), cell.fleet.host(host_id(1)).unwrap());
        let mut facts = (*host.facts).clone();
        change(&mut facts);
        cell.host(1, facts);
        Vec::from_iter(cell.fleet.events_after(index).unwrap().map(|event| event.what))
    };
    assert_eq!(report(|it| it.datastores.values_mut().for_each(|it| it.free -= Bytes::gib(1))), []);
    let labelled = report(|it| drop(it.labels.insert("tier".to_owned(), "fast".to_owned())));
    assert_eq!(labelled, [FleetEventKind::Updated(ChangedPart::Labels)]);
}

#[test]
fn refusal_names_datastore_maintenance_as_cause() {
    let mut cell = cell();
    let maintenance =
        CommandBody::SetDatastoreMaintenance { datastore: store_id(100), maintenance: true };
    cell.apply_as_system(maintenance).unwrap();
    let refusal = cell.create_volume(new_volume(1, 100)).unwrap_err().to_string();
    assert!(refusal.contains("is in maintenance") && !refusal.contains("0 B"), "{refusal}");
}

#[test]
fn unpinning_requires_feature_level_10() {
    let mut cell = Cell::guarded(2);
    cell.create(
        1,
        100,
        Demand { host: Some(host_id(1)), datastore: Some(store_id(100)), ..demand() },
    );
    cell.run(1, 1);
    let unpin = CommandBody::UnpinContainer { id: vm_id(1) };
    cell.apply(unpin.clone()).unwrap_err();
    cell.raise_level(FeatureLevel::UNPINNED_RESERVATIONS);
    cell.apply(unpin).unwrap();
    let restored = Fleet::decode(&cell.fleet.encode()).unwrap();
    assert_eq!(restored.state_hash(), cell.fleet.state_hash());
    assert_eq!(restored.container(vm_id(1)).unwrap().spec.demand, demand());
    assert_eq!(cell.state_name(1), "running");
}

#[test]
fn removal_on_unresponsive_host_does_not_count_as_downtime() {
    let mut cell = cell();
    cell.run_labelled(1, 1, 101, "berth.ha=exactly-one");
    cell.silence(1);
    cell.apply(CommandBody::RemoveContainer { id: vm_id(1), force: true }).unwrap();
    assert_eq!(
        (down(&cell.fleet), cell.fleet.reported_counts(ENDPOINT).values().sum()),
        (vec![], 0_u64)
    );
}
