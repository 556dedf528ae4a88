//! Processes incoming chunks as one byte stream on a dedicated thread.
//!
//! Guarantees:
//! - The sender is throttled to the speed of the worker.
//! - Dropping the handle cancels the work.
//! - An abandoned stream ends with an error and never looks like a shorter stream.

use super::watcher::CancelOnDrop;
use super::{LoadError, LoadObserver};
use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use tokio::sync::{mpsc, oneshot};

/// Maximum number of chunks queued for the worker.
const QUEUE_LENGTH: usize = 4;

/// A running blocking task.
pub struct BlockingTask<T> {
    outcome: oneshot::Receiver<Result<T, LoadError>>,
    _cancelled: CancelOnDrop,
}

impl<T: Send + 'static> BlockingTask<T> {
    /// Runs `work` on a dedicated thread, because it may wait a long time for input and so must not
    /// occupy a thread of tokio's blocking pool.
    pub fn begin(
        work: impl FnOnce(&LoadObserver) -> Result<T, LoadError> + Send + 'static,
    ) -> Result<BlockingTask<T>, LoadError> {
        let cancelled = CancelOnDrop::default();
        let flag: Arc<AtomicBool> = cancelled.flag.clone();
        let (sender, outcome) = oneshot::channel();
        let run = move || {
            // Ignore a failed send: the result's receiver has been dropped if the task was
            // cancelled.
            let _ = sender.send(work(&LoadObserver::without_progress(flag)));
        };
        let spawned = std::thread::Builder::new().name("image-layer".into()).spawn(run);
        spawned.map_err(|source| LoadError::Io { what: "start reading a layer".into(), source })?;
        Ok(BlockingTask { outcome, _cancelled: cancelled })
    }

    pub async fn finish(self) -> Result<T, LoadError> {
        self.outcome.await.unwrap_or_else(|_| {
            let source = io::Error::other("the worker thread panicked");
            Err(LoadError::Io { what: "read a layer".into(), source })
        })
    }
}

/// A blocking task that is fed with bytes from a client or a registry.
pub struct Intake<T> {
    chunks: mpsc::Sender<IntakeChunk>,
    work: BlockingTask<T>,
}

/// A message to the worker thread: a chunk of input, or the end of the input.
enum IntakeChunk {
    Bytes(Vec<u8>),
    End,
}

impl<T: Send + 'static> Intake<T> {
    pub fn begin(
        work: impl FnOnce(IntakeReader, &LoadObserver) -> Result<T, LoadError> + Send + 'static,
    ) -> Result<Intake<T>, LoadError> {
        let (chunks, receiver) = mpsc::channel(QUEUE_LENGTH);
        let feed = IntakeReader { chunks: receiver, chunk: Vec::new(), read: 0, eof: false };
        Ok(Intake { chunks, work: BlockingTask::begin(move |observer| work(feed, observer))? })
    }

    /// Sends a chunk to the worker. Returns the worker's error if it has already exited.
    pub async fn push(self, chunk: Vec<u8>) -> Result<Intake<T>, LoadError> {
        if self.chunks.send(IntakeChunk::Bytes(chunk)).await.is_ok() {
            return Ok(self);
        }
        let error = self.work.finish().await.err();
        Err(error.unwrap_or(LoadError::Cancelled))
    }

    /// Signals the end of the input and waits for the result.
    pub async fn finish(self) -> Result<T, LoadError> {
        // A failed send means that the worker has exited. Its result is returned below.
        let _ = self.chunks.send(IntakeChunk::End).await;
        self.work.finish().await
    }
}

/// The worker's reader for the incoming bytes.
pub struct IntakeReader {
    chunks: mpsc::Receiver<IntakeChunk>,
    chunk: Vec<u8>,
    read: usize,
    eof: bool,
}

impl Read for IntakeReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.read == self.chunk.len() && !self.eof {
            match self.chunks.blocking_recv() {
                Some(IntakeChunk::Bytes(chunk)) => (self.chunk, self.read) = (chunk, 0),
                Some(IntakeChunk::End) => self.eof = true,
                None => return Err(io::Error::other("the sender disconnected")),
            }
        }
        let count = buffer.len().min(self.chunk.len() - self.read);
        buffer[..count].copy_from_slice(&self.chunk[self.read..self.read + count]);
        self.read += count;
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn begin() -> Intake<String> {
        let read = |mut feed: IntakeReader, _: &LoadObserver| {
            let mut text = String::new();
            let read = feed.read_to_string(&mut text);
            read.map_err(|source| LoadError::Io { what: "read".into(), source })?;
            Ok(text)
        };
        Intake::begin(read).unwrap()
    }

    #[actix_rt::test]
    async fn chunks_form_one_stream_and_abandoned_stream_fails() {
        let intake = begin().push(b"one ".to_vec()).await.unwrap();
        let intake = intake.push(Vec::new()).await.unwrap().push(b"two".to_vec()).await.unwrap();
        assert_eq!(intake.finish().await.unwrap(), "one two");
        let Intake { chunks, work } = begin().push(b"half".to_vec()).await.unwrap();
        drop(chunks);
        assert!(work.finish().await.is_err());
    }

    #[actix_rt::test]
    async fn push_to_failed_worker_returns_its_error() {
        let mut intake: Intake<()> = Intake::begin(|_, _| Err(LoadError::NoImage)).unwrap();
        let failure = loop {
            match intake.push(vec![0]).await {
                Ok(again) => intake = again,
                Err(failure) => break failure,
            }
        };
        assert!(matches!(failure, LoadError::NoImage));
    }
}
