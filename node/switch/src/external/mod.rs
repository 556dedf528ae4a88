//! Connects the switch to external networks, which container networks are built on.
//!
//! ```text
//! datapath ──► Uplinks::send ──► one tap per network ── the external network's bridge
//!          ◄─ receive_from_uplink ◄┘
//! ```
//!
//! An unreachable network is retried and does not block the others.
//!
//! The switch neither creates external networks nor provides services on them. It does not see
//! traffic between other ports of the bridge, except broadcasts.

mod dhcp;

use super::UplinkOptions;
use super::datapath::{Datapath, Task};
use super::fabric::{DropReason, Fabric};
use super::kernel::links::Links;
use berth_model::guest::GuestLease;
use berth_model::network::ExternalNetwork;
use berth_node_base::error_chain::with_causes;
use berth_node_base::tap::Trunk;
use dhcp::{DhcpExchange, DhcpExchangeEvent};
use sha2::{Digest as _, Sha256};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;
use tokio::sync::broadcast;

/// Read buffer size. A longer frame is truncated, and then dropped by the length check.
const FRAME_MAX: usize = 4096;
/// Interval between attempts to open an uplink's tap device, and between updates of the count of
/// DHCP leases.
const PERIOD: Duration = Duration::from_secs(1);
/// Timeout for obtaining a DHCP lease. It allows for a DHCP server that checks whether an address
/// is free before offering it.
const LEASE_TIMEOUT: Duration = Duration::from_secs(10);
/// Retransmission interval for unanswered DHCP requests.
const RETRANSMIT_INTERVAL: Duration = Duration::from_secs(2);
/// The capacity of the queue for DHCP replies.
const REPLY_QUEUE_CAPACITY: usize = 64;

/// The uplinks to external networks. Each is a tap created by this process or by the operator.
pub struct Uplinks {
    uplinks: BTreeMap<String, Arc<Uplink>>,
    /// Uplinks that local VMs need but that are not configured. Each is logged once.
    unconfigured: Mutex<BTreeSet<String>>,
    /// Background tasks, aborted on drop.
    _tasks: Vec<Task>,
}

struct Uplink {
    name: String,
    /// `None` while the tap is not open.
    tap: Mutex<Option<Arc<Trunk>>>,
    /// Publishes the DHCP server replies received on this uplink.
    replies: broadcast::Sender<Vec<u8>>,
}

impl Uplinks {
    /// Starts a task per uplink that opens its tap and retries on failure.
    pub fn open(
        options: &BTreeMap<String, UplinkOptions>,
        datapath: &Arc<Datapath>,
    ) -> Arc<Uplinks> {
        let (mut uplinks, mut tasks) = (BTreeMap::new(), Vec::new());
        for (name, options) in options {
            let uplink = Arc::new(Uplink::new(name));
            let serving = Arc::clone(&uplink).serve(options.clone(), Arc::downgrade(datapath));
            tasks.push(Task::spawn(serving));
            uplinks.insert(name.clone(), uplink);
        }
        if !uplinks.is_empty() {
            tasks.push(Task::spawn(update_lease_count(Arc::downgrade(datapath))));
        }
        Arc::new(Uplinks { uplinks, unconfigured: Mutex::default(), _tasks: tasks })
    }

    /// Warns once about each external network that a local VM is attached to but that has no
    /// uplink.
    pub fn follow(&self, fabric: &Fabric) {
        let nics = fabric.state().cables.values().flat_map(|nic_socket| &nic_socket.nics);
        let networks = nics.filter_map(|nic| fabric.network_of(nic)?.outer.as_ref());
        let mut unconfigured = self.unconfigured.lock().unwrap_or_else(PoisonError::into_inner);
        for ExternalNetwork { uplink, .. } in networks {
            if !self.uplinks.contains_key(uplink) && unconfigured.insert(uplink.clone()) {
                let advice = "add the uplink to the switch's `uplinks`, or remove it from the \
                    node's `networks`";
                tracing::warn!(
                    uplink,
                    advice,
                    "unknown uplink; container VMs cannot reach their network"
                );
            }
        }
    }

    /// Sends an untagged frame on `uplink`. Never blocks.
    pub fn send(&self, uplink: &str, frame: &[u8]) -> Result<(), DropReason> {
        self.uplinks.get(uplink).ok_or(DropReason::Receiver)?.send(frame)
    }

    /// Requests a DHCP lease for the NIC `mac`, and asks to keep the NIC's previous address
    /// `wanted`. Times out after 10 s.
    pub async fn lease(
        &self,
        uplink: &str,
        mac: [u8; 6],
        wanted: Option<Ipv4Addr>,
    ) -> Option<(Ipv4Addr, GuestLease)> {
        let uplink = self.uplinks.get(uplink)?;
        let (exchange, replies) =
            (DhcpExchange::new(mac, rand::random(), wanted), uplink.replies.subscribe());
        let leasing = run_exchange(exchange, replies, |request| {
            // Ignore a send error, because `run_exchange` retransmits the DHCP request.
            let _ = uplink.send(request);
        });
        tokio::time::timeout(LEASE_TIMEOUT, leasing).await.ok()
    }
}

impl Uplink {
    fn new(name: &str) -> Uplink {
        let (replies, _) = broadcast::channel(REPLY_QUEUE_CAPACITY);
        Uplink { name: name.to_owned(), tap: Mutex::default(), replies }
    }

    fn send(&self, frame: &[u8]) -> Result<(), DropReason> {
        let tap = self.tap().clone().ok_or(DropReason::Receiver)?;
        let is_full = |error: io::Error| error.kind() == io::ErrorKind::WouldBlock;
        tap.write(frame)
            .map_err(|error| if is_full(error) { DropReason::Full } else { DropReason::Receiver })
    }

    /// Reads frames from the tap, and reopens the tap after any error.
    async fn serve(self: Arc<Self>, options: UplinkOptions, datapath: Weak<Datapath>) {
        let mut last_error = None;
        loop {
            let failure = match open(&self.name, &options).await {
                Ok(tap) => {
                    let tap = Arc::new(tap);
                    *self.tap() = Some(Arc::clone(&tap));
                    last_error = None;
                    let Err(error) = self.read(&tap, &datapath).await else { return };
                    *self.tap() = None;
                    error.to_string()
                }
                Err(failure) => failure,
            };
            if last_error.as_ref() != Some(&failure) {
                let uplink = &self.name;
                tracing::warn!(
                    uplink,
                    error = failure,
                    "cannot connect to the external network; will retry"
                );
                last_error = Some(failure);
            }
            tokio::time::sleep(PERIOD).await;
        }
    }

    /// Passes frames from the tap to the datapath. Returns `Ok` once the datapath has been dropped.
    async fn read(&self, tap: &Trunk, datapath: &Weak<Datapath>) -> io::Result<()> {
        let mut buffer = vec![0; FRAME_MAX];
        loop {
            let length = tap.read(&mut buffer).await?;
            let Some(datapath) = datapath.upgrade() else { return Ok(()) };
            let frame = &buffer[..length];
            self.snoop(frame);
            datapath.receive_from_uplink(&self.name, frame.to_vec());
        }
    }

    /// If the frame is a DHCP reply, copies it to the switch's own pending DHCP exchanges. The
    /// caller still forwards the frame, because it may be meant for a guest.
    fn snoop(&self, frame: &[u8]) {
        if self.replies.receiver_count() > 0
            && let Some(message) = dhcp::message(frame)
        {
            // Sending fails harmlessly if the last pending DHCP exchange has just ended.
            let _ = self.replies.send(message.to_vec());
        }
    }

    fn tap(&self) -> MutexGuard<'_, Option<Arc<Trunk>>> {
        self.tap.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Opens the uplink's tap. Unless the operator supplied the tap, attaches it to the network's
/// bridge. The error is a message for the log.
async fn open(uplink: &str, options: &UplinkOptions) -> Result<Trunk, String> {
    let text = |error: io::Error| error.to_string();
    if let Some(tap) = &options.tap {
        return Trunk::open(tap).map_err(|error| format!("cannot open tap {tap}: {error}"));
    }
    let name = tap_name(uplink);
    let tap = Trunk::open(&name).map_err(|error| format!("cannot create tap {name}: {error}"))?;
    let links = Links::open().map_err(text)?;
    let bridge = bridge_of(uplink, options).ok_or("the uplink has no bridge")?;
    for port in options.interface.as_ref().into_iter().chain([&name]) {
        if *port == name {
            links.defer_to_bridge(port, &bridge).await.map_err(|error| with_causes(&error))?;
        }
        links.enslave(port, &bridge).await.map_err(|error| with_causes(&error))?;
    }
    Ok(tap)
}

/// Runs a DHCP exchange, with retransmissions, until a server grants a lease.
async fn run_exchange(
    mut exchange: DhcpExchange,
    mut replies: broadcast::Receiver<Vec<u8>>,
    send: impl Fn(&[u8]),
) -> (Ipv4Addr, GuestLease) {
    loop {
        send(&exchange.request());
        let event =
            tokio::time::timeout(RETRANSMIT_INTERVAL, receive_reply(&mut exchange, &mut replies))
                .await;
        if let Ok(DhcpExchangeEvent::Leased(address, lease)) = event {
            return (address, lease);
        }
    }
}

async fn receive_reply(
    exchange: &mut DhcpExchange,
    replies: &mut broadcast::Receiver<Vec<u8>>,
) -> DhcpExchangeEvent {
    loop {
        match replies.recv().await {
            Ok(message) => {
                if let Some(event) = exchange.receive(&message) {
                    return event;
                }
            }
            // A DHCP reply lost to queue overflow is harmless, because the request is
            // retransmitted.
            Err(broadcast::error::RecvError::Lagged(_)) => {}
            Err(broadcast::error::RecvError::Closed) => std::future::pending().await,
        }
    }
}

/// Periodically recounts the DHCP leases in the network state. The switch does not renew them:
/// guests do, even while no node runs.
async fn update_lease_count(datapath: Weak<Datapath>) {
    let mut clock = tokio::time::interval(PERIOD);
    loop {
        clock.tick().await;
        let Some(datapath) = datapath.upgrade() else { return };
        datapath.leases.store(leased(&datapath.fabric()), Ordering::Relaxed);
    }
}

/// Counts the local NICs that have a DHCP-assigned address.
fn leased(fabric: &Fabric) -> u64 {
    let nics = fabric.state().cables.values().flat_map(|nic_socket| &nic_socket.nics);
    let leased_nics = nics.filter(|nic| {
        let external = fabric.network_of(nic).and_then(|network| network.outer.as_ref());
        external.is_some_and(|external| external.dhcp) && !nic.address.is_unspecified()
    });
    leased_nics.map(|_| 1).sum()
}

/// The name of an external network's tap: `bu` and 8 digits.
pub fn tap_name(uplink: &str) -> String {
    format!("bu{}", digits(uplink))
}

/// The name of the host's bridge on an external network: the configured bridge, or a generated name
/// if only an interface is configured. `None` if there is only an operator-supplied tap.
pub fn bridge_of(uplink: &str, options: &UplinkOptions) -> Option<String> {
    let generated = || options.interface.as_ref().map(|_| format!("bi{}", digits(uplink)));
    options.bridge.clone().or_else(generated)
}

fn digits(uplink: &str) -> String {
    hex::encode(&Sha256::digest(uplink)[..4])
}

#[cfg(test)]
mod tests;
