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

/// Supported versions of the protocol between replicas. Version 2 adds [`PeerMessage::Machine`] and
/// [`PeerMessage::OwnHash`].
pub(crate) const PROTOCOL_MIN: u16 = 1;
pub(crate) const PROTOCOL_MAX: u16 = 2;

/// The first message on an outgoing link, after Hello.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct OpenLink {
    pub(crate) from: ReplicaId,
    pub(crate) purpose: LinkPurpose,
    /// The connecting replica's listen address. A receiver that is waiting to join a group knows no
    /// peers yet, and needs this address to respond.
    pub(crate) address: Option<SocketAddr>,
}

/// The purpose for which a link is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LinkPurpose {
    /// The caller sends frames of `Vec<PeerMessage>`, and the receiver sends keepalives.
    Messages,
    /// Transfers one snapshot. The caller sends a [`SnapshotOffer`], and the receiver replies with
    /// the start offset. The caller then sends the chunks, each prefixed with its CRC-32, and the
    /// receiver replies with a `bool`.
    Snapshot,
}

/// Announces a snapshot transfer. The snapshot data follows.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotOffer {
    pub(crate) message: RaftMessage,
    /// Length of the snapshot file in bytes.
    pub(crate) length: u64,
}

/// A message between replicas. Add new variants at the end.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum PeerMessage {
    /// A keepalive.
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
    /// The hash of the leader's state machine after applying the entry at `index`. Followers
    /// compare it with their own to detect divergence.
    StateHash {
        index: u64,
        hash: u64,
    },
    /// Asks the leader for the group's status, or for a membership change. If `change` is `None`
    /// and the receiver is not the leader, the receiver also sends back its membership in a
    /// `Members` message.
    Group {
        request: u64,
        change: Option<MembershipChange>,
    },
    Granted {
        request: u64,
        granted: Granted,
    },
    /// Notifies the receiver that it was removed from the group by the log entry at index `at`, or
    /// an earlier entry.
    Removed {
        at: u64,
    },
    /// The sender's Raft membership. It is sent to a replica that is looking for a leader, because
    /// that replica's own membership may be stale.
    Members(Box<Members>),
    /// The sender's host status: its time in milliseconds since the Unix epoch, and whether its
    /// log's disk is nearly full.
    Machine {
        wall_ms: u64,
        low_space: bool,
    },
    /// The hash of the sender's state machine after applying the entry at `index`. It is sent to
    /// the leader to detect divergence.
    OwnHash {
        index: u64,
        hash: u64,
    },
}

/// The response to a membership request.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Granted {
    /// The group's current status. If a change was requested, it has started or was already
    /// complete.
    Group(Box<Group>),
    Refused(MembershipRefusal),
    /// The responder is not the leader, or is transferring leadership.
    NoLeader,
}

impl PeerMessage {
    /// Returns the protocol version that introduced this message. The message must not be sent to a
    /// peer with an older version.
    pub(crate) fn protocol(&self) -> u16 {
        let is_new = matches!(self, PeerMessage::Machine { .. } | PeerMessage::OwnHash { .. });
        if is_new { 2 } else { PROTOCOL_MIN }
    }

    /// Estimates the encoded size in bytes, to limit the size of a frame.
    pub(crate) fn estimated_size(&self) -> usize {
        match self {
            PeerMessage::Pulse
            | PeerMessage::StateHash { .. }
            | PeerMessage::OwnHash { .. }
            | PeerMessage::Removed { .. }
            | PeerMessage::Machine { .. } => 16,
            PeerMessage::Group { .. } => 64,
            PeerMessage::Granted { .. } | PeerMessage::Members(_) => 1024,
            PeerMessage::Raft(message) => message.estimated_size(),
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

/// The outcome of a command that a follower forwarded to the leader.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum ForwardOutcome {
    Applied {
        index: u64,
        answer: Blob,
    },
    /// The command was not proposed: the responder is not the leader, or is transferring
    /// leadership.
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
        fn decoding_arbitrary_peer_bytes_never_panics(bytes: Vec<u8>) {
            if let Ok(messages) = berth_wire::codec::decode::<Vec<PeerMessage>>(&bytes, 1 << 20) {
                for message in messages {
                    if let PeerMessage::Raft(message) = message {
                        // Only check that the conversion does not panic.
                        let _ = message.into_raft(1, 2);
                    }
                }
            }
        }
    }
}
