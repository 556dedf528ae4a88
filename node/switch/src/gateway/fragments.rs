//! IPv4 fragmentation: reassembles datagrams from guests and fragments datagrams to them.
//!
//! Guarantees:
//! - The pending fragments of one guest are limited to the size of one maximum-length datagram.
//! - Overlapping fragments never form a packet.
//!
//! IPv6 fragments are dropped and counted.

use super::packets::PACKET_MAX;
use crate::fabric::{DropReason, Fabric};
use berth_model::NetworkId;
use berth_model::network::MTU;
use smoltcp::wire::{IPV4_HEADER_LEN, IpProtocol, Ipv4Packet};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// Timeout for the missing fragments of a packet, as in Linux.
const REASSEMBLY_TIMEOUT: Duration = Duration::from_secs(30);
/// Reassembly memory limit per guest: one maximum-length packet plus per-fragment overhead.
const BYTES_MAX: usize = PACKET_MAX + (8 << 10);
/// The next header value of an IPv6 fragment.
const PART_OF_IPV6: u8 = 44;

#[derive(Default)]
pub struct Fragments(Mutex<BTreeMap<(NetworkId, Ipv4Addr), Vec<Reassembly>>>);

/// The fragments of one packet received so far.
struct Reassembly {
    of: (Ipv4Addr, IpProtocol, u16),
    since: Instant,
    /// The IP header of the first fragment.
    head: Option<Vec<u8>>,
    /// Fragment payloads by offset.
    contents: BTreeMap<usize, Vec<u8>>,
    /// Total payload length, known once the last fragment has arrived.
    length: Option<usize>,
}

impl Fragments {
    /// Returns `packet` itself if it is not a fragment, or the packet that it completes. Returns
    /// `None` while fragments are missing.
    pub fn join<'a>(
        &self,
        network: NetworkId,
        packet: &'a [u8],
    ) -> Result<Option<Cow<'a, [u8]>>, DropReason> {
        if packet.first().is_some_and(|first| first >> 4 == 6) {
            let is_part = packet.get(6) == Some(&PART_OF_IPV6);
            return if is_part {
                Err(DropReason::Fragment)
            } else {
                Ok(Some(Cow::Borrowed(packet)))
            };
        }
        let head = opened(packet)?;
        if !head.more_frags() && head.frag_offset() == 0 {
            return Ok(Some(Cow::Borrowed(packet)));
        }
        let mut known = self.lock();
        let from = (network, head.src_addr());
        let of_guest = known.entry(from).or_default();
        let now = Instant::now();
        let before = of_guest.len();
        of_guest.retain(|parts| now - parts.since < REASSEMBLY_TIMEOUT);
        let mut is_lost = of_guest.len() < before;
        let of = (head.dst_addr(), head.next_header(), head.ident());
        let mut parts = match of_guest.iter().position(|parts| parts.of == of) {
            Some(place) => of_guest.remove(place),
            None => Reassembly::new(of, now),
        };
        parts.add(packet, &head);
        let whole = parts.whole();
        if whole.is_none() {
            of_guest.push(parts);
            // Evict the oldest incomplete packets.
            while of_guest.iter().map(Reassembly::bytes).sum::<usize>() > BYTES_MAX {
                of_guest.remove(0);
                is_lost = true;
            }
        }
        if of_guest.is_empty() {
            known.remove(&from);
        }
        match whole {
            Some(whole) => Ok(Some(Cow::Owned(whole))),
            None if is_lost => Err(DropReason::Fragment),
            None => Ok(None),
        }
    }

    /// Discards the pending fragments of removed guests.
    pub fn follow(&self, fabric: &Fabric) {
        self.lock().retain(|(network, guest), _| fabric.way_to(*network, *guest).is_some());
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<(NetworkId, Ipv4Addr), Vec<Reassembly>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Reassembly {
    fn new(of: (Ipv4Addr, IpProtocol, u16), since: Instant) -> Reassembly {
        Reassembly { of, since, head: None, contents: BTreeMap::new(), length: None }
    }

    fn add(&mut self, packet: &[u8], head: &Ipv4Packet<&[u8]>) {
        let (begin, content) = (usize::from(head.frag_offset()), head.payload());
        if begin == 0 {
            self.head = packet.get(..usize::from(head.header_len())).map(<[u8]>::to_vec);
        }
        if !head.more_frags() {
            self.length = Some(begin + content.len());
        }
        self.contents.insert(begin, content.to_vec());
    }

    /// Memory used by the fragments, including 64 bytes of overhead each.
    fn bytes(&self) -> usize {
        self.contents.values().map(|content| content.len() + 64).sum()
    }

    fn whole(&self) -> Option<Vec<u8>> {
        let (mut packet, length) = (self.head.clone()?, self.length?);
        let start = packet.len();
        for (begin, content) in &self.contents {
            if start + begin != packet.len() {
                return None;
            }
            packet.extend_from_slice(content);
        }
        if packet.len() != start + length {
            return None;
        }
        let total = u16::try_from(packet.len()).ok()?;
        let mut head = Ipv4Packet::new_unchecked(packet.as_mut_slice());
        head.set_total_len(total);
        head.clear_flags();
        head.set_frag_offset(0);
        head.fill_checksum();
        Some(packet)
    }
}

/// Parses an IPv4 packet. Rejects a header below the minimum length, so that all header fields are
/// safe to write.
fn opened(packet: &[u8]) -> Result<Ipv4Packet<&[u8]>, DropReason> {
    let opened = Ipv4Packet::new_checked(packet).ok();
    let sound = opened.filter(|it| usize::from(it.header_len()) >= IPV4_HEADER_LEN);
    sound.ok_or(DropReason::Malformed)
}

/// Calls `send` with the packet, or with each fragment if the packet exceeds the MTU.
pub fn cut(packet: &[u8], mut say: impl FnMut(&[u8])) -> Result<(), DropReason> {
    if packet.len() <= usize::from(MTU) {
        say(packet);
        return Ok(());
    }
    if packet[0] >> 4 != 4 {
        return Err(DropReason::Fragment);
    }
    let whole = opened(packet)?;
    let (head, content) = (&packet[..usize::from(whole.header_len())], whole.payload());
    // Fragment offsets must be multiples of 8 bytes.
    let room = (usize::from(MTU) - head.len()) / 8 * 8;
    let number: u16 = rand::random();
    for (place, content) in content.chunks(room).enumerate() {
        let begin = place * room;
        let mut part = [head, content].concat();
        let length = u16::try_from(part.len()).map_err(|_| DropReason::Malformed)?;
        let mut head = Ipv4Packet::new_unchecked(part.as_mut_slice());
        head.set_total_len(length);
        head.set_ident(number);
        head.clear_flags();
        head.set_more_frags(begin + content.len() < whole.payload().len());
        head.set_frag_offset(u16::try_from(begin).map_err(|_| DropReason::Malformed)?);
        head.fill_checksum();
        say(&part);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::packets::{self, Flow, FlowProtocol};
    use super::*;

    const NETWORK: NetworkId = NetworkId::from_bytes([1; 32]);

    /// Returns a payload of `length` bytes and the fragments of its UDP packet from
    /// 172.18.0.`from`.
    fn parts(from: u8, length: usize) -> (Vec<u8>, Vec<Vec<u8>>) {
        let content: Vec<u8> = (0..length).map(|place| (place % 251) as u8).collect();
        let (guest, remote) = (([192, 0, 2, 1], 53).into(), ([172, 18, 0, from], 4000).into());
        let flow = Flow { kind: FlowProtocol::Udp, network: NETWORK, guest, remote };
        let packet = packets::udp(&flow, &content).unwrap();
        let mut parts = Vec::new();
        cut(&packet, |part| parts.push(part.to_vec())).unwrap();
        (content, parts)
    }

    #[test]
    fn what_was_cut_is_whole_again_in_any_order() {
        for length in [0, 1372, 1373, 4000, 65_507] {
            let (content, mut parts) = parts(2, length);
            assert!(parts.iter().all(|part| part.len() <= usize::from(MTU)), "{length}");
            assert_eq!(parts.len() == 1, length <= 1372, "{length}");
            for _ in 0..2 {
                parts.reverse();
                let fragments = Fragments::default();
                let (last, first) = parts.split_last().unwrap();
                for part in first {
                    assert!(matches!(fragments.join(NETWORK, part), Ok(None)));
                }
                let whole = fragments.join(NETWORK, last).unwrap().expect("all are there");
                assert_eq!(packets::datagram(&whole), Some(content.as_slice()));
                assert!(Ipv4Packet::new_checked(&*whole).unwrap().verify_checksum());
                assert!(fragments.lock().is_empty());
            }
        }
    }

    #[test]
    fn one_guest_has_room_for_one_and_takes_none_from_others() {
        let fragments = Fragments::default();
        let (_, mut other) = parts(3, 4000);
        let rest = other.pop().unwrap();
        other.iter().for_each(|part| assert!(matches!(fragments.join(NETWORK, part), Ok(None))));
        let mut lost = 0;
        for _ in 0..100 {
            let (_, parts) = parts(2, 4000);
            lost += usize::from(fragments.join(NETWORK, &parts[0]) == Err(DropReason::Fragment));
        }
        assert!((40..60).contains(&lost), "{lost}");
        assert!(matches!(fragments.join(NETWORK, &rest), Ok(Some(_))));
    }

    #[test]
    fn parts_that_overlap_are_no_packet() {
        let fragments = Fragments::default();
        let (_, mut parts) = parts(2, 4000);
        let mut head = Ipv4Packet::new_unchecked(parts[1].as_mut_slice());
        head.set_frag_offset(8);
        for part in &parts {
            assert!(matches!(fragments.join(NETWORK, part), Ok(None)));
        }
    }
}
