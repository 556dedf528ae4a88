//! `berth bench`: benchmarks the control plane on a temporary cell, and storage and networking on a
//! running cell. The benchmarks are implemented in `berth-simulate`.
//!
//! The exit status is non-zero if a check fails, because the figures of such a run are invalid.

mod fleet;
mod network;
mod tenants;

use super::output;
use anyhow::{Context, Result, ensure};
use berth_model::{Permille, Resources};
use berth_simulate::{
    BenchReport, cell_balance, drs, failover, host_size, maintenance, pack, place, plan, risks,
    rules, storage, trace,
};
use clap::{Subcommand, ValueEnum, value_parser};
use std::path::PathBuf;

/// Benchmark the control plane, storage and networking.
///
/// Control plane benchmarks create their own cell. The storage and network benchmarks use a running
/// cell.
#[derive(Debug, Subcommand)]
pub enum Case {
    /// Measure in-memory planning under churn in a cell that is 85% full.
    Plan(PlanArguments),
    /// Measure the cost of placement rules, and check that they hold.
    Rules(RulesArguments),
    /// Measure admission control for failover capacity.
    Failover {
        #[command(flatten)]
        size: Size,
    },
    /// Measure one balancing plan for a skewed cluster.
    Drs {
        #[command(flatten)]
        size: Size,
    },
    /// Balance a new cluster and a full datastore in simulated time, and time the plan for the cell.
    Balance {
        #[command(flatten)]
        size: Size,
    },
    /// Compare a rolling reboot with a reboot of one host at a time, in simulated time.
    Maintenance {
        #[command(flatten)]
        size: Size,
    },
    /// Measure the assessment of risks.
    Risks {
        #[command(flatten)]
        size: Size,
    },
    /// Measure bin-packing, online and after live migrations.
    Pack(PackArguments),
    /// Measure placement with real replicas, fsync and simulated nodes.
    Place(PlaceArguments),
    /// Measure the state size of a full cell, and its recovery after the leader is killed.
    Restart(RestartArguments),
    /// Compare API writes with the same writes to etcd.
    Etcd(EtcdArguments),
    /// Compare a tenant's latencies in a large shared cell and in a dedicated cell.
    ///
    /// Measures `docker ps` and placements. Fails if a median latency is more than 1.5 times as
    /// long in the shared cell.
    Tenants(tenants::Arguments),
    /// Measure a large simulated cell through its public APIs.
    ///
    /// Fills the cell, replaces projects and times an operator's questions. It then loses a rack,
    /// drains a cluster and kills the leader.
    Fleet(fleet::Arguments),
    /// Measure disks, volumes and snapshots of a running cell.
    ///
    /// Compares them with the host and, optionally, a Docker Engine.
    Storage(StorageArguments),
    /// Measure the networks of a running cell.
    ///
    /// Optionally compares them with a Docker Engine.
    Network(network::Arguments),
    /// Run one replica for `bench place`.
    #[command(hide = true)]
    Replica { configuration: PathBuf },
}

/// Upper limit for count arguments, such as the number of hosts or container VMs.
const COUNT_MAX: i64 = 10_000_000;
const AT_LEAST_ONE: fn() -> clap::builder::RangedI64ValueParser<u32> =
    || value_parser!(u32).range(1..=COUNT_MAX);

#[derive(Debug, clap::Args)]
pub struct Size {
    /// Number of hosts [default: 1000; drs: 100].
    #[arg(long, value_name = "N", value_parser = AT_LEAST_ONE())]
    hosts: Option<u32>,
    /// Number of container VMs [default: 10 per host; failover: 20 per host; restart: 100 per host;
    /// drs: 2126].
    #[arg(long, value_name = "M", value_parser = AT_LEAST_ONE())]
    vms: Option<u32>,
    #[command(flatten)]
    run: Run,
}

#[derive(Debug, clap::Args)]
pub struct Run {
    /// Random seed. The same seed generates the same cell and requests.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Print one JSON object per line.
    #[arg(long)]
    json: bool,
}

impl Size {
    const HOSTS: u32 = 1000;

    fn hosts_and_vms(&self, hosts: u32, per_host: u32) -> (u32, u32) {
        let hosts = self.hosts.unwrap_or(hosts);
        (hosts, self.vms.unwrap_or(hosts.saturating_mul(per_host)))
    }
}

/// Placement strategy.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum Strategy {
    Pack,
    Spread,
    Balance,
}

impl From<Strategy> for berth_model::Strategy {
    fn from(strategy: Strategy) -> Self {
        match strategy {
            Strategy::Pack => berth_model::Strategy::Pack,
            Strategy::Spread => berth_model::Strategy::Spread,
            Strategy::Balance => berth_model::Strategy::Balance,
        }
    }
}

#[derive(Debug, clap::Args)]
pub struct Policy {
    /// Placement strategy of the cluster.
    #[arg(long, value_enum, default_value = "spread")]
    strategy: Strategy,
    /// Number of requests decided together and applied as one command.
    #[arg(long, value_name = "B", default_value_t = 256, value_parser = AT_LEAST_ONE())]
    batch: u32,
    /// Workload trace in csv or csv.gz files: azure:FILE, huawei:HOSTS,RACKS,REQUESTS or
    /// alibaba:NODES,PODS [default: a synthetic workload].
    #[arg(long, value_name = "T")]
    trace: Option<trace::Source>,
}

#[derive(Debug, clap::Args)]
pub struct PlanArguments {
    #[command(flatten)]
    size: Size,
    #[command(flatten)]
    policy: Policy,
    /// Also benchmark up to this many planner threads that share one snapshot of the cell.
    #[arg(long, value_name = "P", default_value_t = 1, value_parser = value_parser!(u32).range(1..=64))]
    planners: u32,
    /// Host size for the Azure trace replay.
    #[arg(long, value_name = "VCPU,GIB", default_value = "40,112", value_parser = host)]
    host: Resources,
    /// Run only the churn case, on cells of 100 to 100,000 hosts, and print a table.
    #[arg(long, conflicts_with_all = ["only", "trace"])]
    growth: bool,
    /// Run only one case: churn, container-vms, planners, replay or quality.
    #[arg(long, value_name = "CASE", default_value = "", hide_default_value = true)]
    only: String,
}

#[derive(Debug, clap::Args)]
pub struct RulesArguments {
    #[command(flatten)]
    size: Size,
    #[command(flatten)]
    policy: Policy,
}

#[derive(Debug, clap::Args)]
pub struct PackArguments {
    #[command(flatten)]
    run: Run,
    /// Workload trace, as for `bench plan` [default: a synthetic workload].
    #[arg(long, value_name = "T")]
    trace: Option<trace::Source>,
    /// Number of trace requests to read. The VMs still alive after them are placed in order.
    #[arg(long, value_name = "K", default_value_t = 50_000, value_parser = AT_LEAST_ONE())]
    first: u32,
    /// Host size.
    #[arg(long, value_name = "VCPU,GIB", default_value = "40,112", value_parser = host)]
    host: Resources,
    /// Number of requests decided together and applied as one command.
    #[arg(long, value_name = "B", default_value_t = 64, value_parser = AT_LEAST_ONE())]
    batch: u32,
    /// Maximum number of live migrations, as a percentage of the container VMs.
    #[arg(long, value_name = "PERCENT", default_value_t = 10, value_parser = value_parser!(u32).range(0..=100))]
    moves: u32,
}

#[derive(Debug, clap::Args)]
pub struct PlaceArguments {
    #[command(flatten)]
    size: Size,
    /// Number of scheduler replicas (odd).
    #[arg(long, default_value_t = 3)]
    replicas: u32,
    /// Placements per request in the batch cases.
    #[arg(long, value_name = "B", default_value_t = 1000, value_parser = AT_LEAST_ONE())]
    batch: u32,
    /// Number of concurrent single-placement requests. Also the number of concurrent container VM
    /// creates and starts, which is capped at 1000.
    #[arg(long, value_name = "K", default_value_t = 1000, value_parser = AT_LEAST_ONE())]
    in_flight: u32,
    /// Placement threads per replica.
    #[arg(long, value_name = "P", default_value_t = 1, value_parser = value_parser!(u32).range(1..=64))]
    planners: u32,
    /// Use the HTTP API of replicas that run as `berth scheduler`.
    #[arg(long)]
    http: bool,
    /// Number of independent cells on this machine. Hosts and container VMs are divided evenly.
    #[arg(long, value_name = "C", default_value_t = 1, value_parser = value_parser!(u32).range(1..=100))]
    cells: u32,
    /// Directory for the Raft logs, which must be on a disk [default: the temporary directory].
    #[arg(long, value_name = "DIR")]
    directory: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
pub struct RestartArguments {
    #[command(flatten)]
    size: Size,
    /// Number of times to kill the leader.
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// Directory for the Raft logs, which must be on a disk [default: the temporary directory].
    #[arg(long, value_name = "DIR")]
    directory: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
pub struct EtcdArguments {
    /// Path of the etcd binary. `cargo xtask bench-etcd` downloads one and passes it.
    #[arg(long, value_name = "FILE")]
    program: PathBuf,
    /// Number of writes to berth, and to etcd, in the larger benchmark cases.
    #[arg(long, value_name = "N", default_value_t = 20_000, value_parser = value_parser!(u32).range(64..=1_000_000))]
    writes: u32,
    /// Directory for the logs of berth and etcd, which must be on a disk [default: the temporary
    /// directory].
    #[arg(long, value_name = "DIR")]
    directory: Option<PathBuf>,
    /// Print one JSON object per line.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, clap::Args)]
pub struct StorageArguments {
    /// Docker endpoint of the cell, which must have the image `fio` [default: the endpoint that
    /// `docker` uses].
    #[arg(long, value_name = "HOST")]
    docker: Option<String>,
    /// Docker Engine to compare with, which must have the same image.
    #[arg(long, value_name = "HOST")]
    engine: Option<String>,
    /// Directory for the host measurement, ideally on the same disk as the cell's datastore
    /// [default: the temporary directory].
    #[arg(long, value_name = "DIR")]
    directory: Option<PathBuf>,
    /// Number of volumes to create and remove.
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = value_parser!(u32).range(1..=100_000))]
    volumes: u32,
    /// Duration of each of the five fio jobs on each target, in seconds.
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = value_parser!(u32).range(1..=3600))]
    seconds: u32,
    /// Print one JSON object per line.
    #[arg(long)]
    json: bool,
}

/// Parses a host size written as `VCPU,GIB`.
fn host(text: &str) -> Result<Resources, String> {
    let invalid = || format!("`{text}` is not a host size; write CPUs and GiB, as in 40,112");
    let (cpus, gib) = text.split_once(',').ok_or_else(invalid)?;
    match (cpus.trim().parse(), gib.trim().parse()) {
        (Ok(cpus @ 1..=65_536), Ok(gib @ 1..=1_048_576)) => Ok(host_size(cpus, gib)),
        _ => Err(invalid()),
    }
}

pub async fn run(case: Case) -> Result<()> {
    match case {
        Case::Plan(arguments) => run_plan(arguments),
        Case::Rules(RulesArguments { size, policy }) => {
            let (hosts, vms) = size.hosts_and_vms(Size::HOSTS, 10);
            let Policy { strategy, batch, trace } = policy;
            let (strategy, Run { seed, json }) = (strategy.into(), size.run);
            let options = rules::Options { hosts, vms, seed, strategy, batch, trace };
            show(&rules::run(&options)?, json)
        }
        Case::Failover { size } => {
            let (hosts, vms) = size.hosts_and_vms(Size::HOSTS, 20);
            let Run { seed, json } = size.run;
            show(&failover::run(failover::Options { hosts, vms, seed }), json)
        }
        Case::Drs { size } => {
            let (hosts, vms) = (size.hosts.unwrap_or(100), size.vms.unwrap_or(2126));
            let Run { seed, json } = size.run;
            show(&drs::run(drs::Options { hosts, vms, seed }), json)
        }
        Case::Balance { size } => {
            let (hosts, Run { seed, json }) = (size.hosts.unwrap_or(1000).max(20), size.run);
            let vms = size.vms.unwrap_or(hosts.saturating_mul(10));
            show(&cell_balance::run(maintenance::Options { hosts, vms, seed }), json)
        }
        Case::Maintenance { size } => {
            let (hosts, Run { seed, json }) = (size.hosts.unwrap_or(1000), size.run);
            let vms = size.vms.unwrap_or(hosts.saturating_mul(10));
            show(&maintenance::run(maintenance::Options { hosts, vms, seed }), json)
        }
        Case::Risks { size } => {
            let (hosts, Run { seed, json }) = (size.hosts.unwrap_or(1000), size.run);
            let vms = size.vms.unwrap_or(hosts.saturating_mul(10));
            show(&risks::run(maintenance::Options { hosts, vms, seed }), json)
        }
        Case::Pack(arguments) => {
            let PackArguments { run: Run { seed, json }, trace, first, host, batch, moves } =
                arguments;
            let moves = Permille(moves * 10);
            let options = pack::Options { trace, first, host, batch, moves, seed };
            show(&pack::run(&options)?, json)
        }
        Case::Place(arguments) => run_place(arguments).await,
        Case::Restart(RestartArguments { size, rounds, directory }) => {
            let (hosts, vms) = size.hosts_and_vms(Size::HOSTS, 100);
            let Run { seed, json } = size.run;
            let options = place::Options {
                hosts,
                vms,
                replicas: 3,
                batch: 1,
                in_flight: 64,
                planners: 1,
                http: false,
                cells: 1,
                seed,
            };
            let directory = directory.unwrap_or_else(std::env::temp_dir);
            show(&place::run_restart(options, rounds, &program()?, &directory).await?, json)
        }
        Case::Etcd(EtcdArguments { program: etcd, writes, directory, json }) => {
            let directory = directory.unwrap_or_else(std::env::temp_dir);
            show(&place::run_beside_etcd(writes, &program()?, &etcd, &directory).await?, json)
        }
        Case::Fleet(arguments) => fleet::run(arguments).await,
        Case::Tenants(arguments) => tenants::run(arguments).await,
        Case::Storage(StorageArguments { docker, engine, directory, volumes, seconds, json }) => {
            let directory = directory.unwrap_or_else(std::env::temp_dir);
            let options = storage::Options { docker, engine, directory, volumes, seconds };
            show(&storage::run(&options, &program()?).await?, json)
        }
        Case::Network(arguments) => {
            let (options, json) = arguments.options();
            show(&berth_simulate::network::run(&options, &program()?).await?, json)
        }
        Case::Replica { configuration } => Ok(place::run_replica(&configuration).await?),
    }
}

fn run_plan(arguments: PlanArguments) -> Result<()> {
    let PlanArguments { size, policy, planners, host, growth, only } = arguments;
    let (hosts, vms) = size.hosts_and_vms(Size::HOSTS, 10);
    let Policy { strategy, batch, trace } = policy;
    let Run { seed, json } = size.run;
    let options = plan::Options {
        hosts,
        vms,
        seed,
        strategy: strategy.into(),
        batch,
        planners,
        trace,
        host,
        only,
    };
    if !growth {
        return show(&plan::run(&options)?, json);
    }
    let strategy = strategy.to_possible_value().context("the strategy has no name")?;
    let arguments: Vec<String> = [
        "bench",
        "plan",
        "--strategy",
        strategy.get_name(),
        "--batch",
        &batch.to_string(),
        "--seed",
        &seed.to_string(),
    ]
    .map(str::to_owned)
    .into();
    show(&plan::run_growth(&options, &program()?, &arguments)?, json)
}

async fn run_place(arguments: PlaceArguments) -> Result<()> {
    let PlaceArguments { size, replicas, batch, in_flight, planners, http, cells, directory } =
        arguments;
    let (hosts, vms) = size.hosts_and_vms(Size::HOSTS, 10);
    let Run { seed, json } = size.run;
    let options =
        place::Options { hosts, vms, replicas, batch, in_flight, planners, http, cells, seed };
    let directory = directory.unwrap_or_else(std::env::temp_dir);
    let report = place::run(options, &program()?, &directory).await?;
    show(&report, json)
}

pub fn program() -> Result<PathBuf> {
    std::env::current_exe().context("cannot find the berth executable")
}

fn show(report: &BenchReport, json: bool) -> Result<()> {
    output::text(&if json { report.json()? } else { report.text() })?;
    let failed = report.failed();
    ensure!(failed == 0, "{failed} check(s) failed; the results are invalid");
    Ok(())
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

    fn parse(line: &str) -> Result<Case, clap::error::ErrorKind> {
        let words = std::iter::once("bench").chain(line.split(' '));
        Line::try_parse_from(words).map(|line| line.case).map_err(|error| error.kind())
    }

    #[test]
    fn known_benchmarks_parse_and_unknown_benchmark_is_rejected() {
        for case in ["plan", "rules", "failover", "drs", "place"] {
            parse(&format!("{case} --hosts 1 --vms 2 --seed 3 --json")).unwrap();
        }
        parse("tenants --endpoints 10 --clusters 2 --hosts 4 --json").unwrap();
        parse("pack --trace azure:x.csv --first 50000 --host 40,112").unwrap();
        parse("storage --docker tcp://127.0.0.1:7111 --volumes 10 --json").unwrap();
        parse("network --pair switch=h1,h2 --pair kernel=h3,h4 --networks 10 --json").unwrap();
        assert_eq!(parse("startup").unwrap_err(), clap::error::ErrorKind::InvalidSubcommand);
    }

    #[test]
    fn host_size_must_be_two_positive_integers() {
        assert_eq!(host("40,112"), Ok(host_size(40, 112)));
        for invalid in ["", "40", "40,", "0,1", "1,0", "a,b", "1,2,3", "-1,4", "1e9,4"] {
            assert!(host(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn growth_flag_conflicts_with_only_flag() {
        parse("plan --growth --strategy pack").unwrap();
        assert!(parse("plan --growth --only churn").is_err());
        assert!(parse("plan --trace google:x").is_err());
    }
}
