//! `berth cluster upgrade-hosts` in a cell below feature level 12, which has no rolling maintenance. The
//! client drains and upgrades one host at a time.

use super::{Arguments, run_command};
use crate::verbs::get;
use crate::verbs::mobility::drain::{await_empty, require_empty};
use crate::verbs::output::{self, Format};
use crate::verbs::rejection::with_host_reasons;
use anyhow::{Context, Result, anyhow, bail, ensure};
use berth_cli_base::{clock, pages, progress};
use berth_client::view::{HostPatch, HostView};
use berth_client::{Client, ListQuery, WriteOptions};
use std::cell::Cell;
use std::time::Duration;

pub async fn run(arguments: &Arguments) -> Result<()> {
    let Arguments { cluster, from, connection, .. } = arguments;
    ensure!(
        arguments.hosts.is_empty()
            && !arguments.resume
            && arguments.parallel.is_none_or(|hosts| hosts == 1),
        "--hosts, --parallel and --resume need newer schedulers; upgrade them first, or leave the flags out"
    );
    let client = connection.client()?;
    let hosts = connected_hosts(&client, cluster).await?;
    let first = match from {
        None => 0,
        Some(from) => (hosts.iter().position(|host| [&host.name, &host.id].contains(&from)))
            .with_context(|| format!("--from: `{cluster}` has no host `{from}`"))?,
    };
    let mut done = Vec::new();
    for (position, HostView { name, maintenance, .. }) in hosts.iter().enumerate().skip(first) {
        // A host that was in maintenance mode before its upgrade stays in that mode afterwards. The
        // exception is the `--from` host, which an earlier, interrupted upgrade put into
        // maintenance mode.
        let keep_in_maintenance = *maintenance && !(from.is_some() && position == first);
        let upgraded = upgrade(&client, name, keep_in_maintenance, arguments).await;
        done.push(
            upgraded.with_context(|| format!("stopped at {name}; resume with `--from {name}`"))?,
        );
    }
    match connection.output {
        Format::Table if done.is_empty() => output::line(&format!("{cluster} has no hosts")),
        Format::Table | Format::Json | Format::Yaml => {
            get::print_all(&get::HOSTS, done, connection.output)
        }
    }
}

/// Returns all hosts of the cluster, sorted by name. Fails if any host is not connected.
async fn connected_hosts(client: &Client, cluster: &str) -> Result<Vec<HostView>> {
    let query = ListQuery { cluster: Some(cluster.to_owned()), ..ListQuery::default() };
    let mut hosts = pages::all_of(query, async |query| client.hosts(&query).await).await?;
    if let Some(silent) = hosts.iter().find(|host| !is_connected(host)) {
        bail!("{} is unresponsive; recover or delete it before the upgrade", silent.name);
    }
    hosts.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(hosts)
}

fn is_connected(host: &HostView) -> bool {
    host.state == "connected"
}

async fn upgrade(
    client: &Client,
    host: &str,
    keep_in_maintenance: bool,
    arguments: &Arguments,
) -> Result<HostView> {
    progress::line(&format!("{host}: draining"));
    let initial_status = with_host_reasons(client.drain_host(host, &WriteOptions::NONE).await)?;
    require_empty(&await_empty(client, initial_status, arguments.timeout).await?)?;
    connected_hosts(client, &arguments.cluster).await?;
    progress::line(&format!("{host}: empty; running the command"));
    run_command(arguments, host).await?;
    progress::line(&format!("{host}: waiting until it is connected for {} s", arguments.settle));
    let reconnected = await_reconnect(client, host, arguments).await?;
    if keep_in_maintenance {
        return Ok(reconnected);
    }
    with_host_reasons(
        client.patch_host(host, &HostPatch { maintenance: false }, &WriteOptions::NONE).await,
    )
}

async fn await_reconnect(client: &Client, host: &str, arguments: &Arguments) -> Result<HostView> {
    let [settle, timeout] = [arguments.settle, arguments.timeout].map(u64::from);
    // The time at which the host was first seen connected, and its `state_since_ms` at that time.
    // The host must stay connected for `settle` seconds; a changed `state_since_ms` means that it
    // reconnected, which restarts the wait.
    let connected_since = Cell::new(None);
    let check_settled = async || -> Result<HostView, String> {
        // Retry on errors: the queried scheduler may run on the host that is being upgraded.
        let view = client.host(host).await.map_err(|error| error.to_string())?;
        let same = connected_since.take().filter(|(_, since_ms)| *since_ms == view.state_since_ms);
        if !is_connected(&view) {
            return Err(format!("it is {}", view.condition));
        }
        let (first, since_ms) = same.unwrap_or((clock::now(), view.state_since_ms));
        connected_since.set(Some((first, since_ms)));
        let is_settled = clock::now().duration_since(first).as_secs() >= settle;
        is_settled.then_some(view).ok_or_else(|| "it has only just connected".to_owned())
    };
    let reconnected = clock::wait_until(Duration::from_secs(settle + timeout), check_settled).await;
    reconnected.map_err(|why| anyhow!("it did not reconnect within {timeout} s: {why}"))
}
