//! TCP segmentation and receive offloads. Pure.
//!
//! ```text
//! 64 KiB from a tap ─► segment ─► frames of one MTU: datapath, tunnel ─► Coalesced ─► guest
//! ```
//!
//! A frame costs a guest far more than it costs the switch. So guests exchange large frames where
//! they can, while filters, rate limits and other hosts see only ordinary frames with complete
//! checksums. TCP for the gateway stays whole, because it ends there or is rewritten.

mod coalesce;
mod large_mss;
mod segment;

pub use coalesce::Coalesced;
pub use large_mss::raise_mss;
pub use segment::{finish, fit, is_tcp_for_gateway, segment};

/// The length of a `virtio_net_hdr`, whose fields are little-endian.
const VNET_HEADER: usize = 10;
/// The maximum length of one read from a tap: a `virtio_net_hdr`, a VLAN-tagged Ethernet header and
/// an IPv6 packet.
pub const READ_MAX: usize = VNET_HEADER + 18 + 40 + u16::MAX as usize;
/// After reading this many frames, a task yields, so that the tasks that deliver the frames and
/// other readers can run.
pub const FRAMES_PER_TURN: usize = 32;
/// Values of the `flags` and `gso_type` fields of a `virtio_net_hdr`.
const NEEDS_CHECKSUM: u8 = 1;
const GSO_NONE: u8 = 0;
const GSO_TCP4: u8 = 1;
const GSO_TCP6: u8 = 4;

const TCP: u8 = 6;
/// Offsets in a TCP header.
const SEQUENCE: usize = 4;
const FLAGS: usize = 13;
const CHECKSUM: usize = 16;
const FIN: u8 = 0x01;
const PSH: u8 = 0x08;
const ACK: u8 = 0x10;
const CWR: u8 = 0x80;

/// The offsets of the headers and the payload in a TCP frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Layout {
    is_ipv4: bool,
    ip: usize,
    tcp: usize,
    payload: usize,
}

impl Layout {
    /// `None` unless the frame has a complete TCP header and is no fragment. `tcp` is the offset of
    /// that header, if known; without it, IPv6 extension headers are not accepted.
    fn of(frame: &[u8], tcp: Option<usize>) -> Option<Layout> {
        let ip = if frame.get(12..14)? == [0x81, 0] { 18 } else { 14 };
        let header = frame.get(ip..ip + 20)?;
        let (is_ipv4, tcp) = match (be16(frame, ip - 2), header[0]) {
            (0x0800, first @ 0x45..=0x4f) if header[9] == TCP && be16(header, 6) & 0x3fff == 0 => {
                (true, ip + usize::from(first & 0x0f) * 4)
            }
            (0x86dd, 0x60..=0x6f) if header[6] == TCP => (false, ip + 40),
            (0x86dd, 0x60..=0x6f) => (false, tcp.filter(|tcp| *tcp > ip + 40)?),
            _ => return None,
        };
        let payload = tcp + usize::from(frame.get(tcp + 12)? >> 4) * 4;
        (tcp + 20..=frame.len()).contains(&payload).then_some(Layout { is_ipv4, ip, tcp, payload })
    }

    /// Returns the offset of the IP header's length field, and the frame offset from which that
    /// length is measured.
    fn length_field(self) -> (usize, usize) {
        if self.is_ipv4 { (self.ip + 2, self.ip) } else { (self.ip + 4, self.ip + 40) }
    }

    /// Sets the IP header's length and checksum. The packet must be shorter than 64 KiB.
    fn finish_ip(self, frame: &mut [u8]) {
        let (field, start) = self.length_field();
        set16(frame, field, (frame.len() - start) as u16);
        if self.is_ipv4 {
            set16(frame, self.ip + 10, 0);
            set16(frame, self.ip + 10, !sum(&frame[self.ip..self.tcp]));
        }
    }

    fn pseudo_header_sum(self, frame: &[u8]) -> u16 {
        let addresses = if self.is_ipv4 { 12..20 } else { 8..40 };
        let rest = add(TCP.into(), (frame.len() - self.tcp) as u16);
        add(sum(&frame[self.ip..][addresses]), rest)
    }

    fn sequence(self, frame: &[u8]) -> u32 {
        let at = self.tcp + SEQUENCE;
        u32::from(be16(frame, at)) << 16 | u32::from(be16(frame, at + 2))
    }
}

/// The ones' complement sum of RFC 1071.
fn sum(bytes: &[u8]) -> u16 {
    let (words, rest) = bytes.as_chunks::<4>();
    let mut last = [0; 4];
    last[..rest.len()].copy_from_slice(rest);
    let mut total = u64::from(u32::from_le_bytes(last));
    for word in words {
        total = total.wrapping_add(u32::from_le_bytes(*word).into());
    }
    [0, 16, 32, 48].into_iter().fold(0, |sum, shift| add(sum, (total >> shift) as u16)).swap_bytes()
}

fn add(one: u16, other: u16) -> u16 {
    let (sum, carry) = one.overflowing_add(other);
    sum + u16::from(carry)
}

fn be16(bytes: &[u8], at: usize) -> u16 {
    u16::from_be_bytes([bytes[at], bytes[at + 1]])
}

fn set16(bytes: &mut [u8], at: usize, value: u16) {
    bytes[at..at + 2].copy_from_slice(&value.to_be_bytes());
}

#[cfg(test)]
pub mod tests;
