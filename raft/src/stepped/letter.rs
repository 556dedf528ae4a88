//! Packets between stepped replicas.

use bytes::Bytes;

use crate::message::{PeerMessage, RaftMessage};

/// A packet between replicas.
#[derive(Clone, Debug)]
pub struct Letter(pub(super) Content);

/// The payload of a packet.
#[derive(Clone, Debug)]
pub(super) enum Content {
    Message(PeerMessage),
    /// On a link of its own in a real cell.
    Snapshot {
        number: u64,
        message: RaftMessage,
        bytes: Bytes,
    },
    SnapshotAnswer {
        number: u64,
        accepted: bool,
    },
}

impl Letter {
    /// Whether it may be lost alone, doubled and overtaken. Others are sent on a link that keeps
    /// their order and breaks when one is lost.
    pub fn may_stray(&self) -> bool {
        matches!(
            &self.0,
            Content::Message(
                PeerMessage::Raft(_)
                    | PeerMessage::Pulse
                    | PeerMessage::Machine { .. }
                    | PeerMessage::OwnHash { .. }
            )
        )
    }

    /// Whether the receiver may begin anew with it.
    pub fn is_snapshot(&self) -> bool {
        matches!(&self.0, Content::Snapshot { .. })
    }

    /// One word for a trace.
    pub fn name(&self) -> &'static str {
        match &self.0 {
            Content::Message(PeerMessage::Pulse) => "pulse",
            Content::Message(PeerMessage::Raft(message)) => message.name(),
            Content::Message(PeerMessage::Propose { .. }) => "propose",
            Content::Message(PeerMessage::Proposed { .. }) => "proposed",
            Content::Message(PeerMessage::StateHash { .. }) => "state-hash",
            Content::Message(PeerMessage::OwnHash { .. }) => "own-hash",
            Content::Message(PeerMessage::Group { .. }) => "group",
            Content::Message(PeerMessage::Granted { .. }) => "granted",
            Content::Message(PeerMessage::Removed { .. }) => "removed",
            Content::Message(PeerMessage::Members(_)) => "members",
            Content::Message(PeerMessage::Machine { .. }) => "machine",
            Content::Snapshot { .. } => "snapshot",
            Content::SnapshotAnswer { .. } => "snapshot-answer",
        }
    }
}
