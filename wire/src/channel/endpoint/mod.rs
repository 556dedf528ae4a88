//! One end of the channel: its sent data, pending acknowledgements and outgoing bytes.
//!
//! The caller runs the IO loop. It passes received bytes to [`Endpoint::receive`] and takes
//! messages from [`Endpoint::pop`]. It writes as much of [`Endpoint::outgoing`] as the pipe accepts
//! and reports the amount to [`Endpoint::written`].
//!
//! The handshake is in `handshake`. Saving and restoring an endpoint is in `saved`.

mod handshake;
mod saved;

use super::error::{ChannelError, Full};
use super::frame::{self, CHUNK, Decoder, Frame, Mode};
use super::{
    SUMS_SINCE, TO_GUEST_MESSAGE_MAX, TO_GUEST_WINDOW, TO_HOST_MESSAGE_MAX, TO_HOST_WINDOW, cost,
};
use std::collections::VecDeque;
use std::ops::RangeInclusive;

/// Number of bytes of outgoing frames to encode into `outbox` before the caller writes them to the
/// pipe.
const OUTBOX_BYTES: usize = 128 << 10;

/// Whether this end of the channel has completed the handshake with its peer and can exchange data
/// frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SyncState {
    /// Out of sync: the host has not connected yet, or the stream was corrupt. A guest waits for a
    /// Hello.
    Out,
    /// The host has sent a Hello and waits for the reply with this nonce.
    AwaitingReply(u64),
    In,
    /// The channel has failed permanently: host and guest have no protocol version in common, or
    /// the guest has lost its channel state.
    Ended(ChannelError),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Side {
    Host,
    Guest,
}

#[derive(Debug)]
struct Chunk {
    payload: Vec<u8>,
    last: bool,
}

#[derive(Debug)]
struct Message {
    payload: Vec<u8>,
    cost: usize,
    /// The sequence number after this message's last chunk. It is sent to the peer as the
    /// acknowledgement once the message is popped.
    end: u64,
}

/// One end of the channel.
#[derive(Debug)]
pub struct Endpoint {
    side: Side,
    protocols: RangeInclusive<u16>,
    negotiated_protocol: Option<u16>,
    sync_state: SyncState,
    /// Id of the channel's host end, by which the guest distinguishes a reconnect from a new host
    /// end. On a host this is the endpoint's own id; on a guest it is the current peer's id.
    incarnation: Option<u64>,
    /// On a guest, the number of distinct host ends (distinct `incarnation` values) that have sent
    /// a Hello.
    hosts_met: u64,
    decoder: Decoder,

    expected: u64,
    taken: u64,
    ack_due: bool,
    assembling: Vec<u8>,
    assembling_cost: usize,
    inbox: VecDeque<Message>,
    inbox_cost: usize,

    /// Outgoing message chunks that the peer has not acknowledged, whether or not they have been
    /// sent.
    queue: VecDeque<Chunk>,
    queue_cost: usize,
    /// Sequence number of the oldest unacknowledged outgoing chunk, which is the first element of
    /// `queue`.
    base: u64,
    /// Sequence number of the next chunk in `queue` to be encoded as a frame for sending.
    cursor: u64,
    outbox: Vec<u8>,
    outbox_start: usize,
    lost_due: bool,
}

impl Endpoint {
    /// Creates the node's end of a channel. It sends nothing until [`Self::reconnected`] is called.
    pub fn host(protocols: RangeInclusive<u16>) -> Endpoint {
        Endpoint::new(Side::Host, protocols)
    }

    /// Creates the guest agent's end of a channel. It sends nothing until it receives a Hello.
    pub fn guest(protocols: RangeInclusive<u16>) -> Endpoint {
        Endpoint::new(Side::Guest, protocols)
    }

    fn new(side: Side, protocols: RangeInclusive<u16>) -> Endpoint {
        Endpoint {
            side,
            protocols,
            negotiated_protocol: None,
            sync_state: SyncState::Out,
            incarnation: None,
            hosts_met: 0,
            decoder: Decoder::default(),
            expected: 0,
            taken: 0,
            ack_due: false,
            assembling: Vec::new(),
            assembling_cost: 0,
            inbox: VecDeque::new(),
            inbox_cost: 0,
            queue: VecDeque::new(),
            queue_cost: 0,
            base: 0,
            cursor: 0,
            outbox: Vec::new(),
            outbox_start: 0,
            lost_due: false,
        }
    }

    /// Returns the negotiated protocol version, or `None` before the first handshake.
    pub fn protocol(&self) -> Option<u16> {
        self.negotiated_protocol
    }

    /// Returns whether this end considers the channel in sync, so that messages can flow.
    pub fn is_in_sync(&self) -> bool {
        self.sync_state == SyncState::In
    }

    /// On a guest, returns the number of distinct host ends that have connected to this channel.
    /// When the number rises, the new host end knows nothing of the messages exchanged with its
    /// predecessor.
    pub fn hosts_met(&self) -> u64 {
        self.hosts_met
    }

    /// Returns whether the peer has acknowledged every message.
    pub fn all_taken(&self) -> bool {
        self.queue.is_empty()
    }

    /// Queues a message. The message is sent once the channel is in sync, and resent after a
    /// disconnect until the peer acknowledges it.
    pub fn send(&mut self, payload: &[u8]) -> Result<(), Full> {
        self.send_owned(payload.to_vec())
    }

    /// Like [`Self::send`], but takes ownership to avoid copying a payload that fits in one frame.
    pub fn send_owned(&mut self, payload: Vec<u8>) -> Result<(), Full> {
        let (limit, window) = match self.side {
            Side::Host => (TO_GUEST_MESSAGE_MAX, TO_GUEST_WINDOW),
            Side::Guest => (TO_HOST_MESSAGE_MAX, TO_HOST_WINDOW),
        };
        if payload.len() > limit {
            return Err(Full::TooLong { length: payload.len(), limit });
        }
        let chunk_count = payload.len().div_ceil(CHUNK).max(1);
        let message_cost = payload.len() + chunk_count * cost(0);
        if self.queue_cost + message_cost > window {
            return Err(Full::Window);
        }
        self.queue_cost += message_cost;
        if chunk_count == 1 {
            self.queue.push_back(Chunk { payload, last: true });
            return Ok(());
        }
        for chunk_index in 0..chunk_count {
            let end = payload.len().min((chunk_index + 1) * CHUNK);
            let chunk = payload[chunk_index * CHUNK..end].to_vec();
            self.queue.push_back(Chunk { payload: chunk, last: chunk_index + 1 == chunk_count });
        }
        Ok(())
    }

    /// Returns the length of the longest message that currently fits in the send window. A message
    /// that spans several frames uses slightly more of the window than its length.
    pub fn room(&self) -> usize {
        let window = match self.side {
            Side::Host => TO_GUEST_WINDOW,
            Side::Guest => TO_HOST_WINDOW,
        };
        window.saturating_sub(self.queue_cost).saturating_sub(cost(0))
    }

    /// Returns the next message from the peer, and acknowledges it.
    pub fn pop(&mut self) -> Option<Vec<u8>> {
        let message = self.inbox.pop_front()?;
        self.inbox_cost -= message.cost;
        self.taken = message.end;
        self.ack_due = true;
        Some(message.payload)
    }

    /// Returns the bytes to write to the pipe. Empty if there is nothing to send.
    pub fn outgoing(&mut self) -> &[u8] {
        if self.outbox_start == self.outbox.len() {
            self.outbox.clear();
            self.outbox_start = 0;
            self.fill_outbox();
        }
        &self.outbox[self.outbox_start..]
    }

    /// Records that the first `count` bytes of [`Self::outgoing`] were written to the pipe.
    pub fn written(&mut self, count: usize) {
        assert!(
            count <= self.outbox.len() - self.outbox_start,
            "wrote more bytes than were queued"
        );
        self.outbox_start += count;
    }

    /// Processes bytes read from the pipe, in chunks of any size.
    pub fn receive(&mut self, bytes: &[u8]) -> Result<(), ChannelError> {
        if let SyncState::Ended(error) = self.sync_state {
            return Err(error);
        }
        self.decoder.push(bytes);
        let mut outcome = Ok(());
        loop {
            let mode = match (self.sync_state, self.side) {
                (SyncState::In, _) => Mode::InSync,
                (SyncState::Out, Side::Guest) => Mode::SeekHello,
                (SyncState::AwaitingReply(nonce), _) => Mode::SeekReply(nonce),
                // An out-of-sync host discards all input until it sends the next Hello.
                (SyncState::Out, Side::Host) => {
                    self.decoder.clear();
                    return outcome;
                }
                (SyncState::Ended(error), _) => {
                    self.decoder.clear();
                    return Err(error);
                }
            };
            let accepted = match self.decoder.next(mode) {
                Ok(None) => return outcome,
                Ok(Some(frame)) => self.accept(frame),
                Err(frame::Damaged) => Err(ChannelError::OutOfStep),
            };
            if let Err(error) = accepted {
                outcome = Err(error);
                match error {
                    ChannelError::OutOfStep => self.lose_sync(),
                    ChannelError::GuestForgot | ChannelError::Protocol { .. } => {
                        self.discard_outgoing();
                        self.sync_state = SyncState::Ended(error);
                    }
                }
            }
        }
    }

    fn accept(&mut self, frame: Frame) -> Result<(), ChannelError> {
        match (frame, self.side) {
            (Frame::Hello(hello), Side::Guest) => self.on_hello(&hello),
            (Frame::HelloReply(reply), Side::Host) => match self.sync_state {
                SyncState::AwaitingReply(_) => self.on_hello_reply(&reply),
                // The host is not waiting for a handshake reply, so this HelloReply answers an
                // outdated Hello. Ignore it.
                SyncState::In | SyncState::Out | SyncState::Ended(_) => Ok(()),
            },
            (Frame::Data { sequence, taken, last, payload }, _) => {
                self.release(taken)?;
                self.receive_chunk(sequence, last, payload)
            }
            (Frame::Ack { taken }, _) => self.release(taken),
            (Frame::Lost, Side::Host)
            | (Frame::Hello(_), Side::Host)
            | (Frame::HelloReply(_), Side::Guest)
            | (Frame::Lost, Side::Guest) => Err(ChannelError::OutOfStep),
        }
    }

    /// Drops the queued chunks with sequence numbers below `taken`, which the peer has
    /// acknowledged.
    fn release(&mut self, taken: u64) -> Result<(), ChannelError> {
        if taken > self.cursor {
            return Err(ChannelError::OutOfStep);
        }
        while self.base < taken {
            let Some(chunk) = self.queue.pop_front() else { break };
            self.queue_cost -= cost(chunk.payload.len());
            self.base += 1;
        }
        Ok(())
    }

    fn receive_chunk(
        &mut self,
        sequence: u64,
        last: bool,
        payload: Vec<u8>,
    ) -> Result<(), ChannelError> {
        let (limit, window) = match self.side {
            Side::Host => (TO_HOST_MESSAGE_MAX, TO_HOST_WINDOW),
            Side::Guest => (TO_GUEST_MESSAGE_MAX, TO_GUEST_WINDOW),
        };
        let buffered_cost = self.inbox_cost + self.assembling_cost + cost(payload.len());
        if sequence != self.expected
            || buffered_cost > window
            || self.assembling.len() + payload.len() > limit
        {
            return Err(ChannelError::OutOfStep);
        }
        self.expected += 1;
        self.assembling_cost += cost(payload.len());
        if self.assembling.is_empty() {
            self.assembling = payload;
        } else {
            self.assembling.extend_from_slice(&payload);
        }
        if last {
            let message = Message {
                payload: std::mem::take(&mut self.assembling),
                cost: std::mem::take(&mut self.assembling_cost),
                end: self.expected,
            };
            self.inbox_cost += message.cost;
            self.inbox.push_back(message);
        }
        Ok(())
    }

    fn lose_sync(&mut self) {
        self.discard_outgoing();
        self.sync_state = SyncState::Out;
        self.lost_due = self.side == Side::Guest;
    }

    fn discard_outgoing(&mut self) {
        self.outbox.clear();
        self.outbox_start = 0;
    }

    fn fill_outbox(&mut self) {
        if std::mem::take(&mut self.lost_due) {
            frame::write_lost(&mut self.outbox);
        }
        if self.sync_state != SyncState::In {
            return;
        }
        let write_data = if self.negotiated_protocol >= Some(SUMS_SINCE) {
            frame::write_summed_data
        } else {
            frame::write_data
        };
        while self.outbox.len() < OUTBOX_BYTES {
            let Some(chunk) = usize::try_from(self.cursor - self.base)
                .ok()
                .and_then(|index| self.queue.get(index))
            else {
                break;
            };
            let (sequence, taken) = (self.cursor, self.taken);
            write_data(sequence, taken, chunk.last, &chunk.payload, &mut self.outbox);
            self.cursor += 1;
            self.ack_due = false;
        }
        if std::mem::take(&mut self.ack_due) {
            frame::write_ack(self.taken, &mut self.outbox);
        }
    }

    fn next_sequence(&self) -> u64 {
        self.base + self.queue.len() as u64
    }
}

#[cfg(test)]
impl Endpoint {
    /// Returns the number of bytes that this endpoint holds in payloads and buffers.
    pub(super) fn buffered_bytes(&self) -> usize {
        self.inbox_cost
            + self.assembling_cost
            + self.queue_cost
            + self.outbox.len()
            + self.decoder.buffered_bytes()
    }
}
