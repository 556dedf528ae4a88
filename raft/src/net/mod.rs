//! Links to the other replicas. They have their own thread and runtime, so that load on other
//! listeners cannot delay heartbeats.
//!
//! ```text
//!   outbox queue ─► dial: one link to each peer, messages one way, keepalives back
//!   listener     ─► accept: a peer's messages or snapshot ─► inbox
//! ```
//!
//! Guarantees: a peer is identified by its certificate, which must name the scheduler role, this
//! cell and the peer's replica ID. An idle link is dropped and reconnected.
//!
//! Does not: guarantee delivery. Raft recovers from lost messages, and a lost request has the
//! outcome `Unknown`.

mod accept;
mod dial;
mod snapshot;

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::thread::JoinHandle;
use std::time::Duration;

use berth_metrics::raft::RaftMetrics;
use berth_wire::hello::Hello;
use berth_wire::link::{Link, LinkError};
use berth_wire::tls::{Identity, Role, Tls};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::{Notify, oneshot, watch};

use crate::handle::Inbox;
use crate::members::Members;
use crate::message::{LinkPurpose, OpenLink, PROTOCOL_MAX, PROTOCOL_MIN};
use crate::options::ReplicaId;
use crate::outbox::PeerQueue;
use crate::snapshots::Snapshots;

pub(crate) use snapshot::SendSnapshot;

/// Maximum size of a frame between replicas, in bytes. An entry is far smaller, but several may
/// share a frame.
const FRAME_LIMIT: usize = 32 << 20;
/// Keepalive interval: each side of a link sends a message at least this often.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// A link that receives no message for this long is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// The dependencies that all links share.
#[derive(Clone)]
pub(crate) struct NetContext {
    pub(crate) id: ReplicaId,
    pub(crate) tls: Tls,
    pub(crate) members: watch::Receiver<Members>,
    pub(crate) inbox: Inbox,
    pub(crate) snapshots: Snapshots,
    pub(crate) metrics: RaftMetrics,
    /// Rate limit for sending a snapshot, in bytes per second.
    pub(crate) snapshot_rate: u64,
    /// Notified when a peer connects to this replica. That peer is evidently running, so outgoing
    /// links that are in reconnect backoff retry at once.
    pub(crate) peer_connected: Arc<Notify>,
    /// Set while a snapshot is being received. Only one transfer may run at a time.
    pub(crate) receiving: Arc<AtomicBool>,
}

/// An error on a link to a peer.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PeerError {
    #[error(transparent)]
    Link(#[from] LinkError),
    #[error("{0} is not the expected replica; its certificate must contain its replica id")]
    WrongPeer(Identity),
    #[error("replica {named} sent a message on the link of {identity}")]
    NotItself { named: ReplicaId, identity: Identity },
    #[error("replica {0} is not in this group; add it first")]
    NonMember(ReplicaId),
    #[error("replica {0} was removed from this group and has been notified")]
    Removed(ReplicaId),
    #[error("this replica was removed from its group")]
    WeAreRemoved,
    #[error("a snapshot chunk was damaged in transit")]
    DamagedChunk,
    #[error("link timed out")]
    TimedOut,
    #[error("link was closed")]
    Closed,
    #[error("cannot pass the snapshot to the raft loop")]
    Snapshot(#[from] crate::snapshots::SnapshotError),
    #[error("cannot access the snapshot file")]
    File(#[source] io::Error),
    #[error("snapshot does not match its offer")]
    WrongSnapshot,
    #[error("replica is stopping")]
    Stopping,
}

/// A handle to the network thread.
pub(crate) struct Net {
    stop: oneshot::Sender<()>,
    thread: JoinHandle<()>,
}

impl Net {
    pub(crate) fn start(
        context: NetContext,
        listener: TcpListener,
        mut queues: UnboundedReceiver<PeerQueue>,
        snapshots: UnboundedReceiver<SendSnapshot>,
    ) -> io::Result<Self> {
        listener.set_nonblocking(true)?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .thread_name("raft-net-file")
            .max_blocking_threads(4)
            .build()?;
        let listener = {
            let _entered = runtime.enter();
            tokio::net::TcpListener::from_std(listener)?
        };
        let (stop, stopped) = oneshot::channel();
        let thread = std::thread::Builder::new().name("raft-net".into()).spawn(move || {
            runtime.block_on(async move {
                tokio::spawn(accept::run(context.clone(), listener));
                tokio::spawn(snapshot::send_all(context.clone(), snapshots));
                tokio::spawn(async move {
                    while let Some(queue) = queues.recv().await {
                        tokio::spawn(dial::run(context.clone(), queue));
                    }
                });
                // Wait for the stop request. A receive error means that the Raft loop has exited,
                // and the network thread then stops too.
                let _ = stopped.await;
            });
            // Cancel all tasks and close all sockets, without waiting for blocking file IO.
            runtime.shutdown_background();
        })?;
        Ok(Self { stop, thread })
    }

    pub(crate) fn stop(self) {
        // Ignore a send error: the network thread has already exited.
        let _ = self.stop.send(());
        let _ = self.thread.join();
    }
}

fn hello() -> Hello {
    Hello {
        protocol_min: PROTOCOL_MIN,
        protocol_max: PROTOCOL_MAX,
        build: env!("CARGO_PKG_VERSION").to_owned(),
        features: Vec::new(),
    }
}

impl NetContext {
    /// Connects to a peer for `purpose`. Returns the link and the negotiated protocol version.
    async fn connect(
        &self,
        peer: ReplicaId,
        address: SocketAddr,
        purpose: LinkPurpose,
    ) -> Result<(Link, u16), PeerError> {
        let (mut link, identity) = self.tls.connect(address, Role::Scheduler).await?;
        if identity.id != peer.to_string() {
            return Err(PeerError::WrongPeer(identity));
        }
        link.set_limit(FRAME_LIMIT);
        let protocol = link.hello(&hello()).await?;
        let own_address = self.members.borrow().addresses.get(&self.id).copied();
        link.send(&OpenLink { from: self.id, purpose, address: own_address }).await?;
        Ok((link, protocol))
    }
}
