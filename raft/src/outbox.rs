//! Where messages to other replicas go: a bounded queue per peer, emptied by that peer's link.
//!
//! Guarantees: sending never waits. A message to a peer without a link, or with a full queue, is
//! dropped, which Raft allows. A peer that leaves the group takes its queue with it, and a queue that
//! is gone ends its link. Does not: keep messages for a peer that comes back; they would be old.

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

const QUEUE: usize = 4096;

/// Queues to all peers. Cheap to clone.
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

/// The link's end of a queue.
pub(crate) struct PeerQueue {
    pub(crate) peer: ReplicaId,
    pub(crate) address: SocketAddr,
    pub(crate) queue: Receiver<PeerMessage>,
    pub(crate) connected: Arc<AtomicBool>,
}

impl Outbox {
    /// Without any peer; the ends of queues come out of the receiver as peers are linked.
    pub(crate) fn new(metrics: RaftMetrics) -> (Self, UnboundedReceiver<PeerQueue>) {
        let (links, ends) = unbounded_channel();
        (Self { peers: Arc::default(), links, metrics }, ends)
    }

    /// Links to these peers, and to no others.
    pub(crate) fn keep<'a>(&self, peers: impl Iterator<Item = (&'a ReplicaId, &'a SocketAddr)>) {
        let wanted: BTreeMap<ReplicaId, SocketAddr> = peers.map(|(id, at)| (*id, *at)).collect();
        self.write().retain(|id, _| wanted.contains_key(id));
        for (id, address) in wanted {
            self.link(id, address);
        }
    }

    /// Links to one more peer, or to another address of it.
    pub(crate) fn link(&self, peer: ReplicaId, address: SocketAddr) {
        let mut peers = self.write();
        if peers.get(&peer).is_some_and(|present| present.address == address) {
            return;
        }
        let (queue, end) = channel(QUEUE);
        let connected = Arc::new(AtomicBool::new(false));
        let end = PeerQueue { peer, address, queue: end, connected: connected.clone() };
        peers.insert(peer, Peer { address, queue, connected });
        // Nobody takes it when the network part has ended; then nothing is sent either.
        let _ = self.links.send(end);
    }

    /// Whether the message is on its way. `false` means that it certainly is not.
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
