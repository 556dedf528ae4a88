//! Relocation: allocates disks that do not exist yet on other datastores, so that a container VM
//! that has never started is not bound to the cluster in which it was created.
//!
//! Guarantees: a relocation is applied whole or not at all, and never touches a disk that may hold
//! data.
//!
//! Does not: choose the datastores; `placement::relocation` does.

use crate::fleet::admit::Anchor;
use crate::fleet::admit::{AdmissionRequest, invalid};
use crate::fleet::{ApplyContext, Fleet};
use berth_model::change::Answer;
use berth_model::command::Relocation;
use berth_model::{
    Change, ClusterId, ContainerId, ContainerVm, DatastoreId, EndpointId, Epoch, FeatureLevel,
    Meta, Rejection, VmState, Volume, VolumeId, VolumeState,
};
use std::sync::Arc;

impl Fleet {
    /// Whether the container VM has no files yet, and neither a pin nor a reservation binds it to
    /// a host or datastore.
    pub fn is_relocatable(&self, vm: &ContainerVm) -> bool {
        matches!(vm.state, VmState::Created | VmState::Waiting { .. })
            && vm.epoch == Epoch(0)
            && !vm.visited
            && vm.spec.demand.datastore.is_none()
            && vm.spec.demand.host.is_none()
            && vm.reservation.is_none()
            && self.migration_of(vm.id).is_none()
            && self.is_newer_than_restore(&vm.meta)
    }

    /// Whether the VM is waiting, and the planner may still choose another datastore for its delta
    /// disk.
    pub fn has_unused_delta(&self, vm: &ContainerVm) -> bool {
        self.feature_level >= FeatureLevel::UNUSED_DELTAS
            && matches!(vm.state, VmState::Waiting { .. })
            && vm.spec.demand.datastore.is_none()
            && self.offline_copy_of(vm.id).is_none()
            && self.has_empty_delta(vm)
    }

    /// Whether the VM's delta disk is new or replaces a lost one, and has never been written to.
    fn has_empty_delta(&self, vm: &ContainerVm) -> bool {
        let is_new = vm.epoch == Epoch(0) && self.is_newer_than_restore(&vm.meta);
        // A replacement delta disk counts as empty only if the failover that created it happened
        // after the last restore. For an earlier failover, a run that is missing from the backup
        // may have written to the disk.
        let restored_at = self.incarnation.first_epoch().0;
        let loss = self
            .casualty(vm.id)
            .filter(|(_, it)| it.epoch == vm.epoch && it.decided.0 >= restored_at);
        !vm.visited && (is_new || loss.is_some_and(|(_, lost)| lost.fresh_delta))
    }

    /// The disks that tie a container VM to the hosts that reach them.
    pub(crate) fn anchor_of(&self, vm: &ContainerVm) -> Anchor {
        let volumes = || vm.spec.mounted().into_keys().filter_map(|id| self.volume(id));
        if self.feature_level < FeatureLevel::VIOLATED_RULES {
            Anchor::None
        } else if !self.has_empty_delta(vm) {
            Anchor::AllDisks
        } else if vm.spec.demand.disks.is_empty() || volumes().all(|it| self.is_unused(it)) {
            Anchor::None
        } else {
            Anchor::Volumes
        }
    }

    /// Returns a copy of the fleet in which the container VM's delta disk is not allocated. In the
    /// copy, datastores on which an earlier delta disk of the VM awaits deletion are marked as in
    /// maintenance, so that placement does not choose them.
    pub(crate) fn without_delta(&self, vm: &ContainerVm) -> Fleet {
        let mut fleet = self.without_disk_quota(vm.endpoint());
        fleet.change_container(self.at_present(), vm.id, |vm| vm.datastore = None);
        for id in self.leftovers_of(vm.id) {
            if let Some(datastore) = fleet.datastores.get_mut(&id) {
                Arc::make_mut(datastore).maintenance = true;
            }
        }
        fleet
    }

    /// Whether the VM's disks may have been reallocated to other datastores after log index
    /// `index`. If so, a placement refusal that was decided at that index is outdated.
    pub(super) fn may_have_relocated(&self, id: ContainerId, index: u64) -> bool {
        self.feature_level >= FeatureLevel::TENANTS
            && (self.clusters.len() > 1 || self.feature_level >= FeatureLevel::UNUSED_DELTAS)
            && self
                .container(id)
                .is_some_and(|vm| vm.meta.modified > index && self.is_relocatable(vm))
    }

    /// Whether the volume was never mounted, and no job has run on it.
    pub fn is_unused(&self, volume: &Volume) -> bool {
        volume.state == VolumeState::Planned
            && volume.epoch == Epoch(0)
            && volume.job.is_none()
            && !self.is_copied_offline(volume.id)
            && self.is_newer_than_restore(&volume.meta)
    }

    /// Returns a copy of the fleet in which the endpoint's disk and container quotas are unlimited,
    /// so that a query does not count already charged disks against the quota again.
    pub(crate) fn without_disk_quota(&self, id: EndpointId) -> Fleet {
        let mut fleet = self.clone();
        if let Some(endpoint) = fleet.endpoints.get_mut(&id) {
            let quota = &mut Arc::make_mut(endpoint).quota;
            (quota.disk, quota.containers) = (None, None);
        }
        fleet
    }

    /// Whether the object was created after the last restore of the cell. An older object may have
    /// been used after the backup without the fleet having any record of that use.
    pub(in crate::fleet) fn is_newer_than_restore(&self, meta: &Meta) -> bool {
        meta.created_at.0 >= self.incarnation.first_epoch().0
    }

    pub(in crate::fleet) fn relocate(
        &mut self,
        at: ApplyContext,
        relocation: Relocation,
    ) -> Answer {
        let mut after = self.clone();
        for (id, store, datastore) in relocation.volumes {
            after.relocate_volume(at, id, store, datastore)?;
        }
        let mut change = Change::Nothing;
        if let Some((container, datastore)) = relocation.container {
            after.relocate_delta(at, container, datastore)?;
            change = Change::ContainerChanged { container };
        }
        *self = after;
        Ok(change)
    }

    fn relocate_volume(
        &mut self,
        at: ApplyContext,
        id: VolumeId,
        label: String,
        datastore: DatastoreId,
    ) -> Result<(), Rejection> {
        let volume = self.volume(id).filter(|volume| at.may_touch(volume.endpoint()));
        let volume = volume.ok_or(Rejection::NoSuchVolume(id))?;
        let Some(before) = volume.datastore().filter(|_| self.is_unused(volume)) else {
            return Err(invalid("volume to relocate", &volume.name, "it has been used"));
        };
        let target = self.datastore(datastore).ok_or(Rejection::NoSuchDatastore(datastore))?;
        let store = self.volume_store(volume.endpoint(), &label);
        let place = store.and_then(|store| {
            store.place.on(datastore).filter(|place| store.place.holds(place, &target.class))
        });
        let place =
            place.ok_or_else(|| invalid("volume store", &label, "it is not on that datastore"))?;
        let needed = volume.size;
        if datastore != before {
            self.check_free(target, needed)?;
        }
        if label != volume.store {
            self.check_store_quota(volume.endpoint(), &label, needed)?;
        }
        self.change_volume(at, id, |volume| (volume.store, volume.place) = (label, place));
        self.update_users_after_move(at, id);
        Ok(())
    }

    fn relocate_delta(
        &mut self,
        at: ApplyContext,
        id: ContainerId,
        datastore: DatastoreId,
    ) -> Result<(), Rejection> {
        let vm = self.touchable(at, id)?;
        if !self.is_relocatable(vm) {
            return Err(Rejection::NotWaiting(id));
        }
        self.move_delta(at, id, datastore)
    }

    /// Reassigns a delta disk that holds no data yet to a different datastore.
    pub(super) fn move_delta(
        &mut self,
        at: ApplyContext,
        id: ContainerId,
        datastore: DatastoreId,
    ) -> Result<(), Rejection> {
        let vm = self.container(id).ok_or(Rejection::NoSuchContainer(id))?;
        if vm.datastore == Some(datastore) {
            return Ok(());
        }
        let freed =
            (self.feature_level >= FeatureLevel::UNUSED_DELTAS).then(|| self.without_delta(vm));
        let is_admitted = self.has_safeguards() && self.is_admitted(vm);
        let fleet = freed.as_ref().unwrap_or(self);
        let target = fleet.datastore(datastore).ok_or(Rejection::NoSuchDatastore(datastore))?;
        let matched = self.matched(vm.endpoint(), vm.labels());
        let matched = self.with_failover_scope(matched, self.lost_in(id));
        let request = AdmissionRequest::create(&vm.spec.demand, self.image_datastores(vm));
        let request = request.by(vm.endpoint(), &matched);
        let mut checked = fleet.admit_delta(target, &request);
        if checked.is_err() && is_admitted {
            // Only as a last resort, because the failover hosts would also count in spread rules.
            checked = fleet.without_failover_hosts().admit_delta(target, &request);
        }
        checked.map_err(Rejection::DatastoreRefuses)?;
        let cluster = self.cluster_of(vm).map(|cluster| cluster.id);
        let leaves = |from: &ClusterId| {
            freed.is_none()
                || vm.epoch == Epoch(0) && self.clusters_at(datastore).any(|to| to != *from)
        };
        let from = vm.relocated_from.or(cluster.filter(leaves));
        self.change_container(at, id, |vm| {
            (vm.datastore, vm.relocated_from) = (Some(datastore), from);
            if let VmState::Waiting { refused, .. } = &mut vm.state {
                *refused = None;
            }
        });
        self.note_opportunity(at.index);
        Ok(())
    }
}
