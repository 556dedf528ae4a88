//! `berth volume` and `berth volume-store`: volumes, what is done to them, and where new ones go.

pub mod jobs;
mod labels;
mod schedules;
pub mod stores;

use super::connection::Connection;
use super::refused::told;
use super::{get, output};
use anyhow::{Context, Result};
use berth_cli_base::units::parse_bytes;
use berth_client::WriteOptions;
use berth_client::view::{VolumeAdoption, VolumeChange};

/// Change volumes; `berth get volumes` shows them, and docker makes and removes them.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Verb {
    /// Make a volume larger, also while it is mounted.
    Resize {
        /// Name or id.
        volume: String,
        /// All that it will have, such as 20GiB.
        #[arg(value_parser = parse_bytes)]
        size: u64,
        #[command(flatten)]
        connection: Connection,
    },
    /// Give a volume labels, or take some away: `berth volume label tables app=db old-`.
    Label {
        /// Name or id.
        volume: String,
        /// name=value gives it one, name- takes it away.
        #[arg(required = true, value_name = "LABEL", value_parser = labels::parse)]
        changes: Vec<labels::Change>,
        #[command(flatten)]
        connection: Connection,
    },
    /// Forget a volume that nobody mounts. Its files stay, and can be adopted.
    Forget {
        /// Name or id.
        volume: String,
        #[command(flatten)]
        connection: Connection,
    },
    /// Make volumes known that lie in the folder of a store: of another cell, or forgotten ones.
    Adopt {
        /// Name or id that it had [default: all that the cell does not know].
        volume: Option<String>,
        /// Whose it will be.
        #[arg(long)]
        endpoint: String,
        /// Label of the store.
        #[arg(long, value_name = "LABEL")]
        store: String,
        #[command(flatten)]
        connection: Connection,
    },
    #[command(flatten)]
    Job(jobs::Verb),
    /// Have snapshots or backups made again and again.
    Schedule {
        #[command(subcommand)]
        verb: schedules::Verb,
    },
}

const OPTIONS: WriteOptions = WriteOptions::NONE;

pub async fn run(verb: Verb) -> Result<()> {
    match verb {
        Verb::Resize { volume, size, connection } => {
            let change = VolumeChange { size_bytes: Some(size), labels: None };
            let answer = connection.client()?.patch_volume(&volume, &change, &OPTIONS).await;
            let view = told(answer).with_context(|| format!("`{volume}` was not resized"))?;
            get::print(&get::VOLUMES, &view, connection.output)
        }
        Verb::Label { volume, changes, connection } => {
            let view = labels::change(&connection.client()?, &volume, &changes)
                .await
                .with_context(|| format!("`{volume}` has the labels that it had"))?;
            get::print(&get::VOLUMES, &view, connection.output)
        }
        Verb::Forget { volume, connection } => {
            told(connection.client()?.forget_volume(&volume, &OPTIONS).await)
                .with_context(|| format!("`{volume}` was not forgotten"))?;
            output::line(&format!("{volume} forgotten"))
        }
        Verb::Adopt { volume, endpoint, store, connection } => {
            let request = VolumeAdoption { endpoint, store, volume };
            let answer = connection.client()?.adopt_volumes(&request, &OPTIONS).await;
            let adopted = told(answer).context("not all volumes were adopted")?;
            get::print_all(&get::VOLUMES, adopted.items, connection.output)
        }
        Verb::Job(verb) => jobs::run(verb).await,
        Verb::Schedule { verb } => schedules::run(verb).await,
    }
}
