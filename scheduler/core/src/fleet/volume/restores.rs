//! Starts the jobs of several volumes together, and restores volumes that are missing or whose
//! datastore is lost.
//!
//! Guarantees: a volume that has no disk because its restore did not succeed cannot be mounted, so no
//! container starts on an empty disk instead. Neither can a volume that kept its data while others were
//! restored with it, so no container starts on data from different times.

use crate::fleet::admit::invalid;
use crate::fleet::{ApplyContext, Fleet};
use berth_model::change::{Answer, Change};
use berth_model::volume_data::{DataCommand, RestoreSource, RestoreTarget, VolumeRestore};
use berth_model::{
    DatastoreId, Host, Record, Rejection, Setting, SettingKind, Volume, VolumeId, VolumePlace,
    VolumeState, VolumeWork,
};
use std::sync::Arc;

impl Fleet {
    /// Returns the source of the volume's current job, if that is a restore with one.
    pub fn restore_source(&self, volume: &Volume) -> Option<&RestoreSource> {
        let (since, source) = self.extension(&Record::Volume(volume.id)).restoring()?;
        (volume.job.as_ref()?.since == *since).then_some(source)
    }

    /// Whether the volume has no disk until a restore succeeds.
    pub fn awaits_restore(&self, volume: &Volume) -> bool {
        volume.state == VolumeState::Planned
            && self.extension(&Record::Volume(volume.id)).restoring().is_some()
    }

    /// Whether a restore of several volumes has replaced the data of another one, but not of this one.
    pub fn is_unrestored(&self, volume: &Volume) -> bool {
        self.extension(&Record::Volume(volume.id)).get(SettingKind::Unrestored).is_some()
    }

    /// Returns why the volume cannot be mounted after a restore, and the way out.
    pub fn restore_problem(&self, volume: &Volume) -> Option<&'static str> {
        if self.awaits_restore(volume) {
            return Some(
                "its restore did not complete; repeat `berth volume restore`, or remove the volume to start without the backup",
            );
        }
        self.is_unrestored(volume).then_some(
            "its restore did not complete, unlike that of other data; repeat `berth volume restore`, \
             or accept data from different times with `berth volume cancel`",
        )
    }

    pub(super) fn check_restored(&self, volume: &Volume) -> Result<(), Rejection> {
        self.restore_problem(volume).map_or(Ok(()), |it| Err(invalid("volume", &volume.name, it)))
    }

    pub(in crate::fleet) fn apply_data(
        &mut self,
        at: ApplyContext,
        command: DataCommand,
    ) -> Answer {
        self.check_no_roll_call()?;
        self.atomically(|fleet| match command {
            DataCommand::StartJobs { volumes, work } => volumes
                .into_iter()
                .try_fold(Change::Nothing, |_, id| fleet.start_volume_job(at, id, work.clone())),
            DataCommand::Restore(all) => {
                all.into_iter().try_fold(Change::Nothing, |_, it| fleet.start_restore(at, it))
            }
            DataCommand::MovePath { from, to } => fleet.move_path(at, &from, &to),
            DataCommand::ForgetPaths(paths) => fleet.forget_paths(at, &paths),
            DataCommand::GiveUpRestore(id) => {
                fleet.touchable_volume(at, id)?;
                fleet.unmark_unrestored(at, id);
                Ok(Change::VolumeChanged { volume: id })
            }
        })
    }

    /// Follows a restore, revert or exchange of the disk that has succeeded.
    pub(super) fn finish_restore(
        &mut self,
        at: ApplyContext,
        id: VolumeId,
        source: Option<RestoreSource>,
    ) {
        if source.as_ref().is_some_and(|it| !it.skips_damaged) {
            for peer in self.unfinished_peers(id) {
                self.change_extension(at, Record::Volume(peer), |it| it.set(Setting::Unrestored));
            }
        }
        self.unmark_unrestored(at, id);
        self.change_extension(at, Record::Volume(id), |it| it.remove(SettingKind::Restoring));
        let Some(RestoreSource { directories, uses, mut labels, .. }) = source else {
            return self.note_restored(at, id, Vec::new());
        };
        if !directories.is_empty() {
            self.change_volume(at, id, |it| it.set_former_directories(directories));
        }
        labels.retain(|key, _| self.volume(id).is_some_and(|it| !it.meta.labels.contains_key(key)));
        if !labels.is_empty() {
            self.redefine_volume(at, id, |it| it.meta.labels.extend(labels));
        }
        self.note_restored(at, id, uses);
    }

    fn unmark_unrestored(&mut self, at: ApplyContext, id: VolumeId) {
        self.change_extension(at, Record::Volume(id), |it| it.remove(SettingKind::Unrestored));
    }

    /// Returns the other volumes of the volume's restore whose data has not been replaced.
    fn unfinished_peers(&self, id: VolumeId) -> Vec<VolumeId> {
        let since = |id| self.extension(&Record::Volume(id)).restoring().map(|it| it.0);
        let others = self.volume(id).into_iter().flat_map(|it| self.volumes_of(it.endpoint()));
        others.map(|it| it.id).filter(|it| *it != id && since(*it) == since(id)).collect()
    }

    fn start_restore(&mut self, at: ApplyContext, restore: VolumeRestore) -> Answer {
        let VolumeRestore { target, store, backup, size, source } = restore;
        let id = target.id();
        match target {
            // A copy has created the disk, so the volume stays usable if the restore fails.
            RestoreTarget::Existing(_) => {
                let volume = self.touchable_volume(at, id)?;
                if volume.holds_data() && !self.awaits_restore(volume) {
                    self.change_volume(at, id, |it| it.state = VolumeState::Ready);
                }
            }
            RestoreTarget::New(new) => {
                self.check_open_endpoint(at.endpoint)?;
                self.create_volume(at, *new)?;
            }
            RestoreTarget::Relocated(_, to) => self.abandon_disk(at, id, to)?,
        }
        if self.touchable_volume(at, id)?.size < size {
            self.resize_volume(at, id, size)?;
        }
        let started = self.start_volume_job(at, id, VolumeWork::Restore { store, backup })?;
        let since = self.volume(id).and_then(|it| it.job.as_ref()).map_or(at.time, |job| job.since);
        self.change_extension(at, Record::Volume(id), |it| {
            it.set(Setting::Restoring(Arc::new((since, source))))
        });
        Ok(started)
    }

    /// Gives a volume on an unreachable datastore a place on `to`. Its old files are not deleted.
    fn abandon_disk(
        &mut self,
        at: ApplyContext,
        id: VolumeId,
        to: DatastoreId,
    ) -> Result<(), Rejection> {
        let volume = self.touchable_volume(at, id)?;
        if volume.state == VolumeState::Removing {
            return Err(Rejection::NoSuchVolume(id));
        }
        if volume.datastore().is_none_or(|it| it == to || self.hosts_at(it).any(Host::is_connected))
        {
            return Err(invalid(
                "volume",
                &volume.name,
                "its datastore is not lost; use `berth volume move`",
            ));
        }
        self.check_takes_disks(to, volume.size)?;
        self.check_free(self.datastore(to).ok_or(Rejection::NoSuchDatastore(to))?, volume.size)?;
        let waiting = self.volume_holders(id).filter(|(vm, _)| vm.state.charged().is_none());
        for vm in Vec::from_iter(waiting.map(|(vm, _)| vm.id)) {
            self.stop_container(at, vm, None)?;
        }
        self.change_volume(at, id, |volume| {
            if let VolumePlace::Disk { datastore, folder: _ } = &mut volume.place {
                *datastore = to;
            }
            (volume.state, volume.snapshots, volume.job) = (VolumeState::Planned, Vec::new(), None);
        });
        self.update_users_after_move(at, id);
        Ok(())
    }
}
