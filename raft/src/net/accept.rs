//! The Raft listener: authenticates peers and receives their messages.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use berth_wire::link::Link;
use berth_wire::tls::Role;
use berth_wire::unauthenticated::UnauthenticatedLimit;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

use super::{
    FRAME_LIMIT, IDLE_TIMEOUT, KEEPALIVE_INTERVAL, NetContext, PeerError, hello, snapshot,
};
use crate::core::CoreInput;
use crate::handle::InboxRefusal;
use crate::members::CallerStatus;
use crate::message::{LinkPurpose, OpenLink, PeerMessage};
use crate::options::ReplicaId;

/// Maximum number of concurrent handshakes.
const HANDSHAKES_MAX: usize = 64;
/// Delay after a failed `accept`, for example when the process is out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

pub(super) async fn run(context: NetContext, listener: TcpListener) {
    let handshakes = UnauthenticatedLimit::new(HANDSHAKES_MAX);
    let rejected = Arc::new(RejectedReplicas::default());
    loop {
        match listener.accept().await {
            Ok((tcp, address)) => {
                // Drop the connection if too many handshakes are in progress. A legitimate peer
                // will reconnect.
                let Some(handshake_permit) = handshakes.enter(address.ip()) else {
                    tracing::debug!(%address, "too many handshakes in progress; connection closed");
                    continue;
                };
                let (context, rejected) = (context.clone(), rejected.clone());
                tokio::spawn(async move {
                    let opened = open(&context, tcp).await;
                    drop(handshake_permit);
                    let served = match opened {
                        Ok((link, peer, LinkPurpose::Messages)) => {
                            context.peer_connected.notify_waiters();
                            receive_messages(&context, link, peer).await
                        }
                        Ok((link, peer, LinkPurpose::Snapshot)) => {
                            snapshot::receive(&context, link, peer).await
                        }
                        Err(error) => {
                            let is_repeated = rejected.is_repeated(&error);
                            let error = &error as &dyn std::error::Error;
                            if is_repeated {
                                tracing::debug!(%address, error, "connection rejected");
                            } else {
                                tracing::warn!(%address, error, "connection rejected");
                            }
                            return;
                        }
                    };
                    if let Err(error) = served {
                        let error = &error as &dyn std::error::Error;
                        tracing::debug!(%address, error, "link from a replica closed");
                    }
                });
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a raft connection");
                sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

/// Replicas that were rejected because they belong to this cell but not to this group. Each is
/// logged as a warning only once.
///
/// Such replicas remain after a forced recovery or a cancelled join, and keep reconnecting for as
/// long as they run.
#[derive(Default)]
struct RejectedReplicas(Mutex<BTreeSet<ReplicaId>>);

impl RejectedReplicas {
    /// Records a rejection, and returns whether the same replica was rejected before.
    fn is_repeated(&self, error: &PeerError) -> bool {
        let (PeerError::NonMember(id) | PeerError::Removed(id)) = error else { return false };
        !self.0.lock().unwrap_or_else(PoisonError::into_inner).insert(*id)
    }
}

/// Performs the TLS handshake and the Hello exchange, then checks the caller's membership. Returns
/// the link, the caller's ID and the link's purpose.
async fn open(
    context: &NetContext,
    tcp: TcpStream,
) -> Result<(Link, ReplicaId, LinkPurpose), PeerError> {
    let (mut link, identity) = context.tls.accept(tcp, &[Role::Scheduler]).await?;
    link.set_limit(FRAME_LIMIT);
    link.hello(&hello()).await?;
    let opened = timeout(IDLE_TIMEOUT, link.receive::<OpenLink>()).await;
    let OpenLink { from, purpose, address } =
        opened.map_err(|_| PeerError::TimedOut)??.ok_or(PeerError::Closed)?;
    if identity.id != from.to_string() {
        return Err(PeerError::NotItself { named: from, identity });
    }
    let status = context.members.borrow().caller_status(from);
    match status {
        CallerStatus::Member if from != context.id => {
            if let Some(address) = address {
                context
                    .inbox
                    .push(CoreInput::Met { peer: from, address })
                    .map_err(|_| PeerError::Stopping)?;
            }
        }
        // This replica is waiting to join a group, so any peer with a certificate from the cell's
        // CA may add it. Record the peer's listen address, so that responses can be sent there.
        CallerStatus::Inviter => {
            let address = address.ok_or(PeerError::NonMember(from))?;
            context
                .inbox
                .push(CoreInput::Met { peer: from, address })
                .map_err(|_| PeerError::Stopping)?;
        }
        CallerStatus::Removed { at } => {
            link.send(&PeerMessage::Removed { at }).await?;
            link.close().await?;
            return Err(PeerError::Removed(from));
        }
        CallerStatus::Member | CallerStatus::NonMember => return Err(PeerError::NonMember(from)),
    }
    Ok((link, from, purpose))
}

/// Forwards a peer's messages to the Raft loop until the link closes.
async fn receive_messages(
    context: &NetContext,
    link: Link,
    from: ReplicaId,
) -> Result<(), PeerError> {
    let (mut sender, mut receiver) = link.split();
    let mut keepalive = interval(KEEPALIVE_INTERVAL);
    keepalive.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut last_received = Instant::now();
    let mut members = context.members.clone();
    loop {
        tokio::select! {
            received = receiver.receive::<Vec<PeerMessage>>() => {
                let messages = received?.ok_or(PeerError::Closed)?;
                last_received = Instant::now();
                for message in messages {
                    forward_to_loop(context, from, message)?;
                }
            }
            changed = members.changed() => {
                changed.map_err(|_| PeerError::Stopping)?;
                let status = members.borrow_and_update().caller_status(from);
                if let CallerStatus::Removed { at } = status {
                    let notice_sent = timeout(IDLE_TIMEOUT, sender.send(&PeerMessage::Removed { at })).await;
                    notice_sent.map_err(|_| PeerError::TimedOut)??;
                    return Err(PeerError::Removed(from));
                }
            }
            _ = keepalive.tick() => {
                if last_received.elapsed() > IDLE_TIMEOUT {
                    return Err(PeerError::TimedOut);
                }
                let sent = timeout(IDLE_TIMEOUT, sender.send(&PeerMessage::Pulse)).await;
                sent.map_err(|_| PeerError::TimedOut)??;
            }
        }
    }
}

fn forward_to_loop(
    context: &NetContext,
    from: ReplicaId,
    message: PeerMessage,
) -> Result<(), PeerError> {
    if matches!(message, PeerMessage::Pulse) {
        return Ok(());
    }
    context.metrics.messages_received.inc();
    match context.inbox.offer(CoreInput::Peer { from, message }) {
        Ok(()) => Ok(()),
        Err(InboxRefusal::Full) => {
            context.metrics.messages_dropped.inc();
            Ok(())
        }
        Err(InboxRefusal::Gone) => Err(PeerError::Stopping),
    }
}
