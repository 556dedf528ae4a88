//! Remembers the projects and directories whose data a volume holds, also after their containers
//! are removed.

use crate::fleet::admit::invalid;
use crate::fleet::{ApplyContext, Fleet};
use berth_model::change::{Answer, Change};
use berth_model::file_disk::{self, DIRECTORY_OPTION};
use berth_model::files::{is_valid_path, is_within, overlap};
use berth_model::volume::Mount;
use berth_model::volume_data::{Contents, DataUse, moved_path};
use berth_model::{
    ContainerSpec, Record, Rejection, Setting, SettingKind, Timestamp, Volume, VolumeId,
};
use std::sync::Arc;

/// Beyond this number, a volume forgets the uses that started first.
const USES_MAX: usize = 1024;
/// The directory of a volume with the option `o=bind`.
const DEVICE_OPTION: &str = "device";

impl Fleet {
    /// Returns the volume's past and present uses, ordered by their last start.
    pub fn contents(&self, volume: &Volume) -> Contents {
        let mut contents = self.stored_contents(volume.id);
        let present = self.volume_users(volume.id).flat_map(|vm| self.uses_in(&vm.spec));
        for (_, used) in present.filter(|(id, _)| *id == volume.id) {
            add_use(&mut contents, used, Timestamp(0));
        }
        if volume.holds_pushed_files() {
            let disks = self.file_disks(volume.endpoint());
            let is_here = |path: &String| {
                file_disk::owner(disks.keys().copied(), path) == volume.file_disk_directory()
            };
            contents.uses.retain(|(used, _)| used.path.as_ref().is_none_or(is_here));
        }
        contents
    }

    /// Records the uses of a container that last started at `time`.
    pub(in crate::fleet) fn remember_uses(
        &mut self,
        at: ApplyContext,
        spec: &ContainerSpec,
        time: Timestamp,
    ) {
        for (id, used) in self.uses_in(spec) {
            // An anonymous volume belongs to a project only as long as its container does.
            if self.volume(id).is_some_and(|it| !it.anonymous) {
                self.change_contents(at, id, |contents| {
                    for (path, start) in contents.restored.iter_mut().filter(|_| time == at.time) {
                        if used.path.as_ref().is_some_and(|it| overlap(it, path)) {
                            start.get_or_insert(time);
                        }
                    }
                    add_use(contents, used, time);
                });
            }
        }
    }

    pub(super) fn move_path(&mut self, at: ApplyContext, from: &str, to: &str) -> Answer {
        if !is_valid_path(from) || !is_valid_path(to) || overlap(from, to) {
            return Err(invalid("path", to, "must be absolute, and outside the old path"));
        }
        for path in [from, to] {
            if let Some(vm) = self.container_binding(at.endpoint, path) {
                return Err(Rejection::InUse {
                    what: format!("directory {path}"),
                    by: format!("container {}", vm.name),
                });
            }
        }
        if self.file_disks(at.endpoint).keys().any(|it| is_within(it, to)) {
            return Err(invalid("directory", to, "it already has a file disk"));
        }
        for volume in self.stores_of_files(at) {
            if let Some(old) = volume.file_disk_directory().filter(|it| is_within(it, from)) {
                super::jobs::check_idle(&volume)?;
                self.check_unheld(&volume)?;
                self.change_volume(at, volume.id, |it| {
                    it.set_former_directories(
                        [it.former_directories(), vec![old.to_owned()]].concat(),
                    );
                    it.set_own_option(DIRECTORY_OPTION, &moved_path(old, from, to));
                });
            }
            self.change_contents(at, volume.id, |it| {
                for (used, time) in std::mem::take(&mut it.uses) {
                    add_use(it, used.moved(from, to), time);
                }
                it.restored = it
                    .restored
                    .iter()
                    .map(|(path, start)| (moved_path(path, from, to), *start))
                    .collect();
            });
        }
        let alias = |it: &Volume| {
            let device = it
                .options
                .get(DEVICE_OPTION)
                .filter(|path| it.endpoint() == at.endpoint && is_within(path, from))?;
            Some((it.id, moved_path(device, from, to)))
        };
        for (id, device) in Vec::from_iter(self.volumes_of(at.endpoint).filter_map(alias)) {
            self.change_volume(at, id, |it| it.set_own_option(DEVICE_OPTION, &device));
        }
        self.extend_schedules(at, from, to);
        Ok(Change::SettingsChanged)
    }

    pub(super) fn forget_paths(&mut self, at: ApplyContext, paths: &[String]) -> Answer {
        for volume in self.stores_of_files(at) {
            self.change_contents(at, volume.id, |it| {
                it.uses.retain(|(used, _)| !paths.iter().any(|path| used.is_within(path)));
                it.restored.retain(|it, _| !paths.iter().any(|path| is_within(it, path)));
            });
        }
        Ok(Change::SettingsChanged)
    }

    /// Follows a job that has given the volume earlier contents, which had these uses.
    pub(super) fn note_restored(&mut self, at: ApplyContext, id: VolumeId, uses: Vec<DataUse>) {
        let Some(volume) = self.volume(id).cloned() else { return };
        let mut contents = self.contents(&volume);
        uses.into_iter().for_each(|used| add_use(&mut contents, used, at.time));
        let paths = volume.paths(&Vec::from_iter(contents.uses.iter().map(|it| it.0.clone())));
        contents.restored = paths.into_iter().map(|it| (it, None)).collect();
        if !volume.anonymous {
            self.change_contents(at, id, |it| *it = contents);
        }
    }

    fn stores_of_files(&self, at: ApplyContext) -> Vec<Volume> {
        self.file_disks(at.endpoint)
            .into_values()
            .chain(self.files_volume(at.endpoint))
            .cloned()
            .collect()
    }

    /// A read-only bind mount is no use, because the client has its files.
    fn uses_in(&self, spec: &ContainerSpec) -> Vec<(VolumeId, DataUse)> {
        let used = |mount| {
            let Mount::Volume(mount) = mount else { return None };
            let is_bind = self.volume(mount.volume)?.holds_pushed_files();
            let used = DataUse::of(spec, mount.pushed_path().filter(|_| is_bind));
            let used = DataUse { checkout: used.checkout.filter(|_| is_bind), ..used };
            (used != DataUse::default() && !(is_bind && mount.read_only))
                .then_some((mount.volume, used))
        };
        spec.mounts().filter_map(used).collect()
    }

    fn stored_contents(&self, id: VolumeId) -> Contents {
        self.extension(&Record::Volume(id)).contents().cloned().unwrap_or_default()
    }

    fn change_contents(
        &mut self,
        at: ApplyContext,
        id: VolumeId,
        change: impl FnOnce(&mut Contents),
    ) {
        if !self.has_safeguards() {
            return;
        }
        let mut contents = self.stored_contents(id);
        change(&mut contents);
        contents.uses.drain(..contents.uses.len().saturating_sub(USES_MAX));
        self.change_extension(at, Record::Volume(id), |it| match contents == Contents::default() {
            true => it.remove(SettingKind::Contents),
            false => it.set(Setting::Contents(Arc::new(contents))),
        });
    }
}

fn add_use(contents: &mut Contents, used: DataUse, time: Timestamp) {
    match contents.uses.iter_mut().find(|(known, _)| *known == used) {
        Some((_, last)) => *last = time.max(*last),
        None => contents.uses.push((used, time)),
    }
    contents.uses.sort_by_key(|(_, time)| *time);
}
