//! berth's own encoding of raft-rs messages.
//!
//! Guarantees: protobuf never parses bytes from the network. A peer's message is validated before
//! raft-rs sees it, because raft-rs treats an invalid message as its own bug and panics.

use bytes::Bytes;
use raft::eraftpb::{Entry, EntryType, Message, MessageType};
use serde::{Deserialize, Serialize};

use crate::batch::Blob;
use crate::log::Position;
use crate::options::ReplicaId;

/// Wire equivalent of raft-rs's `eraftpb::Message`, version 1.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct RaftMessage {
    kind: RaftMessageKind,
    to: u64,
    from: u64,
    term: u64,
    log_term: u64,
    index: u64,
    entries: Vec<WireEntry>,
    commit: u64,
    commit_term: u64,
    snapshot: Option<WireSnapshot>,
    request_snapshot: u64,
    reject: bool,
    reject_hint: u64,
    context: Blob,
    priority: i64,
}

/// The message kinds that may be sent. The local kinds of raft-rs and its proposal forwarding are
/// excluded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum RaftMessageKind {
    Append,
    AppendResponse,
    RequestVote,
    RequestVoteResponse,
    Snapshot,
    Heartbeat,
    HeartbeatResponse,
    TimeoutNow,
    ReadIndex,
    ReadIndexResponse,
    RequestPreVote,
    RequestPreVoteResponse,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct WireEntry {
    kind: EntryKind,
    term: u64,
    index: u64,
    data: Blob,
    context: Blob,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum EntryKind {
    Normal,
    ConfChange,
    ConfChangeV2,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct WireSnapshot {
    index: u64,
    term: u64,
    voters: Vec<u64>,
    learners: Vec<u64>,
    voters_outgoing: Vec<u64>,
}

/// The reason why a peer's message is not passed to raft-rs.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum InvalidRaftMessage {
    #[error("message from replica {named} arrived on the link of replica {link}")]
    WrongSender { named: u64, link: u64 },
    #[error("message is for replica {0}")]
    WrongReceiver(u64),
    #[error("message has no term")]
    NoTerm,
    #[error("entries are not consecutive")]
    BrokenEntries,
    #[error("read request has no context")]
    EmptyRead,
    #[error("snapshot message has no snapshot")]
    EmptySnapshot,
}

impl RaftMessage {
    /// Converts a raft-rs message. Returns `None` for message kinds that are never sent to peers.
    pub(crate) fn from_raft(mut message: Message) -> Option<Self> {
        let kind = kind_of(message.get_msg_type())?;
        let entries = message.take_entries().into_iter().map(WireEntry::from_raft).collect();
        let snapshot = (kind == RaftMessageKind::Snapshot).then(|| {
            let metadata = message.get_snapshot().get_metadata();
            WireSnapshot {
                index: metadata.index,
                term: metadata.term,
                voters: metadata.get_conf_state().voters.clone(),
                learners: metadata.get_conf_state().learners.clone(),
                voters_outgoing: metadata.get_conf_state().voters_outgoing.clone(),
            }
        });
        Some(Self {
            kind,
            to: message.to,
            from: message.from,
            term: message.term,
            log_term: message.log_term,
            index: message.index,
            entries,
            commit: message.commit,
            commit_term: message.commit_term,
            snapshot,
            request_snapshot: message.request_snapshot,
            reject: message.reject,
            reject_hint: message.reject_hint,
            context: Blob(message.context),
            priority: message.priority,
        })
    }

    /// Validates and converts a message that replica `own` received on the connection from replica
    /// `link`.
    pub(crate) fn into_raft(
        self,
        link: ReplicaId,
        own: ReplicaId,
    ) -> Result<Message, InvalidRaftMessage> {
        self.check(link, own)?;
        let mut message = Message {
            to: self.to,
            from: self.from,
            term: self.term,
            log_term: self.log_term,
            index: self.index,
            commit: self.commit,
            commit_term: self.commit_term,
            request_snapshot: self.request_snapshot,
            reject: self.reject,
            reject_hint: self.reject_hint,
            context: self.context.0,
            priority: self.priority,
            ..Message::default()
        };
        message.set_msg_type(type_of(self.kind));
        let entries: Vec<Entry> = self.entries.into_iter().map(WireEntry::into_raft).collect();
        message.set_entries(entries.into());
        if let Some(snapshot) = self.snapshot {
            let metadata = message.mut_snapshot().mut_metadata();
            metadata.index = snapshot.index;
            metadata.term = snapshot.term;
            metadata.mut_conf_state().voters = snapshot.voters;
            metadata.mut_conf_state().learners = snapshot.learners;
            metadata.mut_conf_state().voters_outgoing = snapshot.voters_outgoing;
        }
        Ok(message)
    }

    /// Estimates the encoded size in bytes.
    pub(crate) fn estimated_size(&self) -> usize {
        64 + self.entries.iter().map(|entry| 32 + entry.data.0.len()).sum::<usize>()
    }

    /// Returns a short name of the message kind, for traces.
    pub(crate) fn name(&self) -> &'static str {
        match self.kind {
            RaftMessageKind::Append => "append",
            RaftMessageKind::AppendResponse => "append-response",
            RaftMessageKind::RequestVote => "request-vote",
            RaftMessageKind::RequestVoteResponse => "vote",
            RaftMessageKind::Snapshot => "snapshot",
            RaftMessageKind::Heartbeat => "heartbeat",
            RaftMessageKind::HeartbeatResponse => "heartbeat-response",
            RaftMessageKind::TimeoutNow => "timeout-now",
            RaftMessageKind::ReadIndex => "read-index",
            RaftMessageKind::ReadIndexResponse => "read-index-response",
            RaftMessageKind::RequestPreVote => "request-pre-vote",
            RaftMessageKind::RequestPreVoteResponse => "pre-vote",
        }
    }

    /// Index and term of the snapshot that this message offers.
    pub(crate) fn snapshot_position(&self) -> Option<Position> {
        let snapshot = self.snapshot.as_ref()?;
        Some(Position { index: snapshot.index, term: snapshot.term })
    }

    fn check(&self, link: ReplicaId, own: ReplicaId) -> Result<(), InvalidRaftMessage> {
        if self.from != link {
            return Err(InvalidRaftMessage::WrongSender { named: self.from, link });
        }
        if self.to != own {
            return Err(InvalidRaftMessage::WrongReceiver(self.to));
        }
        // raft-rs treats a message with term 0 as a local message.
        if self.term == 0 && self.kind != RaftMessageKind::ReadIndex {
            return Err(InvalidRaftMessage::NoTerm);
        }
        let mut previous = (self.index, self.log_term);
        for entry in &self.entries {
            let is_log = self.kind == RaftMessageKind::Append;
            let follows =
                previous.0.checked_add(1) == Some(entry.index) && entry.term >= previous.1;
            if is_log && !follows {
                return Err(InvalidRaftMessage::BrokenEntries);
            }
            previous = (entry.index, entry.term);
        }
        let is_read =
            matches!(self.kind, RaftMessageKind::ReadIndex | RaftMessageKind::ReadIndexResponse);
        if is_read && self.entries.len() != 1 {
            return Err(InvalidRaftMessage::EmptyRead);
        }
        if (self.kind == RaftMessageKind::Snapshot)
            != self.snapshot.as_ref().is_some_and(|s| s.index > 0)
        {
            return Err(InvalidRaftMessage::EmptySnapshot);
        }
        Ok(())
    }
}

impl WireEntry {
    fn from_raft(entry: Entry) -> Self {
        let kind = match entry.get_entry_type() {
            EntryType::EntryNormal => EntryKind::Normal,
            EntryType::EntryConfChange => EntryKind::ConfChange,
            EntryType::EntryConfChangeV2 => EntryKind::ConfChangeV2,
        };
        Self {
            kind,
            term: entry.term,
            index: entry.index,
            data: Blob(entry.data),
            context: Blob(entry.context),
        }
    }

    fn into_raft(self) -> Entry {
        let entry_type = match self.kind {
            EntryKind::Normal => EntryType::EntryNormal,
            EntryKind::ConfChange => EntryType::EntryConfChange,
            EntryKind::ConfChangeV2 => EntryType::EntryConfChangeV2,
        };
        Entry {
            entry_type,
            term: self.term,
            index: self.index,
            data: owned(self.data),
            context: owned(self.context),
            ..Entry::default()
        }
    }
}

/// Converts a blob to `Bytes`. An empty blob becomes a static value, so that it does not keep its
/// source buffer alive.
fn owned(blob: Blob) -> Bytes {
    if blob.0.is_empty() { Bytes::new() } else { blob.0 }
}

fn kind_of(message_type: MessageType) -> Option<RaftMessageKind> {
    match message_type {
        MessageType::MsgAppend => Some(RaftMessageKind::Append),
        MessageType::MsgAppendResponse => Some(RaftMessageKind::AppendResponse),
        MessageType::MsgRequestVote => Some(RaftMessageKind::RequestVote),
        MessageType::MsgRequestVoteResponse => Some(RaftMessageKind::RequestVoteResponse),
        MessageType::MsgSnapshot => Some(RaftMessageKind::Snapshot),
        MessageType::MsgHeartbeat => Some(RaftMessageKind::Heartbeat),
        MessageType::MsgHeartbeatResponse => Some(RaftMessageKind::HeartbeatResponse),
        MessageType::MsgTimeoutNow => Some(RaftMessageKind::TimeoutNow),
        MessageType::MsgReadIndex => Some(RaftMessageKind::ReadIndex),
        MessageType::MsgReadIndexResp => Some(RaftMessageKind::ReadIndexResponse),
        MessageType::MsgRequestPreVote => Some(RaftMessageKind::RequestPreVote),
        MessageType::MsgRequestPreVoteResponse => Some(RaftMessageKind::RequestPreVoteResponse),
        MessageType::MsgHup
        | MessageType::MsgBeat
        | MessageType::MsgPropose
        | MessageType::MsgUnreachable
        | MessageType::MsgSnapStatus
        | MessageType::MsgCheckQuorum
        | MessageType::MsgTransferLeader => None,
    }
}

fn type_of(kind: RaftMessageKind) -> MessageType {
    match kind {
        RaftMessageKind::Append => MessageType::MsgAppend,
        RaftMessageKind::AppendResponse => MessageType::MsgAppendResponse,
        RaftMessageKind::RequestVote => MessageType::MsgRequestVote,
        RaftMessageKind::RequestVoteResponse => MessageType::MsgRequestVoteResponse,
        RaftMessageKind::Snapshot => MessageType::MsgSnapshot,
        RaftMessageKind::Heartbeat => MessageType::MsgHeartbeat,
        RaftMessageKind::HeartbeatResponse => MessageType::MsgHeartbeatResponse,
        RaftMessageKind::TimeoutNow => MessageType::MsgTimeoutNow,
        RaftMessageKind::ReadIndex => MessageType::MsgReadIndex,
        RaftMessageKind::ReadIndexResponse => MessageType::MsgReadIndexResp,
        RaftMessageKind::RequestPreVote => MessageType::MsgRequestPreVote,
        RaftMessageKind::RequestPreVoteResponse => MessageType::MsgRequestPreVoteResponse,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn append() -> Message {
        let entry =
            |index| Entry { index, term: 3, data: Bytes::from_static(b"data"), ..Entry::default() };
        let mut message = Message {
            from: 1,
            to: 2,
            term: 3,
            log_term: 2,
            index: 6,
            commit: 5,
            ..Message::default()
        };
        message.set_msg_type(MessageType::MsgAppend);
        message.set_entries(vec![entry(7), entry(8)].into());
        message
    }

    fn round_trip(message: Message) -> Result<Message, InvalidRaftMessage> {
        let wire = RaftMessage::from_raft(message).unwrap();
        let bytes = berth_wire::codec::encode(&wire);
        berth_wire::codec::decode::<RaftMessage>(&bytes, 1000).unwrap().into_raft(1, 2)
    }

    #[test]
    fn append_message_round_trips() {
        assert_eq!(round_trip(append()), Ok(append()));
    }

    #[test]
    fn snapshot_message_round_trips_with_configuration() {
        let mut message = append();
        message.set_msg_type(MessageType::MsgSnapshot);
        message.take_entries();
        message.mut_snapshot().mut_metadata().index = 9;
        message.mut_snapshot().mut_metadata().term = 3;
        message.mut_snapshot().mut_metadata().mut_conf_state().voters = vec![1, 2, 3];
        message.mut_snapshot().mut_metadata().mut_conf_state().voters_outgoing = vec![1, 2, 4];
        message.mut_snapshot().mut_metadata().mut_conf_state().learners = vec![5];
        assert_eq!(round_trip(message.clone()), Ok(message));
    }

    #[test]
    fn invalid_peer_messages_are_rejected() {
        let refused = |change: fn(&mut Message)| {
            let mut message = append();
            change(&mut message);
            round_trip(message).unwrap_err()
        };
        assert!(matches!(refused(|m| m.from = 3), InvalidRaftMessage::WrongSender { .. }));
        assert_eq!(refused(|m| m.to = 3), InvalidRaftMessage::WrongReceiver(3));
        assert_eq!(refused(|m| m.term = 0), InvalidRaftMessage::NoTerm);
        assert_eq!(refused(|m| m.entries[1].index = 9), InvalidRaftMessage::BrokenEntries);
        assert_eq!(refused(|m| m.entries[1].term = 1), InvalidRaftMessage::BrokenEntries);
        assert_eq!(
            refused(|m| {
                m.set_msg_type(MessageType::MsgReadIndex);
                m.take_entries();
            }),
            InvalidRaftMessage::EmptyRead
        );
        assert_eq!(
            refused(|m| m.set_msg_type(MessageType::MsgSnapshot)),
            InvalidRaftMessage::EmptySnapshot
        );
    }

    #[test]
    fn local_messages_are_not_encoded_for_peers() {
        let mut message = append();
        message.set_msg_type(MessageType::MsgPropose);
        assert_eq!(RaftMessage::from_raft(message), None);
    }
}
