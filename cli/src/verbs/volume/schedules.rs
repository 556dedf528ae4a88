//! `berth volume schedule`: snapshots and backups that are made again and again.

use crate::verbs::connection::Connection;
use crate::verbs::refused::told;
use crate::verbs::{get, output, selector, warnings};
use anyhow::{Context, Result};
use berth_cli_base::pages;
use berth_cli_base::units::parse_minutes;
use berth_client::WriteOptions;
use berth_client::view::VolumeScheduleRequest;

#[derive(Clone, Debug, clap::Subcommand)]
pub enum Verb {
    /// Make or change a schedule: `berth volume schedule set nightly --endpoint main --every 1d --keep 7`.
    Set(Arguments),
    /// Show an endpoint's schedules.
    List {
        #[arg(long)]
        endpoint: String,
        #[command(flatten)]
        connection: Connection,
    },
    /// Delete a schedule; what it made stays.
    Delete {
        name: String,
        #[arg(long)]
        endpoint: String,
        #[command(flatten)]
        connection: Connection,
    },
}

#[derive(Clone, Debug, clap::Args)]
pub struct Arguments {
    /// What its snapshots and backups are called by.
    name: String,
    #[arg(long)]
    endpoint: String,
    /// Which volumes, by label: app=db, app=db,cache, app!=db, app, !app, or as in kubectl. All must hold;
    /// may be given several times [default: all].
    #[arg(long, short, value_name = "TERM", value_parser = selector::parse)]
    select: Vec<selector::Terms>,
    /// From 5m to 366d.
    #[arg(long, value_name = "TIME", value_parser = parse_minutes)]
    every: u32,
    /// So many stay of each volume.
    #[arg(long, value_name = "COUNT")]
    keep: u16,
    /// Make backups there [default: snapshots].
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
            let answer = client.set_volume_schedule(&endpoint, &name, &request, &OPTIONS).await;
            let view = told(answer).with_context(|| format!("schedule `{name}` was not set"))?;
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
            told(connection.client()?.delete_volume_schedule(&endpoint, &name, &OPTIONS).await)
                .with_context(|| format!("schedule `{name}` was not deleted"))?;
            output::line(&format!("{name} deleted"))
        }
    }
}
