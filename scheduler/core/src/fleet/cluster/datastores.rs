//! Datastores. A datastore's record is created when a node first reports that its host reaches it.
//!
//! Guarantees: a datastore's `hosts` and the hosts' `facts.datastores` always agree.
//!
//! Does not: remove a datastore automatically when no host reaches it; disks may still be charged
//! there.

use crate::fleet::container::docker_events::is_reported_destroyed;
use crate::fleet::container::removal::is_connected;
use crate::fleet::indexes::disks_of;
use crate::fleet::names::{check_name, taken};
use crate::fleet::volume::jobs::display_name;
use crate::fleet::{ApplyContext, Fleet, hash};
use berth_model::availability::Locks;
use berth_model::change::{Answer, Change};
use berth_model::cluster::host::DatastoreFacts;
use berth_model::event::{FleetEventKind, Subject};
use berth_model::placement::explanation::ClosedReason;
use berth_model::rejection::NameKind;
use berth_model::volume::StorePlace;
use berth_model::{
    Bytes, ChangedPart, ContainerVm, Datastore, DatastoreFault, DatastoreId, EndpointId,
    FeatureLevel, Host, HostId, PlacementRefusal, Rejection, Reservation, Volume, VolumeId,
    VolumeState,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Maximum number of host names that a datastore's alarm message lists for each fault.
const NAMED_MAX: usize = 4;

/// The problems that connected hosts report, by datastore name, with the names of the hosts.
pub type DatastoreProblems<'a> = BTreeMap<&'a str, BTreeMap<DatastoreFault, BTreeSet<&'a str>>>;

impl Fleet {
    /// Collects the datastore problems that connected hosts report. Scans every host, so call it
    /// once and reuse the result for all datastores.
    pub fn datastore_problems(&self) -> DatastoreProblems<'_> {
        let mut problems: DatastoreProblems<'_> = BTreeMap::new();
        for host in self.hosts().filter(|host| is_connected(&host.state)) {
            for (datastore, fault) in host.facts.datastore_faults() {
                let found = problems.entry(datastore).or_default();
                found.entry(fault).or_default().insert(&host.facts.name);
            }
        }
        problems
    }

    /// Returns an alarm message if the datastore needs an operator's attention: hosts cannot use it
    /// or find it slow, its locks are broken, space is low, or allocations exceed the limit.
    pub fn datastore_alarm(
        &self,
        datastore: &Datastore,
        problems: &DatastoreProblems<'_>,
    ) -> Option<String> {
        let found = problems.get(datastore.name.as_str()).map(describe_problems);
        if datastore.hosts.is_empty() {
            let found = found.map_or_else(String::new, |found| format!(": {found}"));
            return Some(format!("no host can reach it{found}"));
        }
        let is_broken = self.locks_of(datastore).are_broken();
        let locks = is_broken.then(|| "its locks do not work across hosts".to_owned());
        let alarms: Vec<String> =
            [found, locks, self.space_alarm(datastore)].into_iter().flatten().collect();
        (!alarms.is_empty()).then(|| alarms.join("; "))
    }

    /// Returns the least reliable file locking behaviour that any connected host has reported for
    /// the datastore.
    pub fn locks_of(&self, datastore: &Datastore) -> Locks {
        let hosts = datastore.hosts.iter().filter_map(|id| self.host(*id));
        let connected = hosts.filter(|host| is_connected(&host.state));
        let reports = connected.map(|host| Locks::from_labels(&host.facts.labels, &datastore.name));
        reports.fold(Locks::default(), Locks::and)
    }

    /// Estimates the seconds from the loss of a host until another host can open its disks on the
    /// datastore. Returns `None` if fewer than two hosts reach the datastore.
    pub fn recovery_on(&self, datastore: &Datastore, locks: Locks) -> Option<u32> {
        let hosts = datastore.hosts.iter().filter_map(|id| self.host(*id));
        let leases = hosts.map(|host| self.availability_policy(host.cluster).lease_seconds);
        leases.chain(locks.retention_seconds).max().filter(|_| datastore.hosts.len() > 1)
    }

    fn space_alarm(&self, datastore: &Datastore) -> Option<String> {
        let Datastore { capacity, free, charged, .. } = datastore;
        if free.0 < capacity.0 / 10 {
            let left = u128::from(free.0) * 100 / u128::from(capacity.0);
            return Some(format!("{left} % of its space is free"));
        }
        let limit = self.limit_by_policy(datastore);
        (*charged > limit).then(|| format!("{charged} is allocated, above the limit of {limit}"))
    }

    /// Returns whether `host` may create disks on a datastore that it reaches. It may not if its
    /// node reports the datastore as slow.
    pub fn makes_disks(&self, host: &Host, datastore: DatastoreId) -> bool {
        self.feature_level < FeatureLevel::VOLUMES || !host.facts.finds_slow(datastore)
    }

    /// Returns whether any host may create disks on the datastore. A datastore that no host reaches
    /// does not count as slow.
    pub fn takes_disks(&self, datastore: &Datastore) -> bool {
        let mut hosts = datastore.hosts.iter().filter_map(|id| self.host(*id));
        datastore.hosts.is_empty() || hosts.any(|host| self.makes_disks(host, datastore.id))
    }

    /// Maintenance blocks only new disks. Existing disks stay on the datastore and remain in use.
    pub(in crate::fleet) fn set_datastore_maintenance(
        &mut self,
        at: ApplyContext,
        id: DatastoreId,
        maintenance: bool,
    ) -> Answer {
        let datastore = self.datastores.get_mut(&id).ok_or(Rejection::NoSuchDatastore(id))?;
        if datastore.maintenance == maintenance {
            return Ok(Change::Nothing);
        }
        let datastore = Arc::make_mut(datastore);
        self.hash.take(hash::datastore(datastore));
        datastore.maintenance = maintenance;
        datastore.meta.modified = at.index;
        self.hash.add(hash::datastore(datastore));
        let kind = if maintenance {
            self.hash.add(hash::datastore_maintenance(id));
            FleetEventKind::MaintenanceBegan
        } else {
            self.hash.take(hash::datastore_maintenance(id));
            self.note_opportunity(at.index);
            FleetEventKind::MaintenanceEnded
        };
        self.emit_cell_event(at, Subject::Datastore(id), kind);
        Ok(Change::DatastoreChanged { datastore: id })
    }

    /// Rejects a new disk on a datastore that is reported as slow by every host that reaches it.
    pub(in crate::fleet) fn check_takes_disks(
        &self,
        id: DatastoreId,
        needed: Bytes,
    ) -> Result<(), Rejection> {
        match self.datastore(id).filter(|datastore| !self.takes_disks(datastore)) {
            Some(slow) => {
                Err(Rejection::DatastoreRefuses(self.lack_of_space(slow, needed, Bytes::ZERO)))
            }
            None => Ok(()),
        }
    }

    /// Builds the refusal for a disk that needs more than the `free` bytes of a datastore. Names
    /// the cause if the datastore is in maintenance, full or slow.
    pub(in crate::fleet) fn lack_of_space(
        &self,
        datastore: &Datastore,
        needed: Bytes,
        free: Bytes,
    ) -> PlacementRefusal {
        let reason = if datastore.maintenance {
            Some(ClosedReason::Maintenance)
        } else if datastore.free == Bytes::ZERO {
            Some(ClosedReason::Full)
        } else {
            (needed <= self.free_on_datastore(datastore)).then_some(ClosedReason::Slow)
        };
        match reason.filter(|_| self.feature_level >= FeatureLevel::STATUS_DETAILS) {
            Some(reason) => {
                PlacementRefusal::DatastoreClosed { datastore: datastore.name.clone(), reason }
            }
            None => PlacementRefusal::DiskShort { needed, free },
        }
    }

    /// Rejects a disk that exceeds the datastore's unallocated space.
    pub(in crate::fleet) fn check_free(
        &self,
        datastore: &Datastore,
        needed: Bytes,
    ) -> Result<(), Rejection> {
        let free = self.free_on_datastore(datastore);
        if needed > free {
            return Err(Rejection::DatastoreRefuses(self.lack_of_space(datastore, needed, free)));
        }
        Ok(())
    }

    /// Like [`Self::check_free`], but for a volume snapshot, which is allowed even while the
    /// datastore is in maintenance.
    pub(in crate::fleet) fn check_free_for_snapshot(
        &self,
        datastore: &Datastore,
        needed: Bytes,
    ) -> Result<(), Rejection> {
        self.check_free(&Datastore { maintenance: false, ..datastore.clone() }, needed)
    }

    /// Removes a permanently lost datastore. Pending deletions on it count as done, and its image
    /// copies are dropped.
    pub(in crate::fleet) fn forget_datastore(
        &mut self,
        at: ApplyContext,
        id: DatastoreId,
    ) -> Answer {
        let datastore = self.datastore(id).ok_or(Rejection::NoSuchDatastore(id))?;
        if let Some(by) = self.needs_datastore(datastore) {
            return Err(Rejection::InUse { what: format!("datastore {}", datastore.name), by });
        }
        self.complete_removals_on(at, id);
        let volumes: Vec<VolumeId> = self
            .volumes()
            .filter(|volume| awaits_deletion_on(volume, id))
            .map(|volume| volume.id)
            .collect();
        volumes.into_iter().for_each(|volume| self.begin_volume_removal(at, volume, true));
        self.forget_copies(at, id);
        self.forget_extension(&berth_model::Record::Datastore(id));
        if let Some(datastore) = self.datastores.remove(&id) {
            self.names.datastores.remove(&datastore.name);
            self.hash.take(hash::datastore(&datastore));
            self.hash.take(hash::datastore_charge(&datastore));
            if datastore.maintenance {
                self.hash.take(hash::datastore_maintenance(id));
            }
        }
        self.emit_cell_event(at, Subject::Datastore(id), FleetEventKind::Removed);
        Ok(Change::DatastoreChanged { datastore: id })
    }

    /// Describes an object that prevents the datastore's removal, for the error message.
    fn needs_datastore(&self, datastore: &Datastore) -> Option<String> {
        let id = datastore.id;
        if let Some(host) = datastore.hosts.iter().find_map(|id| self.host(*id)) {
            return Some(format!("host {}, which is connected to it", host.facts.name));
        }
        if let Some(vm) = self.containers().find(|vm| needs_files_on(vm, id)) {
            return Some(format!("container VM {}", vm.name));
        }
        let is_held = |held: &&Reservation| disks_of(held).any(|(at, _)| at == id);
        if let Some(held) = self.reservations().find(is_held) {
            return Some(held.id.to_string());
        }
        let is_on = |volume: &&Volume| volume.charges().any(|(at, _)| at == id);
        if let Some(volume) =
            self.volumes().filter(is_on).find(|volume| !awaits_deletion_on(volume, id))
        {
            let job = volume.work().filter(|_| volume.datastore() != Some(id));
            let job = job.map_or_else(String::new, |work| format!("the {} of ", work.name()));
            return Some(format!("{job}volume {}", display_name(volume)));
        }
        let mut images = self.images.values().filter(|image| !image.removed);
        if let Some(image) = images.find(|image| image.datastores.iter().eq([&id])) {
            return Some(format!("image {}, which is on no other datastore", image.id.short()));
        }
        if let Some(endpoint) = self.endpoints().find(|it| it.image_store == Some(id)) {
            return Some(format!("the image store of endpoint {}", endpoint.name));
        }
        let named = self.volume_stores.iter().find(|(_, store)| match &store.place {
            StorePlace::Datastore { datastore, .. } => *datastore == id,
            StorePlace::Class { .. } | StorePlace::Nfs(_) => false,
        });
        named.map(|((endpoint, label), _)| {
            let endpoint = self.endpoint(*endpoint).map_or("", |endpoint| endpoint.name.as_str());
            format!("volume store {label} of endpoint {endpoint}")
        })
    }

    /// Checks that the datastore names that a host reports are valid, distinct and not used by
    /// other datastores.
    pub(in crate::fleet) fn check_datastores(
        &self,
        reachable: &BTreeMap<DatastoreId, DatastoreFacts>,
    ) -> Result<(), Rejection> {
        let mut names = BTreeSet::new();
        for (id, facts) in reachable {
            check_name(NameKind::Datastore, &facts.name)?;
            let holder = self.names.datastores.get(&facts.name);
            if holder.is_some_and(|holder| holder != id) || !names.insert(&facts.name) {
                return Err(taken(NameKind::Datastore, &facts.name));
            }
        }
        Ok(())
    }

    /// Updates the datastore records from one host's report of the datastores that it reaches.
    pub(in crate::fleet) fn datastores_seen(
        &mut self,
        at: ApplyContext,
        host: HostId,
        before: &BTreeMap<DatastoreId, DatastoreFacts>,
        reachable: &BTreeMap<DatastoreId, DatastoreFacts>,
    ) {
        for id in before.keys().filter(|id| !reachable.contains_key(*id)) {
            let Some(datastore) = self.datastores.get_mut(id) else { continue };
            let datastore = Arc::make_mut(datastore);
            self.hash.take(hash::datastore(datastore));
            Arc::make_mut(&mut datastore.hosts).remove(&host);
            datastore.meta.modified = at.index;
            self.hash.add(hash::datastore(datastore));
            self.emit_cell_change(at, Subject::Datastore(*id), ChangedPart::Hosts);
        }
        for (id, facts) in reachable {
            self.datastore_seen(at, host, *id, facts);
        }
    }

    fn datastore_seen(
        &mut self,
        at: ApplyContext,
        host: HostId,
        id: DatastoreId,
        facts: &DatastoreFacts,
    ) {
        if self.datastores.get(&id).is_some_and(|known| facts_unchanged(known, host, facts)) {
            return;
        }
        let known = self.datastore(id);
        let is_known = known.is_some();
        let kind = match known {
            Some(known) => self.event_of_report(changed_part(known, host, facts)),
            None => Some(FleetEventKind::Created),
        };
        let datastore = self.datastores.entry(id).or_insert_with(|| {
            let datastore = Datastore {
                id,
                name: String::new(),
                capacity: Bytes::ZERO,
                class: String::new(),
                free: Bytes::ZERO,
                charged: Bytes::ZERO,
                hosts: Arc::default(),
                maintenance: false,
                meta: at.meta(EndpointId::SYSTEM, BTreeMap::new()),
            };
            self.hash.add(hash::datastore_charge(&datastore));
            Arc::new(datastore)
        });
        // Modify the record in place. Copying it is expensive, because thousands of hosts may reach
        // the datastore.
        let datastore = Arc::make_mut(datastore);
        if is_known {
            self.hash.take(hash::datastore(datastore));
        }
        if datastore.name != facts.name {
            self.names.datastores.remove(&datastore.name);
            self.names.datastores.insert(facts.name.clone(), id);
            datastore.name.clone_from(&facts.name);
        }
        datastore.capacity = facts.capacity;
        datastore.class.clone_from(&facts.class);
        datastore.free = facts.free;
        if !datastore.hosts.contains(&host) {
            Arc::make_mut(&mut datastore.hosts).insert(host);
        }
        datastore.meta.labels.clone_from(&facts.labels);
        datastore.meta.modified = at.index;
        self.hash.add(hash::datastore(datastore));
        if let Some(kind) = kind {
            self.emit_cell_event(at, Subject::Datastore(id), kind);
        }
    }
}

fn facts_unchanged(known: &Datastore, host: HostId, facts: &DatastoreFacts) -> bool {
    known.free == facts.free && changed_part(known, host, facts).is_none()
}

/// Returns the first property of the datastore that differs between its record `known` and the
/// `facts` that `host` reports. Ignores free space.
fn changed_part(known: &Datastore, host: HostId, facts: &DatastoreFacts) -> Option<ChangedPart> {
    let parts = [
        (known.name != facts.name, ChangedPart::Name),
        (!known.hosts.contains(&host), ChangedPart::Hosts),
        (known.capacity != facts.capacity, ChangedPart::Capacity),
        (known.class != facts.class, ChangedPart::Settings),
        (known.meta.labels != facts.labels, ChangedPart::Labels),
    ];
    parts.into_iter().find_map(|(differs, part)| differs.then_some(part))
}

/// Formats problems as `h1 reports it as read-only; h2, h3 report it as slow`. Long host lists are
/// truncated.
fn describe_problems(faults: &BTreeMap<DatastoreFault, BTreeSet<&str>>) -> String {
    let descriptions = faults.iter().map(|(fault, hosts)| {
        let named: Vec<&str> = hosts.iter().copied().take(NAMED_MAX).collect();
        let named = named.join(", ");
        match hosts.len() {
            ..=1 => format!("{named} reports it as {fault}"),
            2..=NAMED_MAX => format!("{named} report it as {fault}"),
            many => format!("{named} and {} more report it as {fault}", many - NAMED_MAX),
        }
    });
    descriptions.collect::<Vec<String>>().join("; ")
}

/// Returns whether the container VM has files on the datastore that may still be needed, or is
/// pinned to it.
fn needs_files_on(vm: &ContainerVm, datastore: DatastoreId) -> bool {
    let on_it = vm.datastore == Some(datastore) || vm.spec.demand.datastore == Some(datastore);
    on_it && !is_reported_destroyed(&vm.state)
}

/// Returns whether the volume is on the datastore and is waiting for a node to delete it.
fn awaits_deletion_on(volume: &Volume, datastore: DatastoreId) -> bool {
    volume.state == VolumeState::Removing && volume.datastore() == Some(datastore)
}
