//! Feature-mix simulations pass, cover every pair of features, are reproducible, and find injected bugs.

use super::*;
use crate::simulation::parallel::in_parallel;
use crate::simulation::recorded::Recorded;
use crate::simulation::tests::{STEPS, TraceBuffer, first_seed, print_uncaptured};
use berth_wire::planted::{self, Bug};
use std::collections::BTreeSet;

/// Each injected bug, with the prefix of the violation that it must cause.
const PLANTED: [(Bug, &str); 13] = [
    (Bug::FailoverStaysHome, "progress"),
    (Bug::HomeClusterPinned, "agreement"),
    (Bug::WhatIfIgnoresPolicy, "prediction"),
    (Bug::ReservationPins, "reservation"),
    (Bug::ViolationBlocksMoves, "violated rule"),
    (Bug::SlotUnchecked, "slots"),
    (Bug::MinimumUnchecked, "minimum"),
    (Bug::TaskNotReplaced, "convergence"),
    (Bug::BackupTrusted, "restore"),
    (Bug::RiskIgnoresCapacity, "protection"),
    (Bug::AdmissionForgotten, "admitted"),
    (Bug::PreviewOfOldState, "planned"),
    (Bug::FrozenCountsAsUp, "status"),
];
/// Maximum number of seeds tried before an injected bug counts as missed.
const SEEDS_MAX: u64 = 3000;
const CHECKS: usize = 37;

#[test]
fn feature_mix_seeds_pass_and_cover_every_pair_of_placement_features() {
    let long = std::env::var_os("BERTH_LONG").is_some();
    let (first, count) = (first_seed(long), if long { 5000 } else { 300 });
    let (failures, coverage) = run_many(first..first + count, STEPS);
    assert_eq!(
        failures,
        [],
        "for a trace: cargo run -p berth-simulate --example feature_mix -- SEED"
    );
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
    for seed in [
        1507135372,
        1507136010,
        1507144081,
        1730004921,
        1730006984,
        1998001924,
        1998002516,
        1998002646,
        1998002888,
        1998005122,
        1998007921,
        1998009072,
        1998009703,
        275,
        336,
        477,
        889,
        935,
        1054,
        2267,
        7_895_895,
        10_358_091,
        292_899_921,
        292_901_370,
        293_004_348,
        293_007_777,
        326_028_941,
        326_029_783,
        326_031_846,
        453_209_201,
        453_210_025,
        456_721_868,
        786_070_502,
        1_017_630_700,
        1_017_633_058,
        1_017_635_914,
        1_017_635_918,
        1_209_497_486,
        1_574_302_333,
        1_574_302_887,
        1_717_513_190,
        1_758_412_207,
        1_758_412_483,
    ] {
        assert_eq!(run(Options { seed, steps: STEPS }, Trace::default()).report.reason, None);
    }
}

#[test]
fn same_seed_gives_identical_feature_mix_trace() {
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
fn recorded_seeds_detect_the_injected_bug_of_each_property() {
    let mut recorded = Recorded::open("feature_mix");
    for (bug, property) in PLANTED {
        planted::plant(Some(bug));
        let is_detected = recorded.detect(bug, SEEDS_MAX, |seeds| {
            let mut found = None;
            let simulate = |seed| run(Options { seed, steps: STEPS }, Trace::default()).report;
            in_parallel(seeds, simulate, |report| {
                found = report.reason.filter(|it| it.starts_with(property)).and(Some(report.seed));
                found.is_none()
            });
            found
        });
        planted::plant(None);
        assert!(is_detected, "`{property}` misses {bug:?}");
    }
}

/// Asserts that a seed passes, and returns the checks and the meetings of features that it covers.
fn covered_by(seed: u64) -> BTreeSet<String> {
    let outcome = run(Options { seed, steps: STEPS }, Trace::default());
    assert_eq!(
        outcome.report.reason, None,
        "cargo run -p berth-simulate --example feature_mix -- {seed}"
    );
    let met = outcome.coverage.meetings().into_iter().filter(|(count, _)| *count > 0);
    met.map(|(_, name)| name)
        .chain(outcome.coverage.checks.keys().map(|it| (*it).to_owned()))
        .collect()
}

#[test]
fn recorded_seeds_pass_and_cover_every_pair_of_placement_features() {
    let (mut recorded, total) =
        (Recorded::open("feature_mix-coverage"), Coverage::default().meetings().len() + CHECKS);
    if recorded.all().into_iter().flat_map(covered_by).collect::<BTreeSet<_>>().len() == total {
        return;
    }
    let (mut runs, mut covered, mut chosen) = (Vec::new(), BTreeSet::new(), Vec::new());
    in_parallel(
        1..301,
        |seed| (seed, covered_by(seed)),
        |run| {
            runs.push(run);
            true
        },
    );
    while let Some((seed, more)) = runs.iter().max_by_key(|(_, it)| it.difference(&covered).count())
        && !more.is_subset(&covered)
    {
        covered.extend(more.iter().cloned());
        chosen.push(*seed);
    }
    assert_eq!(covered.len(), total, "`cargo xtask test feature_mix_seeds_pass` names the gaps");
    recorded.replace("pairs", chosen);
}
