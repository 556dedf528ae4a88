//! Streams the progress of a long operation to its client, line by line.
//!
//! Guarantees: an error before the first line becomes the HTTP status, and a later error becomes a
//! line. The operation is cancelled when the client disconnects.

use crate::answer::{self, Answer, BodySender};
use crate::error::DockerError;
use berth_api_operations::audit::LateOutcome;
use berth_docker_notation::image::transfer;
use bytes::Bytes;
use serde_json::Value;
use tokio::sync::watch;

/// Progress lines to send, and whether more will follow.
pub struct ProgressLines {
    pub lines: Vec<Value>,
    pub more: bool,
}

impl ProgressLines {
    pub fn more(lines: Vec<Value>) -> ProgressLines {
        ProgressLines { lines, more: true }
    }

    pub fn last(lines: Vec<Value>) -> ProgressLines {
        ProgressLines { lines, more: false }
    }
}

/// A long operation that produces progress lines.
pub trait ProgressSource: Send + 'static {
    /// Returns the next progress lines for the client.
    fn next_lines(&mut self) -> impl Future<Output = Result<ProgressLines, DockerError>> + Send;
}

/// Returns a streamed response once the first progress lines are available.
pub async fn stream_progress(mut source: impl ProgressSource) -> Result<Answer, DockerError> {
    let first = source.next_lines().await?;
    let (mut answer, sender) = answer::stream("application/json");
    let (outcome, succeeded) = watch::channel(None);
    answer.extensions_mut().insert(LateOutcome(succeeded));
    tokio::spawn(async move {
        let mut next = first;
        loop {
            if !next.more {
                outcome
                    .send_replace(Some(next.lines.iter().all(|line| line.get("error").is_none())));
            }
            if !send(&sender, &next).await || !next.more {
                return;
            }
            let result = tokio::select! {
                result = source.next_lines() => result,
                () = sender.closed() => return,
            };

            next = result.unwrap_or_else(|error| {
                ProgressLines::last(vec![transfer::error_line(&error.message)])
            });
        }
    });
    Ok(answer)
}

/// Sends progress lines. Returns false if the client has disconnected.
async fn send(sender: &BodySender, lines: &ProgressLines) -> bool {
    for line in &lines.lines {
        if sender.send(Ok(Bytes::from(format!("{line}\r\n")))).await.is_err() {
            return false;
        }
    }
    true
}
