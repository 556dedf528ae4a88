//! Makes the records of a restored cell follow the disks on its datastores.
//!
//! Guarantees: datastores may be scanned in any order, late, and twice. A record leaves its disk only
//! for one whose epoch is at least as high, and never once the restored cell has used it.

use crate::fleet::admit::invalid;
use crate::fleet::volume::jobs::valid_snapshots;
use crate::fleet::{ApplyContext, Fleet};
use berth_model::recovery::{FoundDisk, Hold, KEEPS_DISKS_LABEL, RecoveryCommand, UnknownFiles};
use berth_model::{
    ContainerId, ContainerVm, DatastoreId, Epoch, HostFacts, JobState, Record, Rejection,
    SettingKind, VmState, Volume, VolumeId, VolumePlace, VolumeState,
};
use berth_wire::codec;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Approximate limit on the size of one command of a scan, in bytes.
const COMMAND_BYTES: usize = 128 << 10;

impl Fleet {
    /// Whether the cell was restored, and has not read this datastore since.
    pub fn needs_scan(&self, id: DatastoreId) -> bool {
        self.recovered_from().is_some()
            && self.datastores.contains_key(&id)
            && !self.extension(&Record::Datastore(id)).scanned()
    }

    /// Whether a host's answer to the roll call must wait for the scan of one of its datastores.
    pub fn awaits_scan(&self, host: &HostFacts) -> bool {
        host.labels.contains_key(KEEPS_DISKS_LABEL)
            && host.datastores.keys().any(|id| self.needs_scan(*id))
    }

    /// Returns the commands that record a datastore's complete contents, to be applied in order.
    pub fn scan_commands(
        &self,
        datastore: DatastoreId,
        disks: Vec<FoundDisk>,
    ) -> Vec<RecoveryCommand> {
        let present = disks.iter().filter_map(|disk| match disk {
            FoundDisk::Delta(id, _) => Some(Record::ContainerVm(*id)),
            FoundDisk::Volume(volume) | FoundDisk::SnapshotsUnread(volume) => {
                Some(Record::Volume(volume.id))
            }
            FoundDisk::Unreadable(id) => Some(Record::Volume(*id)),
            FoundDisk::Image(_) => None,
        });
        let present: BTreeSet<Record> = present.collect();
        let vms = self.containers().filter(|vm| vm.datastore == Some(datastore));
        let volumes = self.volumes().filter(|it| it.datastore() == Some(datastore));
        let expected =
            vms.map(|vm| Record::ContainerVm(vm.id)).chain(volumes.map(|it| Record::Volume(it.id)));
        let missing = batches(expected.filter(|record| !present.contains(record)));
        let copied = self.images.values().filter(|it| it.datastores.len() > 1);
        let mut images: BTreeSet<_> =
            copied.filter(|it| it.datastores.contains(&datastore)).map(|it| it.id).collect();
        for disk in &disks {
            if let FoundDisk::Image(id) = disk {
                images.remove(id);
            }
        }
        let images =
            batches(images).map(|images| RecoveryCommand::ImagesMissing { datastore, images });
        let found = batches(disks).map(|disks| RecoveryCommand::Found { datastore, disks });
        let missing = missing.map(|records| RecoveryCommand::Missing { datastore, records });
        found.chain(missing).chain(images).chain([RecoveryCommand::Scanned(datastore)]).collect()
    }

    /// Has a datastore scanned again, because a running VM may have brought a disk there since.
    pub(in crate::fleet) fn repeat_scan(&mut self, at: ApplyContext, id: DatastoreId) {
        self.change_extension(at, Record::Datastore(id), |it| it.remove(SettingKind::Scanned));
    }

    pub(in crate::fleet) fn unknown_files(&self, id: DatastoreId) -> Option<&UnknownFiles> {
        let Hold::Unknown(files) = self.hold_on(&Record::Datastore(id))? else { return None };
        Some(files)
    }

    pub(super) fn disks_found(&mut self, at: ApplyContext, on: DatastoreId, disks: Vec<FoundDisk>) {
        let mut unknown = self.unknown_files(on).cloned().unwrap_or_default();
        for disk in disks {
            match disk {
                FoundDisk::Delta(id, epoch) => {
                    self.delta_found(at, on, id, epoch);
                    unknown.deltas.insert(id);
                }
                FoundDisk::Volume(volume) => {
                    unknown.volumes.insert(volume.id);
                    self.volume_found(at, on, *volume);
                }
                FoundDisk::SnapshotsUnread(volume) => {
                    unknown.volumes.insert(volume.id);
                    let snapshots =
                        self.volume(volume.id).map(|it| it.snapshots.clone()).unwrap_or_default();
                    self.volume_found(at, on, Volume { snapshots, ..*volume });
                }
                FoundDisk::Unreadable(id) => {
                    unknown.volumes.insert(id);
                    self.hold_if_unclaimed(at, id, false);
                }
                FoundDisk::Image(id) => unknown.images.extend([id]),
            }
        }
        self.put_unknown(at, on, unknown);
    }

    pub(super) fn disk_missing(&mut self, at: ApplyContext, on: DatastoreId, record: Record) {
        if let (Record::ContainerVm(id), Some(&Hold::OtherCopy(other))) =
            (&record, self.hold_on(&record))
            && let Some(vm) = self
                .container(*id)
                .filter(|vm| vm.datastore == Some(on) && !self.is_delta_current(vm))
            && self.datastores.contains_key(&other)
        {
            // The other copy is the only one.
            let (id, epoch) = (vm.id, vm.epoch);
            self.end_hold(at, record);
            self.point_to_delta(at, id, other);
            self.note_newer_placement(at);
            return self.delta_found(at, other, id, epoch);
        }
        let is_expected = if let Record::ContainerVm(id) = record {
            self.container(id).is_some_and(|vm| {
                let exists = vm.has_used_delta() || matches!(vm.state, VmState::Running { .. });
                exists && vm.datastore == Some(on) && !self.is_delta_current(vm)
            })
        } else if let Record::Volume(id) = record {
            self.volume(id).is_some_and(|it| {
                it.state == VolumeState::Ready
                    && it.datastore() == Some(on)
                    && self.is_from_backup(it)
            })
        } else {
            false
        };
        if is_expected && !matches!(self.hold_on(&record), Some(Hold::OtherCopy(_))) {
            self.put_hold(at, record, Hold::DiskMissing);
        }
    }

    /// Drops the files that have a record by now from the datastores' holds.
    pub(in crate::fleet) fn forget_known_files(&mut self, at: ApplyContext) {
        for id in self.recovered_from().map(|_| self.datastores.clone()).unwrap_or_default().keys()
        {
            if let Some(unknown) = self.unknown_files(*id).cloned() {
                self.put_unknown(at, *id, unknown);
            }
        }
    }

    fn put_unknown(&mut self, at: ApplyContext, on: DatastoreId, mut unknown: UnknownFiles) {
        unknown.deltas.retain(|id| !self.containers.contains_key(id));
        unknown.volumes.retain(|id| !self.volumes.contains_key(id));
        if !unknown.deltas.is_empty() {
            for id in self.volumes.keys() {
                unknown.deltas.remove(&ContainerId::of_volume_inspection(*id));
            }
        }
        for image in self.images.values().filter(|it| it.datastores.contains(&on)) {
            unknown.images.remove(&image.id);
        }
        match unknown == UnknownFiles::default() {
            true => self.end_hold(at, Record::Datastore(on)),
            false => self.put_hold(at, Record::Datastore(on), Hold::Unknown(Arc::new(unknown))),
        }
    }

    /// Whether the record of the VM's delta disk needs no evidence from a scan.
    fn is_delta_current(&self, vm: &ContainerVm) -> bool {
        vm.state.charged().is_some() && !vm.extension.unconfirmed()
            || matches!(vm.state, VmState::Removing { .. })
            || vm.is_system_vm()
            || vm.epoch >= self.incarnation.first_epoch()
            || self.migration_of(vm.id).is_some()
    }

    /// Whether the restored cell has not yet opened the volume for writing.
    fn is_from_backup(&self, volume: &Volume) -> bool {
        volume.epoch < self.incarnation.first_epoch()
    }

    fn delta_found(&mut self, at: ApplyContext, on: DatastoreId, id: ContainerId, epoch: Epoch) {
        let Some(vm) = self.containers.get(&id).cloned() else { return };
        let (record, hold) = (Record::ContainerVm(id), vm.extension.hold());
        let seen = vm.extension.delta_history().and_then(|it| it.found);
        let is_missing = hold == Some(&Hold::DiskMissing) && vm.state.charged().is_none();
        let is_current = self.is_delta_current(&vm) && !is_missing;
        let is_restarted = vm.epoch >= self.incarnation.first_epoch();
        if is_current && (vm.datastore == Some(on) || self.migration_of(id).is_some()) {
            return;
        }
        if vm.datastore != Some(on) {
            // A run from before the restore has the right disk. A run of the restored cell may not.
            let is_stale = seen > Some(epoch)
                || (epoch < vm.epoch || is_current) && self.has_leftover_on(on, id)
                || is_current
                    && (!is_restarted
                        || vm.is_system_vm()
                        || matches!(vm.state, VmState::Removing { .. }));
            if is_stale {
                return self.set_aside_delta(at, id, on);
            }
            let is_only_copy =
                seen.is_none() && !vm.datastore.is_some_and(|own| self.needs_scan(own));
            if is_current || !is_only_copy && epoch <= seen.unwrap_or(vm.epoch) {
                self.drop_leftovers_on(at, id, on);
                return self.hold_copies(at, record, on, vec![id]);
            }
            self.point_to_delta(at, id, on);
            if let Some(old) = vm.datastore.filter(|_| seen.is_some()) {
                self.set_aside_delta(at, id, old);
            }
            self.note_newer_placement(at);
        }
        if hold == Some(&Hold::DiskMissing) {
            self.end_hold(at, record);
        }
        self.change_delta_history(at, id, |it| (it.found, it.is_blank) = (Some(epoch), false));
        vm.spec.all_volumes().for_each(|volume| self.claim_volume(at, volume));
        if vm.epoch == Epoch(0) {
            // The removal of the VM must delete its files.
            self.change_container(at, id, |vm| vm.visited = true);
        }
    }

    /// Asks for a choice between two copies of a disk, and cancels the pending starts of its `users`.
    fn hold_copies(
        &mut self,
        at: ApplyContext,
        record: Record,
        other: DatastoreId,
        users: Vec<ContainerId>,
    ) {
        self.put_hold(at, record, Hold::OtherCopy(other));
        for id in users {
            if self.roll_call.is_none()
                && self.container(id).is_some_and(|vm| self.awaits_start(vm))
            {
                self.hold_stopped(at, id);
            }
        }
    }

    fn volume_found(&mut self, at: ApplyContext, on: DatastoreId, found: Volume) {
        if found.datastore() != Some(on) || !self.is_valid_reported_volume(&found) {
            return;
        }
        let id = found.id;
        let known = self.volumes.get(&id).cloned();
        let is_written = known.as_ref().is_none_or(|it| found.epoch > it.epoch);
        match known {
            Some(known) if known.state != VolumeState::Removing => {
                if !self.follow_volume(at, &known, &found, on) {
                    return;
                }
            }
            Some(_) if !is_written => return,
            // An older volume was forgotten on purpose, and may belong to another cell by now.
            None if Some(found.meta.created_at) < self.recovered_from() => return,
            Some(_) | None if self.check_open_endpoint(found.endpoint()).is_err() => return,
            Some(_) | None => self.recover_volume(at, found.clone()),
        }
        let epoch = found.epoch.min(self.incarnation.first_epoch());
        self.change_volume(at, id, |volume| {
            (volume.epoch, volume.size) = (volume.epoch.max(epoch), volume.size.max(found.size));
            (volume.state, volume.snapshots) =
                (VolumeState::Ready, valid_snapshots(found.snapshots.clone()));
        });
        self.hold_if_unclaimed(at, id, is_written);
        if !is_written {
            return;
        }
        self.note_newer_placement(at);
        if self.is_unclaimed(id) || super::runs::hides_writers(&found) {
            self.hold_idle_services(at, found.endpoint());
        }
        // Another run has written the volume, so that of the backup has ended.
        let ended = self
            .direct_users(id)
            .filter(|vm| vm.extension.unconfirmed() && vm.extension.hold().is_none());
        for id in ended.map(|vm| vm.id).collect::<Vec<_>>() {
            self.put_hold(at, Record::ContainerVm(id), Hold::Stopped);
        }
    }

    /// Holds a volume whose owner may be newer than the backup. It need not have been written since: a
    /// service, a label or a container that has not started leaves no trace on the disk.
    fn hold_if_unclaimed(&mut self, at: ApplyContext, id: VolumeId, is_written: bool) {
        let Some(volume) = self.volume(id).filter(|it| !it.holds_pushed_files()) else { return };
        let is_old = self.is_from_backup(volume) && !self.is_newer_than_restore(&volume.meta);
        if (is_written || is_old && !volume.is_of_pod())
            && self.hold_on(&Record::Volume(id)).is_none()
        {
            self.put_hold(at, Record::Volume(id), Hold::Unclaimed);
            self.claim_volume(at, id);
        }
    }

    pub(super) fn is_unclaimed(&self, id: VolumeId) -> bool {
        self.hold_on(&Record::Volume(id)) == Some(&Hold::Unclaimed)
    }

    /// Ends the hold of an unclaimed volume if one of its containers is known to exist.
    fn claim_volume(&mut self, at: ApplyContext, id: VolumeId) {
        if self.is_unclaimed(id) && self.volume_users(id).any(super::runs::exists) {
            self.end_hold(at, Record::Volume(id));
        }
    }

    /// Returns whether `found` is the volume's disk, and points the record to it if so.
    fn follow_volume(
        &mut self,
        at: ApplyContext,
        known: &Volume,
        found: &Volume,
        on: DatastoreId,
    ) -> bool {
        let (record, Some(home)) = (Record::Volume(known.id), known.datastore()) else {
            return false;
        };
        let is_missing = self.hold_on(&record) == Some(&Hold::DiskMissing);
        if is_missing {
            self.end_hold(at, record.clone());
        }
        if home == on {
            return true;
        }
        let is_moving = known.job.as_ref().is_some_and(|job| {
            job.state.is_in_progress() && Some(job.since) > self.recovered_from()
        });
        if is_moving || self.is_copied_offline(known.id) {
            return false;
        }
        let is_at_home = !is_missing && !self.needs_scan(home) && known.state == VolumeState::Ready;
        let follows = match self.is_from_backup(known) {
            // The copy of an earlier move.
            true if found.epoch < known.epoch && !is_missing => return false,
            true => found.epoch > known.epoch || found.epoch == known.epoch && !is_at_home,
            false => is_missing,
        };
        if follows {
            self.point_to_volume(at, known.id, on);
            self.note_newer_placement(at);
        } else {
            self.hold_copies(at, record, on, self.volume_users(known.id).map(|vm| vm.id).collect());
        }
        follows
    }

    fn point_to_volume(&mut self, at: ApplyContext, id: VolumeId, on: DatastoreId) {
        self.change_volume(at, id, |volume| {
            if let VolumePlace::Disk { datastore, .. } = &mut volume.place {
                *datastore = on;
            }
            if let Some(job) = volume.job.as_mut().filter(|job| job.state.is_in_progress()) {
                job.state = JobState::Failed { why: "the cell was restored".to_owned() };
            }
        });
        self.update_users_after_move(at, id);
    }

    /// Renames a volume of the backup whose name the newer volume `found` has.
    pub(in crate::fleet) fn vacate_volume_name(&mut self, at: ApplyContext, found: &Volume) {
        let is_stale = |it: &&Volume| {
            Some(it.meta.created_at) <= self.recovered_from()
                && it.meta.created_at < found.meta.created_at
                && self.is_from_backup(it)
        };
        let owner = found.endpoint();
        let Some(id) = self.volume_named(owner, &found.name).filter(is_stale).map(|it| it.id)
        else {
            return;
        };
        let name = format!("old-{id}");
        if self.volume_named(owner, &name).is_none() {
            self.names.volumes.remove(&(owner, found.name.clone()));
            self.names.volumes.insert((owner, name.clone()), id);
            self.change_volume(at, id, |volume| {
                let former = std::mem::replace(&mut volume.name, name);
                volume.meta.labels.insert(super::FORMER_NAME.to_owned(), former);
            });
        }
    }

    /// Applies an operator's choice between the disk that a record names and the one on `other`.
    pub(super) fn choose_copy(
        &mut self,
        at: ApplyContext,
        record: &Record,
        other: DatastoreId,
        chosen: Option<DatastoreId>,
    ) -> Result<(), Rejection> {
        let own = self.datastore_of(record);
        let Some(chosen) = chosen.filter(|it| [own, Some(other)].contains(&Some(*it))) else {
            let name = chosen.and_then(|id| self.datastore(id)).map_or("", |it| &it.name);
            return Err(invalid("datastore", name, "name one of the two that have the disk"));
        };
        if self.datastore(chosen).is_none() {
            return Err(Rejection::NoSuchDatastore(chosen));
        }
        if let Record::ContainerVm(id) = record {
            match chosen == other {
                true => self.use_delta(at, *id, other)?,
                false => self.set_aside_delta(at, *id, other),
            }
        } else if let Record::Volume(id) = record
            && chosen == other
        {
            self.check_unheld(self.touchable_volume(at, *id)?)?;
            self.point_to_volume(at, *id, other);
            let least = self.incarnation.first_epoch();
            self.change_volume(at, *id, |volume| volume.epoch = volume.epoch.max(least));
        }
        Ok(())
    }

    /// Returns the datastore that the record of a container VM or volume names.
    pub fn datastore_of(&self, record: &Record) -> Option<DatastoreId> {
        if let Record::ContainerVm(id) = record {
            return self.container(*id)?.datastore;
        }
        let Record::Volume(id) = record else { return None };
        self.volume(*id)?.datastore()
    }
}

fn batches<T: serde::Serialize>(items: impl IntoIterator<Item = T>) -> std::vec::IntoIter<Vec<T>> {
    let (mut all, mut bytes): (Vec<Vec<T>>, usize) = (Vec::new(), 0);
    for item in items {
        let size = codec::encode(&item).len();
        bytes += size;
        match all.last_mut().filter(|_| bytes <= COMMAND_BYTES) {
            Some(batch) => batch.push(item),
            None => {
                all.push(vec![item]);
                bytes = size;
            }
        }
    }
    all.into_iter()
}
