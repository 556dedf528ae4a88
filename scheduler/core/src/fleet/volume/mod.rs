//! Volumes: creation, growth, labels and removal.
//!
//! ```text
//!  CreateVolume ─► Planned ── VmStarted ─► Ready ── RemoveVolume ─► Removing ── VolumeGone ─► gone
//!                     └─ RemoveVolume, if the volume was never used ────────────────────────► gone
//! ```
//!
//! Guarantees: a volume counts against its datastore and its endpoint's quota while its record
//! exists.
//!
//! Does not: create or delete disks; nodes do.
//!
//! `mounts` attaches volumes to container VMs, and `stores` locates new volumes. `jobs` has the
//! long operations, and `schedules` the recurring snapshots and backups.

mod backups;
mod contents;
pub(super) mod file_disks;
mod files;
pub(super) mod jobs;
mod missing;
pub(super) mod mounts;
mod restores;
pub(super) mod schedules;
pub(super) mod server_steps;
pub(super) mod shared;
pub(super) mod stores;

use super::admit::invalid;
use super::cell::bootstrap::id_taken;
use super::container::docker_events::is_reported_destroyed;
use super::names::{check_name, taken};
use super::query::all_or_own;
use super::rules::Way;
use super::volume::jobs::{cancel, check_idle, valid_snapshots};
use super::{ApplyContext, Fleet, hash};
use berth_model::Record;
use berth_model::change::{Answer, Change};
use berth_model::command::NewVolume;
use berth_model::rejection::NameKind;
use berth_model::volume::{SIZE_MAX, SIZE_MIN, StorePlace};
use berth_model::{
    Bytes, ContainerId, ContainerVm, DatastoreId, DockerAction, DockerEventBody,
    DockerEventSubject, EndpointId, Epoch, FeatureLevel, HostId, JobState, Rejection, Usage,
    Volume, VolumeId, VolumePlace, VolumeState, VolumeStore,
};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Maximum length of a folder name or label, in bytes.
const COMPONENT_LEN_MAX: usize = 64;
/// Upper bound on the epoch of a volume that is adopted from an existing disk. It is higher than
/// any epoch that a cell assigns; see `Incarnation::epoch_after`.
const EPOCH_MAX: Epoch = Epoch(u64::MAX / 2);

impl Fleet {
    pub fn volume(&self, id: VolumeId) -> Option<&Volume> {
        self.volumes.get(&id).map(AsRef::as_ref)
    }

    /// Returns all volumes in ID order, including volumes that are being removed.
    pub fn volumes(&self) -> impl Iterator<Item = &Volume> {
        self.volumes.values().map(AsRef::as_ref)
    }

    /// Returns the endpoint's volumes, or all volumes for `EndpointId::SYSTEM`. Omits volumes that
    /// are being removed.
    pub fn volumes_of(&self, endpoint: EndpointId) -> impl Iterator<Item = &Volume> {
        let own = self.names.volumes.range((endpoint, String::new())..);
        let own = own.take_while(move |((owner, _), _)| *owner == endpoint);
        let mut own: Vec<&Volume> = own.filter_map(|(_, id)| self.volume(*id)).collect();
        own.sort_by_key(|volume| volume.id);
        let all = || self.volumes().filter(|volume| volume.state != VolumeState::Removing);
        all_or_own(endpoint, all, own.into_iter())
    }

    pub fn volume_named(&self, endpoint: EndpointId, name: &str) -> Option<&Volume> {
        self.volume(*self.names.volumes.get(&(endpoint, name.to_owned()))?)
    }

    /// Returns the containers that mount the volume, directly or through a file server. Omits the
    /// file server itself.
    pub fn volume_users(&self, id: VolumeId) -> impl Iterator<Item = &ContainerVm> {
        self.vms_with_volume(id).filter(|vm| !vm.spec.is_file_server())
    }

    /// Returns the container VMs that mount the volume directly. For a shared volume, only the file
    /// server or the exporting container does.
    pub fn direct_users(&self, id: VolumeId) -> impl Iterator<Item = &ContainerVm> {
        let is_shared = self.volume(id).is_some_and(Volume::is_shared);
        let exporter = is_shared.then(|| self.exporting_container(id)).flatten().map(|vm| vm.id);
        self.vms_with_volume(id)
            .filter(move |vm| !is_shared || vm.spec.is_file_server() || Some(vm.id) == exporter)
    }

    /// Returns the container VMs whose spec refers to the volume, except removed VMs that only
    /// await the deletion of their files.
    fn vms_with_volume(&self, id: VolumeId) -> impl Iterator<Item = &ContainerVm> {
        let users = self.indexes.volume_users.get(&id);
        let users = users.into_iter().flatten().filter_map(|id| self.container(*id));
        users.filter(|vm| !is_reported_destroyed(&vm.state))
    }
}

impl Fleet {
    pub(super) fn create_volume(&mut self, at: ApplyContext, new: NewVolume) -> Answer {
        let new = NewVolume { snapshots: valid_snapshots(new.snapshots), ..new };
        let endpoint = at.endpoint;
        if !self.endpoints.contains_key(&endpoint) {
            return Err(Rejection::NoSuchEndpoint);
        }
        check_name(NameKind::Volume, &new.name)?;
        if self.names.volumes.contains_key(&(endpoint, new.name.clone())) {
            return Err(taken(NameKind::Volume, &new.name));
        }
        if self.volumes.contains_key(&new.id) {
            return Err(id_taken("volume id", &new.id));
        }
        self.check_place(endpoint, &new)?;
        self.check_file_disk(at, &new)?;
        let state = match (&new.place, new.epoch) {
            (VolumePlace::Disk { .. }, None) => VolumeState::Planned,
            (VolumePlace::Disk { .. }, Some(_)) | (VolumePlace::Nfs { .. }, _) => {
                VolumeState::Ready
            }
        };
        // A volume adopted from an existing disk may still have a record in another cell, whose
        // epochs count up from that cell's creation time in milliseconds. Raise the volume's epoch
        // to at least the current time in milliseconds, so that it exceeds the next epoch that the
        // other cell would assign.
        let epoch = new.epoch.map_or(Epoch(0), |found| found.max(Epoch(at.time.0)));
        let volume = Volume {
            id: new.id,
            name: new.name,
            store: new.store,
            place: new.place,
            size: new.size,
            options: new.options,
            anonymous: new.anonymous,
            state,
            epoch,
            snapshots: new.snapshots,
            backups: BTreeMap::new(),
            job: None,
            meta: at.meta(endpoint, new.labels),
        };
        self.add_volume(at, volume);
        if new.epoch.is_some() {
            self.forget_known_files(at);
        }
        Ok(Change::VolumeCreated { volume: new.id })
    }

    /// Removes a volume. `keep` leaves the disk for later adoption, even if its deletion was
    /// already requested.
    pub(super) fn remove_volume(&mut self, at: ApplyContext, id: VolumeId, keep: bool) -> Answer {
        let volume = self.touchable_volume(at, id)?;
        if volume.state == VolumeState::Removing && !keep {
            return Ok(Change::Nothing);
        }
        // If the disk is to be kept (`keep`), the volume's file server also blocks the removal,
        // because that server must close the disk first.
        if let Some(user) = self.volume_users(id).next().or(self.file_server(id).filter(|_| keep)) {
            let what = format!("volume {}", volume.name);
            return Err(Rejection::InUse { what, by: format!("container VM {}", user.name) });
        }
        // A cancelled job that has not ended yet does not block the volume's removal, because the
        // job may be stuck on a permanently lost datastore.
        if keep && !volume.job.as_ref().is_some_and(|job| job.state == JobState::Cancelled) {
            check_idle(volume)?;
        }
        self.begin_volume_removal(at, id, keep);
        Ok(Change::VolumeChanged { volume: id })
    }

    /// Drops a volume's record after a node has deleted its disk. Ignored while a job is active,
    /// because files that the job may still write must be deleted afterwards.
    pub(super) fn volume_gone(&mut self, at: ApplyContext, id: VolumeId) -> Answer {
        let is_gone =
            |volume: &Volume| volume.state == VolumeState::Removing && volume.work().is_none();
        if !self.volume(id).is_some_and(is_gone) {
            return Ok(Change::Nothing);
        }
        self.drop_volume(at, id);
        Ok(Change::VolumeChanged { volume: id })
    }

    pub(super) fn resize_volume(&mut self, at: ApplyContext, id: VolumeId, size: Bytes) -> Answer {
        let volume = self.touchable_volume(at, id)?;
        if volume.state == VolumeState::Removing {
            return Err(Rejection::NoSuchVolume(id));
        }
        let before = volume.size;
        let datastore = volume.datastore().ok_or_else(|| nfs_size_rejection(size))?;
        check_size(size)?;
        if size < before {
            let rule =
                format!("must be at least the current size of {before}; volumes can only grow");
            return Err(invalid("volume size", &size.to_string(), &rule));
        }
        if size == before {
            return Ok(Change::Nothing);
        }
        check_idle(volume)?;
        self.check_volume_users_not_migrating(id)?;
        let additional = with_snapshots(size - before, volume.snapshots.len());
        self.check_volume_space(volume.endpoint(), &volume.store, datastore, additional)?;
        self.change_volume(at, id, |volume| volume.size = size);
        // Send new assignments to the hosts of the running VMs that mount the volume, so that those
        // VMs see the new size immediately.
        let placements = self.direct_users(id).filter_map(|vm| vm.state.charged());
        let hosts: Vec<HostId> = placements.map(|(host, _)| host).collect();
        hosts.into_iter().for_each(|host| self.mark_host(host, at.index));
        Ok(Change::VolumeChanged { volume: id })
    }

    /// Replaces the volume's labels. Nodes do not use labels, so no node is notified.
    pub(super) fn label_volume(
        &mut self,
        at: ApplyContext,
        id: VolumeId,
        labels: BTreeMap<String, String>,
    ) -> Answer {
        let volume = self.touchable_volume(at, id)?;
        if volume.state == VolumeState::Removing {
            return Err(Rejection::NoSuchVolume(id));
        }
        if volume.meta.labels == labels {
            return Ok(Change::Nothing);
        }
        self.redefine_volume(at, id, |volume| volume.meta.labels = labels);
        Ok(Change::VolumeChanged { volume: id })
    }
}

impl Fleet {
    pub(super) fn add_volume(&mut self, at: ApplyContext, volume: Volume) {
        self.names.volumes.insert((volume.endpoint(), volume.name.clone()), volume.id);
        self.emit_volume_event(at, &volume, DockerAction::Created);
        self.put_volume(volume);
    }

    /// Applies `change` to the volume and updates the hash, charges and indexes. Does nothing if
    /// the volume does not exist.
    pub(in crate::fleet) fn change_volume(
        &mut self,
        at: ApplyContext,
        id: VolumeId,
        change: impl FnOnce(&mut Volume),
    ) {
        let Some(before) = self.take_volume(id) else { return };
        let mut volume = Arc::unwrap_or_clone(before);
        change(&mut volume);
        volume.meta.modified = at.index;
        self.put_volume(volume);
    }

    /// Labels the volume of a pod, so that prunes keep it. The clients of earlier releases do not.
    pub(super) fn label_pod_volume(&mut self, at: ApplyContext, id: ContainerId) {
        let Some(pod) = self.container(id).filter(|vm| self.has_safeguards() && vm.is_pod()) else {
            return;
        };
        let volume = self.volume_named(pod.endpoint(), &format!("{}-data", pod.name));
        if let Some(id) = volume.filter(|it| !it.is_of_pod()).map(|it| it.id) {
            let label = (berth_model::pod::POD_LABEL.to_owned(), pod.name.clone());
            self.redefine_volume(at, id, |volume| volume.meta.labels.extend([label]));
        }
    }

    /// Changes the labels or options of a volume.
    fn redefine_volume(
        &mut self,
        at: ApplyContext,
        id: VolumeId,
        change: impl FnOnce(&mut Volume),
    ) {
        let remembers = self.has_safeguards();
        self.change_volume(at, id, |volume| {
            if remembers {
                volume.remember_creation();
            }
            change(volume);
        });
    }

    /// Starts removing a volume. The name is freed immediately, but the record remains until the
    /// disk is deleted.
    pub(super) fn begin_volume_removal(&mut self, at: ApplyContext, id: VolumeId, keep: bool) {
        let Some(volume) = self.volumes.get(&id).cloned() else { return };
        if volume.state != VolumeState::Removing {
            self.names.volumes.remove(&(volume.endpoint(), volume.name.clone()));
            self.emit_volume_event(at, &volume, DockerAction::Removed);
        }
        self.remove_file_server(at, id);
        self.end_hold(at, Record::Volume(id));
        // After a restore, the disk may carry a higher epoch than the record, from runs that the
        // backup does not contain. Raise the volume's epoch above all epochs from before the
        // restore, so that the deletion also applies to the data that those runs wrote.
        let min_epoch = self.incarnation.first_epoch();
        let untouched = self.is_unused(&volume);
        if keep || untouched || volume.datastore().is_none() {
            self.drop_volume(at, id);
            return;
        }
        self.change_volume(at, id, |volume| {
            volume.state = VolumeState::Removing;
            volume.epoch = volume.epoch.max(min_epoch);
            if let Some(job) = &mut volume.job {
                cancel(job);
            }
        });
    }

    fn drop_volume(&mut self, at: ApplyContext, id: VolumeId) {
        self.take_volume(id);
        self.forget_extension(&Record::Volume(id));
        self.note_opportunity(at.index);
    }

    fn put_volume(&mut self, volume: Volume) {
        self.hash.add(hash::volume(&volume));
        self.charge_volume(&volume, Way::In);
        self.indexes.add_volume(&volume);
        self.volumes.insert(volume.id, Arc::new(volume));
    }

    fn take_volume(&mut self, id: VolumeId) -> Option<Arc<Volume>> {
        let volume = self.volumes.remove(&id)?;
        self.hash.take(hash::volume(&volume));
        self.charge_volume(&volume, Way::Out);
        self.indexes.take_volume(&volume);
        Some(volume)
    }

    fn charge_volume(&mut self, volume: &Volume, way: Way) {
        volume.charges().for_each(|(datastore, size)| self.hold_disk(datastore, size, way));
        self.account_usage(volume.endpoint(), disk(volume.charge()), way);
    }

    fn emit_volume_event(&mut self, at: ApplyContext, volume: &Volume, action: DockerAction) {
        let subject = DockerEventSubject::Volume { name: volume.name.clone() };
        self.emit_docker_event(at, volume.endpoint(), DockerEventBody { subject, deed: action });
    }
}

impl Fleet {
    /// Looks up a volume, even if it is being removed. Returns `NoSuchVolume` if the volume belongs
    /// to another endpoint than the command's.
    pub(super) fn touchable_volume(
        &self,
        at: ApplyContext,
        id: VolumeId,
    ) -> Result<&Volume, Rejection> {
        let volume = self.volume(id).filter(|volume| at.may_touch(volume.endpoint()));
        volume.ok_or(Rejection::NoSuchVolume(id))
    }

    /// Checks that a new volume's location belongs to its volume store and has enough free space.
    fn check_place(&self, endpoint: EndpointId, new: &NewVolume) -> Result<(), Rejection> {
        let class = match &new.place {
            VolumePlace::Disk { datastore, .. } => {
                self.datastore(*datastore).map_or("", |datastore| datastore.class.as_str())
            }
            VolumePlace::Nfs { .. } => "",
        };
        // Below `FeatureLevel::TENANTS`, `*` in a volume store is an ordinary datastore class name
        // instead of a wildcard for any class.
        let is_wildcard = |store: &VolumeStore| matches!(&store.place, StorePlace::Class { class: own, .. } if own != class);
        let store = self.volume_store(endpoint, &new.store);
        let store =
            store.filter(|it| self.feature_level >= FeatureLevel::TENANTS || !is_wildcard(it));
        if !store.is_some_and(|store| store.place.holds(&new.place, class)) {
            let rule = "must be the label of one of the endpoint's volume stores, and that store \
                        must include the volume's location";
            return Err(invalid("volume store", &new.store, rule));
        }
        if let Some(found) = new.epoch.filter(|found| *found > EPOCH_MAX) {
            return Err(invalid(
                "volume epoch",
                &found.to_string(),
                "it is higher than any epoch that a cell assigns",
            ));
        }
        match &new.place {
            VolumePlace::Disk { datastore, .. } => {
                check_size(new.size)?;
                if new.epoch.is_none() {
                    self.check_takes_disks(*datastore, new.size)?;
                }
                let additional = with_snapshots(new.size, new.snapshots.len());
                self.check_volume_space(endpoint, &new.store, *datastore, additional)
            }
            VolumePlace::Nfs { .. } if new.size > Bytes::ZERO => Err(nfs_size_rejection(new.size)),
            VolumePlace::Nfs { directory, .. } => check_directory(directory),
        }
    }

    /// Returns whether a volume reported by a node has a valid location and size.
    pub(super) fn is_valid_reported_volume(&self, volume: &Volume) -> bool {
        match &volume.place {
            VolumePlace::Disk { datastore, folder } => {
                self.datastores.contains_key(datastore)
                    && check_path_component("volume folder", folder).is_ok()
                    && check_size(volume.size).is_ok()
            }
            VolumePlace::Nfs { directory, .. } => {
                volume.size == Bytes::ZERO && check_directory(directory).is_ok()
            }
        }
    }

    /// Checks that the datastore and the quotas allow `additional` bytes to be allocated.
    fn check_volume_space(
        &self,
        endpoint: EndpointId,
        label: &str,
        datastore: DatastoreId,
        additional: Bytes,
    ) -> Result<(), Rejection> {
        let datastore = self.datastore(datastore).ok_or(Rejection::NoSuchDatastore(datastore))?;
        self.check_free(datastore, additional)?;
        self.check_volume_quotas(endpoint, label, additional)
    }
}

fn disk(size: Bytes) -> Usage {
    Usage { disk: size, ..Usage::default() }
}

/// Returns the space charged for a volume of this size with `snapshots` snapshots. See
/// `Volume::charge`.
fn with_snapshots(size: Bytes, snapshots: usize) -> Bytes {
    Bytes(size.0.saturating_mul(1 + snapshots as u64))
}

pub(super) fn check_size(size: Bytes) -> Result<(), Rejection> {
    if (SIZE_MIN..=SIZE_MAX).contains(&size) {
        return Ok(());
    }
    Err(invalid(
        "volume size",
        &size.to_string(),
        &format!("must be between {SIZE_MIN} and {SIZE_MAX}"),
    ))
}

fn nfs_size_rejection(requested: Bytes) -> Rejection {
    let rule = "an NFS volume has no size of its own; it uses the space of the export";
    invalid("volume size", &requested.to_string(), rule)
}

/// Checks that `directory` is a relative path that stays below the NFS export.
fn check_directory(directory: &str) -> Result<(), Rejection> {
    if directory.split('/').any(|part| matches!(part, "" | "." | "..")) {
        return Err(invalid("volume directory", directory, "must be a path below the export"));
    }
    Ok(())
}

/// Checks that `text` is safe to use as one component of a path or address.
pub(super) fn check_path_component(what: &str, text: &str) -> Result<(), Rejection> {
    if text.len() <= COMPONENT_LEN_MAX && check_name(NameKind::Volume, text).is_ok() {
        return Ok(());
    }
    let rule = format!(
        "must be 1 to {COMPONENT_LEN_MAX} letters, digits, `_`, `.` and `-`, and start with a letter \
             or digit"
    );
    Err(invalid(what, text, &rule))
}
