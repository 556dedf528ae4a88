//! Decides which volume or directory receives each backup. Pure.
//!
//! A directory that shared its disk with other data is restored into a file disk of its own, so the
//! other data stays as it is.

use super::choice::{Backup, Choice, Volumes, choose};
use crate::inventory::Inventory;
use crate::{OperationError, View};
use berth_model::files::{FILES_VOLUME, is_valid_path, is_within, overlap};
use berth_model::view::RestoreOptions;
use berth_model::volume_data::{CatalogEntry, DataName, DataUse, moved_path};
use berth_model::{EndpointId, Volume};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Target {
    Volume(String),
    Directory(String),
}

pub(super) struct Part<'a> {
    pub backup: Backup<'a>,
    /// For a directory, its path in the backup.
    pub directory: Option<String>,
}

#[derive(Default)]
pub(super) struct Plan<'a> {
    pub parts: BTreeMap<Target, Part<'a>>,
    pub warnings: Vec<String>,
}

pub(super) struct Request<'a> {
    pub view: &'a View,
    pub name: &'a DataName,
    pub options: &'a RestoreOptions,
}

impl Target {
    pub fn find<'a>(&self, view: &'a View) -> Option<&'a Volume> {
        match self {
            Target::Volume(name) => view.fleet.volume_named(view.endpoint, name),
            Target::Directory(path) => {
                view.fleet.file_disks(view.endpoint).get(path.as_str()).copied()
            }
        }
    }

    pub fn title(&self) -> &str {
        let (Target::Volume(title) | Target::Directory(title)) = self;
        title
    }
}

impl Request<'_> {
    pub fn plan<'a>(&self, catalog: &'a [CatalogEntry]) -> Result<Plan<'a>, OperationError> {
        let Request { view, name, options } = self;
        let takes_path = matches!(name, DataName::Directory(_) | DataName::Project(_));
        if options.into.as_ref().is_some_and(|it| !takes_path || !is_valid_path(it)) {
            return Err(OperationError::bad(
                "only a project or a directory can be restored into another path, which must be absolute",
            ));
        }
        let inventory = Inventory::of(&view.fleet, view.endpoint);
        let Choice { backups, mut gaps, mut warnings } = self.choose(catalog, &inventory)?;
        let (mut parts, relocation) = (BTreeMap::new(), self.relocation(&backups));
        let stale = self.stale_paths(&backups);
        warnings.extend(stale.iter().map(|it| {
            format!("{it} is from an earlier directory of the project, and is not restored")
        }));
        for backup in &backups {
            for (target, part) in self.parts_of(*backup, &inventory, relocation.as_ref(), &stale)? {
                if let Some(other) = parts
                    .insert(target.clone(), part)
                    .filter(|it| it.directory != parts[&target].directory)
                {
                    return Err(OperationError::conflict(format!(
                        "both {} and {} have data for {}; restore each directory on its own",
                        other.backup.path(),
                        backup.path(),
                        target.title()
                    )));
                }
            }
        }
        warnings.extend(self.add_hiding_disks(&mut parts));
        warnings.extend(self.check_source(&parts, &inventory)?);
        for (target, Part { directory, backup }) in &parts {
            warnings.extend(directory.as_ref().filter(|_| is_opaque(*backup)).map(|it| format!(
                "{} does not list its directories; if it has no {it}, the restored one is empty, so check it with `berth files ls`",
                backup.path()
            )));
            let is_unwritten = |path: &&String| {
                matches!(name, DataName::Project(_))
                    && backup.details.origin.uses.iter().all(|it| it.path.as_ref() != Some(*path))
            };
            warnings.extend(directory.as_ref().filter(is_unwritten).map(|_| format!(
                "all of {} is restored, because its data has no disk of its own; `berth compose up` or `berth files push` updates the files that containers only read",
                target.title()
            )));
            if let Some(old) =
                directory.as_ref().filter(|it| *it != target.title() && overlap(it, target.title()))
            {
                return Err(OperationError::bad(format!(
                    "{old} cannot be restored into {}, because one contains the other",
                    target.title()
                )));
            }
        }
        for disk in inventory
            .named(name)
            .into_iter()
            .filter(|it| it.volume.holds_data() && options.into.is_none())
        {
            let is_hidden = |path: &String| {
                disk.volume.file_disk_directory().is_none()
                    && parts.keys().any(|it| is_within(path, it.title()))
            };
            let gets_own_disk = |used: &DataUse| parts.keys().any(|it| used.is_within(it.title()));
            if !parts.keys().any(|it| it.find(view) == Some(disk.volume))
                && !disk.paths.iter().any(is_hidden)
                && !disk.uses.iter().any(gets_own_disk)
            {
                warnings.push(format!("{} has no backup, and stays as it is", disk.title()));
            }
        }
        if let Some(gap) = gaps
            .first()
            .filter(|_| !options.partial || parts.is_empty() && options.datastore.is_none())
        {
            return Err(OperationError::conflict(format!(
                "{gap}; name an earlier backup, or accept that with --partial"
            )));
        }
        warnings.append(&mut gaps);
        Ok(Plan { parts, warnings })
    }

    /// An endpoint of the same name may be unrelated, so its backups replace no data unless they are named.
    fn check_source(
        &self,
        parts: &BTreeMap<Target, Part>,
        inventory: &Inventory,
    ) -> Result<Option<String>, OperationError> {
        let Request { view, name, options } = self;
        let source =
            parts.values().map(|it| it.backup.entry.endpoint).find(|it| *it != view.endpoint);
        let Some(id) = source.filter(|_| options.source.is_none()) else { return Ok(None) };
        let note = format!("the backups are from another endpoint of this name, {id}");
        let is_replaced = |it: &Volume| parts.keys().any(|target| target.find(view) == Some(it));
        match inventory.with_data().find(|it| options.backup.is_none() && is_replaced(it.volume)) {
            Some(disk) => Err(OperationError::conflict(format!(
                "{note}, and would replace {}; to restore {name} from there, add --source {id}",
                disk.title()
            ))),
            None => Ok(Some(note)),
        }
    }

    /// The endpoint's own backups take precedence over those of an earlier endpoint with its name.
    fn choose<'a>(
        &self,
        catalog: &'a [CatalogEntry],
        inventory: &Inventory,
    ) -> Result<Choice<'a>, OperationError> {
        let Request { view, name, options } = self;
        let mut present = Vec::from_iter(inventory.named(name).into_iter().map(|it| it.volume));
        if let DataName::Datastore(_) = name {
            // A failed recovery has already taken these from the datastore.
            present.extend(
                view.fleet.volumes_of(view.endpoint).filter(|it| view.fleet.awaits_restore(it)),
            );
        }
        let mut known = BTreeSet::from_iter(present.iter().map(|it| it.name.as_str()));
        if let DataName::Volume(name) = name {
            known.insert(name);
        }
        known.retain(|_| self.exact().is_none());
        let is_wanted = |backup: Backup| match (name, self.exact(), self.current_directory(backup))
        {
            (_, Some(exact), _) => backup.path() == exact,
            (DataName::Datastore(_), ..) => {
                present.iter().any(|it| it.id == backup.details.volume.id)
            }
            (DataName::Directory(path), _, Some(now)) => {
                is_within(now, path) || overlap(now, path) && backup.holds(name)
            }
            _ => backup.holds(name),
        };
        let with_data = inventory.with_data().map(|it| it.volume.name.as_str()).collect();
        let volumes = Volumes { known, with_data };
        let until = options.backup.as_deref().and_then(|it| it.rsplit('/').next());
        let mut sources = BTreeMap::<EndpointId, Vec<&CatalogEntry>>::new();
        catalog.iter().for_each(|it| sources.entry(it.endpoint).or_default().push(it));
        sources.retain(|_, all| until.is_none_or(|name| all.iter().any(|it| it.name == name)));
        let mut choices = BTreeMap::from_iter(
            sources.iter().map(|(id, all)| (*id, choose(all, name, until, &volumes, is_wanted))),
        );
        choices
            .retain(|id, it| !it.backups.is_empty() || *id == view.endpoint && !it.gaps.is_empty());
        if choices.len() > 1 && !choices.contains_key(&view.endpoint) {
            let ids = choices.iter().map(|(id, choice)| {
                format!("{id} (newest backup {})", choice.backups.last().map_or("", |it| it.time()))
            });
            let ids = Vec::from_iter(ids).join(", ");
            return Err(OperationError::conflict(format!(
                "several endpoints have backups of {name}; choose one with --source: {ids}"
            )));
        }
        let chosen = choices.remove(&view.endpoint).or_else(|| Some(choices.pop_first()?.1));
        // An endpoint without backups must not hold up the recovery of a datastore.
        let chosen = chosen.or(options
            .datastore
            .as_ref()
            .filter(|_| matches!(name, DataName::Datastore(_)))
            .map(|_| Choice::default()));
        let mut chosen = chosen.ok_or_else(|| self.no_backup(catalog))?;
        chosen.warnings.extend(choices.keys().map(|id| {
            format!("another endpoint of this name has backups too; --source {id} restores those")
        }));
        Ok(chosen)
    }

    fn no_backup(&self, catalog: &[CatalogEntry]) -> OperationError {
        let (name, readable) = (self.name, catalog.iter().filter_map(Backup::of));
        let mut paths = readable.flat_map(|it| it.details.volume.paths(&it.details.origin.uses));
        let outer = paths.find(
            |it| matches!(name, DataName::Directory(path) if path != it && is_within(path, it)),
        );
        let advice = match (outer, catalog.iter().find_map(|it| it.details.as_ref().err())) {
            (Some(outer), _) => format!("it is part of {outer}, so restore that directory"),
            (None, Some(why)) => format!("cannot read {why}"),
            (None, None) => "`berth volume backups` lists them, and an operator of the cell can name another endpoint with --source".to_owned(),
        };
        let backup = self.options.backup.as_ref().map_or(String::new(), |it| format!(" {it}"));
        OperationError::not_found(format!("no backup{backup} for {name}; {advice}"))
    }

    /// Returns the backup if the request names it as `volume/name`.
    fn exact(&self) -> Option<&str> {
        self.options.backup.as_deref().filter(|it| it.contains('/'))
    }

    /// Returns the directory that the backup's file disk has now, unless the request names another.
    fn current_directory(&self, backup: Backup) -> Option<&str> {
        let mut disks = self.view.fleet.file_disks(self.view.endpoint).into_iter();
        disks
            .find(|(_, it)| it.id == backup.details.volume.id && self.options.into.is_none())
            .map(|it| it.0)
    }

    /// Returns the old and the new path of the directory or project.
    fn relocation(&self, backups: &[Backup]) -> Option<(String, String)> {
        let Request { view, name, options } = self;
        if let DataName::Directory(path) = name {
            return Some((path.clone(), options.into.clone()?));
        }
        let DataName::Project(project) = name else { return None };
        let checkout =
            |it: &DataUse| it.checkout.clone().filter(|_| it.project.as_ref() == Some(project));
        let old = last_checkout(project, backups)?.clone();
        let now = Vec::from_iter(
            crate::files::contents(view).uses.iter().filter_map(|it| checkout(&it.0)),
        );
        let new = options.into.as_ref().or(now.last().filter(|_| !now.contains(&old)))?.clone();
        Some((old, new))
    }

    /// Returns the project's paths for which its last directory has a counterpart.
    fn stale_paths<'a>(&self, backups: &[Backup<'a>]) -> BTreeSet<&'a str> {
        let DataName::Project(project) = self.name else { return BTreeSet::new() };
        let uses = backups
            .iter()
            .flat_map(|it| &it.details.origin.uses)
            .filter(|it| it.project.as_ref() == Some(project));
        let stale = |used: &'a DataUse| {
            let path = used.path.as_deref()?;
            let newer = moved_path(path, used.checkout.as_ref()?, last_checkout(project, backups)?);
            (newer != path && uses.clone().any(|it| it.path.as_ref() == Some(&newer)))
                .then_some(path)
        };
        uses.clone().filter_map(stale).collect()
    }

    fn parts_of<'a>(
        &self,
        backup: Backup<'a>,
        inventory: &Inventory,
        relocation: Option<&(String, String)>,
        stale: &BTreeSet<&str>,
    ) -> Result<Vec<(Target, Part<'a>)>, OperationError> {
        let (volume, own) = (&backup.details.volume, backup.details.volume.file_disk_directory());
        let whole =
            |name: &str| vec![(Target::Volume(name.to_owned()), Part { backup, directory: None })];
        let part = |from: &str, to: &str| {
            (Target::Directory(to.to_owned()), Part { backup, directory: Some(from.to_owned()) })
        };
        let moved = |from: &str| match self.current_directory(backup).filter(|_| own == Some(from))
        {
            Some(now) => part(from, now),
            None => part(
                from,
                &relocation.map_or(from.to_owned(), |(old, new)| moved_path(from, old, new)),
            ),
        };
        let into = |path: &str, to: &str| {
            let has_path = is_opaque(backup) || backup.holds(&DataName::Directory(path.to_owned()));
            let from = own.or(has_path.then_some(path));
            from.map(|from| vec![part(from, to)]).ok_or_else(|| {
                OperationError::bad(format!(
                    "backup {} has no directory for {path}; restore it into a volume",
                    backup.path()
                ))
            })
        };
        Ok(match (self.name, self.exact()) {
            (DataName::Volume(name), _) => match (
                Target::Volume(name.clone()).find(self.view).and_then(Volume::file_disk_directory),
                own,
            ) {
                (Some(path), _) => into(path, path)?,
                (None, Some(own)) if *name == volume.name => vec![moved(own)],
                (None, _) => whole(name),
            },
            (DataName::Directory(path), Some(_)) => {
                into(path, self.options.into.as_ref().unwrap_or(path))?
            }
            (_, Some(_)) => {
                return Err(OperationError::bad(
                    "leave the volume out of the backup's name, as in nightly-20261217T084123Z",
                ));
            }
            (DataName::Directory(path), None) => {
                vec![moved(own.filter(|it| !is_within(path, it)).unwrap_or(path))]
            }
            (DataName::Project(project), None) if volume.holds_pushed_files() => {
                directories_of(project, backup, inventory, stale).into_iter().map(moved).collect()
            }
            // The volume may have been renamed, and another may have its name.
            (DataName::Datastore(_), None) if own.is_none() => {
                whole(&self.view.fleet.volume(volume.id).unwrap_or(volume).name)
            }
            (DataName::Project(_) | DataName::Endpoint(_) | DataName::Datastore(_), None) => {
                own.map_or_else(|| whole(&volume.name), |own| vec![moved(own)])
            }
        })
    }

    /// A file disk that is newer than a backup would hide a directory of it, so it gets that directory.
    /// Returns a warning if that is unknown.
    fn add_hiding_disks(&self, parts: &mut BTreeMap<Target, Part>) -> Option<String> {
        for disk in self.view.fleet.file_disks(self.view.endpoint).into_keys() {
            let hidden = parts.iter().rev().find_map(|(target, Part { backup, directory })| {
                let path = match directory {
                    Some(old) => is_within(disk, target.title())
                        .then(|| moved_path(disk, target.title(), old))?,
                    None => (target.title() == FILES_VOLUME).then(|| disk.to_owned())?,
                };
                let is_hidden = backup.details.origin.uses.iter().any(|it| it.is_within(&path));
                is_hidden.then_some(Part { backup: *backup, directory: Some(path) })
            });
            // After the loss of a datastore, a disk elsewhere has the newer data.
            if let Some(part) = hidden.filter(|_| !matches!(self.name, DataName::Datastore(_))) {
                parts.entry(Target::Directory(disk.to_owned())).or_insert(part);
            }
        }
        let backup = parts.get(&Target::Volume(FILES_VOLUME.to_owned()))?.backup;
        let mut disks = self.view.fleet.file_disks(self.view.endpoint);
        disks.retain(|path, _| is_opaque(backup) && !parts.keys().any(|it| it.title() == *path));
        (!disks.is_empty()).then(|| format!(
            "these directories have their own disks, and stay as they are; to replace one, restore its path from {}: {}",
            backup.path(), Vec::from_iter(disks.keys().copied()).join(", ")
        ))
    }
}

fn last_checkout<'a>(project: &str, backups: &[Backup<'a>]) -> Option<&'a String> {
    backups.iter().rev().find_map(|it| it.details.origin.checkouts.get(project))
}

/// Whether this is a backup of pushed files that does not list its paths.
fn is_opaque(backup: Backup) -> bool {
    backup.entry.volume == FILES_VOLUME && backup.details.origin.uses.is_empty()
}

/// Returns the fewest directories that have the project's files in a backup, and no other data.
fn directories_of<'a>(
    project: &str,
    backup: Backup<'a>,
    inventory: &Inventory,
    stale: &BTreeSet<&str>,
) -> Vec<&'a str> {
    let (uses, disk) = (&backup.details.origin.uses, backup.details.volume.file_disk_directory());
    let is_own = |it: &DataUse| it.project.as_deref() == Some(project);
    let is_exclusive = |directory: &&str| {
        let mut all = uses.iter().chain(inventory.with_data().flat_map(|it| &it.uses));
        all.all(|it| is_own(it) || !it.is_within(directory))
    };
    let directory = |used: &'a DataUse| {
        let outer = disk.or(used.checkout.as_deref()).filter(|it| used.is_within(it));
        outer.filter(is_exclusive).or(used.path.as_deref())
    };
    let is_current = |it: &DataUse| it.path.as_deref().is_none_or(|path| !stale.contains(path));
    let all = BTreeSet::from_iter(
        uses.iter().filter(|it| is_own(it) && is_current(it)).filter_map(directory),
    );
    all.iter()
        .copied()
        .filter(|it| !all.iter().any(|outer| outer != it && is_within(it, outer)))
        .collect()
}
