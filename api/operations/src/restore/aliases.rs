//! Restores the volumes with the option `o=bind`, which are names for directories.

use super::choice::Backup;
use super::plan::{Part, Target};
use crate::volumes::create;
use crate::{Context, View};
use berth_docker_notation::volume::{VolumeRequest, bind};
use berth_model::files::is_within;
use berth_model::volume_data::{CatalogEntry, DataName, moved_path};
use std::collections::BTreeMap;

/// Returns the directory for the name of such a volume that only the backups know.
pub(super) fn resolve(view: &View, name: &DataName, catalog: &[CatalogEntry]) -> DataName {
    let DataName::Volume(volume) = name else { return name.clone() };
    let is_disk = view.fleet.volume_named(view.endpoint, volume).is_some()
        || catalog.iter().any(|it| it.volume == *volume);
    let mut backups = Vec::from_iter(catalog.iter().filter_map(Backup::of));
    backups.sort_by_key(|it| it.time());
    let alias = backups
        .iter()
        .flat_map(|it| &it.details.origin.aliases)
        .rfind(|it| it.name == *volume && !is_disk);
    alias
        .and_then(|it| bind::of(&it.options))
        .map_or_else(|| name.clone(), |it| DataName::Directory(it.source))
}

/// Creates the missing volumes of the restored directories, and returns the failures. A project
/// creates its own.
pub(super) async fn recreate(
    context: &Context,
    view: &View,
    parts: &BTreeMap<Target, Part<'_>>,
) -> Vec<String> {
    let mut failures = Vec::new();
    for (target, Part { backup, directory }) in parts {
        for alias in backup.details.origin.aliases.iter().filter(|it| it.projects(&[]).is_empty()) {
            let Some(path) = bind::of(&alias.options).map(|it| it.source) else { continue };
            let path = match directory {
                Some(from) if is_within(&path, from) => moved_path(&path, from, target.title()),
                None if target.title() == backup.entry.volume => path,
                Some(_) | None => continue,
            };
            if context.newest().volume_named(view.endpoint, &alias.name).is_some() {
                continue;
            }
            let mut options = berth_model::volume_creation::effective_options(&alias.options);
            options.insert("device".to_owned(), path);
            let (name, labels) = (Some(alias.name.clone()), Some(alias.meta.labels.clone()));
            let request = VolumeRequest { name, driver: None, driver_opts: Some(options), labels };
            let created = async {
                create::standalone_for(context, view, request.validate()?, Some(&alias.name)).await
            };
            failures.extend(
                created
                    .await
                    .err()
                    .map(|why| format!("volume {} was not created: {why}", alias.name)),
            );
        }
    }
    failures
}
