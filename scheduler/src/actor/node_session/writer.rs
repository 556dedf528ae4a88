//! Writes a session's messages to its node.
//!
//! Guarantees: queued messages keep their order. The answer to a heartbeat overtakes them, also in the
//! middle of an update of the tables. Such an update is copied only a few messages at a time.

use berth_model::session::FromScheduler;
use berth_scheduler_core::directory::TableUpdate;
use berth_wire::frame::FrameBatch;
use berth_wire::link::LinkSender;
use std::time::Duration;
use tokio::sync::{mpsc, watch};

/// Timeout for one write to the node's socket.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);
/// A write takes no further message once it has this many bytes.
const WRITE_BYTES: usize = 32 << 10;

pub(super) enum Outgoing {
    Message(FromScheduler),
    Tables(TableUpdate),
}

pub(super) struct Writer {
    queue: mpsc::Receiver<Outgoing>,
    /// The sequence number of the node's last heartbeat.
    heard: watch::Receiver<u64>,
    unfinished: Option<Outgoing>,
}

impl Writer {
    pub fn new(queue: mpsc::Receiver<Outgoing>, heard: watch::Receiver<u64>) -> Writer {
        Writer { queue, heard, unfinished: None }
    }

    /// Closes the link once the session drops the queue. Returns early if the node stops reading.
    pub async fn run(mut self, mut sender: LinkSender) {
        while let Some(batch) = self.next_batch().await {
            match tokio::time::timeout(SEND_TIMEOUT, sender.send_batch(&batch)).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => return tracing::debug!(%error, "cannot send a message to a node"),
                Err(_) => return,
            }
        }
        if let Ok(Err(error)) = tokio::time::timeout(SEND_TIMEOUT, sender.close()).await {
            tracing::debug!(%error, "link to a node did not close cleanly");
        }
    }

    async fn next_batch(&mut self) -> Option<FrameBatch> {
        let mut is_heard = false;
        if self.unfinished.is_none() {
            tokio::select! {
                biased;
                Ok(()) = self.heard.changed() => is_heard = true,
                next = self.queue.recv() => self.unfinished = Some(next?),
            }
        }
        let mut batch = FrameBatch::default();
        if is_heard || self.heard.has_changed().unwrap_or(false) {
            batch.push(&FromScheduler::Heard { sequence: *self.heard.borrow_and_update() });
        }
        while batch.size() < WRITE_BYTES
            && let Some(next) = self.unfinished.take().or_else(|| self.queue.try_recv().ok())
        {
            match next {
                Outgoing::Message(message) => batch.push(&message),
                Outgoing::Tables(mut update) => {
                    batch.push_with(|buffer| update.write_next(buffer));
                    self.unfinished = (!update.is_empty()).then_some(Outgoing::Tables(update));
                }
            }
        }
        Some(batch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_wire::codec;
    use berth_wire::frame::FrameDecoder;

    async fn next_write(writer: &mut Writer) -> Option<Vec<FromScheduler>> {
        let mut frames = FrameDecoder::new(usize::MAX);
        frames.push(writer.next_batch().await?.as_bytes());
        let frames = std::iter::from_fn(|| frames.next().unwrap());
        Some(frames.map(|bytes| codec::decode(&bytes, usize::MAX).unwrap()).collect())
    }

    #[actix_rt::test]
    async fn answer_to_a_heartbeat_overtakes_queued_messages() {
        let ((outbox, queue), heard) = (mpsc::channel(4), watch::Sender::new(0));
        let mut writer = Writer::new(queue, heard.subscribe());
        let large = |text: &str| FromScheduler::Refused { reason: text.repeat(WRITE_BYTES) };
        for text in ["a", "b", "c"] {
            assert!(outbox.try_send(Outgoing::Message(large(text))).is_ok());
        }
        assert_eq!(next_write(&mut writer).await.unwrap(), [large("a")]);
        heard.send_replace(7);
        let answer = FromScheduler::Heard { sequence: 7 };
        assert_eq!(next_write(&mut writer).await.unwrap(), [answer, large("b")]);
        drop((outbox, heard));
        assert_eq!(next_write(&mut writer).await.unwrap(), [large("c")]);
        assert_eq!(next_write(&mut writer).await, None);
    }
}
