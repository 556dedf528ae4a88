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
    fence_command_runs: u32,
}

impl Leader {
    fn new(fence_command_hosts: &[&str]) -> Leader {
        let mut cell = Cell::guarded(3);
        cell.run_labelled(1, 1, 100, "berth.ha=exactly-one");
        cell.run(2, 1);
        cell.silence(1);
        let detector =
            Detector::new(fence_command_hosts.iter().map(|name| (*name).to_owned()).collect());
        Leader { cell, detector, now: 0, fence_command_runs: 0 }
    }

    /// Simulates `seconds` during which hosts 2 and 3 observe `leases` and write the fences that
    /// they receive. Returns the finding and the states of the two VMs.
    fn observe(
        &mut self,
        seconds: u64,
        leases: [LeaseStatus; 2],
        acknowledged: bool,
    ) -> (Finding, [&'static str; 2]) {
        for _ in 0..seconds * 4 {
            self.now += 250;
            for (witness, lease) in [host_id(2), host_id(3)].into_iter().zip(leases) {
                let observations = self.detector.watched_by(witness).into_iter().map(|watched| {
                    let fence = watched.fence.map(|fence| fence.number);
                    LeaseObservation {
                        host: watched.host,
                        datastore: watched.datastore,
                        lease,
                        fence,
                        obeyed: acknowledged,
                    }
                });
                self.detector.record_observations(
                    witness,
                    &observations.collect::<Vec<_>>(),
                    self.now,
                );
            }
            for step in self.detector.poll(&self.cell.fleet, self.now, &[], |_| true) {
                match step {
                    DetectorAction::Propose(command) => drop(self.cell.apply(command).unwrap()),
                    DetectorAction::SwitchOff { .. } => self.fence_command_runs += 1,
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
fn witness_learns_needed_vm_templates_before_lease_expires() {
    let mut leader = Leader::new(&[]);
    let expected = |leader: &Leader| {
        let watched = leader.detector.watched_by(host_id(2));
        watch_for(&leader.cell.fleet, host_id(2), watched).unwrap().expected
    };
    assert_eq!(expected(&leader), []);
    assert_eq!(leader.observe(1, [LeaseStatus::Stale; 2], false), (Finding::Suspect, UNTOUCHED));
    let memory_classes: BTreeSet<_> = expected(&leader).iter().map(|kind| kind.memory).collect();
    let runs = leader.cell.fleet.placed_on(host_id(1));
    assert_eq!(memory_classes, runs.map(|vm| vm.spec.demand.memory_class()).collect());
}
const LOST: [&str; 2] = ["waiting", "waiting"];

#[test]
fn host_is_watched_before_it_is_declared_unresponsive() {
    let (cell, mut detector) = (Cell::guarded(4), Detector::default());
    assert_eq!(detector.poll(&cell.fleet, 0, &[host_id(3)], |host| host != host_id(1)), []);
    assert_eq!(detector.take_changed_witnesses(), [host_id(2), host_id(4)].into());
    let watched = WatchedLease { host: host_id(3), datastore: store_id(100), fence: None };
    assert_eq!(detector.watched_by(host_id(4)), [watched]);
    detector.poll(&cell.fleet, 250, &[], |_| true);
    assert_eq!(
        (detector.take_changed_witnesses().len(), detector.watched_by(host_id(4))),
        (2, vec![])
    );
}

#[test]
fn host_with_expired_leases_is_dead() {
    let mut leader = Leader::new(&[]);
    assert_eq!(leader.observe(100, [LeaseStatus::Stale; 2], false), (Finding::Suspect, UNTOUCHED));
    assert_eq!(
        leader.observe(1, [LeaseStatus::Ended, LeaseStatus::Stale], false),
        (Finding::Dead, LOST)
    );
}

#[test]
fn one_observed_lease_renewal_outweighs_an_observed_expiry() {
    for (connectivity, finding) in [
        (HostConnectivity::AgentDown, Finding::AgentDown),
        (HostConnectivity::Partitioned, Finding::Partitioned),
        (HostConnectivity::Connected, Finding::Suspect),
    ] {
        let leases = [LeaseStatus::Ended, LeaseStatus::Renewed(connectivity)];
        assert_eq!(Leader::new(&[]).observe(100, leases, false), (finding, UNTOUCHED));
    }
}

#[test]
fn isolated_host_vms_fail_over_after_keeper_acknowledges_fence() {
    let (mut leader, leases) =
        (Leader::new(&[]), [LeaseStatus::Renewed(HostConnectivity::Isolated); 2]);
    assert_eq!(leader.observe(9, leases, false), (Finding::Suspect, UNTOUCHED));
    assert_eq!(leader.observe(100, leases, false), (Finding::Isolated, UNTOUCHED));
    assert_eq!(leader.observe(1, leases, true), (Finding::Isolated, LOST));
}

#[test]
fn without_leases_timeout_fails_over_only_at_least_one_vms() {
    let (mut leader, leases) = (Leader::new(&[]), [LeaseStatus::Missing; 2]);
    assert_eq!(leader.observe(59, leases, false), (Finding::Suspect, UNTOUCHED));
    assert_eq!(leader.observe(100, leases, false), (Finding::Unheard, ["running", "waiting"]));
}

#[test]
fn leader_stall_restarts_failure_timers() {
    let (mut leader, leases) = (Leader::new(&[]), [LeaseStatus::Missing; 2]);
    leader.observe(50, leases, false);
    leader.now += 30_000;
    assert_eq!(leader.observe(59, leases, false), (Finding::Suspect, UNTOUCHED));
}

#[test]
fn diagnosis_by_earlier_leader_alone_does_not_fence_host() {
    let mut leader = Leader::new(&[]);
    let (incident, finding) = (1, Finding::Isolated);
    leader.cell.apply(CommandBody::JudgeHost { incident, finding, evidence: Vec::new() }).unwrap();
    leader.observe(20, [LeaseStatus::Stale; 2], false);
    assert_eq!(leader.cell.fate(2), None);
}

#[test]
fn fence_command_runs_only_for_possibly_dead_host() {
    let mut leader = Leader::new(&["host-1"]);
    leader.observe(100, [LeaseStatus::Renewed(HostConnectivity::AgentDown); 2], false);
    assert_eq!(leader.fence_command_runs, 0);
    leader.observe(100, [LeaseStatus::Missing; 2], false);
    assert_eq!(leader.fence_command_runs, 1);
    leader.cell.apply(CommandBody::DeclareDead { incident: 1, proof: Proof::Command }).unwrap();
    assert_eq!(leader.observe(200, [LeaseStatus::Missing; 2], false), (Finding::Dead, LOST));
    assert_eq!(leader.fence_command_runs, 1);
}

#[test]
fn witnesses_watch_disconnected_host_before_its_incident_is_committed() {
    let (cell, mut detector) = (Cell::guarded(3), Detector::default());
    let is_present = |host| host != host_id(1);
    detector.poll(&cell.fleet, 0, &[host_id(1)], is_present);
    detector.take_changed_witnesses();
    detector.poll(&cell.fleet, 250, &[], is_present);
    assert_eq!(
        (detector.take_changed_witnesses().len(), detector.watched_by(host_id(2)).len()),
        (0, 1)
    );
}

#[test]
fn no_host_is_diagnosed_while_all_are_unresponsive_even_with_circuit_breaker_off() {
    let (mut cell, mut detector) = (Cell::guarded(3), Detector::default());
    for host in 1..=3 {
        cell.silence(host);
    }
    cell.apply(CommandBody::ReleaseBrake { cluster: CLUSTER }).unwrap();
    for second in 0..100 {
        assert_eq!(detector.poll(&cell.fleet, second * 1000, &[], |_| false), []);
    }
}
