//! Property tests of the channel: random messages over pipes that are cut at any byte, and
//! malformed input.

use super::*;
use proptest::prelude::*;

#[derive(Clone, Debug)]
enum Op {
    ToGuest(usize),
    ToHost(usize),
    Move(usize),
    Take,
    Cut((f64, f64), (f64, f64)),
}

fn op() -> impl Strategy<Value = Op> {
    let part = || (0.0..=1.0f64, 0.0..=1.0f64);
    prop_oneof![
        3 => prop_oneof![0..200usize, 30_000..100_000usize].prop_map(Op::ToGuest),
        3 => prop_oneof![0..200usize, 30_000..100_000usize].prop_map(Op::ToHost),
        6 => prop_oneof![1..100usize, 1000..100_000usize].prop_map(Op::Move),
        3 => Just(Op::Take),
        2 => (part(), part()).prop_map(|(a, b)| Op::Cut(a, b)),
    ]
}

/// Builds a payload that starts with `number`, so that reordering and duplicates are detectable.
fn message(number: usize, length: usize) -> Vec<u8> {
    let mut payload = number.to_le_bytes().to_vec();
    payload.extend((0..length).map(|i| (i * 31 + number * 7) as u8));
    payload
}

proptest! {
    #[test]
    fn messages_arrive_exactly_once_in_order_despite_disconnects(
        ops in prop::collection::vec(op(), 1..80), protocol in 1..=SUMS_SINCE,
    ) {
        let mut wire = Wire::with_protocol(protocol);
        wire.reconnect();
        let (mut sent_guest, mut sent_host) = (Vec::new(), Vec::new());
        let (mut at_guest, mut at_host) = (Vec::new(), Vec::new());
        for op in ops {
            match op {
                Op::ToGuest(length) => {
                    let payload = message(sent_guest.len(), length);
                    if wire.host.send(&payload).is_ok() {
                        sent_guest.push(payload);
                    }
                }
                Op::ToHost(length) => {
                    let payload = message(sent_host.len(), length);
                    if wire.guest.send(&payload).is_ok() {
                        sent_host.push(payload);
                    }
                }
                Op::Move(most) => wire.step(most),
                Op::Take => {
                    at_guest.extend(drain(&mut wire.guest));
                    at_host.extend(drain(&mut wire.host));
                }
                Op::Cut(to_guest, to_host) => wire.cut(to_guest, to_host),
            }
        }
        wire.cut((0.0, 0.5), (0.5, 1.0));
        finish(&mut wire, &mut at_guest, &mut at_host);
        prop_assert!(at_guest == sent_guest, "messages to the guest differ from those sent");
        prop_assert!(at_host == sent_host, "messages to the host differ from those sent");
        prop_assert!(wire.host.all_taken() && wire.guest.all_taken());
    }

    #[test]
    fn guest_messages_arrive_in_order_across_host_restarts(
        lives in prop::collection::vec(prop::collection::vec(op(), 1..20), 1..6),
    ) {
        let mut wire = Wire::new();
        let mut sent = Vec::new();
        let mut got = Vec::new();
        for life in lives {
            wire.host = Endpoint::host(1..=1);
            wire.reconnect();
            for op in life {
                match op {
                    Op::ToHost(length) => {
                        let payload = message(sent.len(), length);
                        if wire.guest.send(&payload).is_ok() {
                            sent.push(payload);
                        }
                    }
                    Op::ToGuest(length) => drop(wire.host.send(&vec![3; length])),
                    Op::Move(most) => wire.step(most),
                    Op::Take => {
                        drain(&mut wire.guest);
                        got.extend(drain(&mut wire.host));
                    }
                    Op::Cut(to_guest, to_host) => wire.cut(to_guest, to_host),
                }
            }
            let length = wire.to_host.len() / 2;
            wire.to_host.drain(..length);
        }
        wire.host = Endpoint::host(1..=1);
        wire.reconnect();
        finish(&mut wire, &mut Vec::new(), &mut got);
        // After the host endpoint was replaced, the guest may resend from its oldest unacknowledged
        // message. Duplicates are therefore allowed, but no message may be skipped.
        let mut next = 0;
        for payload in got {
            let at = sent.iter().position(|one| *one == payload);
            let at = at.expect("every received message was sent");
            prop_assert!(at <= next, "message {next} was skipped");
            next = at + 1;
        }
        prop_assert_eq!(next, sent.len());
    }

    #[test]
    fn garbage_input_causes_no_panic_or_unbounded_memory(
        pieces in prop::collection::vec(piece(), 1..60),
        host in any::<bool>(),
    ) {
        let mut endpoint = if host { Endpoint::host(1..=1) } else { Endpoint::guest(1..=1) };
        if host {
            endpoint.reconnected(NONCE);
        }
        for piece in pieces {
            let _any_verdict_will_do = endpoint.receive(&piece);
            let count = endpoint.outgoing().len();
            endpoint.written(count);
            prop_assert!(endpoint.buffered_bytes() <= (5 << 20) + piece.len());
        }
    }
}

const NONCE: u64 = 99;

/// Generates valid frames, corrupted or truncated frames, and random bytes.
fn piece() -> impl Strategy<Value = Vec<u8>> {
    let number = || prop_oneof![0..4u64, any::<u64>()];
    let frames = prop_oneof![
        (number(), number(), any::<bool>(), 0..40_000usize).prop_map(|(a, b, last, length)| {
            let mut out = Vec::new();
            let payload = vec![5; length.min(frame::CHUNK)];
            if length % 2 == 0 {
                frame::write_data(a, b, last, &payload, &mut out);
            } else {
                frame::write_summed_data(a, b, last, &payload, &mut out);
            }
            out
        }),
        number().prop_map(|taken| {
            let mut out = Vec::new();
            frame::write_ack(taken, &mut out);
            out
        }),
        (number(), number(), number(), any::<u16>()).prop_map(
            |(incarnation, expected, taken, max)| {
                let mut out = Vec::new();
                let hello = frame::Hello {
                    nonce: NONCE,
                    incarnation,
                    expected,
                    taken,
                    protocol_min: 1,
                    protocol_max: max,
                };
                frame::write_hello(&hello, &mut out);
                out
            }
        ),
        (number(), number(), any::<bool>()).prop_map(|(expected, sends_from, fresh)| {
            let mut out = Vec::new();
            let reply = frame::HelloReply {
                nonce: NONCE,
                fresh,
                expected,
                sends_from,
                protocol_min: 1,
                protocol_max: 1,
            };
            frame::write_hello_reply(&reply, &mut out);
            out
        }),
        prop::collection::vec(any::<u8>(), 0..300),
    ];
    (frames, any::<prop::sample::Index>(), any::<u8>(), 0..4u8).prop_map(
        |(mut bytes, at, value, damage)| {
            if !bytes.is_empty() {
                let at = at.index(bytes.len());
                match damage {
                    0 => bytes[at] = value,
                    1 => bytes.truncate(at),
                    _ => {}
                }
            }
            bytes
        },
    )
}
