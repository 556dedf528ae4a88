//! `berth simulate`: runs whole cells in virtual time, driven by a seed or a scenario. The
//! simulators are implemented in `berth-simulate`.
//!
//! The exit status is non-zero if a run fails. The same seed with `--trace-log` shows the cause.

use super::output;
use anyhow::{Context, Result, ensure};
use berth_cli_base::progress;
use berth_simulate::place::{FleetOptions, WorkloadOptions};
use berth_simulate::simulation::{self, SimulationReport, SimulationVerdict, Trace};
use berth_simulate::{ha, place};
use clap::{Subcommand, value_parser};
use std::fs::File;
use std::io::BufWriter;
use std::path::PathBuf;

/// Run deterministic simulations of a cell in virtual time.
#[derive(Debug, Subcommand)]
pub enum Case {
    /// Simulate random faults and recovery in a cell.
    ///
    /// Schedulers, disks, networks and hosts fail and then recover. Prints one JSON line per seed.
    #[command(after_help = "Examples:\n  \
        berth simulate cell --seed 1 --seeds 10")]
    Cell(CellArguments),
    /// Run high availability scenarios.
    ///
    /// Compares each result with the expected outcome, or with another system's outcome. Prints one
    /// JSON line per scenario.
    Ha(HaArguments),
    /// Run a large cell of simulated hosts in real time, to try the console.
    ///
    /// Prints the address of the API once all container VMs run. Ctrl-C removes the cell. The limit
    /// of open files must exceed the number of hosts by about 1,000.
    #[command(after_help = "Examples:\n  \
        berth simulate fleet --hosts 1000 --vms 10000")]
    Fleet(FleetArguments),
}

#[derive(Debug, clap::Args)]
pub struct FleetArguments {
    /// Number of hosts.
    #[arg(long, value_name = "N", default_value_t = 200, value_parser = value_parser!(u32).range(1..=20_000))]
    hosts: u32,
    /// Number of running container VMs.
    #[arg(long, value_name = "N", default_value_t = 2000, value_parser = value_parser!(u32).range(0..=1_000_000))]
    vms: u32,
    /// Number of clusters.
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = value_parser!(u32).range(1..=1000))]
    clusters: u32,
    /// Number of tenants, whose container VMs have networks, ports, volumes, rules and health checks.
    /// With 0, the endpoint `bench` owns container VMs that have none of these.
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = value_parser!(u32).range(0..=10_000))]
    tenants: u32,
}

#[derive(Debug, clap::Args)]
pub struct HaArguments {
    /// Scenario file (JSON), such as simulate/scenarios/availability.json in berth's source tree.
    #[arg(long, value_name = "FILE")]
    scenarios: PathBuf,
    /// Print only the JSON lines, without the table on standard error.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, clap::Args)]
pub struct CellArguments {
    /// Random seed. The same seed reproduces the same run.
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// Number of consecutive seeds to run, starting at --seed.
    #[arg(long, value_name = "K", default_value_t = 1, value_parser = value_parser!(u64).range(1..=1_000_000_000))]
    seeds: u64,
    /// Number of events in each run before fault injection stops.
    #[arg(long, value_name = "S", default_value_t = 10_000, value_parser = value_parser!(u64).range(1..=1_000_000_000))]
    steps: u64,
    /// Write a trace of the run to this file.
    #[arg(long, value_name = "FILE", conflicts_with = "seeds")]
    trace_log: Option<PathBuf>,
}

pub async fn run(case: Case) -> Result<()> {
    match case {
        Case::Cell(arguments) => simulate_cells(arguments),
        Case::Ha(arguments) => scenarios(arguments),
        Case::Fleet(arguments) => fleet(arguments).await,
    }
}

async fn fleet(FleetArguments { hosts, vms, clusters, tenants }: FleetArguments) -> Result<()> {
    let options = WorkloadOptions { tenants, ..FleetOptions { hosts, vms, clusters }.into() };
    let mut print_result = Ok(());
    let ready = |api| print_result = output::line(&format!("export BERTH_API=http://{api}"));
    place::run_fleet(options, &super::bench::program()?, &std::env::temp_dir(), ready).await?;
    print_result
}

fn scenarios(HaArguments { scenarios: path, json }: HaArguments) -> Result<()> {
    let read_error = || format!("cannot read scenarios from {}", path.display());
    let scenarios = ha::read(&std::fs::read_to_string(&path).with_context(read_error)?)
        .with_context(read_error)?;
    let mut reports = Vec::new();
    for report in scenarios.iter().map(ha::run) {
        output::line(&serde_json::to_string(&report)?)?;
        reports.push(report);
    }
    if !json {
        progress::line(&ha::text(&reports));
    }
    let failed =
        reports.iter().filter(|report| report.verdict == ha::ScenarioVerdict::Fail).count();
    ensure!(failed == 0, "{failed} of {} scenarios failed", reports.len());
    Ok(())
}

fn simulate_cells(CellArguments { seed, seeds, steps, trace_log }: CellArguments) -> Result<()> {
    if let Some(path) = trace_log {
        let file =
            File::create(&path).with_context(|| format!("cannot write {}", path.display()))?;
        let trace = Trace::to(BufWriter::new(file));
        let report = simulation::run(simulation::Options { seed, steps }, trace)?;
        show(&report)?;
        ensure!(
            report.verdict == SimulationVerdict::Pass,
            "seed {seed} failed; see {}",
            path.display()
        );
        return Ok(());
    }
    let (mut failed, mut done, mut written) = (Vec::new(), 0, Ok(()));
    let elapsed = simulation::run_many(seed..seed.saturating_add(seeds), steps, |report| {
        done += report.steps;
        if report.verdict == SimulationVerdict::Fail {
            failed.push(report.seed);
        }
        written = show(&report);
        written.is_ok()
    })?;
    written?;
    let steps_per_hour = done as f64 / elapsed.as_secs_f64().max(1e-3) * 3600.0;
    progress::line(&format!(
        "{seeds} seeds, {done} steps, {:.1} million an hour",
        steps_per_hour / 1e6
    ));
    if let Some(first) = failed.first() {
        let count = failed.len();
        anyhow::bail!(
            "{count} of {seeds} seeds failed; trace one with --seed {first} --trace-log FILE"
        );
    }
    Ok(())
}

fn show(report: &SimulationReport) -> Result<()> {
    output::line(&serde_json::to_string(report)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(subcommand)]
        case: Case,
    }

    #[test]
    fn trace_log_requires_single_seed() {
        let parse = |line: &str| Line::try_parse_from(line.split(' '));
        assert!(parse("simulate cell --seed 5 --seeds 9 --steps 100").is_ok());
        assert!(parse("simulate cell --seed 5 --trace-log x").is_ok());
        assert!(parse("simulate cell --seeds 9 --trace-log x").is_err());
        assert!(parse("simulate cell --steps 0").is_err());
    }

    #[test]
    fn ha_simulation_requires_scenarios_file() {
        let parse = |line: &str| Line::try_parse_from(line.split(' '));
        assert!(parse("simulate ha --scenarios x.json --json").is_ok());
        assert!(parse("simulate ha").is_err());
    }
}
