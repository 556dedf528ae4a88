//! Seeds that found a bug. A change to the simulator can give a seed another history, so each bug also has a
//! unit test next to its fix.

use super::{Options, SimulationVerdict, Trace, run};

#[track_caller]
fn check(seed: u64) {
    let report = run(Options { seed, steps: 10_000 }, Trace::default()).unwrap();
    assert_eq!(report.verdict, SimulationVerdict::Pass, "{report:?}");
}

/// Replica 4 restarts from a snapshot in which it is a learner, and replica 5, which joined later, leads.
#[test]
fn replica_with_stale_membership_catches_up() {
    check(279_820_944);
}

/// The keeper killed a run that overlapped with its successor before the node could, so the exit
/// had no status.
#[test]
fn overlap_of_fenced_run_with_its_successor_is_recorded() {
    check(771_001_770);
}

/// A learner's ID was removed and reused. The learner received a snapshot from its first
/// membership, and then trusted a peer that had only seen its removal.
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
