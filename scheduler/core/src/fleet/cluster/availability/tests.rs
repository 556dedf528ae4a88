//! Tests of fencing and restarting the container VMs of lost hosts.

use crate::assignment::assignment_for;
use crate::fleet::Fleet;
use crate::fleet::testing::*;
use berth_model::availability::{
    AvailabilityPolicy, FailoverBlocker, Finding, Milestone, Proof, RecoveryState,
};
use berth_model::command::{CommandBody, Decision};
use berth_model::{ContainerSpec, Demand, Epoch, Fact, Health, HealthCheck, Timestamp, Want};

const RESTARTING: Option<RecoveryState> = Some(RecoveryState::Restarting { failures: 0 });

fn set_policy(cell: &mut Cell, policy: AvailabilityPolicy) {
    cell.apply(CommandBody::SetAvailability { cluster: CLUSTER, policy: Box::new(policy) })
        .unwrap();
}

fn blocker(cell: &Cell, incident: u64, n: u8) -> Option<FailoverBlocker> {
    let fleet = &cell.fleet;
    fleet.rescue(fleet.incident(incident).unwrap(), fleet.container(vm_id(n)).unwrap()).err()
}

/// Places the waiting VM `n` on `host` with the next epoch.
fn place(cell: &mut Cell, n: u8, host: u8) -> Epoch {
    let epoch = cell.fleet.incarnation().epoch_after(cell.fleet.container(vm_id(n)).unwrap().epoch);
    cell.place(n, Decision::Host { host: host_id(host), epoch }).unwrap();
    epoch
}

fn restart(cell: &mut Cell, n: u8, host: u8) -> Epoch {
    let epoch = place(cell, n, host);
    cell.started(n, host, epoch);
    epoch
}

fn advance_time(cell: &mut Cell, ms: u64) {
    cell.time += ms;
    cell.apply(CommandBody::Release { ids: Vec::new() }).unwrap();
}

fn want(cell: &Cell, host: u8, n: u8) -> Option<Want> {
    assignment_for(&cell.fleet, host_id(host)).vms.remove(&vm_id(n)).map(|order| order.want)
}

#[test]
fn dead_host_vm_restarts_elsewhere_and_incident_records_timeline() {
    let mut cell = Cell::guarded(3);
    cell.run(1, 1);
    let incident = cell.fence(1, Finding::Dead);
    assert_eq!((cell.state_name(1), cell.fate(1)), ("running", Some(RecoveryState::Fenced)));
    let proof = Proof::LeaseEnded(store_id(100));
    cell.confirm(incident, proof);
    assert_eq!((cell.state_name(1), cell.fate(1)), ("waiting", RESTARTING));
    assert_eq!(want(&cell, 1, 1), None);
    let decoded = Fleet::decode(&cell.fleet.encode()).unwrap();
    assert_eq!(
        (decoded.state_hash(), decoded.is_recovering(vm_id(1))),
        (cell.fleet.state_hash(), true)
    );
    restart(&mut cell, 1, 2);
    assert_eq!(cell.fate(1), Some(RecoveryState::Restarted { host: host_id(2) }));
    cell.returns(1);
    let incident = cell.fleet.incident(incident).unwrap();
    let timeline: Vec<Milestone> = incident.timeline.iter().map(|(_, what)| *what).collect();
    let expected = [
        Milestone::Found(Finding::Suspect),
        Milestone::Found(Finding::Dead),
        Milestone::Fenced { runs: 1 },
        Milestone::Proved { proof, runs: 1 },
        Milestone::Recovered,
        Milestone::Returned,
    ];
    assert_eq!((timeline, incident.is_open()), (expected.to_vec(), false));
}

#[test]
fn exactly_one_vm_waits_for_lease_on_its_own_datastore() {
    let mut cell = Cell::guarded(3);
    cell.run_labelled(1, 1, 100, "berth.ha=exactly-one");
    cell.run(2, 1);
    let incident = cell.fence(1, Finding::Dead);
    for proof in [Proof::Timer, Proof::LeaseEnded(store_id(101)), Proof::Reported] {
        cell.confirm(incident, proof);
        assert_eq!([cell.state_name(1), cell.state_name(2)], ["running", "waiting"]);
    }
    cell.confirm(incident, Proof::LeaseEnded(store_id(100)));
    assert_eq!(cell.state_name(1), "waiting");
}

#[test]
fn failover_blocker_explains_why_vm_is_not_fenced() {
    let mut cell = Cell::guarded(3);
    cell.run_labelled(1, 1, 100, "berth.ha=off");
    cell.run_labelled(2, 1, 101, "berth.ha.delta=kept");
    cell.run_labelled(3, 1, 100, "berth.ha=exactly-one");
    cell.run_labelled(4, 1, 100, "berth.ha.isolation=leave");
    cell.create_volume(new_volume(1, 101)).unwrap();
    cell.create_spec(5, 100, mounting(&[(1, true)]));
    cell.run(5, 1);
    let check = |cell: &mut Cell, finding, n| {
        let incident = cell.silence(1);
        cell.apply(CommandBody::JudgeHost { incident, finding, evidence: Vec::new() }).unwrap();
        blocker(cell, incident, n)
    };
    assert_eq!(check(&mut cell, Finding::AgentDown, 4), Some(FailoverBlocker::HostLives));
    assert_eq!(check(&mut cell, Finding::Partitioned, 4), Some(FailoverBlocker::HostLives));
    assert_eq!(check(&mut cell, Finding::Dead, 1), Some(FailoverBlocker::Off));
    assert_eq!(check(&mut cell, Finding::Dead, 2), Some(FailoverBlocker::DeltaLost));
    assert_eq!(check(&mut cell, Finding::Unheard, 3), Some(FailoverBlocker::NoProof));
    assert_eq!(check(&mut cell, Finding::Unheard, 5), Some(FailoverBlocker::VolumeLost));
    assert_eq!(check(&mut cell, Finding::Isolated, 3), None);
    assert_eq!(check(&mut cell, Finding::Isolated, 4), Some(FailoverBlocker::Leave));
    assert_eq!(check(&mut cell, Finding::Isolated, 5), Some(FailoverBlocker::VolumeLost));
}

#[test]
fn fenced_run_stops_and_restarts_even_if_host_returns() {
    let mut cell = Cell::guarded(3);
    let epoch = cell.run(1, 1);
    cell.fence(1, Finding::Isolated);
    cell.returns(1);
    let Some(Want::Stop { order, .. }) = want(&cell, 1, 1) else { panic!("expected a stop order") };
    assert_eq!((order.signal, order.grace_seconds), (15, Some(10)));
    cell.exited(1, 1, epoch, 143);
    assert_eq!((cell.state_name(1), cell.fate(1)), ("waiting", RESTARTING));
}

#[test]
fn vms_meant_to_stop_are_not_restarted_after_host_loss() {
    let mut cell = Cell::guarded(3);
    cell.run(1, 1);
    cell.run(2, 1);
    cell.create_spec(3, 100, ContainerSpec { auto_remove: true, ..spec(demand()) });
    cell.run(3, 1);
    cell.apply(CommandBody::StopContainer { id: vm_id(1), order: None }).unwrap();
    cell.apply(CommandBody::RemoveContainer { id: vm_id(2), force: true }).unwrap();
    cell.lose(1);
    assert_eq!([1, 2, 3].map(|n| cell.fate(n)), [Some(RecoveryState::Ended); 3]);
    assert_eq!(cell.state_name(1), "exited");
    assert_eq!([2, 3].map(|n| want(&cell, 2, n)), [Some(Want::Discard), Some(Want::Discard)]);
}

#[test]
fn lost_delta_disk_is_replaced_and_old_disk_is_discarded_when_host_returns() {
    let mut cell = Cell::guarded(3);
    let old = cell.run_labelled(1, 1, 101, "");
    let incident = cell.fence(1, Finding::Unheard);
    cell.confirm(incident, Proof::Timer);
    assert_eq!(cell.fleet.container(vm_id(1)).unwrap().datastore, Some(store_id(100)));
    restart(&mut cell, 1, 2);
    cell.returns(1);
    assert_eq!(assignment_for(&cell.fleet, host_id(1)).vms[&vm_id(1)].datastore, store_id(101));
    assert_eq!(want(&cell, 1, 1), Some(Want::Discard));
    let ended = Timestamp(cell.time);
    cell.exited(1, 1, old, 137);
    cell.discarded(1, 1);
    assert_eq!((want(&cell, 1, 1), cell.state_name(1)), (None, "running"));
    let (_, casualty) = cell.fleet.last_loss_of(vm_id(1)).unwrap();
    assert_eq!((casualty.fresh_delta, casualty.overlapped_until), (true, Some(ended)));
}

#[test]
fn restored_cell_does_not_relocate_possibly_used_delta_disk() {
    let mut cell = Cell::guarded(3);
    cell.raise_level(berth_model::FeatureLevel::UNUSED_DELTAS);
    // VM 1 is waiting with a replacement for its lost delta disk. VM 2 is waiting for its first
    // start.
    cell.run_labelled(1, 1, 101, "");
    let incident = cell.fence(1, Finding::Unheard);
    cell.confirm(incident, Proof::Timer);
    cell.create(2, 100, demand());
    cell.apply(CommandBody::StartContainer { id: vm_id(2) }).unwrap();
    let movable =
        |fleet: &Fleet| [1, 2].map(|n| fleet.has_unused_delta(fleet.container(vm_id(n)).unwrap()));
    assert_eq!(movable(&cell.fleet), [true, true]);

    let incarnation = berth_model::Incarnation(u32::try_from(cell.time / 1000).unwrap() + 1);
    cell.fleet.start_new_incarnation(cell.index + 1, incarnation);
    assert_eq!([1, 2].map(|n| cell.state_name(n)), ["waiting"; 2]);
    assert!(cell.fleet.casualty(vm_id(1)).is_some_and(|(_, it)| it.fresh_delta));
    assert_eq!(movable(&cell.fleet), [false, false]);
}

#[test]
fn restarts_follow_priority_and_concurrency_limit() {
    let mut cell = Cell::guarded(3);
    set_policy(&mut cell, AvailabilityPolicy { restarts_per_host: 1, ..Default::default() });
    for (n, priority) in [(1, 0), (2, 0), (3, 0), (4, 10)] {
        cell.create(n, 100, Demand { priority, ..demand() });
        cell.run(n, 1);
    }
    let waiting =
        |cell: &Cell| (1..=4).filter(|n| cell.state_name(*n) == "waiting").collect::<Vec<u8>>();
    cell.lose(1);
    assert_eq!(waiting(&cell), [4]);
    restart(&mut cell, 4, 2);
    assert_eq!(waiting(&cell), [1, 2]);
    cell.apply(CommandBody::StopContainer { id: vm_id(3), order: None }).unwrap();
    restart(&mut cell, 1, 2);
    assert_eq!((waiting(&cell), cell.fate(3)), (vec![2], Some(RecoveryState::Ended)));
}

#[test]
fn restart_waits_for_dependencies_until_timeout() {
    let mut cell = Cell::guarded(3);
    let health = Some(Box::new(HealthCheck {
        command: vec!["true".to_owned()],
        interval_ms: 1000,
        timeout_ms: 1000,
        start_period_ms: 0,
        start_interval_ms: 1000,
        retries: 3,
    }));
    cell.create_spec(1, 100, ContainerSpec { health, ..spec(demand()) });
    cell.run(1, 1);
    cell.run_labelled(2, 1, 100, "berth.ha.after=vm-1:healthy");
    cell.run_labelled(3, 1, 100, "berth.ha.after=vm-1:30s");
    cell.run_labelled(4, 1, 100, "berth.ha.after=vm-5");
    cell.run_labelled(5, 1, 100, "berth.ha.after=vm-4");
    let waiting =
        |cell: &Cell| (1..=5).filter(|n| cell.state_name(*n) == "waiting").collect::<Vec<u8>>();
    cell.lose(1);
    assert_eq!(waiting(&cell), [1]);
    let epoch = restart(&mut cell, 1, 2);
    assert_eq!(waiting(&cell), [0_u8; 0]);
    cell.observe(2, Fact::VmChecked { container: vm_id(1), epoch, health: Health::Healthy });
    assert_eq!(waiting(&cell), [2]);
    advance_time(&mut cell, 30_000);
    assert_eq!(waiting(&cell), [2, 3]);
    advance_time(&mut cell, 600_000);
    assert_eq!(waiting(&cell), [2, 3, 4, 5]);
}

#[test]
fn failed_restart_is_retried() {
    let mut cell = Cell::guarded(3);
    cell.run(1, 1);
    cell.lose(1);
    for failures in 1..=30 {
        let (container, epoch) = (vm_id(1), place(&mut cell, 1, 2));
        let finished_at = Timestamp(cell.time);
        cell.observe(2, Fact::VmStartFailed { container, epoch, exit: exit(128), finished_at });
        assert_eq!(cell.fate(1), Some(RecoveryState::Restarting { failures }));
        advance_time(&mut cell, 5000);
    }
    restart(&mut cell, 1, 2);
    assert!(!cell.fleet.is_recovering(vm_id(1)));
}

#[test]
fn losing_two_of_three_hosts_blocks_failover_until_circuit_breaker_is_reset() {
    let mut cell = Cell::guarded(3);
    cell.run(1, 1);
    cell.silence(2);
    assert!(!cell.fleet.is_braked(CLUSTER));
    let incident = cell.fence(1, Finding::Dead);
    assert_eq!((cell.fleet.is_braked(CLUSTER), cell.fate(1)), (true, None));
    cell.apply(CommandBody::ReleaseBrake { cluster: CLUSTER }).unwrap();
    cell.apply(CommandBody::FenceHost { incident }).unwrap();
    assert_eq!(cell.fate(1), Some(RecoveryState::Fenced));
}

#[test]
fn host_in_maintenance_does_not_engage_released_brake() {
    let mut cell = Cell::guarded(4);
    cell.raise_level(berth_model::FeatureLevel::NEWEST);
    cell.apply(CommandBody::SetMaintenance { host: host_id(3), maintenance: true }).unwrap();
    cell.silence(1);
    cell.silence(2);
    assert!(cell.fleet.is_braked(CLUSTER));
    cell.apply(CommandBody::ReleaseBrake { cluster: CLUSTER }).unwrap();
    cell.silence(3);
    assert!(!cell.fleet.is_braked(CLUSTER));
}

#[test]
fn circuit_breaker_counts_failures_within_a_minute_and_resets_when_host_returns() {
    let check = |hosts, lost, apart_ms| {
        let mut cell = Cell::guarded(hosts);
        for host in 1..=lost {
            cell.silence(host);
            cell.time += apart_ms;
        }
        let braked = cell.fleet.is_braked(CLUSTER);
        cell.returns(1);
        assert!(!cell.fleet.is_braked(CLUSTER));
        braked
    };
    assert_eq!(
        [check(1, 1, 0), check(2, 1, 0), check(3, 2, 0), check(3, 2, 61_000)],
        [false, false, true, false]
    );
    assert_eq!(
        [check(12, 5, 0), check(12, 6, 0), check(40, 8, 0), check(40, 9, 0)],
        [false, true, false, true]
    );
}

#[test]
fn idle_cell_stops_predicting_the_brake_a_minute_after_a_loss() {
    let mut cell = Cell::guarded(3);
    let would_brake = |cell: &Cell| {
        let mut fleet = cell.fleet.clone();
        let loss = command(ENDPOINT, CommandBody::HostSilent { host: host_id(2) });
        fleet.apply(fleet.index() + 1, fleet.time(), loss).unwrap();
        fleet.is_braked(CLUSTER)
    };
    cell.silence(1);
    assert!(would_brake(&cell));
    let wait = cell.fleet.next_expiry().expect("the end of the window").0 - cell.time;
    advance_time(&mut cell, wait - 1);
    assert_eq!((would_brake(&cell), cell.fleet.next_expiry()), (false, None));
}

#[test]
fn only_operator_can_fence_host_while_ha_is_disarmed() {
    let mut cell = Cell::guarded(3);
    set_policy(&mut cell, AvailabilityPolicy { armed: false, ..Default::default() });
    cell.run_labelled(1, 1, 100, "berth.ha=exactly-one");
    let incident = cell.fence(1, Finding::Dead);
    assert_eq!(cell.fate(1), None);
    cell.apply(CommandBody::DeclareDead { incident, proof: Proof::Timer }).unwrap_err();
    cell.apply(CommandBody::DeclareDead { incident, proof: Proof::Operator }).unwrap();
    assert_eq!(cell.fate(1), RESTARTING);
    cell.returns(1);
    cell.apply(CommandBody::DeclareDead { incident, proof: Proof::Operator }).unwrap_err();
}

#[test]
fn invalid_ha_label_is_rejected_with_specific_error() {
    let mut cell = Cell::guarded(1);
    let mut check = |text| {
        let spec = ContainerSpec { labels: labels(text), ..spec(demand()) };
        cell.apply(new_container(1, spec)).unwrap_err().to_string()
    };
    assert!(check("berth.ha=twice").contains("exactly-one, at-least-one or off"));
    assert!(check("berth.ha.afterr=db").contains("berth.ha.afterr"));
    assert!(check("berth.ha.restarts=-1").contains("0 to 100"));
}

#[test]
fn unhealthy_vm_restarts_if_its_label_requests_it() {
    let mut cell = Cell::guarded(1);
    let epoch = cell.run_labelled(1, 1, 100, "berth.ha.unhealthy=restart");
    cell.observe(1, Fact::VmChecked { container: vm_id(1), epoch, health: Health::Unhealthy });
    assert!(matches!(want(&cell, 1, 1), Some(Want::Stop { .. })));
    cell.exited(1, 1, epoch, 143);
    assert_eq!(cell.state_name(1), "waiting");
}

#[test]
fn discarding_orphaned_disk_never_stops_vm_that_returned_to_host() {
    let mut cell = Cell::guarded(3);
    cell.run_labelled(1, 1, 101, "");
    cell.lose(1);
    cell.returns(1);
    let epoch = restart(&mut cell, 1, 1);
    assert!(matches!(want(&cell, 1, 1), Some(Want::Run(_))));
    cell.exited(1, 1, epoch, 0);
    cell.apply(CommandBody::RemoveContainer { id: vm_id(1), force: false }).unwrap();
    let discarded_on = |host| assignment_for(&cell.fleet, host_id(host)).vms[&vm_id(1)].datastore;
    assert_eq!([1, 2].map(discarded_on), [store_id(101), store_id(100)]);
}

#[test]
fn hosts_in_maintenance_do_not_count_towards_circuit_breaker() {
    let mut cell = Cell::guarded(20);
    for host in 1..=6 {
        cell.apply(CommandBody::SetMaintenance { host: host_id(host), maintenance: true }).unwrap();
        cell.silence(host);
    }
    assert!(!cell.fleet.is_braked(CLUSTER));
    for host in 7..=12 {
        cell.silence(host);
    }
    assert!(cell.fleet.is_braked(CLUSTER));
    cell.returns(7);
    assert!(!cell.fleet.is_braked(CLUSTER));
}

#[test]
fn brake_release_counts_maintenance_that_changed_while_host_was_unresponsive() {
    let check = |changes: &[bool]| {
        let mut cell = Cell::guarded(20);
        (1..=7).for_each(|host| _ = cell.silence(host));
        for &maintenance in changes {
            cell.apply(CommandBody::SetMaintenance { host: host_id(1), maintenance }).unwrap();
        }
        cell.fleet = Fleet::decode(&cell.fleet.encode()).unwrap();
        cell.returns(7);
        cell.fleet.is_braked(CLUSTER)
    };
    assert_eq!([check(&[]), check(&[true]), check(&[true, false])], [true, false, true]);
}

#[test]
fn host_unresponsive_before_upgrade_gets_incident_afterwards() {
    let mut cell = Cell::shared(2);
    cell.apply(CommandBody::HostSilent { host: host_id(1) }).unwrap();
    assert_eq!(cell.fleet.incidents().count(), 0);
    cell.raise_level(berth_model::FeatureLevel::AVAILABILITY);
    assert!(cell.fleet.incident_of(host_id(1)).is_some());
}

#[test]
fn overlap_is_recorded_if_run_declared_lost_survived_on_migration_target() {
    let mut cell = Cell::mobile(5);
    let old = cell.run_under(1, 1, "");
    cell.apply(migrate(&[(1, 2)], berth_model::mobility::MigrationMode::Live)).unwrap();
    cell.silence(2);
    cell.lose(1);
    restart(&mut cell, 1, 3);
    let overlap = |cell: &Cell| cell.fleet.last_loss_of(vm_id(1)).unwrap().1.overlapped_until;
    cell.exited(1, 4, old, 137);
    assert_eq!(overlap(&cell), None);
    cell.exited(1, 2, old, 137);
    assert!(overlap(&cell).is_some());
}
