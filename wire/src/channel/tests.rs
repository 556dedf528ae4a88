//! Tests two endpoints over pipes that can be cut at any byte, and compares received with sent
//! messages.

mod random;

use super::frame::{self, Decoder, Frame, Mode};
use super::{ChannelError, Endpoint, Full, SUMS_SINCE, TO_GUEST_MESSAGE_MAX, TO_HOST_MESSAGE_MAX};

/// A host endpoint, a guest endpoint and the pipes between them.
struct Wire {
    host: Endpoint,
    guest: Endpoint,
    to_guest: Vec<u8>,
    to_host: Vec<u8>,
    nonce: u64,
}

impl Wire {
    fn new() -> Wire {
        Wire::with_protocol(1)
    }

    fn with_protocol(protocol: u16) -> Wire {
        Wire {
            host: Endpoint::host(1..=protocol),
            guest: Endpoint::guest(1..=protocol),
            to_guest: Vec::new(),
            to_host: Vec::new(),
            nonce: 0x5eed,
        }
    }

    fn connected() -> Wire {
        let mut wire = Wire::new();
        wire.reconnect();
        wire.settle();
        wire
    }

    fn nonce(&mut self) -> u64 {
        self.nonce = self.nonce.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
        self.nonce
    }

    fn reconnect(&mut self) {
        let nonce = self.nonce();
        self.host.reconnected(nonce);
    }

    /// Simulates a disconnect, in which only the given fraction of the bytes in flight arrives,
    /// then reconnects.
    fn cut(&mut self, keep_to_guest: (f64, f64), keep_to_host: (f64, f64)) {
        for (pipe, (from, to)) in
            [(&mut self.to_guest, keep_to_guest), (&mut self.to_host, keep_to_host)]
        {
            let length = pipe.len() as f64;
            let (from, to) = ((from * length) as usize, (to * length) as usize);
            *pipe = pipe[from.min(to)..from.max(to)].to_vec();
        }
        self.reconnect();
    }

    fn write(endpoint: &mut Endpoint, pipe: &mut Vec<u8>, most: usize) {
        let bytes = endpoint.outgoing();
        let count = bytes.len().min(most);
        pipe.extend_from_slice(&bytes[..count]);
        endpoint.written(count);
    }

    /// Transfers up to `most` bytes in each direction. Repeats the handshake if the host loses
    /// sync.
    fn step(&mut self, most: usize) {
        Self::write(&mut self.host, &mut self.to_guest, most);
        Self::write(&mut self.guest, &mut self.to_host, most);
        let count = self.to_guest.len().min(most);
        let bytes: Vec<u8> = self.to_guest.drain(..count).collect();
        let _guest_reports_lost_sync_to_host = self.guest.receive(&bytes);
        let count = self.to_host.len().min(most);
        let bytes: Vec<u8> = self.to_host.drain(..count).collect();
        match self.host.receive(&bytes) {
            Ok(()) => {}
            Err(ChannelError::OutOfStep) => self.reconnect(),
            Err(error) => panic!("{error}"),
        }
    }

    fn settle(&mut self) {
        for _ in 0..1000 {
            self.step(1 << 20);
            if self.to_guest.is_empty()
                && self.to_host.is_empty()
                && self.host.outgoing().is_empty()
                && self.guest.outgoing().is_empty()
            {
                return;
            }
        }
        panic!("the two ends never become idle");
    }
}

fn drain(endpoint: &mut Endpoint) -> Vec<Vec<u8>> {
    std::iter::from_fn(|| endpoint.pop()).collect()
}

/// Transfers bytes and pops messages until both ends are idle.
fn finish(wire: &mut Wire, at_guest: &mut Vec<Vec<u8>>, at_host: &mut Vec<Vec<u8>>) {
    loop {
        wire.settle();
        let (guest, host) = (drain(&mut wire.guest), drain(&mut wire.host));
        if guest.is_empty() && host.is_empty() {
            return;
        }
        at_guest.extend(guest);
        at_host.extend(host);
    }
}

#[test]
fn messages_are_delivered_in_both_directions() {
    let mut wire = Wire::connected();
    wire.host.send(b"run").unwrap();
    wire.guest.send(b"ready").unwrap();
    wire.guest.send(b"").unwrap();
    wire.settle();
    assert_eq!(drain(&mut wire.guest), [b"run".to_vec()]);
    assert_eq!(drain(&mut wire.host), [b"ready".to_vec(), Vec::new()]);
    wire.settle();
    assert!(wire.host.all_taken() && wire.guest.all_taken());
}

#[test]
fn maximum_size_message_is_delivered() {
    let mut wire = Wire::connected();
    let (large, small) = (vec![7; TO_GUEST_MESSAGE_MAX], vec![9; TO_HOST_MESSAGE_MAX]);
    wire.host.send(&large).unwrap();
    wire.guest.send(&small).unwrap();
    wire.settle();
    assert_eq!(wire.guest.pop(), Some(large));
    assert_eq!(wire.host.pop(), Some(small));
}

#[test]
fn oversized_message_is_rejected() {
    let mut wire = Wire::connected();
    let refused = wire.host.send(&vec![0; TO_GUEST_MESSAGE_MAX + 1]);
    assert!(matches!(refused, Err(Full::TooLong { .. })));
}

#[test]
fn full_window_blocks_sender_until_peer_pops() {
    let mut wire = Wire::connected();
    let mut sent = 0;
    while wire.guest.send(&[1; 1000]).is_ok() {
        sent += 1;
    }
    wire.settle();
    assert_eq!(
        wire.guest.send(&[1; 1000]),
        Err(Full::Window),
        "delivered but unread messages still fill the window"
    );
    assert_eq!(drain(&mut wire.host).len(), sent);
    wire.settle();
    wire.guest.send(&[1; 1000]).unwrap();
}

#[test]
fn unacknowledged_messages_are_resent_to_new_host_endpoint() {
    let mut wire = Wire::connected();
    for message in [b"one", b"two", b"six"] {
        wire.guest.send(message).unwrap();
    }
    wire.settle();
    assert_eq!(wire.host.pop(), Some(b"one".to_vec()));
    wire.settle();
    wire.host.send(b"lost").unwrap();

    wire.host = Endpoint::host(1..=1);
    wire.to_host.clear();
    wire.reconnect();
    wire.settle();
    assert_eq!(wire.guest.hosts_met(), 2);
    assert_eq!(drain(&mut wire.host), [b"two".to_vec(), b"six".to_vec()]);
    wire.host.send(b"new").unwrap();
    wire.settle();
    assert_eq!(drain(&mut wire.guest), [b"new".to_vec()]);
}

#[test]
fn restored_host_endpoint_neither_loses_nor_duplicates_messages() {
    assert_eq!(Wire::new().host.save(), None);
    let mut wire = Wire::connected();
    for message in [b"one", b"two"] {
        wire.guest.send(message).unwrap();
        wire.host.send(message).unwrap();
    }
    wire.settle();
    // Each side pops a message, but the acknowledgements are not delivered before the save.
    assert_eq!(wire.host.pop(), Some(b"one".to_vec()));
    assert_eq!(wire.guest.pop(), Some(b"one".to_vec()));
    let long = vec![7; 100_000];
    wire.host.send(&long).unwrap();

    let saved = wire.host.save().unwrap();
    assert!((0..100).all(|cut| Endpoint::host(1..=1).restore(&saved[..cut]).is_none()));
    wire.host = Endpoint::host(1..=1).restore(&saved).unwrap();
    wire.reconnect();
    wire.settle();
    assert_eq!(wire.guest.hosts_met(), 1);
    assert_eq!(drain(&mut wire.host), [b"two".to_vec()]);
    assert_eq!(drain(&mut wire.guest), [b"two".to_vec(), long]);
}

#[test]
fn host_detects_guest_that_lost_its_state() {
    let mut wire = Wire::connected();
    wire.guest = Endpoint::guest(1..=1);
    wire.reconnect();
    let mut error = None;
    for _ in 0..10 {
        Wire::write(&mut wire.host, &mut wire.to_guest, usize::MAX);
        wire.guest.receive(&std::mem::take(&mut wire.to_guest)).unwrap();
        Wire::write(&mut wire.guest, &mut wire.to_host, usize::MAX);
        error = error.or(wire.host.receive(&std::mem::take(&mut wire.to_host)).err());
    }
    assert_eq!(error, Some(ChannelError::GuestForgot));
}

#[test]
fn protocol_mismatch_error_reports_guest_version_range() {
    let (mut host, mut guest) = (Endpoint::host(2..=3), Endpoint::guest(1..=1));
    host.reconnected(7);
    guest.receive(host.outgoing()).unwrap();
    assert_eq!(host.receive(guest.outgoing()), Err(ChannelError::Protocol { min: 1, max: 1 }));
    assert_eq!(guest.protocol(), None);
}

#[test]
fn highest_common_protocol_version_is_negotiated() {
    let (mut host, mut guest) = (Endpoint::host(1..=5), Endpoint::guest(2..=3));
    host.reconnected(7);
    guest.receive(host.outgoing()).unwrap();
    host.receive(guest.outgoing()).unwrap();
    assert_eq!((host.protocol(), guest.protocol()), (Some(3), Some(3)));
}

#[test]
fn hello_embedded_in_truncated_payload_is_ignored() {
    let mut wire = Wire::connected();
    let mut forged = Vec::new();
    let hello = frame::Hello {
        nonce: 666,
        incarnation: 666,
        expected: 0,
        taken: 0,
        protocol_min: 1,
        protocol_max: 1,
    };
    frame::write_hello(&hello, &mut forged);
    let mut payload = forged.clone();
    payload.extend_from_slice(&[1; 1000]);
    wire.host.send(&payload).unwrap();
    Wire::write(&mut wire.host, &mut wire.to_guest, forged.len() + 100);
    wire.cut((0.0, 1.0), (0.0, 1.0));
    wire.settle();
    assert_eq!(wire.guest.hosts_met(), 1);
    assert_eq!(drain(&mut wire.guest), [payload]);
}

/// Returns a host endpoint that has completed the handshake, for feeding with hand-built frames.
fn synced_host() -> Endpoint {
    let mut wire = Wire::connected();
    assert!(wire.host.is_in_sync());
    std::mem::replace(&mut wire.host, Endpoint::host(1..=1))
}

#[test]
fn duplicate_frame_is_not_delivered_twice() {
    let mut host = synced_host();
    let mut out = Vec::new();
    frame::write_data(0, 0, true, b"once", &mut out);
    host.receive(&out).unwrap();
    assert_eq!(host.receive(&out), Err(ChannelError::OutOfStep));
    assert_eq!(drain(&mut host), [b"once".to_vec()]);
}

#[test]
fn channel_loses_sync_if_peer_exceeds_flow_control_window() {
    let mut host = synced_host();
    let mut refused = None;
    for sequence in 0..10_000 {
        let mut out = Vec::new();
        frame::write_data(sequence, 0, true, &[], &mut out);
        refused = refused.or(host.receive(&out).err());
        assert!(host.buffered_bytes() <= 300 << 10);
    }
    assert_eq!(refused, Some(ChannelError::OutOfStep));
}

#[test]
fn channel_loses_sync_on_unterminated_message_over_size_limit() {
    let mut host = synced_host();
    let mut refused = None;
    for sequence in 0..10 {
        let mut out = Vec::new();
        frame::write_data(sequence, 0, false, &[0; frame::CHUNK], &mut out);
        refused = refused.or(host.receive(&out).err());
    }
    assert_eq!(refused, Some(ChannelError::OutOfStep));
    assert!(host.buffered_bytes() <= TO_HOST_MESSAGE_MAX + (64 << 10));
}

#[test]
fn channel_loses_sync_on_acknowledgement_of_unsent_data() {
    let mut host = synced_host();
    let mut out = Vec::new();
    frame::write_ack(1, &mut out);
    assert_eq!(host.receive(&out), Err(ChannelError::OutOfStep));
}

#[test]
fn sum_based_checksum_is_used_only_if_peer_supports_it() {
    for (newest, flags) in [(SUMS_SINCE - 1, 1), (SUMS_SINCE, 3)] {
        let mut wire = Wire::with_protocol(SUMS_SINCE);
        wire.guest = Endpoint::guest(1..=newest);
        wire.reconnect();
        wire.settle();
        wire.host.send(b"one").unwrap();
        wire.guest.send(b"two").unwrap();
        assert_eq!([wire.host.outgoing()[5], wire.guest.outgoing()[5]], [flags; 2]);
        wire.settle();
        assert_eq!(drain(&mut wire.guest), [b"one".to_vec()]);
        assert_eq!(drain(&mut wire.host), [b"two".to_vec()]);
    }
}

#[test]
fn sum_based_checksum_detects_truncation_and_reordering() {
    let payload: Vec<u8> = (1..=101).collect();
    let mut intact = Vec::new();
    frame::write_summed_data(1, 2, false, &payload, &mut intact);
    let mut reordered = intact.clone();
    reordered[frame::HEADER..].rotate_left(8);
    let mut cases = vec![reordered];
    for end in frame::HEADER..intact.len() {
        let mut cut = intact[..end].to_vec();
        cut.resize(intact.len(), 0);
        cases.push(cut);
    }
    for bytes in cases {
        let mut decoder = Decoder::default();
        decoder.push(&bytes);
        assert!(decoder.next(Mode::InSync).is_err(), "{bytes:?}");
    }
}

#[test]
fn frame_encoding_with_sum_based_checksum_is_stable() {
    let payload = b"a word, hi";
    let mut out = Vec::new();
    frame::write_summed_data(1, 2, true, payload, &mut out);
    let mut expected = vec![0xb7, b'c', b'h', 0x1a, 3, 3, 0, 0, 10, 0, 0, 0];
    expected.extend_from_slice(&1u64.to_le_bytes());
    expected.extend_from_slice(&2u64.to_le_bytes());
    let sum = u64::from_le_bytes(*b"a word, ") + u64::from_le_bytes(*b"hi\0\0\0\0\0\0");
    let sums = [sum.to_le_bytes(), sum.to_le_bytes()].concat();
    let covered = [&expected[4..], &sums[..]].concat();
    expected.extend_from_slice(&crc32fast::hash(&covered).to_le_bytes());
    expected.extend_from_slice(payload);
    assert_eq!(out, expected);
}

#[test]
fn data_frame_encoding_is_stable() {
    let mut out = Vec::new();
    frame::write_data(1, 2, true, b"hi", &mut out);
    let mut expected = vec![0xb7, b'c', b'h', 0x1a, 3, 1, 0, 0, 2, 0, 0, 0];
    expected.extend_from_slice(&1u64.to_le_bytes());
    expected.extend_from_slice(&2u64.to_le_bytes());
    expected.extend_from_slice(&crc32fast::hash(&[&expected[4..], b"hi"].concat()).to_le_bytes());
    expected.extend_from_slice(b"hi");
    assert_eq!(out, expected);
    let mut decoder = Decoder::default();
    decoder.push(&out);
    let frame = Frame::Data { sequence: 1, taken: 2, last: true, payload: b"hi".to_vec() };
    assert_eq!(decoder.next(Mode::InSync), Ok(Some(frame)));
}
