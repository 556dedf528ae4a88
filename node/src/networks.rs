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

/// A switch that lives takes a new state within milliseconds.
const SWITCH_LIMIT: Duration = Duration::from_secs(2);
/// Longer than the 10 s for which the switch queries an external DHCP server.
const LEASE_LIMIT: Duration = Duration::from_secs(12);

/// Clones share it.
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
    /// What the operator closes, beside schedulers.
    closed: BTreeSet<IpAddr>,
    /// Words of machines that an earlier node left and that this one has said nothing of: the switch knows what
    /// they are on. `None` once it has told.
    left: Option<BTreeSet<String>>,
    /// A leader has told who is where.
    told: bool,
}

impl Networks {
    /// Of the host with this run directory. Blocks while it removes what machines left that are gone.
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

    /// Sees that the switch has it all, for as long as the node runs.
    pub async fn attend(self, metrics: NodeMetrics) {
        let (wanted, seen) = (self.0.wanted.subscribe(), self.0.seen.clone());
        let (wish, wishes) = mpsc::unbounded_channel();
        let first = self.0.wishes.set(wish);
        assert!(first.is_ok(), "a host has one switch");
        let attending =
            switch::run_switch_client(self.0.run_directory.clone(), wanted, seen, wishes, metrics);
        tokio::join!(self.begin(), attending);
    }

    /// Goes on from what the switch has.
    async fn begin(&self) {
        let mut seen = self.0.seen.subscribe();
        let reached = seen.wait_for(|seen| seen.uses.is_some()).await;
        let uses = reached.ok().and_then(|seen| seen.uses.clone()).unwrap_or_default();
        self.change(|held| held.begin(&uses));
    }

    /// Waits until it is known whether other hosts reach this one's switch, where there is one.
    pub async fn introduced(&self) {
        if switch::socket(&self.0.run_directory).exists() {
            let mut seen = self.0.seen.subscribe();
            let reached = seen.wait_for(|seen| seen.uses.is_some());
            // Then the cell hears of it later.
            let _ = tokio::time::timeout(SWITCH_LIMIT, reached).await;
        }
    }

    /// Where switches of other hosts reach this one's; `None` while this node does not.
    pub fn address(&self) -> Option<SwitchAddress> {
        self.0.seen.borrow().address()
    }

    /// What the switch says of itself; `None` while this node does not reach it.
    pub fn introduction(&self) -> Option<SwitchInfo> {
        self.0.seen.borrow().introduction.clone()
    }

    /// Ports at which this node listens.
    pub fn reserved(&self) -> BTreeSet<u16> {
        self.held().state.own_ports.clone()
    }

    /// Waits until that is somewhere else than `known`.
    pub async fn moved(&self, known: Option<SwitchAddress>) {
        let mut seen = self.0.seen.subscribe();
        // Its sender is held here.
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

    /// What a leader says.
    pub fn learn(&self, update: DirectoryUpdate) {
        self.change(|held| {
            held.told = true;
            held.state.directory.update(update);
        });
    }

    /// Guests do not reach the cell's schedulers.
    pub fn close(&self, schedulers: &BTreeMap<u64, SocketAddr>) {
        let schedulers = schedulers.values().map(SocketAddr::ip);
        self.change(|held| held.state.closed = schedulers.chain(held.closed.clone()).collect());
    }

    /// Nor what the operator closes.
    pub fn close_off(&self, closed: &BlockedDestinations) {
        let BlockedDestinations { addresses, subnets } = closed.clone();
        self.change(|held| {
            held.state.closed.extend(&addresses);
            held.state.closed_subnets = subnets;
            held.closed = addresses;
        });
    }

    /// No container gets these ports of the host: its node listens there.
    pub fn reserve(&self, ports: BTreeSet<u16>) {
        self.change(|held| held.state.own_ports = ports);
    }

    /// A machine is on other networks than before.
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

    /// The machine of this run directory is gone, if it ever was.
    pub fn unplug(&self, run_directory: &Path) {
        let Some(word) = nic_socket::socket_id_in(run_directory) else { return };
        self.change(|held| {
            held.forget(&word);
            held.state.cables.remove(&word);
        });
        nic_socket::discard(&nic::cables(&self.0.run_directory), &word);
    }

    /// Who is where, as this node knows it.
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

    /// From now on this node knows better than the switch.
    fn forget(&mut self, word: &str) {
        if let Some(left) = &mut self.left {
            left.remove(word);
        }
    }
}

/// Of all machines that have a directory `<run>/<container>/<epoch>`.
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

    /// What a switch has of an earlier node, whose first machine runs on.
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
