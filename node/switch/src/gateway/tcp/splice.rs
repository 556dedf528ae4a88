//! Relays a TCP connection between two guests.
//!
//! Data is copied once, from the receive buffer of one stack to the send buffer of the other. That
//! happens before either stack sends, so an acknowledgement also carries the reopened window.

use super::Connection;
use tokio::time::sleep;

/// Relays bytes until both directions have closed. A reset at one end resets the other.
pub async fn splice(mut one: Connection, mut other: Connection) {
    let mut unfinished = loop {
        one.stack.pass_to(&mut other.stack);
        other.stack.pass_to(&mut one.stack);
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
        receiver.stack.receive(packet);
        one.take_received();
        other.take_received();
    };
    // Both guests have closed their directions, but one has not acknowledged all its data yet.
    let _ended = unfinished.relay(&mut tokio::io::empty()).await;
}

fn abort(mut one: Connection, mut other: Connection) {
    one.stack.abort();
    other.stack.abort();
}
