//! The outgoing link to one peer. It sends the peer's queued messages and reconnects after a
//! failure, until the queue is closed.

use std::sync::atomic::Ordering;
use std::time::Duration;

use berth_wire::link::{Link, LinkError, LinkReceiver, LinkSender};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

use super::{IDLE_TIMEOUT, KEEPALIVE_INTERVAL, NetContext, PeerError};
use crate::core::CoreInput;
use crate::message::{LinkPurpose, PeerMessage};
use crate::options::ReplicaId;
use crate::outbox::PeerQueue;

const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// Queued messages are batched into one frame, up to about this many bytes.
const FRAME_BYTES: usize = 1 << 20;

pub(super) async fn run(context: NetContext, mut queue: PeerQueue) {
    let (peer, address) = (queue.peer, queue.address);
    let mut backoff = BACKOFF_MIN;
    let mut has_warned = false;
    // The peer's message queue is closed when the peer leaves the Raft group.
    while !queue.queue.is_closed() {
        let opened = match context.connect(peer, address, LinkPurpose::Messages).await {
            Ok((link, protocol)) => {
                wait_for_acceptance(&context, peer, link).await.map(|halves| (halves, protocol))
            }
            Err(error) => Err(error),
        };
        match opened {
            Ok((halves, protocol)) => {
                tracing::info!(id = context.id, peer, "connected to a replica");
                (backoff, has_warned) = (BACKOFF_MIN, false);
                // Discard messages that were queued for the previous connection.
                while queue.queue.try_recv().is_ok() {}
                queue.connected.store(true, Ordering::Release);
                context.metrics.peers_connected.inc();
                // Ignore a send error: if the Raft loop has exited, this task ends soon too.
                let _ = context.inbox.push(CoreInput::LinkUp);
                let error = send_messages(&context, &mut queue, halves, protocol).await;
                queue.connected.store(false, Ordering::Release);
                context.metrics.peers_connected.dec();
                let _ = context.inbox.push(CoreInput::LinkDown(peer));
                tracing::info!(id = context.id, peer, %error, "link to a replica closed");
            }
            Err(error) if has_warned => {
                tracing::debug!(id = context.id, peer, %error, "still cannot connect to a replica")
            }
            Err(error) => {
                has_warned = true;
                let error = &error as &dyn std::error::Error;
                tracing::warn!(
                    id = context.id,
                    peer,
                    error,
                    "cannot connect to a replica; retrying"
                );
            }
        }
        tokio::select! {
            () = sleep(backoff) => backoff = (backoff * 2).min(BACKOFF_MAX),
            () = context.peer_connected.notified() => backoff = BACKOFF_MIN,
        }
    }
}

/// Waits for the peer's first keepalive, which it sends as soon as it accepts the link. Until then,
/// the peer may still reject the link.
async fn wait_for_acceptance(
    context: &NetContext,
    peer: ReplicaId,
    link: Link,
) -> Result<(LinkSender, LinkReceiver), PeerError> {
    let (sender, mut receiver) = link.split();
    let first =
        timeout(IDLE_TIMEOUT, receiver.receive()).await.map_err(|_| PeerError::TimedOut)??;
    handle_incoming(context, peer, first)?;
    Ok((sender, receiver))
}

/// Handles a message that a peer sent back on this replica's outgoing link. Only keepalives and
/// notices of this replica's removal from the group arrive that way.
fn handle_incoming(
    context: &NetContext,
    from: ReplicaId,
    incoming: Option<PeerMessage>,
) -> Result<(), PeerError> {
    let message = incoming.ok_or(PeerError::Closed)?;
    if matches!(message, PeerMessage::Removed { .. }) {
        // Ignore a send error: the Raft loop may have exited.
        let _ = context.inbox.push(CoreInput::Peer { from, message });
        return Err(PeerError::WeAreRemoved);
    }
    Ok(())
}

/// Sends queued messages until the link closes, and returns the reason.
async fn send_messages(
    context: &NetContext,
    queue: &mut PeerQueue,
    (mut sender, mut receiver): (LinkSender, LinkReceiver),
    protocol: u16,
) -> PeerError {
    let mut keepalive = interval(KEEPALIVE_INTERVAL);
    keepalive.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut last_received = Instant::now();
    loop {
        let mut messages = tokio::select! {
            message = queue.queue.recv() => match message {
                Some(first) => collect_batch(queue, first),
                None => return PeerError::Stopping,
            },
            _ = keepalive.tick() => {
                if last_received.elapsed() > IDLE_TIMEOUT {
                    return PeerError::TimedOut;
                }
                vec![PeerMessage::Pulse]
            }
            received = receiver.receive() => {
                let incoming = received.map_err(PeerError::from);
                if let Err(error) = incoming.and_then(|incoming| handle_incoming(context, queue.peer, incoming)) {
                    return error;
                }
                last_received = Instant::now();
                continue;
            }
        };
        messages.retain(|message| message.protocol() <= protocol);
        match timeout(IDLE_TIMEOUT, sender.send(&messages)).await {
            Ok(Ok(())) => {}
            // The batch of messages is too large; the link itself works. Raft entries cannot cause
            // this error, because their size limit is far below the frame limit.
            Ok(Err(LinkError::TooLong { length, limit })) => {
                tracing::error!(length, limit, "messages to a replica exceed the frame size limit");
                return LinkError::TooLong { length, limit }.into();
            }
            Ok(Err(error)) => return error.into(),
            Err(_) => return PeerError::TimedOut,
        }
    }
}

fn collect_batch(queue: &mut PeerQueue, first: PeerMessage) -> Vec<PeerMessage> {
    let mut bytes = first.estimated_size();
    let mut messages = vec![first];
    while bytes < FRAME_BYTES {
        let Ok(next) = queue.queue.try_recv() else { break };
        bytes += next.estimated_size();
        messages.push(next);
    }
    messages
}
