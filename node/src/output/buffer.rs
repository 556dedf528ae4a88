//! The local buffer between a VM's output and its log on the datastore.
//!
//! ```text
//!  QEMU ─append─► <run>/<id>/<epoch>/output ─this module─► log.<epoch>
//! ```
//!
//! QEMU writes output in its main loop, so a write to a stalled datastore would stop the whole VM.
//! A run has no buffer if its datastore is on the file system of the run directory.
//!
//! Guarantees:
//! - A byte has the same offset in both files, so the length of the log shows where to resume.
//! - Output leaves the buffer only after it has been synced to the log.
//!
//! Does not: bound the buffer. The guest's log credit does.

use super::file::blocking;
use super::watch::LogWatch;
use berth_node_hypervisor::LaunchPlan;
use rustix::fs::{FallocateFlags, SeekFrom, fallocate, seek};
use rustix::io::Errno;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, watch};

const FILE: &str = "output";
/// Maximum number of bytes per write to the log.
const CHUNK: u64 = 1 << 20;
/// The log is synced, and the buffer's space is freed, once this many bytes have been copied.
const RELEASE_MIN: u64 = 256 << 10;
const RETRY: Duration = Duration::from_secs(1);

/// The buffer of one run. If the run has none, its methods do nothing.
#[derive(Clone, Debug)]
pub(crate) struct OutputBuffer {
    path: PathBuf,
    log: PathBuf,
    /// Waiting for this lock takes no thread, however long the datastore stalls.
    copier: Arc<Mutex<Copier>>,
    /// The offset below which the buffer is free.
    released: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct Copier {
    log: Option<File>,
    /// The offset up to which the log has the output. `None` until the log has been opened.
    copied: Option<u64>,
    /// The offset from which the output is copied again after an error.
    synced: u64,
}

impl OutputBuffer {
    pub fn of(plan: &LaunchPlan) -> OutputBuffer {
        OutputBuffer::between(&plan.run_directory, plan.log.clone())
    }

    fn between(run_directory: &Path, log: PathBuf) -> OutputBuffer {
        let (copier, released) = Default::default();
        OutputBuffer { path: run_directory.join(FILE), log, copier, released }
    }

    /// Creates the buffer if the run needs one. Returns the plan with the file that the VM must append to.
    pub async fn create(mut plan: LaunchPlan) -> io::Result<LaunchPlan> {
        blocking(move || {
            let device = |path: &Path| fs::metadata(path).map(|it| it.dev());
            if device(plan.log.parent().unwrap_or(&plan.log))? != device(&plan.run_directory)? {
                File::options().append(true).create(true).open(&plan.log)?;
                plan.log = plan.run_directory.join(FILE);
                File::create(&plan.log)?;
            }
            Ok(plan)
        })
        .await
    }

    /// Returns the buffer's file, if the run has one.
    pub fn path(&self) -> Option<&Path> {
        self.path.exists().then_some(&self.path)
    }

    /// Returns the space that the buffer takes.
    pub fn bytes(&self) -> u64 {
        fs::metadata(&self.path).map_or(0, |it| it.blocks() * 512)
    }

    pub fn released(&self) -> watch::Receiver<u64> {
        self.released.subscribe()
    }

    /// Makes the empty buffer of a migration's target continue at the end of the log.
    pub async fn skip_to_end_of_log(&self) -> io::Result<()> {
        let (Some(path), log) = (self.path().map(Path::to_owned), self.log.clone()) else {
            return Ok(());
        };
        blocking(move || {
            File::options().write(true).open(path)?.set_len(File::open(log)?.metadata()?.len())
        })
        .await
    }

    /// Finds the start of the output that an earlier node process or a migration has left.
    pub fn find_released(&self) -> io::Result<()> {
        let file = File::open(&self.path)?;
        let start = match seek(&file, SeekFrom::Data(0)) {
            Err(Errno::NXIO) => file.metadata()?.len(),
            start => start?,
        };
        self.released.send_modify(|released| *released = start.max(*released));
        Ok(())
    }

    /// Keeps the log and the buffer's existing output unchanged while the result exists.
    pub async fn hold(&self) -> impl Sized {
        self.copier.lock().await
    }

    /// Returns once all buffered output has been synced to the log.
    pub async fn flush(&self) -> io::Result<()> {
        self.copy(true).await
    }

    /// Whether the log is known to have all output.
    pub fn is_empty(&self) -> bool {
        fs::metadata(&self.path)
            .ok()
            .is_none_or(|buffer| self.copier.try_lock().is_ok_and(|it| it.synced >= buffer.len()))
    }

    /// Retries until the log of a run that has ended has all output, or has been deleted.
    pub async fn finish(&self) {
        while let Err(error) = self.flush().await {
            // A datastore that is not mounted also lacks the directory of all containers.
            let containers = self.log.ancestors().nth(2).map(Path::to_owned).unwrap_or_default();
            if error.kind() == io::ErrorKind::NotFound
                && blocking(move || containers.try_exists()).await.unwrap_or(false)
            {
                return tracing::warn!(log = %self.log.display(), "dropped buffered output, because its log was deleted or moved");
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    /// Copies the output as it arrives, and retries after errors. Never returns.
    pub async fn follow(self) {
        let mut watch = LogWatch::default();
        watch.watch_file(&self.path).await;
        let mut is_failing = false;
        loop {
            let result = self.copy(false).await;
            if let (Err(error), false) = (&result, is_failing) {
                tracing::warn!(log = %self.log.display(), %error, "cannot store output; buffering it");
            }
            is_failing = result.is_err();
            if is_failing { tokio::time::sleep(RETRY).await } else { watch.changed().await }
        }
    }

    /// A flush opens the log again, to repair an end that was silently lost, as after an eviction.
    async fn copy(&self, is_flush: bool) -> io::Result<()> {
        if self.path().is_none() {
            return Ok(());
        }
        let (this, mut copier) = (self.clone(), self.copier.clone().lock_owned().await);
        blocking(move || {
            copier.log.take_if(|_| is_flush);
            let result = copier.copy(&this, is_flush);
            if result.is_err() {
                copier.copied = copier.copied.map(|_| copier.synced);
            }
            result
        })
        .await
    }
}

impl Copier {
    /// Continues until the log has caught up, even if the run directory is removed meanwhile.
    fn copy(&mut self, files: &OutputBuffer, is_flush: bool) -> io::Result<()> {
        let buffer = File::options().read(true).write(true).open(&files.path)?;
        let log = match self.log.take() {
            Some(log) => log,
            None => self.open(&files.log)?,
        };
        let mut copied = self.copied.unwrap_or_default();
        let mut end = buffer.metadata()?.len();
        loop {
            while copied < end {
                let mut bytes = vec![0; CHUNK.min(end - copied) as usize];
                buffer.read_exact_at(&mut bytes, copied)?;
                log.write_all_at(&bytes, copied)?;
                copied += bytes.len() as u64;
            }
            let releases = end >= *files.released.borrow() + RELEASE_MIN;
            if releases || is_flush && end > self.synced {
                log.sync_data()?;
                self.synced = end;
            }
            if releases {
                let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
                if let Err(error) = fallocate(&buffer, hole, 0, end) {
                    tracing::warn!(path = %files.path.display(), %error, "cannot free buffered output");
                }
                files.released.send_replace(end);
            }
            end = buffer.metadata()?.len();
            if copied >= end {
                (self.log, self.copied) = (Some(log), Some(copied));
                return Ok(());
            }
        }
    }

    fn open(&mut self, path: &Path) -> io::Result<File> {
        let log = File::options().write(true).open(path)?;
        let length = log.metadata()?.len();
        self.synced = self.copied.map_or(length, |_| self.synced.min(length));
        self.copied = Some(self.copied.map_or(length, |copied| copied.min(length)));
        Ok(log)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write as _;

    struct Files(tempfile::TempDir);

    impl Files {
        fn new(log: &[u8]) -> Files {
            let files = Files(tempfile::tempdir().unwrap());
            fs::write(files.buffer().path, "").unwrap();
            fs::write(files.buffer().log, log).unwrap();
            files
        }

        /// The buffer, as a new node process sees it.
        fn buffer(&self) -> OutputBuffer {
            OutputBuffer::between(self.0.path(), self.0.path().join("log.1"))
        }

        fn print(&self, bytes: &[u8]) {
            File::options()
                .append(true)
                .open(self.buffer().path)
                .unwrap()
                .write_all(bytes)
                .unwrap();
        }

        fn log(&self) -> Vec<u8> {
            fs::read(self.buffer().log).unwrap()
        }
    }

    #[tokio::test]
    async fn stored_output_is_freed_and_a_new_node_resumes_after_it() {
        let (files, first) = (Files::new(b""), vec![7; 3 * CHUNK as usize + 5]);
        files.print(&first);
        let buffer = files.buffer();
        buffer.flush().await.unwrap();
        assert_eq!(*buffer.released().borrow(), first.len() as u64);
        assert!(buffer.bytes() < RELEASE_MIN, "{}", buffer.bytes());
        files.print(b"more");
        let adopted = files.buffer();
        adopted.find_released().unwrap();
        assert!(*adopted.released().borrow() >= 3 * CHUNK);
        files.buffer().flush().await.unwrap();
        assert!(files.log() == [&first[..], b"more"].concat());
    }

    #[tokio::test]
    async fn unsynced_output_is_written_again_after_an_error_or_a_silent_loss() {
        let files = Files::new(b"");
        let buffer = files.buffer();
        files.print(b"one two");
        buffer.copy(false).await.unwrap();
        assert!(!buffer.is_empty());
        fs::remove_file(&buffer.log).unwrap();
        buffer.flush().await.unwrap_err();
        fs::write(&buffer.log, b"\0\0\0 two").unwrap();
        buffer.flush().await.unwrap();
        assert_eq!(files.log(), b"one two");
        fs::write(&buffer.log, b"one").unwrap();
        buffer.flush().await.unwrap();
        assert_eq!(files.log(), b"one two");
    }

    #[tokio::test]
    async fn target_of_a_migration_appends_after_the_output_of_the_source() {
        let files = Files::new(b"source");
        files.buffer().skip_to_end_of_log().await.unwrap();
        files.print(b" target");
        files.buffer().flush().await.unwrap();
        assert_eq!(files.log(), b"source target");
    }
}
