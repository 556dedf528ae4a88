//! A resumable channel over an unreliable byte pipe, for the port between a node and a guest.
//!
//! The host's end of a virtio-serial port can disconnect and reconnect at any byte. Bytes in flight
//! are then lost, or the tail of an old frame arrives first. [`Endpoint`] turns such a pipe into
//! two ordered message streams that survive this. It is a pure state machine: bytes in, bytes out,
//! with no IO, clock or randomness.
//!
//! ```text
//!  host                                             guest
//!  reconnected(nonce) ── filler, Hello{nonce} ────►          any state: discard partial frames
//!                    ◄── HelloReply{nonce} ───────          in sync
//!  in sync           ◄── Data / Ack ─────────────►          in sync
//!                    ◄── Lost ───────────────────           out of sync: accepts only a Hello
//! ```
//!
//! Guarantees: while both endpoints exist, every message arrives exactly once and in order, however
//! often the pipe is cut. A message is acknowledged when the receiver takes it with
//! [`Endpoint::pop`], not when its bytes arrive. If a host endpoint is lost with its process and a
//! new one sends Hello, the guest resends everything that the old one had not taken (at least once,
//! in order, from the oldest). Undelivered messages of the old host endpoint are lost, and the new
//! one sends its state again. An endpoint that is saved and restored elsewhere counts as the same
//! endpoint.
//!
//! Bounds: each direction holds at most one window of unacknowledged messages. [`Full`] is the
//! sender's back-pressure, and a peer that ignores the window is out of sync. No input makes an
//! endpoint hold more than the window and two frames.
//!
//! Does not: encrypt, or detect a hostile peer that follows the protocol.
//!
//! The filler before a Hello is as long as the largest frame, so a truncated frame consumes filler
//! and never the Hello. The payload of a truncated frame is skipped and never parsed as frames.

mod endpoint;
mod error;
mod frame;
#[cfg(test)]
mod tests;

pub use endpoint::Endpoint;
pub use error::{ChannelError, Full};

/// Maximum size of a message to the guest, in bytes. Fits a container spec with a large
/// environment.
pub const TO_GUEST_MESSAGE_MAX: usize = 2 << 20;
/// Largest message to the host, in bytes.
pub const TO_HOST_MESSAGE_MAX: usize = 128 << 10;

/// Flow-control window towards the guest: the limit on unacknowledged data, in [`cost`] units.
const TO_GUEST_WINDOW: usize = 4 << 20;
/// Flow-control window towards the host: the limit on a guest's unacknowledged data. Small, because
/// a host may have to buffer this much for each of a thousand untrusted guests.
const TO_HOST_WINDOW: usize = 256 << 10;

/// First guest protocol version (see `berth_model::guest`) in which data frames may be checksummed
/// with running sums, which are cheaper than a CRC of the payload (see `frame`).
const SUMS_SINCE: u16 = 4;

/// Returns how much of the flow-control window one frame's payload uses: its length plus a fixed
/// overhead, so that the window also bounds a flood of empty messages.
const fn cost(payload: usize) -> usize {
    payload + 64
}
