//! `berth bench fleet`: a large cell under a realistic workload, driven only through its public APIs.
//!
//! The schedulers are real processes, and the nodes are tasks of this process. The cell is filled,
//! projects are replaced, an operator asks questions, and then a rack is lost, a cluster is drained
//! and the leader is killed. Prometheus and a console watch all the time.
//!
//! Does not: use TLS for the APIs, which listen on loopback.

mod faults;
mod observers;
mod questions;
mod tenant;

use super::super::phases::quantiles;
use super::super::{ENDPOINT, Options, PlaceError};
use super::client::{Client, parse, send};
use super::servers::{Servers, wait_until};
use crate::clock::{self, milliseconds};
use crate::report::BenchReport;
use crate::synthetic::{RACK, RACK_HOSTS, SyntheticCell, cluster_name};
use berth_model::Permille;
use berth_model::view::OverviewView;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use observers::Observers;
use reqwest::{Method, RequestBuilder};
use serde_json::json;
use std::cell::RefCell;
use std::path::Path;
use std::time::{Duration, Instant};
use tenant::{PROJECT_SIZE, Tenant};

const LATENCIES: [&str; 2] = ["p50_ms", "p99_ms"];
/// Maximum number of projects that are replaced, and the number of clients that replace them.
const REPLACED_MAX: u32 = 200;
const REPLACING_CLIENTS: usize = 32;
/// Number of racks from which a cluster of this workload has room for the loss of one.
const RACKS_MIN: u32 = 3;
/// From this many hosts, the thread of the simulated nodes needs more than an equal share of two cores.
const MANY_HOSTS: u32 = 2000;

#[derive(Clone, Copy, Debug)]
pub struct WorkloadOptions {
    pub hosts: u32,
    pub vms: u32,
    pub clusters: u32,
    /// With 0, one endpoint owns all container VMs, which have no network, volume or rule, and the
    /// benchmark leaves admission control and balancing off.
    pub tenants: u32,
    pub replicas: u32,
    /// Number of clients that fill the cell, each with one request in flight.
    pub clients: u32,
    pub has_faults: bool,
}

/// A running cell, with clients of its leader.
pub struct Fleet {
    options: WorkloadOptions,
    synthetic: SyntheticCell,
    pub servers: Servers,
    api: Client,
    docker: Client,
    tenants: Vec<Tenant>,
    /// Number of container VMs that were created during the setup.
    first: u32,
    /// The milliseconds that each create took, since they were last reported.
    latencies: RefCell<Vec<f64>>,
}

/// The start of a measurement.
struct Mark {
    at: Instant,
    cpu: Duration,
    received: u64,
}

pub async fn run_bench(
    options: WorkloadOptions,
    program: &Path,
    directory: &Path,
) -> Result<BenchReport, PlaceError> {
    let WorkloadOptions { hosts, vms, clusters, tenants, replicas, clients, .. } = options;
    let about = format!(
        "{hosts} simulated hosts in {clusters} clusters, {vms} container VMs, {tenants} tenants, \
         {replicas} `berth scheduler` replicas on this machine, fsync on; {clients} HTTP/1.1 \
         clients of the leader; no hypervisor"
    );
    let mut report = BenchReport::new("fleet", about);
    let mut fleet = Fleet::start(options, program, directory).await?;
    if options.hosts >= MANY_HOSTS {
        fleet.servers.yield_to_nodes();
    }
    let outcome = steps(&mut fleet, &mut report).await;
    fleet.servers.stop().await;
    outcome.map(|()| report)
}

async fn steps(fleet: &mut Fleet, report: &mut BenchReport) -> Result<(), PlaceError> {
    let options = fleet.options;
    if options.tenants > 0 {
        fleet.switch_on_safeguards().await?;
    }
    let observers = Observers::start(&fleet.servers)?;
    let mark = fleet.mark();
    fleet.fill().await?;
    fleet.report_rate(report, "fill", &mark, options.vms - fleet.first).await?;
    if options.tenants > 0 {
        let (mark, projects) = (fleet.mark(), REPLACED_MAX.min(options.vms / PROJECT_SIZE));
        let replaced = stream::iter(0..projects).map(|project| fleet.replace(project));
        replaced.buffer_unordered(REPLACING_CLIENTS).try_collect::<()>().await?;
        fleet.report_rate(report, "replace", &mark, projects * PROJECT_SIZE).await?;
    }
    let leader = fleet.servers.leader_position().await?;
    report.figure("cell", "leader_mib", (fleet.servers.memory(leader) >> 20) as f64, "MiB");
    questions::ask(fleet, report).await?;
    let lost = fleet.servers.tally.lost.get();
    let detail = format!("{lost} sessions lost");
    report.check("cell", "no_host_silent", if lost == 0 { Ok(detail) } else { Err(detail) });
    observers.report(report, "load");
    if options.has_faults {
        faults::run(fleet, report).await?;
    }
    let running = fleet.running().await?;
    let detail = format!("{running} of {} container VMs", options.vms);
    let is_complete = running == u64::from(options.vms);
    report.check("cell", "all_running", if is_complete { Ok(detail) } else { Err(detail) });
    report.check("cell", "log_on_disk", fleet.servers.log_is_on_disk());
    Ok(())
}

impl Fleet {
    /// Starts the schedulers and nodes, and sets up the tenants and their images.
    pub async fn start(
        options: WorkloadOptions,
        program: &Path,
        directory: &Path,
    ) -> Result<Fleet, PlaceError> {
        let WorkloadOptions { hosts, vms, clusters, tenants, replicas, clients, .. } = options;
        if hosts < clusters {
            return Err(PlaceError::EmptyClusters { hosts, clusters });
        }
        if tenants > 0 && hosts / clusters < PROJECT_SIZE {
            return Err(PlaceError::SmallClusters(PROJECT_SIZE));
        }
        let fill = Permille(if tenants > 0 { 400 } else { 700 });
        // Hosts that fit only two large VMs fragment, so that a drain can find no host for one.
        let sized_for = if tenants > 0 { vms.max(hosts.saturating_mul(10)) } else { vms };
        let synthetic =
            SyntheticCell::new(hosts, sized_for, fill, 1).with_clusters(clusters).equipped();
        let cell = Options {
            hosts,
            vms: vms.max(2),
            replicas,
            batch: 1,
            in_flight: clients,
            planners: 1,
            http: true,
            cells: 1,
            seed: 1,
        };
        cell.validate()?;
        let servers = Servers::start_with(cell, &synthetic, program, directory).await?;
        let [api, docker] = servers.apis(servers.leader_position().await?);
        let (api, docker) = (Client::new(api)?, Client::new(docker)?);
        let (all, latencies) = Default::default();
        let mut fleet =
            Fleet { options, synthetic, servers, api, docker, tenants: all, first: 0, latencies };
        let added = stream::iter(0..tenants).map(|number| fleet.add_tenant(number));
        let added = added.buffered(REPLACING_CLIENTS).try_collect().await?;
        fleet.tenants = added;
        if tenants == 0 {
            send(fleet.docker.request(Method::POST, "/images/load").body("archive")).await?;
            // Creating the first VM in each cluster copies the image to that cluster.
            fleet.first = clusters.min(vms);
            for number in 0..fleet.first {
                fleet.create_plain(number).await?;
            }
        }
        Ok(fleet)
    }

    /// Has every cluster balance its load, and tolerate the loss of a rack. With few racks, it
    /// tolerates the loss of a host.
    async fn switch_on_safeguards(&self) -> Result<(), PlaceError> {
        let domain = (self.options.hosts >= RACKS_MIN * RACK_HOSTS).then_some(RACK);
        for (name, policy) in self.synthetic.clusters() {
            let policy = json!({
                "strategy": policy.strategy,
                "cpu_overcommit_permille": policy.cpu_overcommit.0,
                "admission": {"mode": "host-failures", "count": 1},
                "failure_domain": domain,
            });
            send(self.api.request(Method::PUT, &format!("/v1/policies/{name}")).json(&policy))
                .await?;
            let request =
                self.api.request(Method::PATCH, &format!("/v1/clusters/{name}/availability"));
            send(request.json(&json!({"balancing": "automatic"}))).await?;
        }
        Ok(())
    }

    /// Creates the remaining container VMs, and waits until the cell reports all of them as running.
    pub async fn fill(&self) -> Result<(), PlaceError> {
        let WorkloadOptions { vms, tenants, clients, .. } = self.options;
        let units = if tenants == 0 { self.first..vms } else { 0..vms.div_ceil(PROJECT_SIZE) };
        let create = async |number| match tenants {
            0 => self.create_plain(number).await,
            _ => self.deploy(number).await,
        };
        stream::iter(units)
            .map(create)
            .buffer_unordered(clients as usize)
            .try_collect::<()>()
            .await?;
        self.wait_until_all_run().await
    }

    async fn create_plain(&self, number: u32) -> Result<(), PlaceError> {
        let cluster = cluster_name(number % self.options.clusters);
        let demand = json!({"cpu_millis": 500, "memory_bytes": 256 << 20, "disk_bytes": 1 << 30, "cluster": cluster});
        let body = json!({"name": format!("vm-{number}"), "endpoint": ENDPOINT, "image": "bench", "command": ["sleep"], "network": "none", "demand": demand, "start": true});
        self.timed([self.api.request(Method::POST, "/v1/container-vms").json(&body)]).await
    }

    /// Sends the requests that create one container VM, and records their total time.
    async fn timed(
        &self,
        requests: impl IntoIterator<Item = RequestBuilder>,
    ) -> Result<(), PlaceError> {
        let started = clock::now();
        for request in requests {
            send(request).await?;
        }
        self.latencies.borrow_mut().push(milliseconds(started.elapsed()));
        Ok(())
    }

    async fn running(&self) -> Result<u64, PlaceError> {
        let overview = send(self.api.request(Method::GET, "/v1/overview")).await?;
        Ok(parse::<OverviewView>(&overview)?.container_vms.get("running").copied().unwrap_or(0))
    }

    async fn wait_until_all_run(&self) -> Result<(), PlaceError> {
        let all = u64::from(self.options.vms);
        let all_run = async || {
            self.servers.tally.running.get() == all
                && self.running().await.is_ok_and(|it| it == all)
        };
        wait_until(all_run, "not all container VMs run").await
    }

    fn mark(&self) -> Mark {
        self.latencies.take();
        Mark {
            at: clock::now(),
            cpu: self.servers.cpu(),
            received: self.servers.tally.received.get(),
        }
    }

    /// Waits until every switch knows its networks' members, and returns the bytes that nodes have
    /// received since `mark`.
    async fn settle(&self, mark: &Mark) -> Result<f64, PlaceError> {
        let tally = &self.servers.tally;
        wait_until(async || tally.are_directories_current(), "a directory is out of date").await?;
        Ok((tally.received.get() - mark.received) as f64)
    }

    async fn report_rate(
        &self,
        report: &mut BenchReport,
        case: &str,
        mark: &Mark,
        vms: u32,
    ) -> Result<(), PlaceError> {
        let (vms, cpu) = (f64::from(vms.max(1)), self.servers.cpu().saturating_sub(mark.cpu));
        report.figure(case, "vms_per_second", vms / mark.at.elapsed().as_secs_f64(), "1/s");
        quantiles(report, case, LATENCIES, &self.latencies.take());
        report.figure(case, "cpu_us_per_vm", cpu.as_secs_f64() * 1e6 / vms, "µs");
        report.figure(case, "bytes_to_nodes_per_vm", self.settle(mark).await? / vms, "bytes");
        Ok(())
    }
}
