//! Runs many simulations on all cores and reports their speed. Stops at the first failure.
//!
//! `cargo run --release -p berth-simulate --example seeds -- 1 1000 10000 PromiseBeforeSync`: first
//! seed, number of runs, steps per run, and optionally a bug to inject.

use berth_simulate::simulation::{SimulationVerdict, run_many};
use berth_wire::planted::{Bug, plant};
use std::io::Write as _;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut arguments = std::env::args().skip(1);
    let mut number = |default| arguments.next().map_or(Ok(default), |text| text.parse());
    let (first, count, steps) = (number(1)?, number(100)?, number(10_000)?);
    if let Some(name) = arguments.next() {
        let bug = Bug::ALL.into_iter().find(|bug| format!("{bug:?}") == name);
        plant(Some(bug.ok_or("no such bug; they stand in wire/src/planted.rs")?));
    }
    let (mut seeds, mut total_steps, mut failed) = (0, 0, None);
    let elapsed = run_many(first..first + count, steps, |report| {
        (seeds, total_steps) = (seeds + 1, total_steps + report.steps);
        if report.verdict == SimulationVerdict::Fail {
            failed = Some(report);
        }
        failed.is_none()
    })?;
    let minutes = elapsed.as_secs_f64() / 60.0;
    let (seeds_per_minute, millions) =
        (seeds as f64 / minutes, total_steps as f64 / minutes * 60.0 / 1e6);
    let mut out = std::io::stdout();
    writeln!(out, "{seeds} seeds, {total_steps} steps in {:.1} s", elapsed.as_secs_f64())?;
    writeln!(out, "{seeds_per_minute:.0} seeds a minute, {millions:.0} million steps an hour")?;
    failed.map_or(Ok(()), |report| Err(format!("{report:?}").into()))
}
