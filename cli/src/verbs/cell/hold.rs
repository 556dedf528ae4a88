//! `berth hold`: the decisions that remain after a restore of the cell.

use crate::verbs::connection::Connection;
use crate::verbs::get::{self, Columns};
use crate::verbs::output::{self, Format};
use anyhow::Result;
use berth_client::WriteOptions;
use berth_client::view::{HoldRelease, HoldView};

#[derive(Clone, Debug, clap::Subcommand)]
pub enum Verb {
    /// List the holds, each with its choices.
    #[command(visible_alias = "ls")]
    List {
        #[command(flatten)]
        connection: Connection,
    },
    /// Release holds, with the effects that `berth hold ls` states.
    #[command(after_help = "Examples:\n  \
        berth hold release --all\n  \
        berth hold release service/default/web\n  \
        berth hold release volume/default/data --datastore shared")]
    Release {
        /// IDs of the holds.
        #[arg(value_name = "HOLD", required_unless_present = "all")]
        ids: Vec<String>,
        /// Release all holds, except those of services and of disks with two copies.
        #[arg(long)]
        all: bool,
        /// For a disk with two copies, the datastore whose copy to use.
        #[arg(long, value_name = "NAME", conflicts_with = "all")]
        datastore: Option<String>,
        #[command(flatten)]
        connection: Connection,
    },
}

pub const HOLDS: Columns<HoldView> = Columns {
    header: &["hold", "reason", "decision"],
    row: |it| vec![it.id.clone(), it.reason.clone(), it.summary.clone()],
    name: |_| "",
};

pub async fn run(verb: Verb) -> Result<()> {
    match verb {
        Verb::List { connection } => {
            let view = connection.client()?.holds().await?;
            if connection.output != Format::Table {
                return output::structured(connection.output, &view);
            }
            get::print_all(&HOLDS, view.items, Format::Table)
        }
        Verb::Release { ids, all, datastore, connection } => {
            let (client, request) = (connection.client()?, HoldRelease { ids, all, datastore });
            let view = client.release_holds(&request, &WriteOptions::NONE).await?;
            if connection.output != Format::Table {
                return output::structured(connection.output, &view);
            }
            view.items.iter().try_for_each(|it| output::line(&format!("{} released", it.id)))?;
            output::line(&format!("holds left: {}", client.holds().await?.items.len()))
        }
    }
}
