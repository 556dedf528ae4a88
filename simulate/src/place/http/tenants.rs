//! `berth bench tenants`: a tenant's latencies in a cell of many endpoints and clusters, compared
//! with a cell of one endpoint and one cluster.
//!
//! Both cells have the same hosts, and the tenant that lists has the same containers in both. Each
//! tenant has a token, an image and running containers. In the large cell it is limited to one to
//! three clusters, and placements rotate over all tenants.
//!
//! Guarantees: one request is in flight at a time, and requests alternate between the cells, so other
//! load on the machine affects both alike.
//!
//! Does not: replicate or use TLS. Both would add the same time to each cell and lower the ratios.

use super::super::cell::raise_open_files;

use super::super::phases::quantiles;
use super::super::{ENDPOINT, Options, PlaceError};
use super::client::{BenchResponse, Client, PLACEMENTS, parse, send};
use super::servers::{Servers, wait_until};
use crate::checks::none_of;
use crate::clock;
use crate::report::BenchReport;
use crate::synthetic::{SyntheticCell, cluster_name};
use berth_model::Permille;
use berth_model::view::NewTokenView;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use reqwest::Method;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::path::Path;

/// Maximum allowed ratio of the median latency in the large cell to that in the single-tenant cell.
const RATIO_MAX: f64 = 1.5;
/// Number of unmeasured warm-up requests of each kind to each cell.
const WARM_UP: u32 = 20;
/// Number of tenants that are set up concurrently.
const SETUP_IN_FLIGHT: usize = 16;
const CELLS: [&str; 2] = ["one", "many"];
const FIGURES: [&str; 2] = ["p50_ms", "p99_ms"];

#[derive(Clone, Copy, Debug)]
pub struct TenantsOptions {
    /// Number of endpoints in the large cell, at least 1.
    pub endpoints: u32,
    /// Number of clusters in the large cell, at least 1.
    pub clusters: u32,
    /// Number of hosts in each cell.
    pub hosts: u32,
    /// Number of containers owned by the tenant whose `docker ps` latency is measured.
    pub containers: u32,
    /// Number of containers of each other tenant.
    pub other_containers: u32,
    /// Number of measured requests of each kind to each cell.
    pub requests: u32,
}

#[derive(Clone, Copy)]
enum Case {
    DockerPs,
    /// A request that computes a placement without reserving it. It writes nothing to the log, so
    /// fsync time does not mask the cost of the decision.
    Query,
    Reservation,
}

/// One cell's scheduler, and the token of each tenant.
struct TenantCell {
    options: TenantsOptions,
    api: Client,
    docker: Client,
    tokens: Vec<String>,
}

pub async fn run_bench(
    options: TenantsOptions,
    program: &Path,
    directory: &Path,
) -> Result<BenchReport, PlaceError> {
    let TenantsOptions { hosts, clusters, .. } = options;
    if hosts < clusters {
        return Err(PlaceError::EmptyClusters { hosts, clusters });
    }
    // Each host in each of the two cells needs a file descriptor for its node session.
    raise_open_files(2 * u64::from(hosts) + 400)?;
    let one = start(options, 1, program, &directory.join(CELLS[0])).await?;
    let many = start(options, clusters, program, &directory.join(CELLS[1])).await?;
    let outcome = steps(options, [&one, &many]).await;
    one.stop().await;
    many.stop().await;
    outcome
}

async fn start(
    options: TenantsOptions,
    clusters: u32,
    program: &Path,
    directory: &Path,
) -> Result<Servers, PlaceError> {
    let TenantsOptions { hosts, endpoints, containers, other_containers, requests, .. } = options;
    // Size the hosts for the fullest cluster. The first tenant is limited to one cluster, which
    // must fit all of that tenant's containers plus an even share of all other VMs and
    // reservations.
    let each = other_containers + (WARM_UP + requests).div_ceil(endpoints);
    let vms = (containers + each * endpoints.div_ceil(options.clusters)) * options.clusters;
    let synthetic = SyntheticCell::new(hosts, vms, Permille(500), 1).with_clusters(clusters);
    let options = Options {
        hosts,
        vms,
        replicas: 1,
        batch: 1,
        in_flight: 1,
        planners: 1,
        http: true,
        cells: 1,
        seed: 1,
    };
    Servers::start_with(options, &synthetic, program, directory).await
}

async fn steps(options: TenantsOptions, servers: [&Servers; 2]) -> Result<BenchReport, PlaceError> {
    let TenantsOptions { endpoints, clusters, hosts, containers, other_containers, requests } =
        options;
    let about = format!(
        "1 endpoint and 1 cluster (one) against {endpoints} endpoints and {clusters} clusters \
         (many); each cell has {hosts} simulated hosts and one `berth scheduler`, fsync on; the \
         listing tenant has {containers} containers, and each other has {other_containers}; \
         {requests} alternating HTTP/1.1 requests of each kind with a tenant's token; no hypervisor"
    );
    let mut report = BenchReport::new("tenants", about);
    let alone = TenantsOptions { endpoints: 1, clusters: 1, ..options };
    let cells = [
        TenantCell::set_up(alone, servers[0]).await?,
        TenantCell::set_up(options, servers[1]).await?,
    ];
    for case in [Case::DockerPs, Case::Query, Case::Reservation] {
        let mut samples = [Vec::new(), Vec::new()];
        for number in 0..WARM_UP + requests {
            // Alternate whether the single-tenant cell or the large cell is measured first.
            for which in [number % 2, 1 - number % 2].map(|which| which as usize) {
                let ms = cells[which].measure(case, number).await?;
                samples[which].extend((number >= WARM_UP).then_some(ms));
            }
        }
        compare(&mut report, case.name(), &samples);
    }
    let held = cells[1].api.placements().await?;
    let owners: BTreeSet<&str> = held.iter().map(|it| it.meta.endpoint.as_str()).collect();
    let detail = format!("{} reservations of {} endpoints", held.len(), owners.len());
    let is_complete = owners.len() == endpoints.min(WARM_UP + requests) as usize;
    report.check(
        "all",
        "tokens_select_endpoints",
        if is_complete { Ok(detail) } else { Err(detail) },
    );
    let lost = CELLS.iter().zip(servers).filter(|(_, servers)| servers.tally.lost.get() > 0);
    let lost: Vec<String> = lost.map(|(name, _)| format!("cell {name} lost sessions")).collect();
    report.check("all", "no_host_silent", none_of(&lost, "0 sessions lost"));
    report.check("all", "log_on_disk", servers[1].log_is_on_disk());
    Ok(report)
}

/// Reports both cells' latency quantiles and their ratios, and checks the ratio of the median
/// latencies.
fn compare(report: &mut BenchReport, case: &str, samples: &[Vec<f64>; 2]) {
    let rows = CELLS.map(|cell| format!("{case} {cell}"));
    for (row, samples) in rows.iter().zip(samples) {
        quantiles(report, row, FIGURES, samples);
    }
    let [median, tail] = FIGURES.map(|figure| {
        let [one, many] = rows.each_ref().map(|row| report.value(row, figure).unwrap_or(f64::NAN));
        many / one
    });
    report.figure(case, "p50_ratio", median, "times");
    report.figure(case, "p99_ratio", tail, "times");
    let detail = format!("{median:.2} times as long; the limit is {RATIO_MAX}");
    report.check(
        case,
        "median_within_limit",
        if median <= RATIO_MAX { Ok(detail) } else { Err(detail) },
    );
}

impl Case {
    fn name(self) -> &'static str {
        match self {
            Case::DockerPs => "docker-ps",
            Case::Query => "query",
            Case::Reservation => "placement",
        }
    }
}

impl TenantCell {
    async fn set_up(options: TenantsOptions, servers: &Servers) -> Result<TenantCell, PlaceError> {
        let [api, docker] = servers.first()?;
        let (api, docker) = (Client::new(api)?, Client::new(docker)?);
        let mut cell = TenantCell { options, api, docker, tokens: Vec::new() };
        let tenants = stream::iter(0..options.endpoints).map(|number| cell.add_tenant(number));
        let tokens = tenants.buffered(SETUP_IN_FLIGHT).try_collect().await?;
        cell.tokens = tokens;
        let all = options.containers + (options.endpoints - 1) * options.other_containers;
        let all_run = async || servers.tally.running.get() >= u64::from(all);
        wait_until(all_run, "not all containers run").await?;
        Ok(cell)
    }

    /// Creates a tenant and returns its token. The first tenant uses the endpoint that the cell was
    /// bootstrapped with.
    async fn add_tenant(&self, number: u32) -> Result<String, PlaceError> {
        let TenantsOptions { clusters, containers, other_containers, .. } = self.options;
        let post = |path| self.api.request(Method::POST, path);
        let name = if number == 0 { ENDPOINT.to_owned() } else { format!("tenant-{number}") };
        if number > 0 {
            send(post("/v1/endpoints").json(&json!({"name": name}))).await?;
        }
        if clusters > 1 {
            let own = (0..=number % 3).map(|next| cluster_name((number + next) % clusters));
            let policy = json!({"clusters": own.collect::<BTreeSet<_>>()});
            let path = format!("/v1/endpoints/{name}/policy");
            send(self.api.request(Method::PATCH, &path).json(&policy)).await?;
        }
        let grant = json!({"kind": "api", "role": "operator"});
        let token = json!({"name": "bench", "endpoint": name, "grant": grant});
        let token = parse::<NewTokenView>(&send(post("/v1/tokens").json(&token)).await?)?.secret;
        let load = self.docker.request(Method::POST, "/images/load");
        send(load.bearer_auth(&token).body("archive")).await?;
        let container =
            json!({"image": "bench", "command": ["sleep"], "demand": demand(), "start": true});
        for _ in 0..if number == 0 { containers } else { other_containers } {
            send(post("/v1/container-vms").bearer_auth(&token).json(&container)).await?;
        }
        Ok(token)
    }

    /// Returns the latency of one request in milliseconds, including the response body. An
    /// incorrect response is an error.
    async fn measure(&self, case: Case, number: u32) -> Result<f64, PlaceError> {
        let request = match case {
            Case::DockerPs => {
                let list = self.docker.request(Method::GET, "/containers/json?all=1");
                list.bearer_auth(&self.tokens[0])
            }
            Case::Query | Case::Reservation => {
                let reserve = matches!(case, Case::Reservation);
                let body = json!({"request": {"demand": demand()}, "reserve": reserve});
                let token = &self.tokens[number as usize % self.tokens.len()];
                self.api.request(Method::POST, PLACEMENTS.path).bearer_auth(token).json(&body)
            }
        };
        let started = clock::now();
        let body = send(request).await?;
        let ms = started.elapsed().as_secs_f64() * 1000.0;
        let (found, expected) = match case {
            Case::DockerPs => (parse::<Vec<Value>>(&body)?.len() as u64, self.options.containers),
            Case::Query | Case::Reservation => (parse::<BenchResponse>(&body)?.placed, 1),
        };
        if found != u64::from(expected) {
            let case = case.name();
            return Err(PlaceError::Http(format!("{case}: {found} results instead of {expected}")));
        }
        Ok(ms)
    }
}

/// Returns a resource demand no larger than the smallest synthetic VM size, for which the hosts are
/// sized.
fn demand() -> Value {
    json!({"cpu_millis": 250, "memory_bytes": 128 << 20, "disk_bytes": 1 << 30})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_fails_only_when_ratio_of_median_latencies_exceeds_limit() {
        let failed = |many: [f64; 3]| {
            let mut report = BenchReport::new("tenants", String::new());
            compare(&mut report, "case", &[vec![2.0; 3], many.to_vec()]);
            report.failed()
        };
        assert_eq!(failed([3.0, 3.0, 100.0]), 0);
        assert_eq!(failed([1.0, 3.1, 3.1]), 1);
    }
}
