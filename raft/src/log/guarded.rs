//! A file system layer that guards against raft-engine's truncation of its log.
//!
//! raft-engine truncates unreadable data at the end of its newest file. That is correct after a
//! power cut, because the last batch may be torn and was never acknowledged. It would also truncate
//! batches that were synced and damaged later, and lose entries that this replica has acknowledged.
//!
//! Guarantees: data that is known to be synced is never truncated. Opening the log fails instead, and
//! the files stay unchanged. After the first failed sync nothing more is written, because the
//! disk's contents are unknown. raft-engine sees success, and [`Guarded::ended`] reports the
//! failure. Data is synced before the next process reads it, and a file's header is synced before
//! its first batch starts.

use std::fs;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use berth_wire::planted::{self, Bug};
use raft_engine::env::{FileSystem, Handle, Permission, WriteExt};

use super::write_marker::{MarkerSecret, WriteMarker};

pub(super) struct Guarded<F: FileSystem> {
    files: Arc<F>,
    state: Arc<GuardState>,
}

/// State shared by all log files that were opened through one [`Guarded`] file system.
struct GuardState {
    directory: PathBuf,
    secret: MarkerSecret,
    /// Number of write batches known to have been synced before the log was opened. The true number
    /// may be higher.
    synced: u64,
    /// Whether raft-engine has finished reading its files at startup. Any existing file that it
    /// opens after that is an old log file being reused.
    is_recovered: AtomicBool,
    ended: AtomicBool,
    observations: Mutex<GuardObservations>,
}

/// Details that file operations record for later error messages: the first sync failure, any damage
/// found, and the file read last.
#[derive(Default)]
struct GuardObservations {
    failure: Option<io::Error>,
    damage: Option<String>,
    last_read: Option<Arc<Path>>,
}

impl<F: FileSystem> Guarded<F> {
    pub(super) fn new(
        files: Arc<F>,
        directory: PathBuf,
        secret: MarkerSecret,
        synced: u64,
    ) -> Self {
        let (is_recovered, ended) = (AtomicBool::new(false), AtomicBool::new(false));
        let state = GuardState {
            directory,
            secret,
            synced,
            is_recovered,
            ended,
            observations: Mutex::default(),
        };
        Self { files, state: Arc::new(state) }
    }

    /// Records that raft-engine has finished reading its files at startup.
    pub(super) fn finish_recovery(&self) {
        self.state.is_recovered.store(true, Ordering::Release);
    }

    /// Returns whether a sync failed or the log was explicitly closed for writes.
    pub(super) fn ended(&self) -> bool {
        self.state.ended.load(Ordering::Acquire)
    }

    /// Closes the log for writes. Later writes report success to raft-engine but do nothing.
    pub(super) fn end(&self) {
        self.state.ended.store(true, Ordering::Release);
    }

    /// Takes the error of the first failed sync.
    pub(super) fn take_failure(&self) -> Option<io::Error> {
        self.state.observations().failure.take()
    }

    /// Takes the description of the damage found during recovery, such as a refused truncation.
    pub(super) fn take_damage(&self) -> Option<String> {
        self.state.observations().damage.take()
    }

    /// Returns the path of the most recently read file.
    pub(super) fn last_read(&self) -> Option<Arc<Path>> {
        self.state.observations().last_read.clone()
    }

    fn guard(&self, path: &Path, file: F::Handle) -> GuardedFile<F> {
        GuardedFile {
            file: Arc::new(file),
            path: path.into(),
            files: self.files.clone(),
            state: self.state.clone(),
        }
    }
}

impl GuardState {
    fn observations(&self) -> MutexGuard<'_, GuardObservations> {
        self.observations.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs `write`, or returns `skipped` if the log is closed for writes.
    fn write<T>(&self, skipped: T, write: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        if self.ended.load(Ordering::Acquire) { Ok(skipped) } else { write() }
    }
}

impl<F: FileSystem> FileSystem for Guarded<F> {
    type Handle = GuardedFile<F>;
    type Reader = GuardedReader<F>;
    type Writer = GuardedWriter<F>;

    fn create<P: AsRef<Path>>(&self, path: P) -> io::Result<Self::Handle> {
        let path = path.as_ref();
        if self.ended() {
            return Err(io::Error::other("the log is closed"));
        }
        Ok(self.guard(path, self.files.create(path)?))
    }

    fn open<P: AsRef<Path>>(&self, path: P, permission: Permission) -> io::Result<Self::Handle> {
        let path = path.as_ref();
        let file = self.guard(path, self.files.open(path, permission)?);
        file.check_header()?;
        // During recovery at startup, sync any data that an earlier process left only in the page
        // cache. In that phase raft-engine opens only the newest append file and the newest rewrite
        // file for writing, and it has already locked the directory against other processes.
        if permission == Permission::ReadWrite && !self.state.is_recovered.load(Ordering::Acquire) {
            file.rewrite_if_unsynced()?;
        }
        Ok(file)
    }

    fn delete<P: AsRef<Path>>(&self, path: P) -> io::Result<()> {
        self.state.write((), || self.files.delete(path))
    }

    fn rename<P: AsRef<Path>>(&self, from: P, to: P) -> io::Result<()> {
        self.state.write((), || self.files.rename(from, to))
    }

    fn new_reader(&self, handle: Arc<Self::Handle>) -> io::Result<Self::Reader> {
        let reader = self.files.new_reader(handle.file.clone())?;
        Ok(GuardedReader { reader, path: handle.path.clone(), state: handle.state.clone() })
    }

    fn new_writer(&self, handle: Arc<Self::Handle>) -> io::Result<Self::Writer> {
        let writer = self.files.new_writer(handle.file.clone())?;
        Ok(GuardedWriter { writer, handle })
    }
}

pub(super) struct GuardedFile<F: FileSystem> {
    file: Arc<F::Handle>,
    path: Arc<Path>,
    files: Arc<F>,
    state: Arc<GuardState>,
}

impl<F: FileSystem> Handle for GuardedFile<F> {
    /// Refuses to truncate data that is known to have been synced. raft-engine calls this method
    /// only during recovery at startup. In normal operation it truncates through the file's writer.
    fn truncate(&self, offset: usize) -> io::Result<()> {
        if let Some(damage) = self.damage_after(offset)? {
            return Err(self.refuse(damage));
        }
        self.file.truncate(offset)
    }

    fn file_size(&self) -> io::Result<usize> {
        self.file.file_size()
    }

    fn sync(&self) -> io::Result<()> {
        let synced = self.state.write((), || self.file.sync());
        if let Err(failure) = synced {
            self.state.ended.store(true, Ordering::Release);
            self.state.observations().failure.get_or_insert(failure);
        }
        Ok(())
    }
}

/// Length in bytes of the magic string that starts a log file. The version follows and, since
/// version 2, the batch alignment. Both are 8-byte big-endian integers.
const MAGIC_LENGTH: usize = 53;

impl<F: FileSystem> GuardedFile<F> {
    /// Rejects a file header with a nonzero alignment, which berth never writes. No checksum covers
    /// that field, and raft-engine would allocate that much memory.
    fn check_header(&self) -> io::Result<()> {
        let mut header = Vec::with_capacity(MAGIC_LENGTH + 16);
        let reader = self.files.new_reader(self.file.clone())?;
        reader.take(MAGIC_LENGTH as u64 + 16).read_to_end(&mut header)?;
        let number = |at: usize| header.get(at..)?.first_chunk().copied().map(u64::from_be_bytes);
        if number(MAGIC_LENGTH) != Some(2)
            || number(MAGIC_LENGTH + 8).is_none_or(|alignment| alignment == 0)
        {
            return Ok(());
        }
        let damage = format!("the header of {} cannot be read", self.path.display());
        Err(self.refuse(damage))
    }

    /// Rewrites and syncs a file whose data may exist only in the page cache.
    ///
    /// That happens if a process dies between a write and its sync. It also happens if a sync
    /// fails, because the kernel then marks the pages clean and later syncs succeed without writing
    /// them. Without the rewrite, the replica would read the data, acknowledge it to peers, and
    /// then lose it in a power cut.
    fn rewrite_if_unsynced(&self) -> io::Result<()> {
        let bytes = self.read(&self.file)?;
        let newest = WriteMarker::newest(&bytes, self.state.secret);
        let synced = self.is_append_file() && (1..=self.state.synced).contains(&newest);
        if synced || planted::is(Bug::FsyncBelieved) {
            return Ok(());
        }
        self.files.new_writer(self.file.clone())?.write_all(&bytes)?;
        self.file.sync()
    }

    /// Returns whether a write to this log file must be its header, which raft-engine will not
    /// sync. That is the case for an append file during recovery at startup, when raft-engine
    /// writes only the header of a file that is new or has a torn header. It does sync the headers
    /// that it writes later.
    fn is_writing_header(&self) -> bool {
        self.is_append_file() && !self.state.is_recovered.load(Ordering::Acquire)
    }

    /// Returns whether this is an append file (`.raftlog`) rather than a rewrite file.
    fn is_append_file(&self) -> bool {
        self.path.extension().is_some_and(|extension| extension == "raftlog")
    }

    fn refuse(&self, damage: String) -> io::Error {
        self.state.observations().damage.get_or_insert(damage);
        io::Error::new(io::ErrorKind::InvalidData, "damaged")
    }

    /// Describes the damage if there is evidence that this file's bytes from `offset` on, which
    /// raft-engine wants to truncate, had been synced. raft-engine's rewrite files offer no such
    /// evidence, because they are not synced after every batch. Data lost from them is detected
    /// later, as missing log entries.
    fn damage_after(&self, offset: usize) -> io::Result<Option<String>> {
        if !self.is_append_file() {
            return Ok(None);
        }
        let bytes = self.read(&self.file)?;
        let (retained, truncated) = bytes.split_at(offset.min(bytes.len()));
        let secret = self.state.secret;
        let mut readable = WriteMarker::newest(retained, secret);
        if readable == 0 {
            readable = self.newest_batch_in_other_files()?;
        }
        let started = WriteMarker::newest(truncated, secret);
        // Normally the newest batch found in the truncated bytes may be a torn write. It counts as
        // synced if the unreadable part is the file's header, which is synced before the first
        // batch, or if a next file exists, which is created only after this file is fully synced.
        let is_fully_synced = offset == 0 || self.next_path().is_some_and(|next| next.exists());
        let proven_synced = if is_fully_synced { started } else { started.saturating_sub(1) };
        let synced = self.state.synced.max(proven_synced);
        Ok((synced > readable).then(|| {
            let path = self.path.display();
            format!(
                "{path} cannot be read from byte {offset} on, although writes {} to {synced} were \
                 synced",
                readable + 1
            )
        }))
    }

    /// Returns the path of the next append file, which may not exist.
    fn next_path(&self) -> Option<PathBuf> {
        let number: u64 = self.path.file_stem()?.to_str()?.parse().ok()?;
        Some(self.path.with_file_name(format!("{:016}.raftlog", number + 1)))
    }

    /// Returns the highest write batch number found in the other log files, for use when this file
    /// has no complete batch. Old files that await reuse hold only lower numbers, so they need not
    /// be excluded.
    fn newest_batch_in_other_files(&self) -> io::Result<u64> {
        let mut newest = 0;
        for entry in fs::read_dir(&self.state.directory)? {
            let path = entry?.path();
            let is_log_file =
                |extension: &std::ffi::OsStr| extension == "raftlog" || extension == "rewrite";
            if path != *self.path && path.extension().is_some_and(is_log_file) {
                let file = Arc::new(self.files.open(&path, Permission::ReadOnly)?);
                newest = newest.max(WriteMarker::newest(&self.read(&file)?, self.state.secret));
            }
        }
        Ok(newest)
    }

    fn read(&self, file: &Arc<F::Handle>) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        self.files.new_reader(file.clone())?.read_to_end(&mut bytes)?;
        Ok(bytes)
    }
}

pub(super) struct GuardedReader<F: FileSystem> {
    reader: F::Reader,
    path: Arc<Path>,
    state: Arc<GuardState>,
}

impl<F: FileSystem> Read for GuardedReader<F> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        self.state.observations().last_read = Some(self.path.clone());
        self.reader.read(bytes)
    }
}

impl<F: FileSystem> Seek for GuardedReader<F> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.reader.seek(to)
    }
}

pub(super) struct GuardedWriter<F: FileSystem> {
    writer: F::Writer,
    handle: Arc<GuardedFile<F>>,
}

impl<F: FileSystem> Write for GuardedWriter<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.handle.state.write(bytes.len(), || {
            let written = self.writer.write(bytes)?;
            if self.handle.is_writing_header() {
                self.handle.file.sync()?;
            }
            Ok(written)
        })
    }

    fn flush(&mut self) -> io::Result<()> {
        self.writer.flush()
    }
}

impl<F: FileSystem> Seek for GuardedWriter<F> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.writer.seek(to)
    }
}

impl<F: FileSystem> WriteExt for GuardedWriter<F> {
    fn truncate(&mut self, offset: usize) -> io::Result<()> {
        self.handle.state.write((), || self.writer.truncate(offset))
    }

    fn allocate(&mut self, offset: usize, size: usize) -> io::Result<()> {
        self.handle.state.write((), || self.writer.allocate(offset, size))
    }
}
