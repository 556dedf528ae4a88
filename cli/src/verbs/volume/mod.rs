//! `berth volume` and `berth volume-store`: manage volumes, their jobs and schedules, and the
//! stores for new volumes.

mod data;
pub mod jobs;
mod labels;
pub mod recover;
pub mod replaced;
mod schedules;
pub mod stores;

use super::connection::Connection;
use super::rejection::with_host_reasons;
use super::{get, output};
use anyhow::{Context, Result};
use berth_cli_base::units::parse_bytes;
use berth_client::WriteOptions;
use berth_client::view::{VolumeAdoption, VolumeChange};

/// Resize, snapshot, back up and move volumes.
///
/// `berth get volumes` lists volumes. Use `docker volume` to create and remove them.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Verb {
    /// List an endpoint's data, with its schedules and newest backups.
    Coverage {
        /// Endpoint that owns the data [default: your own, the only one, or `default`].
        #[arg(long)]
        endpoint: Option<String>,
        #[command(flatten)]
        connection: Connection,
    },
    /// Grow a volume, or the disks of a directory or project, even while mounted.
    #[command(after_help = "Examples:\n  \
        berth volume resize data 20GiB")]
    Resize {
        #[command(flatten)]
        data: data::Data,
        /// New total size, such as 20GiB.
        #[arg(value_parser = parse_bytes)]
        size: u64,
        #[command(flatten)]
        connection: Connection,
    },
    /// Add or remove labels of a volume.
    #[command(after_help = "Examples:\n  \
        berth volume label data app=db old-")]
    Label {
        /// Name or ID of the volume.
        volume: String,
        /// name=value sets a label, and name- removes it.
        #[arg(required = true, value_name = "LABEL", value_parser = labels::parse)]
        changes: Vec<labels::Change>,
        #[command(flatten)]
        connection: Connection,
    },
    /// Remove an unmounted volume from the cell and keep its files.
    ///
    /// `berth volume adopt` can import the files again.
    Forget {
        /// Name or ID of the volume.
        volume: String,
        #[command(flatten)]
        connection: Connection,
    },
    /// Import existing volumes from the folder of a volume store.
    ///
    /// Use this for forgotten volumes, or for the volumes of another cell.
    Adopt {
        /// Former name or ID of the volume [default: all volumes unknown to the cell].
        volume: Option<String>,
        /// Endpoint that will own the volumes.
        #[arg(long)]
        endpoint: String,
        /// Label of the volume store.
        #[arg(long, value_name = "LABEL")]
        store: String,
        #[command(flatten)]
        connection: Connection,
    },
    /// Delete volumes and their data, as `docker volume rm` does.
    Delete {
        /// Names, ENDPOINT/NAME or IDs of the volumes.
        #[arg(required = true)]
        volumes: Vec<String>,
        #[command(flatten)]
        connection: Connection,
    },
    #[command(flatten)]
    Job(jobs::Verb),
    /// Manage schedules for periodic snapshots and backups.
    Schedule {
        #[command(subcommand)]
        verb: schedules::Verb,
    },
}

const OPTIONS: WriteOptions = WriteOptions::NONE;

pub async fn run(verb: Verb) -> Result<()> {
    match verb {
        Verb::Coverage { endpoint, connection } => data::coverage(endpoint, &connection).await,
        Verb::Resize { data, size, connection } => {
            let Some(volume) = data.volume(&connection.client()?).await? else {
                return data::resize(&data, size, &connection).await;
            };
            let change = VolumeChange { size_bytes: Some(size), labels: None };
            let response = connection.client()?.patch_volume(&volume, &change, &OPTIONS).await;
            let view = with_host_reasons(response)
                .with_context(|| format!("`{volume}` was not resized"))?;
            get::print(&get::VOLUMES, &view, connection.output)
        }
        Verb::Label { volume, changes, connection } => {
            let view = labels::change(&connection.client()?, &volume, &changes)
                .await
                .with_context(|| format!("the labels of `{volume}` were not changed"))?;
            get::print(&get::VOLUMES, &view, connection.output)
        }
        Verb::Forget { volume, connection } => {
            with_host_reasons(connection.client()?.forget_volume(&volume, &OPTIONS).await)
                .with_context(|| format!("`{volume}` was not forgotten"))?;
            output::line(&format!("{volume} forgotten"))
        }
        Verb::Adopt { volume, endpoint, store, connection } => {
            let request = VolumeAdoption { endpoint, store, volume };
            let response = connection.client()?.adopt_volumes(&request, &OPTIONS).await;
            let adopted = with_host_reasons(response).context("not all volumes were adopted")?;
            get::print_all(&get::VOLUMES, adopted.items, connection.output)
        }
        Verb::Delete { volumes, connection } => super::delete::volumes(&volumes, &connection).await,
        Verb::Job(verb) => jobs::run(verb).await,
        Verb::Schedule { verb } => schedules::run(verb).await,
    }
}
