//! `berth balance` for the whole cell, and `berth cluster balancing`.

use super::await_end;
use crate::verbs::cluster::settings::BalancingFlags;
use crate::verbs::connection::Connection;
use crate::verbs::output::{self, Format};
use crate::verbs::volume::jobs;
use anyhow::{Context, Result, bail};
use berth_cli_base::progress;
use berth_cli_base::units::{self, parse_word, word};
use berth_client::view::{PlannedMoveKind, PlannedMoveView};
use berth_client::{Client, WriteOptions};
use berth_model::availability::BalancingMode;

/// Show or change a cluster's part in the balancing between clusters and between datastores.
///
/// `berth balance` shows the moves. `berth ha set` configures the balancing between its hosts.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    berth cluster balancing default\n  \
    berth cluster balancing default --clusters automatic --storage automatic")]
pub struct Settings {
    /// Name or ID of the cluster.
    cluster: String,
    /// Moves into and out of the cluster: off, advise or automatic (default advise).
    #[arg(long, value_name = "MODE", value_parser = parse_word::<BalancingMode>)]
    clusters: Option<BalancingMode>,
    /// Moves of disks between its datastores: off, advise or automatic (default advise).
    #[arg(long, value_name = "MODE", value_parser = parse_word::<BalancingMode>)]
    storage: Option<BalancingMode>,
    /// Keep the used space of its datastores below this percentage, 10 to 99 (default 80).
    #[arg(long, value_name = "PERCENT")]
    space_threshold: Option<u8>,
    #[command(flatten)]
    connection: Connection,
}

pub async fn configure(settings: Settings) -> Result<()> {
    let Settings { cluster, clusters, storage, space_threshold, connection } = settings;
    let flags =
        BalancingFlags { cluster_balancing: clusters, storage_balancing: storage, space_threshold };
    let changed = flags.apply(&connection.client()?, &cluster).await;
    let view = changed.with_context(|| format!("`{cluster}` was not changed"))?.cell_balancing;
    if connection.output != Format::Table {
        return output::structured(connection.output, &view);
    }
    let row = vec![
        word(&view.clusters),
        word(&view.storage),
        format!("{} %", view.space_threshold_percent),
    ];
    output::table(&["clusters", "storage", "space threshold"], vec![row])
}

pub async fn run(client: &Client, is_applied: bool, format: Format) -> Result<()> {
    if !is_applied {
        let plan = client.cell_plan().await?;
        return match format {
            Format::Table => table(&plan.moves, "nothing should move"),
            Format::Json | Format::Yaml => output::structured(format, &plan),
        };
    }
    let mut done = Vec::new();
    let outcome = apply(client, &mut done).await;
    match format {
        Format::Table => table(&done, "nothing was moved")?,
        Format::Json | Format::Yaml => output::structured(format, &done)?,
    }
    outcome
}

/// Starts moves and waits for them, until the plan is empty.
async fn apply(client: &Client, done: &mut Vec<PlannedMoveView>) -> Result<()> {
    loop {
        let plan =
            client.balance_cell(&WriteOptions::NONE).await.context("the cell was not balanced")?;
        let Some(first) = plan.moves.first() else { return Ok(()) };
        if !plan.moves.iter().any(|one| one.started) {
            bail!("{} was not moved: {}", first.name, first.refused.as_deref().unwrap_or_default());
        }
        let mut has_moved_disks = false;
        for one in plan.moves.into_iter().filter(|one| one.started) {
            progress::line(&format!("{}: from {} to {}", one.name, one.from, one.to));
            await_move(client, &one)
                .await
                .with_context(|| format!("{} was not moved", one.name))?;
            has_moved_disks |=
                matches!(one.kind, PlannedMoveKind::DeltaDisk | PlannedMoveKind::Volume);
            done.push(one);
        }
        // Another plan at once would be based on the free space from before these moves.
        if has_moved_disks {
            progress::line(
                "disks have moved; run this again once the hosts have reported the free space",
            );
            return Ok(());
        }
    }
}

async fn await_move(client: &Client, one: &PlannedMoveView) -> Result<()> {
    if one.kind == PlannedMoveKind::Volume {
        jobs::wait(client, jobs::fetch_volume(client, &one.name).await?, |_| Ok(())).await?;
    }
    for number in &one.migrations {
        if let Some(why) = await_end(client, *number).await?.why {
            bail!("{why}");
        }
    }
    Ok(())
}

fn table(moves: &[PlannedMoveView], if_empty: &str) -> Result<()> {
    if moves.is_empty() {
        return output::line(if_empty);
    }
    let percent = |millionths: u64| format!("{}.{} %", millionths / 10_000, millionths / 1000 % 10);
    let row = |one: &PlannedMoveView| {
        let load = format!(
            "{} to {}",
            percent(one.load_before_millionths),
            percent(one.load_after_millionths)
        );
        vec![
            one.name.clone(),
            word(&one.kind),
            one.from.clone(),
            one.to.clone(),
            units::bytes(one.bytes),
            load,
            one.reason.clone(),
        ]
    };
    output::table(
        &["name", "kind", "from", "to", "copies", "load of source", "reason"],
        moves.iter().map(row).collect(),
    )
}
