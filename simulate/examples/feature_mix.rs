//! Runs only the feature-mix simulation on many seeds, on all cores. It prints each failure, how often
//! each check ran, and the pairs of features that occurred together least often. With a single
//! seed, it prints the trace.
//!
//! `cargo run -p berth-simulate --example feature_mix -- 1 20000`: first seed, number of seeds.

use berth_simulate::simulation::{Options, Trace, feature_mix};
use std::io::Write as _;

const STEPS: u64 = 10_000;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut arguments = std::env::args().skip(1);
    let mut number = |default| arguments.next().map_or(Ok(default), |text| text.parse());
    let (first, count): (u64, u64) = (number(1)?, number(1)?);
    let mut out = std::io::stdout();
    if count == 1 {
        let outcome = feature_mix::run(Options { seed: first, steps: STEPS }, Trace::to(out));
        return outcome.report.reason.map_or(Ok(()), |reason| Err(reason.into()));
    }
    let (failures, coverage) = feature_mix::run_many(first..first + count, STEPS);
    for (seed, reason) in &failures {
        writeln!(out, "seed {seed}: {reason}")?;
    }
    writeln!(out, "checks: {:?}", coverage.checks)?;
    writeln!(out, "rarest meetings: {:?}", &coverage.meetings()[..3])?;
    writeln!(out, "{} of {count} seeds failed", failures.len())?;
    if failures.is_empty() { Ok(()) } else { Err("a property does not hold".into()) }
}
