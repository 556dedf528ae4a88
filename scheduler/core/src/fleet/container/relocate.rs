//! Relocation: allocates disks that do not exist yet on other datastores, so that a container VM
//! that has never started is not bound to the cluster in which it was created.
//!
//! Guarantees: a relocation is applied whole or not at all, and never touches a disk that may hold
//! data.
//!
//! Does not: choose the datastores; `placement::relocation` does.

use crate::fleet::admit::{AdmissionRequest, invalid};
use crate::fleet::{ApplyContext, Fleet};
use berth_model::change::Answer;
use berth_model::command::Relocation;
use berth_model::{
    Change, ContainerId, ContainerVm, DatastoreId, EndpointId, Epoch, FeatureLevel, Meta,
    PlacementRefusal, Rejection, VmState, Volume, VolumeId, VolumeState,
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
            && self.is_newer_than_restore(&vm.meta)
    }

    /// Whether a relocation may have followed `index`. A refusal that was planned then is outdated.
    pub(super) fn may_have_relocated(&self, id: ContainerId, index: u64) -> bool {
        self.feature_level >= FeatureLevel::TENANTS
            && self.clusters.len() > 1
            && self
                .container(id)
                .is_some_and(|vm| vm.meta.modified > index && self.is_relocatable(vm))
    }

    /// Whether the volume was never mounted, and no job has run on it.
    pub fn is_unused(&self, volume: &Volume) -> bool {
        volume.state == VolumeState::Planned
            && volume.epoch == Epoch(0)
            && volume.job.is_none()
            && self.is_newer_than_restore(&volume.meta)
    }

    /// A copy in which the endpoint has no quota for disks and containers, for queries about disks that
    /// are charged already.
    pub(crate) fn without_disk_quota(&self, id: EndpointId) -> Fleet {
        let mut fleet = self.clone();
        if let Some(endpoint) = fleet.endpoints.get_mut(&id) {
            let quota = &mut Arc::make_mut(endpoint).quota;
            (quota.disk, quota.containers) = (None, None);
        }
        fleet
    }

    /// A restored cell may have forgotten the first use of an older object.
    fn is_newer_than_restore(&self, meta: &Meta) -> bool {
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
        let (needed, free) = (volume.size, self.free_on_datastore(target));
        if datastore != before && needed > free {
            return Err(Rejection::DatastoreRefuses(PlacementRefusal::DiskShort { needed, free }));
        }
        if label != volume.store {
            self.check_store_quota(volume.endpoint(), &label, needed)?;
        }
        self.change_volume(at, id, |volume| (volume.store, volume.place) = (label, place));
        self.follow_volume(at, id);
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
        if vm.datastore == Some(datastore) {
            return Ok(());
        }
        let target = self.datastore(datastore).ok_or(Rejection::NoSuchDatastore(datastore))?;
        let matched = self.matched(vm.endpoint(), vm.labels());
        let request = AdmissionRequest::create(&vm.spec.demand, self.image_datastores(vm));
        self.admit_delta(target, &request.by(vm.endpoint(), &matched))
            .map_err(Rejection::DatastoreRefuses)?;
        let from = vm.relocated_from.or(self.cluster_of(vm).map(|cluster| cluster.id));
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
