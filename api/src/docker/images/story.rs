//! Long work that its client is told of line by line.
//!
//! Promises: trouble before the first line is the answer's status, after it a line of its own; a client
//! that leaves ends the work.

use crate::docker::answer::{self, Answer, BodySender};
use crate::docker::error::DockerError;
use crate::translate::image::transfer;
use bytes::Bytes;
use serde_json::Value;

/// Lines to tell, and whether more will come.
pub struct Lines {
    pub lines: Vec<Value>,
    pub more: bool,
}

impl Lines {
    pub fn more(lines: Vec<Value>) -> Lines {
        Lines { lines, more: true }
    }

    pub fn last(lines: Vec<Value>) -> Lines {
        Lines { lines, more: false }
    }
}

pub trait Story: Send + 'static {
    /// The next lines for the client.
    fn next(&mut self) -> impl Future<Output = Result<Lines, DockerError>> + Send;
}

/// Answers once there is something to tell.
pub async fn tell(mut story: impl Story) -> Result<Answer, DockerError> {
    let first = story.next().await?;
    let (answer, sender) = answer::stream("application/json");
    tokio::spawn(async move {
        let mut next = first;
        while send(&sender, &next).await && next.more {
            let told = tokio::select! {
                told = story.next() => told,
                () = sender.closed() => return,
            };
            next =
                told.unwrap_or_else(|error| Lines::last(vec![transfer::trouble(&error.message)]));
        }
    });
    Ok(answer)
}

/// False if the client is gone.
async fn send(sender: &BodySender, lines: &Lines) -> bool {
    for line in &lines.lines {
        if sender.send(Ok(Bytes::from(format!("{line}\r\n")))).await.is_err() {
            return false;
        }
    }
    true
}
