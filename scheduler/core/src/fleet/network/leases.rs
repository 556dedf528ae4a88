//! IPAM: which container VM holds, or only requests, each address and MAC on a network.
//!
//! ```text
//!  an allocated address        create ─► held, even while stopped ──── rm ─► free
//!  a static address, any MAC   create ─► requested ─── start ─► held ── exit ─► requested
//! ```
//!
//! Several container VMs may request the same address, and the first to start gets it, as with
//! ports. Compose creates a container's replacement before it removes the container, and the old
//! Compose even starts it first. Everything is derived from specs and states, so nothing here is
//! stored. On a network that keeps all addresses, every address is held like an allocated address.
//!
//! Guarantees: no address is held twice on one network (checked by `invariants`), and a requested
//! address is never allocated. Allocation picks the lowest free address. Once a network has had a
//! service, it picks the next in sequence, because proxies still send requests to a removed task.
//!
//! Does not: notify switches. They learn only about running container VMs; see `neighbours`.

use crate::fleet::Fleet;
use crate::fleet::container::docker_events::is_reported_destroyed;
use crate::fleet::indexes::Indexes;
use berth_model::network::{KeptAddresses, mac_of};
use berth_model::{
    ContainerId, ContainerVm, Network, NetworkId, Nic, Record, Rejection, Setting, VmState,
};
use berth_wire::planted::{self, Bug};
use std::fmt;
use std::net::Ipv4Addr;
use std::sync::Arc;

const FIRST: ContainerId = ContainerId::from_bytes([0; 32]);
const LAST: ContainerId = ContainerId::from_bytes([u8::MAX; 32]);

/// An IP address or a MAC address on a network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::fleet) enum AddressLease {
    Address(Ipv4Addr),
    Mac([u8; 6]),
}

impl AddressLease {
    /// The IP address and MAC that a NIC holds or requests. A NIC that is waiting for DHCP has no
    /// IP address.
    fn all_of(nic: &Nic) -> impl Iterator<Item = AddressLease> {
        let address = Some(nic.address).filter(|address| !address.is_unspecified());
        address.map(AddressLease::Address).into_iter().chain([AddressLease::Mac(nic.mac)])
    }

    /// The IP address and MAC of a NIC, as far as the NIC holds them exclusively. `is_up` is true
    /// if its container VM is running or about to run.
    fn held_by(nic: &Nic, is_up: bool) -> impl Iterator<Item = AddressLease> {
        AddressLease::all_of(nic).filter(move |lease| match lease {
            AddressLease::Address(_) => is_up || !nic.fixed,
            AddressLease::Mac(_) => is_up,
        })
    }

    /// The IPv4 address that must not be allocated while this IP address or MAC is claimed. A MAC
    /// of the form `02:42:a:b:c:d` blocks `a.b.c.d`, because berth generates that MAC for that
    /// address.
    fn excluded_address(self) -> Option<u32> {
        match self {
            AddressLease::Address(address) => Some(address.into()),
            AddressLease::Mac([0x02, 0x42, a, b, c, d]) => Some(u32::from_be_bytes([a, b, c, d])),
            AddressLease::Mac(_) => None,
        }
    }
}

impl fmt::Display for AddressLease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AddressLease::Address(address) => fmt::Display::fmt(address, f),
            AddressLease::Mac(mac) => f.write_str(&mac.map(|byte| format!("{byte:02x}")).join(":")),
        }
    }
}

impl Indexes {
    pub fn add_leases(&mut self, vm: &ContainerVm) {
        if planted::is(Bug::LeasesForgotten) {
            return;
        }
        for (network, lease) in claimed(vm) {
            self.leases.insert((network, lease, vm.id));
        }
    }

    pub fn take_leases(&mut self, vm: &ContainerVm) {
        for (network, lease) in claimed(vm) {
            self.free_lease(network, lease, vm.id);
        }
    }

    pub fn free_lease(&mut self, network: NetworkId, lease: AddressLease, holder: ContainerId) {
        self.leases.remove(&(network, lease, holder));
        if let Some((free, excluded)) = self.free.get_mut(&network).zip(lease.excluded_address()) {
            *free = excluded.min(*free);
        }
    }

    /// The container VMs that hold or request the given IP address or MAC on the network.
    pub fn claimants(
        &self,
        network: NetworkId,
        lease: AddressLease,
    ) -> impl Iterator<Item = ContainerId> {
        let bounds = (network, lease, FIRST)..=(network, lease, LAST);
        self.leases.range(bounds).map(|(_, _, id)| *id)
    }

    /// Allocates the lowest address in the network's range that is neither held nor requested.
    fn allocate_lowest(&mut self, network: &Network) -> Option<Ipv4Addr> {
        let allocated = self.first_free_address(network, 0);
        self.free
            .insert(network.id, allocated.map_or(network.range.addresses().end() + 1, u32::from));
        allocated
    }

    fn first_free_address(&self, network: &Network, from: u32) -> Option<Ipv4Addr> {
        let (first, last) = network.range.addresses().into_inner();
        let from = self.free.get(&network.id).map_or(from, |free| from.max(*free)).max(first);
        (from..=last).map(Ipv4Addr::from).find(|address| {
            let leases = [AddressLease::Address(*address), AddressLease::Mac(mac_of(*address))];
            *address != network.gateway
                && !network.reserved.values().any(|reserved| reserved == address)
                && leases.iter().all(|lease| self.claimants(network.id, *lease).next().is_none())
        })
    }
}

impl Fleet {
    pub(in crate::fleet) fn allocate_address(&mut self, network: &Network) -> Option<Ipv4Addr> {
        let last = self.extension(&Record::Network(network.id)).last_address();
        let next = |it| self.indexes.first_free_address(network, u32::from(it).checked_add(1)?);
        last.and_then(next).or_else(|| self.indexes.allocate_lowest(network))
    }

    /// Makes the network allocate in sequence, after `address`.
    pub(in crate::fleet) fn continue_after(&mut self, network: NetworkId, address: Ipv4Addr) {
        if self.has_safeguards() {
            self.change_extension(self.at_present(), Record::Network(network), |it| {
                it.set(Setting::LastAddress(address))
            });
        }
    }

    /// Advances the sequences of a new container VM's networks.
    pub(in crate::fleet) fn follow_addresses(&mut self, id: ContainerId) {
        let Some(vm) = self.containers.get(&id).cloned() else { return };
        for nic in nics(&vm).filter(|it| !it.fixed && !it.address.is_unspecified()) {
            let last = self.extension(&Record::Network(nic.network)).last_address();
            if vm.task().is_some() || last.is_some() {
                self.continue_after(nic.network, nic.address);
            }
        }
    }

    pub(crate) fn full_networks_of<'a>(
        &'a self,
        vm: &'a ContainerVm,
    ) -> impl Iterator<Item = &'a Network> {
        let networks = nics(vm).filter_map(|nic| self.network(nic.network));
        networks.filter(|it| self.indexes.first_free_address(it, 0).is_none())
    }

    /// All container VMs with a NIC on the network, including stopped VMs.
    pub fn network_users(&self, id: NetworkId) -> impl Iterator<Item = &ContainerVm> {
        let bounds =
            (id, AddressLease::Mac([0; 6]), FIRST)..=(id, AddressLease::Mac([u8::MAX; 6]), LAST);
        let leases = self.indexes.leases.range(bounds);
        leases.filter_map(move |(_, _, user)| self.container(*user))
    }

    /// Whether a container VM other than `id` holds or requests this NIC's address or MAC.
    pub(in crate::fleet) fn is_contested(&self, id: ContainerId, nic: &Nic) -> bool {
        AddressLease::all_of(nic)
            .any(|lease| self.indexes.claimants(nic.network, lease).any(|other| other != id))
    }

    /// Rejects a NIC of the container VM `id` if another VM holds an IP address or MAC that the NIC
    /// needs. `is_up` is true if `id` is running or about to run.
    pub(in crate::fleet) fn check_nic(
        &self,
        id: ContainerId,
        nic: &Nic,
        is_up: bool,
    ) -> Result<(), Rejection> {
        let mut claimants = self.indexes.claimants(nic.network, AddressLease::Address(nic.address));
        if let Some(service) = claimants.find_map(|holder| self.holding_service(holder)) {
            let what = format!("address {}", nic.address);
            return Err(Rejection::InUse { what, by: format!("service {}", service.name()) });
        }
        let kept = self.network(nic.network).map(Network::kept_addresses);
        let keeps_all = kept == Some(KeptAddresses::All);
        for lease in AddressLease::held_by(nic, is_up || keeps_all) {
            let others = self.indexes.claimants(nic.network, lease).filter(|other| *other != id);
            let mut others = others.filter_map(|other| self.container(other));
            let holds =
                |vm: &&ContainerVm| keeps_all || held(vm).any(|it| it == (nic.network, lease));
            if let Some(holder) = others.find(holds) {
                return Err(Rejection::AddressTaken {
                    address: lease.to_string(),
                    network: self.name_of_network(nic.network),
                    holder: holder.name.clone(),
                });
            }
        }
        Ok(())
    }
}

/// The IP addresses and MACs that a container VM currently holds exclusively, each with its
/// network. Ignores the networks' `KeptAddresses` option.
pub(in crate::fleet) fn held(vm: &ContainerVm) -> impl Iterator<Item = (NetworkId, AddressLease)> {
    let is_up = vm.state.holds_volumes();
    nics(vm)
        .flat_map(move |nic| {
            AddressLease::held_by(nic, is_up).map(move |lease| (nic.network, lease))
        })
        .chain(storage_leases(vm).filter(|_| !matches!(vm.state, VmState::Removing { .. })))
}

/// Whether two versions of a container VM hold and request the same IP addresses and MACs, so that
/// the address index needs no update.
pub(in crate::fleet) fn has_same_leases(one: &ContainerVm, other: &ContainerVm) -> bool {
    let same_spec = Arc::ptr_eq(&one.spec, &other.spec)
        || one.spec.network == other.spec.network && one.spec.volumes == other.spec.volumes;
    same_spec && is_reported_destroyed(&one.state) == is_reported_destroyed(&other.state)
}

/// The IP addresses and MACs that a container VM holds or requests, each with its network.
fn claimed(vm: &ContainerVm) -> impl Iterator<Item = (NetworkId, AddressLease)> {
    nics(vm)
        .flat_map(|nic| AddressLease::all_of(nic).map(move |lease| (nic.network, lease)))
        .chain(storage_leases(vm))
}

fn storage_leases(vm: &ContainerVm) -> impl Iterator<Item = (NetworkId, AddressLease)> {
    let nics = vm.spec.storage_nics().filter(|_| !is_reported_destroyed(&vm.state));
    nics.flat_map(|nic| {
        [AddressLease::Address(nic.address), AddressLease::Mac(nic.mac)]
            .map(|lease| (nic.network, lease))
    })
}

/// The container VM's NICs. Empty once the VM is destroyed and only its files remain.
fn nics(vm: &ContainerVm) -> impl Iterator<Item = &Nic> {
    let attachments = vm.spec.network.attachments().filter(|_| !is_reported_destroyed(&vm.state));
    attachments.into_iter().flat_map(|attachments| &attachments.nics)
}
