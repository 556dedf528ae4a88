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
const IPV6_FRAGMENT_HEADER: u8 = 44;

#[derive(Default)]
pub struct Fragments(Mutex<BTreeMap<(NetworkId, Ipv4Addr), Vec<Reassembly>>>);

/// The fragments of one packet received so far.
struct Reassembly {
    key: (Ipv4Addr, IpProtocol, u16),
    started_at: Instant,
    /// The IP header of the first fragment.
    header: Option<Vec<u8>>,
    /// Fragment payloads by offset.
    contents: BTreeMap<usize, Vec<u8>>,
    /// Total payload length, known once the last fragment has arrived.
    length: Option<usize>,
}

impl Fragments {
    /// Returns `packet` itself if it is not a fragment, or the packet that it completes. Returns
    /// `None` while fragments are missing.
    pub fn reassemble<'a>(
        &self,
        network: NetworkId,
        packet: &'a [u8],
    ) -> Result<Option<Cow<'a, [u8]>>, DropReason> {
        if packet.first().is_some_and(|first| first >> 4 == 6) {
            let is_fragment = packet.get(6) == Some(&IPV6_FRAGMENT_HEADER);
            return if is_fragment {
                Err(DropReason::Fragment)
            } else {
                Ok(Some(Cow::Borrowed(packet)))
            };
        }
        let header = parse_ipv4(packet)?;
        if !header.more_frags() && header.frag_offset() == 0 {
            return Ok(Some(Cow::Borrowed(packet)));
        }
        let mut pending = self.lock();
        let from = (network, header.src_addr());
        let reassemblies = pending.entry(from).or_default();
        let now = Instant::now();
        let before = reassemblies.len();
        reassemblies.retain(|reassembly| now - reassembly.started_at < REASSEMBLY_TIMEOUT);
        let mut has_discarded = reassemblies.len() < before;
        let key = (header.dst_addr(), header.next_header(), header.ident());
        let mut reassembly = match reassemblies.iter().position(|reassembly| reassembly.key == key)
        {
            Some(index) => reassemblies.remove(index),
            None => Reassembly::new(key, now),
        };
        reassembly.add(packet, &header);
        let complete = reassembly.assemble();
        if complete.is_none() {
            reassemblies.push(reassembly);
            // Evict the oldest incomplete packets.
            while reassemblies.iter().map(Reassembly::bytes).sum::<usize>() > BYTES_MAX {
                reassemblies.remove(0);
                has_discarded = true;
            }
        }
        if reassemblies.is_empty() {
            pending.remove(&from);
        }
        match complete {
            Some(complete) => Ok(Some(Cow::Owned(complete))),
            None if has_discarded => Err(DropReason::Fragment),
            None => Ok(None),
        }
    }

    /// Discards the pending fragments of removed guests.
    pub fn follow(&self, fabric: &Fabric) {
        self.lock().retain(|(network, guest), _| fabric.route_to(*network, *guest).is_some());
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<(NetworkId, Ipv4Addr), Vec<Reassembly>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Reassembly {
    fn new(key: (Ipv4Addr, IpProtocol, u16), started_at: Instant) -> Reassembly {
        Reassembly { key, started_at, header: None, contents: BTreeMap::new(), length: None }
    }

    fn add(&mut self, packet: &[u8], header: &Ipv4Packet<&[u8]>) {
        let (offset, content) = (usize::from(header.frag_offset()), header.payload());
        if offset == 0 {
            self.header = packet.get(..usize::from(header.header_len())).map(<[u8]>::to_vec);
        }
        if !header.more_frags() {
            self.length = Some(offset + content.len());
        }
        self.contents.insert(offset, content.to_vec());
    }

    /// Memory used by the fragments, including 64 bytes of overhead each.
    fn bytes(&self) -> usize {
        self.contents.values().map(|content| content.len() + 64).sum()
    }

    fn assemble(&self) -> Option<Vec<u8>> {
        let (mut packet, length) = (self.header.clone()?, self.length?);
        let start = packet.len();
        for (offset, content) in &self.contents {
            if start + offset != packet.len() {
                return None;
            }
            packet.extend_from_slice(content);
        }
        if packet.len() != start + length {
            return None;
        }
        let total = u16::try_from(packet.len()).ok()?;
        let mut header = Ipv4Packet::new_unchecked(packet.as_mut_slice());
        header.set_total_len(total);
        header.clear_flags();
        header.set_frag_offset(0);
        header.fill_checksum();
        Some(packet)
    }
}

/// Parses an IPv4 packet. Rejects a header below the minimum length, so that all header fields are
/// safe to write.
fn parse_ipv4(packet: &[u8]) -> Result<Ipv4Packet<&[u8]>, DropReason> {
    let parsed = Ipv4Packet::new_checked(packet).ok();
    let valid = parsed.filter(|it| usize::from(it.header_len()) >= IPV4_HEADER_LEN);
    valid.ok_or(DropReason::Malformed)
}

/// Calls `send` with the packet, or with each fragment if the packet exceeds the MTU.
pub fn fragment(packet: &[u8], mut send: impl FnMut(&[u8])) -> Result<(), DropReason> {
    if packet.len() <= usize::from(MTU) {
        send(packet);
        return Ok(());
    }
    if packet[0] >> 4 != 4 {
        return Err(DropReason::Fragment);
    }
    let parsed = parse_ipv4(packet)?;
    let (header, content) = (&packet[..usize::from(parsed.header_len())], parsed.payload());
    // Fragment offsets must be multiples of 8 bytes.
    let chunk_size = (usize::from(MTU) - header.len()) / 8 * 8;
    let ident: u16 = rand::random();
    for (index, content) in content.chunks(chunk_size).enumerate() {
        let offset = index * chunk_size;
        let mut part = [header, content].concat();
        let length = u16::try_from(part.len()).map_err(|_| DropReason::Malformed)?;
        let mut header = Ipv4Packet::new_unchecked(part.as_mut_slice());
        header.set_total_len(length);
        header.set_ident(ident);
        header.clear_flags();
        header.set_more_frags(offset + content.len() < parsed.payload().len());
        header.set_frag_offset(u16::try_from(offset).map_err(|_| DropReason::Malformed)?);
        header.fill_checksum();
        send(&part);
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
        let content: Vec<u8> = (0..length).map(|index| (index % 251) as u8).collect();
        let (guest, remote) = (([192, 0, 2, 1], 53).into(), ([172, 18, 0, from], 4000).into());
        let flow = Flow { kind: FlowProtocol::Udp, network: NETWORK, guest, remote };
        let packet = packets::udp(&flow, &content).unwrap();
        let mut parts = Vec::new();
        fragment(&packet, |part| parts.push(part.to_vec())).unwrap();
        (content, parts)
    }

    #[test]
    fn fragments_are_reassembled_in_any_order() {
        for length in [0, 1372, 1373, 4000, 65_507] {
            let (content, mut parts) = parts(2, length);
            assert!(parts.iter().all(|part| part.len() <= usize::from(MTU)), "{length}");
            assert_eq!(parts.len() == 1, length <= 1372, "{length}");
            for _ in 0..2 {
                parts.reverse();
                let fragments = Fragments::default();
                let (last, first) = parts.split_last().unwrap();
                for part in first {
                    assert!(matches!(fragments.reassemble(NETWORK, part), Ok(None)));
                }
                let complete = fragments
                    .reassemble(NETWORK, last)
                    .unwrap()
                    .expect("all fragments have arrived");
                assert_eq!(packets::datagram(&complete), Some(content.as_slice()));
                assert!(Ipv4Packet::new_checked(&*complete).unwrap().verify_checksum());
                assert!(fragments.lock().is_empty());
            }
        }
    }

    #[test]
    fn reassembly_memory_is_limited_per_guest() {
        let fragments = Fragments::default();
        let (_, mut other) = parts(3, 4000);
        let rest = other.pop().unwrap();
        other
            .iter()
            .for_each(|part| assert!(matches!(fragments.reassemble(NETWORK, part), Ok(None))));
        let mut lost = 0;
        for _ in 0..100 {
            let (_, parts) = parts(2, 4000);
            lost +=
                usize::from(fragments.reassemble(NETWORK, &parts[0]) == Err(DropReason::Fragment));
        }
        assert!((40..60).contains(&lost), "{lost}");
        assert!(matches!(fragments.reassemble(NETWORK, &rest), Ok(Some(_))));
    }

    #[test]
    fn overlapping_fragments_are_not_reassembled() {
        let fragments = Fragments::default();
        let (_, mut parts) = parts(2, 4000);
        let mut header = Ipv4Packet::new_unchecked(parts[1].as_mut_slice());
        header.set_frag_offset(8);
        for part in &parts {
            assert!(matches!(fragments.reassemble(NETWORK, part), Ok(None)));
        }
    }
}
