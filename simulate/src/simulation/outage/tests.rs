//! Outage simulations pass, reach their target states, are reproducible, and find injected bugs.

use super::super::tests::{Paper, STEPS, first_seed, tell};
use super::*;

fn simulate(seed: u64, flaw: Option<Flaw>) -> Outcome {
    run(Options { seed, steps: STEPS }, flaw, Trace::default())
}

/// Runs a fixed set of 24 seeds. `BERTH_SEED` or `BERTH_LONG` selects another first seed, and
/// `BERTH_SEEDS` sets the count.
#[test]
fn cells_come_through_every_outage() {
    let long = std::env::var_os("BERTH_LONG").is_some();
    let (first, usual) = (first_seed(long), if long { 240 } else { 24 });
    let count = std::env::var("BERTH_SEEDS").map_or(usual, |count| count.parse().unwrap());
    let (mut counts, mut failed) = (BTreeMap::<&str, u64>::new(), Vec::new());
    for seed in first..first + count {
        let outcome = simulate(seed, None);
        outcome
            .counts
            .into_iter()
            .for_each(|(what, count)| *counts.entry(what).or_default() += count);
        failed.extend(outcome.report.reason.map(|reason| format!("seed {seed}: {reason}")));
    }
    tell(&format!("{count} simulations of outages from seed {first} on: {counts:?}"));
    assert!(
        failed.is_empty(),
        "{}\nits trace: cargo run -p berth-simulate --example seed -- SEED {STEPS} > trace",
        failed.join("\n")
    );
    // Each of these events occurs several times in most runs, so the check also passes with other
    // seeds.
    let wanted = "dead isolated partitioned frozen thawed fenced lease-ended obeyed locked brake \
                  datastore-lost live cold stayed drain balance lost-in-reboot \
                  relocated pinned local-delta cluster-limit failover-limit cross-cluster-failover \
                  cross-cluster-migration cross-cluster-drain resource-quota image-quota \
                  network-quota";
    let missed: Vec<&str> = wanted.split(' ').filter(|what| !counts.contains_key(what)).collect();
    assert!(count < usual || missed.is_empty(), "no simulation came to these: {missed:?}");
}

#[test]
fn seeds_with_rare_moves_under_a_violated_rule_pass() {
    for seed in [353_482_618, 653_684_300] {
        assert_eq!(simulate(seed, None).report.reason, None);
    }
}

#[test]
fn one_seed_is_one_storm_of_outages_to_the_last_byte() {
    let told = |seed| {
        let paper = Paper::default();
        let report = run(Options { seed, steps: STEPS / 2 }, None, Trace::to(paper.clone())).report;
        (report, paper.text())
    };
    let (first, second) = (told(7), told(7));
    assert!(first.1.lines().count() > 200);
    assert_eq!(first.1.lines().zip(second.1.lines()).find(|(one, other)| one != other), None);
    assert_eq!(first.0, second.0);
    assert_ne!(first.0.state_hash, told(8).0.state_hash);
}

#[test]
fn each_flaw_is_found_by_the_invariant_that_is_for_it() {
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
    for (flaw, objection) in flaws {
        let reasons =
            (1..=30).filter_map(|seed| Some((seed, simulate(seed, Some(flaw)).report.reason?)));
        let found =
            reasons.inspect(|(seed, reason)| tell(&format!("{flaw:?}: seed {seed}: {reason}")));
        assert!({ found }.any(|(_, reason)| reason.contains(objection)), "{flaw:?} is not found");
    }
}

#[test]
fn a_seed_runs_all_three_simulations() {
    let (options, paper) = (Options { seed: 1, steps: 600 }, Paper::default());
    let all = super::super::run(options, Trace::to(paper.clone())).unwrap();
    let outages = run(options, None, Trace::default()).report;
    let group = super::super::run_group(options, Trace::default()).unwrap();
    let swarm = super::super::swarm::run(options, Trace::default()).report;
    assert_eq!(
        (all.verdict, all.steps),
        (SimulationVerdict::Pass, outages.steps + swarm.steps + group.steps)
    );
    assert!(paper.text().contains("calm: the faults end"));
}
