//! Volume attachments, and the effect of starts on volumes.
//!
//! A container VM has its volumes attached while it waits for a host, starts, runs, or is being
//! removed and may still run. This is derived from its state and not stored separately.
//!
//! Guarantees: an attachment is refused while another container VM has the same disk attached and
//! either of them writes it. The first VM to start wins, before any placement. Each start that
//! writes a disk has a higher volume epoch than all earlier starts.
//!
//! Does not: resolve conflicting attachments in a restored cell. The disk's lock and the epoch
//! stored next to the disk do that.

use super::jobs::check_not_being_overwritten;
use crate::fleet::admit::invalid;
use crate::fleet::names::check_name;
use crate::fleet::restore::FORMER_NAME;
use crate::fleet::{ApplyContext, Fleet, ORPHAN_OF};
use berth_model::Record;
use berth_model::container::NetworkMode;
use berth_model::container::device::DEVICES_LABEL;
use berth_model::docker_socket::{DOCKER_SOCKET_LABEL, SocketMount};
use berth_model::files::FILES_LABEL;
use berth_model::migration::Copies;
use berth_model::rejection::NameKind;
use berth_model::shared_volume::client_place;
use berth_model::volume::{KNOWN, Mount, VOLUMES_LABEL};
use berth_model::{
    Bytes, ContainerSpec, ContainerVm, DatastoreId, Demand, DiskDemand, EndpointId, Epoch,
    FeatureLevel, Rejection, Volume, VolumeId, VolumeMount, VolumePlace, VolumeState,
};
use berth_wire::planted::{self, Bug};
use std::collections::BTreeMap;
use std::sync::Arc;

impl Fleet {
    /// Finds a volume of `vm` that another container VM holds in a conflicting mode, which prevents
    /// `vm` from running. Returns the volume and its holder.
    pub fn volume_held(&self, vm: &ContainerVm) -> Option<(&Volume, &ContainerVm)> {
        if planted::is(Bug::VolumesShared) {
            return None;
        }
        vm.spec.mounted().into_iter().find_map(|(id, writes)| {
            // Skip NFS volumes, which allow any number of writers.
            let volume = self.volume(id).filter(|volume| volume.datastore().is_some())?;
            let others = self.direct_users(id).filter(|one| one.id != vm.id);
            let mut holders = others.filter(|one| one.state.holds_volumes());
            let holder =
                holders.find(|one| writes || one.spec.mounted().get(&id) == Some(&true))?;
            Some((volume, holder))
        })
    }

    /// Returns the container VMs that have the volume attached, and whether each writes it. A disk
    /// has either one writer or only readers.
    pub fn volume_holders(&self, id: VolumeId) -> impl Iterator<Item = (&ContainerVm, bool)> {
        let holders = self.direct_users(id).filter(|vm| vm.state.holds_volumes());
        holders.map(move |vm| (vm, vm.spec.mounted().get(&id) == Some(&true)))
    }

    /// Returns the container's spec as sent to its node, with the current state of its volumes and
    /// networks filled in. A privileged container's spec has the device entry that marks it.
    pub(crate) fn spec_for_node(&self, vm: &ContainerVm) -> Arc<ContainerSpec> {
        let mut spec = self.with_found_volumes(vm.endpoint(), &vm.spec);
        if vm.extension.privileged() {
            Arc::make_mut(&mut spec).add_privileged_entry();
        }
        let mut all = spec.network.attachments().cloned();
        for nic in spec.storage_nics() {
            all.get_or_insert_default().nics.push(nic);
        }
        let Some(attachments) = all else { return spec };
        let mut own = self.with_networks(&attachments);
        // A stopped container's VM joins its networks even when it is booted only to inspect its
        // files. In that case, omit NICs whose address another container VM holds or requests.
        own.nics.retain(|nic| vm.state.holds_volumes() || !self.is_contested(vm.id, nic));
        let network = NetworkMode::Attached(Box::new(own));
        Arc::new(ContainerSpec { network, ..ContainerSpec::clone(&spec) })
    }

    /// Whether [`Self::spec_for_node`] would still give the networks in `built`, which it has returned for
    /// the same spec without volumes.
    pub(crate) fn has_current_networks(&self, vm: &ContainerVm, built: &ContainerSpec) -> bool {
        let Some(stored) = vm.spec.network.attachments() else { return true };
        let nics = built.network.attachments().map_or(&[][..], |it| &it.nics);
        let is_current = |nic: &berth_model::Nic| {
            nic.found
                .as_ref()
                .zip(self.networks.get(&nic.network))
                .is_some_and(|(old, new)| Arc::ptr_eq(old, new))
        };
        vm.state.holds_volumes() && nics.len() == stored.nics.len() && nics.iter().all(is_current)
    }

    pub(super) fn with_found_volumes(
        &self,
        endpoint: EndpointId,
        spec: &Arc<ContainerSpec>,
    ) -> Arc<ContainerSpec> {
        with_volumes(spec, |id| self.mountable(endpoint, id).ok().map(without_volatile_fields))
    }

    /// Like [`Self::spec_for_node`], but for the target of a migration. Copied volumes point to
    /// their destination datastores in `copies`.
    pub(crate) fn spec_for_target(&self, vm: &ContainerVm, copies: &Copies) -> Arc<ContainerSpec> {
        with_volumes(&self.spec_for_node(vm), |id| {
            let mut volume = without_volatile_fields(self.mountable(vm.endpoint(), id).ok()?);
            if let VolumePlace::Disk { datastore, folder: _ } = &mut volume.place {
                *datastore = copies.of_volume(id).unwrap_or(*datastore);
            }
            Some(volume)
        })
    }

    /// Adds the placement requirements of a new container VM's volumes to its demand: the host must
    /// reach all their datastores, and its node must support volumes.
    pub(in crate::fleet) fn add_volume_demand(
        &self,
        endpoint: EndpointId,
        spec: &mut ContainerSpec,
    ) -> Result<(), Rejection> {
        if self.feature_level < FeatureLevel::VOLUMES {
            return Ok(());
        }
        if self.feature_level >= FeatureLevel::DEVICES_AND_SUBPATHS
            && spec.mounts().any(|mount| mount.is_device_or_subpath())
        {
            spec.demand.host_labels.insert(DEVICES_LABEL.to_owned(), KNOWN.to_owned());
        }
        if self.feature_level >= FeatureLevel::FILES_AND_PODS
            && spec.mounts().any(|mount| mount.is_copy_or_privileged())
        {
            spec.demand.host_labels.insert(FILES_LABEL.to_owned(), KNOWN.to_owned());
        }
        if self.has_safeguards() && SocketMount::among(&spec.volumes).next().is_some() {
            spec.demand.host_labels.insert(DOCKER_SOCKET_LABEL.to_owned(), KNOWN.to_owned());
        }
        self.add_secret_demand(endpoint, spec)?;
        for id in spec.shared_volumes() {
            self.mountable(endpoint, id)?;
        }
        for id in spec.mounted().into_keys() {
            let volume = self.mountable(endpoint, id)?;
            spec.demand.host_labels.insert(VOLUMES_LABEL.to_owned(), KNOWN.to_owned());
            if let Some(datastore) = volume.datastore() {
                // The disk demand has size zero, because the volume is charged separately.
                let (name, datastore) = (volume.name.clone(), Some(datastore));
                spec.demand.disks.push(DiskDemand { name, datastore, ..DiskDemand::default() });
            }
        }
        let disks = spec.demand.disks.len();
        if disks > Demand::DISKS_MAX {
            let rule = format!("at most {} disk volumes are allowed", Demand::DISKS_MAX);
            return Err(invalid("number of volumes", &disks.to_string(), &rule));
        }
        Ok(())
    }

    /// Checks that the container VM can attach all its volumes.
    pub(crate) fn check_volumes(&self, vm: &ContainerVm) -> Result<(), Rejection> {
        if self.feature_level < FeatureLevel::VOLUMES {
            return Ok(());
        }
        self.check_one_copy(&Record::ContainerVm(vm.id), &vm.name)?;
        for id in vm.spec.all_volumes() {
            let volume = self.mountable(vm.endpoint(), id)?;
            check_not_being_overwritten(volume)?;
            self.check_restored(volume)?;
            self.check_one_copy(&Record::Volume(id), &volume.name)?;
        }
        match self.volume_held(vm) {
            None => Ok(()),
            Some((volume, holder)) => {
                let (volume, holder) = (volume.name.clone(), holder.name.clone());
                Err(Rejection::VolumeHeld { volume, holder })
            }
        }
    }

    /// Looks up a volume that the endpoint's container VMs may mount.
    fn mountable(&self, endpoint: EndpointId, id: VolumeId) -> Result<&Volume, Rejection> {
        let volume = self.volume(id).filter(|volume| {
            volume.endpoint() == endpoint && volume.state != VolumeState::Removing
        });
        volume.ok_or(Rejection::NoSuchVolume(id))
    }
}

impl Fleet {
    /// Advances the fencing epoch of each volume whose disk a VM with this spec is about to write
    /// or create. Returns whether any epoch changed.
    pub(in crate::fleet) fn open_volumes(
        &mut self,
        at: ApplyContext,
        spec: &ContainerSpec,
    ) -> bool {
        let incarnation = self.incarnation;
        let mut any = false;
        for (id, writes) in spec.mounted() {
            self.cancel_copies_of(at, id);
            let changes = self.volume(id).is_some_and(|volume| {
                volume.datastore().is_some() && (writes || volume.state == VolumeState::Planned)
            });
            if changes {
                self.change_volume(at, id, |volume| {
                    volume.epoch = incarnation.epoch_after(volume.epoch);
                });
            }
            any |= changes;
        }
        any
    }

    /// Marks the spec's planned volumes as ready. Called once the container's process runs, which
    /// proves that their disks exist.
    pub(in crate::fleet) fn mark_volumes_ready(&mut self, at: ApplyContext, spec: &ContainerSpec) {
        self.remember_uses(at, spec, at.time);
        for id in spec.mounted().into_keys() {
            self.note_disk(at, id, true);
            if self.volume(id).is_some_and(|volume| volume.state == VolumeState::Planned) {
                self.change_volume(at, id, |volume| volume.state = VolumeState::Ready);
            }
        }
    }

    /// Removes the anonymous volumes of a removed container, unless another container uses them.
    pub(in crate::fleet) fn remove_anonymous(&mut self, at: ApplyContext, spec: &ContainerSpec) {
        let keeps_named = self.feature_level >= FeatureLevel::NAMED_MOUNTS;
        let is_removed = |it: &Volume| if keeps_named { spec.removes(it) } else { it.anonymous };
        for id in spec.all_volumes() {
            let is_free = |it: &Volume| {
                !self.has_safeguards() || self.owning_job(it).is_none() && !self.is_in_doubt(it.id)
            };
            if self.volume(id).is_some_and(|it| is_removed(it) && is_free(it))
                && self.volume_users(id).next().is_none()
            {
                self.begin_volume_removal(at, id, false);
            }
        }
    }

    /// Recreates or updates volume records from the spec of a run that a node reports after a
    /// restore of the cell. `runs` means that the container's process has started, which proves
    /// that the volumes' disks exist.
    pub(in crate::fleet) fn recover_volumes(
        &mut self,
        at: ApplyContext,
        spec: &ContainerSpec,
        runs: bool,
    ) {
        for mount in spec.mounts() {
            // Skip volumes that are mounted through a file server, because the mounting container's
            // spec does not contain the disk's location.
            if let Mount::Volume(VolumeMount { found: Some(found), link, .. }) = mount
                && !link.is_some_and(|link| link.is_client())
            {
                self.recover_volume(at, *found);
            }
        }
        if runs {
            self.mark_volumes_ready(at, spec);
        }
    }

    pub(in crate::fleet) fn recover_volume(&mut self, at: ApplyContext, found: Volume) {
        if !self.is_valid_reported_volume(&found) {
            return;
        }
        // Cap the volume's reported epoch at the first epoch of the restored cell. No epoch
        // assigned before the restore can be higher.
        let epoch = found.epoch.min(self.incarnation.first_epoch());
        // The backup shows the volume as being removed, but after the backup its disk was kept and
        // adopted again. Drop the old record without deleting the disk, which is in use.
        if self.volume(found.id).is_some_and(|volume| volume.state == VolumeState::Removing) {
            self.begin_volume_removal(at, found.id, true);
        }
        if let Some(known) = self.volume(found.id) {
            if let Some(other) = found.datastore().filter(|it| Some(*it) != known.datastore()) {
                self.repeat_scan(at, other);
            }
            self.change_volume(at, found.id, |volume| {
                volume.epoch = volume.epoch.max(epoch);
                volume.size = volume.size.max(found.size);
            });
            return;
        }
        let (mut endpoint, mut labels) = (found.endpoint(), found.meta.labels.clone());
        if endpoint != EndpointId::SYSTEM && !self.endpoints.contains_key(&endpoint) {
            labels.insert(ORPHAN_OF.to_owned(), endpoint.to_string());
            endpoint = EndpointId::SYSTEM;
        }
        self.vacate_volume_name(at, &found);
        let is_valid = check_name(NameKind::Volume, &found.name).is_ok();
        let is_free = is_valid && !self.names.volumes.contains_key(&(endpoint, found.name.clone()));
        if is_valid && !is_free && self.has_safeguards() {
            labels.insert(FORMER_NAME.to_owned(), found.name.clone());
        }
        let name = if is_free { found.name } else { format!("found-{}", found.id) };
        let state = match found.state {
            VolumeState::Planned => VolumeState::Planned,
            VolumeState::Ready | VolumeState::Removing => VolumeState::Ready,
        };
        let mut meta = at.meta(endpoint, labels);
        if self.has_safeguards() {
            meta.created_at = found.meta.created_at.min(at.time);
        }
        let (snapshots, backups) = (Vec::new(), BTreeMap::new());
        let found = Volume { name, state, epoch, snapshots, backups, job: None, meta, ..found };
        self.add_volume(at, found);
    }
}

/// Returns the datastores of a container VM's delta disk and volumes, sorted and deduplicated. The
/// list is empty until the delta disk is placed.
pub(crate) fn datastores_of_vm(vm: &ContainerVm) -> Vec<DatastoreId> {
    let Some(delta) = vm.datastore else { return Vec::new() };
    let volumes = vm.spec.demand.disks.iter().filter_map(|disk| disk.datastore);
    let mut all: Vec<DatastoreId> = volumes.chain([delta]).collect();
    all.sort_unstable();
    all.dedup();
    all
}

/// Returns the volume without the fields that change while it is mounted and do not affect the
/// mount.
fn without_volatile_fields(volume: &Volume) -> Volume {
    let mut stripped = volume.clone();
    stripped.snapshots = Vec::new();
    stripped.backups = BTreeMap::new();
    stripped.job = None;
    stripped.meta.modified = stripped.meta.created;
    stripped
}

/// Returns the description of a shared volume for the containers that mount it through its file
/// server. The result does not change while the volume is mounted.
fn as_exported(mut volume: Volume) -> Volume {
    volume.meta.labels.clear();
    let (place, state) = (client_place(), VolumeState::Ready);
    Volume { place, state, size: Bytes::ZERO, epoch: Epoch(0), ..volume }
}

/// Returns the spec as the fleet stores it, without the volume details that are filled in for
/// nodes.
pub(in crate::fleet) fn without_volumes(spec: &Arc<ContainerSpec>) -> Arc<ContainerSpec> {
    with_volumes(spec, |_| None)
}

/// Fills in each volume mount with the result of `find`. Returns the original `Arc` if the spec has
/// no volumes.
fn with_volumes(
    spec: &Arc<ContainerSpec>,
    find: impl Fn(VolumeId) -> Option<Volume>,
) -> Arc<ContainerSpec> {
    if spec.all_volumes().next().is_none() {
        return Arc::clone(spec);
    }
    let mounts = spec.mounts().map(|mount| match mount {
        Mount::Own(_)
        | Mount::Unknown(_)
        | Mount::Device(_)
        | Mount::Copy(_)
        | Mount::Secret(_)
        | Mount::Socket(_) => mount.text(),
        Mount::Volume(mount) => {
            let is_client = mount.link.is_some_and(|link| link.is_client());
            let found =
                find(mount.volume).map(|it| Box::new(if is_client { as_exported(it) } else { it }));
            Mount::Volume(VolumeMount { found, ..mount }).text()
        }
    });
    let volumes = mounts.collect();
    Arc::new(ContainerSpec { volumes, ..ContainerSpec::clone(spec) })
}
