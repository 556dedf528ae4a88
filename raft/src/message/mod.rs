//! The protocol between replicas: Raft messages (see `raft_message`) and berth's own requests.

mod raft_message;

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::batch::Blob;
use crate::group::Group;
use crate::handle::Urgency;
use crate::members::{Members, MembershipChange, MembershipRefusal};
use crate::options::ReplicaId;

pub(crate) use raft_message::RaftMessage;

/// Protocol versions of the links between replicas; the second has [`PeerMessage::Machine`] and
/// [`PeerMessage::OwnHash`].
pub(crate) const PROTOCOL_MIN: u16 = 1;
pub(crate) const PROTOCOL_MAX: u16 = 2;

/// The first message on an outgoing link, after Hello.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct OpenLink {
    pub(crate) from: ReplicaId,
    pub(crate) purpose: LinkPurpose,
    /// Where the caller listens, for a replica that waits to join and knows nobody yet.
    pub(crate) address: Option<SocketAddr>,
}

/// The purpose for which a link is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LinkPurpose {
    /// Frames of `Vec<PeerMessage>` one way, pulses the other.
    Messages,
    /// One [`SnapshotOffer`]; the offset to begin at comes back; then frames of a chunk's CRC-32 and
    /// the chunk; then a `bool` comes back.
    Snapshot,
}

/// Announces a snapshot; its bytes follow.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotOffer {
    pub(crate) message: RaftMessage,
    /// Length of the file in bytes.
    pub(crate) length: u64,
}

/// One message from replica to replica. New kinds go last.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum PeerMessage {
    /// Shows that the link lives.
    Pulse,
    Raft(RaftMessage),
    /// Asks the leader to propose a command.
    Propose {
        request: u64,
        urgency: Urgency,
        deadline_ms: u64,
        command: Blob,
    },
    Proposed {
        request: u64,
        outcome: ForwardOutcome,
    },
    /// The leader's hash of its state after `index`.
    StateHash {
        index: u64,
        hash: u64,
    },
    /// Asks the leader about the group, or to change it. Without a change, a replica that does not lead
    /// also answers with `Members`.
    Group {
        request: u64,
        change: Option<MembershipChange>,
    },
    Granted {
        request: u64,
        granted: Granted,
    },
    /// The receiver was removed from the group by the entry at `at`, or an earlier one.
    Removed {
        at: u64,
    },
    /// The membership, for a replica that is looking for a leader and may not know the current one.
    Members(Box<Members>),
    /// What time it is at the sender, in milliseconds since 1970, and whether the disk that its log is on
    /// is nearly full.
    Machine {
        wall_ms: u64,
        low_space: bool,
    },
    /// The sender's hash of its state after `index`, for the leader.
    OwnHash {
        index: u64,
        hash: u64,
    },
}

/// What the leader says to that.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Granted {
    /// The group now; a change has begun, or was there already.
    Group(Box<Group>),
    Refused(MembershipRefusal),
    /// The receiver does not lead, or is handing over.
    NoLeader,
}

impl PeerMessage {
    /// The protocol version that it came with. A peer that speaks only older ones must not get it.
    pub(crate) fn protocol(&self) -> u16 {
        let is_new = matches!(self, PeerMessage::Machine { .. } | PeerMessage::OwnHash { .. });
        if is_new { 2 } else { PROTOCOL_MIN }
    }

    /// About how many bytes it takes, to bound what travels together.
    pub(crate) fn weight(&self) -> usize {
        match self {
            PeerMessage::Pulse
            | PeerMessage::StateHash { .. }
            | PeerMessage::OwnHash { .. }
            | PeerMessage::Removed { .. }
            | PeerMessage::Machine { .. } => 16,
            PeerMessage::Group { .. } => 64,
            PeerMessage::Granted { .. } | PeerMessage::Members(_) => 1024,
            PeerMessage::Raft(message) => message.weight(),
            PeerMessage::Propose { command, .. } => 32 + command.0.len(),
            PeerMessage::Proposed { outcome, .. } => match outcome {
                ForwardOutcome::Applied { answer, .. } => 32 + answer.0.len(),
                ForwardOutcome::NotLeader
                | ForwardOutcome::Full
                | ForwardOutcome::TooLarge
                | ForwardOutcome::Unknown
                | ForwardOutcome::LowSpace => 16,
            },
        }
    }
}

/// The outcome of a forwarded command.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum ForwardOutcome {
    Applied {
        index: u64,
        answer: Blob,
    },
    /// It was not proposed: the receiver does not lead, or is handing over.
    NotLeader,
    Full,
    TooLarge,
    Unknown,
    LowSpace,
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn any_bytes_of_a_peer_are_messages_or_an_error(bytes: Vec<u8>) {
            if let Ok(messages) = berth_wire::codec::decode::<Vec<PeerMessage>>(&bytes, 1 << 20) {
                for message in messages {
                    if let PeerMessage::Raft(message) = message {
                        // Only that it answers.
                        let _ = message.into_raft(1, 2);
                    }
                }
            }
        }
    }
}
