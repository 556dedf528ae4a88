//! Does the work that a sender left to its NIC: TCP segmentation and checksums.

use super::{
    CHECKSUM, CWR, FIN, FLAGS, GSO_NONE, GSO_TCP4, GSO_TCP6, Layout, NEEDS_CHECKSUM, PSH, SEQUENCE,
    VNET_HEADER, be16, set16, sum,
};
use crate::driver::FRAME_MAX;
use crate::fabric::DropReason;
use berth_model::network::GATEWAY_MAC;

/// Maximum number of segments per frame. It bounds the work that a guest can cause with a tiny
/// segment size.
const SEGMENTS_MAX: usize = 1024;

/// Turns a frame with a `virtio_net_hdr` into ordinary frames. On an error, none is emitted.
pub fn segment(read: &[u8], mut emit: impl FnMut(Vec<u8>)) -> Result<(), DropReason> {
    let (header, frame) = read.split_first_chunk::<VNET_HEADER>().ok_or(DropReason::Malformed)?;
    let [size, start, offset] = [4, 6, 8].map(|at| usize::from(be16(header, at).swap_bytes()));
    let start = (header[0] & NEEDS_CHECKSUM != 0).then_some(start);
    match header[1] {
        GSO_NONE if frame.len() <= FRAME_MAX => {
            let mut frame = frame.to_vec();
            if let Some(start) = start {
                // Reject checksum offsets outside the frame or within its first 18 bytes. A
                // checksum written there would alter the Ethernet header or VLAN tag, which
                // identify the sender.
                if start < 18 || start + offset + 2 > frame.len() {
                    return Err(DropReason::Malformed);
                }
                complete_checksum(&mut frame, start, offset);
            }
            emit(frame);
            Ok(())
        }
        GSO_TCP4 | GSO_TCP6 if is_tcp_for_gateway(frame) => {
            emit(frame.to_vec());
            Ok(())
        }
        GSO_TCP4 | GSO_TCP6 => {
            split(frame, Layout::of(frame, start).ok_or(DropReason::Malformed)?, size, emit)
        }
        _ => Err(DropReason::Malformed),
    }
}

/// Whether a frame is untagged TCP for the gateway. Such a frame needs neither segmentation nor a
/// checksum, because the gateway terminates or rewrites it. VLAN-tagged frames are excluded,
/// because the switch enforces the rate limits of their NICs.
pub fn is_tcp_for_gateway(frame: &[u8]) -> bool {
    frame.starts_with(&GATEWAY_MAC) && Layout::of(frame, None).is_some_and(|it| it.ip == 14)
}

/// Splits a TCP frame that exceeds `mtu`. Any other frame is emitted unchanged, or rejected if it
/// is longer than [`FRAME_MAX`].
pub fn fit(frame: &[u8], mtu: u16, mut emit: impl FnMut(Vec<u8>)) -> Result<(), DropReason> {
    let mtu = usize::from(mtu);
    match Layout::of(frame, None).filter(|it| frame.len() - it.ip > mtu) {
        Some(layout) => split(frame, layout, mtu.saturating_sub(layout.payload - layout.ip), emit),
        None if frame.len() > FRAME_MAX => Err(DropReason::Malformed),
        None => {
            emit(frame.to_vec());
            Ok(())
        }
    }
}

/// Like [`fit`], for a TCP frame whose checksums are not valid.
pub fn finish(
    mut frame: Vec<u8>,
    mtu: u16,
    mut emit: impl FnMut(Vec<u8>),
) -> Result<(), DropReason> {
    let layout = Layout::of(&frame, None).ok_or(DropReason::Malformed)?;
    if frame.len() - layout.ip > usize::from(mtu) {
        return fit(&frame, mtu, emit);
    }
    set_checksums(&mut frame, layout);
    emit(frame);
    Ok(())
}

fn split(
    frame: &[u8],
    layout: Layout,
    size: usize,
    mut emit: impl FnMut(Vec<u8>),
) -> Result<(), DropReason> {
    let (headers, payload) = frame.split_at(layout.payload);
    if !(1..=size * SEGMENTS_MAX).contains(&payload.len()) || headers.len() + size > FRAME_MAX {
        return Err(DropReason::Malformed);
    }
    let Layout { ip, tcp, .. } = layout;
    for (number, piece) in payload.chunks(size).enumerate() {
        let mut segment = [headers, piece].concat();
        if layout.is_ipv4 {
            set16(&mut segment, ip + 4, be16(frame, ip + 4).wrapping_add(number as u16));
        }
        let sequence = layout.sequence(frame).wrapping_add((number * size) as u32);
        segment[tcp + SEQUENCE..][..4].copy_from_slice(&sequence.to_be_bytes());
        if number > 0 {
            segment[tcp + FLAGS] &= !CWR;
        }
        if (number + 1) * size < payload.len() {
            segment[tcp + FLAGS] &= !(FIN | PSH);
        }
        set_checksums(&mut segment, layout);
        emit(segment);
    }
    Ok(())
}

/// Sets the IP length and both checksums of a TCP frame.
fn set_checksums(frame: &mut [u8], layout: Layout) {
    layout.finish_ip(frame);
    let pseudo_header = layout.pseudo_header_sum(frame);
    set16(frame, layout.tcp + CHECKSUM, pseudo_header);
    complete_checksum(frame, layout.tcp, CHECKSUM);
}

/// Completes a partial checksum. On entry, the checksum field must hold the sum of the
/// pseudo-header.
fn complete_checksum(frame: &mut [u8], start: usize, offset: usize) {
    let checksum = !sum(&frame[start..]);
    // Write a zero checksum as 0xffff, because in UDP zero means that there is no checksum.
    set16(frame, start + offset, if checksum == 0 { 0xffff } else { checksum });
}
