//! `berth cluster drain`: empties a cluster, and reports the objects that remain.

use super::drain::{
    POLL_INTERVAL, await_connections, leaving_details, report_changes, report_stranded,
};
use super::preview;
use crate::verbs::connection::Connection;
use crate::verbs::output::{self, Format};
use crate::verbs::polling::retry_unavailable;
use crate::verbs::rejection::with_host_reasons;
use anyhow::{Context, Result, bail, ensure};
use berth_cli_base::units::{parse_seconds, word};
use berth_cli_base::{clock, pages};
use berth_client::view::PreviewRequest;
use berth_client::view::{ClusterDrainRequest, ClusterDrainView, LeavingState};
use berth_client::{Client, ListQuery, WriteOptions};
use std::time::{Duration, Instant};

#[derive(Clone, Debug, clap::Args)]
pub struct Arguments {
    /// Name or ID of the cluster.
    cluster: String,
    /// Name or ID of the target cluster [default: the best host of any other cluster].
    #[arg(long, value_name = "CLUSTER")]
    to_cluster: Option<String>,
    /// Also move container VMs that are pinned to this cluster by the label berth.cluster or by
    /// their endpoint's default cluster.
    #[arg(long)]
    move_pinned: bool,
    /// Show the moves and the risks that they add, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Do not wait until the cluster is empty.
    #[arg(long)]
    no_wait: bool,
    /// Maximum time to wait, in seconds.
    #[arg(long, value_name = "SECONDS", value_parser = parse_seconds::<u32>, default_value_t = 3600, conflicts_with = "no_wait")]
    timeout: u32,
    #[command(flatten)]
    connection: Connection,
}

pub async fn drain(arguments: Arguments) -> Result<()> {
    let Arguments { cluster, to_cluster, move_pinned, dry_run, no_wait, timeout, connection } =
        arguments;
    let (client, mut request) = (connection.client()?, ClusterDrainRequest::default());
    (request.to_cluster, request.move_pinned) = (to_cluster, move_pinned);
    let operation =
        PreviewRequest::ClusterDrain { cluster: cluster.clone(), options: request.clone() };
    if dry_run {
        return preview::show(&client, &operation, connection.output).await;
    }
    let mut leaving = preview::warn(&client, &operation).await;
    let response = client.drain_cluster(&cluster, &request, &WriteOptions::NONE).await;
    let mut view =
        with_host_reasons(response).with_context(|| format!("`{cluster}` was not drained"))?;
    leaving.extend(view.left.iter().map(|it| it.id.clone()));
    let (deadline, mut before) = (clock::now() + Duration::from_secs(timeout.into()), Vec::new());
    while !no_wait && view.draining && is_in_progress(&view) && clock::now() < deadline {
        report_changes(&before, &view.left);
        tokio::time::sleep(POLL_INTERVAL).await;
        let next =
            retry_unavailable(Some(deadline), async || client.cluster_drain(&cluster).await).await;
        let next = next.with_context(|| format!("cannot get the drain status of {cluster}"))?;
        before = std::mem::replace(&mut view, next).left;
    }
    if !no_wait && view.draining && view.left.is_empty() {
        await_hosts(&client, &view.cluster, deadline).await?;
    }
    if view.stored.is_empty() && !no_wait {
        // A cell below feature level 12 moves no stored objects.
        report_stranded(&view.cluster, client.stranded_in_cluster(&cluster).await)?;
    }
    show(&view, connection.output)?;
    if no_wait {
        return Ok(());
    }
    ensure!(view.draining, "the drain of {cluster} was cancelled");
    match rows(&view).first() {
        None => {
            super::arrivals::confirm(
                &client,
                &format!("{cluster} is empty"),
                leaving,
                true,
                deadline,
            )
            .await
        }
        Some([name, _, details]) => bail!(
            "{cluster} is not empty ({name}: {details}); the drain continues until `berth cluster undrain {cluster}`"
        ),
    }
}

/// Waits until the drained hosts of an empty cluster relay no connection.
async fn await_hosts(client: &Client, cluster: &str, deadline: Instant) -> Result<()> {
    let query = ListQuery { cluster: Some(cluster.to_owned()), ..ListQuery::default() };
    let list = async || pages::all_of(query.clone(), async |page| client.hosts(&page).await).await;
    let hosts = retry_unavailable(Some(deadline), list).await;
    let hosts = hosts.with_context(|| format!("cannot list the hosts of {cluster}"))?;
    let drained = hosts.iter().filter(|it| it.maintenance).map(|it| it.name.as_str());
    await_connections(client, drained.collect()).await;
    Ok(())
}

/// Whether an object can still leave without an operator. A stopped container VM whose move has failed may be retried only after minutes.
fn is_in_progress(view: &ClusterDrainView) -> bool {
    view.left.iter().any(|one| one.state != LeavingState::Held)
        || view
            .stored
            .iter()
            .any(|one| matches!(one.state, LeavingState::Moving | LeavingState::Waiting))
}

fn rows(view: &ClusterDrainView) -> Vec<[String; 3]> {
    let running =
        view.left.iter().map(|one| [one.name.clone(), word(&one.state), leaving_details(one)]);
    let stored = view.stored.iter().map(|one| {
        [
            format!("{} {}", one.kind, one.name),
            word(&one.state),
            one.why.clone().unwrap_or_default(),
        ]
    });
    running.chain(stored).collect()
}

fn show(view: &ClusterDrainView, format: Format) -> Result<()> {
    if format != Format::Table {
        return output::structured(format, view);
    }
    let rows = rows(view);
    if rows.is_empty() {
        return output::line(&format!("nothing runs in {}", view.cluster));
    }

    output::table(&["name", "state", "details"], rows.into_iter().map(Vec::from).collect())
}
