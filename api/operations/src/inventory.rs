//! Finds the disks behind the names of users' data. Jobs, schedules, risks and lists all ask here.

use crate::OperationError;
use berth_docker_notation::volume::bind;
use berth_model::file_disk;
use berth_model::files::{is_within, overlap};
use berth_model::placement::rule::{Selector, Term};
use berth_model::volume::Mount;
use berth_model::volume_data::{BackupOrigin, DATA_LABEL, DataName, DataUse};
use berth_model::{EndpointId, FeatureLevel, Rejection, VmState, Volume, VolumeId, VolumeSchedule};
use berth_scheduler::Fleet;
use std::collections::{BTreeMap, BTreeSet};

/// The disks of one endpoint.
pub struct Inventory<'a> {
    fleet: &'a Fleet,
    endpoint: EndpointId,
    disks: Vec<Disk<'a>>,
}

pub struct Disk<'a> {
    pub volume: &'a Volume,
    /// Ordered by their last start.
    pub uses: Vec<DataUse>,
    pub projects: BTreeSet<String>,
    pub paths: BTreeSet<String>,
    /// The volumes with the option `o=bind` whose directories the disk stores.
    aliases: Vec<&'a Volume>,
}

impl<'a> Inventory<'a> {
    pub fn of(fleet: &'a Fleet, endpoint: EndpointId) -> Inventory<'a> {
        let own = fleet.volumes_of(endpoint).filter(|it| it.endpoint() == endpoint);
        let (aliases, volumes): (Vec<_>, Vec<_>) =
            own.partition(|it| bind::of(&it.options).is_some());
        let disk = |volume: &'a Volume| {
            let uses =
                Vec::from_iter(fleet.contents(volume).uses.into_iter().map(|(used, _)| used));
            let is_here = |it: &&Volume| {
                volume.holds_pushed_files()
                    && bind::of(&it.options).is_some_and(|it| stores(fleet, volume, &it.source))
            };
            let aliases = aliases.iter().copied().filter(is_here).collect();
            Disk {
                volume,
                projects: volume.projects(&uses),
                paths: volume.paths(&uses),
                uses,
                aliases,
            }
        };
        Inventory { fleet, endpoint, disks: volumes.into_iter().map(disk).collect() }
    }

    pub fn with_data(&self) -> impl Iterator<Item = &Disk<'a>> {
        self.disks.iter().filter(|it| self.has_data(it))
    }

    pub fn has_data(&self, disk: &Disk) -> bool {
        disk.volume.holds_data() && !self.fleet.awaits_restore(disk.volume)
    }

    /// Returns the disks with this data, including unwritten ones.
    pub fn named(&self, name: &DataName) -> Vec<&Disk<'a>> {
        self.disks
            .iter()
            .filter(|it| it.volume.datastore().is_some() && self.is_named(it, name))
            .collect()
    }

    pub fn on_nfs(&self, name: &DataName) -> impl Iterator<Item = &'a Volume> {
        self.disks
            .iter()
            .filter(|it| it.volume.datastore().is_none() && self.is_named(it, name))
            .map(|it| it.volume)
    }

    /// Returns the disks with data that a schedule covers.
    pub fn covered(&self, selector: &Selector) -> impl Iterator<Item = &Disk<'a>> {
        self.with_data().filter(|it| self.selects(selector, it))
    }

    pub fn schedules_of(&self, disk: &Disk) -> Vec<(&'a str, &'a VolumeSchedule)> {
        let own = self.fleet.volume_schedules().filter(|it| it.0 == self.endpoint);
        own.filter(|it| self.selects(&it.2.selector, disk)).map(|it| (it.1, it.2)).collect()
    }

    /// Parses a name. The name of a volume with the option `o=bind` stands for its directory.
    pub fn parse(&self, text: &str) -> Result<DataName, OperationError> {
        let name = text.parse().map_err(OperationError::bad)?;
        if let DataName::Endpoint(other) = &name
            && *other != self.endpoint_name()
        {
            return Err(OperationError::bad(format!(
                "{name} is not endpoint {}",
                self.endpoint_name()
            )));
        }
        let alias =
            self.fleet.volume_named(self.endpoint, text).and_then(|it| bind::of(&it.options));
        Ok(alias.map_or(name, |it| DataName::Directory(it.source)))
    }

    /// Returns the error for a name without data.
    pub fn no_data(&self, name: &DataName) -> OperationError {
        let pods = self.disks.iter().filter(|it| it.volume.is_of_pod()).flat_map(|it| &it.projects);
        let text = name.to_string();
        let is_meant = |project: &&String| {
            let bare = project.trim_start_matches("pod:");
            let names =
                [format!("pod:{bare}"), format!("pod:{bare}-pod"), format!("project:{bare}")];
            let is_other_name =
                names.contains(&text) && *name != DataName::Project((*project).clone());
            text.starts_with(&format!("{bare}_")) || is_other_name
        };
        let advice = match pods.into_iter().find(is_meant) {
            Some(project) => {
                let project = DataName::Project(project.clone());
                format!("the volumes in a pod share one disk, which {project} names")
            }
            None => "`berth volume coverage` lists its data".to_owned(),
        };
        OperationError::not_found(format!(
            "endpoint {} has no disk with data for {name}; {advice}",
            self.endpoint_name()
        ))
    }

    pub(crate) fn origin(&self, id: VolumeId, peers: &BTreeSet<VolumeId>) -> BackupOrigin {
        let names = |is_meant: &dyn Fn(&Disk) -> bool| {
            // A volume whose restore has failed still belongs to its project.
            let all = self
                .disks
                .iter()
                .filter(|it| it.volume.holds_data() || self.fleet.awaits_restore(it.volume));
            all.filter(|it| is_meant(it)).map(|it| it.volume.name.clone()).collect()
        };
        let disk = self.disks.iter().find(|it| it.volume.id == id);
        let projects = disk.into_iter().flat_map(|it| &it.projects);
        let mut uses =
            Vec::from_iter(self.disks.iter().flat_map(|it| self.fleet.contents(it.volume).uses));
        uses.sort_by_key(|(_, time)| *time);
        let mut checkouts = BTreeMap::new();
        checkouts.extend(uses.into_iter().filter_map(|(it, _)| it.project.zip(it.checkout)));
        checkouts.retain(|name, _| disk.is_some_and(|it| it.projects.contains(name)));
        BackupOrigin {
            checkouts,
            aliases: disk
                .into_iter()
                .flat_map(|it| &it.aliases)
                .map(|it| Volume::clone(it))
                .collect(),
            endpoint_name: self.endpoint_name().to_owned(),
            uses: disk.map(|it| it.uses.clone()).unwrap_or_default(),
            members: projects
                .map(|name| (name.clone(), names(&|it| it.projects.contains(name))))
                .collect(),
            peers: names(&|it| it.volume.id != id && peers.contains(&it.volume.id)),
            instant: None,
        }
    }

    pub(crate) fn endpoint_name(&self) -> &'a str {
        self.fleet.endpoint(self.endpoint).map_or("", |it| &it.name)
    }

    fn is_named(&self, disk: &Disk, name: &DataName) -> bool {
        let volume = disk.volume;
        match name {
            DataName::Volume(name) => {
                volume.name == *name || disk.aliases.iter().any(|it| it.name == *name)
            }
            DataName::Directory(path) => {
                disk.paths.iter().any(|it| overlap(it, path)) && stores(self.fleet, volume, path)
            }
            DataName::Project(name) => disk.projects.contains(name),
            DataName::Endpoint(name) => name == self.endpoint_name(),
            DataName::Datastore(name) => volume
                .datastore()
                .and_then(|id| self.fleet.datastore(id))
                .is_some_and(|it| it.name == *name),
        }
    }

    /// A file disk also has the labels of the volume of pushed files, and those of its aliases.
    fn selects(&self, selector: &Selector, disk: &Disk) -> bool {
        let is_named = |names: &BTreeSet<String>| {
            names.iter().filter_map(|it| it.parse().ok()).any(|it| self.is_named(disk, &it))
        };
        let matches = |labels: &BTreeMap<String, String>| {
            selector.terms.iter().all(|term| match term {
                Term::In(label, names) if label == DATA_LABEL => is_named(names),
                Term::NotIn(label, names) if label == DATA_LABEL => !is_named(names),
                Term::In(..) | Term::NotIn(..) | Term::Exists(_) | Term::Absent(_) => {
                    term.holds(labels)
                }
            })
        };
        let own = &disk.volume.meta.labels;
        let files =
            disk.volume.file_disk_directory().and_then(|_| self.fleet.files_volume(self.endpoint));
        let mut others = disk.aliases.iter().copied().chain(files);
        matches(own)
            || others
                .any(|it| matches(&it.meta.labels.clone().into_iter().chain(own.clone()).collect()))
    }
}

impl Disk<'_> {
    /// Returns the paths on the disk, or else the volume's name.
    pub fn title(&self) -> String {
        match self.paths.is_empty() {
            true => self.volume.name.clone(),
            false => Vec::from_iter(self.paths.clone()).join(", "),
        }
    }

    /// Returns a written or `pushed` path on the disk that is not part of `name`.
    pub fn other_data<'p>(&'p self, name: &DataName, pushed: &'p [String]) -> Option<&'p str> {
        let (written, checkouts): (Vec<&String>, Vec<&String>) = match name {
            DataName::Directory(path) => (vec![path], Vec::new()),
            DataName::Project(name) => {
                let own = self.uses.iter().filter(|it| it.project.as_ref() == Some(name));
                (
                    own.clone().flat_map(|it| &it.path).collect(),
                    own.flat_map(|it| &it.checkout).collect(),
                )
            }
            DataName::Volume(_) | DataName::Endpoint(_) | DataName::Datastore(_) => return None,
        };
        let is_in = |all: &[&String], path: &str| all.iter().any(|it| is_within(path, it));
        let pushed = pushed.iter().filter(|it| !is_in(&checkouts, it));
        let mut paths = self.uses.iter().flat_map(|it| &it.path).chain(pushed);
        paths.find(|it| !is_in(&written, it)).map(String::as_str)
    }
}

/// Refuses names of data while a leader of an earlier release would take them for labels, and back up
/// nothing.
pub fn check_selector(fleet: &Fleet, selector: &Selector) -> Result<(), Rejection> {
    let (needed, level) = (FeatureLevel::SAFEGUARDS, fleet.feature_level());
    let names_data =
        |it: &Term| matches!(it, Term::In(label, _) | Term::NotIn(label, _) if label == DATA_LABEL);
    match level < needed && selector.terms.iter().any(names_data) {
        true => Err(Rejection::LevelTooLow { needed, level }),
        false => Ok(()),
    }
}

/// Whether a volume of pushed files stores `path` or a directory in it.
fn stores(fleet: &Fleet, volume: &Volume, path: &str) -> bool {
    let directory = volume.file_disk_directory();
    directory == file_disk::owner(fleet.file_disks(volume.endpoint()).into_keys(), path)
        || directory.is_some_and(|it| is_within(it, path))
}

/// Returns `first` and the volumes that must be captured at the same instant, because running
/// containers write them together. Follows only the volumes that `is_included` accepts.
pub fn capture_group(
    fleet: &Fleet,
    first: VolumeId,
    is_included: impl Fn(&Volume) -> bool,
) -> BTreeSet<VolumeId> {
    let (mut group, mut open) = (BTreeSet::from([first]), vec![first]);
    while let Some(id) = open.pop() {
        for vm in fleet.volume_users(id).filter(|vm| matches!(vm.state, VmState::Running { .. })) {
            let written = |mount| {
                if let Mount::Volume(it) = mount {
                    (!it.read_only).then_some(it.volume)
                } else {
                    None
                }
            };
            let written = Vec::from_iter(vm.spec.mounts().filter_map(written));
            if written.contains(&id) {
                open.extend(
                    written.into_iter().filter(|id| {
                        fleet.volume(*id).is_some_and(&is_included) && group.insert(*id)
                    }),
                );
            }
        }
    }
    group
}
