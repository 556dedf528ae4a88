//! Forwards a container's output from a node to a sink, which formats it for one client.

use crate::streams::{StreamChunk, StreamError, StreamReceiver};
use berth_model::guest::StartFailure;
use berth_model::stream::OutputStream;
use bytes::Bytes;

/// Error returned when the client has disconnected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientGone;

/// How forwarding ended: the client left, the node's stream failed, or the output was complete.
pub type Forwarded = Result<Result<(), StreamError>, ClientGone>;

/// The receiver of a process's output.
pub trait OutputSink: Send + Sync {
    /// Takes the next bytes of `stream`, which the process wrote at `time_ns`.
    fn write(
        &mut self,
        stream: OutputStream,
        time_ns: u64,
        data: Bytes,
    ) -> impl Future<Output = Result<(), ClientGone>> + Send;

    /// Reports that an exec's process could not be started.
    fn not_started(
        &mut self,
        failure: &StartFailure,
    ) -> impl Future<Output = Result<(), ClientGone>> + Send {
        self.write(OutputStream::Stderr, 0, format!("{}\r\n", failure.text).into())
    }

    /// Sends anything that is buffered, at the end of the output.
    fn flush(&mut self) -> impl Future<Output = Result<(), ClientGone>> + Send {
        std::future::ready(Ok(()))
    }

    /// Resolves when the client disconnects.
    fn closed(&self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }
}

/// Forwards a node's output to `sink` until the node ends the stream.
pub async fn forward(receiver: &mut StreamReceiver, sink: &mut impl OutputSink) -> Forwarded {
    let forwarded = loop {
        let chunk = tokio::select! {
            chunk = receiver.next() => chunk,
            () = sink.closed() => return Err(ClientGone),
        };
        match chunk {
            Ok(Some(StreamChunk::Output { stream, time_ns, data })) => {
                sink.write(stream, time_ns, data).await?
            }
            Ok(Some(StreamChunk::NotStarted(failure))) => sink.not_started(&failure).await?,
            // Other chunks belong to other stream types, and come only from a misbehaving node.
            Ok(Some(_)) => {}
            Ok(None) => break Ok(()),
            Err(error) => break Err(error),
        }
    };
    // If the stream ended because the container migrated, keep a partial output line buffered: the
    // rest of that line comes from the target host.
    if !matches!(forwarded, Err(StreamError::Moved { .. })) {
        sink.flush().await?;
    }
    Ok(forwarded)
}

/// A sink that keeps the first `limit` bytes of each stream in memory.
#[derive(Debug, Default)]
pub struct Captured {
    pub stdout: Vec<u8>,
    pub stderr: Vec<u8>,
    pub truncated: bool,
    limit: usize,
}

impl Captured {
    pub fn new(limit: usize) -> Self {
        Self { limit, ..Self::default() }
    }
}

impl OutputSink for Captured {
    async fn write(&mut self, stream: OutputStream, _: u64, data: Bytes) -> Result<(), ClientGone> {
        let kept = if stream == OutputStream::Stderr { &mut self.stderr } else { &mut self.stdout };
        let length = data.len().min(self.limit - kept.len());
        kept.extend_from_slice(&data[..length]);
        self.truncated |= length < data.len();
        Ok(())
    }
}
