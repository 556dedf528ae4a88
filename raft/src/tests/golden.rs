//! Golden tests of the wire format between replicas. Replicas may run different releases, so a
//! reordered variant or field must break a test here before it breaks a group.
//!
//! Add a new variant at the end and record its bytes here (`UPDATE_EXPECT=1` writes them). Changing
//! the bytes of a released variant requires a new protocol version.

use std::error::Error as _;
use std::fmt::{Debug, Write as _};

use berth_wire::codec;
use bytes::Bytes;
use expect_test::{Expect, expect};
use raft::eraftpb::{Entry, EntryType, Message, MessageType};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::parsers::{ADDRESS, members, message};
use crate::batch::Blob;
use crate::group::{Group, PeerProgress};
use crate::handle::Urgency;
use crate::members::{FormerRole, MembershipChange, MembershipRefusal};
use crate::message::{
    ForwardOutcome, Granted, LinkPurpose, OpenLink, PeerMessage, RaftMessage, SnapshotOffer,
};

/// Checks the encoding of every variant of an enum, in order. `T` may also be a struct whose first
/// field is an enum.
#[track_caller]
fn check<T: Serialize + DeserializeOwned + Debug>(variants: &[T], expected: &Expect) {
    let mut lines = String::new();
    for variant in variants {
        let bytes = codec::encode(variant);
        let read: T = codec::decode(&bytes, 1 << 20).unwrap();
        assert_eq!(codec::encode(&read), bytes);
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        let debug_text = format!("{variant:?}");
        let name = debug_text.split(|c: char| !c.is_alphanumeric()).next().unwrap();
        writeln!(lines, "{name} {hex}").unwrap();
    }
    expected.assert_eq(&lines);
    // Decode an unknown variant on purpose. The error states how many variants the enum has, which
    // reveals any variant missing from this test.
    let refused = codec::decode::<T>(&[250], 1).unwrap_err();
    let error_text = refused.source().unwrap().to_string();
    let count = format!("0 <= i < {}", variants.len());
    assert!(error_text.contains(&count), "a variant has no golden bytes: {error_text}");
}

fn blob() -> Blob {
    Blob(Bytes::from_static(b"blob"))
}

#[test]
fn peer_message_encoding_is_stable() {
    let raft = PeerMessage::Raft(message(MessageType::MsgAppend));
    let change = Some(MembershipChange::Remove { id: 2 });
    let messages = [
        PeerMessage::Pulse,
        raft,
        PeerMessage::Propose {
            request: 1,
            urgency: Urgency::Need,
            deadline_ms: 2,
            command: blob(),
        },
        PeerMessage::Proposed { request: 1, outcome: ForwardOutcome::Full },
        PeerMessage::StateHash { index: 1, hash: 2 },
        PeerMessage::Group { request: 1, change },
        PeerMessage::Granted { request: 1, granted: Granted::NoLeader },
        PeerMessage::Removed { at: 1 },
        PeerMessage::Members(Box::new(members())),
        PeerMessage::Machine { wall_ms: 1, low_space: true },
        PeerMessage::OwnHash { index: 1, hash: 2 },
    ];
    check(
        &messages,
        &expect![[r#"
            Pulse 00
            Raft 01000201030206010003070464617461000500000000000000
            Propose 0201010204626c6f62
            Proposed 030102
            StateHash 040102
            Group 0501010102
            Granted 060102
            Removed 0701
            Members 08000401007f000001fb5c1b02007f000001fb5c1b03007f000001fb5c1b04007f000001fb5c1b0301020300010401040103010500
            Machine 090101
            OwnHash 0a0102
        "#]],
    );
}

#[test]
fn forwarded_proposal_encoding_is_stable() {
    check(
        &[Urgency::Wish, Urgency::Need, Urgency::Urgent],
        &expect![[r#"
        Wish 00
        Need 01
        Urgent 02
    "#]],
    );
    let outcomes = [
        ForwardOutcome::Applied { index: 1, answer: blob() },
        ForwardOutcome::NotLeader,
        ForwardOutcome::Full,
        ForwardOutcome::TooLarge,
        ForwardOutcome::Unknown,
        ForwardOutcome::LowSpace,
    ];
    check(
        &outcomes,
        &expect![[r#"
        Applied 000104626c6f62
        NotLeader 01
        Full 02
        TooLarge 03
        Unknown 04
        LowSpace 05
    "#]],
    );
}

#[test]
fn membership_change_encoding_is_stable() {
    let (id, address) = (1, ADDRESS);
    let changes = [
        MembershipChange::Add { id, address },
        MembershipChange::Remove { id },
        MembershipChange::Replace { old: 1, new: 2, address },
        MembershipChange::Transfer { to: 1 },
    ];
    check(
        &changes,
        &expect![[r#"
        Add 0001007f000001fb5c1b
        Remove 0101
        Replace 020102007f000001fb5c1b
        Transfer 0301
    "#]],
    );
    let group = Group {
        leader: Some(1),
        commit: 2,
        members: members(),
        seen: [(3, PeerProgress { runs: true, matched: 4 })].into(),
    };
    let granted = [
        Granted::Group(Box::new(group)),
        Granted::Refused(MembershipRefusal::Underway),
        Granted::NoLeader,
    ];
    check(
        &granted,
        &expect![[r#"
        Group 00010102000401007f000001fb5c1b02007f000001fb5c1b03007f000001fb5c1b04007f000001fb5c1b030102030001040104010301050001030104
        Refused 0105
        NoLeader 02
    "#]],
    );
    let refusals = [
        MembershipRefusal::Unknown(1),
        MembershipRefusal::Reused { used: 1, free: 2 },
        MembershipRefusal::Present { id, address },
        MembershipRefusal::SharedAddress { holder: 1, address },
        MembershipRefusal::Joining { replica: 1 },
        MembershipRefusal::Underway,
        MembershipRefusal::NoQuorum { id, voters: 2, running: 3, needed: 4 },
        MembershipRefusal::LastVoter(1),
        MembershipRefusal::NoVote(1),
        MembershipRefusal::NotRunning(1),
        MembershipRefusal::OnlyLoopback { address },
    ];
    check(
        &refusals,
        &expect![[r#"
        Unknown 0001
        Reused 010102
        Present 0201007f000001fb5c1b
        SharedAddress 0301007f000001fb5c1b
        Joining 0401
        Underway 05
        NoQuorum 0601020304
        LastVoter 0701
        NoVote 0801
        NotRunning 0901
        OnlyLoopback 0a007f000001fb5c1b
    "#]],
    );
    check(
        &[FormerRole::Voter, FormerRole::Learner],
        &expect![[r#"
        Voter 00
        Learner 01
    "#]],
    );
}

#[test]
fn raft_message_kind_encoding_is_stable() {
    let kinds = [
        MessageType::MsgAppend,
        MessageType::MsgAppendResponse,
        MessageType::MsgRequestVote,
        MessageType::MsgRequestVoteResponse,
        MessageType::MsgSnapshot,
        MessageType::MsgHeartbeat,
        MessageType::MsgHeartbeatResponse,
        MessageType::MsgTimeoutNow,
        MessageType::MsgReadIndex,
        MessageType::MsgReadIndexResp,
        MessageType::MsgRequestPreVote,
        MessageType::MsgRequestPreVoteResponse,
    ];
    check(
        &kinds.map(message),
        &expect![[r#"
        RaftMessage 000201030206010003070464617461000500000000000000
        RaftMessage 010201030206010003070464617461000500000000000000
        RaftMessage 020201030206010003070464617461000500000000000000
        RaftMessage 030201030206010003070464617461000500000000000000
        RaftMessage 0402010302060005000109000301020300000000000000
        RaftMessage 050201030206010003070464617461000500000000000000
        RaftMessage 060201030206010003070464617461000500000000000000
        RaftMessage 070201030206010003070464617461000500000000000000
        RaftMessage 080201030206010003070464617461000500000000000000
        RaftMessage 090201030206010003070464617461000500000000000000
        RaftMessage 0a0201030206010003070464617461000500000000000000
        RaftMessage 0b0201030206010003070464617461000500000000000000
    "#]],
    );
}

/// The sample message gives each field a distinct value and contains every kind of log entry.
#[test]
fn raft_message_field_encoding_is_stable() {
    let kinds = [EntryType::EntryNormal, EntryType::EntryConfChange, EntryType::EntryConfChangeV2];
    let entries = kinds.map(|entry_type| Entry {
        entry_type,
        term: 1,
        index: 2,
        data: Bytes::from_static(b"data"),
        context: Bytes::from_static(b"context"),
        ..Entry::default()
    });
    let mut message = Message {
        to: 1,
        from: 2,
        term: 3,
        log_term: 4,
        index: 5,
        commit: 6,
        commit_term: 7,
        request_snapshot: 8,
        reject: true,
        reject_hint: 9,
        context: Bytes::from_static(b"context"),
        priority: 10,
        ..Message::default()
    };
    message.set_msg_type(MessageType::MsgSnapshot);
    message.set_entries(entries.to_vec().into());
    let metadata = message.mut_snapshot().mut_metadata();
    (metadata.index, metadata.term) = (11, 12);
    let state = metadata.mut_conf_state();
    (state.voters, state.learners, state.voters_outgoing) = (vec![13], vec![14], vec![15]);
    let message = RaftMessage::from_raft(message).unwrap();
    let offer = SnapshotOffer { message, length: 16 };
    let hex: String = codec::encode(&offer).iter().map(|byte| format!("{byte:02x}")).collect();
    expect!["04010203040503000102046461746107636f6e74657874010102046461746107636f6e74657874020102046461746107636f6e746578740607010b0c010d010e010f08010907636f6e746578741410"].assert_eq(&hex);
}

#[test]
fn link_purpose_encoding_is_stable() {
    check(
        &[LinkPurpose::Messages, LinkPurpose::Snapshot],
        &expect![[r#"
        Messages 00
        Snapshot 01
    "#]],
    );
    let open = OpenLink { from: 1, purpose: LinkPurpose::Snapshot, address: Some(ADDRESS) };
    let hex: String = codec::encode(&open).iter().map(|byte| format!("{byte:02x}")).collect();
    expect!["010101007f000001fb5c1b"].assert_eq(&hex);
}
