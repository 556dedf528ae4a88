//! Writes and syncs the log outside the Raft loop, so that the loop never waits for the disk. The
//! writer runs on its own thread, or step by step in a simulation.
//!
//! Guarantees: jobs run in order, and queued appends share one sync. Messages that depend on a
//! write are sent only after it is on disk. A failed write ends the process: the disk's content is
//! unknown after a failed sync, and a retry would only hide that.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, SyncSender, channel, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;

use berth_metrics::raft::RaftMetrics;
use raft::eraftpb::Entry;

use super::{Durable, LogError, LogStore};
use crate::clock;
use crate::message::PeerMessage;
use crate::options::ReplicaId;
use crate::outbox::Outbox;
use crate::snapshots::Snapshots;

/// Queued appends are merged into one write until it reaches this many bytes.
const GROUP_BYTES: usize = 8 << 20;

/// Callback that ends the process with a message. Tests substitute a callback that does not exit.
pub(crate) type Fatal = Arc<dyn Fn(&str) + Send + Sync>;

/// Callback that notifies the Raft loop that the raft-rs `Ready` with the given number, and all
/// earlier `Ready`s, are on disk.
pub(crate) type Persisted = Box<dyn Fn(u64) + Send>;

/// The entries, state and messages of one raft-rs `Ready`.
pub(crate) struct Append {
    pub(crate) number: u64,
    pub(crate) entries: Vec<Entry>,
    /// The Raft state to write, or `None` if no disk write is needed. With `None`, the job only
    /// delays its Raft messages until earlier writes have finished.
    pub(crate) state: Option<Durable>,
    pub(crate) messages: Vec<(ReplicaId, PeerMessage)>,
}

/// A job for the Raft log writer.
enum WriteJob {
    Append(Append),
    Compact(Durable),
    Reset(Durable, Vec<Entry>, SyncSender<()>),
    Stop,
}

/// The Raft loop's handle to the log writer.
pub(crate) struct LogWriter {
    work: Sender<WriteJob>,
    abandoned: Arc<AtomicBool>,
    mode: WriterMode,
}

/// Selects whether the log is written by a dedicated thread or step by step by the caller, as in a
/// simulation.
enum WriterMode {
    Thread(Option<JoinHandle<()>>),
    Shared(Arc<Mutex<WriteWorker>>),
}

/// The Raft log to write to, and the components to notify after each write.
pub(crate) struct WriterContext {
    pub(crate) log: Arc<dyn LogStore>,
    pub(crate) snapshots: Snapshots,
    pub(crate) outbox: Outbox,
    pub(crate) persisted: Persisted,
    pub(crate) metrics: RaftMetrics,
}

impl LogWriter {
    /// Starts the writer on its own thread.
    pub(crate) fn start(context: WriterContext, fatal: Fatal) -> std::io::Result<Self> {
        let (work, abandoned, mut worker) = WriteWorker::new(context);
        let thread = std::thread::Builder::new().name("raft-log".into()).spawn(move || {
            let outcome = catch_unwind(AssertUnwindSafe(|| worker.run()));
            match outcome {
                Ok(Ok(())) => {}
                Ok(Err(error)) => fatal(&format!(
                    "cannot write the raft log; the process is exiting so that no unsynced write \
                     is acknowledged: {}",
                    error_chain(&error)
                )),
                Err(_) => fatal(
                    "cannot sync the raft log; the process is exiting so that no unsynced write \
                     is acknowledged",
                ),
            }
        })?;
        Ok(Self { work, abandoned, mode: WriterMode::Thread(Some(thread)) })
    }

    /// Creates a writer without a thread. The owner of the [`WriteWorker`] performs the writes.
    pub(crate) fn without_thread(context: WriterContext) -> (Self, Arc<Mutex<WriteWorker>>) {
        let (work, abandoned, worker) = WriteWorker::new(context);
        let worker = Arc::new(Mutex::new(worker));
        (Self { work, abandoned, mode: WriterMode::Shared(worker.clone()) }, worker)
    }

    pub(crate) fn append(&self, append: Append) {
        self.send(WriteJob::Append(append));
    }

    pub(crate) fn compact(&self, state: Durable) {
        self.send(WriteJob::Compact(state));
    }

    /// Replaces the log after a snapshot was installed. Blocks, because raft-rs must not continue
    /// before the change is on disk. Returns `false` if the writer failed, which ends the process.
    pub(crate) fn reset(&self, state: Durable, entries: Vec<Entry>) -> bool {
        let (done, wait) = sync_channel(1);
        self.send(WriteJob::Reset(state, entries, done));
        if let WriterMode::Shared(worker) = &self.mode {
            let mut worker = worker.lock().unwrap_or_else(PoisonError::into_inner);
            while let Ok(true) = worker.step() {}
            return wait.try_recv().is_ok();
        }
        wait.recv().is_ok()
    }

    /// Discards all queued jobs without writing them.
    pub(crate) fn abandon(&self) {
        self.abandoned.store(true, Ordering::Release);
    }

    /// Finishes the queued jobs and joins the thread.
    pub(crate) fn stop(&mut self) {
        self.send(WriteJob::Stop);
        match &mut self.mode {
            // Ignore the result of the join: the writer thread catches its own panics.
            WriterMode::Thread(thread) => drop(thread.take().map(JoinHandle::join)),
            WriterMode::Shared(_) => {}
        }
    }

    /// Queues a job. Send errors are ignored: they mean that the writer has failed, which ends the
    /// process.
    fn send(&self, work: WriteJob) {
        let _ = self.work.send(work);
    }
}

/// The worker that processes write jobs in order.
pub(crate) struct WriteWorker {
    context: WriterContext,
    abandoned: Arc<AtomicBool>,
    inbox: Receiver<WriteJob>,
    /// A job that was dequeued but could not be merged into the previous write.
    next_job: Option<WriteJob>,
}

impl WriteWorker {
    fn new(context: WriterContext) -> (Sender<WriteJob>, Arc<AtomicBool>, Self) {
        let (work, inbox) = channel();
        let abandoned = Arc::new(AtomicBool::new(false));
        let worker = Self { context, abandoned: abandoned.clone(), inbox, next_job: None };
        (work, abandoned, worker)
    }

    fn run(&mut self) -> Result<(), LogError> {
        loop {
            let work = match self.next_job.take() {
                Some(work) => work,
                None => match self.inbox.recv() {
                    Ok(work) => work,
                    Err(_) => return Ok(()),
                },
            };
            if !self.write(work)? {
                return Ok(());
            }
        }
    }

    /// Performs the next job, merging queued appends. Returns `false` if no job is queued or the
    /// writer has stopped.
    pub(crate) fn step(&mut self) -> Result<bool, LogError> {
        let Some(work) = self.next_job.take().or_else(|| self.inbox.try_recv().ok()) else {
            return Ok(false);
        };
        self.write(work)
    }

    /// Returns whether a job is queued.
    pub(crate) fn has_pending_job(&mut self) -> bool {
        if self.next_job.is_none() {
            self.next_job = self.inbox.try_recv().ok();
        }
        self.next_job.is_some()
    }

    /// Performs a job. Returns `false` if the writer must stop.
    fn write(&mut self, work: WriteJob) -> Result<bool, LogError> {
        if self.abandoned.load(Ordering::Acquire) {
            return Ok(false);
        }
        let WriterContext { log, snapshots, metrics, .. } = &self.context;
        match work {
            WriteJob::Append(first) => self.next_job = self.append(first)?,
            WriteJob::Compact(state) => {
                log.compact(&state)?;
                // Older snapshots can be removed only after the on-disk state stops referring to
                // them.
                snapshots.remove_older(&state);
                metrics.log_bytes.set(log.used_bytes() as i64);
            }
            WriteJob::Reset(state, entries, done) => {
                log.reset(&state)?;
                if !entries.is_empty() {
                    log.append(&entries, &state)?;
                }
                snapshots.remove_older(&state);
                // Ignore a send error: the Raft loop that waits for this reset may have exited.
                let _ = done.send(());
            }
            WriteJob::Stop => return Ok(false),
        }
        Ok(true)
    }

    /// Writes `first` and the queued appends after it with one sync. Returns the first job that
    /// could not be merged.
    fn append(&self, first: Append) -> Result<Option<WriteJob>, LogError> {
        let Append { mut number, mut entries, mut state, mut messages } = first;
        let mut bytes = bytes_of(&entries);
        let mut next_job = None;
        while bytes < GROUP_BYTES {
            match self.inbox.try_recv() {
                Ok(WriteJob::Append(next)) if follows(&entries, &next.entries) => {
                    bytes += bytes_of(&next.entries);
                    number = next.number;
                    entries.extend(next.entries);
                    state = next.state.or(state);
                    messages.extend(next.messages);
                }
                Ok(other) => {
                    next_job = Some(other);
                    break;
                }
                // No more jobs to merge: the queue is empty, or the Raft loop has exited. The next
                // `recv` detects an exit.
                Err(_) => break,
            }
        }
        let WriterContext { log, outbox, persisted, metrics, .. } = &self.context;
        if let Some(state) = state {
            let started = clock::now();
            log.append(&entries, &state)?;
            metrics.fsync_seconds.observe(started.elapsed().as_secs_f64());
            metrics.write_entries.observe(entries.len() as f64);
            metrics.log_bytes.set(log.used_bytes() as i64);
        }
        // Report the write to the Raft loop before sending the messages to peers: raft-rs asserts
        // that a candidate's log is on disk when the vote responses arrive.
        persisted(number);
        for (to, message) in messages {
            outbox.send(to, message);
        }
        Ok(next_job)
    }
}

/// Returns whether `next` continues `entries` without overwriting any of them.
fn follows(entries: &[Entry], next: &[Entry]) -> bool {
    match (entries.last(), next.first()) {
        (Some(last), Some(first)) => first.index == last.index + 1,
        (None, _) | (_, None) => true,
    }
}

fn bytes_of(entries: &[Entry]) -> usize {
    entries.iter().map(|entry| entry.data.len()).sum()
}

fn error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        text.push_str(": ");
        text.push_str(&cause.to_string());
        source = cause.source();
    }
    text
}
