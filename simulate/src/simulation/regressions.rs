//! Seeds that found a bug. A change to the simulator can give a seed another history, so each bug also has a
//! unit test next to its fix.

use super::{Options, SimulationVerdict, Trace, run};

#[track_caller]
fn check(seed: u64) {
    let report = run(Options { seed, steps: 10_000 }, Trace::default()).unwrap();
    assert_eq!(report.verdict, SimulationVerdict::Pass, "{report:?}");
}

/// In this seed, replica 4 restarts from a snapshot that lists it as a learner. The leader is
/// replica 5, which joined the group after that snapshot.
#[test]
fn replica_with_stale_membership_catches_up() {
    check(279_820_944);
}

/// In this seed, a fenced run was still executing when its replacement started. The keeper killed
/// the fenced run before the node could, so no exit status was recorded.
#[test]
fn overlap_of_fenced_run_with_its_successor_is_recorded() {
    check(771_001_770);
}

/// In this seed, a learner was removed and added again under the same ID. It received a snapshot
/// from before its removal, and then obeyed a removal notice from a peer that had not seen it added
/// again.
#[test]
fn re_added_learner_stays_in_group() {
    check(795_573);
}

/// The target of a migration reboots after it becomes the run's owner and before it reports that
/// outcome.
#[test]
fn just_migrated_run_restarts_after_target_reboot() {
    check(795_004);
}

/// The simulator wiped the disk of an initial group member while another, removed initial member
/// still ran on an empty disk, and the two bootstrapped a new cell. That is a limit of the design,
/// which docs/replicas.md states.
#[test]
fn simulator_never_gives_two_initial_replicas_empty_disks_at_once() {
    check(618_288_896);
}

/// A host in maintenance becomes unresponsive after an operator has released the brake.
#[test]
fn simulator_expects_no_brake_for_a_host_in_maintenance() {
    check(1_998_000_866);
}

/// A container VM fails over with a new delta disk, its old one is deleted, and it then migrates.
#[test]
fn simulator_deletes_only_the_old_directory_after_a_failover() {
    check(1_998_005_351);
}

/// A replica becomes the sole voter, is elected, and crashes before its term is on disk. The removed
/// replica then wins the same term.
#[test]
fn term_that_a_sole_voter_forgot_has_one_leader() {
    check(1_157_030_338);
}
