//! Packets between stepped replicas.

use bytes::Bytes;

use crate::message::{PeerMessage, RaftMessage};

/// A packet between replicas.
#[derive(Clone, Debug)]
pub struct SteppedPacket(pub(super) PacketContent);

/// The payload of a packet.
#[derive(Clone, Debug)]
pub(super) enum PacketContent {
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

impl SteppedPacket {
    /// Whether it may be lost alone, doubled and overtaken. Others are sent on a link that keeps
    /// their order and breaks when one is lost.
    pub fn may_stray(&self) -> bool {
        matches!(
            &self.0,
            PacketContent::Message(
                PeerMessage::Raft(_)
                    | PeerMessage::Pulse
                    | PeerMessage::Machine { .. }
                    | PeerMessage::OwnHash { .. }
            )
        )
    }

    /// Whether the receiver may begin anew with it.
    pub fn is_snapshot(&self) -> bool {
        matches!(&self.0, PacketContent::Snapshot { .. })
    }

    /// One word for a trace.
    pub fn name(&self) -> &'static str {
        match &self.0 {
            PacketContent::Message(PeerMessage::Pulse) => "pulse",
            PacketContent::Message(PeerMessage::Raft(message)) => message.name(),
            PacketContent::Message(PeerMessage::Propose { .. }) => "propose",
            PacketContent::Message(PeerMessage::Proposed { .. }) => "proposed",
            PacketContent::Message(PeerMessage::StateHash { .. }) => "state-hash",
            PacketContent::Message(PeerMessage::OwnHash { .. }) => "own-hash",
            PacketContent::Message(PeerMessage::Group { .. }) => "group",
            PacketContent::Message(PeerMessage::Granted { .. }) => "granted",
            PacketContent::Message(PeerMessage::Removed { .. }) => "removed",
            PacketContent::Message(PeerMessage::Members(_)) => "members",
            PacketContent::Message(PeerMessage::Machine { .. }) => "machine",
            PacketContent::Snapshot { .. } => "snapshot",
            PacketContent::SnapshotAnswer { .. } => "snapshot-answer",
        }
    }
}
