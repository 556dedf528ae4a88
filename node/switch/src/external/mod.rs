//! Connects the switch to external networks, which container networks are built on.
//!
//! ```text
//! datapath ──► Uplinks::send ──► one tap per network ── the external network's bridge
//!          ◄── take_from_uplink ◄──┘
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

/// What is longer is cut, and then dropped, for it is shorter than it says.
const FRAME_MAX: usize = 4096;
/// Between tries to open a tap, and between looks at who has a lease.
const PERIOD: Duration = Duration::from_secs(1);
/// A server may look for a while whether an address is free before it offers it.
const LEASE_LIMIT: Duration = Duration::from_secs(10);
/// Between questions that nobody answers.
const REPEAT: Duration = Duration::from_secs(2);
/// The capacity of the queue for DHCP replies.
const ANSWERS: usize = 64;

/// One tap for each network, made by this process or by the operator.
pub struct Uplinks {
    uplinks: BTreeMap<String, Arc<Uplink>>,
    /// Others that container VMs here are on.
    missed: Mutex<BTreeSet<String>>,
    /// They end with it.
    _tasks: Vec<Task>,
}

struct Uplink {
    name: String,
    /// While it is open.
    tap: Mutex<Option<Arc<Trunk>>>,
    /// What DHCP servers say.
    answers: broadcast::Sender<Vec<u8>>,
}

impl Uplinks {
    /// Opens them, now or as soon as it can.
    pub fn open(options: &BTreeMap<String, UplinkOptions>, wires: &Arc<Datapath>) -> Arc<Uplinks> {
        let (mut uplinks, mut tasks) = (BTreeMap::new(), Vec::new());
        for (name, options) in options {
            let uplink = Arc::new(Uplink::new(name));
            let serving = Arc::clone(&uplink).serve(options.clone(), Arc::downgrade(wires));
            tasks.push(Task::spawn(serving));
            uplinks.insert(name.clone(), uplink);
        }
        if !uplinks.is_empty() {
            tasks.push(Task::spawn(count(Arc::downgrade(wires))));
        }
        Arc::new(Uplinks { uplinks, missed: Mutex::default(), _tasks: tasks })
    }

    /// Warns once about each external network that a local VM is attached to but that has no
    /// uplink.
    pub fn follow(&self, fabric: &Fabric) {
        let nics = fabric.state().cables.values().flat_map(|cable| &cable.nics);
        let networks = nics.filter_map(|nic| fabric.network_of(nic)?.outer.as_ref());
        let mut missed = self.missed.lock().unwrap_or_else(PoisonError::into_inner);
        for ExternalNetwork { uplink, .. } in networks {
            if !self.uplinks.contains_key(uplink) && missed.insert(uplink.clone()) {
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

    /// A frame without a tag. Never waits.
    pub fn send(&self, uplink: &str, frame: &[u8]) -> Result<(), DropReason> {
        self.uplinks.get(uplink).ok_or(DropReason::Receiver)?.send(frame)
    }

    /// Asks the network's DHCP server for an address of this MAC, for at most 10 s; for `wanted`,
    /// if it had that.
    pub async fn lease(
        &self,
        uplink: &str,
        mac: [u8; 6],
        wanted: Option<Ipv4Addr>,
    ) -> Option<(Ipv4Addr, GuestLease)> {
        let uplink = self.uplinks.get(uplink)?;
        let (exchange, answers) =
            (DhcpExchange::new(mac, rand::random(), wanted), uplink.answers.subscribe());
        let asked = ask(exchange, answers, |question| {
            // One that finds no way is said again.
            let _ = uplink.send(question);
        });
        tokio::time::timeout(LEASE_LIMIT, asked).await.ok()
    }
}

impl Uplink {
    fn new(name: &str) -> Uplink {
        let (answers, _) = broadcast::channel(ANSWERS);
        Uplink { name: name.to_owned(), tap: Mutex::default(), answers }
    }

    fn send(&self, frame: &[u8]) -> Result<(), DropReason> {
        let tap = self.tap().clone().ok_or(DropReason::Receiver)?;
        let is_full = |error: io::Error| error.kind() == io::ErrorKind::WouldBlock;
        tap.write(frame)
            .map_err(|error| if is_full(error) { DropReason::Full } else { DropReason::Receiver })
    }

    /// Opens the tap whenever it is not, and takes what comes out of it.
    async fn serve(self: Arc<Self>, options: UplinkOptions, wires: Weak<Datapath>) {
        let mut said = None;
        loop {
            let trouble = match open(&self.name, &options).await {
                Ok(tap) => {
                    let tap = Arc::new(tap);
                    *self.tap() = Some(Arc::clone(&tap));
                    said = None;
                    let Err(error) = self.read(&tap, &wires).await else { return };
                    *self.tap() = None;
                    error.to_string()
                }
                Err(trouble) => trouble,
            };
            if said.as_ref() != Some(&trouble) {
                let uplink = &self.name;
                tracing::warn!(
                    uplink,
                    trouble,
                    "cannot connect to the external network; will retry"
                );
                said = Some(trouble);
            }
            tokio::time::sleep(PERIOD).await;
        }
    }

    /// `Ok` once nobody takes frames any more.
    async fn read(&self, tap: &Trunk, wires: &Weak<Datapath>) -> io::Result<()> {
        let mut room = vec![0; FRAME_MAX];
        loop {
            let length = tap.read(&mut room).await?;
            let Some(wires) = wires.upgrade() else { return Ok(()) };
            let frame = &room[..length];
            self.snoop(frame);
            wires.take_from_uplink(&self.name, frame.to_vec());
        }
    }

    /// Answers also go on to the machines: some are for them.
    fn snoop(&self, frame: &[u8]) {
        if self.answers.receiver_count() > 0
            && let Some(message) = dhcp::message(frame)
        {
            // Who asked may have left just now.
            let _ = self.answers.send(message.to_vec());
        }
    }

    fn tap(&self) -> MutexGuard<'_, Option<Arc<Trunk>>> {
        self.tap.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The tap that leads to the network, a port of its bridge. The error is for people.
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
        links.enslave(port, &bridge).await.map_err(|error| with_causes(&error))?;
    }
    Ok(tap)
}

/// Speaks with a server until it gives an address.
async fn ask(
    mut exchange: DhcpExchange,
    mut answers: broadcast::Receiver<Vec<u8>>,
    say: impl Fn(&[u8]),
) -> (Ipv4Addr, GuestLease) {
    loop {
        say(&exchange.question());
        let heard = tokio::time::timeout(REPEAT, receive_reply(&mut exchange, &mut answers)).await;
        if let Ok(DhcpExchangeEvent::Leased(address, lease)) = heard {
            return (address, lease);
        }
    }
}

async fn receive_reply(
    exchange: &mut DhcpExchange,
    answers: &mut broadcast::Receiver<Vec<u8>>,
) -> DhcpExchangeEvent {
    loop {
        match answers.recv().await {
            Ok(message) => {
                if let Some(heard) = exchange.hear(&message) {
                    return heard;
                }
            }
            // What was missed is said again, for it is asked again.
            Err(broadcast::error::RecvError::Lagged(_)) => {}
            Err(broadcast::error::RecvError::Closed) => std::future::pending().await,
        }
    }
}

/// Guests renew their addresses themselves, also while no node runs: who has one stands in the
/// state of the networks.
async fn count(wires: Weak<Datapath>) {
    let mut clock = tokio::time::interval(PERIOD);
    loop {
        clock.tick().await;
        let Some(wires) = wires.upgrade() else { return };
        wires.leases.store(leased(&wires.fabric()), Ordering::Relaxed);
    }
}

/// How many NICs here have an address of a DHCP server.
fn leased(fabric: &Fabric) -> u64 {
    let nics = fabric.state().cables.values().flat_map(|cable| &cable.nics);
    let lent = nics.filter(|nic| {
        let outer = fabric.network_of(nic).and_then(|network| network.outer.as_ref());
        outer.is_some_and(|outer| outer.dhcp) && !nic.address.is_unspecified()
    });
    lent.map(|_| 1).sum()
}

/// The name of an external network's tap: `bu` and 8 digits.
pub fn tap_name(uplink: &str) -> String {
    format!("bu{}", digits(uplink))
}

/// The host's bridge on this network, which an interface gets under a name of ours; `None` where
/// the operator's tap is all that there is.
pub fn bridge_of(uplink: &str, options: &UplinkOptions) -> Option<String> {
    let made = || options.interface.as_ref().map(|_| format!("bi{}", digits(uplink)));
    options.bridge.clone().or_else(made)
}

fn digits(uplink: &str) -> String {
    hex::encode(&Sha256::digest(uplink)[..4])
}

#[cfg(test)]
mod tests;
