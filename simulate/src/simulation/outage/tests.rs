//! Outage simulations pass, reach their target states, are reproducible, and find injected bugs.

use super::super::recorded::Recorded;
use super::super::tests::{STEPS, TraceBuffer, first_seed, print_uncaptured};
use super::*;

fn simulate(seed: u64, flaw: Option<Flaw>) -> Outcome {
    run(Options { seed, steps: STEPS }, flaw, Trace::default())
}

/// Runs a fixed set of 24 seeds. `BERTH_SEED` or `BERTH_LONG` selects another first seed, and
/// `BERTH_SEEDS` sets the count.
#[test]
fn simulated_cells_pass_every_outage() {
    let long = std::env::var_os("BERTH_LONG").is_some();
    let (first, default_count) = (first_seed(long), if long { 240 } else { 24 });
    let count = std::env::var("BERTH_SEEDS").map_or(default_count, |count| count.parse().unwrap());
    let (mut counts, mut failed) = (BTreeMap::<&str, u64>::new(), Vec::new());
    for seed in first..first + count {
        let outcome = simulate(seed, None);
        outcome
            .counts
            .into_iter()
            .for_each(|(what, count)| *counts.entry(what).or_default() += count);
        failed.extend(outcome.report.reason.map(|reason| format!("seed {seed}: {reason}")));
    }
    print_uncaptured(&format!("{count} simulations of outages from seed {first} on: {counts:?}"));
    assert!(
        failed.is_empty(),
        "{}\nits trace: cargo run -p berth-simulate --example seed -- SEED {STEPS} > trace",
        failed.join("\n")
    );
    // The kinds of trace event that the simulations must have produced. Each occurs several times
    // in most simulations, so this coverage check does not depend on the chosen seeds.
    let wanted = "dead isolated partitioned frozen thawed fenced lease-ended obeyed locked brake \
                  datastore-lost live cold stayed drain balance lost-in-reboot \
                  relocated pinned local-delta cluster-limit failover-limit cross-cluster-failover \
                  cross-cluster-migration cross-cluster-drain resource-quota image-quota \
                  network-quota";
    let missed: Vec<&str> = wanted.split(' ').filter(|what| !counts.contains_key(what)).collect();
    assert!(
        count < default_count || missed.is_empty(),
        "no simulation covered these cases: {missed:?}"
    );
}

#[test]
fn seeds_that_migrate_vms_while_rule_is_violated_pass() {
    for seed in [353_482_618, 653_684_300] {
        assert_eq!(simulate(seed, None).report.reason, None);
    }
}

#[test]
fn same_seed_gives_identical_outage_trace() {
    let traced_run = |seed| {
        let buffer = TraceBuffer::default();
        let report =
            run(Options { seed, steps: STEPS / 2 }, None, Trace::to(buffer.clone())).report;
        (report, buffer.text())
    };
    let (first, second) = (traced_run(7), traced_run(7));
    assert!(first.1.lines().count() > 200);
    assert_eq!(first.1.lines().zip(second.1.lines()).find(|(one, other)| one != other), None);
    assert_eq!(first.0, second.0);
    assert_ne!(first.0.state_hash, traced_run(8).0.state_hash);
}

#[test]
fn recorded_seeds_detect_each_injected_bug_by_its_invariant() {
    let flaws = [
        (Flaw::KeeperDoesNotHalt, "the fleet has given it up"),
        (Flaw::WitnessLies, "the fleet has given it up"),
        (Flaw::TargetRunsUndecided, "execute at once"),
        (Flaw::StrayIsSpared, "its host has long been back"),
        (Flaw::RulesUntold, "against the rule"),
        (Flaw::MoverSleeps, "is on a drained host"),
        (Flaw::BrakeSlips, "the brake was released"),
        (Flaw::RebootUnreported, "is still Exited"),
    ];
    let mut recorded = Recorded::open("outage");
    for (flaw, expected) in flaws {
        let detects = |seed: &u64| {
            simulate(*seed, Some(flaw)).report.reason.is_some_and(|it| it.contains(expected))
        };
        assert!(
            recorded.detect(flaw, 30, |mut seeds| seeds.find(detects)),
            "the injected flaw {flaw:?} was not detected"
        );
    }
}

#[test]
fn one_seed_runs_group_outage_and_feature_mix_simulations() {
    let (options, buffer) = (Options { seed: 1, steps: 600 }, TraceBuffer::default());
    let all = super::super::run(options, Trace::to(buffer.clone())).unwrap();
    let outages = run(options, None, Trace::default()).report;
    let group = super::super::run_group(options, Trace::default()).unwrap();
    let feature_mix = super::super::feature_mix::run(options, Trace::default()).report;
    assert_eq!(
        (all.verdict, all.steps),
        (SimulationVerdict::Pass, outages.steps + feature_mix.steps + group.steps)
    );
    assert!(buffer.text().contains("calm: the faults end"));
}
