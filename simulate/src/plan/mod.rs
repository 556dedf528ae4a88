//! `berth bench plan`: the whole planning process in memory, with the production fleet, the
//! placement index and every command between them.
//!
//! Cases:
//!
//! - `churn`: reserved placements on a cell that is 85 % full. Each round releases some and adds as
//!   many. A decision is one placement (host, NUMA nodes and datastores) that was found and
//!   reserved. The CPU time covers the whole process: building commands, deciding, apply with its
//!   sums and indexes, and updating the placement index.
//! - `container-vms`: the same for container VMs, with every command of their lifecycle.
//! - `planners-P`: several planner threads, each with its own snapshot.
//! - `hosts-N`: how the cost grows with the cell.
//! - `replay`: the Azure trace with its arrivals and departures.
//! - `quality-…`: the result of each strategy, compared with a full scan and the bound.
//!
//! There is no log, no network and no other replica.

mod churn;
mod containers;
mod growth;
mod parallel;
mod quality;
mod replay;

pub use churn::{Churn, ChurnResults, Load};
pub use quality::hosts_used;

use crate::engine::EngineError;
use crate::mix::Workload;
use crate::report::BenchReport;
use crate::trace::{Source, Trace, TraceError};
use berth_model::{Permille, Resources, Strategy};
use std::path::Path;

#[doc(hidden)]
pub use crate::compat::in_plan::*;

pub const BENCH: &str = "plan";
const CHURN: &str = "churn";
const CONTAINERS: &str = "container-vms";
const FILL: Permille = Permille(850);
/// Maximum number of hosts in the `container-vms` benchmark case. Each container VM needs several
/// commands and the case replays no trace, so a larger cell would take longer without showing more.
const CONTAINER_HOSTS_MAX: u32 = 10_000;

#[derive(Clone, Debug)]
pub struct Options {
    pub hosts: u32,
    /// Number of VMs in the cell at any time.
    pub vms: u32,
    pub seed: u64,
    pub strategy: Strategy,
    /// Number of placement requests that are decided together and then applied to the fleet as one
    /// command.
    pub batch: u32,
    /// Maximum number of planner threads. With 1, the `planners-P` cases are skipped.
    pub planners: u32,
    pub trace: Option<Source>,
    /// Host size for the `replay` case.
    pub host: Resources,
    /// Name of the only case to run. Empty runs all cases.
    pub only: String,
}

/// Number of placement requests that are decided together and then applied to the fleet as one
/// command.
#[derive(Clone, Copy, Debug)]
struct BatchSize(u64);

#[derive(Debug, thiserror::Error)]
pub enum PlanError {
    #[error(transparent)]
    Trace(#[from] TraceError),
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error("cannot start the process for {case}")]
    Process {
        case: String,
        #[source]
        source: std::io::Error,
    },
    #[error("the process for {case} returned no results: {said}")]
    Output { case: String, said: String },
    #[error("unknown case `{0}`; choose churn, container-vms, planners, replay or quality")]
    NoCase(String),
}

pub fn run(options: &Options) -> Result<BenchReport, PlanError> {
    const CASES: [&str; 6] = ["", CHURN, CONTAINERS, "planners", "replay", "quality"];
    if !CASES.contains(&options.only.as_str()) {
        return Err(PlanError::NoCase(options.only.clone()));
    }
    let trace = options.trace.as_ref().map(Source::read).transpose()?;
    let Options { hosts, vms, seed, strategy, .. } = *options;
    let workload = Workload::new(trace.as_ref(), hosts, vms, FILL, strategy);
    let batch = BatchSize(options.batch.into());
    let about = format!(
        "{hosts} hosts, {vms} container VMs; {}; strategy {strategy:?}, {} decisions per command; \
         in memory, no log, no network",
        workload.about, options.batch
    );
    let mut report = BenchReport::new(BENCH, about);
    let wanted = |case: &str| options.only.is_empty() || options.only == case;
    if wanted(CHURN) {
        let measured =
            Churn::run(workload.clone(), Load { vms: vms.into(), batch: batch.0, seed })?;
        measured.add_figures(&mut report, CHURN);
        measured.check(&mut report, CHURN);
    }
    if wanted("planners") && options.planners > 1 {
        let fixture = parallel::ParallelFixture::fill(workload, vms.into(), batch.0, seed)?;
        parallel::run(&mut report, fixture, batch.0, options.planners, seed)?;
    }
    if wanted(CONTAINERS) {
        let fewer = hosts.min(CONTAINER_HOSTS_MAX);
        let vms = u64::from(vms) * u64::from(fewer) / u64::from(hosts.max(1));
        containers::run(&mut report, fewer, u32::try_from(vms).unwrap_or(u32::MAX), seed)?;
    }
    if wanted("quality") {
        quality::run(&mut report, trace.as_ref(), hosts, seed)?;
    }
    if wanted("replay")
        && let Some(Trace::Azure(azure)) = &trace
    {
        replay::run(&mut report, azure, options.host, batch, seed)?;
    }
    Ok(report)
}

/// Measures how the cost of a placement decision grows with the cell's size. Each size runs as a
/// child process, `program` with `arguments`, which must call [`run`] and print the report as JSON.
pub fn run_growth(
    options: &Options,
    program: &Path,
    arguments: &[String],
) -> Result<BenchReport, PlanError> {
    growth::run(options, program, arguments)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::Line;
    use crate::trace::generated;

    fn options() -> Options {
        Options {
            hosts: 24,
            vms: 240,
            seed: 1,
            strategy: Strategy::Spread,
            batch: 16,
            planners: 2,
            trace: None,
            host: crate::mix::host_size(40, 112),
            only: String::new(),
        }
    }

    #[test]
    fn planning_benchmark_passes_checks_on_small_fleet_with_each_strategy() {
        for strategy in [Strategy::Pack, Strategy::Spread, Strategy::Balance] {
            let report = run(&Options { strategy, ..options() }).unwrap();
            assert_eq!(report.failed(), 0, "{}", report.text());
            let decisions = report.value(CHURN, "decisions").unwrap();
            assert!(decisions >= 200.0, "{}", report.text());
        }
    }

    #[test]
    fn planning_benchmark_accepts_every_trace_format_and_replays_only_azure() {
        let at = |name: &str| Path::new(env!("CARGO_MANIFEST_DIR")).join("traces").join(name);
        let (nodes, pods) = (at("alibaba-nodes-made-up.csv"), at("alibaba-pods-made-up.csv"));
        let (azure, huawei) = (generated::azure(1), generated::huawei(1));
        for source in [&azure.source, &huawei.source, &Source::Alibaba { nodes, pods }] {
            let trace = Some(source.clone());
            let report = run(&Options { trace, planners: 1, ..options() }).unwrap();
            let failed: Vec<_> = report
                .lines()
                .iter()
                .filter(|line| matches!(line, Line::Check(check) if !check.ok))
                .collect();
            // Allow the `nothing_rejected` check to fail: a cell this small has too little spare
            // capacity to place every replacement VM.
            let rejected = |line: &&&Line| {
                !matches!(
                    line, Line::Check(check) if check.check == "nothing_rejected"
                )
            };
            assert_eq!(failed.iter().find(rejected), None, "{}", report.text());
            assert_eq!(report.value("replay", "bound").is_some(), *source == azure.source);
        }
    }

    #[test]
    fn unknown_benchmark_case_is_rejected() {
        let only = "chrun".to_owned();
        assert!(matches!(run(&Options { only, ..options() }), Err(PlanError::NoCase(_))));
    }
}
