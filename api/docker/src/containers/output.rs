//! Formats a container's output for a Docker client: selects the streams, adds frames, and
//! optionally adds timestamps.

use crate::answer::BodySender;
use berth_api_operations::containers::output::{ClientGone, OutputSink};
use berth_api_operations::streams::StreamError;
use berth_docker_notation::container::exec;
use berth_docker_notation::container::frame::{self, Channel, LineFrames, LineTimes};
use berth_docker_notation::time;
use berth_model::guest::StartFailure;
use berth_model::stream::OutputStream;
use bytes::Bytes;
use std::io;

/// The output that a client requested, and its format.
#[derive(Clone, Debug, Default)]
pub struct OutputOptions {
    pub stdout: bool,
    pub stderr: bool,
    /// Whether to omit Docker's stream frames, as for terminal output.
    pub raw: bool,
    pub timestamps: bool,
    /// The log driver's attributes, which precede each line.
    pub details: Option<String>,
    /// Whether to send one frame per line, as for logs, instead of one frame per write.
    pub by_line: bool,
    /// Output written before this time, in nanoseconds since 1970, is omitted.
    pub since_ns: Option<u64>,
    pub until_ns: Option<u64>,
}

/// Writes output for one client.
pub struct Output {
    output_options: OutputOptions,
    stdout: LineState,
    stderr: LineState,
    sender: BodySender,
}

/// Per-line timestamp and framing state of one output stream, stdout or stderr.
struct LineState {
    times: LineTimes,
    frames: LineFrames,
}

impl LineState {
    fn new(channel: Channel) -> Self {
        Self { times: LineTimes::default(), frames: LineFrames::new(channel) }
    }
}

impl Output {
    pub fn new(output_options: OutputOptions, sender: BodySender) -> Self {
        let (stdout, stderr) = (LineState::new(Channel::Stdout), LineState::new(Channel::Stderr));
        Self { output_options, stdout, stderr, sender }
    }
}

impl OutputSink for Output {
    async fn closed(&self) {
        self.sender.closed().await;
    }

    async fn not_started(&mut self, failure: &StartFailure) -> Result<(), ClientGone> {
        let text = format!("{}\r\n", exec::not_started(failure));
        self.write(OutputStream::Stdout, 0, text.into()).await
    }

    async fn write(
        &mut self,
        stream: OutputStream,
        time_ns: u64,
        data: Bytes,
    ) -> Result<(), ClientGone> {
        let (is_selected, lines) = match stream {
            OutputStream::Stdout => (self.output_options.stdout, &mut self.stdout),
            OutputStream::Stderr => (self.output_options.stderr, &mut self.stderr),
        };
        let early = self.output_options.since_ns.is_some_and(|since| time_ns < since);
        let late = self.output_options.until_ns.is_some_and(|until| time_ns > until);
        if !is_selected || early || late {
            return Ok(());
        }
        let at = || time::show_ns(time_ns);
        let prefix = match (self.output_options.timestamps, &self.output_options.details) {
            (false, details) => details.clone(),
            (true, None) => Some(at()),
            (true, Some(details)) => Some(format!("{} {details}", at())),
        };
        let data = match prefix {
            Some(text) => lines.times.stamp(&text, &data).into(),
            None => data,
        };
        let bytes = match (self.output_options.raw, self.output_options.by_line) {
            (true, _) => data,
            (false, true) => lines.frames.push(&data).into(),
            (false, false) => frame::frames(stream.into(), &data).into(),
        };
        self.send(bytes).await
    }

    /// Sends buffered lines that have no trailing newline.
    async fn flush(&mut self) -> Result<(), ClientGone> {
        for lines in [self.stdout.frames.flush(), self.stderr.frames.flush()] {
            self.send(lines.into()).await?;
        }
        Ok(())
    }
}

impl Output {
    async fn send(&self, bytes: Bytes) -> Result<(), ClientGone> {
        if bytes.is_empty() {
            return Ok(());
        }
        self.sender.send(Ok(bytes)).await.map_err(|_| ClientGone)
    }

    /// Reports to the client that the output was interrupted, then aborts the stream.
    pub async fn fail(self, error: &StreamError) {
        let text = format!("the container's output was interrupted: {error}");
        let notice = if self.output_options.raw {
            format!("\r\nberth: {text}\r\n").into_bytes()
        } else {
            frame::frames(Channel::System, text.as_bytes())
        };
        if self.send(notice.into()).await.is_err() {
            return;
        }
        // The HTTP server discards unwritten data when a response body fails, so wait until the
        // queued output has left the channel before aborting the response.
        match self.sender.reserve_many(self.sender.max_capacity()).await {
            Ok(permits) => drop(permits),
            Err(_) => return,
        }
        tokio::task::yield_now().await;
        if self.sender.send(Err(io::Error::other(text))).await.is_err() {
            tracing::debug!("client disconnected before it received an error");
        }
    }
}
