//! Invariants that a fleet must satisfy after every command, for tests and simulations.

use super::admit::numa_share;
use super::indexes::{Indexes, assigned_host, disks_of};
use super::network::leases;
use super::{Fleet, HostLoad};
use berth_model::{
    Bytes, Demand, HostAllocations, HostId, NumaNodes, Placement, Resources, VmState,
};
use std::collections::{BTreeMap, BTreeSet};

impl Fleet {
    /// Names the first invariant that does not hold.
    pub fn check_invariants(&self) -> Result<(), String> {
        self.check_contents()?;
        self.check_indexes()?;
        self.availability.check()?;
        self.check_slots()?;
        self.check_leases()
    }

    /// Checks that the data stored in a snapshot is consistent. Skips the indexes, which are
    /// rebuilt from that data.
    pub(super) fn check_contents(&self) -> Result<(), String> {
        self.check_sums()?;
        self.check_references()?;
        self.check_extensions()?;
        self.check_migrations()?;
        self.check_revocations()?;
        self.check_tokens()
    }

    /// Checks that the stored totals of hosts and datastores equal the sums of their allocations.
    fn check_sums(&self) -> Result<(), String> {
        let mut on_hosts: BTreeMap<HostId, HostTotals> = BTreeMap::new();
        let mut on_datastores = BTreeMap::new();
        for vm in self.containers() {
            if let Some((host, charge)) = vm.state.charged() {
                on_hosts.entry(host).or_default().add(charge, vm.numa, &vm.spec.demand);
            }
            if let Some(datastore) = vm.datastore {
                *on_datastores.entry(datastore).or_insert(Bytes::ZERO) += vm.spec.demand.disk;
            }
        }
        for held in self.reservations() {
            let Placement { host, numa, .. } = &held.place;
            on_hosts.entry(*host).or_default().add(held.charge, *numa, &held.wish.demand);
            for (datastore, size) in disks_of(held) {
                *on_datastores.entry(datastore).or_insert(Bytes::ZERO) += size;
            }
        }
        for volume in self.volumes() {
            for (datastore, size) in volume.charges() {
                *on_datastores.entry(datastore).or_insert(Bytes::ZERO) += size;
            }
        }
        for host in self.hosts() {
            let sum = on_hosts.remove(&host.id).unwrap_or_default();
            let stored = HostTotals { load: self.load_of_host(host), held: host.held.clone() };
            if stored != sum {
                return Err(format!("{} says {stored:?}, its parts sum up to {sum:?}", host.id));
            }
        }
        for datastore in self.datastores() {
            let sum = on_datastores.remove(&datastore.id).unwrap_or_default();
            if datastore.charged != sum {
                let id = datastore.id;
                return Err(format!("{id} says {}, disks sum up to {sum}", datastore.charged));
            }
        }
        match (on_hosts.first_key_value(), on_datastores.first_key_value()) {
            (None, None) => Ok(()),
            (host, datastore) => {
                Err(format!("charged on what is unknown: {host:?}, {datastore:?}"))
            }
        }
    }

    /// Checks that referenced objects exist, and that back references match.
    fn check_references(&self) -> Result<(), String> {
        for host in self.hosts() {
            if self.cluster(host.cluster).is_none() {
                return Err(format!("{} is in an unknown cluster", host.id));
            }
            for id in host.facts.datastores.keys() {
                if !self.datastore(*id).is_some_and(|store| store.hosts.contains(&host.id)) {
                    return Err(format!("{} reaches {id}, which does not say so", host.id));
                }
            }
        }
        for datastore in self.datastores() {
            for id in datastore.hosts.iter() {
                let host = self.host(*id);
                if !host.is_some_and(|host| host.facts.datastores.contains_key(&datastore.id)) {
                    return Err(format!("{} says that {id} reaches it", datastore.id));
                }
            }
        }
        for vm in self.containers() {
            let placed = assigned_host(&vm.state).is_some();
            // A container VM that never ran (epoch 0) may be assigned to a host only if an
            // inspection of the stopped container has created files for it (`visited`).
            if placed && (vm.datastore.is_none() || vm.epoch.0 == 0 && !vm.visited) {
                return Err(format!("{} is on a host without datastore or epoch", vm.id));
            }
            if self.departed(vm.id).is_some() {
                return Err(format!("{} is both there and gone", vm.id));
            }
            let runs = matches!(vm.state, VmState::Starting { .. } | VmState::Running { .. });
            let leaves = vm.displaced || vm.comes_back;
            if leaves && !runs || vm.state.charged().is_none() && !vm.numa.is_empty() {
                return Err(format!("{} is to come back or bound where it is not placed", vm.id));
            }
            if let Some(id) = vm.reservation
                && self.indexes.claims.get(&id) != Some(&vm.id)
            {
                return Err(format!("{} claims {id}, which is not its own", vm.id));
            }
        }
        for ((id, owner), image) in &self.images {
            if image.removed && !self.is_image_used(*id, *owner) {
                return Err(format!("image {id} was removed, and nobody needs it"));
            }
            if image.removed && !image.references.is_empty() {
                return Err(format!("image {id} was removed, and has a name"));
            }
        }
        for held in self.reservations() {
            let host = self.host(held.place.host).map(|host| host.row);
            if host != self.reservations.get(&held.id).map(|record| record.row) {
                return Err(format!("{} is in the books of another host", held.id));
            }
            if held.expires_at.is_some_and(|until| until <= self.time) {
                return Err(format!("the time of {} is over", held.id));
            }
        }
        Ok(())
    }

    /// Checks that no address, host port or network number is allocated twice. Two owners of one
    /// port or number would share a single index entry, so the index would have fewer entries than
    /// there are allocations.
    fn check_leases(&self) -> Result<(), String> {
        let mut held = BTreeSet::new();
        if !self.containers().flat_map(leases::held).all(|lease| held.insert(lease)) {
            return Err("two container VMs have one address".to_owned());
        }
        let mut virtual_ips = self.services().flat_map(|service| &service.addresses);
        if !virtual_ips
            .all(|(network, ip)| held.insert((*network, leases::AddressLease::Address(*ip))))
        {
            return Err("a virtual IP is allocated twice".to_owned());
        }
        let holders = self.containers().filter(|vm| vm.state.holds_volumes());
        let attached = holders.filter_map(|vm| vm.spec.network.attachments());
        let attached = attached.filter(|own| self.external_route(own).is_none());
        let ports = attached.flat_map(|attachments| &attachments.ports);
        let ports = ports.chain(self.services().flat_map(|service| &service.ports));
        if ports.filter(|port| port.taken > 0).count() != self.indexes.published.len() {
            return Err("two container VMs have one port of the hosts".to_owned());
        }
        if self.indexes.numbers.len() != self.networks.len() {
            return Err("two networks have one number".to_owned());
        }
        Ok(())
    }

    /// Checks that the names and indexes equal those rebuilt from the objects.
    fn check_indexes(&self) -> Result<(), String> {
        let mut fresh = self.clone();
        fresh.rebuild();
        if fresh.names != self.names {
            return Err(format!("names are {:?}, should be {:?}", self.names, fresh.names));
        }
        let without_history = |indexes: &Indexes| Indexes {
            host_changes: Default::default(),
            opportunity: 0,
            topology: (0, 0),
            free: Default::default(),
            free_ports: Default::default(),
            ..indexes.clone()
        };
        if without_history(&fresh.indexes) != without_history(&self.indexes) {
            return Err(format!("indexes are {:?}, should be {:?}", self.indexes, fresh.indexes));
        }
        for (stored, other) in self.hosts.values().zip(fresh.hosts.values()) {
            if stored.vms != other.vms {
                return Err(format!("{stored:?} should list {other:?}"));
            }
            if !self.indexes.host_changes.contains(&(stored.changed, stored.id)) {
                return Err(format!("{} is not found by its last change", stored.id));
            }
        }
        if self.indexes.host_changes.len() != self.hosts.len() {
            return Err("some host is found by an older change".to_owned());
        }
        if fresh.levels != self.levels {
            return Err(format!("levels are {:?}, should be {:?}", self.levels, fresh.levels));
        }
        if fresh.groups != self.groups {
            return Err(format!("counts are {:?}, should be {:?}", self.groups, fresh.groups));
        }
        if fresh.hash != self.hash {
            return Err("the state hash is not that of the state".to_owned());
        }
        Ok(())
    }
}

/// The recomputed allocations of one host.
#[derive(Debug, Default, PartialEq)]
struct HostTotals {
    load: HostLoad,
    held: HostAllocations,
}

impl HostTotals {
    fn add(&mut self, charge: Resources, numa: NumaNodes, demand: &Demand) {
        self.load.charged = self.load.charged + charge;
        self.load.placed += 1;
        self.load.reserved += demand.memory_reservation;
        for (name, amount) in &demand.resources {
            *self.held.resources.entry(name.clone()).or_default() += amount;
        }
        for position in numa.positions() {
            if self.held.numa.len() <= position {
                self.held.numa.resize(position + 1, Resources::default());
            }
            let share = numa_share(charge, numa.count());
            self.held.numa[position] = self.held.numa[position] + share;
        }
    }
}
