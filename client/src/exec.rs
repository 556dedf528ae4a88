//! Commands in a running container VM: single requests, and sessions over a WebSocket.
//!
//! A command is never repeated, and a session does not reconnect.

use crate::containers::container_path;
use crate::events::STREAM_IDLE_TIMEOUT;
use crate::response::read;
use crate::view::{
    ExecOptions, ExecResultView, TERMINAL_STDERR, TERMINAL_STDOUT, TerminalControl, TerminalEnd,
    TerminalRequest,
};
use crate::{Client, ClientError, RequestKind};
use futures_util::stream::{SplitSink, SplitStream};
use futures_util::{SinkExt as _, StreamExt as _};
use reqwest::{Method, StatusCode, Upgraded};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::client::generate_key;
use tokio_tungstenite::tungstenite::protocol::Role;

/// Size of the messages that carry stdin. The API accepts up to 1 MiB.
const INPUT_MESSAGE_MAX: usize = 32 << 10;

/// The sending half of a terminal session.
pub struct TerminalSender(SplitSink<WebSocketStream<Upgraded>, Message>);

/// The receiving half of a terminal session. Poll it while sending, because it answers the
/// scheduler's pings, and because a process stops reading when its output is not read.
pub struct TerminalReceiver(SplitStream<WebSocketStream<Upgraded>>);

/// A message from the process of a terminal session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TerminalOutput {
    Stdout(Vec<u8>),
    Stderr(Vec<u8>),
    /// The exit code, which is the last message.
    Exit(i32),
}

impl Client {
    /// Runs a command and returns its output. The result has no exit code if the process still runs
    /// after `wait_seconds`, which is at most 300 and defaults to 300.
    pub async fn exec(
        &self,
        container: &str,
        request: &ExecOptions,
        wait_seconds: Option<u64>,
    ) -> Result<ExecResultView, ClientError> {
        let (kind, path) =
            (RequestKind::Unrepeatable(Method::POST), container_path(container, "/exec"));
        let wait = wait_seconds.map(|seconds| ("wait", seconds.to_string()));
        let response =
            self.send(kind, &path, |builder| builder.query(wait.as_slice()).json(request)).await?;
        read(response).await
    }

    /// Starts a command with streamed input and output. Both halves return
    /// [`ClientError::StreamEnded`] if the connection is lost.
    pub async fn open_terminal(
        &self,
        container: &str,
        request: &TerminalRequest,
    ) -> Result<(TerminalSender, TerminalReceiver), ClientError> {
        // The handshake is safe to retry, because only the first message starts the process.
        let response = self
            .send(RequestKind::Read, &container_path(container, "/terminal"), |builder| {
                builder
                    .header("connection", "upgrade")
                    .header("upgrade", "websocket")
                    .header("sec-websocket-version", "13")
                    .header("sec-websocket-key", generate_key())
            })
            .await?;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            let body = "expected a WebSocket; check that proxies forward upgrades".to_owned();
            return Err(ClientError::Status { status: response.status().as_u16(), body });
        }
        let connection = response.upgrade().await.map_err(ClientError::Answer)?;
        let socket = WebSocketStream::from_raw_socket(connection, Role::Client, None).await;
        let (sink, stream) = socket.split();
        let mut sender = TerminalSender(sink);
        sender.send_json(request).await?;
        Ok((sender, TerminalReceiver(stream)))
    }
}

impl TerminalSender {
    /// Writes to the process's stdin.
    pub async fn write(&mut self, input: &[u8]) -> Result<(), ClientError> {
        for chunk in input.chunks(INPUT_MESSAGE_MAX) {
            self.send(Message::binary(chunk.to_vec())).await?;
        }
        Ok(())
    }

    /// Closes the process's stdin. Has no effect on a terminal.
    pub async fn close_stdin(&mut self) -> Result<(), ClientError> {
        self.send_json(&TerminalControl::Eof).await
    }

    pub async fn resize(&mut self, rows: u16, columns: u16) -> Result<(), ClientError> {
        self.send_json(&TerminalControl::Resize { rows, columns }).await
    }

    async fn send_json(&mut self, value: &impl serde::Serialize) -> Result<(), ClientError> {
        let text = serde_json::to_string(value).map_err(ClientError::Content)?;
        self.send(Message::text(text)).await
    }

    async fn send(&mut self, message: Message) -> Result<(), ClientError> {
        self.0.send(message).await.map_err(|_| ClientError::StreamEnded)
    }
}

impl TerminalReceiver {
    /// Waits for the next output, or for the exit code.
    pub async fn receive(&mut self) -> Result<TerminalOutput, ClientError> {
        loop {
            let next = tokio::time::timeout(STREAM_IDLE_TIMEOUT, self.0.next()).await;
            let Ok(Some(Ok(message))) = next else { return Err(ClientError::StreamEnded) };
            if let Some(output) = parse_message(message)? {
                return Ok(output);
            }
        }
    }
}

/// Returns `None` for control frames, and for streams that a later version adds.
fn parse_message(message: Message) -> Result<Option<TerminalOutput>, ClientError> {
    match message {
        Message::Binary(bytes) => Ok(match bytes.split_first() {
            Some((&TERMINAL_STDOUT, data)) => Some(TerminalOutput::Stdout(data.to_vec())),
            Some((&TERMINAL_STDERR, data)) => Some(TerminalOutput::Stderr(data.to_vec())),
            Some(_) | None => None,
        }),
        Message::Text(text) => {
            let end = serde_json::from_str::<TerminalEnd>(text.as_str());
            match end.map_err(ClientError::Content)? {
                TerminalEnd::Exit { exit_code } => Ok(Some(TerminalOutput::Exit(exit_code))),
                TerminalEnd::Error { problem } => Err(ClientError::Problem(problem)),
            }
        }
        Message::Close(_) => Err(ClientError::StreamEnded),
        Message::Ping(_) | Message::Pong(_) | Message::Frame(_) => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terminal_messages_are_split_into_streams_and_exit_code() {
        let binary = |bytes: &[u8]| parse_message(Message::binary(bytes.to_vec())).unwrap();
        assert_eq!(binary(b"\x01a"), Some(TerminalOutput::Stdout(b"a".to_vec())));
        assert_eq!(binary(b"\x02b"), Some(TerminalOutput::Stderr(b"b".to_vec())));
        assert_eq!((binary(b"\x09c"), binary(b"")), (None, None));
        let exit = parse_message(Message::text(r#"{"type":"exit","exit_code":7}"#));
        assert_eq!(exit.unwrap(), Some(TerminalOutput::Exit(7)));
        assert!(matches!(parse_message(Message::Close(None)), Err(ClientError::StreamEnded)));
    }
}
