//! Packets between replicas that a simulator drives step by step.

use bytes::Bytes;

use crate::message::{PeerMessage, RaftMessage};

/// A packet between replicas.
#[derive(Clone, Debug)]
pub struct SteppedPacket(pub(super) PacketContent);

/// The payload of a packet.
#[derive(Clone, Debug)]
pub(super) enum PacketContent {
    Message(PeerMessage),
    /// A whole snapshot in one packet. Real replicas transfer a snapshot on a dedicated link.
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
    /// Returns whether the simulator may drop, duplicate or reorder this packet. Other packets need
    /// an ordered link that breaks if a packet is lost.
    pub fn tolerates_unreliable_delivery(&self) -> bool {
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

    /// Returns whether the packet is a snapshot, which may replace the receiver's state.
    pub fn is_snapshot(&self) -> bool {
        matches!(&self.0, PacketContent::Snapshot { .. })
    }

    /// Returns a short name of the packet kind, for traces.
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
