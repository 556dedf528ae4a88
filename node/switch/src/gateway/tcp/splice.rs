//! Relays a TCP connection between two guests.
//!
//! Data is copied once, from the receive buffer of one stack to the send buffer of the other. That
//! happens before either stack sends, so an acknowledgement also carries the reopened window.

use super::{Connection, Stack};
use smoltcp::iface::PollIngressSingleResult;
use smoltcp::socket::tcp::RecvError;
use tokio::time::sleep;

/// Relays bytes until both directions have closed. A reset at one end resets the other.
pub async fn splice(mut one: Connection, mut other: Connection) {
    let mut unfinished = loop {
        one.stack.ingest();
        other.stack.ingest();
        pass(&mut one.stack, &mut other.stack);
        pass(&mut other.stack, &mut one.stack);
        let delay = one.stack.poll().min(other.stack.poll());
        match (one.stack.outcome(), other.stack.outcome()) {
            (Some(Err(_)), _) | (_, Some(Err(_))) => return abort(one, other),
            (Some(Ok(())), _) => {
                drop(one);
                break other;
            }
            (None, Some(Ok(()))) => {
                drop(other);
                break one;
            }
            (None, None) => {}
        }
        let (received, receiver) = tokio::select! {
            received = one.handle.receive() => (received, &mut one),
            received = other.handle.receive() => (received, &mut other),
            () = sleep(delay) => continue,
        };
        let Some(packet) = received else { return abort(one, other) };
        receiver.stack.device.received.push_back(packet);
        one.take_received();
        other.take_received();
    };
    // Both guests have closed their directions, but one has not acknowledged all its data yet.
    let _ended = unfinished.relay(&mut tokio::io::empty()).await;
}

/// Moves the data that `from` has received to `to`, and then the end of the stream.
fn pass(from: &mut Stack, to: &mut Stack) {
    let has_ended = from.guest_ended;
    let (source, sink) = (from.socket(), to.socket());
    while source.can_recv() && sink.can_send() {
        let _is_open = source.recv(|bytes| (sink.send_slice(bytes).unwrap_or(0), ()));
    }
    if !has_ended && sink.may_send() && source.recv(|_| (0, ())) == Err(RecvError::Finished) {
        sink.close();
        (from.guest_ended, to.remote_ended) = (true, true);
    }
}

fn abort(mut one: Connection, mut other: Connection) {
    one.abort();
    other.abort();
}

impl Stack {
    /// Processes the received packets, without sending data.
    fn ingest(&mut self) {
        self.advance_clock();
        let Stack { interface, sockets, device, now, .. } = self;
        while interface.poll_ingress_single(*now, device, sockets) != PollIngressSingleResult::None
        {
        }
    }
}
