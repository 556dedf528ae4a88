//! Serves streams from schedulers: attach, logs, image loads and direct requests to container VMs.
//!
//! ```text
//!  accept ─► TLS: a scheduler? ─► Hello ─► request ─► known? slot? ─► Accepted, frames …,
//!                                                       │      │      End or Failed
//!                                                       └──────┴─ Refused
//! ```
//!
//! `listener` handles a connection up to its request, and `dispatch` passes the request to its
//! handler. This file holds the shared code.
//!
//! Guarantees:
//! - Only current replicas of the cell are served, whatever certificates exist. Other nodes may
//!   only request an image or hand over a run.
//! - The number of streams is bounded. Excess streams are refused, not queued.
//! - Each stream has its own task, so a slow client stalls no other.
//! - A stream that fails reports the failure. A stream that is cut sends no end message, which its
//!   client treats as an error.

mod attach;
mod control;
mod disk_copy;
mod disk_usage;
mod disks;
mod dispatch;
mod exec;
mod guest_operation;
mod handover;
mod image_transfer;
mod images;
mod listener;
mod load;
mod logs;
pub mod volume_jobs;
mod volumes;

pub use listener::serve;

use crate::agent::{InspectVm, Locate, Located};
use crate::mailbox::Mailbox;
use crate::vm::VmHandle;
use crate::vm::migration::MigrationChannels;
use crate::volumes::backups::BackupStores;
use berth_metrics::IntGauge;
use berth_metrics::node::NodeMetrics;
use berth_model::image::registry::RegistryErrorKind;
use berth_model::stream::{FromNode, PROTOCOL_MAX, PROTOCOL_MIN, StreamRefusal};
use berth_model::{ContainerId, DatastoreId, Epoch, HostId};
use berth_node_datastore::{Datastore, ReachedReader};
use berth_node_hypervisor::Hypervisor;
use berth_node_images::Loader;
use berth_wire::hello::Hello;
use berth_wire::link::{Link, LinkError, LinkSender};
use berth_wire::tls::Tls;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

#[doc(hidden)]
pub use crate::compat::in_streams::*;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a stream request waits for recent cell state to reach this node. A scheduler may learn
/// of a run's start before this node does, or may connect before this node has it in the list of
/// replicas.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(5);
/// A client that accepts no data for this long counts as disconnected.
const SEND_TIMEOUT: Duration = Duration::from_secs(300);

/// The parts of the node that streams depend on. Clones share them.
#[derive(Clone)]
pub struct StreamContext {
    pub tls: Tls,
    pub agent: Mailbox<Locate>,
    /// Mailbox for requests to access the files of a stopped container VM.
    pub visits: Mailbox<InspectVm>,
    /// A counter that increases whenever the result of [`Locate`] may have changed.
    pub changes: watch::Receiver<u64>,
    pub datastores: ReachedReader,
    pub loader: Loader,
    /// Replica IDs of the cell's schedulers.
    pub schedulers: watch::Receiver<BTreeSet<u64>>,
    pub metrics: NodeMetrics,
    /// Maximum number of concurrent streams.
    pub limit: usize,
    /// How long unused images are kept.
    pub image_grace: Duration,
    pub hypervisor: Arc<dyn Hypervisor>,
    /// Path of `qemu-img`.
    pub image_tool: PathBuf,
    pub backups: BackupStores,
    /// Live migration channels that are waiting for the stream thread to connect them to the other
    /// host.
    pub passages: MigrationChannels,
}

/// The reason why a stream ended.
pub(crate) enum StreamEnd {
    /// The request completed successfully.
    End,
    Failed(String),
    /// An image registry rejected the request.
    RegistryRefused(RegistryErrorKind, String),
    /// The run has migrated. Holds the new host, and the log offset at which the client resumes
    /// reading there.
    Moved(HostId, u64),
    /// The client disconnected or the connection failed, so no final message is sent.
    Gone,
}

impl From<LinkError> for StreamEnd {
    fn from(_: LinkError) -> StreamEnd {
        StreamEnd::Gone
    }
}

/// Counts a stream as open until it is dropped.
struct OpenStreamGuard(IntGauge);

impl OpenStreamGuard {
    fn new(gauge: IntGauge) -> OpenStreamGuard {
        gauge.inc();
        OpenStreamGuard(gauge)
    }
}

impl Drop for OpenStreamGuard {
    fn drop(&mut self) {
        self.0.dec();
    }
}

fn hello() -> Hello {
    Hello {
        protocol_min: PROTOCOL_MIN,
        protocol_max: PROTOCOL_MAX,
        build: berth_node_base::BUILD.to_owned(),
        features: vec![berth_model::handover::MACHINE_MODEL.to_owned()],
    }
}

/// Finds the run that a client requested. Waits briefly for a run that is about to start.
pub(crate) async fn locate(
    context: &StreamContext,
    container: ContainerId,
    epoch: Epoch,
) -> Result<Located, StreamRefusal> {
    let mut changes = context.changes.clone();
    let waiting = async {
        loop {
            changes.borrow_and_update();
            let located = context.agent.ask(Locate(container)).await.flatten();
            match located {
                Some(located) if located.epoch == epoch => return Ok(located),
                Some(located) if located.epoch > epoch => {
                    return Err(StreamRefusal::OtherEpoch(container));
                }
                Some(_) | None => {}
            }
            if changes.changed().await.is_err() {
                return Err(StreamRefusal::NotHere(container));
            }
        }
    };
    tokio::time::timeout(PROPAGATION_TIMEOUT, waiting)
        .await
        .unwrap_or(Err(StreamRefusal::NotHere(container)))
}

/// Waits until the run has migrated, and returns its new host. Never completes for a run that has
/// ended.
async fn moved(run: Option<&VmHandle>) -> HostId {
    match run {
        Some(run) => run.moved().await,
        None => std::future::pending().await,
    }
}

pub(crate) fn reachable_datastore(
    context: &StreamContext,
    id: DatastoreId,
) -> Result<Arc<Datastore>, StreamRefusal> {
    let reached = context.datastores.borrow().get(&id).cloned();
    reached.ok_or(StreamRefusal::DatastoreUnreachable(id))
}

/// Sends a refusal to the client and closes the connection.
async fn refuse(mut link: Link, refusal: StreamRefusal) -> Result<(), StreamRefusal> {
    // Best effort: the request is refused even if the client does not receive the reason.
    let _ = send_link(&mut link, &FromNode::Refused(refusal.clone())).await;
    let _ = tokio::time::timeout(REQUEST_TIMEOUT, link.close()).await;
    Err(refusal)
}

async fn send(sender: &mut LinkSender, message: &FromNode) -> Result<(), StreamEnd> {
    match tokio::time::timeout(SEND_TIMEOUT, sender.send(message)).await {
        Ok(sent) => Ok(sent?),
        Err(_) => Err(StreamEnd::Gone),
    }
}

async fn send_link(link: &mut Link, message: &FromNode) -> Result<(), StreamEnd> {
    match tokio::time::timeout(SEND_TIMEOUT, link.send(message)).await {
        Ok(sent) => Ok(sent?),
        Err(_) => Err(StreamEnd::Gone),
    }
}

/// Sends the stream's final message and closes the connection.
async fn close(mut sender: LinkSender, close: StreamEnd) {
    let last = match close {
        StreamEnd::End => FromNode::End,
        StreamEnd::Failed(reason) => FromNode::Failed(reason),
        StreamEnd::RegistryRefused(kind, reason) => {
            FromNode::RegistryRefused { trouble: kind, reason }
        }
        StreamEnd::Moved(to, offset) => FromNode::Moved { to, offset },
        StreamEnd::Gone => return,
    };
    if send(&mut sender, &last).await.is_ok() {
        // The stream's final message has already been sent, so a failure to close the connection
        // does not matter.
        let _ = tokio::time::timeout(REQUEST_TIMEOUT, sender.close()).await;
    }
}

#[cfg(test)]
mod tests;
