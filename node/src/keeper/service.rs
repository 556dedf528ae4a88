//! The keeper's server for the node, and the messages between the two.

use super::KeeperEvent;
use super::decide::KeeperHealth;
use berth_model::availability::witness::{FencedRun, HostConnectivity};
use berth_node_base::control::{self, ControlError, ControlLink};
use berth_node_base::error_chain::with_causes;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Semaphore, mpsc, watch};

const SOCKET: &str = "keeper.sock";
/// Maximum number of concurrent node connections. Normally there is one node, plus a previous node
/// process that is still exiting.
const LINKS_MAX: usize = 8;
const ACCEPT_RETRY: Duration = Duration::from_secs(1);

/// A message from the node to the keeper, sent at least once per second.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ToKeeper {
    /// Heartbeat from a node whose release does not support fences.
    Beat,
    Word(NodeHeartbeat),
}

/// The keeper's reply to a [`ToKeeper`] message. Replies are sent in request order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FromKeeper {
    Judged(KeeperHealth),
    Status(KeeperStatus),
}

/// The node's periodic message to the keeper.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeHeartbeat {
    /// The host's own assessment of its network connectivity.
    pub standing: HostConnectivity,
    /// Lease duration set by the cell. `None` if the cell has never sent it.
    pub lease_seconds: Option<u32>,
}

/// The keeper's status, as reported to the node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeeperStatus {
    pub judgement: KeeperHealth,
    /// Fenced runs that have a directory on this host, with their remaining grace periods.
    pub stops: Vec<FencedRun>,
    /// Whether a watchdog resets the host if the keeper fails.
    pub is_strong: bool,
    /// Number of currently frozen runs.
    pub frozen: u64,
    /// Number of runs frozen since the keeper started. `kills` likewise counts the runs killed.
    pub freezes: u64,
    pub kills: u64,
    /// Number of fences applied since the keeper started.
    pub obeyed: u64,
}

impl Default for NodeHeartbeat {
    fn default() -> NodeHeartbeat {
        NodeHeartbeat { standing: HostConnectivity::Connected, lease_seconds: None }
    }
}

/// Returns the path of the socket on which the keeper listens.
pub fn socket(run_directory: &Path) -> PathBuf {
    run_directory.join(SOCKET)
}

pub(super) async fn serve(
    listener: UnixListener,
    events: mpsc::Sender<KeeperEvent>,
    status: watch::Receiver<KeeperStatus>,
) {
    let slots = Arc::new(Semaphore::new(LINKS_MAX));
    loop {
        let Ok(slot) = slots.clone().acquire_owned().await else {
            return;
        };
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::warn!(%error, "keeper cannot accept a connection");
                tokio::time::sleep(ACCEPT_RETRY).await;
                continue;
            }
        };
        let (events, status) = (events.clone(), status.clone());
        actix_rt::spawn(async move {
            let _slot = slot;
            if let Err(error) = answer(stream, events, status).await {
                tracing::warn!(error = with_causes(&error), "connection to the node failed");
            }
        });
    }
}

async fn answer(
    stream: UnixStream,
    events: mpsc::Sender<KeeperEvent>,
    status: watch::Receiver<KeeperStatus>,
) -> Result<(), ControlError> {
    let mut link = ControlLink::open(stream, &control::hello()).await?;
    while let Some(message) = link.receive().await? {
        let status = status.borrow().clone();
        let (heartbeat, reply) = match message {
            ToKeeper::Beat => (NodeHeartbeat::default(), FromKeeper::Judged(status.judgement)),
            ToKeeper::Word(heartbeat) => (heartbeat, FromKeeper::Status(status)),
        };
        if events.send(KeeperEvent::Heartbeat(heartbeat)).await.is_err() {
            break;
        }
        link.send(&reply).await?;
    }
    Ok(())
}
