//! Fuzz tests of the data that a replica reads from its peers and its disk.
//!
//! Checksums are recomputed for each input, so that the parsers behind them are tested too.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use berth_fuzz::Fuzz;
use berth_wire::codec::{self, CodecError};
use berth_wire::envelope::{self, Format};
use bytes::Bytes;
use raft::eraftpb::{Entry, Message, MessageType};

use crate::batch::{Batch, Blob};
use crate::handle::Urgency;
use crate::log::{Durable, LogError, Position};
use crate::members::{
    FormerRole, Joining, Members, MembersError, MembershipChange, MembershipRefusal,
};
use crate::message::{
    ForwardOutcome, Granted, LinkPurpose, OpenLink, PeerMessage, RaftMessage, SnapshotOffer,
};
use crate::snapshots::{self, Snapshots};

const LIMIT: usize = 1 << 20;
pub(super) const ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 7004);

/// Returns a membership with one joining learner and one removed voter.
pub(super) fn members() -> Members {
    let mut members = Members::initial(&(1..=3).map(|id| (id, ADDRESS)).collect());
    members.learners.insert(4);
    members.addresses.insert(4, ADDRESS);
    members.joining = Some(Joining { replica: 4, replaces: Some(3) });
    members.removed.insert(5, FormerRole::Voter);
    members
}

pub(super) fn message(kind: MessageType) -> RaftMessage {
    let entry =
        |index| Entry { index, term: 3, data: Bytes::from_static(b"data"), ..Entry::default() };
    let mut message =
        Message { from: 1, to: 2, term: 3, log_term: 2, index: 6, commit: 5, ..Message::default() };
    message.set_msg_type(kind);
    if kind == MessageType::MsgSnapshot {
        message.mut_snapshot().mut_metadata().index = 9;
        message.mut_snapshot().mut_metadata().mut_conf_state().voters = vec![1, 2, 3];
    } else {
        message.set_entries(vec![entry(7)].into());
    }
    RaftMessage::from_raft(message).expect("the message kind can be sent to peers")
}

#[test]
fn arbitrary_peer_messages_do_not_panic() {
    let blob = || Blob(Bytes::from_static(b"a command"));
    let raft = [MessageType::MsgAppend, MessageType::MsgReadIndex, MessageType::MsgSnapshot];
    let mut messages: Vec<PeerMessage> = raft.map(message).map(PeerMessage::Raft).into();
    messages.extend([
        PeerMessage::Pulse,
        PeerMessage::Propose {
            request: 1,
            urgency: Urgency::Urgent,
            deadline_ms: 300,
            command: blob(),
        },
        PeerMessage::Proposed {
            request: 1,
            outcome: ForwardOutcome::Applied { index: 9, answer: blob() },
        },
        PeerMessage::StateHash { index: 300, hash: u64::MAX },
        PeerMessage::OwnHash { index: 300, hash: u64::MAX },
        PeerMessage::Group {
            request: 2,
            change: Some(MembershipChange::Replace { old: 3, new: 4, address: ADDRESS }),
        },
        PeerMessage::Granted { request: 2, granted: Granted::Refused(MembershipRefusal::Underway) },
        PeerMessage::Removed { at: 300 },
        PeerMessage::Members(Box::new(members())),
    ]);
    Fuzz::new([codec::encode(&messages)]).run(|input| -> Result<(), String> {
        let messages: Vec<PeerMessage> =
            codec::decode(input, LIMIT).map_err(|error| error.to_string())?;
        for message in messages {
            if let PeerMessage::Raft(message) = message {
                message.into_raft(1, 2).map_err(|error| error.to_string())?;
            }
        }
        Ok(())
    });
}

/// Fuzzes `OpenLink`, the first message that a connecting replica sends.
#[test]
fn arbitrary_open_link_messages_do_not_panic() {
    let open = OpenLink { from: 300, purpose: LinkPurpose::Snapshot, address: Some(ADDRESS) };
    Fuzz::new([codec::encode(&open)]).run(|input| codec::decode::<OpenLink>(input, LIMIT));
}

#[test]
fn arbitrary_snapshot_offers_do_not_panic() {
    let offer = SnapshotOffer { message: message(MessageType::MsgSnapshot), length: 1 << 30 };
    Fuzz::new([codec::encode(&offer)]).run(|input| -> Result<(), CodecError> {
        let offer: SnapshotOffer = codec::decode(input, LIMIT)?;
        let _ = (offer.message.snapshot_position(), offer.message.into_raft(1, 2));
        Ok(())
    });
}

/// Wraps `payload` in an envelope with the format and version of `sealed`.
fn seal_as(sealed: &[u8], payload: &[u8]) -> Vec<u8> {
    let number = |at: usize| u16::from_le_bytes([sealed[at], sealed[at + 1]]);
    envelope::seal(Format(number(0)), number(2), payload)
}

#[test]
fn arbitrary_log_entries_do_not_panic() {
    let commands = vec![Blob(Bytes::from_static(b"one")), Blob(Bytes::new())];
    let sealed = Batch { time_ms: 300, commands }.encode();
    let seed = sealed[8..].to_vec();
    Fuzz::new([seed]).run(|input| Batch::decode(&seal_as(&sealed, input)));
}

/// Fuzzes memberships in log entries, and their conversion for raft-rs.
#[test]
fn arbitrary_membership_entries_do_not_panic() {
    let (before, sealed) = (members(), members().encode());
    Fuzz::new([sealed[8..].to_vec()]).run(|input| -> Result<(), MembersError> {
        let read = Members::decode(&seal_as(&sealed, input))?;
        let _ = (read.conf_state(), before.change_to(&read), read.next_step(|_| true));
        Ok(())
    });
}

#[test]
fn arbitrary_log_state_records_do_not_panic() {
    let position = Position { index: 300, term: 2 };
    let state = Durable {
        cell: "cell-1".into(),
        replica: 1,
        members: members(),
        term: 3,
        vote: 2,
        commit: 400,
        truncated: position,
        snapshot: Some(position),
        unproven: false,
    };
    let sealed = state.encode();
    let fuzz = Fuzz::new([sealed[8..].to_vec()]);
    fuzz.run(|input| -> Result<Durable, LogError> { Durable::decode(&seal_as(&sealed, input)) });
}

#[test]
fn arbitrary_snapshot_headers_do_not_panic() {
    let directory = tempfile::tempdir().unwrap();
    let snapshots = Snapshots::open(directory.path().to_owned()).unwrap();
    let position = Position { index: 7, term: 2 };
    snapshots.write(position, &Members::default(), 99, b"state").unwrap();
    let path = snapshots.path(position);
    let file_bytes = fs::read(&path).unwrap();
    let header = &file_bytes[4..file_bytes.len() - b"state".len()];
    Fuzz::new([header[8..].to_vec()]).run(|input| {
        let header = seal_as(header, input);
        let length = u32::try_from(header.len()).unwrap().to_le_bytes();
        fs::write(&path, [&length[..], &header, b"state"].concat()).unwrap();
        snapshots::read(&path)
    });
}
