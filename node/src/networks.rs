//! Builds the network state of this host's container VMs for the switch.
//!
//! ```text
//!  session ── directory ─────┐
//!  VMs ── plug, unplug ──────┴─► NetworkState ─► switch client ──► the switch
//!                                     ▲                                │
//!                                     └── once: its previous state ────┘
//! ```
//!
//! A node restart does not disconnect running VMs. The switch keeps its state until a leader sends
//! a new one.
//!
//! Forwarding and address allocation happen elsewhere.

use crate::options::BlockedDestinations;
use berth_metrics::node::NodeMetrics;
use berth_model::network::{DirectoryUpdate, SwitchAddress};
use berth_node_base::nic;
use berth_node_hypervisor::qemu::nic_socket;
use berth_node_switch::{
    self as switch, DhcpLease, LeaseRequest, NetworkState, NicSocketSpec, SwitchInfo, SwitchStatus,
};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};

/// Timeout for the switch to apply a new state. A healthy switch needs only milliseconds.
const SWITCH_LIMIT: Duration = Duration::from_secs(2);
/// Timeout for a DHCP lease. Longer than the 10 s for which the switch queries an external DHCP
/// server.
const LEASE_LIMIT: Duration = Duration::from_secs(12);

/// A handle to this host's network state. Clones share the state.
#[derive(Clone)]
pub struct Networks(Arc<SharedNetworks>);

struct SharedNetworks {
    run_directory: PathBuf,
    held: Mutex<NetworksState>,
    wanted: watch::Sender<Option<Arc<NetworkState>>>,
    seen: watch::Sender<SwitchStatus>,
    /// Set once the task that serves the switch has started.
    wishes: OnceLock<mpsc::UnboundedSender<LeaseRequest>>,
}

struct NetworksState {
    state: NetworkState,
    /// Addresses that the operator blocks, in addition to the schedulers' addresses.
    closed: BTreeSet<IpAddr>,
    /// NIC socket IDs of VMs from a previous node process that this process has not yet plugged or
    /// unplugged. Only the switch knows their networks. `None` once the switch has reported its
    /// state.
    left: Option<BTreeSet<String>>,
    /// Whether a leader has sent the network directory.
    told: bool,
}

impl Networks {
    /// Creates the network state of the host with this run directory. Blocks while it removes the
    /// NIC sockets of VMs that have been removed.
    pub fn open(run_directory: &Path, way_out: bool) -> Networks {
        let left = words(run_directory);
        nic_socket::sweep(&nic::cables(run_directory), &left);
        let state = NetworkState { way_out, ..NetworkState::default() };
        Networks(Arc::new(SharedNetworks {
            run_directory: run_directory.to_owned(),
            held: Mutex::new(NetworksState {
                state,
                closed: [].into(),
                left: Some(left),
                told: false,
            }),
            wanted: watch::Sender::new(None),
            seen: watch::Sender::new(SwitchStatus::default()),
            wishes: OnceLock::new(),
        }))
    }

    /// Keeps the switch in sync with the desired state for the node's lifetime.
    pub async fn attend(self, metrics: NodeMetrics) {
        let (wanted, seen) = (self.0.wanted.subscribe(), self.0.seen.clone());
        let (wish, wishes) = mpsc::unbounded_channel();
        let first = self.0.wishes.set(wish);
        assert!(first.is_ok(), "a host has one switch");
        let attending =
            switch::run_switch_client(self.0.run_directory.clone(), wanted, seen, wishes, metrics);
        tokio::join!(self.begin(), attending);
    }

    /// Waits for the switch's current state and adopts it as the starting point.
    async fn begin(&self) {
        let mut seen = self.0.seen.subscribe();
        let reached = seen.wait_for(|seen| seen.uses.is_some()).await;
        let uses = reached.ok().and_then(|seen| seen.uses.clone()).unwrap_or_default();
        self.change(|held| held.begin(&uses));
    }

    /// If this host has a switch, waits until it is known whether other hosts can reach that
    /// switch.
    pub async fn introduced(&self) {
        if switch::socket(&self.0.run_directory).exists() {
            let mut seen = self.0.seen.subscribe();
            let reached = seen.wait_for(|seen| seen.uses.is_some());
            // On timeout, the switch's address is reported to the cell later.
            let _ = tokio::time::timeout(SWITCH_LIMIT, reached).await;
        }
    }

    /// Returns the address at which other hosts' switches reach this host's switch. `None` while
    /// the node is not connected to the switch.
    pub fn address(&self) -> Option<SwitchAddress> {
        self.0.seen.borrow().address()
    }

    /// Returns the switch's self-description. `None` while the node is not connected to the switch.
    pub fn introduction(&self) -> Option<SwitchInfo> {
        self.0.seen.borrow().introduction.clone()
    }

    /// Returns the ports on which this node listens.
    pub fn reserved(&self) -> BTreeSet<u16> {
        self.held().state.own_ports.clone()
    }

    /// Waits until the switch has an address that differs from `known`.
    pub async fn moved(&self, known: Option<SwitchAddress>) {
        let mut seen = self.0.seen.subscribe();
        // Cannot fail, because `self` owns the sender.
        let _ = seen.wait_for(|seen| seen.address().is_some() && seen.address() != known).await;
    }

    /// Requests an address for this NIC from an external DHCP server. Returns `None` on timeout.
    /// The VM must be plugged in.
    pub async fn lease(&self, word: &str, slot: u8) -> Option<DhcpLease> {
        let (answer, leased) = oneshot::channel();
        let wish = LeaseRequest { word: word.to_owned(), slot, answer };
        self.0.wishes.get()?.send(wish).ok()?;
        tokio::time::timeout(LEASE_LIMIT, leased).await.ok()?.ok()
    }

    /// Applies a network directory update from the leader.
    pub fn learn(&self, update: DirectoryUpdate) {
        self.change(|held| {
            held.told = true;
            held.state.directory.update(update);
        });
    }

    /// Blocks guest traffic to the cell's schedulers.
    pub fn close(&self, schedulers: &BTreeMap<u64, SocketAddr>) {
        let schedulers = schedulers.values().map(SocketAddr::ip);
        self.change(|held| held.state.closed = schedulers.chain(held.closed.clone()).collect());
    }

    /// Blocks guest traffic to the destinations that the operator configured.
    pub fn close_off(&self, closed: &BlockedDestinations) {
        let BlockedDestinations { addresses, subnets } = closed.clone();
        self.change(|held| {
            held.state.closed.extend(&addresses);
            held.state.closed_subnets = subnets;
            held.closed = addresses;
        });
    }

    /// Reserves the host ports on which the node listens, so that no container can publish them.
    pub fn reserve(&self, ports: BTreeSet<u16>) {
        self.change(|held| held.state.own_ports = ports);
    }

    /// Adds a VM's NIC socket, or replaces its configuration when the VM's networks change.
    pub fn plug(&self, word: &str, cable: NicSocketSpec) {
        self.change(|held| {
            held.forget(word);
            held.state.cables.insert(word.to_owned(), cable);
        });
    }

    /// Waits until the switch serves the NIC socket with its latest configuration. Returns `false`
    /// on timeout.
    pub async fn served(&self, word: &str) -> bool {
        let wanted = self.held().state.cables.get(word).cloned();
        let mut seen = self.0.seen.subscribe();
        let served = seen.wait_for(|seen| {
            seen.uses.as_ref().is_some_and(|uses| uses.cables.get(word) == wanted.as_ref())
        });
        tokio::time::timeout(SWITCH_LIMIT, served).await.is_ok_and(|served| served.is_ok())
    }

    /// Removes the NIC socket of the VM with this run directory, if it has a socket.
    pub fn unplug(&self, run_directory: &Path) {
        let Some(word) = nic_socket::socket_id_in(run_directory) else { return };
        self.change(|held| {
            held.forget(&word);
            held.state.cables.remove(&word);
        });
        nic_socket::discard(&nic::cables(&self.0.run_directory), &word);
    }

    /// Returns this node's copy of the network directory.
    #[cfg(test)]
    pub fn directory(&self) -> berth_model::network::Directory {
        self.held().state.directory.clone()
    }

    fn change(&self, change: impl FnOnce(&mut NetworksState)) {
        let mut held = self.held();
        change(&mut held);
        if held.left.is_some() {
            return;
        }
        self.0.wanted.send_if_modified(|wanted| {
            let is_new = wanted.as_deref() != Some(&held.state);
            if is_new {
                *wanted = Some(Arc::new(held.state.clone()));
            }
            is_new
        });
    }

    fn held(&self) -> MutexGuard<'_, NetworksState> {
        self.0.held.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl NetworksState {
    fn begin(&mut self, uses: &NetworkState) {
        for word in self.left.take().into_iter().flatten() {
            if let Some(cable) = uses.cables.get(&word) {
                self.state.cables.insert(word, cable.clone());
            }
        }
        if !self.told {
            self.state.directory = uses.directory.clone();
        }
    }

    /// Stops restoring this socket from the switch's state, because the node has newer information.
    fn forget(&mut self, word: &str) {
        if let Some(left) = &mut self.left {
            left.remove(word);
        }
    }
}

/// Returns the NIC socket IDs of all VMs that have a directory `<run>/<container>/<epoch>`.
fn words(run_directory: &Path) -> BTreeSet<String> {
    let below = |path: PathBuf| fs::read_dir(path).into_iter().flatten().flatten();
    let runs = below(run_directory.to_owned()).flat_map(|container| below(container.path()));
    runs.filter_map(|run| nic_socket::socket_id_in(&run.path())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stage::container;
    use berth_model::network::{Directory, HostPort, PortTarget};
    use berth_model::{NetworkId, Protocol, Subnet};
    use berth_node_base::testing::DEADLINE;
    use std::net::Ipv4Addr;

    const LEFT: &str = "00000000000000aa";
    const GONE: &str = "00000000000000bb";

    fn cable_of(number: u8) -> NicSocketSpec {
        NicSocketSpec { container: container(number), nics: vec![], dns: vec![], ports: vec![] }
    }

    fn port(number: u16) -> (HostPort, PortTarget) {
        let address = Ipv4Addr::new(172, 18, 0, 2);
        let (subnet, at) = (Subnet { address, prefix: 16 }, ([127, 0, 0, 1], 1).into());
        let target = PortTarget {
            network: NetworkId::from_bytes([1; 32]),
            subnet,
            gateway: address,
            address,
            port: number,
            mac: [2; 6],
            at: SwitchAddress { address: at, key: [3; 32] },
            alone: false,
        };
        (HostPort { protocol: Protocol::Tcp, port: number, address }, target)
    }

    /// Returns a switch state left by a previous node process, with one VM that is still running.
    fn before(run_directory: &Path) -> Arc<NetworkState> {
        let run = run_directory.join("container/1");
        fs::create_dir_all(&run).unwrap();
        fs::write(run.join(nic_socket::FILE), LEFT).unwrap();
        let directory = Directory { ports: [port(80)].into(), ..Directory::default() };
        let cables = [(LEFT.to_owned(), cable_of(1))].into();
        Arc::new(NetworkState { cables, directory, way_out: true, ..NetworkState::default() })
    }

    async fn begun(networks: &Networks, uses: Arc<NetworkState>) -> Arc<NetworkState> {
        networks.0.seen.send_modify(|seen| seen.uses = Some(uses));
        tokio::time::timeout(DEADLINE, networks.begin()).await.unwrap();
        networks.0.wanted.borrow().clone().unwrap()
    }

    #[tokio::test]
    async fn a_node_that_starts_again_changes_nothing_in_the_switch() {
        let run = tempfile::tempdir().unwrap();
        let before = before(run.path());
        let networks = Networks::open(run.path(), true);
        assert!(networks.0.wanted.borrow().is_none());
        assert_eq!(begun(&networks, before.clone()).await, before);
    }

    #[tokio::test]
    async fn what_a_node_knows_by_then_counts_more_than_what_the_switch_had() {
        let run = tempfile::tempdir().unwrap();
        let mut before = NetworkState::clone(&before(run.path()));
        before.cables.insert(GONE.to_owned(), cable_of(2));
        let sockets = nic::cables(run.path());
        fs::create_dir_all(&sockets).unwrap();
        let socket = |word: &str| sockets.join(format!("{word}.vm"));
        for word in [LEFT, GONE] {
            fs::write(socket(word), "").unwrap();
        }
        let networks = Networks::open(run.path(), true);
        assert_eq!([LEFT, GONE].map(|word| socket(word).exists()), [true, false]);
        let (at, target) = port(81);
        let ports = vec![(at, Some(target.clone()))];
        networks.learn(DirectoryUpdate { whole: true, ports, ..DirectoryUpdate::default() });
        networks.plug("new", cable_of(3));
        networks.reserve([7150].into());
        let wanted = begun(&networks, Arc::new(before)).await;
        let cables = [(LEFT.to_owned(), cable_of(1)), ("new".to_owned(), cable_of(3))];
        assert_eq!(wanted.cables, cables.into());
        assert_eq!(wanted.directory.ports, [(at, target)].into());
        assert_eq!(wanted.own_ports, [7150].into());

        networks.unplug(&run.path().join("container/1"));
        assert!(!networks.0.wanted.borrow().as_ref().unwrap().cables.contains_key(LEFT));
        assert!(!socket(LEFT).exists());
    }

    #[tokio::test]
    async fn what_the_operator_closes_stays_closed_when_schedulers_move() {
        let run = tempfile::tempdir().unwrap();
        let networks = Networks::open(run.path(), true);
        let subnet = "192.0.2.16/28".parse().unwrap();
        let closed = BlockedDestinations {
            addresses: [[192, 0, 2, 9].into()].into(),
            subnets: [subnet].into(),
        };
        networks.close_off(&closed);
        for last in [1, 2] {
            networks.close(&[(1, ([192, 0, 2, last], 7131).into())].into());
        }
        let wanted = begun(&networks, Arc::default()).await;
        assert_eq!(wanted.closed, [2, 9].map(|last| IpAddr::from([192, 0, 2, last])).into());
        assert_eq!(wanted.closed_subnets, [subnet].into());
    }

    #[tokio::test]
    async fn a_cable_is_served_once_the_switch_uses_it_as_it_is() {
        let run = tempfile::tempdir().unwrap();
        let networks = Networks::open(run.path(), true);
        begun(&networks, Arc::default()).await;
        networks.plug("new", cable_of(1));
        let serving = async {
            let wanted = networks.0.wanted.borrow().clone();
            networks.0.seen.send_modify(|seen| seen.uses = wanted);
        };
        assert!(tokio::join!(networks.served("new"), serving).0);
    }
}
