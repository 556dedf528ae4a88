//! `berth simulate fleet`: a large cell to try the console and monitoring on.
//!
//! The scheduler is a real process. The nodes are tasks of this process, which acknowledge their
//! assignments and serve neither logs nor metrics.

use super::super::cell::raise_open_files;
use super::super::image_streams::NodeStreams;
use super::super::{ENDPOINT, Options, PlaceError};
use super::client::{Client, send};
use super::servers::{Servers, wait_until};
use crate::synthetic::{SyntheticCell, cluster_name};
use berth_model::Permille;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use reqwest::Method;
use serde_json::json;
use std::net::SocketAddr;
use std::path::Path;

const IN_FLIGHT: u32 = 256;

#[derive(Clone, Copy, Debug)]
pub struct FleetOptions {
    pub hosts: u32,
    pub vms: u32,
    pub clusters: u32,
}

/// Starts the simulated cell and runs it indefinitely. Returns only if the setup fails.
pub async fn run(
    fleet: FleetOptions,
    program: &Path,
    directory: &Path,
    ready: impl FnOnce(SocketAddr),
) -> PlaceError {
    let FleetOptions { hosts, vms, clusters } = fleet;
    if hosts < clusters {
        return PlaceError::EmptyClusters { hosts, clusters };
    }
    if let Err(error) = raise_open_files((hosts + clusters + 2 * IN_FLIGHT).into()) {
        return error;
    }
    let synthetic = SyntheticCell::new(hosts, vms, Permille(700), 1).with_clusters(clusters);
    let options = Options {
        hosts,
        vms,
        replicas: 1,
        batch: 1,
        in_flight: IN_FLIGHT,
        planners: 1,
        http: true,
        cells: 1,
        seed: 1,
    };
    let servers = match Servers::start_without_hosts(options, &synthetic, program, directory).await
    {
        Ok(servers) => servers,
        Err(error) => return error,
    };
    match populate(fleet, &synthetic, &servers).await {
        Ok(api) => ready(api),
        Err(error) => return error,
    }
    std::future::pending().await
}

async fn populate(
    fleet: FleetOptions,
    synthetic: &SyntheticCell,
    servers: &Servers,
) -> Result<SocketAddr, PlaceError> {
    // Start one host per cluster, with a stream listener for image transfers. Each listener costs
    // an open file, so the other hosts get none, and join only after every cluster has the image.
    servers.add_hosts(synthetic, 0..fleet.clusters, NodeStreams::Images).await?;
    let [address, docker] = servers.first()?;
    let api = Client::new(address)?;
    send(Client::new(docker)?.request(Method::POST, "/images/load").body("archive")).await?;
    let create = |number: u32| {
        let cluster = cluster_name(number % fleet.clusters);
        let demand = json!({"cpu_millis": 500, "memory_bytes": 256 << 20, "disk_bytes": 1 << 30, "cluster": cluster});
        let body = json!({"name": format!("vm-{number}"), "endpoint": ENDPOINT, "image": "bench", "command": ["sleep"], "network": "none", "demand": demand, "start": true});
        send(api.request(Method::POST, "/v1/container-vms").json(&body))
    };
    // Creating the first VM in each cluster copies the image to that cluster.
    let first = fleet.clusters.min(fleet.vms);
    for number in 0..first {
        create(number).await?;
    }
    let running = async |count: u32| {
        wait_until(async || servers.tally.running.get() >= u64::from(count), "not all VMs run")
            .await
    };
    running(first).await?;
    servers.add_hosts(synthetic, fleet.clusters..fleet.hosts, NodeStreams::None).await?;
    let created = stream::iter(first..fleet.vms).map(create).buffer_unordered(IN_FLIGHT as usize);
    created.try_for_each(async |_| Ok(())).await?;
    running(fleet.vms).await?;
    Ok(address)
}
