//! Reads the output of all runs of a container VM, oldest first.

use super::file::{LogFile, blocking};
use super::lines::Lines;
use super::reader::{Reader, io_error};
use super::trim::runs;
use super::watch::LogWatch;
use super::{OutputChunk, OutputError, Readers, log_path};
use berth_model::{Epoch, Timestamp};
use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Number of bytes at the end of a log that are first searched for the last N lines. This window
/// doubles until it contains that many lines.
const WINDOW: u64 = 1 << 20;
/// Maximum number of partial lines at the start of a byte range that begins in the middle of a log:
/// one each for stdout and stderr.
const PARTIAL_LINES_MAX: u64 = 2;

/// Selects the output to read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogsRequest {
    /// Epoch of the last run to include.
    pub epoch: Epoch,
    /// Wait for more output until the run `epoch` ends.
    pub follow: bool,
    pub since: Option<Timestamp>,
    pub until: Option<Timestamp>,
    /// Limits the output to this number of lines from the end.
    pub tail: Option<u64>,
}

#[derive(Debug)]
pub struct Logs {
    request: LogsRequest,
    /// A reader for each run whose log is still to be read, with the filter that skips lines before
    /// the requested tail.
    runs: VecDeque<(Reader, Lines)>,
    finished: bool,
}

impl Logs {
    pub async fn open(directory: &Path, request: LogsRequest) -> Result<Logs, OutputError> {
        let mut epochs = epochs(directory, request.epoch).await?;
        if request.follow && request.epoch > Epoch(0) && epochs.last() != Some(&request.epoch) {
            // The client follows a run that has no log yet because it is about to start. Include
            // that run anyway.
            epochs.push(request.epoch);
        }
        let mut runs = VecDeque::new();
        let mut wanted = request.tail;
        // Go from the newest run to the oldest, because the newest alone may contain the requested
        // number of last lines.
        for epoch in epochs.into_iter().rev() {
            let follows = request.follow && epoch == request.epoch;
            let watch = if follows { Some(LogWatch::new(directory).await) } else { None };
            if wanted == Some(0) && watch.is_none() {
                break;
            }
            let path = log_path(directory, epoch);
            let file = LogFile::open(path.clone()).await.map_err(io_error(&path))?;
            let (offset, skip, lines) = match (&file, wanted) {
                (Some(file), Some(wanted)) => {
                    last_lines(directory, epoch, file, wanted).await.map_err(io_error(&path))?
                }
                (Some(file), None) => (file.first_boundary().await.map_err(io_error(&path))?, 0, 0),
                (None, _) => (0, 0, 0),
            };
            wanted = wanted.map(|wanted| wanted.saturating_sub(lines));
            let reader = Reader::starting_at(directory, epoch, file, offset, watch);
            runs.push_front((reader, Lines::skipping(skip)));
        }
        Ok(Logs { request, runs, finished: false })
    }

    /// Opens only the request's last run, at an offset that [`Logs::offset`] returned.
    pub async fn open_at(
        directory: &Path,
        request: LogsRequest,
        offset: u64,
    ) -> Result<Logs, OutputError> {
        let reader = Reader::open_at(directory, request.epoch, offset, &Readers::default()).await?;
        Ok(Logs { request, runs: [(reader, Lines::default())].into(), finished: false })
    }

    /// Returns the read offset in the last run's log, for use with [`Logs::open_at`]. `None` while
    /// earlier runs remain or lines are still being skipped.
    pub fn offset(&self) -> Option<u64> {
        let (reader, lines) = self.runs.front().filter(|_| self.runs.len() == 1)?;
        (!lines.skips()).then(|| reader.offset())
    }

    /// If the request follows the log, also stops following once `readers` reports that the last
    /// run has ended.
    pub fn end_with(&mut self, readers: &Readers) {
        if let Some((last, _)) = self.runs.back_mut().filter(|_| self.request.follow) {
            last.end_with(readers);
        }
    }

    /// Returns the next chunk. Returns `None` after all requested output, and after an error.
    pub async fn next(&mut self) -> Option<Result<OutputChunk, OutputError>> {
        while !self.finished {
            let Some((reader, lines)) = self.runs.front_mut() else { break };
            let next = match time_left(&self.request) {
                Some(left) => match tokio::time::timeout(left, reader.next()).await {
                    Ok(next) => next,
                    Err(_) => break,
                },
                None => reader.next().await,
            };
            match next {
                None => drop(self.runs.pop_front()),
                Some(Err(error)) => {
                    self.finished = true;
                    return Some(Err(error));
                }
                Some(Ok(chunk)) => {
                    let at = Timestamp(chunk.time_ns / 1_000_000);
                    if self.request.until.is_some_and(|until| at > until) {
                        break;
                    }
                    let kept = lines.keep(chunk);
                    if let Some(chunk) = kept
                        && self.request.since.is_none_or(|since| at >= since)
                    {
                        return Some(Ok(chunk));
                    }
                }
            }
        }
        self.finished = true;
        None
    }
}

/// Returns the time left until the request's `until` timestamp. `None` if the request has no such
/// timestamp or does not follow the log.
fn time_left(request: &LogsRequest) -> Option<Duration> {
    let until = request.until.filter(|_| request.follow)?;
    Some(Duration::from_millis(until.0.saturating_sub(berth_node_base::clock::now().0)))
}

/// Locates the last `wanted` lines of a log. Returns the offset at which to start, the number of
/// lines to skip from there, and the number of lines that follow (at most `wanted`).
async fn last_lines(
    directory: &Path,
    epoch: Epoch,
    file: &LogFile,
    wanted: u64,
) -> std::io::Result<(u64, u64, u64)> {
    let length = file.stat().await?.length;
    let first = file.first_boundary().await?;
    let mut window = WINDOW;
    loop {
        let offset = match length.saturating_sub(window) {
            start if start <= first => first,
            start => file.next_boundary(start).await?,
        };
        let mut reader = Reader::starting_at(directory, epoch, Some(file.clone()), offset, None);
        let mut lines = Lines::default();
        // Stop counting lines at a corrupt record. The error is reported later, when the log is
        // read for the client.
        while let Some(Ok(chunk)) = reader.next().await {
            lines.keep(chunk);
        }
        let line_count = lines.started();
        if offset == first {
            return Ok((first, line_count.saturating_sub(wanted), line_count.min(wanted)));
        }
        if line_count >= wanted.saturating_add(PARTIAL_LINES_MAX) {
            return Ok((offset, line_count - wanted, wanted));
        }
        window = window.saturating_mul(2);
    }
}

/// Returns the epochs of the runs that have a log, up to `last`, oldest first.
async fn epochs(directory: &Path, last: Epoch) -> Result<Vec<Epoch>, OutputError> {
    let path: PathBuf = directory.to_owned();
    blocking(move || runs(&path, last)).await.map_err(io_error(directory))
}
