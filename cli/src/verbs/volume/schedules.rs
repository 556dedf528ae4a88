//! `berth volume schedule`: periodic snapshots and backups.

use super::data;
use crate::verbs::connection::Connection;
use crate::verbs::rejection::with_host_reasons;
use crate::verbs::{get, output, selector, warnings};
use anyhow::{Context, Result};
use berth_cli_base::pages;
use berth_cli_base::progress;
use berth_cli_base::units::parse_minutes;
use berth_client::view::{TermView, VolumeScheduleRequest, VolumeScheduleView};
use berth_client::{Client, WriteOptions};
use berth_model::notation::escape_line;
use berth_model::volume_data::DATA_LABEL;
use std::collections::BTreeSet;

#[derive(Clone, Debug, clap::Subcommand)]
pub enum Verb {
    /// Create or change a schedule.
    #[command(after_help = "Examples:\n  \
        berth volume schedule set nightly project:shop --every 1d --keep 7 --to vault")]
    Set(Arguments),
    /// List an endpoint's schedules.
    List {
        /// Endpoint that owns the schedule [default: your own, the only one, or `default`].
        #[arg(long)]
        endpoint: Option<String>,
        #[command(flatten)]
        connection: Connection,
    },
    /// Delete schedules, and keep their snapshots and backups.
    Delete(crate::verbs::delete::Owned),
}

#[derive(Clone, Debug, clap::Args)]
pub struct Arguments {
    /// Name of the schedule, also used to name its snapshots and backups.
    name: String,
    /// Volumes, directories such as ./data, project:NAME, stack:NAME or pod:NAME [default: all data of
    /// the endpoint].
    data: Vec<String>,
    /// Endpoint that owns the schedule [default: your own, the only one, or `default`].
    #[arg(long)]
    endpoint: Option<String>,
    /// Label selector for volumes: app=db, app=db,cache, app!=db, app, !app, or kubectl syntax. If
    /// repeated, all selectors must match [default: all volumes].
    #[arg(long, short, value_name = "TERM", value_parser = selector::parse)]
    select: Vec<selector::Terms>,
    /// Interval, from 5m to 366d.
    #[arg(long, value_name = "TIME", value_parser = parse_minutes)]
    every: u32,
    /// Number of snapshots or backups to keep per volume.
    #[arg(long, value_name = "COUNT")]
    keep: u16,
    /// Create backups in this backup store [default: create snapshots].
    #[arg(long, value_name = "STORE")]
    to: Option<String>,
    #[command(flatten)]
    connection: Connection,
}

const OPTIONS: WriteOptions = WriteOptions::NONE;

pub async fn run(verb: Verb) -> Result<()> {
    match verb {
        Verb::Set(Arguments { name, data, endpoint, select, every, keep, to, connection }) => {
            let (client, mut select) = (connection.client()?, selector::joined(select));
            let names = data.iter().map(|it| data::parse(it)).collect::<Result<Vec<_>>>()?;
            let endpoint = data::endpoint(&client, endpoint, names.first()).await?;
            let values = names.iter().map(ToString::to_string).collect();
            select.extend(
                (!names.is_empty()).then(|| TermView::In { label: DATA_LABEL.to_owned(), values }),
            );
            let request = VolumeScheduleRequest { select, every_minutes: every, keep, store: to };
            let response = client.set_volume_schedule(&endpoint, &name, &request, &OPTIONS).await;
            let view = with_host_reasons(response)
                .with_context(|| format!("schedule `{name}` was not set"))?;
            warnings::of_backup_store(&client, request.store.as_deref()).await;
            get::print(&get::VOLUME_SCHEDULES, &view, connection.output)?;
            print_coverage(&client, &endpoint, &[view], &connection).await
        }
        Verb::List { endpoint, connection } => {
            let client = connection.client()?;
            let endpoint = data::endpoint(&client, endpoint, None).await?;
            let schedules =
                pages::all(async |query| client.volume_schedules(&endpoint, &query).await).await?;
            get::print_all(&get::VOLUME_SCHEDULES, schedules.clone(), connection.output)?;
            print_coverage(&client, &endpoint, &schedules, &connection).await
        }
        Verb::Delete(owned) => {
            owned
                .delete("schedule", async |client, endpoint, name| {
                    client.delete_volume_schedule(endpoint, name, &OPTIONS).await
                })
                .await
        }
    }
}

async fn print_coverage(
    client: &Client,
    endpoint: &str,
    schedules: &[VolumeScheduleView],
    connection: &Connection,
) -> Result<()> {
    let disks = match client.coverage(endpoint).await {
        Ok(list) => list.items,
        Err(error) => {
            progress::line(&format!("warning: cannot list the covered data: {error}"));
            return Ok(());
        }
    };
    for VolumeScheduleView { name, .. } in schedules {
        let covered = BTreeSet::from_iter(
            disks.iter().filter(|it| it.schedules.contains(name)).map(data::title),
        );
        if covered.is_empty() {
            progress::line(&format!(
                "warning: {name} covers no data yet; `berth volume coverage` lists the endpoint's data"
            ));
        } else if connection.output == output::Format::Table {
            output::line(&format!(
                "{name} covers {}",
                escape_line(&Vec::from_iter(covered).join(", "))
            ))?;
        }
    }
    Ok(())
}
