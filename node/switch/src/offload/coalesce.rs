//! Merges consecutive segments of one TCP connection into one frame, as Linux's GRO does.

use super::{
    ACK, CHECKSUM, FLAGS, GSO_TCP4, GSO_TCP6, Layout, NEEDS_CHECKSUM, PSH, SEQUENCE, VNET_HEADER,
    add, be16, set16, sum,
};

const MERGED_MAX: usize = u16::MAX as usize;

/// A TCP frame into which the following segments of its connection are merged.
pub struct Coalesced {
    /// Space for a `virtio_net_hdr`, then the frame.
    bytes: Vec<u8>,
    /// `None` if the frame is not plain TCP data.
    layout: Option<Layout>,
    first_length: usize,
    /// The payload's ones' complement sum. It is derived from the segments' checksums, so a damaged
    /// payload stays detectable.
    payload_sum: u16,
}

impl Coalesced {
    pub fn new(frame: &[u8]) -> Coalesced {
        let layout = data_segment(frame);
        let payload_sum = layout.map_or(0, |layout| !headers_sum(layout, frame));
        let bytes = [&[0; VNET_HEADER], frame].concat();
        Coalesced { bytes, layout, first_length: frame.len(), payload_sum }
    }

    pub fn is_tcp(&self) -> bool {
        self.layout.is_some()
    }

    pub fn is_tcp_over_ipv4(&self) -> bool {
        self.layout.is_some_and(|layout| layout.is_ipv4)
    }

    /// Whether the sender is in the middle of a burst. The last segment of a burst has the PSH
    /// flag.
    pub fn expects_more(&self) -> bool {
        self.layout.is_some_and(|it| self.bytes[VNET_HEADER + it.tcp + FLAGS] & PSH == 0)
    }

    /// Appends the payload of `next` if it continues this frame. Returns whether it did.
    pub fn append(&mut self, next: &[u8]) -> bool {
        let Some(layout) = self.layout.filter(|it| data_segment(next) == Some(*it)) else {
            return false;
        };
        let (frame, payload) = (&self.bytes[VNET_HEADER..], &next[layout.payload..]);
        let (length, size) = (frame.len() - layout.payload, self.first_length - layout.payload);
        let continues = length.is_multiple_of(size)
            && payload.len() <= size
            && frame.len() + payload.len() <= MERGED_MAX
            && layout.sequence(next) == layout.sequence(frame).wrapping_add(length as u32)
            && have_same_headers(layout, frame, next);
        if continues {
            let next_sum = !headers_sum(layout, next);
            let next_sum = if length.is_multiple_of(2) { next_sum } else { next_sum.swap_bytes() };
            self.payload_sum = add(self.payload_sum, next_sum);
            self.bytes[VNET_HEADER + layout.tcp + FLAGS] |= next[layout.tcp + FLAGS];
            self.bytes.reserve_exact(VNET_HEADER + MERGED_MAX - self.bytes.len());
            self.bytes.extend_from_slice(payload);
        }
        continues
    }

    /// Returns the merged frame, prefixed with a `virtio_net_hdr` that lets the receiver split it
    /// into segments again.
    pub fn with_vnet_header(&mut self) -> &[u8] {
        if let Some(layout) = self.merged() {
            let (header, frame) = self.bytes.split_at_mut(VNET_HEADER);
            layout.finish_ip(frame);
            set16(frame, layout.tcp + CHECKSUM, layout.pseudo_header_sum(frame));
            header[0] = NEEDS_CHECKSUM;
            header[1] = if layout.is_ipv4 { GSO_TCP4 } else { GSO_TCP6 };
            let size = self.first_length - layout.payload;
            for (at, value) in [(2, layout.payload), (4, size), (6, layout.tcp), (8, CHECKSUM)] {
                set16(header, at, (value as u16).swap_bytes());
            }
        }
        &self.bytes
    }

    /// Returns the merged frame for a NIC without offloads. The frame may exceed the MTU, so the
    /// IPv4 "don't fragment" flag is cleared: a guest that routes the packet must be able to
    /// fragment it. IPv6 has no equivalent, because its routers never fragment.
    pub fn plain(&mut self) -> &[u8] {
        let merged = self.merged();
        let frame = &mut self.bytes[VNET_HEADER..];
        if let Some(layout) = merged {
            if layout.is_ipv4 {
                frame[layout.ip + 6] = 0;
            }
            layout.finish_ip(frame);
            set16(frame, layout.tcp + CHECKSUM, 0);
            set16(frame, layout.tcp + CHECKSUM, !add(headers_sum(layout, frame), self.payload_sum));
        }
        frame
    }

    fn merged(&self) -> Option<Layout> {
        self.layout.filter(|_| self.bytes.len() > VNET_HEADER + self.first_length)
    }
}

/// The layout of an unpadded segment that has data and no control flags.
fn data_segment(frame: &[u8]) -> Option<Layout> {
    Layout::of(frame, None).filter(|layout| {
        let (field, start) = layout.length_field();
        frame.len() > layout.payload
            && frame.len() == start + usize::from(be16(frame, field))
            && frame[layout.tcp + FLAGS] & !PSH == ACK
    })
}

/// The ones' complement sum of the pseudo-header and the TCP header, for the TCP checksum.
fn headers_sum(layout: Layout, frame: &[u8]) -> u16 {
    add(layout.pseudo_header_sum(frame), sum(&frame[layout.tcp..layout.payload]))
}

/// Compares the headers of two frames, except for lengths, IPv4 IDs, checksums, sequence numbers
/// and TCP flags.
fn have_same_headers(layout: Layout, one: &[u8], other: &[u8]) -> bool {
    let Layout { is_ipv4, ip, tcp, payload } = layout;
    [
        0..layout.length_field().0,
        ip + 6..ip + 10,
        ip + if is_ipv4 { 12 } else { 10 }..tcp + SEQUENCE,
        tcp + SEQUENCE + 4..tcp + FLAGS,
        tcp + FLAGS + 1..tcp + CHECKSUM,
        tcp + CHECKSUM + 2..payload,
    ]
    .into_iter()
    .all(|range| one[range.clone()] == other[range])
}
