//! Outgoing messages to other replicas: one bounded queue per peer, drained by that peer's link.
//!
//! Guarantees: sending never blocks. A message is dropped if the peer is disconnected or its queue
//! is full, which Raft tolerates. When a peer leaves the group, its queue is dropped, which closes
//! its link.
//!
//! Does not: keep messages until a peer reconnects, because they would be stale.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use berth_metrics::raft::RaftMetrics;
use tokio::sync::mpsc::{
    Receiver, Sender, UnboundedReceiver, UnboundedSender, channel, unbounded_channel,
};

use crate::message::PeerMessage;
use crate::options::ReplicaId;

const QUEUE_CAPACITY: usize = 4096;

/// The message queues to all peers. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Outbox {
    peers: Arc<RwLock<BTreeMap<ReplicaId, Peer>>>,
    links: UnboundedSender<PeerQueue>,
    metrics: RaftMetrics,
}

struct Peer {
    address: SocketAddr,
    queue: Sender<PeerMessage>,
    connected: Arc<AtomicBool>,
}

/// The receiving end of a peer's queue, owned by that peer's link.
pub(crate) struct PeerQueue {
    pub(crate) peer: ReplicaId,
    pub(crate) address: SocketAddr,
    pub(crate) queue: Receiver<PeerMessage>,
    pub(crate) connected: Arc<AtomicBool>,
}

impl Outbox {
    /// Creates an outbox without peers. The returned receiver yields a [`PeerQueue`] for each peer
    /// that is added to the outbox later.
    pub(crate) fn new(metrics: RaftMetrics) -> (Self, UnboundedReceiver<PeerQueue>) {
        let (links, new_queues) = unbounded_channel();
        (Self { peers: Arc::default(), links, metrics }, new_queues)
    }

    /// Sets up links to exactly the given peers, and removes the links to all other peers.
    pub(crate) fn set_peers<'a>(
        &self,
        peers: impl Iterator<Item = (&'a ReplicaId, &'a SocketAddr)>,
    ) {
        let wanted: BTreeMap<ReplicaId, SocketAddr> = peers.map(|(id, at)| (*id, *at)).collect();
        self.write().retain(|id, _| wanted.contains_key(id));
        for (id, address) in wanted {
            self.link(id, address);
        }
    }

    /// Adds a link to a peer, or replaces it if the peer's address has changed.
    pub(crate) fn link(&self, peer: ReplicaId, address: SocketAddr) {
        let mut peers = self.write();
        if peers.get(&peer).is_some_and(|present| present.address == address) {
            return;
        }
        let (queue, end) = channel(QUEUE_CAPACITY);
        let connected = Arc::new(AtomicBool::new(false));
        let end = PeerQueue { peer, address, queue: end, connected: connected.clone() };
        peers.insert(peer, Peer { address, queue, connected });
        // Pass the queue to the network thread. Ignore a send error: that thread has exited, so no
        // messages can be sent anyway.
        let _ = self.links.send(end);
    }

    /// Queues a message. Returns `false` if the message was dropped and will definitely not be
    /// sent.
    pub(crate) fn send(&self, to: ReplicaId, message: PeerMessage) -> bool {
        let sent = self.read().get(&to).is_some_and(|peer| {
            peer.connected.load(Ordering::Acquire) && peer.queue.try_send(message).is_ok()
        });
        if sent {
            self.metrics.messages_sent.inc();
        } else {
            self.metrics.messages_dropped.inc();
        }
        sent
    }

    pub(crate) fn is_connected(&self, to: ReplicaId) -> bool {
        self.read().get(&to).is_some_and(|peer| peer.connected.load(Ordering::Acquire))
    }

    pub(crate) fn peers(&self) -> Vec<ReplicaId> {
        self.read().keys().copied().collect()
    }

    fn read(&self) -> RwLockReadGuard<'_, BTreeMap<ReplicaId, Peer>> {
        self.peers.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, BTreeMap<ReplicaId, Peer>> {
        self.peers.write().unwrap_or_else(PoisonError::into_inner)
    }
}
