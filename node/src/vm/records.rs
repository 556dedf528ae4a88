//! The files that record a run.
//!
//! ```text
//! <run>/<id>/<epoch>/settings.json     what to run; written before anything starts
//! <run>/<id>/<epoch>/started.json      the start time of the process
//! <run>/<id>/<epoch>/migration.json    this host's role in the last migration; written first
//! <run>/<id>/<epoch>/shape.json        the shape of a VM that came from another host
//! <run>/<id>/<epoch>/base              a link to that VM's base disk
//! <run>/<id>/<epoch>/output            the output buffer, if the datastore is another file system
//! <datastore>/containers/<id>/base.squashfs        that disk, if it migrated; until the next run
//! <datastore>/containers/<id>/exit.<epoch>.json    the exit status; written before it is reported
//! ```
//!
//! The run directory disappears when the host reboots, as do the VMs that it describes.
//!
//! Guarantees:
//! - Files appear atomically.
//! - An exit status that must survive a power loss is durable when [`record_exit`] returns.
//! - A file in a newer format is an error.

use super::lifecycle::{RunOutcome, RunOutcomeKind};
use super::migration::MigrationRole;
use crate::output::exit_path;
use crate::vm_settings::{FORMAT, VmSettings, settings_path};
use berth_model::guest::ExitStatus;
use berth_model::handover::VmShape;
use berth_model::{ContainerId, Epoch, Exit, Fact, Timestamp};
use berth_wire::record::{HEADER, Stream};
use serde::{Deserialize, Serialize};
use std::io;
use std::path::{Path, PathBuf};

const STARTED_FILE: &str = "started.json";
const MIGRATION_FILE: &str = "migration.json";
const SHAPE_FILE: &str = "shape.json";
const BASE_LINK: &str = "base";
pub(super) const BASE_FILE: &str = "base.squashfs";

/// A run's exit, as stored in the container's directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedExit {
    pub container: ContainerId,
    pub epoch: Epoch,
    pub started_at: Option<Timestamp>,
    pub verdict: RunOutcome,
}

impl RecordedExit {
    /// Returns the fact with which this exit or start failure is reported to the cell.
    pub fn fact(&self) -> Fact {
        let (container, epoch) = (self.container, self.epoch);
        let (exit, finished_at) = (self.verdict.exit.clone(), self.verdict.finished_at);
        match self.verdict.kind {
            RunOutcomeKind::Exited => Fact::VmExited { container, epoch, exit, finished_at },
            RunOutcomeKind::StartFailed => {
                Fact::VmStartFailed { container, epoch, exit, finished_at }
            }
        }
    }
}

#[derive(Serialize, Deserialize)]
struct Started {
    started_at: Timestamp,
}

/// Reads a run's recorded exit, if there is one.
pub async fn recorded_exit(directory: &Path, epoch: Epoch) -> io::Result<Option<RecordedExit>> {
    let path = exit_path(directory, epoch);
    off_thread(move || FORMAT.read(&path)).await
}

/// Returns the settings of all runs that an earlier node process left in the host's run directory,
/// in any state.
pub async fn saved_settings(run: &Path) -> io::Result<Vec<VmSettings>> {
    let run = run.to_owned();
    off_thread(move || {
        let mut found = Vec::new();
        for container in directories(&run)? {
            for epoch in directories(&container)? {
                let path = settings_path(&epoch);
                match FORMAT.read(&path) {
                    Ok(Some(settings)) => found.push(settings),
                    // No settings file: a node process died before it started this run.
                    Ok(None) => {}
                    Err(error) => {
                        tracing::error!(path = %path.display(), %error,
                            "cannot read a run's settings");
                    }
                }
            }
        }
        Ok(found)
    })
    .await
}

/// Removes run directories that have no settings, and empty container directories. A node leaves them
/// if it dies while it creates or removes a run, and they have no VM. Call it before any run starts.
pub(crate) fn remove_incomplete_runs(run: &Path) -> io::Result<()> {
    let is_container = |path: &PathBuf| {
        let name = path.file_name().and_then(|name| name.to_str());
        name.is_some_and(|name| name.parse::<ContainerId>().is_ok())
    };
    for container in directories(run)?.into_iter().filter(is_container) {
        for epoch in directories(&container)? {
            if !settings_path(&epoch).try_exists()? {
                std::fs::remove_dir_all(epoch)?;
            }
        }
        if directories(&container)?.is_empty() {
            std::fs::remove_dir(container)?;
        }
    }
    Ok(())
}

pub(super) fn save_started(run_directory: &Path, started_at: Timestamp) -> io::Result<()> {
    FORMAT.write(&run_directory.join(STARTED_FILE), &Started { started_at }, false)
}

pub(super) fn started_at(run_directory: &Path) -> Option<Timestamp> {
    let path = run_directory.join(STARTED_FILE);
    let started: Option<Started> = FORMAT.read(&path).unwrap_or_else(|error| {
        tracing::warn!(path = %path.display(), %error, "cannot read the process start time");
        None
    });
    started.map(|started| started.started_at)
}

pub(super) fn save_role(run_directory: &Path, role: &MigrationRole) -> io::Result<()> {
    FORMAT.write(&run_directory.join(MIGRATION_FILE), role, false)
}

pub(super) fn role(run_directory: &Path) -> Option<MigrationRole> {
    let path = run_directory.join(MIGRATION_FILE);
    FORMAT.read(&path).unwrap_or_else(|error| {
        tracing::error!(path = %path.display(), %error, "cannot read a run's migration record");
        None
    })
}

pub(super) fn save_shape(run_directory: &Path, shape: &VmShape) -> io::Result<()> {
    FORMAT.write(&run_directory.join(SHAPE_FILE), shape, false)
}

pub(super) fn shape(run_directory: &Path) -> io::Result<Option<VmShape>> {
    FORMAT.read(&run_directory.join(SHAPE_FILE))
}

pub(super) fn save_base(run_directory: &Path, base: &Path) -> io::Result<()> {
    std::os::unix::fs::symlink(base, run_directory.join(BASE_LINK))
}

/// Returns the path of the base disk that the run's guest has mounted.
pub(crate) fn base(settings: &VmSettings) -> PathBuf {
    let link = settings.run_directory.join(BASE_LINK);
    std::fs::read_link(link).unwrap_or_else(|_| settings.base.clone())
}

/// Removes a base disk that migrated with an earlier run.
pub(super) fn remove_migrated_base(directory: &Path) -> io::Result<()> {
    match std::fs::remove_file(directory.join(BASE_FILE)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Writes a run's exit file. With `durable`, the file is synced before this returns.
pub(super) fn record_exit(directory: &Path, exit: &RecordedExit, durable: bool) -> io::Result<()> {
    FORMAT.write(&exit_path(directory, exit.epoch), exit, durable)
}

/// Returns the process's exit status and exit time from the log's last record, if that is an exit
/// record.
pub(super) fn end_in_log(log: &Path) -> Option<(Exit, Timestamp)> {
    let record = match crate::output::last_record(log) {
        Ok(record) => record?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
        Err(error) => {
            tracing::warn!(log = %log.display(), %error, "cannot read a run's exit status");
            return None;
        }
    };
    if record.stream != Stream::Exit {
        return None;
    }
    let status: ExitStatus = berth_wire::codec::decode(&record.payload, 1024).ok()?;
    Some((exit_of(&status), Timestamp(status.time_ns / 1_000_000)))
}

/// Returns whether the log contains all output that the guest wrote before the exit described by
/// `status`, and the exit record itself.
pub(super) fn is_log_complete(log: &Path, status: &ExitStatus) -> bool {
    let last = (HEADER + berth_wire::codec::encode(status).len()) as u64;
    match std::fs::metadata(log) {
        // A torn and repeated write makes the log longer than expected. In that case, check for the
        // exit record instead of the length.
        Ok(found) if found.len() > status.log_bytes.saturating_add(last) => {
            end_in_log(log).is_some()
        }
        Ok(found) => found.len() == status.log_bytes.saturating_add(last),
        // A deleted log counts as complete, because its contents do not matter any more.
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}

pub(super) fn exit_of(status: &ExitStatus) -> Exit {
    Exit { code: status.code(), oom_killed: status.oom_killed, error: String::new() }
}

/// Removes a run directory, and the container's directory above it if this was its last run.
pub(super) fn clean(run_directory: &Path) -> io::Result<()> {
    // Remove the settings file first. If this node dies partway, the next node process then ignores
    // the directory instead of adopting a run with some of its records missing.
    let _ = std::fs::remove_file(settings_path(run_directory));
    match std::fs::remove_dir_all(run_directory) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        Ok(()) | Err(_) => {}
    }
    if let Some(parent) = run_directory.parent() {
        // This fails harmlessly if the container's directory still holds a run of another epoch.
        let _ = std::fs::remove_dir(parent);
    }
    Ok(())
}

fn directories(path: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    let entries = match std::fs::read_dir(path) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(found),
        Err(error) => return Err(error),
    };
    for entry in entries {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            found.push(entry.path());
        }
    }
    found.sort();
    Ok(found)
}

pub(super) async fn off_thread<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|error| Err(io::Error::other(error)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_model::guest::ExitCause;
    use berth_wire::record::RecordEncoder;

    #[test]
    fn incomplete_runs_are_removed_and_other_directories_are_kept() {
        let root = tempfile::tempdir().unwrap();
        let [empty, incomplete, mixed] = ["a", "b", "c"].map(|digit| digit.repeat(64));
        let path = |relative: &str| root.path().join(relative);
        let [received, old, current] = [(&incomplete, 1), (&mixed, 1), (&mixed, 2)]
            .map(|(container, epoch)| path(&format!("{container}/{epoch}")));
        for directory in [&path(&empty), &received, &old, &current, &path("spares/1")] {
            std::fs::create_dir_all(directory).unwrap();
        }
        std::fs::write(received.join(MIGRATION_FILE), "{}").unwrap();
        // A run directory with unreadable settings must be kept, because its VM may be running.
        std::fs::write(settings_path(&current), "unreadable").unwrap();

        remove_incomplete_runs(root.path()).unwrap();

        assert!(!path(&empty).exists() && !path(&incomplete).exists() && !old.exists());
        assert!(settings_path(&current).exists() && path("spares/1").exists());
    }

    #[test]
    fn log_is_complete_once_exit_record_is_written_even_after_torn_write() {
        let directory = tempfile::tempdir().unwrap();
        let log = directory.path().join("log");
        let (mut records, mut all) = (RecordEncoder::default(), Vec::new());
        records.encode(Stream::Stdout, 1, b"said", &mut all);
        let output_len = all.len();
        let (cause, log_bytes) = (ExitCause::Code(0), output_len as u64);
        let status = ExitStatus { cause, oom_killed: false, time_ns: 2, log_bytes };
        records.encode(Stream::Exit, 2, &berth_wire::codec::encode(&status), &mut all);
        let torn = &all[..output_len + HEADER + 1];
        let check = |written: &[&[u8]], expected| {
            std::fs::write(&log, written.concat()).unwrap();
            assert_eq!(is_log_complete(&log, &status), expected, "{written:?}");
        };
        check(&[&all[..output_len]], false);
        check(&[torn], false);
        check(&[&all], true);
        check(&[torn, &all[..output_len]], false);
        check(&[torn, &all], true);
    }
}

/// Fuzz tests for exit records, which anything with access to the datastore can write.
#[cfg(test)]
mod parsers {
    use super::*;

    #[test]
    fn arbitrary_exit_records_do_not_panic() {
        let exit = Exit { code: 137, oom_killed: true, error: "no \"room\"".to_owned() };
        let content = RecordedExit {
            container: ContainerId::from_bytes([1; 32]),
            epoch: Epoch(3),
            started_at: Some(Timestamp(1)),
            verdict: RunOutcome { kind: RunOutcomeKind::Exited, exit, finished_at: Timestamp(2) },
        };
        let seed = FORMAT.text(&content).unwrap();
        let words = ["null", "-1", "1e999", "[[[[", "{\"\":", "18446744073709551616"];
        let fuzz = berth_fuzz::Fuzz::new([seed]).with_words(&words);
        fuzz.run(|input| FORMAT.parse::<RecordedExit>(input));
    }
}
