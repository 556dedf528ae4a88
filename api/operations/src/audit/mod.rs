//! The audit log of one replica: a JSON line for each change, denial, exec, attach and copy.
//!
//! Guarantees: an entry has no body, header or secret. A request whose client disconnects is
//! recorded too. Requests with a 4xx status are logged in separate files, so a flood of them cannot
//! push the entries for changes out of the log through rotation.
//!
//! Does not: replicate entries, or sync each one to disk.

mod files;
mod record;

pub use record::{AuditRecord, LateOutcome};

use berth_model::view::{AuditEntry, NamedAuditEntry};
use files::RotatingFile;
use std::io;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The location and size of an audit log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuditOptions {
    pub directory: PathBuf,
    /// A file is rotated before it would exceed this size.
    pub file_bytes: u64,
    /// The number of audit log files to keep. The limit applies separately to the log of changes
    /// and to the log of denied requests.
    pub files: u32,
}

#[derive(Debug)]
pub struct AuditLog {
    replica: u64,
    changes: Mutex<RotatingFile>,
    denials: Mutex<RotatingFile>,
}

impl AuditLog {
    /// Creates the directory if necessary. Only its owner can read the files.
    pub fn open(options: &AuditOptions, replica: u64) -> io::Result<AuditLog> {
        let open = |name| RotatingFile::open(options, name).map(Mutex::new);
        Ok(AuditLog { replica, changes: open("changes.log")?, denials: open("denials.log")? })
    }

    pub fn replica(&self) -> u64 {
        self.replica
    }

    fn append(&self, entry: &NamedAuditEntry) {
        let is_denial = entry.entry.status.is_some_and(|status| (400..500).contains(&status));
        let mut line = serde_json::to_vec(entry).expect("an entry has only strings and numbers");
        line.push(b'\n');
        if let Err(error) =
            lock(if is_denial { &self.denials } else { &self.changes }).append(&line)
        {
            let entry = String::from_utf8_lossy(line.trim_ascii_end());
            tracing::error!(%error, %entry, "cannot write to the audit log");
        }
    }

    /// Returns the newest `limit` entries that match `predicate`, oldest first, and whether older
    /// matches exist.
    pub fn newest(
        &self,
        limit: usize,
        predicate: impl Fn(&AuditEntry) -> bool,
    ) -> io::Result<(Vec<AuditEntry>, bool)> {
        let (all, more) = self.newest_named(limit, |it| predicate(&it.entry))?;
        Ok((all.into_iter().map(|it| it.entry).collect(), more))
    }

    /// Like [`Self::newest`], with the names of the users.
    pub fn newest_named(
        &self,
        limit: usize,
        predicate: impl Fn(&NamedAuditEntry) -> bool,
    ) -> io::Result<(Vec<NamedAuditEntry>, bool)> {
        let mut all = Vec::new();
        for log in [&self.changes, &self.denials] {
            // Hold the lock only while opening the log's files. An open file stays readable even if
            // a rotation renames or deletes it.
            let files = lock(log).open_all()?;
            all.extend(files::newest(files, limit + 1, &predicate)?);
        }
        all.sort_by_key(|it| it.entry.at_ms);
        let older = all.len().saturating_sub(limit);
        Ok((all.split_off(older), older > 0))
    }
}

fn lock(file: &Mutex<RotatingFile>) -> MutexGuard<'_, RotatingFile> {
    file.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(at_ms: u64, result: &str) -> NamedAuditEntry {
        let status = Some(if result == "ok" { 200 } else { 403 });
        NamedAuditEntry {
            entry: AuditEntry { at_ms, status, result: result.to_owned(), ..AuditEntry::default() },
            user: None,
        }
    }

    fn times(log: &AuditLog, limit: usize, result: &str) -> (Vec<u64>, bool) {
        let (entries, more) = log.newest(limit, |entry| entry.result == result).unwrap();
        (entries.iter().map(|entry| entry.at_ms).collect(), more)
    }

    #[test]
    fn rotation_deletes_old_files_and_denials_do_not_displace_changes() {
        let directory = tempfile::tempdir().unwrap();
        let options =
            AuditOptions { directory: directory.path().join("audit"), file_bytes: 1024, files: 3 };
        let log = AuditLog::open(&options, 1).unwrap();
        (1..=10).for_each(|at| log.append(&entry(at, "ok")));
        (11..=500).for_each(|at| log.append(&entry(at, "denied")));
        assert_eq!(times(&log, 100, "ok"), ((1..=10).collect(), false));
        assert_eq!(times(&log, 3, "denied"), (vec![498, 499, 500], true));
        let (denied, _) = times(&log, 1000, "denied");
        assert!(denied.len() < 30 && denied.windows(2).all(|two| two[0] + 1 == two[1]));
        let files = std::fs::read_dir(&options.directory).unwrap();
        assert!(files.map(Result::unwrap).all(|it| it.metadata().unwrap().len() <= 1024));
        assert!(!options.directory.join("denials.log.3").exists());
    }

    #[test]
    fn torn_line_does_not_corrupt_other_entries() {
        let directory = tempfile::tempdir().unwrap();
        let options =
            AuditOptions { directory: directory.path().into(), file_bytes: 1 << 20, files: 2 };
        AuditLog::open(&options, 1).unwrap().append(&entry(1, "ok"));
        let path = options.directory.join("changes.log");
        let mut bytes = std::fs::read(&path).unwrap();
        bytes.extend(b"{\"at_ms\":2,\xff");
        std::fs::write(&path, bytes).unwrap();
        let log = AuditLog::open(&options, 1).unwrap();
        log.append(&entry(3, "ok"));
        assert_eq!(times(&log, 10, "ok"), (vec![1, 3], false));
    }
}
