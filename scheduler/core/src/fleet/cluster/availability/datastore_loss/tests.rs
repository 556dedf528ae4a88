//! Tests of failover from a host that keeps its session but loses a datastore, driven by the
//! failure detector.

use crate::assignment::assignment_for;
use crate::detection::{Detector, DetectorAction};
use crate::fleet::Fleet;
use crate::fleet::testing::*;
use berth_model::availability::witness::{HostConnectivity, LeaseObservation, LeaseStatus};
use berth_model::availability::{
    AvailabilityPolicy, DISK_IS_LOCKED, FailoverBlocker, Finding, Locks, Milestone, Proof,
    RecoveryState,
};
use berth_model::command::{CommandBody, Decision};
use berth_model::{ContainerSpec, DatastoreFault, Exit, Fact, HostFacts, Timestamp};

/// A cell of three hosts and its failure detector. Host 1 runs three VMs on the shared datastore
/// 100 (exactly-one, at-least-one, HA off) and a fourth VM on its local datastore.
struct Scenario {
    cell: Cell,
    detector: Detector,
    now: u64,
    writes_fences: bool,
}

const UNTOUCHED: [&str; 4] = ["running"; 4];
const REPLACED: [&str; 4] = ["waiting", "waiting", "running", "running"];

impl Scenario {
    fn new() -> Scenario {
        let mut cell = Cell::guarded(3);
        cell.run_labelled(1, 1, 100, "berth.ha=exactly-one");
        cell.run(2, 1);
        cell.run_labelled(3, 1, 100, "berth.ha=off");
        cell.run_labelled(4, 1, 101, "berth.ha=exactly-one");
        Scenario { cell, detector: Detector::default(), now: 0, writes_fences: true }
    }

    fn report_facts(&mut self, host: u8, change: impl FnOnce(&mut HostFacts)) {
        let mut facts = HostFacts::clone(&self.cell.fleet.host(host_id(host)).unwrap().facts);
        change(&mut facts);
        self.cell.host(host, facts);
    }

    fn lose_datastore(&mut self, host: u8) {
        self.report_facts(host, |facts| {
            facts.datastores.remove(&store_id(100));
            facts.labels.extend([problem_label(100, DatastoreFault::Gone)]);
        });
    }

    fn arm(&mut self, armed: bool) {
        let policy = Box::new(AvailabilityPolicy { armed, ..AvailabilityPolicy::default() });
        self.cell.apply(CommandBody::SetAvailability { cluster: CLUSTER, policy }).unwrap();
    }

    /// Simulates five seconds during which hosts 2 and 3 observe `leases` and write the fences that
    /// they receive. Returns the states of the four VMs.
    fn observe(&mut self, leases: [LeaseStatus; 2]) -> [&'static str; 4] {
        for _ in 0..20 {
            self.now += 250;
            for (witness, lease) in [host_id(2), host_id(3)].into_iter().zip(leases) {
                for watched in self.detector.watched_by(witness) {
                    let (host, datastore) = (watched.host, watched.datastore);
                    let fence =
                        watched.fence.map(|fence| fence.number).filter(|_| self.writes_fences);
                    let observation =
                        LeaseObservation { host, datastore, lease, fence, obeyed: false };
                    self.detector.record_observations(witness, &[observation], self.now);
                }
            }
            for step in self.detector.poll(&self.cell.fleet, self.now, &[], |_| true) {
                let DetectorAction::Propose(command) = step else { panic!("{step:?}") };
                self.cell.apply(command).unwrap();
            }
        }
        [1, 2, 3, 4].map(|n| self.cell.state_name(n))
    }

    fn blocker(&self, n: u8) -> Option<FailoverBlocker> {
        let fleet = &self.cell.fleet;
        fleet
            .rescue(
                fleet.datastore_loss_of(host_id(1)).unwrap(),
                fleet.container(vm_id(n)).unwrap(),
            )
            .err()
    }

    fn timeline(&self, number: u64) -> Vec<Milestone> {
        self.cell.fleet.incident(number).unwrap().timeline.iter().map(|(_, what)| *what).collect()
    }
}

#[test]
fn vms_fail_over_after_lease_on_lost_datastore_expires() {
    let mut scenario = Scenario::new();
    scenario.lose_datastore(1);
    assert_eq!(scenario.observe([LeaseStatus::Stale; 2]), UNTOUCHED);
    assert_eq!(
        scenario.observe([LeaseStatus::Ended, LeaseStatus::Renewed(HostConnectivity::Connected)]),
        UNTOUCHED
    );
    assert_eq!(scenario.blocker(1), Some(FailoverBlocker::LeaseLasts));
    assert_eq!(scenario.observe([LeaseStatus::Ended; 2]), REPLACED);
    assert_eq!(
        [3, 4].map(|n| scenario.blocker(n)),
        [FailoverBlocker::Off, FailoverBlocker::Unharmed].map(Some)
    );
    let fleet = &scenario.cell.fleet;
    assert!(assignment_for(fleet, host_id(1)).vms.into_keys().eq([vm_id(3), vm_id(4)]));
    let decoded = Fleet::decode(&fleet.encode()).unwrap();
    assert_eq!((decoded.state_hash(), decoded.datastore_losses().count()), (fleet.state_hash(), 1));
    scenario.cell.returns(1);
    let expected = [
        Milestone::DatastoreLost(store_id(100)),
        Milestone::Fenced { runs: 2 },
        Milestone::Proved { proof: Proof::LeaseEnded(store_id(100)), runs: 2 },
        Milestone::Cleared,
    ];
    assert_eq!(scenario.timeline(1), expected);
}

#[test]
fn local_delta_disk_is_replaced_when_host_reports_exit_of_fenced_vm() {
    let mut scenario = Scenario::new();
    scenario.cell.apply(new_image(&[], 102)).unwrap();
    scenario.cell.create_volume(new_volume(1, 100)).unwrap();
    let labels = labels("berth.ha.delta=expendable");
    scenario.cell.create_spec(5, 101, ContainerSpec { labels, ..mounting(&[(1, true)]) });
    let epoch = scenario.cell.run(5, 1);
    scenario.lose_datastore(1);
    scenario.writes_fences = false;
    scenario.observe([LeaseStatus::Ended; 2]);
    scenario.cell.exited(5, 1, epoch, 137);
    let (_, casualty) = scenario.cell.fleet.casualty(vm_id(5)).unwrap();
    assert_eq!((casualty.proof.unwrap().0, casualty.fresh_delta), (Proof::Reported, true));
}

#[test]
fn no_vm_fails_over_when_all_hosts_lose_the_datastore() {
    let mut scenario = Scenario::new();
    (1..=3).for_each(|host| scenario.lose_datastore(host));
    assert_eq!(scenario.observe([LeaseStatus::Ended; 2]), UNTOUCHED);
    assert!(scenario.blocker(1).is_some() && scenario.cell.fleet.brakes() == 0);
    (1..=3).rev().for_each(|host| scenario.cell.returns(host));
    assert_eq!(scenario.observe([LeaseStatus::Ended; 2]), UNTOUCHED);
    assert!(!scenario.cell.fleet.incident(1).unwrap().is_open());
}

#[test]
fn failover_waits_while_ha_is_disarmed_and_needs_fresh_evidence_afterwards() {
    let mut scenario = Scenario::new();
    scenario.arm(false);
    scenario.lose_datastore(1);
    assert_eq!(scenario.observe([LeaseStatus::Ended; 2]), UNTOUCHED);
    assert_eq!(scenario.blocker(1), None);
    scenario.observe([LeaseStatus::Missing; 2]);
    scenario.arm(true);
    assert_eq!(scenario.observe([LeaseStatus::Stale; 2]), UNTOUCHED);
    assert_eq!(scenario.observe([LeaseStatus::Ended; 2]), REPLACED);
}

#[test]
fn slow_or_unconfigured_datastore_is_not_lost() {
    let mut scenario = Scenario::new();
    scenario
        .report_facts(1, |facts| facts.labels.extend([problem_label(101, DatastoreFault::Slow)]));
    scenario.report_facts(1, |facts| drop(facts.datastores.remove(&store_id(100))));
    assert_eq!(scenario.cell.fleet.incidents().count(), 0);
}

#[test]
fn lease_on_lost_datastore_is_still_watched_after_host_dies() {
    let mut scenario = Scenario::new();
    scenario.lose_datastore(1);
    let (incident, finding) = (1, Finding::Dead);
    let judge = CommandBody::JudgeHost { incident, finding, evidence: Vec::new() };
    scenario.cell.apply(judge).unwrap_err();
    scenario.cell.apply(CommandBody::DeclareDead { incident, proof: Proof::Operator }).unwrap_err();
    assert_eq!(scenario.cell.silence(1), 2);
    assert_eq!(scenario.timeline(1).last(), Some(&Milestone::FellSilent));
    assert_eq!(scenario.observe([LeaseStatus::Ended; 2]), REPLACED);
}

#[test]
fn restart_is_retried_without_backoff_while_disk_is_locked() {
    let mut cell = Cell::guarded(3);
    let mut epoch = cell.run(1, 1);
    cell.lose(1);
    for failures in 1..=200 {
        epoch = cell.fleet.incarnation().epoch_after(epoch);
        cell.place(1, Decision::Host { host: host_id(2), epoch }).unwrap();
        let exit = Exit { error: format!("disk d {DISK_IS_LOCKED}"), ..exit(128) };
        let (container, finished_at) = (vm_id(1), Timestamp(cell.time));
        cell.observe(2, Fact::VmStartFailed { container, epoch, exit, finished_at });
        cell.time += 250;
        cell.apply(CommandBody::Release { ids: Vec::new() }).unwrap();
        let (_, casualty) = cell.fleet.casualty(container).unwrap();
        assert_eq!(
            (casualty.fate, casualty.is_locked_out),
            (RecoveryState::Restarting { failures }, true)
        );
    }
}

#[test]
fn worst_reported_lock_behaviour_determines_recovery_time_and_alarm() {
    let mut scenario = Scenario::new();
    let mut check = |host, hold, retention_seconds| {
        scenario.report_facts(host, |facts| {
            Locks { hold: Some(hold), retention_seconds }
                .write_labels(&mut facts.labels, "store-100");
        });
        let fleet = &scenario.cell.fleet;
        let datastore = fleet.datastore(store_id(100)).unwrap();
        let alarm = fleet.datastore_alarm(datastore, &fleet.datastore_problems());
        (fleet.recovery_on(datastore, fleet.locks_of(datastore)), alarm)
    };
    assert_eq!(check(1, true, None), (Some(10), None));
    assert_eq!(check(2, true, Some(90)), (Some(90), None));
    let alarm = "its locks do not work across hosts".to_owned();
    assert_eq!(check(3, false, Some(1)), (Some(90), Some(alarm)));
}
