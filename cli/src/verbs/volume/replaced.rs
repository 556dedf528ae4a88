//! `berth replaced-disk`: the disks that failovers and restores have replaced.

use super::jobs;
use crate::verbs::connection::Connection;
use crate::verbs::get::{self, Columns};
use crate::verbs::output::{self, Format};
use anyhow::Result;
use berth_cli_base::{progress, units};
use berth_client::WriteOptions;
use berth_client::view::{ReplacedDiskSelection, ReplacedDiskView};

/// The length of an ID in a table: the time, and the start of the owner's ID.
const SHORT_ID: usize = 28;

#[derive(Clone, Debug, clap::Subcommand)]
pub enum Verb {
    /// List the replaced disks on all reachable datastores.
    #[command(visible_alias = "ls")]
    List {
        #[command(flatten)]
        connection: Connection,
    },
    /// Give replaced disks back to their containers or volumes.
    ///
    /// Stop the containers first. Their current disks become replaced disks.
    #[command(after_help = "Examples:\n  berth replaced-disk restore 1798790400000-5d41402abc4b2a")]
    Restore(Selection),
    /// Delete replaced disks before they expire.
    #[command(visible_alias = "rm")]
    Delete(Selection),
}

#[derive(Clone, Debug, clap::Args)]
pub struct Selection {
    /// IDs from `berth replaced-disk ls`.
    #[arg(value_name = "ID", required = true)]
    ids: Vec<String>,
    #[command(flatten)]
    connection: Connection,
}

pub async fn run(verb: Verb) -> Result<()> {
    let (view, connection, outcome) = match verb {
        Verb::List { connection } => {
            (connection.client()?.replaced_disks().await?, connection, None)
        }
        Verb::Restore(Selection { ids, connection }) => {
            let (client, request) = (connection.client()?, ReplacedDiskSelection { ids });
            let view = client.restore_replaced_disks(&request, &WriteOptions::NONE).await?;
            for volume in
                view.items.iter().filter(|it| it.kind == "volume").flat_map(|it| &it.owner)
            {
                jobs::wait(&client, jobs::fetch_volume(&client, volume).await?, |_| Ok(())).await?;
            }
            (view, connection, Some("restored"))
        }
        Verb::Delete(Selection { ids, connection }) => {
            let (client, request) = (connection.client()?, ReplacedDiskSelection { ids });
            (
                client.delete_replaced_disks(&request, &WriteOptions::NONE).await?,
                connection,
                Some("deleted"),
            )
        }
    };
    if connection.output != Format::Table {
        return output::structured(connection.output, &view);
    }
    view.warnings.iter().for_each(|it| progress::line(&format!("warning: cannot read {it}")));
    match outcome {
        Some(outcome) => view
            .items
            .iter()
            .try_for_each(|it| output::line(&format!("{:.SHORT_ID$} {outcome}", it.id))),
        None => get::print_all(&REPLACED_DISKS, view.items, Format::Table),
    }
}

pub const REPLACED_DISKS: Columns<ReplacedDiskView> = Columns {
    header: &["id", "kind", "owner", "datastore", "used", "replaced", "expires"],
    row: |disk| row(disk.clone()),
    name: |_| "",
};

fn row(disk: ReplacedDiskView) -> Vec<String> {
    vec![
        format!("{:.SHORT_ID$}", disk.id),
        disk.kind,
        disk.owner.unwrap_or_else(|| "(removed)".to_owned()),
        disk.datastore,
        units::bytes(disk.used_bytes),
        units::time(disk.replaced_at_ms),
        units::time(disk.expires_at_ms),
    ]
}
