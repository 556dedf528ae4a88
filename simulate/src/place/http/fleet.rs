//! `berth simulate fleet`: a large cell to try the console and monitoring on.
//!
//! The scheduler is a real process. The nodes are tasks of this process, which serve neither logs nor
//! metrics.

use super::super::PlaceError;
use super::workload::{Fleet, WorkloadOptions};
use std::net::SocketAddr;
use std::path::Path;

#[derive(Clone, Copy, Debug)]
pub struct FleetOptions {
    pub hosts: u32,
    pub vms: u32,
    pub clusters: u32,
}

impl From<FleetOptions> for WorkloadOptions {
    fn from(FleetOptions { hosts, vms, clusters }: FleetOptions) -> Self {
        WorkloadOptions {
            hosts,
            vms,
            clusters,
            tenants: 0,
            replicas: 1,
            clients: 256,
            has_faults: false,
        }
    }
}

/// Starts the simulated cell and runs it indefinitely. Returns only if the setup fails.
pub async fn run(
    options: WorkloadOptions,
    program: &Path,
    directory: &Path,
    ready: impl FnOnce(SocketAddr),
) -> PlaceError {
    let filled = async {
        let fleet = Fleet::start(options, program, directory).await?;
        fleet.fill().await?;
        ready(fleet.servers.leader().await?);
        Ok(fleet)
    };
    match filled.await {
        Ok(_running) => std::future::pending().await,
        Err(error) => error,
    }
}
