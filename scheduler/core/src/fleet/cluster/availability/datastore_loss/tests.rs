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
struct Story {
    cell: Cell,
    detector: Detector,
    now: u64,
    writes_fences: bool,
}

const UNTOUCHED: [&str; 4] = ["running"; 4];
const REPLACED: [&str; 4] = ["waiting", "waiting", "running", "running"];

impl Story {
    fn new() -> Story {
        let mut cell = Cell::guarded(3);
        cell.run_labelled(1, 1, 100, "berth.ha=exactly-one");
        cell.run(2, 1);
        cell.run_labelled(3, 1, 100, "berth.ha=off");
        cell.run_labelled(4, 1, 101, "berth.ha=exactly-one");
        Story { cell, detector: Detector::default(), now: 0, writes_fences: true }
    }

    fn tells(&mut self, host: u8, change: impl FnOnce(&mut HostFacts)) {
        let mut facts = HostFacts::clone(&self.cell.fleet.host(host_id(host)).unwrap().facts);
        change(&mut facts);
        self.cell.host(host, facts);
    }

    fn cut(&mut self, host: u8) {
        self.tells(host, |facts| {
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
    fn sees(&mut self, leases: [LeaseStatus; 2]) -> [&'static str; 4] {
        for _ in 0..20 {
            self.now += 250;
            for (witness, lease) in [host_id(2), host_id(3)].into_iter().zip(leases) {
                for watched in self.detector.watched_by(witness) {
                    let (host, datastore) = (watched.host, watched.datastore);
                    let fence =
                        watched.fence.map(|fence| fence.number).filter(|_| self.writes_fences);
                    let sighting =
                        LeaseObservation { host, datastore, lease, fence, obeyed: false };
                    self.detector.sighted(witness, &[sighting], self.now);
                }
            }
            for step in self.detector.look(&self.cell.fleet, self.now, &[], |_| true) {
                let DetectorAction::Propose(command) = step else { panic!("{step:?}") };
                self.cell.apply(command).unwrap();
            }
        }
        [1, 2, 3, 4].map(|n| self.cell.state_name(n))
    }

    fn hindrance(&self, n: u8) -> Option<FailoverBlocker> {
        let fleet = &self.cell.fleet;
        fleet.rescue(fleet.cut_of(host_id(1)).unwrap(), fleet.container(vm_id(n)).unwrap()).err()
    }

    fn timeline(&self, number: u64) -> Vec<Milestone> {
        self.cell.fleet.incident(number).unwrap().timeline.iter().map(|(_, what)| *what).collect()
    }
}

#[test]
fn what_lacks_a_datastore_is_started_elsewhere_once_others_saw_the_lease_there_end() {
    let mut story = Story::new();
    story.cut(1);
    assert_eq!(story.sees([LeaseStatus::Stale; 2]), UNTOUCHED);
    assert_eq!(
        story.sees([LeaseStatus::Ended, LeaseStatus::Renewed(HostConnectivity::Connected)]),
        UNTOUCHED
    );
    assert_eq!(story.hindrance(1), Some(FailoverBlocker::LeaseLasts));
    assert_eq!(story.sees([LeaseStatus::Ended; 2]), REPLACED);
    assert_eq!(
        [3, 4].map(|n| story.hindrance(n)),
        [FailoverBlocker::Off, FailoverBlocker::Unharmed].map(Some)
    );
    let fleet = &story.cell.fleet;
    assert!(assignment_for(fleet, host_id(1)).vms.into_keys().eq([vm_id(3), vm_id(4)]));
    let again = Fleet::decode(&fleet.encode()).unwrap();
    assert_eq!((again.state_hash(), again.cuts().count()), (fleet.state_hash(), 1));
    story.cell.returns(1);
    let expected = [
        Milestone::DatastoreLost(store_id(100)),
        Milestone::Fenced { runs: 2 },
        Milestone::Proved { proof: Proof::LeaseEnded(store_id(100)), runs: 2 },
        Milestone::Cleared,
    ];
    assert_eq!(story.timeline(1), expected);
}

#[test]
fn a_delta_that_others_do_not_reach_is_replaced_also_if_the_host_itself_tells_of_the_end() {
    let mut story = Story::new();
    story.cell.apply(new_image(&[], 102)).unwrap();
    story.cell.create_volume(new_volume(1, 100)).unwrap();
    let labels = labels("berth.ha.delta=expendable");
    story.cell.create_spec(5, 101, ContainerSpec { labels, ..mounting(&[(1, true)]) });
    let epoch = story.cell.run(5, 1);
    story.cut(1);
    story.writes_fences = false;
    story.sees([LeaseStatus::Ended; 2]);
    story.cell.exited(5, 1, epoch, 137);
    let (_, casualty) = story.cell.fleet.casualty(vm_id(5)).unwrap();
    assert_eq!((casualty.proof.unwrap().0, casualty.fresh_delta), (Proof::Reported, true));
}

#[test]
fn nothing_moves_when_every_host_has_lost_the_datastore() {
    let mut story = Story::new();
    (1..=3).for_each(|host| story.cut(host));
    assert_eq!(story.sees([LeaseStatus::Ended; 2]), UNTOUCHED);
    assert!(story.hindrance(1).is_some() && story.cell.fleet.brakes() == 0);
    (1..=3).rev().for_each(|host| story.cell.returns(host));
    assert_eq!(story.sees([LeaseStatus::Ended; 2]), UNTOUCHED);
    assert!(!story.cell.fleet.incident(1).unwrap().is_open());
}

#[test]
fn a_disarmed_cluster_moves_nothing_and_then_only_for_what_is_seen_anew() {
    let mut story = Story::new();
    story.arm(false);
    story.cut(1);
    assert_eq!(story.sees([LeaseStatus::Ended; 2]), UNTOUCHED);
    assert_eq!(story.hindrance(1), None);
    story.sees([LeaseStatus::Missing; 2]);
    story.arm(true);
    assert_eq!(story.sees([LeaseStatus::Stale; 2]), UNTOUCHED);
    assert_eq!(story.sees([LeaseStatus::Ended; 2]), REPLACED);
}

#[test]
fn a_datastore_that_is_slow_or_was_taken_from_a_host_is_not_lost() {
    let mut story = Story::new();
    story.tells(1, |facts| facts.labels.extend([problem_label(101, DatastoreFault::Slow)]));
    story.tells(1, |facts| drop(facts.datastores.remove(&store_id(100))));
    assert_eq!(story.cell.fleet.incidents().count(), 0);
}

#[test]
fn a_host_that_loses_a_datastore_and_then_dies_is_watched_there() {
    let mut story = Story::new();
    story.cut(1);
    let (incident, finding) = (1, Finding::Dead);
    let judge = CommandBody::JudgeHost { incident, finding, evidence: Vec::new() };
    story.cell.apply(judge).unwrap_err();
    story.cell.apply(CommandBody::DeclareDead { incident, proof: Proof::Operator }).unwrap_err();
    assert_eq!(story.cell.silence(1), 2);
    assert_eq!(story.timeline(1).last(), Some(&Milestone::FellSilent));
    assert_eq!(story.sees([LeaseStatus::Ended; 2]), REPLACED);
}

#[test]
fn a_restart_is_tried_at_once_again_for_as_long_as_its_disk_is_locked() {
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
fn the_worst_that_a_host_finds_of_locks_is_promised_and_alarmed() {
    let mut story = Story::new();
    let mut check = |host, hold, retention_seconds| {
        story.tells(host, |facts| {
            Locks { hold: Some(hold), retention_seconds }.tell(&mut facts.labels, "store-100");
        });
        let fleet = &story.cell.fleet;
        let datastore = fleet.datastore(store_id(100)).unwrap();
        let alarm = fleet.datastore_alarm(datastore, &fleet.datastore_troubles());
        (fleet.recovery_on(datastore, fleet.locks_of(datastore)), alarm)
    };
    assert_eq!(check(1, true, None), (Some(10), None));
    assert_eq!(check(2, true, Some(90)), (Some(90), None));
    let alarm = "its locks do not work across hosts".to_owned();
    assert_eq!(check(3, false, Some(1)), (Some(90), Some(alarm)));
}
