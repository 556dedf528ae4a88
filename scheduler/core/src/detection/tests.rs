//! Tests of the failure detector, from the first suspicion of a host to the proof of its fence.

use super::*;
use crate::fleet::testing::*;
use berth_model::availability::witness::{HostConnectivity, LeaseStatus};

/// The leader of a three-host cell. Host 1 runs an exactly-one VM and an at-least-one VM, and is
/// unresponsive.
struct Leader {
    cell: Cell,
    detector: Detector,
    now: u64,
    switched: u32,
}

impl Leader {
    fn new(switchable: &[&str]) -> Leader {
        let mut cell = Cell::guarded(3);
        cell.run_labelled(1, 1, 100, "berth.ha=exactly-one");
        cell.run(2, 1);
        cell.silence(1);
        let detector = Detector::new(switchable.iter().map(|name| (*name).to_owned()).collect());
        Leader { cell, detector, now: 0, switched: 0 }
    }

    /// Simulates `seconds` during which hosts 2 and 3 observe `leases` and write the fences that
    /// they receive. Returns the finding and the states of the two VMs.
    fn sees(
        &mut self,
        seconds: u64,
        leases: [LeaseStatus; 2],
        obeyed: bool,
    ) -> (Finding, [&'static str; 2]) {
        for _ in 0..seconds * 4 {
            self.now += 250;
            for (witness, lease) in [host_id(2), host_id(3)].into_iter().zip(leases) {
                let sightings = self.detector.watched_by(witness).into_iter().map(|watched| {
                    let fence = watched.fence.map(|fence| fence.number);
                    LeaseObservation {
                        host: watched.host,
                        datastore: watched.datastore,
                        lease,
                        fence,
                        obeyed,
                    }
                });
                self.detector.sighted(witness, &sightings.collect::<Vec<_>>(), self.now);
            }
            for step in self.detector.look(&self.cell.fleet, self.now, &[], |_| true) {
                match step {
                    DetectorAction::Propose(command) => drop(self.cell.apply(command).unwrap()),
                    DetectorAction::SwitchOff { .. } => self.switched += 1,
                    DetectorAction::Stalled { .. } => {}
                }
            }
        }
        let finding = self.cell.fleet.incident_of(host_id(1)).unwrap().finding;
        (finding, [1, 2].map(|n| self.cell.state_name(n)))
    }
}

const UNTOUCHED: [&str; 2] = ["running", "running"];

#[test]
fn a_witness_learns_what_machines_it_may_have_to_start_before_the_lease_has_ended() {
    let mut leader = Leader::new(&[]);
    let expected = |leader: &Leader| {
        let watched = leader.detector.watched_by(host_id(2));
        watch_for(&leader.cell.fleet, host_id(2), watched).unwrap().expected
    };
    assert_eq!(expected(&leader), []);
    assert_eq!(leader.sees(1, [LeaseStatus::Stale; 2], false), (Finding::Suspect, UNTOUCHED));
    let told: BTreeSet<_> = expected(&leader).iter().map(|kind| kind.memory).collect();
    let runs = leader.cell.fleet.placed_on(host_id(1));
    assert_eq!(told, runs.map(|vm| vm.spec.demand.memory_class()).collect());
}
const LOST: [&str; 2] = ["waiting", "waiting"];

#[test]
fn a_host_is_watched_on_what_it_shares_before_it_is_called_silent() {
    let (cell, mut detector) = (Cell::guarded(4), Detector::default());
    assert_eq!(detector.look(&cell.fleet, 0, &[host_id(3)], |host| host != host_id(1)), []);
    assert_eq!(detector.take_uninformed(), [host_id(2), host_id(4)].into());
    let watched = WatchedLease { host: host_id(3), datastore: store_id(100), fence: None };
    assert_eq!(detector.watched_by(host_id(4)), [watched]);
    detector.look(&cell.fleet, 250, &[], |_| true);
    assert_eq!((detector.take_uninformed().len(), detector.watched_by(host_id(4))), (2, vec![]));
}

#[test]
fn a_host_whose_leases_have_ended_is_dead() {
    let mut leader = Leader::new(&[]);
    assert_eq!(leader.sees(100, [LeaseStatus::Stale; 2], false), (Finding::Suspect, UNTOUCHED));
    assert_eq!(
        leader.sees(1, [LeaseStatus::Ended, LeaseStatus::Stale], false),
        (Finding::Dead, LOST)
    );
}

#[test]
fn one_witness_that_sees_a_renewal_outweighs_one_that_sees_none() {
    for (standing, finding) in [
        (HostConnectivity::AgentDown, Finding::AgentDown),
        (HostConnectivity::Partitioned, Finding::Partitioned),
        (HostConnectivity::Connected, Finding::Suspect),
    ] {
        let leases = [LeaseStatus::Ended, LeaseStatus::Renewed(standing)];
        assert_eq!(Leader::new(&[]).sees(100, leases, false), (finding, UNTOUCHED));
    }
}

#[test]
fn what_an_isolated_host_runs_starts_elsewhere_once_its_keeper_has_ended_it() {
    let (mut leader, leases) =
        (Leader::new(&[]), [LeaseStatus::Renewed(HostConnectivity::Isolated); 2]);
    assert_eq!(leader.sees(9, leases, false), (Finding::Suspect, UNTOUCHED));
    assert_eq!(leader.sees(100, leases, false), (Finding::Isolated, UNTOUCHED));
    assert_eq!(leader.sees(1, leases, true), (Finding::Isolated, LOST));
}

#[test]
fn without_a_lease_time_is_proof_enough_for_an_at_least_one_alone() {
    let (mut leader, leases) = (Leader::new(&[]), [LeaseStatus::Missing; 2]);
    assert_eq!(leader.sees(59, leases, false), (Finding::Suspect, UNTOUCHED));
    assert_eq!(leader.sees(100, leases, false), (Finding::Unheard, ["running", "waiting"]));
}

#[test]
fn a_leader_that_stood_still_counts_anew() {
    let (mut leader, leases) = (Leader::new(&[]), [LeaseStatus::Missing; 2]);
    leader.sees(50, leases, false);
    leader.now += 30_000;
    assert_eq!(leader.sees(59, leases, false), (Finding::Suspect, UNTOUCHED));
}

#[test]
fn what_an_earlier_leader_found_fences_nothing_by_itself() {
    let mut leader = Leader::new(&[]);
    let (incident, finding) = (1, Finding::Isolated);
    leader.cell.apply(CommandBody::JudgeHost { incident, finding, evidence: Vec::new() }).unwrap();
    leader.sees(20, [LeaseStatus::Stale; 2], false);
    assert_eq!(leader.cell.fate(2), None);
}

#[test]
fn a_fence_command_is_run_for_a_host_that_may_be_dead_and_for_no_other() {
    let mut leader = Leader::new(&["host-1"]);
    leader.sees(100, [LeaseStatus::Renewed(HostConnectivity::AgentDown); 2], false);
    assert_eq!(leader.switched, 0);
    leader.sees(100, [LeaseStatus::Missing; 2], false);
    assert_eq!(leader.switched, 1);
    leader.cell.apply(CommandBody::DeclareDead { incident: 1, proof: Proof::Command }).unwrap();
    assert_eq!(leader.sees(200, [LeaseStatus::Missing; 2], false), (Finding::Dead, LOST));
    assert_eq!(leader.switched, 1);
}

#[test]
fn watching_goes_on_while_a_silence_is_on_its_way_to_the_log() {
    let (cell, mut detector) = (Cell::guarded(3), Detector::default());
    let is_present = |host| host != host_id(1);
    detector.look(&cell.fleet, 0, &[host_id(1)], is_present);
    detector.take_uninformed();
    detector.look(&cell.fleet, 250, &[], is_present);
    assert_eq!((detector.take_uninformed().len(), detector.watched_by(host_id(2)).len()), (0, 1));
}

#[test]
fn a_leader_that_hears_nobody_finds_nobody_unheard_also_without_a_brake() {
    let (mut cell, mut detector) = (Cell::guarded(3), Detector::default());
    for host in 1..=3 {
        cell.silence(host);
    }
    cell.apply(CommandBody::ReleaseBrake { cluster: CLUSTER }).unwrap();
    for second in 0..100 {
        assert_eq!(detector.look(&cell.fleet, second * 1000, &[], |_| false), []);
    }
}
