//! The arguments of `berth bench tenants`.

use super::{program, show};
use anyhow::Result;
use berth_simulate::place::{self, TenantsOptions};
use clap::value_parser;
use std::path::PathBuf;

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Number of endpoints in the large cell.
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = value_parser!(u32).range(1..=10_000))]
    endpoints: u32,
    /// Number of clusters in the large cell.
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = value_parser!(u32).range(1..=1000))]
    clusters: u32,
    /// Number of hosts in each cell.
    #[arg(long, value_name = "N", default_value_t = 200, value_parser = value_parser!(u32).range(1..=5000))]
    hosts: u32,
    /// Number of running containers of the tenant whose `docker ps` is measured.
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = value_parser!(u32).range(1..=1000))]
    containers: u32,
    /// Number of running containers of each other tenant.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = value_parser!(u32).range(0..=100))]
    other_containers: u32,
    /// Number of timed requests of each type (`docker ps`, placement) sent to each cell.
    #[arg(long, value_name = "N", default_value_t = 2000, value_parser = value_parser!(u32).range(1..=100_000))]
    requests: u32,
    /// Directory for the Raft logs, which must be on a disk [default: the temporary directory].
    #[arg(long, value_name = "DIR")]
    directory: Option<PathBuf>,
    /// Print one JSON object per line.
    #[arg(long)]
    json: bool,
}

pub async fn run(arguments: Arguments) -> Result<()> {
    let Arguments {
        endpoints,
        clusters,
        hosts,
        containers,
        other_containers,
        requests,
        directory,
        json,
    } = arguments;
    let options =
        TenantsOptions { endpoints, clusters, hosts, containers, other_containers, requests };
    let directory = directory.unwrap_or_else(std::env::temp_dir);
    show(&place::run_tenants(options, &program()?, &directory).await?, json)
}
