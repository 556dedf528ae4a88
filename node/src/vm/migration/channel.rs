//! The channel between a run and the other node of its migration. The run opens it and keeps one
//! end. Streams take the other end on their own thread and connect it to the other node.
//!
//! Guarantees:
//! - Each end is taken once.
//! - Dropping the run's end closes the connection, and the reverse.

use super::MigrationError;
use super::MigrationRole;
use berth_model::ContainerId;
use berth_model::handover::Handover;
use std::sync::Arc;
use tokio::sync::{mpsc, watch};

/// Queue capacity in each direction, in messages.
const MESSAGES: usize = 16;
/// Maximum length of an abort reason from the other node, in characters.
const REASON_MAX: usize = 1000;

/// This node's migration channels that the stream thread has not yet taken to connect them to the
/// other host. Clones share the state.
#[derive(Clone, Debug, Default)]
pub struct MigrationChannels(Arc<watch::Sender<Vec<MigrationChannel>>>);

/// A migration's message channel, waiting for the stream thread to connect it to the other host.
#[derive(Debug)]
pub struct MigrationChannel {
    pub container: ContainerId,
    /// This host's role in the migration.
    pub part: MigrationRole,
    /// The stream thread's end of the channel.
    pub conduit: ChannelEnd,
}

/// One end of a channel.
#[derive(Debug)]
pub struct ChannelEnd {
    pub sender: mpsc::Sender<Handover>,
    pub receiver: mpsc::Receiver<Handover>,
}

impl MigrationChannels {
    pub(super) fn open(&self, container: ContainerId, part: MigrationRole) -> ChannelEnd {
        let [(out, theirs), (into, ours)] = [(); 2].map(|()| mpsc::channel(MESSAGES));
        let stream_end = ChannelEnd { sender: into, receiver: theirs };
        self.0.send_modify(|waiting| {
            waiting.retain(|channel| !channel.conduit.sender.is_closed());
            waiting.push(MigrationChannel { container, part, conduit: stream_end });
        });
        ChannelEnd { sender: out, receiver: ours }
    }

    /// Waits for a channel that satisfies `matches`, and takes it. Cancel safe.
    pub async fn take(&self, matches: impl Fn(&MigrationChannel) -> bool) -> MigrationChannel {
        let mut opened = self.0.subscribe();
        loop {
            let mut taken = None;
            self.0.send_if_modified(|waiting| {
                waiting.retain(|channel| !channel.conduit.sender.is_closed());
                taken = waiting.iter().position(&matches).map(|position| waiting.remove(position));
                false
            });
            if let Some(taken) = taken {
                return taken;
            }
            // The wait cannot fail, because `self` owns the watch channel's sender.
            let _ = opened.changed().await;
        }
    }
}

impl PartialEq for MigrationChannels {
    fn eq(&self, other: &MigrationChannels) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for MigrationChannels {}

impl ChannelEnd {
    pub(super) async fn send(&mut self, message: Handover) -> Result<(), MigrationError> {
        if self.sender.send(message).await.is_ok() {
            return Ok(());
        }
        // The send failed because the channel is closed. Drain the received messages until one
        // yields an error, so that any abort reason from the other host is the error returned.
        loop {
            self.receive().await?;
        }
    }

    /// Receives the next message. An abort by the peer is returned as an error. Cancel safe.
    pub(super) async fn receive(&mut self) -> Result<Handover, MigrationError> {
        match self.receiver.recv().await {
            Some(Handover::GivenUp(reason)) => {
                Err(MigrationError::PeerAborted(reason.chars().take(REASON_MAX).collect()))
            }
            Some(message) => Ok(message),
            None => Err(MigrationError::ConnectionLost),
        }
    }

    pub fn give_up(self, reason: &str) {
        // If the queue is full, the abort message is lost. The other host still notices the abort,
        // because dropping `self` closes the connection.
        let _ = self.sender.try_send(Handover::GivenUp(reason.to_owned()));
    }
}
