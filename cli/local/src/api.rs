//! The requests that `berth up` and `berth down` send to the cell's API.

use super::cell_file::{CellFile, Kind};
use super::configs::ENDPOINT;
use super::launch::log_tail;
use super::plan::SHARED;
use anyhow::{Context, Result};
use berth_cli_base::progress::Progress;
use berth_cli_base::{clock, pages};
use berth_client::view::{ContainerVmView, HostView, StateView, StopRequest, VolumeStoreRequest};
use berth_client::{Client, ClientError, ListQuery, WriteOptions};
use berth_model::shared_volume::FILE_SERVER_LABEL;
use berth_model::volume::DEFAULT_STORE;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::task::JoinSet;

/// Timeout for stopping all container VMs. Each VM has its own grace period.
const STOP_ALL_TIMEOUT: Duration = Duration::from_secs(120);
/// How long `berth up` retries creating the default volume store. A cell whose replicas were just
/// upgraded from an earlier release needs a moment to enable volumes.
const VOLUMES_TIMEOUT: Duration = Duration::from_secs(10);
/// A cell that does not respond within this time is assumed to have lost quorum.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);

/// The API's name for the state of a connected host.
const CONNECTED: &str = "connected";

/// Waits until every replica serves and every host is connected.
pub async fn wait_ready(cell: &CellFile, limit: Duration, progress: &mut Progress) -> Result<()> {
    let deadline = clock::now() + limit;
    progress.begin("schedulers");
    let mut leader = None;
    for address in cell.addresses("api") {
        let client = Client::new(&[format!("http://{address}")], None)?;
        progress.waiting(&format!("waiting for a leader and {address}"));
        let left = deadline.saturating_duration_since(clock::now());
        // This request is a linearizable read, so success means that the replica has a leader and
        // has caught up with the Raft log.
        let view = clock::wait_until(left, || async { client.cell().await.map_err(chain) })
            .await
            .map_err(|reason| {
            not_ready(cell, Kind::Scheduler, &format!("{address}: "), &reason)
        })?;
        leader = view.replica.leader.or(leader);
    }
    progress.done(match leader {
        Some(leader) => format!("all ready; the leader is replica {leader}"),
        None => "all ready".to_owned(),
    });

    progress.begin("hosts");
    progress.waiting("waiting for the nodes, which boot a guest to probe the CPU");
    let client = client(cell)?;
    let left = deadline.saturating_duration_since(clock::now());
    let hosts = clock::wait_until(left, || connected_hosts(&client, cell))
        .await
        .map_err(|reason| not_ready(cell, Kind::Node, "", &reason))?;
    let mut accelerators: Vec<&str> =
        hosts.iter().map(|host| berth_cli_base::units::accelerator(host.accelerator)).collect();
    accelerators.sort_unstable();
    accelerators.dedup();
    progress.done(format!("{} connected ({})", hosts.len(), accelerators.join(", ")));

    progress.begin("volumes");
    // A missing volume store is not fatal: the rest of the cell works without it.
    progress.done(
        match clock::wait_until(VOLUMES_TIMEOUT, || create_default_volume_store(&client)).await {
            Ok(()) => "ready".to_owned(),
            Err(reason) => format!("no store yet; run `berth volume-store set`: {reason}"),
        },
    );
    Ok(())
}

/// Creates the default volume store, unless the endpoint already has a store. With one cluster the
/// store is on the shared datastore. With several clusters the store may use any datastore.
async fn create_default_volume_store(client: &Client) -> Result<(), String> {
    let stores = client.volume_stores(ENDPOINT, &ListQuery::default()).await.map_err(chain)?;
    if !stores.items.is_empty() {
        return Ok(());
    }
    let mut request = VolumeStoreRequest::default();
    match client.clusters(&ListQuery::default()).await.map_err(chain)?.items.len() {
        ..=1 => request.datastore = Some(SHARED.to_owned()),
        _ => request.class = Some(berth_model::volume::StorePlace::ANY_CLASS.to_owned()),
    }
    let options = WriteOptions::default();
    let set = client.set_volume_store(ENDPOINT, DEFAULT_STORE, &request, &options).await;
    set.map(drop).map_err(chain)
}

async fn connected_hosts(client: &Client, cell: &CellFile) -> Result<Vec<HostView>, String> {
    let hosts = pages::all(async |query| client.hosts(&query).await).await.map_err(chain)?;
    // After a restart of the nodes and the leader, the fleet may still show a host as connected
    // from before the restart. So also count the nodes' open sessions with the leader.
    let sessions = node_sessions(cell).await?;
    if sessions < cell.hosts.len() {
        return Err(format!("{sessions} of {} nodes have a session", cell.hosts.len()));
    }
    let missing: Vec<&str> = cell
        .hosts
        .iter()
        .filter(|planned| {
            let id = planned.id.to_string();
            !hosts.iter().any(|host| host.id == id && host.state == CONNECTED)
        })
        .map(|host| host.name.as_str())
        .collect();
    if missing.is_empty() {
        Ok(hosts)
    } else {
        Err(format!("{} not connected", missing.join(", ")))
    }
}

/// Returns the number of nodes that have an open session with a scheduler, summed from the
/// schedulers' metrics. Nodes have sessions only with the leader.
async fn node_sessions(cell: &CellFile) -> Result<usize, String> {
    let failed = |error: reqwest::Error| format!("cannot read metrics: {error}");
    let http = reqwest::Client::builder()
        .no_proxy()
        .timeout(Duration::from_secs(5))
        .build()
        .map_err(failed)?;
    let mut sessions = 0;
    // The API listener serves `/metrics`.
    for address in cell.addresses("api") {
        let response =
            http.get(format!("http://{address}/metrics")).send().await.map_err(failed)?;
        sessions += gauge(&response.text().await.map_err(failed)?, "berth_scheduler_node_sessions");
    }
    Ok(sessions)
}

/// Returns the value of an unlabelled gauge in Prometheus text format, or 0 if the gauge is absent.
fn gauge(text: &str, name: &str) -> usize {
    text.lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.trim().parse().ok())
        .unwrap_or_default()
}

/// Builds a "not ready" error that includes the last warning of each process of this `kind`.
fn not_ready(cell: &CellFile, kind: Kind, prefix: &str, reason: &str) -> anyhow::Error {
    let mut text = format!("the cell is not ready: {prefix}{reason}");
    for process in cell.processes.iter().filter(|process| process.kind == kind) {
        if let Some(warning) = last_warning(&log_tail(process)) {
            text.push_str(&format!("\n{} logged: {warning}", process.label()));
        }
    }
    anyhow::anyhow!("{text}\nall logs: {}", cell.log_directory().display())
}

/// Returns the last warning or error line of a text or JSON log.
fn last_warning(log: &str) -> Option<&str> {
    log.lines().rfind(|line| line.contains("ERROR") || line.contains("WARN"))
}

/// Returns an API client that knows all replicas.
fn client(cell: &CellFile) -> Result<Client> {
    let servers: Vec<String> =
        cell.addresses("api").map(|address| format!("http://{address}")).collect();
    Client::new(&servers, None).context("cannot create an API client")
}

/// Stops every running or starting container VM with its own stop signal and timeout, and returns
/// their number. VMs on disconnected hosts cannot be stopped and cause an error.
pub async fn stop_all(cell: &CellFile, progress: &Progress) -> Result<usize, String> {
    let client = client(cell).map_err(|error| format!("{error:#}"))?;
    let listed = async {
        let hosts = pages::all(async |query| client.hosts(&query).await).await?;
        let containers = pages::all(async |query| client.container_vms(&query).await).await?;
        Ok::<_, ClientError>((hosts, containers))
    };
    let (hosts, containers) = tokio::time::timeout(RESPONSE_TIMEOUT, listed)
        .await
        .map_err(|_| "the schedulers do not respond".to_owned())?
        .map_err(chain)?;
    let connected: BTreeSet<&str> = hosts
        .iter()
        .filter(|host| host.state == CONNECTED)
        .map(|host| host.name.as_str())
        .collect();
    let (reachable, unreachable_vms): (Vec<&ContainerVmView>, Vec<&ContainerVmView>) =
        containers.iter().filter(|container| wants_to_run(&container.state)).partition(
            |container| container.host.as_deref().is_none_or(|host| connected.contains(host)),
        );
    // Stop the file servers of shared volumes last, because the other containers keep writing to
    // those volumes until they have stopped.
    let (servers, clients): (Vec<_>, Vec<_>) =
        reachable.into_iter().partition(|vm| vm.meta.labels.contains_key(FILE_SERVER_LABEL));
    let stopped = stop_each(&client, &clients, progress).await?
        + stop_each(&client, &servers, progress).await?;
    if unreachable_vms.is_empty() {
        return Ok(stopped);
    }
    Err(format!("{} are on hosts that are not connected", unreachable_vms.len()))
}

const fn wants_to_run(state: &StateView) -> bool {
    match state {
        StateView::Waiting { .. } | StateView::Starting { .. } | StateView::Running { .. } => true,
        StateView::Pending { .. }
        | StateView::Created
        | StateView::Exited { .. }
        | StateView::Removing => false,
    }
}

async fn stop_each(
    client: &Client,
    containers: &[&ContainerVmView],
    progress: &Progress,
) -> Result<usize, String> {
    let mut stops = JoinSet::new();
    for container in containers {
        let (client, id, name) = (client.clone(), container.id.clone(), container.name.clone());
        stops.spawn(async move {
            let stopped = client
                .stop_container_vm(&id, &StopRequest::default(), &WriteOptions::waiting())
                .await;
            match stopped {
                Ok(_) => Ok(()),
                // The VM has exited in the meantime, or `--rm` has removed it.
                Err(error) if is_gone(&error) => Ok(()),
                Err(error) => Err(format!("{name}: {}", chain(error))),
            }
        });
    }
    let mut failures = Vec::new();
    let all = async {
        while let Some(stopped) = stops.join_next().await {
            match stopped {
                Ok(outcome) => failures.extend(outcome.err()),
                Err(error) => failures.push(error.to_string()),
            }
            progress.waiting(&format!("{} still to stop", stops.len()));
        }
    };
    if tokio::time::timeout(STOP_ALL_TIMEOUT, all).await.is_err() {
        return Err(format!("not all stopped within {} s", STOP_ALL_TIMEOUT.as_secs()));
    }
    if failures.is_empty() { Ok(containers.len()) } else { Err(failures.join("; ")) }
}

fn is_gone(error: &ClientError) -> bool {
    error.problem().is_some_and(|problem| problem.status == 404 || problem.status == 409)
}

/// Formats an error and its sources on one line.
fn chain(error: ClientError) -> String {
    format!("{:#}", anyhow::Error::from(error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gauge_is_matched_by_full_name() {
        let text = "# HELP a_b words\n# TYPE a_b gauge\na_bc 7\na_b 3\n";
        assert_eq!(gauge(text, "a_b"), 3);
        assert_eq!(gauge(text, "a"), 0);
    }

    #[test]
    fn last_warning_is_found_in_text_and_json_logs() {
        let text = "t INFO a\nt WARN b\nt ERROR c\nt INFO d";
        assert_eq!(last_warning(text), Some("t ERROR c"));
        let json = "{\"level\":\"WARN\",\"message\":\"b\"}\n{\"level\":\"INFO\"}";
        assert!(last_warning(json).unwrap().contains("\"b\""));
        assert_eq!(last_warning("t INFO a"), None);
    }
}
