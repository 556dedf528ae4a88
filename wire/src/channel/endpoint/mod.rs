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

/// How much is encoded ahead of the pipe.
const OUTBOX: usize = 128 << 10;

/// Whether the endpoint is in sync with its peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SyncState {
    /// The host never connected, or damage was found; on a guest: waits for a Hello.
    Out,
    /// The host said Hello and waits for the reply with this nonce.
    Greeting(u64),
    In,
    /// No common protocol, or a guest that forgot: for good.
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
    /// The sequence number after its last chunk.
    end: u64,
}

/// One end of the channel.
#[derive(Debug)]
pub struct Endpoint {
    side: Side,
    protocols: RangeInclusive<u16>,
    agreed: Option<u16>,
    step: SyncState,
    /// Host: own; guest: of the host that it talks to.
    incarnation: Option<u64>,
    /// Rises each time a guest hears a host endpoint that it did not know.
    hosts_met: u64,
    decoder: Decoder,

    expected: u64,
    taken: u64,
    ack_due: bool,
    assembling: Vec<u8>,
    assembling_cost: usize,
    inbox: VecDeque<Message>,
    inbox_cost: usize,

    /// Sent or to be sent, and not yet taken by the peer.
    queue: VecDeque<Chunk>,
    queue_cost: usize,
    /// Sequence number of the front of `queue`.
    base: u64,
    /// Sequence number of the next chunk to encode.
    cursor: u64,
    outbox: Vec<u8>,
    outbox_start: usize,
    lost_due: bool,
}

impl Endpoint {
    /// The node's end. It is silent until [`Self::reconnected`].
    pub fn host(protocols: RangeInclusive<u16>) -> Endpoint {
        Endpoint::new(Side::Host, protocols)
    }

    /// The agent's end. It is silent until a host says hello.
    pub fn guest(protocols: RangeInclusive<u16>) -> Endpoint {
        Endpoint::new(Side::Guest, protocols)
    }

    fn new(side: Side, protocols: RangeInclusive<u16>) -> Endpoint {
        Endpoint {
            side,
            protocols,
            agreed: None,
            step: SyncState::Out,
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

    /// The protocol that both speak, once they have met.
    pub fn protocol(&self) -> Option<u16> {
        self.agreed
    }

    /// Whether messages flow now, as far as this end knows.
    pub fn in_step(&self) -> bool {
        self.step == SyncState::In
    }

    /// Guest: how many host endpoints it has met. Each new one knows nothing of what was said
    /// before.
    pub fn hosts_met(&self) -> u64 {
        self.hosts_met
    }

    /// Whether the peer has taken everything that was sent.
    pub fn all_taken(&self) -> bool {
        self.queue.is_empty()
    }

    /// Queues a message. It is sent when in step, and again after a cut, until the peer has taken
    /// it.
    pub fn send(&mut self, payload: &[u8]) -> Result<(), Full> {
        self.send_whole(payload.to_vec())
    }

    /// As [`Self::send`], without a copy of what fits one frame.
    pub fn send_whole(&mut self, payload: Vec<u8>) -> Result<(), Full> {
        let (limit, window) = match self.side {
            Side::Host => (TO_GUEST_MESSAGE_MAX, TO_GUEST_WINDOW),
            Side::Guest => (TO_HOST_MESSAGE_MAX, TO_HOST_WINDOW),
        };
        if payload.len() > limit {
            return Err(Full::TooLong { length: payload.len(), limit });
        }
        let pieces = payload.len().div_ceil(CHUNK).max(1);
        let whole = payload.len() + pieces * cost(0);
        if self.queue_cost + whole > window {
            return Err(Full::Window);
        }
        self.queue_cost += whole;
        if pieces == 1 {
            self.queue.push_back(Chunk { payload, last: true });
            return Ok(());
        }
        for piece in 0..pieces {
            let end = payload.len().min((piece + 1) * CHUNK);
            let chunk = payload[piece * CHUNK..end].to_vec();
            self.queue.push_back(Chunk { payload: chunk, last: piece + 1 == pieces });
        }
        Ok(())
    }

    /// How long a message may be that is taken now; a long one takes a little more than its length.
    pub fn room(&self) -> usize {
        let window = match self.side {
            Side::Host => TO_GUEST_WINDOW,
            Side::Guest => TO_HOST_WINDOW,
        };
        window.saturating_sub(self.queue_cost).saturating_sub(cost(0))
    }

    /// The next message of the peer. Taking it acknowledges it.
    pub fn pop(&mut self) -> Option<Vec<u8>> {
        let message = self.inbox.pop_front()?;
        self.inbox_cost -= message.cost;
        self.taken = message.end;
        self.ack_due = true;
        Some(message.payload)
    }

    /// Bytes to write to the pipe now; empty when there is nothing to say.
    pub fn outgoing(&mut self) -> &[u8] {
        if self.outbox_start == self.outbox.len() {
            self.outbox.clear();
            self.outbox_start = 0;
            self.fill_outbox();
        }
        &self.outbox[self.outbox_start..]
    }

    /// The first `count` bytes of [`Self::outgoing`] went into the pipe.
    pub fn written(&mut self, count: usize) {
        assert!(count <= self.outbox.len() - self.outbox_start, "wrote more than was outgoing");
        self.outbox_start += count;
    }

    /// Takes in bytes of the pipe, as they came.
    pub fn receive(&mut self, bytes: &[u8]) -> Result<(), ChannelError> {
        if let SyncState::Ended(error) = self.step {
            return Err(error);
        }
        self.decoder.push(bytes);
        let mut outcome = Ok(());
        loop {
            let mode = match (self.step, self.side) {
                (SyncState::In, _) => Mode::InStep,
                (SyncState::Out, Side::Guest) => Mode::SeekHello,
                (SyncState::Greeting(nonce), _) => Mode::SeekReply(nonce),
                // Nothing that comes before the next hello means anything.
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
                        self.forget_outgoing();
                        self.step = SyncState::Ended(error);
                    }
                }
            }
        }
    }

    fn accept(&mut self, frame: Frame) -> Result<(), ChannelError> {
        match (frame, self.side) {
            (Frame::Hello(hello), Side::Guest) => self.greet(&hello),
            (Frame::HelloReply(reply), Side::Host) => match self.step {
                SyncState::Greeting(_) => self.on_hello_reply(&reply),
                // A reply to a hello that a later one overtook.
                SyncState::In | SyncState::Out | SyncState::Ended(_) => Ok(()),
            },
            (Frame::Data { sequence, taken, last, payload }, _) => {
                self.release(taken)?;
                self.take_in(sequence, last, payload)
            }
            (Frame::Ack { taken }, _) => self.release(taken),
            (Frame::Lost, Side::Host)
            | (Frame::Hello(_), Side::Host)
            | (Frame::HelloReply(_), Side::Guest)
            | (Frame::Lost, Side::Guest) => Err(ChannelError::OutOfStep),
        }
    }

    /// The peer has taken everything below `taken`.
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

    fn take_in(&mut self, sequence: u64, last: bool, payload: Vec<u8>) -> Result<(), ChannelError> {
        let (limit, window) = match self.side {
            Side::Host => (TO_HOST_MESSAGE_MAX, TO_HOST_WINDOW),
            Side::Guest => (TO_GUEST_MESSAGE_MAX, TO_GUEST_WINDOW),
        };
        let held = self.inbox_cost + self.assembling_cost + cost(payload.len());
        if sequence != self.expected
            || held > window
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
        self.forget_outgoing();
        self.step = SyncState::Out;
        self.lost_due = self.side == Side::Guest;
    }

    fn forget_outgoing(&mut self) {
        self.outbox.clear();
        self.outbox_start = 0;
    }

    fn fill_outbox(&mut self) {
        if std::mem::take(&mut self.lost_due) {
            frame::write_lost(&mut self.outbox);
        }
        if self.step != SyncState::In {
            return;
        }
        let write_data = if self.agreed >= Some(SUMS_SINCE) {
            frame::write_summed_data
        } else {
            frame::write_data
        };
        while self.outbox.len() < OUTBOX {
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
    /// Bytes of payload and buffers that this end keeps.
    pub(super) fn held(&self) -> usize {
        self.inbox_cost
            + self.assembling_cost
            + self.queue_cost
            + self.outbox.len()
            + self.decoder.held()
    }
}
