//! Resource accounting. Every addition, change and removal of a container VM or reservation goes
//! through this module, which updates the allocations of hosts, datastores and endpoints and the
//! rule counts.
//!
//! Guarantees: after each call, every sum equals its parts and every index matches its objects
//! (`invariants` checks this in tests).
//!
//! Does not: validate a change; callers do.

use super::admit::numa_share;
use super::cluster::loads::is_available;
use super::container::docker_events::is_reported_destroyed;
use super::events::state_code;
use super::indexes::{ReservationRecord, disks_of};
use super::network::leases::has_same_leases;
use super::reservations::datastores_of;
use super::rules::{MatchedRules, Way};
use super::volume::mounts::datastores_of_vm;
use super::{ApplyContext, Fleet, hash};
use berth_model::event::{FleetEventKind, Subject};
use berth_model::{
    Bytes, ChangedPart, ContainerId, ContainerVm, DatastoreId, Demand, DockerAction, EndpointId,
    FeatureLevel, Host, HostId, NumaNodes, Reservation, ReservationId, Resources, Usage, VmState,
};
use std::sync::Arc;

/// The resources that are allocated on one host.
#[derive(Clone, Copy)]
struct HostAllocation<'a> {
    host: HostId,
    charge: Resources,
    numa: NumaNodes,
    demand: &'a Demand,
}

impl<'a> HostAllocation<'a> {
    fn of(vm: &'a ContainerVm) -> Option<HostAllocation<'a>> {
        let (host, charge) = vm.state.charged()?;
        let demand = &vm.spec.demand;
        Some(HostAllocation { host, charge, numa: vm.numa, demand })
    }

    fn of_reservation(reservation: &'a Reservation) -> HostAllocation<'a> {
        HostAllocation {
            host: reservation.place.host,
            charge: reservation.charge,
            numa: reservation.place.numa,
            demand: &reservation.wish.demand,
        }
    }

    /// Returns whether two host allocations of the same container VM are equal. Within the demand,
    /// only `memory_reservation` is compared, because a container update can change no other
    /// relevant field.
    fn same(&self, other: &HostAllocation<'_>) -> bool {
        self.host == other.host
            && self.charge == other.charge
            && self.numa == other.numa
            && self.demand.memory_reservation == other.demand.memory_reservation
    }
}

/// Returns the part of a container VM's quota usage that does not depend on a run.
pub(super) fn usage_at_rest(vm: &ContainerVm) -> Usage {
    match vm.extension.outside_quota() {
        true => Usage::default(),
        false => Usage { disk: vm.spec.demand.disk_total(), containers: 1, ..Usage::default() },
    }
}

impl Fleet {
    pub(super) fn add_container(&mut self, at: ApplyContext, mut vm: ContainerVm) {
        if self.feature_level >= FeatureLevel::EXTENSIONS {
            vm.convert_privileged_entry();
        }
        self.hash.add(hash::container_creation(&vm));
        let more = usage_at_rest(&vm);
        self.account_usage(vm.endpoint(), more, Way::In);
        self.indexes.add_user(&vm);
        self.container_in(at.index, &vm, None);
        self.emit(at, vm.endpoint(), Subject::ContainerVm(vm.id), FleetEventKind::Created);
        self.emit_container_event(at, &vm, DockerAction::Created);
        self.containers.insert(vm.id, Arc::new(vm));
    }

    /// Changes one container VM; nothing happens if it is unknown.
    pub(super) fn change_container(
        &mut self,
        at: ApplyContext,
        id: ContainerId,
        change: impl FnOnce(&mut ContainerVm),
    ) {
        let Some(before) = self.containers.get(&id).cloned() else { return };
        let mut after = ContainerVm::clone(&before);
        change(&mut after);
        self.follow_task(at, &before, &mut after);
        self.follow_admission(&before, &mut after);
        self.follow_quota(&before, &mut after);
        after.meta.modified = at.index;
        self.container_out(at.index, &before, Some(&after));
        self.container_in(at.index, &after, Some(&before));
        let released =
            before.state.charged().is_some_and(|held| after.state.charged() != Some(held));
        if released {
            self.note_opportunity(at.index);
        }
        if let Some(kind) = event_for(&before, &after) {
            self.emit(at, after.endpoint(), Subject::ContainerVm(id), kind);
        }
        if !self.is_scratch {
            self.emit_actions(at, &before, &after);
        }
        self.follow_client(at, &before, Some(&after));
        let comes_or_goes = before.state.charged().is_some() != after.state.charged().is_some();
        self.containers.insert(id, Arc::new(after));
        self.follow_container(at, id);
        if comes_or_goes {
            self.follow_slot(at, &before);
        }
    }

    /// Replaces a container VM by one with other labels, and counts it for the rules that now match.
    pub(super) fn put_relabelled(&mut self, after: ContainerVm) {
        let after = Arc::new(after);
        let Some(before) = self.containers.insert(after.id, Arc::clone(&after)) else { return };
        self.hash.take(hash::container_creation(&before));
        self.hash.add(hash::container_creation(&after));
        self.account_container(&before, None, Way::Out);
        self.account_container(&after, None, Way::In);
    }

    pub(super) fn drop_container(&mut self, at: ApplyContext, id: ContainerId) {
        let Some(vm) = self.containers.remove(&id) else { return };
        self.hash.take(hash::container_creation(&vm));
        let less = usage_at_rest(&vm);
        self.account_usage(vm.endpoint(), less, Way::Out);
        self.indexes.take_user(&vm);
        self.container_out(at.index, &vm, None);
        self.follow_client(at, &vm, None);
        self.follow_container(at, id);
        self.forget_images(vm.spec.image);
        self.note_opportunity(at.index);
        self.emit(at, vm.endpoint(), Subject::ContainerVm(id), FleetEventKind::Removed);
        if !is_reported_destroyed(&vm.state) {
            self.emit_container_event(at, &vm, DockerAction::Removed);
        }
        if let Some(reservation) = vm.reservation {
            self.end_reservation(at, reservation, FleetEventKind::Removed);
        }
    }

    pub(super) fn set_state(&mut self, at: ApplyContext, id: ContainerId, state: VmState) {
        self.change_container(at, id, |vm| vm.state = state);
    }

    /// Adds a reservation and charges its resources to its host, datastores and endpoint. The
    /// caller computes the matching rules (`matched`) and `spec_hash`, so that many reservations
    /// with one spec can share that work.
    pub(super) fn hold(
        &mut self,
        reservation: Reservation,
        matched: &MatchedRules,
        spec_hash: u64,
    ) {
        let mut reservation = ReservationRecord::new(reservation, spec_hash);
        self.hash.add(reservation.hash);
        self.indexes.add_reservation(&reservation);
        self.account_reservation(&reservation, matched, Way::In);
        reservation.row = self.hosts.get(&reservation.place.host).map_or(u32::MAX, |host| host.row);
        self.reservations.insert(reservation.id, Arc::new(reservation));
    }

    /// Removes a reservation and releases its resources. No container VM may still claim it.
    pub(super) fn remove_reservation(&mut self, reservation: &ReservationRecord) {
        let matched = self.matched(reservation.meta.endpoint, &reservation.wish.labels);
        self.hash.take(reservation.hash);
        self.indexes.take_reservation(reservation);
        self.account_reservation(reservation, &matched, Way::Out);
        self.reservations.remove(&reservation.id);
    }

    /// Changes a reservation without changing the resources allocated on its host. Only the expiry
    /// and the datastore of the delta disk may change.
    pub(super) fn change_reservation(
        &mut self,
        at: ApplyContext,
        id: ReservationId,
        change: impl FnOnce(&mut Reservation),
    ) {
        let Some(before) = self.reservations.get(&id).cloned() else { return };
        let mut after = Reservation::clone(&before);
        change(&mut after);
        after.meta.modified = at.index;
        let mut after = ReservationRecord::new(after, hash::placement_spec(&before.wish));
        after.row = before.row;
        self.hash.take(before.hash);
        self.hash.add(after.hash);
        self.indexes.take_reservation(&before);
        self.indexes.add_reservation(&after);
        if before.place.delta != after.place.delta {
            let matched = self.matched(before.meta.endpoint, &before.wish.labels);
            self.hold_disks(&before, &matched, Way::Out);
            self.hold_disks(&after, &matched, Way::In);
        }
        self.reservations.insert(id, Arc::new(after));
    }

    fn container_in(&mut self, index: u64, vm: &ContainerVm, before: Option<&ContainerVm>) {
        self.availability.note_change(vm.id);
        self.account_container(vm, before, Way::In);
        self.index_container(index, vm, before);
        if !before.is_some_and(|before| has_same_leases(before, vm)) {
            self.indexes.add_leases(vm);
        }
        if !self.is_scratch {
            self.hash.add(hash::container_state(vm));
        }
        if let Some(id) = vm.reservation.filter(|id| self.reservations.contains_key(id)) {
            self.claim(id, vm.id, Way::In);
        }
    }

    fn container_out(&mut self, index: u64, vm: &ContainerVm, after: Option<&ContainerVm>) {
        if after.is_none() {
            self.availability.note_change(vm.id);
        }
        if let Some(id) = vm.reservation {
            self.claim(id, vm.id, Way::Out);
        }
        if !self.is_scratch {
            self.hash.take(hash::container_state(vm));
        }
        if !after.is_some_and(|after| has_same_leases(vm, after)) {
            self.indexes.take_leases(vm);
        }
        self.indexes.ports_freed(vm, after);
        self.unindex_container(index, vm, after);
        self.account_container(vm, after, Way::Out);
    }

    /// Adds the allocations of `vm` to the fleet's totals, or subtracts them. `other` is the same
    /// VM on the other side of a change; allocations that are identical in both are skipped.
    fn account_container(&mut self, vm: &ContainerVm, other: Option<&ContainerVm>, way: Way) {
        if let Some(Resources { cpu, memory }) = vm.extension.quota_claim() {
            self.account_usage(vm.endpoint(), Usage { cpu, memory, ..Usage::default() }, way);
        }
        let allocation = HostAllocation::of(vm).filter(|allocation| {
            !other.and_then(HostAllocation::of).is_some_and(|other| allocation.same(&other))
        });
        let has_other_disks = |other: &ContainerVm| {
            other.datastore != vm.datastore || other.spec.demand.disks != vm.spec.demand.disks
        };
        let datastore = vm.datastore.filter(|_| other.is_none_or(has_other_disks));
        if allocation.is_none() && datastore.is_none() {
            return;
        }
        let matched = self.matched(vm.endpoint(), vm.labels());
        if let Some(allocation) = allocation {
            self.hold_on_host(allocation, way);
            let Resources { cpu, memory } = allocation.charge;
            self.account_usage(vm.endpoint(), Usage { cpu, memory, ..Usage::default() }, way);
            self.count_on_host(&matched, allocation.host, way);
        }
        if let Some(datastore) = datastore {
            self.hold_disk(datastore, vm.spec.demand.disk, way);
            if !matched.is_empty() {
                self.count_on_datastores(&matched, &datastores_of_vm(vm), way);
            }
        }
    }

    fn account_reservation(&mut self, reservation: &Reservation, matched: &MatchedRules, way: Way) {
        self.hold_on_host(HostAllocation::of_reservation(reservation), way);
        self.count_on_host(matched, reservation.place.host, way);
        self.hold_disks(reservation, matched, way);
        if reservation.is_for_migration() {
            return;
        }
        let Resources { cpu, memory } = reservation.charge;
        let demand = &reservation.wish.demand;
        let usage = Usage { cpu, memory, disk: demand.disk_total(), containers: 1 };
        self.account_usage(reservation.meta.endpoint, usage, way);
    }

    fn hold_disks(&mut self, reservation: &Reservation, matched: &MatchedRules, way: Way) {
        for (datastore, size) in disks_of(reservation) {
            self.hold_disk(datastore, size, way);
        }
        if !matched.is_empty() {
            self.count_on_datastores(matched, &datastores_of(&reservation.place), way);
        }
    }

    /// Records or removes a container VM's claim on a reservation. While the claim exists, the
    /// endpoint's disk and container quotas count the VM instead of the reservation. The
    /// reservation still holds its CPU and memory until the VM is placed.
    fn claim(&mut self, id: ReservationId, by: ContainerId, way: Way) {
        let Some(reservation) = self.reservations.get(&id).cloned() else { return };
        let disk = reservation.wish.demand.disk_total();
        let counted = Usage { disk, containers: 1, ..Usage::default() };
        match way {
            Way::In => {
                self.indexes.claims.insert(id, by);
                self.account_usage(reservation.meta.endpoint, counted, Way::Out);
            }
            Way::Out => {
                if self.indexes.claims.remove(&id).is_some() {
                    self.account_usage(reservation.meta.endpoint, counted, Way::In);
                }
            }
        }
    }

    /// Fills the empty host load table from the current placements.
    pub(super) fn rebuild_host_loads(&mut self) {
        for vm in self.containers.clone().values() {
            if let Some(allocation) = HostAllocation::of(vm) {
                self.hold_on_host(allocation, Way::In);
            }
        }
        for (id, reservation) in &self.reservations.clone() {
            self.hold_on_host(HostAllocation::of_reservation(reservation), Way::In);
            let row = self.hosts.get(&reservation.place.host).map_or(u32::MAX, |host| host.row);
            if let Some(record) = self.reservations.get_mut(id) {
                Arc::make_mut(record).row = row;
            }
        }
    }

    fn hold_on_host(&mut self, allocation: HostAllocation<'_>, way: Way) {
        let Some(host) = self.hosts.get(&allocation.host) else { return };
        let (row, cluster, available) = (host.row, host.cluster, is_available(host));
        self.hash.take(hash::host_charge(host, self.host_loads.load(row)));
        self.host_loads.change(row, |load| match way {
            Way::In => {
                load.charged = load.charged + allocation.charge;
                load.reserved += allocation.demand.memory_reservation;
                load.placed += 1;
            }
            Way::Out => {
                load.charged = load.charged - allocation.charge;
                load.reserved -= allocation.demand.memory_reservation;
                load.placed -= 1;
            }
        });
        // Changing the shared host record copies it, so do that only for the rare demands that have
        // countable resources or a NUMA binding.
        if !allocation.demand.resources.is_empty() || !allocation.numa.is_empty() {
            let Some(host) = self.hosts.get_mut(&allocation.host) else { return };
            let host = Arc::make_mut(host);
            hold_resources(host, allocation.demand, way);
            hold_nodes(host, &allocation, way);
        }
        if let Some(host) = self.hosts.get(&allocation.host) {
            self.hash.add(hash::host_charge(host, self.host_loads.load(row)));
        }
        if available {
            self.load(cluster, allocation.charge, way);
        }
    }

    pub(super) fn load(&mut self, cluster: berth_model::ClusterId, charge: Resources, way: Way) {
        let Some(load) = self.indexes.loads.get_mut(&cluster) else { return };
        load.charged = match way {
            Way::In => load.charged + charge,
            Way::Out => load.charged - charge,
        };
    }

    pub(super) fn hold_disk(&mut self, datastore: DatastoreId, size: Bytes, way: Way) {
        let Some(datastore) = self.datastores.get_mut(&datastore) else { return };
        let datastore = Arc::make_mut(datastore);
        self.hash.take(hash::datastore_charge(datastore));
        match way {
            Way::In => datastore.charged += size,
            Way::Out => datastore.charged -= size,
        }
        self.hash.add(hash::datastore_charge(datastore));
    }

    /// Adds `amount` to an endpoint's quota usage, or subtracts it.
    pub(super) fn account_usage(&mut self, endpoint: EndpointId, amount: Usage, way: Way) {
        let usage = self.indexes.usage.entry(endpoint).or_default();
        match way {
            Way::In => {
                usage.cpu += amount.cpu;
                usage.memory += amount.memory;
                usage.disk += amount.disk;
                usage.containers += amount.containers;
            }
            Way::Out => {
                usage.cpu -= amount.cpu;
                usage.memory -= amount.memory;
                usage.disk -= amount.disk;
                usage.containers -= amount.containers;
            }
        }
        if *usage == Usage::default() {
            self.indexes.usage.remove(&endpoint);
        }
    }

    /// Records that capacity became free or reachable, so that refused placements are retried.
    pub(super) fn note_opportunity(&mut self, index: u64) {
        self.indexes.opportunity = self.indexes.opportunity.max(index);
    }

    /// Records a change to hosts, their location in the topology, policies or rules.
    pub(super) fn topology_changed(&mut self) {
        let (_, count) = self.indexes.topology;
        self.indexes.topology = (self.index, count + 1);
    }
}

fn hold_resources(host: &mut Host, demand: &Demand, way: Way) {
    for (name, amount) in &demand.resources {
        let held = &mut host.held.resources;
        match way {
            Way::In => *held.entry(name.clone()).or_default() += amount,
            Way::Out => {
                let left = held.get(name).copied().unwrap_or(0) - amount;
                if left == 0 {
                    held.remove(name);
                } else {
                    held.insert(name.clone(), left);
                }
            }
        }
    }
}

fn hold_nodes(host: &mut Host, allocation: &HostAllocation<'_>, way: Way) {
    let share = numa_share(allocation.charge, allocation.numa.count());
    let held = &mut host.held.numa;
    for position in allocation.numa.positions() {
        if held.len() <= position {
            held.resize(position + 1, Resources::default());
        }
        held[position] = match way {
            Way::In => held[position] + share,
            Way::Out => held[position] - share,
        };
    }
    // Trim unused NUMA nodes from the end of the list, so that equal per-node allocations compare
    // equal.
    while held.last() == Some(&Resources::default()) {
        held.pop();
    }
}

/// Returns the fleet event that watchers receive for a change to a container VM, if any.
fn event_for(before: &ContainerVm, after: &ContainerVm) -> Option<FleetEventKind> {
    let code = state_code(&after.state);
    let waits = matches!(after.state, VmState::Waiting { .. });
    if before.displaced && waits {
        Some(FleetEventKind::Displaced)
    } else if state_code(&before.state) != code {
        Some(FleetEventKind::State(code))
    } else {
        let pause =
            if after.paused.is_some() { ChangedPart::Paused } else { ChangedPart::Unpaused };
        let parts = [
            (before.name != after.name, ChangedPart::Name),
            (before.datastore != after.datastore, ChangedPart::Datastores),
            (before.displaced != after.displaced, ChangedPart::Preemption),
            (before.paused != after.paused, pause),
        ];
        parts
            .into_iter()
            .find_map(|(differs, part)| differs.then_some(FleetEventKind::Updated(part)))
    }
}

/// Returns whether a container VM in this state is waiting for a placement.
pub(super) fn waits_for_place(state: &VmState) -> bool {
    matches!(state, VmState::Pending { .. } | VmState::Waiting { .. })
}
