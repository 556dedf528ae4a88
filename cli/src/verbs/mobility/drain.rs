//! `berth host drain`, `shutdown`, `reboot` and `status`: empty hosts and report everything that
//! remains on them.

use super::arrivals;
use super::preview;
use crate::verbs::cluster::incident;
use crate::verbs::connection::Connection;
use crate::verbs::output::{self, Format};
use crate::verbs::polling::retry_unavailable;
use crate::verbs::rejection::with_host_reasons;
use crate::verbs::{get, selector, warnings};
use anyhow::{Context, Result, bail};
use berth_cli_base::units::{self, parse_word, word};
use berth_cli_base::{clock, progress};
use berth_client::view::PreviewRequest;
use berth_client::view::{
    HostDrainView, LeavingState, LeavingView, ShutdownRequest, StrandedItemView, StrandedView,
};
use berth_client::{Client, ClientError, WriteOptions};
use berth_model::availability::ShutdownPolicy;
use berth_model::network::{CONNECTIONS_RESET_LABEL, RESETS_CONNECTIONS_LABEL, SWITCH_LABEL};
use std::time::{Duration, Instant};

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);
const RESERVATION_TIMEOUT: Duration = Duration::from_secs(3);
/// Longer than a switch waits for the handover of a connection.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(25);

#[derive(Clone, Debug, clap::Args)]
pub struct Arguments {
    /// Names or IDs of the hosts, or selectors such as rack=r1.
    #[arg(required = true)]
    hosts: Vec<String>,
    #[command(flatten)]
    waiting: Waiting,
}

#[derive(Clone, Debug, clap::Args)]
struct Waiting {
    /// Show the moves and the risks that they add, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Do not wait until the host is empty.
    #[arg(long)]
    no_wait: bool,
    /// Maximum time to wait, in seconds.
    #[arg(long, value_name = "SECONDS", value_parser = berth_cli_base::units::parse_seconds::<u32>, default_value_t = 3600, conflicts_with = "no_wait")]
    timeout: u32,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Clone, Debug, clap::Args)]
pub struct ShutdownArguments {
    /// Shutdown policy: conditional, freeze, failover or migrate. See `berth ha set --help`
    /// [default: the cluster's policy].
    #[arg(long, value_parser = parse_word::<ShutdownPolicy>)]
    policy: Option<ShutdownPolicy>,
    /// Name or ID of the host.
    host: String,
    #[command(flatten)]
    waiting: Waiting,
}

pub async fn drain(arguments: Arguments) -> Result<()> {
    let (client, Arguments { hosts, waiting }) =
        (arguments.waiting.connection.client()?, arguments);
    let operation = PreviewRequest::Drain { hosts: hosts.clone() };
    if waiting.dry_run {
        return preview::show(&client, &operation, waiting.connection.output).await;
    }
    let leaving = preview::warn(&client, &operation).await;
    let Some(host) = selector::single_host(&hosts) else {
        return drain_together(&client, &hosts, leaving, &waiting).await;
    };
    let initial_status = with_host_reasons(client.drain_host(host, &WriteOptions::NONE).await)
        .with_context(|| format!("`{host}` was not drained"))?;
    wait_and_show(&client, initial_status, leaving, &waiting).await
}

async fn drain_together(
    client: &Client,
    hosts: &[String],
    mut leaving: Vec<String>,
    waiting: &Waiting,
) -> Result<()> {
    let response = client.drain_hosts(hosts, &WriteOptions::NONE).await;
    let mut views = with_host_reasons(response).context("no host was drained")?.items;
    leaving.extend(views.iter().flat_map(|it| &it.left).map(|it| it.id.clone()));
    let seconds = if waiting.no_wait { 0 } else { waiting.timeout };
    let (deadline, mut before) = (clock::now() + Duration::from_secs(seconds.into()), Vec::new());
    while views.iter().any(is_in_progress) && clock::now() < deadline {
        let left: Vec<LeavingView> = views.iter().flat_map(|view| view.left.clone()).collect();
        report_changes(&std::mem::replace(&mut before, left.clone()), &left);
        tokio::time::sleep(POLL_INTERVAL).await;
        let next =
            retry_unavailable(Some(deadline), async || client.host_drains(hosts).await).await;
        let next = next.context("cannot get the status of the drains")?.items;
        // A selector may match more hosts now than when the drain began.
        views =
            next.into_iter().filter(|new| views.iter().any(|old| old.host == new.host)).collect();
    }
    if !waiting.no_wait {
        await_reservations(client, &mut views).await?;
        await_connections(client, emptied(&views)).await;
    }
    let names: Vec<String> = views.iter().map(|view| view.host.clone()).collect();
    report_stranded(&names.join(", "), client.stranded_on_hosts(hosts).await)?;
    match waiting.connection.output {
        Format::Table => views.iter().try_for_each(|view| show(view, false, Format::Table))?,
        format @ (Format::Json | Format::Yaml) => output::structured(format, &views)?,
    }
    if waiting.no_wait {
        return Ok(());
    }
    views.iter().try_for_each(require_empty)?;
    arrivals::confirm(client, "each host is empty", leaving, true, deadline).await
}

pub async fn shut_down(arguments: ShutdownArguments, reboot: bool) -> Result<()> {
    let ShutdownArguments { policy, host, waiting } = arguments;
    let (client, host) = (waiting.connection.client()?, &host);
    let request = ShutdownRequest { reboot, policy };
    let operation = PreviewRequest::Shutdown { host: host.clone(), options: request };
    if waiting.dry_run {
        return preview::show(&client, &operation, waiting.connection.output).await;
    }
    let leaving = preview::warn(&client, &operation).await;
    let initial_status =
        with_host_reasons(client.shut_down_host(host, &request, &WriteOptions::NONE).await)
            .with_context(|| format!("cannot prepare `{host}` for shutdown"))?;
    wait_and_show(&client, initial_status, leaving, &waiting).await
}

pub async fn status(host: &str, connection: &Connection) -> Result<()> {
    let client = connection.client()?;
    if connection.output == Format::Table {
        let view = client.host(host).await?;
        get::print(&get::HOSTS, &view, Format::Table)?;
        if !view.evidence.is_empty() {
            output::line("")?;
            let rows = view.evidence.iter().map(incident::evidence).collect();
            output::table(&incident::EVIDENCE, rows)?;
        }
        output::line("")?;
    }
    let view = client.host_drain(host).await?;
    let obstacle = power_off_obstacle(&client, &view).await;
    show(&view, obstacle.is_none(), connection.output)?;
    warnings::print(obstacle);
    Ok(())
}

/// Returns the reason why an empty host that shuts down must stay on.
async fn power_off_obstacle(client: &Client, view: &HostDrainView) -> Option<String> {
    if view.shutdown.is_none() || !view.left.is_empty() {
        return None;
    }
    preview::scheduler_obstacle(client, &view.host).await
}

async fn wait_and_show(
    client: &Client,
    initial_status: HostDrainView,
    mut leaving: Vec<String>,
    arguments: &Waiting,
) -> Result<()> {
    let format = arguments.connection.output;
    let seconds = if arguments.no_wait { 0 } else { arguments.timeout };
    let deadline = clock::now() + Duration::from_secs(seconds.into());
    leaving.extend(initial_status.left.iter().map(|it| it.id.clone()));
    let mut last = await_empty(client, initial_status, seconds).await?;
    if !arguments.no_wait {
        await_reservations(client, std::slice::from_mut(&mut last)).await?;
    }
    report_stranded(&last.host, client.stranded_on_host(&last.host).await)?;
    let obstacle = power_off_obstacle(client, &last).await;
    show(&last, obstacle.is_none(), format)?;
    if arguments.no_wait {
        return Ok(());
    }
    require_empty(&last)?;
    arrivals::confirm(
        client,
        &format!("{} is empty", last.host),
        leaving,
        last.shutdown != Some(ShutdownPolicy::Failover),
        deadline,
    )
    .await?;
    match obstacle {
        Some(obstacle) => bail!("{} is empty, but {obstacle}", last.host),
        None => Ok(()),
    }
}

/// Updates `views` for as long as reservations keep leaving. They follow the container VMs.
async fn await_reservations(client: &Client, views: &mut [HostDrainView]) -> Result<()> {
    let mut progress_at = clock::now();
    for view in views.iter_mut().filter(|it| it.left.is_empty() && !it.placements.is_empty()) {
        loop {
            let next =
                retry_unavailable(None, async || client.host_drain(&view.host).await).await?;
            if next.placements.len() < view.placements.len() {
                progress_at = clock::now();
            }
            view.placements = next.placements;
            if view.placements.is_empty() || progress_at.elapsed() > RESERVATION_TIMEOUT {
                break;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

/// Returns the names of the hosts that are drained and empty.
fn emptied(views: &[HostDrainView]) -> Vec<&str> {
    let empty = views.iter().filter(|it| it.since_ms.is_some() && it.left.is_empty());
    empty.map(|it| it.host.as_str()).collect()
}

/// Waits until the empty `hosts` relay no connection, and reports their resets.
pub(super) async fn await_connections(client: &Client, hosts: Vec<&str>) {
    let deadline = clock::now() + CONNECTION_TIMEOUT;
    for host in hosts {
        let warning = match await_resets(client, host, deadline).await {
            Some(0) => continue,
            Some(count) => {
                format!("has reset connections that could not move: {count} since its drain began")
            }
            None => "may still relay connections, which hang when it is powered off".to_owned(),
        };
        progress::line(&format!("warning: {host} {warning}"));
    }
}

/// Returns the number of connections that an empty host has reset, or `None` if that is unknown.
async fn await_resets(client: &Client, host: &str, deadline: Instant) -> Option<u64> {
    loop {
        let host =
            retry_unavailable(Some(deadline), async || client.host(host).await).await.ok()?;
        let labels = &host.meta.labels;
        if host.state != "connected" || !labels.contains_key(SWITCH_LABEL) {
            return Some(0);
        } else if let Some(count) = labels.get(CONNECTIONS_RESET_LABEL) {
            return count.parse().ok();
        } else if !labels.contains_key(RESETS_CONNECTIONS_LABEL) || clock::now() >= deadline {
            return None;
        }
        tokio::time::sleep(POLL_INTERVAL / 5).await;
    }
}

/// Warns about objects stored on datastores that only `place`, a host or cluster, can reach.
pub(super) fn report_stranded(place: &str, list: Result<StrandedView, ClientError>) -> Result<()> {
    let items = match list {
        // Older schedulers return 404 because they cannot list stranded objects. Treat that as an
        // empty list.
        Err(error) if error.problem().is_some_and(|problem| problem.status == 404) => Vec::new(),
        list => list.with_context(|| format!("cannot list what stays in {place}"))?.items,
    };
    if !items.is_empty() {
        progress::line(&format!(
            "warning: only {place} can reach these, so containers that need them cannot start \
             while it is off; move a volume with `berth volume move`:"
        ));
    }
    for StrandedItemView { kind, name, endpoint, datastore, .. } in items {
        let line = format!("  {kind} {name} of endpoint {endpoint}, on datastore {datastore}");
        progress::line(&berth_model::notation::escape_line(&line));
    }
    Ok(())
}

/// Polls a host's drain status until every container VM has either left the host or needs operator
/// action, or until `seconds` have passed. Returns the last status.
pub async fn await_empty(
    client: &Client,
    mut view: HostDrainView,
    seconds: u32,
) -> Result<HostDrainView> {
    let deadline = clock::now() + Duration::from_secs(seconds.into());
    let mut before = Vec::new();
    while is_in_progress(&view) && clock::now() < deadline {
        report_changes(&before, &view.left);
        tokio::time::sleep(POLL_INTERVAL).await;
        let response =
            retry_unavailable(Some(deadline), async || client.host_drain(&view.host).await).await;
        let next =
            response.with_context(|| format!("cannot get the drain status of {}", view.host))?;
        before = std::mem::replace(&mut view, next).left;
    }
    if seconds > 0 {
        await_connections(client, emptied(std::slice::from_ref(&view))).await;
    }
    Ok(view)
}

pub(super) fn report_changes(before: &[LeavingView], now: &[LeavingView]) {
    let changed = now.iter().filter(|one| !before.contains(*one));
    for one in changed.filter(|one| one.state != LeavingState::Waiting) {
        progress::line(&format!("{}: {}, {}", one.name, word(&one.state), leaving_details(one)));
    }
}

fn is_in_progress(view: &HostDrainView) -> bool {
    view.since_ms.is_some() && view.left.iter().any(|one| one.state != LeavingState::Held)
}

pub fn require_empty(view: &HostDrainView) -> Result<()> {
    let host = &view.host;
    match (view.since_ms, view.left.first()) {
        (None, _) => bail!("the drain of {host} was cancelled"),
        (Some(_), None) => Ok(()),
        (Some(_), Some(first)) => bail!(
            "{host} is not empty ({}: {}); the drain continues until `berth host undrain {host}`",
            first.name,
            leaving_details(first)
        ),
    }
}

fn show(view: &HostDrainView, may_power_off: bool, format: Format) -> Result<()> {
    if format != Format::Table {
        return output::structured(format, view);
    }
    output::line(&summary(view, may_power_off))?;
    let left =
        view.left.iter().map(|one| vec![one.name.clone(), word(&one.state), leaving_details(one)]);
    let row = |name: &String, state: &str, details: &str| {
        vec![name.clone(), state.into(), details.into()]
    };
    let frozen =
        view.frozen.iter().map(|name| row(name, "frozen", "it starts when the host is back"));
    let held = view
        .placements
        .iter()
        .map(|id| row(id, "placement", "it has not moved yet; see `berth status`"));
    let rows: Vec<Vec<String>> = left.chain(frozen).chain(held).collect();
    if rows.is_empty() { Ok(()) } else { output::table(&["name", "state", "details"], rows) }
}

fn summary(view: &HostDrainView, may_power_off: bool) -> String {
    let (host, left) = (&view.host, view.left.len());
    let Some(since) = view.since_ms.map(units::time) else {
        return format!("{host} is not drained; {left} would have to leave");
    };
    match (view.shutdown.as_ref().map(word), left) {
        (Some(_), 0) if may_power_off => format!("{host} is empty and can be powered off"),
        (_, 0) => format!("{host} is empty"),
        (None, _) => format!("{host} has been draining since {since}; {left} left"),
        (Some(policy), _) => format!("{host}: shutting down ({policy}) since {since}; {left} left"),
    }
}

pub(super) fn leaving_details(one: &LeavingView) -> String {
    match (&one.why, &one.to, one.manner) {
        (Some(why), _, _) => why.clone(),
        (None, Some(to), Some(mode)) => format!("{} to {to}", mode.name()),
        (None, _, _) => "waiting for its turn".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn drained(states: &[&str]) -> HostDrainView {
        let one = |state: &&str| json!({"id": "", "name": "db", "state": state, "why": "it is so"});
        let left: Vec<_> = states.iter().map(one).collect();
        let view = json!({"cell": "", "revision": "", "host": "h1", "since_ms": 0, "left": left,
            "frozen": [], "placements": []});
        serde_json::from_value(view).unwrap()
    }

    #[test]
    fn drain_is_in_progress_until_only_blocked_vms_remain() {
        assert!(
            is_in_progress(&drained(&["held", "failed"])) && is_in_progress(&drained(&["waiting"]))
        );
        assert!(!is_in_progress(&drained(&["held"])) && !is_in_progress(&drained(&[])));
        assert!(require_empty(&drained(&[])).is_ok());
        let held = require_empty(&drained(&["held"])).unwrap_err().to_string();
        assert!(held.contains("db: it is so"), "{held}");
    }

    #[test]
    fn cancelled_drain_does_not_count_as_empty() {
        assert!(require_empty(&HostDrainView { since_ms: None, ..drained(&[]) }).is_err());
    }
}
