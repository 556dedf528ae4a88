//! Volume jobs: snapshot, backup, restore, verify and move. A command starts a job, a host runs it,
//! and the command waits for the result.

use super::data::{self, Data};
use crate::project::local;
use crate::verbs::connection::Connection;
use crate::verbs::get;
use crate::verbs::output::{self, Format};
use crate::verbs::polling::retry_unavailable;
use crate::verbs::rejection::with_host_reasons;
use anyhow::{Context, Result, anyhow, bail};
use berth_client::view::{DataJob, JobStateView, RestoreOptions, VolumeJobRequest, VolumeView};
use berth_client::{Client, WriteOptions};
use berth_model::files::FILES_VOLUME;
use std::path::PathBuf;
use std::time::Duration;

/// Limits of the interval for polling a job. It is a tenth of the time so far, because a snapshot
/// takes under a second but a backup may take hours.
const INTERVAL_MIN: Duration = Duration::from_millis(50);
const INTERVAL_MAX: Duration = Duration::from_secs(1);

const OPTIONS: WriteOptions = WriteOptions::NONE;

// This enum has no doc comment, because clap would show it in place of the help text of `berth
// volume`.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Verb {
    /// Create or delete a snapshot of a volume, directory or project.
    ///
    /// The snapshot is stored in the volume's own disk.
    #[command(after_help = "Examples:\n  \
        berth volume snapshot data before-upgrade\n  \
        berth volume snapshot data before-upgrade --drop")]
    Snapshot {
        #[command(flatten)]
        data: Data,
        /// Name of the snapshot [default: manual- followed by the time].
        name: Option<String>,
        /// Delete the named snapshot.
        #[arg(long, requires = "name")]
        drop: bool,
        #[command(flatten)]
        how: JobArguments,
    },
    /// Back up a volume, directory, project or endpoint.
    #[command(after_help = "Examples:\n  \
        berth volume backup project:shop --to vault\n  \
        berth volume backup ./data --to vault")]
    Backup {
        #[command(flatten)]
        data: Data,
        /// Backup store, from `backup_stores` in the node configuration.
        #[arg(long, value_name = "STORE")]
        to: String,
        #[command(flatten)]
        how: JobArguments,
    },
    /// Restore a volume, directory, project or endpoint from snapshots or backups.
    ///
    /// Its containers must be stopped. Missing volumes are created.
    #[command(after_help = "Examples:\n  \
        berth volume restore project:shop --from vault --into .\n  \
        berth volume restore data --snapshot before-upgrade\n  \
        berth volume restore data --from vault data/BACKUP")]
    Restore {
        #[command(flatten)]
        data: Data,
        #[command(flatten)]
        source: Source,
        #[command(flatten)]
        how: JobArguments,
    },
    /// Read a backup and verify its checksums.
    Verify {
        #[command(flatten)]
        data: Data,
        /// Backup store that contains the backup.
        #[arg(long, value_name = "STORE")]
        from: String,
        /// Backup to verify, as volume/name from `berth volume backups`.
        backup: String,
        #[command(flatten)]
        how: JobArguments,
    },
    /// Delete a backup.
    ///
    /// Data that other backups depend on is kept.
    DropBackup {
        #[command(flatten)]
        data: Data,
        /// Backup store that contains the backup.
        #[arg(long, value_name = "STORE")]
        from: String,
        /// Backup to delete, as volume/name from `berth volume backups`. The backed-up volume need
        /// not exist.
        backup: String,
        #[command(flatten)]
        how: JobArguments,
    },
    /// Move a volume to another datastore, even while it is attached.
    #[command(after_help = "Examples:\n  \
        berth volume move data --to ssd-2")]
    Move {
        /// Name or ID of the volume.
        volume: String,
        /// Name or ID of the target datastore.
        #[arg(long, value_name = "DATASTORE")]
        to: String,
        #[command(flatten)]
        how: JobArguments,
    },
    /// Cancel the job in progress on a volume, or give up its failed restore.
    Cancel {
        /// Name or ID of the volume.
        volume: String,
        #[command(flatten)]
        connection: Connection,
    },
    /// List the backups of an endpoint's volumes.
    Backups {
        /// Endpoint that owns the volumes [default: your own, the only one, or `default`].
        #[arg(long)]
        endpoint: Option<String>,
        /// List the backups of this endpoint of any cell instead, by name or ID.
        #[arg(long, value_name = "ENDPOINT")]
        source: Option<String>,
        /// Backup store to list.
        #[arg(long, value_name = "STORE")]
        from: String,
        #[command(flatten)]
        connection: Connection,
    },
}

#[derive(Clone, Debug, clap::Args)]
pub struct Source {
    /// Snapshot to revert to.
    #[arg(long, value_name = "NAME", required_unless_present = "from", conflicts_with_all = ["from", "backup", "into", "source", "partial", "dry_run"])]
    snapshot: Option<String>,
    /// Backup store that contains the backups.
    #[arg(long, value_name = "STORE")]
    from: Option<String>,
    /// A backup's name from `berth volume backups`. As volume/name, it may be the backup of another
    /// volume [default: the newest].
    backup: Option<String>,
    /// New path of the directory, or of the project's directory.
    #[arg(long, value_name = "DIRECTORY")]
    into: Option<PathBuf>,
    /// Name or ID of the endpoint that took the backups, in any cell.
    #[arg(long, value_name = "ENDPOINT")]
    source: Option<String>,
    /// Restore the rest if a chunk is damaged or a volume has no backup.
    #[arg(long)]
    partial: bool,
    /// Show the chosen backups, and change nothing.
    #[arg(long)]
    dry_run: bool,
}

/// Arguments common to all volume jobs.
#[derive(Clone, Debug, clap::Args)]
pub struct JobArguments {
    /// Do not wait for the job to finish. `berth get volumes` shows its progress.
    #[arg(long)]
    detach: bool,
    #[command(flatten)]
    connection: Connection,
}

pub async fn run(verb: Verb) -> Result<()> {
    let (volume, request, how) = match verb {
        Verb::Snapshot { data, name: Some(name), drop: true, how } => {
            return on_data(&data, DataJob::DropSnapshot { name }, &how).await;
        }
        Verb::Snapshot { data, name, drop: _, how } => {
            return on_data(&data, DataJob::Snapshot { name }, &how).await;
        }
        Verb::Backup { data, to: store, how } => {
            return on_data(&data, DataJob::BackUp { store }, &how).await;
        }
        Verb::Restore { data, source, how } => return on_data(&data, source.job()?, &how).await,
        Verb::Verify { data, from: store, backup, how } => (
            data.any_volume(&how.connection.client()?, &backup).await?,
            VolumeJobRequest::Verify { store, backup },
            how,
        ),
        Verb::DropBackup { data, from: store, backup, how } => (
            data.any_volume(&how.connection.client()?, &backup).await?,
            VolumeJobRequest::DropBackup { store, backup },
            how,
        ),
        Verb::Move { volume, to: datastore, how } => {
            (volume, VolumeJobRequest::Move { datastore }, how)
        }
        Verb::Cancel { volume, connection } => return cancel(&volume, &connection).await,
        Verb::Backups { endpoint, source, from, connection } => {
            return data::backups(endpoint, &from, source.as_deref(), &connection).await;
        }
    };
    start_job(&volume, &request, &how).await
}

impl Source {
    fn job(self) -> Result<DataJob> {
        let Some(store) = self.from else {
            return Ok(DataJob::Revert { snapshot: self.snapshot.unwrap_or_default() });
        };
        let mut options = RestoreOptions::default();
        (options.backup, options.source, options.partial, options.dry_run) =
            (self.backup, self.source, self.partial, self.dry_run);
        options.into = self.into.as_deref().map(local::absolute).transpose()?;
        Ok(DataJob::Restore { store, options })
    }
}

/// A job on one existing volume prints that volume, and also works in a cell that is not upgraded.
async fn on_data(data: &Data, job: DataJob, how: &JobArguments) -> Result<()> {
    let client = how.connection.client()?;
    if let Some((volume, request)) = data.volume(&client).await?.zip(volume_request(job.clone()))
        && !restores_several_disks(&client, data, &volume, job.clone()).await
    {
        return start_job(&volume, &request, how).await;
    }
    data::finish(&client, data.start(&client, job).await?, !how.detach, how.connection.output).await
}

/// A restore of all pushed files includes the file disks that would hide some.
async fn restores_several_disks(
    client: &Client,
    data: &Data,
    volume: &str,
    mut job: DataJob,
) -> bool {
    let DataJob::Restore { options, .. } = &mut job else { return false };
    options.dry_run = true;
    if volume.contains(FILES_VOLUME)
        && let Ok(plan) = data.start(client, job).await
    {
        if plan.jobs.len() > 1 {
            return true;
        }
        data::print_warnings(&plan);
    }
    false
}

fn volume_request(job: DataJob) -> Option<VolumeJobRequest> {
    match job {
        DataJob::Snapshot { name } => Some(VolumeJobRequest::Snapshot { name }),
        DataJob::DropSnapshot { name } => Some(VolumeJobRequest::DropSnapshot { name }),
        DataJob::BackUp { store } => Some(VolumeJobRequest::BackUp { store }),
        DataJob::Revert { snapshot } => Some(VolumeJobRequest::Revert { snapshot }),
        DataJob::Restore { store, mut options } => {
            let backup = options.backup.take().filter(|it| it.contains('/'))?;
            (options == RestoreOptions::default())
                .then_some(VolumeJobRequest::Restore { store, backup })
        }
        DataJob::Resize { .. } => None,
    }
}

async fn start_job(volume: &str, request: &VolumeJobRequest, how: &JobArguments) -> Result<()> {
    let format = how.connection.output;
    let client = how.connection.client()?;
    let response = client.start_volume_job(volume, request, &OPTIONS).await;
    let initial = with_host_reasons(response)
        .with_context(|| format!("cannot start the job on `{volume}`"))?;
    if how.detach {
        return get::print(&get::VOLUMES, &initial, format);
    }
    let on_progress = |percent: u8| match format {
        Format::Table => output::line(&format!("{percent} %")),
        Format::Json | Format::Yaml => Ok(()),
    };
    let ended = tokio::select! {
        ended = wait(&client, initial, on_progress) => ended?,
        interrupted = tokio::signal::ctrl_c() => {
            interrupted.context("cannot listen for signals")?;
            bail!("interrupted; the job continues, and `berth volume cancel {volume}` cancels it");
        }
    };
    let note = ended.job.as_ref().and_then(|job| job.note.as_deref());
    match format {
        Format::Table => output::line(note.unwrap_or("done")),
        Format::Json | Format::Yaml => output::structured(format, &ended),
    }
}

async fn cancel(volume: &str, connection: &Connection) -> Result<()> {
    let response = connection.client()?.cancel_volume_job(volume, &OPTIONS).await;
    let view = with_host_reasons(response)
        .with_context(|| format!("cannot cancel the job on `{volume}`"))?;
    if connection.output != Format::Table {
        return output::structured(connection.output, &view);
    }
    let is_ending = view.job.is_some_and(|job| job.state == JobStateView::Cancelled);
    output::line(if is_ending { "cancelling the job" } else { "no job is running" })
}

/// Waits for a volume's job to end, and returns the job's error if it fails. `initial` is the
/// volume's state after the job started. Calls `on_progress` with the percentage after every 10 %
/// of progress.
pub async fn wait(
    client: &Client,
    initial: VolumeView,
    on_progress: impl Fn(u8) -> Result<()>,
) -> Result<VolumeView> {
    let since = initial.job.as_ref().map(|job| job.since.clone()).unwrap_or_default();
    let mut view = initial;
    let (mut tenths, mut waited) = (0, Duration::ZERO);
    while let Some(percent) = progress(&view, &since)? {
        if percent / 10 > tenths {
            tenths = percent / 10;
            on_progress(tenths * 10)?;
        }
        let interval = (waited / 10).clamp(INTERVAL_MIN, INTERVAL_MAX);
        tokio::time::sleep(interval).await;
        waited += interval;
        view = fetch_volume(client, &view.id).await?;
    }
    Ok(view)
}

/// Returns the percent complete of the job that started at `since`, or `None` once it is done.
fn progress(view: &VolumeView, since: &str) -> Result<Option<u8>> {
    let job = view.job.as_ref().filter(|job| job.since == since).ok_or_else(|| {
        anyhow!("another job has started on {}; the result of this job is unknown", view.name)
    })?;
    match job.state {
        JobStateView::Going | JobStateView::Cancelled => Ok(Some(job.percent)),
        JobStateView::Done => Ok(None),
        JobStateView::Failed => bail!("{}", job.error.as_deref().unwrap_or("the job failed")),
    }
}

/// Fetches the current state of the volume from any scheduler that responds.
pub async fn fetch_volume(client: &Client, volume: &str) -> Result<VolumeView> {
    let response = retry_unavailable(None, async || client.volume(volume).await).await;
    with_host_reasons(response).context("cannot get the job's progress")
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;
    use serde_json::json;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(subcommand)]
        verb: Verb,
    }

    fn parse(line: &str) -> Option<Verb> {
        let words = std::iter::once("volume").chain(line.split_whitespace());
        Line::try_parse_from(words).ok().map(|line| line.verb)
    }

    #[test]
    fn restore_requires_either_snapshot_or_backup() {
        let request_for = |line: &str| match parse(line) {
            Some(Verb::Restore { source, .. }) => volume_request(source.job().unwrap()),
            Some(_) | None => None,
        };
        let text = str::to_owned;
        let revert = VolumeJobRequest::Revert { snapshot: text("before") };
        assert_eq!(request_for("restore data --snapshot before"), Some(revert));
        let restore = VolumeJobRequest::Restore { store: text("vault"), backup: text("data/a") };
        assert_eq!(request_for("restore data --from vault data/a"), Some(restore));
        for line in [
            "restore data",
            "restore data data/a",
            "restore data --snapshot before --dry-run",
            "restore data --snapshot before --from vault data/a",
            "restore data --snapshot before data/a",
        ] {
            assert_eq!(request_for(line), None, "{line}");
        }
    }

    #[test]
    fn volume_job_commands_reject_missing_required_arguments() {
        assert!(parse("snapshot data").is_some());
        assert!(parse("snapshot data before --drop --detach").is_some());
        assert!(parse("snapshot data --drop").is_none());
        assert!(parse("backup data").is_none());
        assert!(parse("drop-backup data --from vault data/a").is_some());
        assert!(parse("drop-backup data --from vault").is_none());
        assert!(parse("move data --to ssd-2").is_some());
    }

    fn volume(job: serde_json::Value) -> VolumeView {
        let view = json!({
            "id": "volume-1", "name": "data", "cell": "c", "endpoint": "default", "created": "",
            "modified": "", "created_at_ms": 1, "labels": {}, "store": "default", "place": "",
            "size_bytes": 1, "state": "ready", "users": [], "job": job,
        });
        serde_json::from_value(view).unwrap()
    }

    #[tokio::test]
    async fn wait_returns_error_of_failed_job() {
        let unreachable_client = Client::new(&["http://127.0.0.1:1".to_owned()], None).unwrap();
        let ended = async |state: &str| {
            let view = volume(json!({
                "kind": "back-up", "since": "then", "percent": 100, "state": state,
                "error": "the store is full",
            }));
            wait(&unreachable_client, view, |_| Ok(())).await.map_err(|error| error.to_string())
        };
        assert_eq!(ended("failed").await.unwrap_err(), "the store is full");
        assert!(ended("done").await.is_ok());
    }

    #[test]
    fn progress_query_fails_if_volume_has_started_another_job() {
        let job = json!({"kind": "move", "since": "then", "percent": 40, "state": "going"});
        let view = volume(job);
        assert_eq!(progress(&view, "then").unwrap(), Some(40));
        assert!(progress(&view, "before").is_err());
    }
}
