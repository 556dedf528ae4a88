//! The arguments of `berth bench fleet`.

use super::{program, show};
use anyhow::Result;
use berth_simulate::place::{self, WorkloadOptions};
use clap::value_parser;
use std::path::PathBuf;

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Number of hosts.
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = value_parser!(u32).range(1..=20_000))]
    hosts: u32,
    /// Number of clusters.
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = value_parser!(u32).range(1..=1000))]
    clusters: u32,
    /// Number of container VMs.
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = value_parser!(u32).range(1..=200_000))]
    vms: u32,
    /// Number of tenants, whose container VMs have networks, ports, volumes, rules and health checks.
    /// With 0, one endpoint owns container VMs that have none of these.
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = value_parser!(u32).range(0..=10_000))]
    tenants: u32,
    /// Number of scheduler replicas, which must be odd.
    #[arg(long, value_name = "N", default_value_t = 3)]
    replicas: u32,
    /// Number of clients that fill the cell, each with one request in flight.
    #[arg(long, value_name = "N", default_value_t = 256, value_parser = value_parser!(u32).range(1..=2000))]
    clients: u32,
    /// Do not lose a rack, drain a cluster or kill the leader.
    #[arg(long)]
    no_faults: bool,
    /// Directory for the Raft logs, which must be on a disk [default: the temporary directory].
    #[arg(long, value_name = "DIR")]
    directory: Option<PathBuf>,
    /// Print one JSON object per line.
    #[arg(long)]
    json: bool,
}

pub async fn run(arguments: Arguments) -> Result<()> {
    let Arguments { hosts, clusters, vms, tenants, replicas, clients, no_faults, directory, json } =
        arguments;
    let options = WorkloadOptions {
        hosts,
        vms,
        clusters,
        tenants,
        replicas,
        clients,
        has_faults: !no_faults,
    };
    let directory = directory.unwrap_or_else(std::env::temp_dir);
    show(&place::run_workload(options, &program()?, &directory).await?, json)
}
