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
use crate::vm_settings::VmSettings;
use berth_metrics::node::NodeMetrics;
use berth_model::Attachments;
use berth_model::network::{
    AddressRanges, AddressRangesUpdate, DirectoryUpdate, Subnet, SwitchAddress,
};
use berth_model::service::ServiceDirectoryUpdate;
use berth_model::tables::{CommittedRows, Table};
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
const SWITCH_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for a DHCP lease. Longer than the 10 s for which the switch queries an external DHCP
/// server.
const LEASE_TIMEOUT: Duration = Duration::from_secs(12);

/// A handle to this host's network state. Clones share the state.
#[derive(Clone)]
pub struct Networks(Arc<SharedNetworks>);

struct SharedNetworks {
    run_directory: PathBuf,
    locked: Mutex<NetworksState>,
    desired: watch::Sender<Option<Arc<NetworkState>>>,
    status: watch::Sender<SwitchStatus>,
    /// Channel for DHCP lease requests to the task that communicates with the switch. Set once that
    /// task has started.
    lease_requests: OnceLock<mpsc::UnboundedSender<LeaseRequest>>,
}

struct NetworksState {
    state: NetworkState,
    /// Addresses that the operator has configured as unreachable for guests. The schedulers'
    /// addresses are blocked in addition.
    closed: BTreeSet<IpAddr>,
    /// Subnets that the operator has configured as unreachable for guests.
    closed_subnets: BTreeSet<Subnet>,
    /// The addresses of the cell's hosts. `None` until a leader has sent them.
    host_ranges: Option<AddressRanges>,
    /// IDs of the NIC sockets of VMs that a previous node process started, and that this process
    /// has not yet plugged or unplugged. Their network configuration must be restored from the
    /// switch. `None` once the switch has reported its state.
    inherited_sockets: Option<BTreeSet<String>>,
    /// Whether a leader has sent the network directory: the networks, members and published ports
    /// that this host's switch needs.
    has_directory: bool,
    /// Whether a leader has sent the service directory.
    has_services: bool,
}

impl Networks {
    /// Creates the network state of the host with this run directory. Blocks while it removes the
    /// NIC sockets of VMs that have been removed.
    pub fn open(run_directory: &Path, way_out: bool) -> Networks {
        let inherited_sockets = socket_ids(run_directory);
        nic_socket::sweep(&nic::nic_socket_directory(run_directory), &inherited_sockets);
        let state = NetworkState { way_out, ..NetworkState::default() };
        Networks(Arc::new(SharedNetworks {
            run_directory: run_directory.to_owned(),
            locked: Mutex::new(NetworksState {
                state,
                closed: [].into(),
                closed_subnets: [].into(),
                host_ranges: None,
                inherited_sockets: Some(inherited_sockets),
                has_directory: false,
                has_services: false,
            }),
            desired: watch::Sender::new(None),
            status: watch::Sender::new(SwitchStatus::default()),
            lease_requests: OnceLock::new(),
        }))
    }

    /// Keeps the switch in sync with the desired state for the node's lifetime.
    pub async fn run(self, metrics: NodeMetrics) {
        let (desired, status) = (self.0.desired.subscribe(), self.0.status.clone());
        let (sender, lease_requests) = mpsc::unbounded_channel();
        let first = self.0.lease_requests.set(sender);
        assert!(first.is_ok(), "a host has one switch");
        let client = switch::run_switch_client(
            self.0.run_directory.clone(),
            desired,
            status,
            lease_requests,
            metrics,
        );
        tokio::join!(self.adopt_switch_state(), client);
    }

    /// Waits for the switch to report its current network state, and adopts that as this node's
    /// initial desired state.
    async fn adopt_switch_state(&self) {
        let mut status = self.0.status.subscribe();
        let reached = status.wait_for(|status| status.uses.is_some()).await;
        let applied = reached.ok().and_then(|status| status.uses.clone()).unwrap_or_default();
        self.change(|locked| locked.adopt_switch_state(&applied));
    }

    /// If this host has a switch, waits until it is known whether other hosts can reach that
    /// switch.
    pub async fn wait_for_switch(&self) {
        if switch::socket(&self.0.run_directory).exists() {
            let mut status = self.0.status.subscribe();
            let reached = status.wait_for(|status| status.uses.is_some());
            // A timeout is harmless: the switch's address is reported to the cell once it becomes
            // known.
            let _ = tokio::time::timeout(SWITCH_TIMEOUT, reached).await;
        }
    }

    /// Returns the address at which other hosts' switches reach this host's switch. `None` while
    /// the node is not connected to the switch.
    pub fn address(&self) -> Option<SwitchAddress> {
        self.0.status.borrow().address()
    }

    /// Returns the information that the switch has reported about itself. `None` while the node is
    /// not connected to the switch.
    pub fn switch_info(&self) -> Option<SwitchInfo> {
        self.0.status.borrow().introduction.clone()
    }

    /// Returns the host's run directory, which holds the switch's sockets.
    pub(crate) fn run_directory(&self) -> PathBuf {
        self.0.run_directory.clone()
    }

    /// Returns the ports on which this node listens.
    pub fn reserved(&self) -> BTreeSet<u16> {
        self.locked().state.own_ports.clone()
    }

    /// Waits until the switch has an address that differs from `known`.
    pub async fn wait_for_address_change(&self, known: Option<SwitchAddress>) {
        let mut status = self.0.status.subscribe();
        // The wait cannot fail, because `self` owns the watch channel's sender.
        let _ =
            status.wait_for(|status| status.address().is_some() && status.address() != known).await;
    }

    /// Makes the switch close its published ports and its flows, for as long as the host is drained.
    pub(crate) fn set_drained(&self, is_drained: bool) {
        self.change(|locked| locked.state.is_drained = is_drained);
    }

    /// See [`SwitchStatus::connections_reset`].
    pub(crate) fn connections_reset(&self) -> Option<u64> {
        self.0.status.borrow().connections_reset
    }

    /// Waits until [`Self::connections_reset`] differs from `known`.
    pub(crate) async fn wait_for_reset_change(&self, known: Option<u64>) {
        let _ =
            self.0.status.subscribe().wait_for(|status| status.connections_reset != known).await;
    }

    /// Requests an address for this NIC from an external DHCP server. Returns `None` on timeout.
    /// The VM's NIC socket must have been added with [`Self::plug`].
    pub async fn lease(&self, socket_id: &str, slot: u8) -> Option<DhcpLease> {
        let (answer, leased) = oneshot::channel();
        let request = LeaseRequest { word: socket_id.to_owned(), slot, answer };
        self.0.lease_requests.get()?.send(request).ok()?;
        tokio::time::timeout(LEASE_TIMEOUT, leased).await.ok()?.ok()
    }

    /// Applies the leader's changes to the directories, all at once.
    pub(crate) fn update_tables(&self, rows: CommittedRows) {
        self.change(|locked| {
            let has_new_ranges = rows.changes(Table::Ranges) || !locked.has_directory;
            locked.has_directory = true;
            locked.has_services |= rows.changes(Table::Frontends);
            let NetworkState { directory, services, .. } = &mut locked.state;
            rows.apply(directory, services, &mut locked.host_ranges);
            if has_new_ranges {
                locked.close_subnets();
            }
        });
    }

    /// Applies a network directory update from the leader.
    pub fn update_directory(&self, update: DirectoryUpdate) {
        self.change(|locked| {
            // The leader sends the hosts' addresses first, so no subnet of the switch is needed now.
            if !std::mem::replace(&mut locked.has_directory, true) {
                locked.close_subnets();
            }
            locked.state.directory.update(update);
        });
    }

    /// Applies a service directory update from the leader.
    pub fn update_services(&self, update: ServiceDirectoryUpdate) {
        self.change(|locked| {
            locked.has_services = true;
            Arc::make_mut(&mut locked.state.services).update(update);
        });
    }

    /// Blocks guest traffic to the cell's schedulers.
    pub fn block_schedulers(&self, schedulers: &BTreeMap<u64, SocketAddr>) {
        let schedulers = schedulers.values().map(SocketAddr::ip);
        self.change(|locked| {
            locked.state.closed = schedulers.chain(locked.closed.clone()).collect()
        });
    }

    /// Blocks guest traffic to the cell's hosts, except to the published ports of the hosts in the
    /// directory.
    pub fn block_hosts(&self, update: AddressRangesUpdate) {
        self.change(|locked| {
            locked.host_ranges.get_or_insert_default().update(update);
            locked.close_subnets();
        });
    }

    /// Blocks guest traffic to the destinations that the operator configured.
    pub fn block_destinations(&self, closed: &BlockedDestinations) {
        let BlockedDestinations { addresses, subnets } = closed.clone();
        self.change(|locked| {
            locked.state.closed.extend(&addresses);
            locked.state.closed_subnets.extend(&subnets);
            locked.closed_subnets = subnets;
            locked.closed = addresses;
        });
    }

    /// Reserves the host ports on which the node listens, so that no container can publish them.
    pub fn reserve(&self, ports: BTreeSet<u16>) {
        self.change(|locked| locked.state.own_ports = ports);
    }

    /// Adds a VM's NIC socket, or replaces its configuration when the VM's networks change.
    pub fn plug(&self, socket_id: &str, nic_socket_spec: NicSocketSpec) {
        self.change(|locked| {
            locked.forget(socket_id);
            locked.state.cables.insert(socket_id.to_owned(), nic_socket_spec);
        });
    }

    /// Waits until the switch serves the NIC socket with its latest configuration. Returns `false`
    /// on timeout.
    pub async fn served(&self, socket_id: &str) -> bool {
        let desired = self.locked().state.cables.get(socket_id).cloned();
        let mut status = self.0.status.subscribe();
        let served = status.wait_for(|status| {
            status
                .uses
                .as_ref()
                .is_some_and(|applied| applied.cables.get(socket_id) == desired.as_ref())
        });
        tokio::time::timeout(SWITCH_TIMEOUT, served).await.is_ok_and(|served| served.is_ok())
    }

    /// Removes the NIC socket of the VM with this run directory, if it has a socket.
    pub fn unplug(&self, run_directory: &Path) {
        let Some(socket_id) = nic_socket::socket_id_in(run_directory) else { return };
        self.change(|locked| {
            locked.forget(&socket_id);
            locked.state.cables.remove(&socket_id);
        });
        nic_socket::discard(&nic::nic_socket_directory(&self.0.run_directory), &socket_id);
    }

    /// Returns this node's copy of the network directory.
    #[cfg(test)]
    pub fn directory(&self) -> berth_model::network::Directory {
        self.locked().state.directory.clone()
    }

    #[cfg(test)]
    pub(crate) fn is_drained(&self) -> bool {
        self.locked().state.is_drained
    }

    fn change(&self, change: impl FnOnce(&mut NetworksState)) {
        let mut locked = self.locked();
        change(&mut locked);
        if locked.inherited_sockets.is_some() {
            return;
        }
        self.0.desired.send_if_modified(|desired| {
            let is_new = desired.as_deref() != Some(&locked.state);
            if is_new {
                *desired = Some(Arc::new(locked.state.clone()));
            }
            is_new
        });
    }

    fn locked(&self) -> MutexGuard<'_, NetworksState> {
        self.0.locked.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl NetworksState {
    fn close_subnets(&mut self) {
        let hosts = self.host_ranges.iter().flat_map(AddressRanges::subnets);
        self.state.closed_subnets = self.closed_subnets.iter().copied().chain(hosts).collect();
    }

    fn adopt_switch_state(&mut self, applied: &NetworkState) {
        for socket_id in self.inherited_sockets.take().into_iter().flatten() {
            if let Some(nic_socket_spec) = applied.cables.get(&socket_id) {
                self.state.cables.insert(socket_id, nic_socket_spec.clone());
            }
        }
        if !self.has_services {
            self.state.services = Arc::clone(&applied.services);
        }
        if !self.has_directory {
            self.state.directory = applied.directory.clone();
            // The hosts of other clusters stay blocked while there is no leader.
            if self.host_ranges.is_none() {
                self.state.closed_subnets.extend(&applied.closed_subnets);
            }
        }
    }

    /// Excludes this NIC socket from those whose configuration is restored from the switch after a
    /// node restart, because the node has newer information about it.
    fn forget(&mut self, socket_id: &str) {
        if let Some(inherited_sockets) = &mut self.inherited_sockets {
            inherited_sockets.remove(socket_id);
        }
    }
}

/// Describes a run's NIC socket for the switch.
pub(crate) fn nic_socket_spec(settings: &VmSettings, attachments: Attachments) -> NicSocketSpec {
    // Skip entries that are not IP addresses. The API already rejects them.
    let dns = settings.order.spec.dns.iter().filter_map(|dns| dns.parse().ok());
    let Attachments { nics, ports, .. } = attachments;
    NicSocketSpec { container: settings.container, nics, dns: dns.collect(), ports }
}

/// Returns the NIC socket IDs of all VMs that have a directory `<run>/<container>/<epoch>`.
fn socket_ids(run_directory: &Path) -> BTreeSet<String> {
    let below = |path: PathBuf| fs::read_dir(path).into_iter().flatten().flatten();
    let runs = below(run_directory.to_owned()).flat_map(|container| below(container.path()));
    runs.filter_map(|run| nic_socket::socket_id_in(&run.path())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_host::container;
    use berth_model::network::{Directory, HostPort, PortTarget};
    use berth_model::service::{Frontend, ServiceDirectory};
    use berth_model::{NetworkId, Protocol, ServiceId, Subnet};
    use berth_node_base::testing::DEADLINE;
    use std::net::Ipv4Addr;

    const INHERITED: &str = "00000000000000aa";
    const REMOVED: &str = "00000000000000bb";

    fn nic_socket_of(number: u8) -> NicSocketSpec {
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
        fs::write(run.join(nic_socket::FILE), INHERITED).unwrap();
        let directory = Directory { ports: [port(80)].into(), ..Directory::default() };
        let nic_sockets = [(INHERITED.to_owned(), nic_socket_of(1))].into();
        let frontends = [(ServiceId::from_bytes([1; 32]), Frontend::default())].into();
        Arc::new(NetworkState {
            cables: nic_sockets,
            directory,
            services: Arc::new(ServiceDirectory { frontends, backends: [].into() }),
            way_out: true,
            ..NetworkState::default()
        })
    }

    async fn adopt_and_get_desired(
        networks: &Networks,
        applied: Arc<NetworkState>,
    ) -> Arc<NetworkState> {
        networks.0.status.send_modify(|status| status.uses = Some(applied));
        tokio::time::timeout(DEADLINE, networks.adopt_switch_state()).await.unwrap();
        networks.0.desired.borrow().clone().unwrap()
    }

    #[tokio::test]
    async fn node_restart_leaves_switch_state_unchanged() {
        let run = tempfile::tempdir().unwrap();
        let before = before(run.path());
        let networks = Networks::open(run.path(), true);
        assert!(networks.0.desired.borrow().is_none());
        assert_eq!(adopt_and_get_desired(&networks, before.clone()).await, before);
    }

    #[tokio::test]
    async fn newer_node_state_overrides_state_restored_from_switch() {
        let run = tempfile::tempdir().unwrap();
        let mut before = NetworkState::clone(&before(run.path()));
        before.cables.insert(REMOVED.to_owned(), nic_socket_of(2));
        let sockets = nic::nic_socket_directory(run.path());
        fs::create_dir_all(&sockets).unwrap();
        let socket = |socket_id: &str| sockets.join(format!("{socket_id}.vm"));
        for socket_id in [INHERITED, REMOVED] {
            fs::write(socket(socket_id), "").unwrap();
        }
        let networks = Networks::open(run.path(), true);
        assert_eq!([INHERITED, REMOVED].map(|socket_id| socket(socket_id).exists()), [true, false]);
        let (at, target) = port(81);
        let ports = vec![(at, Some(target.clone()))];
        networks.update_directory(DirectoryUpdate {
            whole: true,
            ports,
            ..DirectoryUpdate::default()
        });
        networks.update_services(ServiceDirectoryUpdate { whole: true, ..Default::default() });
        networks.plug("new", nic_socket_of(3));
        networks.reserve([7150].into());
        let desired = adopt_and_get_desired(&networks, Arc::new(before)).await;
        let nic_sockets =
            [(INHERITED.to_owned(), nic_socket_of(1)), ("new".to_owned(), nic_socket_of(3))];
        assert_eq!(desired.cables, nic_sockets.into());
        assert_eq!(desired.directory.ports, [(at, target)].into());
        assert_eq!(desired.own_ports, [7150].into());
        assert!(desired.services.frontends.is_empty());

        networks.unplug(&run.path().join("container/1"));
        assert!(!networks.0.desired.borrow().as_ref().unwrap().cables.contains_key(INHERITED));
        assert!(!socket(INHERITED).exists());
    }

    #[tokio::test]
    async fn operator_blocklist_survives_scheduler_address_changes() {
        let run = tempfile::tempdir().unwrap();
        let networks = Networks::open(run.path(), true);
        let subnet = "192.0.2.16/28".parse().unwrap();
        let closed = BlockedDestinations {
            addresses: [[192, 0, 2, 9].into()].into(),
            subnets: [subnet].into(),
        };
        networks.block_destinations(&closed);
        for last in [1, 2] {
            networks.block_schedulers(&[(1, ([192, 0, 2, last], 7131).into())].into());
        }
        let desired = adopt_and_get_desired(&networks, Arc::default()).await;
        assert_eq!(desired.closed, [2, 9].map(|last| IpAddr::from([192, 0, 2, last])).into());
        assert_eq!(desired.closed_subnets, [subnet].into());
    }

    #[tokio::test]
    async fn other_hosts_stay_blocked_across_a_node_restart() {
        let run = tempfile::tempdir().unwrap();
        let subnet = |last, prefix| Subnet { address: [192, 0, 2, last].into(), prefix };
        let open = || {
            let networks = Networks::open(run.path(), true);
            let subnets = [subnet(16, 28)].into();
            networks.block_destinations(&BlockedDestinations { addresses: [].into(), subnets });
            networks
        };
        let hosts = |first, last| AddressRangesUpdate {
            whole: true,
            ranges: vec![([192, 0, 2, first].into(), Some([192, 0, 2, last].into()))],
        };
        let networks = open();
        networks.block_hosts(hosts(1, 3));
        let applied = adopt_and_get_desired(&networks, Arc::default()).await;
        assert_eq!(applied.closed_subnets, [subnet(1, 32), subnet(2, 31), subnet(16, 28)].into());
        let encoded = berth_wire::codec::encode(&*applied);
        assert_eq!(
            berth_wire::codec::decode(&encoded, encoded.len()).ok(),
            Some((*applied).clone())
        );

        let networks = open();
        let desired = adopt_and_get_desired(&networks, applied.clone()).await;
        assert_eq!(desired.closed_subnets, applied.closed_subnets);
        networks.block_hosts(hosts(4, 7));
        networks.update_directory(DirectoryUpdate::default());
        assert_eq!(networks.locked().state.closed_subnets, [subnet(4, 30), subnet(16, 28)].into());
    }

    #[tokio::test]
    async fn nic_socket_counts_as_ready_once_switch_applies_latest_config() {
        let run = tempfile::tempdir().unwrap();
        let networks = Networks::open(run.path(), true);
        adopt_and_get_desired(&networks, Arc::default()).await;
        networks.plug("new", nic_socket_of(1));
        let serving = async {
            let desired = networks.0.desired.borrow().clone();
            networks.0.status.send_modify(|status| status.uses = desired);
        };
        assert!(tokio::join!(networks.served("new"), serving).0);
    }
}
