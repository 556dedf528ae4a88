//! Reads one run's output, from a record boundary to the end of the run.

use super::file::{LogFile, blocking};
use super::watch::LogWatch;
use super::{OutputChunk, OutputError, ReadPosition, Readers, log_path};
use berth_model::Epoch;
use berth_model::stream::{OutputFrom, OutputStream};
use berth_wire::record::{Record, RecordReader, Stream};
use std::io;
use std::path::{Path, PathBuf};

/// A reader of one run's output (see the parent module). It can be dropped at any time.
#[derive(Debug)]
pub struct Reader {
    directory: PathBuf,
    epoch: Epoch,
    path: PathBuf,
    file: Option<LogFile>,
    records: RecordReader,
    /// Offset up to which the file has been read.
    position: u64,
    /// Waits for the log to grow. `None` if the reader stops at the current end of the log instead
    /// of following it.
    watch: Option<LogWatch>,
    /// Registered read position of an attached client. The log is not trimmed past it, so the
    /// client misses no output.
    read_position: Option<ReadPosition>,
    /// State shared by the run's attached clients. It signals the end of the run even if the run's
    /// exit file could not be written.
    readers: Readers,
    /// Whether `readers` belongs to the run, and the client must get all output or an error.
    is_attached: bool,
    /// The log is complete and will not grow.
    is_complete: bool,
    finished: bool,
}

impl Reader {
    /// Opens a run's output for reading until the run ends. The run need not have started. Log
    /// trimming does not wait for this reader.
    pub async fn open(
        directory: &Path,
        epoch: Epoch,
        from: OutputFrom,
    ) -> Result<Reader, OutputError> {
        let reader = Reader::attach(directory, epoch, from, &Readers::default()).await?;
        Ok(Reader { is_attached: false, ..reader })
    }

    /// Like [`Reader::open`], but registers with `readers`, so that trimming waits for this reader.
    pub async fn attach(
        directory: &Path,
        epoch: Epoch,
        from: OutputFrom,
        readers: &Readers,
    ) -> Result<Reader, OutputError> {
        let path = log_path(directory, epoch);
        // Register the read position and start watching the directory before opening the log, so
        // that no trim or write in between is missed.
        let (read_position, watch) = (readers.attach(), LogWatch::new(directory).await);
        let file = LogFile::open(path.clone()).await.map_err(io_error(&path))?;
        let offset = match (&file, from) {
            (Some(file), OutputFrom::Now) => file.last_boundary().await.map_err(io_error(&path))?,
            (Some(file), OutputFrom::Start) => {
                file.first_boundary().await.map_err(io_error(&path))?
            }
            (_, OutputFrom::Offset(offset)) => offset,
            (None, _) => 0,
        };
        read_position.advance_to(offset);
        let mut reader = Reader::starting_at(directory, epoch, file, offset, Some(watch));
        (reader.read_position, reader.readers) = (Some(read_position), readers.clone());
        Ok(Reader { is_attached: true, ..reader })
    }

    /// Resumes at a record boundary that an earlier reader reached, and reads until the run ends.
    /// Output that has been trimmed in the meantime is skipped.
    pub async fn open_at(
        directory: &Path,
        epoch: Epoch,
        offset: u64,
        readers: &Readers,
    ) -> Result<Reader, OutputError> {
        let path = log_path(directory, epoch);
        let watch = LogWatch::new(directory).await;
        let file = LogFile::open(path.clone()).await.map_err(io_error(&path))?;
        let mut reader = Reader::starting_at(directory, epoch, file, offset, Some(watch));
        reader.end_with(readers);
        Ok(reader)
    }

    /// Returns the offset of the next record.
    pub fn offset(&self) -> u64 {
        self.records.offset()
    }

    /// Creates a reader at `offset`, which must be a record boundary. It reads to the current end
    /// of the log, or with a `watch` until the run ends.
    pub(super) fn starting_at(
        directory: &Path,
        epoch: Epoch,
        file: Option<LogFile>,
        offset: u64,
        watch: Option<LogWatch>,
    ) -> Reader {
        Reader {
            directory: directory.to_owned(),
            epoch,
            path: log_path(directory, epoch),
            file,
            records: RecordReader::starting_at(offset),
            position: offset,
            watch,
            read_position: None,
            readers: Readers::default(),
            is_attached: false,
            is_complete: false,
            finished: false,
        }
    }

    /// Makes the reader stop at the latest when `readers` reports that the run has ended.
    pub(super) fn end_with(&mut self, readers: &Readers) {
        self.readers = readers.clone();
    }

    /// Returns the next chunk. Returns `None` once the run has ended and all output was returned,
    /// and after an error. Cancel safe.
    pub async fn next(&mut self) -> Option<Result<OutputChunk, OutputError>> {
        while !self.finished {
            let next = if self.is_complete { self.records.last() } else { self.records.next() };
            match next {
                Ok(Some(record)) => {
                    if let Some(read_position) = &self.read_position {
                        read_position.advance_to(self.records.offset());
                    }
                    match piece(record) {
                        Some(piece) => return Some(Ok(piece)),
                        None => self.finished = true,
                    }
                }
                Ok(None) if self.is_complete => {
                    self.finished = true;
                    if self.is_attached && self.readers.is_truncated() {
                        let source = io::Error::other(
                            "the end of the output was not stored; check whether the datastore is full or missing",
                        );
                        return Some(Err(OutputError::Io { path: self.path.clone(), source }));
                    }
                }
                Ok(None) => {
                    if let Err(source) = self.read_or_wait().await {
                        self.finished = true;
                        let path = self.path.clone();
                        return Some(Err(OutputError::Io { path, source }));
                    }
                }
                Err(source) => {
                    let trimmed = self.trimmed_to(source.offset).await;
                    if let Some(first) = trimmed.filter(|_| self.read_position.is_none()) {
                        self.records = RecordReader::starting_at(first);
                        self.position = first;
                        continue;
                    }
                    self.finished = true;
                    let path = self.path.clone();
                    return Some(Err(match trimmed {
                        Some(_) => OutputError::Missed(path),
                        None => OutputError::Damaged { path, source },
                    }));
                }
            }
        }
        None
    }

    /// Returns the offset at which to resume, if the read at `offset` failed because the log was
    /// trimmed past a slow reader.
    async fn trimmed_to(&self, offset: u64) -> Option<u64> {
        let first = self.file.as_ref()?.first_boundary().await.ok()?;
        (first > offset).then_some(first)
    }

    /// Reads more data, waits until more data may be available, or detects that the log is
    /// complete.
    async fn read_or_wait(&mut self) -> io::Result<()> {
        if self.fill().await? {
            return Ok(());
        }
        if self.watch.is_none() {
            // Treat the log as final only if the run has ended. Until then, bytes that look corrupt
            // may be a torn write that is about to be repeated.
            self.is_complete = self.has_run_ended().await?;
            self.finished = !self.is_complete;
            return Ok(());
        }
        if let (Some(file), Some(watch)) = (&self.file, &mut self.watch) {
            watch.watch_file(&self.path).await;
            let removed = file.stat().await?.removed;
            // Check for the run's end before the last read of the log. The exit file is written
            // after the last byte of output, so this order misses no output.
            let over = removed || self.has_run_ended().await?;
            if self.fill().await? {
                return Ok(());
            }
            if over {
                self.is_complete = true;
                return Ok(());
            }
        } else if self.has_run_ended().await? {
            // Read again: the run may have written its log and ended between the read above and the
            // check for its end.
            if !self.fill().await? {
                self.is_complete = true;
            }
            return Ok(());
        }
        if let Some(watch) = &mut self.watch {
            watch.changed().await;
        }
        Ok(())
    }

    /// Reads more of the file into the record parser. Returns whether any bytes were read.
    async fn fill(&mut self) -> io::Result<bool> {
        if self.file.is_none() {
            self.file = LogFile::open(self.path.clone()).await?;
        }
        let Some(file) = &self.file else { return Ok(false) };
        let bytes = file.read(self.position).await?;
        self.position += bytes.len() as u64;
        self.records.push(&bytes);
        Ok(!bytes.is_empty())
    }

    /// Returns whether the run is known to have ended, its exit file exists, or the container VM
    /// was removed. The directory is also missing while its datastore is, so an attached reader ignores that.
    async fn has_run_ended(&self) -> io::Result<bool> {
        if self.readers.has_ended() {
            return Ok(true);
        }
        let (directory, epoch, is_attached) =
            (self.directory.clone(), self.epoch, self.is_attached);
        blocking(move || {
            let ended = crate::output::exit_path(&directory, epoch).try_exists()?;
            Ok(ended || !is_attached && !directory.try_exists()?)
        })
        .await
    }
}

/// Converts a record to an output chunk. Returns `None` for the exit record.
fn piece(record: Record) -> Option<OutputChunk> {
    let stream = match record.stream {
        Stream::Stdout => OutputStream::Stdout,
        Stream::Stderr => OutputStream::Stderr,
        Stream::Exit => return None,
    };
    Some(OutputChunk { stream, time_ns: record.time_ns, data: record.payload })
}

pub(super) fn io_error(path: &Path) -> impl FnOnce(io::Error) -> OutputError {
    let path = path.to_owned();
    move |source| OutputError::Io { path, source }
}
