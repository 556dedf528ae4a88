//! Remembers the volumes whose disk a node did not find, until a start or a job finds it again.
//! The mark only informs: it blocks and deletes nothing.

use crate::fleet::{ApplyContext, Fleet};
use berth_model::{
    ContainerId, Exit, JobState, Record, Setting, SettingKind, Volume, VolumeId, VolumeState,
    VolumeWork, missing_disk,
};

impl Fleet {
    pub fn volumes_without_disk(&self) -> impl Iterator<Item = &Volume> {
        let marked =
            self.extensions.iter().filter(|(_, it)| it.get(SettingKind::DiskNotFound).is_some());
        marked.filter_map(|(record, _)| {
            let Record::Volume(id) = record else { return None };
            self.volume(*id).filter(|it| it.state != VolumeState::Removing)
        })
    }

    pub(in crate::fleet) fn note_failed_start(
        &mut self,
        at: ApplyContext,
        id: ContainerId,
        exit: &Exit,
    ) {
        let Some(vm) = self.container(id) else { return };
        let mut volumes = vm.spec.mounted().into_keys().filter_map(|id| self.volume(id));
        let named = volumes.find(|it| exit.error.starts_with(&missing_disk::of_volume(&it.name)));
        if let Some(id) = named.map(|it| it.id) {
            self.note_disk(at, id, false);
        }
    }

    pub(super) fn note_job_state(
        &mut self,
        at: ApplyContext,
        id: VolumeId,
        work: &VolumeWork,
        state: &JobState,
    ) {
        let needs_disk = !matches!(
            work,
            VolumeWork::Verify { .. }
                | VolumeWork::Clear { .. }
                | VolumeWork::DropBackup { .. }
                | VolumeWork::DropSnapshot { .. }
        );
        if needs_disk && matches!(state, JobState::Done { .. }) {
            self.note_disk(at, id, true);
        } else if matches!(state, JobState::Failed { why } if why.starts_with(missing_disk::IN_JOB))
        {
            self.note_disk(at, id, false);
        }
    }

    pub(super) fn note_disk(&mut self, at: ApplyContext, id: VolumeId, is_found: bool) {
        if self.has_safeguards() {
            self.change_extension(at, Record::Volume(id), |it| match is_found {
                true => it.remove(SettingKind::DiskNotFound),
                false => it.set(Setting::DiskNotFound),
            });
        }
    }
}
