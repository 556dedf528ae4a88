//! Segmentation offload for a NIC that has none.
//!
//! QEMU's socket backend offers no offloads. The guest agent therefore gives TCP routes a large
//! MTU, and the switch raises the maximum segment size (MSS) in each SYN that it delivers. The guest
//! then sends large segments, which [`super::fit`] splits. Without either half, nothing changes.

use super::{CHECKSUM, FLAGS, Layout, add, be16, set16, sum};

const SYN: u8 = 0x02;
/// Largest TCP payload per segment. A guest needs contiguous memory for each segment, and this size
/// fits four pages.
const PAYLOAD_MAX: u16 = 15_000;
/// The lengths of the IPv4 and TCP headers, and of the timestamp option.
const HEADERS: u16 = 40;
const TIMESTAMPS: u16 = 12;
/// Smallest MTU for which the TCP maximum segment size is raised. With a smaller MTU, one large
/// segment would be split into a long burst of packets.
const MTU_MIN: u16 = 576;

/// Raises the MSS of an IPv4 SYN whose sender accepts packets of `mtu`. Other frames are unchanged.
pub fn raise_mss(frame: &mut [u8], mtu: u16) {
    let is_syn = |it: &Layout| it.is_ipv4 && frame[it.tcp + FLAGS] & SYN != 0;
    let Some(Layout { tcp, payload, .. }) = Layout::of(frame, None).filter(is_syn) else { return };
    let options = &mut frame[tcp + 20..payload];
    let is_full = |at: &usize| mtu >= MTU_MIN && be16(options, *at) >= mtu - HEADERS;
    let Some(at) = find_mss(options).filter(is_full) else { return };
    // Make the MSS a multiple of the payload of one MTU-sized packet, because only full-size
    // packets can be merged again for the receiver.
    let piece = mtu - HEADERS - TIMESTAMPS;
    let before = sum(options);
    set16(options, at, PAYLOAD_MAX / piece * piece + TIMESTAMPS);
    let change = add(!before, sum(options));
    set16(frame, tcp + CHECKSUM, !add(!be16(frame, tcp + CHECKSUM), change));
}

/// Returns the offset of the MSS value in the TCP options. Returns `None` if the connection uses
/// TCP-MD5 or TCP-AO, because signed segments cannot be split.
fn find_mss(options: &[u8]) -> Option<usize> {
    const MD5: u8 = 19;
    const AUTHENTICATION: u8 = 29;
    let (mut at, mut found) = (0, None);
    loop {
        at += match *options.get(at..)? {
            [] | [0, ..] => return found,
            [1, ..] => 1,
            [2, 4, _, _, ..] => {
                found = Some(at + 2);
                4
            }
            [MD5 | AUTHENTICATION, ..] | [_] | [_, 0 | 1, ..] => return None,
            [_, length, ..] => usize::from(length),
        };
    }
}
