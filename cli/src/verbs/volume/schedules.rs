//! `berth volume schedule`: periodic snapshots and backups.

use crate::verbs::connection::Connection;
use crate::verbs::rejection::with_host_reasons;
use crate::verbs::{get, output, selector, warnings};
use anyhow::{Context, Result};
use berth_cli_base::pages;
use berth_cli_base::units::parse_minutes;
use berth_client::WriteOptions;
use berth_client::view::VolumeScheduleRequest;

#[derive(Clone, Debug, clap::Subcommand)]
pub enum Verb {
    /// Create or change a schedule.
    #[command(after_help = "Examples:\n  \
        berth volume schedule set nightly --endpoint default --every 1d --keep 7")]
    Set(Arguments),
    /// List an endpoint's schedules.
    List {
        /// Endpoint that owns the schedule.
        #[arg(long)]
        endpoint: String,
        #[command(flatten)]
        connection: Connection,
    },
    /// Delete a schedule and keep its snapshots and backups.
    Delete {
        /// Name of the schedule.
        name: String,
        /// Endpoint that owns the schedule.
        #[arg(long)]
        endpoint: String,
        #[command(flatten)]
        connection: Connection,
    },
}

#[derive(Clone, Debug, clap::Args)]
pub struct Arguments {
    /// Name of the schedule, also used to name its snapshots and backups.
    name: String,
    /// Endpoint that owns the schedule.
    #[arg(long)]
    endpoint: String,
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
        Verb::Set(Arguments { name, endpoint, select, every, keep, to, connection }) => {
            let select = selector::joined(select);
            let request = VolumeScheduleRequest { select, every_minutes: every, keep, store: to };
            let client = connection.client()?;
            let response = client.set_volume_schedule(&endpoint, &name, &request, &OPTIONS).await;
            let view = with_host_reasons(response)
                .with_context(|| format!("schedule `{name}` was not set"))?;
            warnings::of_backup_store(&client, request.store.as_deref()).await;
            get::print(&get::VOLUME_SCHEDULES, &view, connection.output)
        }
        Verb::List { endpoint, connection } => {
            let client = connection.client()?;
            let schedules =
                pages::all(async |query| client.volume_schedules(&endpoint, &query).await).await?;
            get::print_all(&get::VOLUME_SCHEDULES, schedules, connection.output)
        }
        Verb::Delete { name, endpoint, connection } => {
            with_host_reasons(
                connection.client()?.delete_volume_schedule(&endpoint, &name, &OPTIONS).await,
            )
            .with_context(|| format!("schedule `{name}` was not deleted"))?;
            output::line(&format!("{name} deleted"))
        }
    }
}
