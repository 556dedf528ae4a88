//! The channel handshake: the host's Hello, the guest's reply, and protocol negotiation.

use super::{Endpoint, Side, SyncState};
use crate::channel::error::ChannelError;
use crate::channel::frame::{self, FILLER, Hello, HelloReply};

impl Endpoint {
    /// Starts a handshake by sending a Hello, after the pipe was reconnected or lost sync. Host
    /// only. The caller must supply a fresh random `nonce`.
    pub fn reconnected(&mut self, nonce: u64) {
        assert!(self.side == Side::Host, "only the host sends Hello");
        if matches!(self.sync_state, SyncState::Ended(_)) {
            return;
        }
        let incarnation = *self.incarnation.get_or_insert(nonce);
        self.decoder.clear();
        self.discard_outgoing();
        self.sync_state = SyncState::AwaitingReply(nonce);
        let hello = Hello {
            nonce,
            incarnation,
            expected: self.expected,
            taken: self.taken,
            protocol_min: *self.protocols.start(),
            protocol_max: *self.protocols.end(),
        };
        self.outbox.resize(FILLER, 0);
        frame::write_hello(&hello, &mut self.outbox);
    }

    /// Handles a Hello on the guest. The sender is either the known host endpoint reconnecting, or
    /// a new host endpoint.
    pub(super) fn on_hello(&mut self, hello: &Hello) -> Result<(), ChannelError> {
        self.discard_outgoing();
        self.lost_due = false;
        let fresh = self.incarnation != Some(hello.incarnation);
        if fresh {
            self.incarnation = Some(hello.incarnation);
            self.hosts_met += 1;
            self.expected = 0;
            self.taken = 0;
            self.assembling = Vec::new();
            self.assembling_cost = 0;
            // Drop the messages that were received from the previous host end but not yet popped.
            // The guest would respond to them, and the new host end would not expect these
            // responses.
            self.inbox.clear();
            self.inbox_cost = 0;
            self.cursor = self.base;
        } else {
            self.release(hello.taken)?;
            if hello.expected < self.base || hello.expected > self.next_sequence() {
                return Err(ChannelError::OutOfStep);
            }
            self.cursor = hello.expected;
        }
        let reply = HelloReply {
            nonce: hello.nonce,
            fresh,
            expected: self.expected,
            sends_from: self.cursor,
            protocol_min: *self.protocols.start(),
            protocol_max: *self.protocols.end(),
        };
        frame::write_hello_reply(&reply, &mut self.outbox);
        self.negotiated_protocol = self.negotiate_protocol(hello.protocol_min, hello.protocol_max);
        // Without a common protocol version, stay out of sync and wait for a Hello from a
        // compatible host. The HelloReply already reports the guest's supported versions to the
        // current host.
        self.sync_state =
            if self.negotiated_protocol.is_some() { SyncState::In } else { SyncState::Out };
        self.ack_due = true;
        Ok(())
    }

    /// Handles the guest's HelloReply on the host.
    pub(super) fn on_hello_reply(&mut self, reply: &HelloReply) -> Result<(), ChannelError> {
        let (min, max) = (reply.protocol_min, reply.protocol_max);
        let agreed =
            self.negotiate_protocol(min, max).ok_or(ChannelError::Protocol { min, max })?;
        if self.negotiated_protocol.is_none() {
            self.expected = reply.sends_from;
            self.taken = reply.sends_from;
        } else if reply.fresh || reply.sends_from != self.expected {
            return Err(ChannelError::GuestForgot);
        }
        if reply.expected < self.base || reply.expected > self.next_sequence() {
            return Err(ChannelError::GuestForgot);
        }
        self.negotiated_protocol = Some(agreed);
        self.cursor = reply.expected;
        self.sync_state = SyncState::In;
        self.ack_due = true;
        Ok(())
    }

    fn negotiate_protocol(&self, min: u16, max: u16) -> Option<u16> {
        let highest = max.min(*self.protocols.end());
        (min <= highest && *self.protocols.start() <= highest).then_some(highest)
    }
}
