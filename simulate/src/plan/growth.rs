//! Measures how the cost of a decision grows with the cell, by running the churn case on cells of
//! 100 to 100,000 hosts. Each size runs in its own process, so that it cannot reuse memory
//! allocated for the previous size.

use super::{BENCH, CHURN, Options, PlanError};
use crate::report::BenchReport;
use std::path::Path;
use std::process::Command;

const SIZES: [u32; 4] = [100, 1_000, 10_000, 100_000];
const COLUMNS: [&str; 7] = [
    "vms",
    "cpu_us_per_decision",
    "decide_us",
    "apply_us",
    "sync_us",
    "bytes_per_host",
    "bytes_per_vm",
];

/// Runs the benchmark for every cell size, each in a child process started as `program` with
/// `arguments`. The child must call [`super::run`], not this function, and print the report as
/// JSON.
pub fn run(
    options: &Options,
    program: &Path,
    arguments: &[String],
) -> Result<BenchReport, PlanError> {
    let per_host = options.vms.div_ceil(options.hosts.max(1)).max(1);
    let about = format!(
        "{per_host} container VMs per host, 85 % full, cells of {} to {} hosts, one process each",
        SIZES[0],
        SIZES[SIZES.len() - 1]
    );
    let mut report = BenchReport::new(BENCH, about);
    let mut cases = Vec::new();
    for hosts in SIZES {
        let case = format!("hosts-{hosts}");
        let vms = u64::from(hosts) * u64::from(per_host);
        let output = Command::new(program)
            .args(arguments)
            .args(["--hosts", &hosts.to_string(), "--vms", &vms.to_string(), "--json"])
            .args(["--only", CHURN])
            .output()
            .map_err(|source| PlanError::Process { case: case.clone(), source })?;
        let text = String::from_utf8_lossy(&output.stdout);
        report.append(&text, &case).map_err(|_| PlanError::Output {
            case: case.clone(),
            said: String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        })?;
        let ended = if output.status.success() { Ok("0".to_owned()) } else { Err(text.into()) };
        report.check(&case, "ended_well", ended);
        cases.push(case);
    }
    let table = report.table(&cases, &COLUMNS);
    report.note(&table);
    Ok(report)
}
