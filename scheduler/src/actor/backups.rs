//! Writes scheduled backups of this replica's fleet to a directory and removes old backups.
//!
//! Guarantees: a backup gets its final name only when it is complete and synced, and partial files
//! are removed. An error is logged, counted and retried later, and never blocks the replica. The
//! age of the newest known backup is still reported during errors. No backup is written while the
//! cell cannot confirm that this replica's state is current.
//!
//! Does not: decide when a backup is due. `backup::schedule` does that.

use super::clock;
use super::reader::FleetReader;
use crate::backup;
use crate::backup::schedule::{self, BackupFile, BackupOptions};
use berth_metrics::backup::BackupMetrics;
use berth_model::{CellId, Timestamp};
use berth_raft::{Members, ReplicaId};
use berth_scheduler_core::fleet::Fleet;
use berth_wire::mounts::MountRecord;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Interval between checks of whether a backup is due, and between retries of a failed backup. Also
/// the timeout for confirming that this replica's state is up to date.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Tolerated clock skew between replicas, in milliseconds.
const CLOCK_SKEW_MS: u64 = 60_000;

/// Writes backups on schedule until the task is aborted.
pub(super) async fn run(
    options: BackupOptions,
    mount: MountRecord,
    cell: CellId,
    id: ReplicaId,
    members: watch::Receiver<Members>,
    reader: FleetReader,
    metrics: BackupMetrics,
) {
    metrics.interval_seconds.set(i64::try_from(options.every.as_secs()).unwrap_or(i64::MAX));
    let options = Arc::new(options);
    // Timestamp of the newest backup seen so far.
    let mut last = None;
    loop {
        // Back up the fleet only after confirming that it is up to date. A replica may know the
        // leader and still be days behind.
        let fleet = reader.newest(CHECK_INTERVAL).await.is_ok().then(|| reader.fleet());
        let (options, counts) = (Arc::clone(&options), metrics.clone());
        let turn = turn_of(id, &members.borrow());
        let mount = mount.clone();
        let check = move || {
            if let Err(error) = prepare_directory(&options.directory, &mount) {
                report_failure(&options, &counts, &error);
                return last;
            }
            check_backups(&options, cell, turn, fleet.as_deref(), &counts, last, clock::wall())
        };
        let mut check_task = tokio::task::spawn_blocking(check);
        let newest_taken = loop {
            match tokio::time::timeout(CHECK_INTERVAL, &mut check_task).await {
                Ok(newest_taken) => break newest_taken,
                // The backup check is still running. Update the metric for the newest backup's age
                // meanwhile, because a network directory can hang for as long as its server is
                // down.
                Err(_) => report_age(&metrics, last, clock::wall()),
            }
        };
        match newest_taken {
            Ok(newest_taken) => last = newest_taken,
            Err(panic) => tracing::error!(%panic, "the backup task panicked"),
        }
        report_age(&metrics, last, clock::wall());
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Creates the backup directory, unless its file system is not mounted.
fn prepare_directory(directory: &Path, mount: &MountRecord) -> io::Result<()> {
    mount.check_with_fstab(directory)?;
    fs::create_dir_all(directory)?;
    if let Err(error) = mount.update(directory) {
        tracing::warn!(%error, "cannot record the backup directory's mount point");
    }
    Ok(())
}

fn report_failure(options: &BackupOptions, metrics: &BackupMetrics, error: &io::Error) {
    metrics.failed.inc();
    let directory = options.directory.display();
    tracing::error!(%error, %directory, "cannot write the backup; retrying shortly");
}

fn report_age(metrics: &BackupMetrics, newest: Option<Timestamp>, now: Timestamp) {
    let age = |newest: Timestamp| i64::try_from(now.0.saturating_sub(newest.0) / 1000);
    metrics.age_seconds.set(newest.map_or(-1, |newest| age(newest).unwrap_or(i64::MAX)));
    let seconds = newest.map_or(0, |newest| newest.0 / 1000);
    metrics.newest_timestamp_seconds.set(i64::try_from(seconds).unwrap_or(i64::MAX));
}

/// Returns this replica's position among the replicas and the number of replicas, from which the
/// replicas take turns at writing backups.
fn turn_of(id: ReplicaId, members: &Members) -> (usize, usize) {
    let position = members.addresses.keys().position(|member| *member == id);
    (position.unwrap_or(0), members.addresses.len().max(1))
}

/// Writes a backup if one is due, and returns the newest backup's timestamp. Returns `before` if
/// the directory cannot be read.
fn check_backups(
    options: &BackupOptions,
    cell: CellId,
    turn: (usize, usize),
    fleet: Option<&Fleet>,
    metrics: &BackupMetrics,
    before: Option<Timestamp>,
    now: Timestamp,
) -> Option<Timestamp> {
    let directory = options.directory.as_path();
    if let Err(error) = maintain(options, cell, turn, fleet, metrics, now) {
        report_failure(options, metrics, &error);
    }
    list(directory, cell).map_or(before, |backups| newest(&backups, now))
}

/// Writes a backup if one is due, and removes expired backups. If `fleet` is `None`, only lists
/// the backup directory.
fn maintain(
    options: &BackupOptions,
    cell: CellId,
    turn: (usize, usize),
    fleet: Option<&Fleet>,
    metrics: &BackupMetrics,
    now: Timestamp,
) -> io::Result<()> {
    let directory = options.directory.as_path();
    let last = newest(&list(directory, cell)?, now);
    if let Some(fleet) = fleet
        && schedule::is_due(options.every, turn, last, now)
        && let Some(pieces) = backup::write(fleet)
    {
        remove_abandoned_drafts(directory, cell, now)?;
        let name = schedule::name(cell, now, fleet.index());
        let written = write(directory, &name, pieces);
        // Remove expired backups even if the write failed, because they may be filling the disk.
        for name in schedule::expired(options, &list(directory, cell)?, now) {
            if remove(directory, &name, "old") {
                metrics.removed.inc();
            }
        }
        let bytes = written?;
        metrics.written.inc();
        metrics.bytes.set(i64::try_from(bytes).unwrap_or(i64::MAX));
        tracing::info!(name, bytes, index = fleet.index(), "backup written");
    }
    Ok(())
}

/// Returns the newest backup's timestamp, ignoring backups dated in the future by a replica with a
/// fast clock.
fn newest(backups: &[BackupFile], now: Timestamp) -> Option<Timestamp> {
    let taken = backups.iter().map(|backups| backups.taken);
    taken.filter(|taken| taken.0 <= now.0.saturating_add(CLOCK_SKEW_MS)).max()
}

/// Removes the partial backup files that killed replicas left behind.
fn remove_abandoned_drafts(directory: &Path, cell: CellId, now: Timestamp) -> io::Result<()> {
    let names = names(directory)?;
    for name in schedule::abandoned(cell, names.iter().map(String::as_str), now) {
        remove(directory, name, "half-written");
    }
    Ok(())
}

/// Removes a backup file and returns whether this call removed it. Errors are only logged, so that
/// they cannot prevent a new backup.
fn remove(directory: &Path, name: &str, kind: &str) -> bool {
    match fs::remove_file(directory.join(name)) {
        Ok(()) => {
            tracing::info!(name, "{kind} backup removed");
            return true;
        }
        // Another replica removed the file first.
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => tracing::warn!(%error, name, "cannot remove {kind} backup"),
    }
    false
}

fn list(directory: &Path, cell: CellId) -> io::Result<Vec<BackupFile>> {
    Ok(schedule::backup_files(cell, names(directory)?.iter().map(String::as_str)))
}

fn names(directory: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(directory)? {
        names.extend(entry?.file_name().into_string());
    }
    Ok(names)
}

/// Writes a backup file atomically and returns its size in bytes.
fn write(directory: &Path, name: &str, pieces: impl Iterator<Item = Vec<u8>>) -> io::Result<u64> {
    let draft_path = directory.join(schedule::draft(name));
    let write = || {
        let (mut file, mut bytes) = (File::create(&draft_path)?, 0);
        for piece in pieces {
            file.write_all(&piece)?;
            bytes += piece.len() as u64;
        }
        file.sync_all()?;
        fs::rename(&draft_path, directory.join(name))?;
        File::open(directory)?.sync_all()?;
        Ok(bytes)
    };
    let written = write();
    if written.is_err() {
        // Remove the partial file, if any, to free disk space.
        let _ = fs::remove_file(&draft_path);
    }
    written
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_scheduler_core::fleet::testing::Cell;

    const HOUR: u64 = 3_600_000;

    #[test]
    fn scheduled_backups_are_written_and_readable_and_old_files_expire() {
        let directory = tempfile::tempdir().unwrap();
        let options = BackupOptions {
            directory: directory.path().join("backups"),
            every: Duration::from_millis(HOUR),
            keep: 2,
            keep_for: Duration::ZERO,
        };
        let fleet = Cell::shared(1).fleet;
        let cell = fleet.cell().unwrap();
        let metrics = BackupMetrics::register(&berth_metrics::Registry::new()).unwrap();
        prepare_directory(&options.directory, &MountRecord(directory.path().join("mount")))
            .unwrap();
        let at = |hours: u64| {
            let now = Timestamp(1_700_006_400_000 + hours * HOUR);
            maintain(&options, cell, (0, 1), Some(&fleet), &metrics, now).unwrap();
            list(&options.directory, cell).unwrap().len()
        };
        assert_eq!([at(0), at(0), at(1), at(2), at(3)], [1, 1, 2, 2, 2]);
        assert_eq!((metrics.written.get(), metrics.removed.get()), (4, 2));
        for backup in list(&options.directory, cell).unwrap() {
            let file = File::open(options.directory.join(backup.name)).unwrap();
            assert_eq!(backup::read(file).unwrap().fleet.state_hash(), fleet.state_hash());
        }
        assert_eq!(fs::read_dir(&options.directory).unwrap().count(), 2, "no other files remain");

        // A backup from a replica whose clock is two days ahead must not delay new backups.
        let ahead = schedule::name(cell, Timestamp(1_700_006_400_000 + 48 * HOUR), 6);
        fs::write(options.directory.join(&ahead), b"ahead").unwrap();
        let written = metrics.written.get();
        at(4);
        assert_eq!(metrics.written.get(), written + 1);
        fs::remove_file(options.directory.join(&ahead)).unwrap();

        // Create two partial backup files: an old file left by a killed replica, and a recent file
        // that another replica may still be writing.
        let write_partial = |hours: u64, index| {
            let taken = Timestamp(1_700_006_400_000 + hours * HOUR);
            let name = schedule::draft(&schedule::name(cell, taken, index));
            fs::write(options.directory.join(&name), b"half").unwrap();
            options.directory.join(name)
        };
        let (killed, writing) = (write_partial(3, 7), write_partial(5, 8));
        assert_eq!(at(5), 2);
        assert_eq!((killed.exists(), writing.exists()), (false, true));
    }

    #[test]
    fn failed_backup_still_expires_old_files_and_reports_age() {
        let parent = tempfile::tempdir().unwrap();
        let directory = parent.path().join("backups");
        fs::create_dir(&directory).unwrap();
        let options = BackupOptions {
            directory: directory.clone(),
            every: Duration::from_millis(HOUR),
            keep: 1,
            keep_for: Duration::ZERO,
        };
        let fleet = Cell::shared(1).fleet;
        let cell = fleet.cell().unwrap();
        let metrics = BackupMetrics::register(&berth_metrics::Registry::new()).unwrap();
        let at = |hours: u64| Timestamp(1_700_006_400_000 + hours * HOUR);
        for hours in [0, 1] {
            fs::write(directory.join(schedule::name(cell, at(hours), 5)), b"whole").unwrap();
        }
        // Make the next backup fail, by creating a directory at the path of its temporary file.
        let draft = schedule::draft(&schedule::name(cell, at(4), fleet.index()));
        fs::create_dir(directory.join(draft)).unwrap();
        let check =
            |before| check_backups(&options, cell, (0, 1), Some(&fleet), &metrics, before, at(4));
        let newest_taken = check(None);
        assert_eq!((metrics.failed.get(), list(&directory, cell).unwrap().len()), (1, 1));
        report_age(&metrics, newest_taken, at(4));
        assert_eq!(metrics.age_seconds.get(), 3 * 3600);

        // Make the backup directory unreadable by replacing it with a file.
        fs::remove_dir_all(&directory).unwrap();
        fs::write(&directory, b"").unwrap();
        assert_eq!((check(newest_taken), metrics.failed.get()), (newest_taken, 2));
    }
}
