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
mod disk_usage;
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
/// A scheduler may hear of a start before this node does, or be one before this node hears of it; for so
/// long either is waited for.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(5);
/// A client that takes nothing for so long is gone.
const SEND_TIMEOUT: Duration = Duration::from_secs(300);

/// The parts of the node that streams depend on. Clones share them.
#[derive(Clone)]
pub struct StreamContext {
    pub tls: Tls,
    pub agent: Mailbox<Locate>,
    pub visits: Mailbox<InspectVm>,
    /// Rises when [`Locate`] may answer otherwise.
    pub changes: watch::Receiver<u64>,
    pub datastores: ReachedReader,
    pub loader: Loader,
    /// The replicas that are the cell's schedulers.
    pub schedulers: watch::Receiver<BTreeSet<u64>>,
    pub metrics: NodeMetrics,
    /// Streams open at once.
    pub limit: usize,
    /// For so long images stay that nobody needs any more.
    pub image_grace: Duration,
    pub hypervisor: Arc<dyn Hypervisor>,
    /// `qemu-img`.
    pub image_tool: PathBuf,
    pub backups: BackupStores,
    pub passages: MigrationChannels,
}

/// How a stream ended.
pub(crate) enum StreamEnd {
    /// All was done.
    End,
    Failed(String),
    /// An image registry did not do what was wanted of it.
    RegistryRefused(RegistryErrorKind, String),
    /// The run goes on at another host, and its output at this offset.
    Moved(HostId, u64),
    /// The client is gone, or the link broke: there is nobody to tell.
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

/// The run that a client means. One that is about to start is waited for.
pub(crate) async fn locate(
    around: &StreamContext,
    container: ContainerId,
    epoch: Epoch,
) -> Result<Located, StreamRefusal> {
    let mut changes = around.changes.clone();
    let waiting = async {
        loop {
            changes.borrow_and_update();
            let located = around.agent.ask(Locate(container)).await.flatten();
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

/// Waits until the run is another host's; one that is over never is.
async fn moved(run: Option<&VmHandle>) -> HostId {
    match run {
        Some(run) => run.moved().await,
        None => std::future::pending().await,
    }
}

pub(crate) fn reach(
    around: &StreamContext,
    id: DatastoreId,
) -> Result<Arc<Datastore>, StreamRefusal> {
    let reached = around.datastores.borrow().get(&id).cloned();
    reached.ok_or(StreamRefusal::DatastoreUnreachable(id))
}

/// Tells the client no.
async fn refuse(mut link: Link, refusal: StreamRefusal) -> Result<(), StreamRefusal> {
    // It is refused either way; whether it hears why depends on it.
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

/// The last words of a stream.
async fn close(mut sender: LinkSender, close: StreamEnd) {
    let last = match close {
        StreamEnd::End => FromNode::End,
        StreamEnd::Failed(reason) => FromNode::Failed(reason),
        StreamEnd::RegistryRefused(trouble, reason) => {
            FromNode::RegistryRefused { trouble, reason }
        }
        StreamEnd::Moved(to, offset) => FromNode::Moved { to, offset },
        StreamEnd::Gone => return,
    };
    if send(&mut sender, &last).await.is_ok() {
        // The client has all it waited for.
        let _ = tokio::time::timeout(REQUEST_TIMEOUT, sender.close()).await;
    }
}

#[cfg(test)]
mod tests;
