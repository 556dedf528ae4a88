//! Swarm simulations pass, cover every pair of features, are reproducible, and find injected bugs.

use super::*;
use crate::simulation::parallel::in_parallel;
use crate::simulation::tests::{STEPS, TraceBuffer, first_seed, print_uncaptured};
use berth_wire::planted::{self, Bug};

/// Each injected bug, with the prefix of the violation that it must cause.
const PLANTED: [(Bug, &str); 9] = [
    (Bug::FailoverStaysHome, "progress"),
    (Bug::HomeClusterPinned, "agreement"),
    (Bug::WhatIfIgnoresPolicy, "prediction"),
    (Bug::ReservationPins, "reservation"),
    (Bug::ViolationBlocksMoves, "violated rule"),
    (Bug::SlotUnchecked, "slots"),
    (Bug::MinimumUnchecked, "minimum"),
    (Bug::TaskNotReplaced, "convergence"),
    (Bug::BackupTrusted, "restore"),
];
/// Maximum number of seeds tried before an injected bug counts as missed.
const SEEDS_MAX: u64 = 3000;
const CHECKS: usize = 27;

#[test]
fn swarm_seeds_pass_and_cover_every_pair_of_placement_features() {
    let long = std::env::var_os("BERTH_LONG").is_some();
    let (first, count) = (first_seed(long), if long { 5000 } else { 300 });
    let (failures, coverage) = run_many(first..first + count, STEPS);
    assert_eq!(failures, [], "for a trace: cargo run -p berth-simulate --example swarm -- SEED");
    let meetings = coverage.meetings();
    let missed: Vec<_> = meetings.iter().filter(|(count, _)| *count == 0).collect();
    assert!(missed.is_empty(), "these feature combinations were never covered: {missed:?}");
    assert_eq!(coverage.checks.len(), CHECKS, "a check never ran: {:?}", coverage.checks);
    print_uncaptured(&format!(
        "{count} seeds from {first}; the rarest of {} meetings: {:?}",
        meetings.len(),
        meetings[0]
    ));
}

#[test]
fn seeds_that_found_rare_bugs_pass() {
    for seed in [2267, 7_895_895, 10_358_091, 786_070_502] {
        assert_eq!(run(Options { seed, steps: STEPS }, Trace::default()).report.reason, None);
    }
}

#[test]
fn same_seed_gives_identical_swarm_trace() {
    let trace = |seed| {
        let buffer = TraceBuffer::default();
        run(Options { seed, steps: STEPS }, Trace::to(buffer.clone()));
        buffer.text()
    };
    let first = trace(7);
    assert!(first.lines().count() > 100);
    assert!(first == trace(7), "two runs of a seed differ");
    assert!(first != trace(8));
}

#[test]
fn each_property_detects_its_injected_bug() {
    for (bug, property) in PLANTED {
        planted::plant(Some(bug));
        let mut found = None;
        let simulate = |seed| run(Options { seed, steps: STEPS }, Trace::default()).report;
        in_parallel(1..SEEDS_MAX, simulate, |report| {
            found = report.reason.filter(|it| it.starts_with(property)).zip(Some(report.seed));
            found.is_none()
        });
        planted::plant(None);
        let (reason, seed) = found.unwrap_or_else(|| panic!("`{property}` misses {bug:?}"));
        print_uncaptured(&format!("{bug:?}: seed {seed}: {reason}"));
    }
}
