//! Remembers a volume's newest backups, so that a deleted backup does not count as protection.
//!
//! Does not: read a backup store, or notice files that are deleted there by other means.

use crate::fleet::{ApplyContext, Fleet};
use berth_model::protection::KnownBackups;
use berth_model::volume::{VolumeJob, VolumeWork, series};
use berth_model::{JobState, Record, Setting, SettingKind, Timestamp, Volume, VolumeId};

/// Part of a node's error for a backup with bad chunks.
const DAMAGED_BACKUP: &str = " is damaged (";
const KNOWN_MAX: usize = 16;

impl Fleet {
    /// Returns the start of the volume's newest backup.
    pub fn newest_backup(&self, volume: &Volume) -> Option<Timestamp> {
        match self.extension(&Record::Volume(volume.id)).known_backups() {
            Some(known) => known.values().max().copied(),
            None => volume.backups.values().max().copied(),
        }
    }

    /// Follows a job of the volume that has succeeded.
    pub(super) fn note_backups(&mut self, at: ApplyContext, id: VolumeId, job: &VolumeJob) {
        if let VolumeWork::BackUp { store, name, keep } = &job.work {
            self.change_backups(at, id, |known| {
                known.insert((store.clone(), name.clone()), job.since);
                if *keep > 0 && series(name).is_some() {
                    keep_newest(known, (*keep).into(), |it| {
                        it.0 == *store && series(&it.1) == series(name)
                    });
                }
                keep_newest(known, KNOWN_MAX, |_| true);
            });
        } else if let VolumeWork::DropBackup { store, backup } = &job.work
            && let Some((volume, name)) = backup.split_once('/')
            && let Some(volume) =
                self.volume(id).and_then(|it| self.volume_named(it.endpoint(), volume))
        {
            self.change_backups(at, volume.id, |known| {
                known.retain(|it, _| it.0 != *store || it.1 != name)
            });
        }
    }

    /// Remembers a damaged backup beyond the volume's next job.
    pub(super) fn note_damage(
        &mut self,
        at: ApplyContext,
        id: VolumeId,
        work: &VolumeWork,
        state: &JobState,
    ) {
        let is_good = matches!(work, VolumeWork::BackUp { .. } | VolumeWork::Verify { .. })
            && matches!(state, JobState::Done { .. });
        if is_good {
            self.change_extension(at, Record::Volume(id), |it| {
                it.remove(SettingKind::DamagedBackup)
            });
        } else if let JobState::Failed { why } = state
            && why.contains(DAMAGED_BACKUP)
            && self.has_safeguards()
        {
            self.change_extension(at, Record::Volume(id), |it| {
                it.set(Setting::DamagedBackup(why.clone()))
            });
        }
    }

    fn change_backups(
        &mut self,
        at: ApplyContext,
        id: VolumeId,
        change: impl FnOnce(&mut KnownBackups),
    ) {
        if self.has_safeguards() {
            self.change_extension(at, Record::Volume(id), |it| {
                let mut known = it.known_backups().cloned().unwrap_or_default();
                change(&mut known);
                it.set(Setting::KnownBackups(known.into()));
            });
        }
    }
}

fn keep_newest(
    known: &mut KnownBackups,
    count: usize,
    is_meant: impl Fn(&(String, String)) -> bool,
) {
    let mut meant: Vec<_> =
        known.iter().filter(|(key, _)| is_meant(key)).map(|(key, at)| (*at, key.clone())).collect();
    meant.sort();
    for (_, key) in meant.iter().rev().skip(count) {
        known.remove(key);
    }
}
