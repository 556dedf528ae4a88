//! Chooses the backups that hold some data. Pure.

use berth_model::files::{FILES_VOLUME, is_within, overlap};
use berth_model::volume_data::{BackupDetails, CatalogEntry, DataName};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Copy)]
pub(super) struct Backup<'a> {
    pub entry: &'a CatalogEntry,
    pub details: &'a BackupDetails,
}

#[derive(Default)]
pub(super) struct Choice<'a> {
    /// One backup of each volume, oldest first.
    pub backups: Vec<Backup<'a>>,
    /// The reasons why the data is incomplete.
    pub gaps: Vec<String>,
    pub warnings: Vec<String>,
}

/// The names of the endpoint's present volumes.
pub(super) struct Volumes<'a> {
    /// The volumes of the data that is being restored.
    pub known: BTreeSet<&'a str>,
    /// All volumes that hold data.
    pub with_data: BTreeSet<&'a str>,
}

impl<'a> Backup<'a> {
    pub fn of(entry: &'a CatalogEntry) -> Option<Backup<'a>> {
        Some(Backup { entry, details: entry.details.as_ref().ok()? })
    }

    pub fn path(self) -> String {
        format!("{}/{}", self.entry.volume, self.entry.name)
    }

    pub fn holds(self, name: &DataName) -> bool {
        let BackupDetails { volume, origin, .. } = self.details;
        match name {
            DataName::Volume(name) => self.entry.volume == *name,
            DataName::Directory(path) => {
                volume.file_disk_directory().is_some_and(|it| is_within(it, path))
                    || origin.uses.iter().any(|it| it.is_within(path))
            }
            DataName::Project(name) => self.projects().contains(name),
            DataName::Endpoint(_) | DataName::Datastore(_) => true,
        }
    }

    fn projects(self) -> BTreeSet<String> {
        self.details.volume.projects(&self.details.origin.uses)
    }

    fn shares_path(self, other: Backup) -> bool {
        let paths = |it: Backup| it.details.volume.paths(&it.details.origin.uses);
        paths(self).iter().any(|a| paths(other).iter().any(|b| overlap(a, b)))
    }

    /// Whether the data of `old` may have moved here, into or out of a pod.
    fn is_across_pod_from(self, old: Backup) -> bool {
        let has_pod = self.details.volume.is_of_pod() || old.details.volume.is_of_pod();
        has_pod && !self.projects().is_disjoint(&old.projects())
    }

    pub fn time(self) -> &'a str {
        time_of(&self.entry.name)
    }
}

/// Returns the time at the end of a backup's name, which sorts as text.
fn time_of(name: &str) -> &str {
    name.rsplit('-').next().unwrap_or(name)
}

/// Chooses the newest backup of each volume that `is_wanted` accepts, up to the backup named `until`.
/// An unreadable backup counts if it is of a known volume.
pub(super) fn choose<'a>(
    catalog: &[&'a CatalogEntry],
    name: &DataName,
    until: Option<&str>,
    volumes: &Volumes,
    is_wanted: impl Fn(Backup) -> bool,
) -> Choice<'a> {
    let mut entries = catalog.to_vec();
    entries.retain(|it| until.is_none_or(|until| time_of(&it.name) <= time_of(until)));
    entries.sort_by_key(|it| (time_of(&it.name), Some(it.name.as_str()) == until));
    let mut by_volume = BTreeMap::<&str, Vec<Backup>>::new();
    for backup in entries.iter().filter_map(|it| Backup::of(it)).filter(|it| is_wanted(*it)) {
        by_volume.entry(&backup.entry.volume).or_default().push(backup);
    }
    let mut choice = Choice::default();
    let former = choice.follow_members(&mut by_volume, name, volumes);
    drop_former_disks(&mut by_volume);
    choice.add_newest(&by_volume, &former);
    if until.is_none() {
        choice.name_alternatives(&entries);
    }
    // An unreadable backup, as with a wrong key, can be the cause of every other gap.
    let other_gaps = std::mem::take(&mut choice.gaps);
    for entry in entries.iter().rev() {
        let Err(why) = &entry.details else { continue };
        let is_needed = match by_volume.get(entry.volume.as_str()) {
            Some(readable) => readable.iter().all(|it| it.time() < time_of(&entry.name)),
            None => {
                matches!(name, DataName::Endpoint(_))
                    || volumes.known.contains(entry.volume.as_str())
            }
        };
        choice.gaps.extend(is_needed.then(|| format!("cannot read {why}")));
    }
    choice.gaps.extend(other_gaps);
    choice
}

/// Drops each file disk whose directory was on an outer disk at a later backup.
fn drop_former_disks(by_volume: &mut BTreeMap<&str, Vec<Backup>>) {
    let newest = Vec::from_iter(by_volume.values().filter_map(|all| all.last().copied()));
    for old in &newest {
        let Some(path) = old.details.volume.file_disk_directory() else { continue };
        let has_taken_over = |it: &Backup| {
            let BackupDetails { volume, origin, .. } = it.details;
            it.time() > old.time()
                && volume.file_disk_directory().is_none_or(|outer| is_within(path, outer))
                && origin.uses.iter().any(|it| it.is_within(path))
        };
        if newest.iter().any(has_taken_over) {
            by_volume.remove(old.entry.volume.as_str());
        }
    }
}

impl<'a> Choice<'a> {
    /// A project needs the volumes that its newest backup lists. An earlier volume may have been removed
    /// by mistake, so it is restored too, unless that would hide or replace newer data. Returns the names of
    /// the earlier volumes.
    fn follow_members(
        &mut self,
        by_volume: &mut BTreeMap<&str, Vec<Backup<'a>>>,
        name: &DataName,
        volumes: &Volumes,
    ) -> BTreeSet<&'a str> {
        let mut newest = Vec::from_iter(by_volume.values().filter_map(|all| all.last().copied()));
        newest.sort_by_key(|it| it.time());
        let is_meant = |project: &String| {
            matches!(name, DataName::Endpoint(_)) || *name == DataName::Project(project.clone())
        };
        let mut members = BTreeMap::new();
        members.extend(
            newest.iter().flat_map(|it| &it.details.origin.members).filter(|it| is_meant(it.0)),
        );
        for (project, volumes) in &members {
            let missing = volumes.iter().filter(|it| !by_volume.contains_key(it.as_str()));
            self.gaps.extend(
                missing
                    .map(|it| format!("volume {it} of project {project} has no readable backup")),
            );
        }
        let is_former = |backup: &&Backup| {
            let mut projects = backup.projects();
            projects.retain(is_meant);
            let lacks = |it| members.get(it).is_some_and(|all| !all.contains(&backup.entry.volume));
            !projects.is_empty() && projects.iter().all(lacks)
        };
        let (former, current): (Vec<&Backup>, Vec<_>) = newest.iter().partition(is_former);
        for old in former.iter().copied().copied() {
            let (volume, path) = (old.entry.volume.as_str(), old.path());
            let why = "its project no longer had that volume at a later backup";
            let is_in_use = volume != FILES_VOLUME && volumes.with_data.contains(volume);
            if old.details.volume.anonymous || current.iter().any(|it| it.shares_path(old)) {
                by_volume.remove(volume);
            } else if is_in_use && volumes.known.contains(volume) {
                by_volume.remove(volume);
                self.gaps.push(format!("{path} would replace newer data, and {why}"));
            } else if is_in_use || current.iter().any(|it| it.is_across_pod_from(old)) {
                by_volume.remove(volume);
                self.warnings.push(format!("{path} is not restored, because {why}"));
            } else {
                self.warnings.push(format!("{path} is restored too, although {why}"));
            }
        }
        former.into_iter().map(|it| it.entry.volume.as_str()).collect()
    }

    /// The newest backup may not be the wanted one, as when it is of a new, empty volume.
    fn name_alternatives(&mut self, entries: &[&CatalogEntry]) {
        for chosen in &self.backups {
            let same = entries.iter().rev().filter(|it| it.volume == chosen.entry.volume);
            let mut same = same.filter_map(|it| Backup::of(it));
            let newer = same.clone().next().filter(|it| it.time() > chosen.time());
            self.warnings.extend(newer.map(|it| {
                format!(
                    "{} is newer than {}, but does not list this data",
                    it.path(),
                    chosen.path()
                )
            }));
            let earlier = same.find(|it| {
                it.time() < chosen.time() && it.details.volume.id != chosen.details.volume.id
            });
            self.warnings.extend(earlier.map(|it| format!(
                "{} is of a volume that was created again; for the data of the earlier one, name the backup {}",
                chosen.path(),
                it.entry.name
            )));
        }
    }

    /// If the newest backups of one container's volumes are from different instants, but earlier ones
    /// are not, the user must choose.
    fn add_newest(&mut self, by_volume: &BTreeMap<&str, Vec<Backup<'a>>>, former: &BTreeSet<&str>) {
        let has_peers = |backup: &Backup, depth: usize| {
            let origin = &backup.details.origin;
            let is_simultaneous = |it: &Backup| {
                origin.instant.is_some() && it.details.origin.instant == origin.instant
            };
            let mut peers = origin.peers.iter().filter_map(|it| by_volume.get(it.as_str()));
            peers.all(|all| all.iter().rev().take(depth).any(is_simultaneous))
        };
        for all in by_volume.values() {
            self.backups.extend(all.last());
            let Some(newest) = all.last().filter(|it| !has_peers(it, 1)) else { continue };
            let why = format!(
                "{} and the newest backups of its container's other volumes are from different instants",
                newest.path()
            );
            match all
                .iter()
                .rfind(|it| !it.details.origin.peers.is_empty() && has_peers(it, usize::MAX))
            {
                Some(it) => {
                    // A volume that has left its project never catches up.
                    let is_former = former.contains(newest.entry.volume.as_str());
                    let list = if is_former { &mut self.warnings } else { &mut self.gaps };
                    list.push(format!("{why}, but all have a backup {}", it.entry.name));
                }
                None => self.warnings.push(why),
            }
        }
        self.backups.sort_by_key(|it| it.time());
    }
}
