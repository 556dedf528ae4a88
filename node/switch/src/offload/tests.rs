//! Offloads, checked against smoltcp's headers and checksums.

use super::*;
use crate::fabric::{DropReason, framed, packet, tagged};
use proptest::prelude::*;
use smoltcp::phy::ChecksumCapabilities;
use smoltcp::wire::{IpAddress, IpProtocol, IpRepr, Ipv4Packet, TcpPacket, TcpSeqNumber};

/// The frames that carry `payload` in segments of `size`. Their sequence numbers wrap around.
pub fn stream(is_ipv4: bool, payload: &[u8], size: usize) -> Vec<Vec<u8>> {
    let [from, to] = [2, 3].map(|last| match is_ipv4 {
        true => IpAddress::v4(10, 0, 0, last),
        false => IpAddress::v6(0xfd00, 0, 0, 0, 0, 0, 0, last.into()),
    });
    let frame = |(number, piece): (usize, &[u8])| {
        let ip = IpRepr::new(from, to, IpProtocol::Tcp, 20 + piece.len(), 64);
        let mut bytes = vec![0; ip.buffer_len()];
        ip.emit(&mut bytes[..], &ChecksumCapabilities::default());
        if is_ipv4 {
            let mut header = Ipv4Packet::new_unchecked(&mut bytes);
            header.set_ident(number as u16);
            header.fill_checksum();
        }
        let mut tcp = TcpPacket::new_unchecked(&mut bytes[ip.header_len()..]);
        tcp.set_header_len(20);
        tcp.set_seq_number(TcpSeqNumber((number * size) as i32 - 1000));
        tcp.set_ack(true);
        tcp.set_psh((number + 1) * size >= payload.len());
        tcp.payload_mut().copy_from_slice(piece);
        tcp.fill_checksum(&from, &to);
        if tcp.checksum() == 0 {
            tcp.set_checksum(0xffff);
        }
        framed(&bytes, [2; 6], [4; 6])
    };
    payload.chunks(size).enumerate().map(frame).collect()
}

pub fn merged(frames: &[Vec<u8>]) -> Coalesced {
    let mut all = Coalesced::new(&frames[0]);
    assert!(frames[1..].iter().all(|frame| all.append(frame)));
    all
}

fn segments(read: &[u8]) -> Result<Vec<Vec<u8>>, DropReason> {
    let mut frames = Vec::new();
    segment(read, |frame| frames.push(frame)).map(|()| frames)
}

/// The payload of an IPv4 frame that may be fragmented and has valid checksums.
fn received(frame: &[u8]) -> Option<Vec<u8>> {
    let ip = Ipv4Packet::new_checked(packet(frame)?).ok()?;
    let tcp = TcpPacket::new_checked(ip.payload()).ok()?;
    let is_valid = tcp.verify_checksum(&ip.src_addr().into(), &ip.dst_addr().into());
    (is_valid && ip.verify_checksum() && !ip.dont_frag()).then(|| tcp.payload().to_vec())
}

proptest! {
    #[test]
    fn segmenting_undoes_coalescing(
        payload in prop::collection::vec(any::<u8>(), 1..5000),
        size in 8_usize..1400, is_ipv4: bool, slot in 0_u8..2,
    ) {
        let frames: Vec<_> = stream(is_ipv4, &payload, size).iter().map(|it| tagged(it, slot)).collect();
        prop_assert_eq!(segments(merged(&frames).with_vnet_header()), Ok(frames));
    }

    #[test]
    fn coalesced_frame_has_valid_checksum_only_if_all_segments_did(
        payload in prop::collection::vec(any::<u8>(), 1400..5000), size in 8_usize..1400,
    ) {
        let mut frames = stream(true, &payload, size);
        prop_assert_eq!(received(merged(&frames).plain()), Some(payload));
        *frames[1].last_mut().unwrap() ^= 1;
        prop_assert_eq!(received(merged(&frames).plain()), None);
    }
}

#[test]
fn segments_with_different_headers_are_not_merged() {
    // `free` lists the header bytes in which two segments may differ and still be merged: the IPv4
    // ID and the checksums.
    for (is_ipv4, free) in [(true, vec![18, 19, 24, 25, 50, 51]), (false, vec![70, 71])] {
        let frames = stream(is_ipv4, &[7; 200], 100);
        let merges = |at: &usize| {
            let mut next = frames[1].clone();
            next[*at] ^= 1;
            Coalesced::new(&frames[0]).append(&next)
        };
        assert_eq!((0..frames[1].len() - 100).filter(merges).collect::<Vec<_>>(), free);
    }
}

#[test]
fn merged_frame_stays_below_64_kib() {
    let frames = stream(true, &vec![7; 70_000], 1000);
    assert!(!merged(&frames[..65]).append(&frames[65]));
}

#[test]
fn coalescing_waits_for_more_segments_only_during_burst() {
    let frames = stream(true, &[7; 300], 100);
    assert_eq!([2, 3].map(|count| merged(&frames[..count]).expects_more()), [true, false]);
}

#[test]
fn partial_checksum_is_completed() {
    let mut read = merged(&stream(true, &[7; 201], 100)).with_vnet_header().to_vec();
    read[1] = GSO_NONE;
    assert_eq!(segments(&read), Ok(stream(true, &[7; 201], 201)));
}

#[test]
fn bad_offload_requests_are_rejected() {
    let good = merged(&stream(true, &[7; 3000], 1000)).with_vnet_header().to_vec();
    let cases = [
        (GSO_TCP4, 4, 0),
        (GSO_TCP4, 4, 2),
        (GSO_TCP4, 4, 5000),
        (GSO_NONE, 6, 0),
        (GSO_NONE, 8, 4000),
        (3, 4, 1000),
    ];
    for (kind, at, value) in cases {
        let mut read = good.clone();
        read[1] = kind;
        set16(&mut read, at, u16::swap_bytes(value));
        assert_eq!(segments(&read), Err(DropReason::Malformed), "{kind} {at} {value}");
    }
}

#[test]
fn large_segment_is_split_to_mtu_unless_sent_to_gateway() {
    let (mut frames, expected) = (Vec::new(), stream(true, &[7; 5000], 1260));
    fit(&stream(true, &[7; 5000], 5000)[0], 1300, |frame| frames.push(frame)).unwrap();
    assert_eq!(frames, expected);
    assert_eq!(fit(&[0; 5000], 1300, drop), Err(DropReason::Malformed));
    let mut read = merged(&expected).with_vnet_header().to_vec();
    read[VNET_HEADER..][..6].copy_from_slice(&berth_model::network::GATEWAY_MAC);
    assert_eq!(segments(&read), Ok(vec![read[VNET_HEADER..].to_vec()]));
}

/// A SYN with eight bytes of options.
pub fn syn(options: [u8; 8]) -> Vec<u8> {
    let mut frame = stream(true, &options, 8).remove(0);
    let mut tcp = TcpPacket::new_unchecked(&mut frame[34..]);
    tcp.set_header_len(28);
    tcp.set_syn(true);
    tcp.fill_checksum(&IpAddress::v4(10, 0, 0, 2), &IpAddress::v4(10, 0, 0, 3));
    frame
}

#[test]
fn mss_is_raised_only_for_full_size_mss_without_tcp_authentication() {
    let ([a, b], [c, d]) = (1360_u16.to_be_bytes(), 14_840_u16.to_be_bytes());
    for (options, raised) in [
        ([2, 4, a, b, 1, 1, 4, 2], Some([2, 4, c, d, 1, 1, 4, 2])),
        ([1, 2, 4, a, b, 0, 0, 0], Some([1, 2, 4, c, d, 0, 0, 0])),
        ([2, 4, a, b - 1, 0, 0, 0, 0], None),
        ([2, 4, a, b, 29, 4, 0, 0], None),
        ([2, 4, a, b, 8, 0, 0, 0], None),
        ([1, 1, 1, 1, 1, 2, 4, a], None),
    ] {
        let mut frame = syn(options);
        raise_mss(&mut frame, 1400);
        assert_eq!(frame, syn(raised.unwrap_or(options)), "{options:?}");
    }
}
