//! Group simulations pass, are reproducible, and find injected bugs.

use super::parallel::run_many_of;
use super::recorded::Recorded;
use super::*;
use berth_model::FeatureLevel;
use berth_wire::planted::{self, Bug};
use std::sync::{Arc, Mutex};
use std::time::Duration;

pub(super) const STEPS: u64 = 10_000;
/// Maximum number of seeds tried before an injected bug counts as missed.
const SEEDS_MAX: u64 = 1_000;

fn simulate(seed: u64) -> SimulationReport {
    run_group(Options { seed, steps: STEPS }, Trace::default()).unwrap()
}

#[derive(Clone, Default)]
pub(super) struct TraceBuffer(Arc<Mutex<Vec<u8>>>);

impl TraceBuffer {
    pub fn text(&self) -> String {
        String::from_utf8(self.0.lock().unwrap().clone()).unwrap()
    }
}

impl std::io::Write for TraceBuffer {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// Runs one simulation, and returns its report and trace.
fn traced_run(seed: u64) -> (SimulationReport, String) {
    let buffer = TraceBuffer::default();
    let report = run_group(Options { seed, steps: STEPS }, Trace::to(buffer.clone())).unwrap();
    (report, buffer.text())
}

#[test]
fn same_seed_gives_identical_scheduler_group_simulation_trace() {
    // Seed 7 keeps the Raft log in memory, and seed 8 uses raft-engine.
    for seed in [7, 8] {
        let (first, second) = (traced_run(seed), traced_run(seed));
        assert!(first.1.lines().count() > 1000);
        let differ = first.1.lines().zip(second.1.lines()).find(|(one, other)| one != other);
        assert_eq!(differ, None);
        assert_eq!(first.0, second.0);
    }
    assert_ne!(simulate(7).state_hash, simulate(8).state_hash);
}

#[test]
fn simulations_exercise_all_volume_and_network_commands() {
    let mut wanted = vec![
        "create_volume",
        "resize_volume",
        "remove_volume",
        "volume_gone",
        "create_network",
        "remove_network",
        "connect_container",
        "disconnect_container",
    ];
    for seed in 1..50 {
        let (_, text) = traced_run(seed);
        wanted.retain(|name| !text.contains(&format!(": {name} done")));
        if wanted.is_empty() {
            return;
        }
    }
    panic!("no simulation covered these cases: {wanted:?}");
}

#[test]
fn most_cells_bootstrap_at_newest_feature_level() {
    let founded = |seed: &u64| {
        let first = &fixture::commands(*seed)[0];
        matches!(first, CommandBody::FoundCell { level, .. } if *level == FeatureLevel::NEWEST)
    };
    // Check both log backends: even seeds use raft-engine, and odd seeds use memory.
    for first in [0, 1] {
        assert_eq!((first..80).step_by(2).filter(founded).count(), 30);
    }
}

#[test]
fn cell_setup_completes_after_very_short_fault_phase() {
    // Seed 1 bootstraps the cell as berth's first release did, and seed 2 as the current build
    // does.
    for seed in [1, 2] {
        let report = run(Options { seed, steps: 100 }, Trace::default()).unwrap();
        assert_eq!(report.verdict, SimulationVerdict::Pass, "{report:?}");
    }
}

#[test]
fn panic_is_reported_as_failed_simulation() {
    struct PanickingWriter;
    impl std::io::Write for PanickingWriter {
        fn write(&mut self, _: &[u8]) -> std::io::Result<usize> {
            panic!("injected writer panic")
        }
        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }
    let report = run_group(Options { seed: 1, steps: STEPS }, Trace::to(PanickingWriter)).unwrap();
    assert_eq!(report.verdict, SimulationVerdict::Fail);
    assert_eq!(report.reason.as_deref(), Some("panicked: injected writer panic"));
}

/// Returns the first seed. It is fixed by default, so that results depend only on the code.
/// `BERTH_LONG=1` uses different seeds each time, to find new bugs. `BERTH_SEED` repeats a given
/// seed.
pub(super) fn first_seed(long: bool) -> u64 {
    match std::env::var("BERTH_SEED") {
        Ok(seed) => seed.parse().expect("BERTH_SEED is a number"),
        Err(_) if long => crate::clock::wall().0,
        Err(_) => 1,
    }
}

/// Runs 128 seeds, or with `BERTH_LONG=1` as many as fit into 18 minutes on all cores.
#[test]
fn simulated_cells_pass_every_seed() {
    let long = std::env::var_os("BERTH_LONG").is_some();
    let first = first_seed(long);
    print_uncaptured(&format!("simulations begin with seed {first}"));
    let (started, mut seeds, mut steps) = (crate::clock::now(), 0, 0);
    let took = run_many_of(run_group, first..u64::MAX, STEPS, |report| {
        let seed = report.seed;
        assert_eq!(
            report.verdict,
            SimulationVerdict::Pass,
            "{report:?}\nagain: BERTH_SEED={seed} cargo xtask test simulated_cells_pass\n\
             its trace: cargo run -p berth-simulate --example seed -- {seed} {STEPS} > trace"
        );
        (seeds, steps) = (seeds + 1, steps + report.steps);
        if long { started.elapsed() < Duration::from_secs(18 * 60) } else { seeds < 128 }
    });
    let minutes = took.unwrap().as_secs_f64() / 60.0;
    let (pace, millions) = (seeds as f64 / minutes, steps as f64 / minutes * 60.0 / 1e6);
    print_uncaptured(&format!(
        "{seeds} seeds, {pace:.0} a minute, {millions:.0} million steps an hour"
    ));
    assert!(seeds >= 128, "too few seeds ran within the time limit");
}

fn first_failure(seeds: std::ops::Range<u64>) -> Option<SimulationReport> {
    let mut found = None;
    run_many_of(run_group, seeds, STEPS, |report| {
        found = Some(report).filter(|report| report.verdict == SimulationVerdict::Fail);
        found.is_none()
    })
    .unwrap();
    found
}

#[test]
fn recorded_seeds_pass_without_a_planted_bug() {
    for seed in Recorded::open("group").all() {
        assert_eq!(first_failure(seed..seed + 1), None);
    }
}

#[test]
fn recorded_seeds_find_every_planted_bug() {
    let mut recorded = Recorded::open("group");
    let is_missed = |bug: &Bug| {
        planted::plant(Some(*bug));
        !recorded.detect(bug, SEEDS_MAX, |seeds| Some(first_failure(seeds)?.seed))
    };
    let missed: Vec<_> = Bug::ALL.into_iter().filter(is_missed).collect();
    planted::plant(None);
    assert_eq!(missed, []);
}

/// Writes directly to stderr, bypassing output capture, so that passing tests show their figures
/// too.
pub(super) fn print_uncaptured(line: &str) {
    use std::io::Write as _;
    writeln!(std::io::stderr(), "{line}").unwrap();
}
