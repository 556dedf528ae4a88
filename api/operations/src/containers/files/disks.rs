//! Gives a data directory its own [file disk](berth_model::file_disk) when a container first mounts
//! it.
//!
//! Guarantees: no file that a container wrote is ever moved. The new disk is filled from the
//! enclosing store after its creation, and a later mount repeats an interrupted fill.

use super::binds;
use super::routing::{Store, Stores};
use super::store;
use crate::image_prefetch::ImagePrefetcher;
use crate::volumes::create;
use crate::{Context, OperationError, View};
use berth_docker_notation::volume::VolumeRequest;
use berth_model::endpoint_policy::CLUSTER_LABEL;
use berth_model::file_disk::{DIRECTORY_OPTION, FILE_DISKS_LABEL, NAME_PREFIX};
use berth_model::files::{
    BindSource, FileKind, FileState, FileVersion, PushPlan, StoreRequest, StoredFile, overlap,
};
use berth_model::pod::DIRECTORY_LABEL;
use berth_model::shared_volume::SHARED_OPTION;
use berth_model::{ContainerSpec, FeatureLevel, Volume};
use berth_scheduler::Fleet;
use sha2::{Digest as _, Sha256};
use std::collections::BTreeSet;
use std::path::Path;

/// Maximum number of file disks that one container causes. Each takes one of its disks and NICs.
const NEW_DISKS_MAX: usize = 4;
/// Number of an endpoint's file disks from which only pods get further ones. A container that mounts
/// a common ancestor needs a NIC for each.
const DISKS_MAX: usize = 12;
/// Maximum size of the files that a new disk takes over. They pass through this process's memory.
const FILL_BYTES_MAX: u64 = 128 << 20;
/// The stores of pushed files may take this fraction of the endpoint's disk quota.
const QUOTA_SHARE: u64 = 4;

/// Creates file disks for the data directories that a new container mounts, and for the project
/// directory of a pod. A directory that gets none stays where it is.
pub async fn provide(
    context: &Context,
    view: &View,
    spec: &ContainerSpec,
) -> Result<(), OperationError> {
    let files = view.fleet.files_volume(view.endpoint).map(|it| it.id);
    let project = spec.labels.get(DIRECTORY_LABEL);
    let written = binds::of(spec, files).into_iter().filter(|bind| bind.writes);
    let sources: BTreeSet<String> = written.map(|bind| bind.source).collect();
    let mut created = 0;
    for source in sources.iter().filter(|source| *source != "/") {
        match provide_one(context, spec, source, project == Some(source)).await {
            Ok(Some((disk, parent))) => {
                ensure_filled(&context.image_prefetcher(), &disk, &parent).await?;
                created += 1;
            }
            Ok(None) => {}
            Err(error) => tracing::info!(%error, "a bind mount gets no file disk"),
        }
        if created == NEW_DISKS_MAX {
            break;
        }
    }
    Ok(())
}

/// Returns the new disk and the store that encloses it, or `None` if the directory gets no disk.
async fn provide_one(
    context: &Context,
    spec: &ContainerSpec,
    directory: &str,
    is_project: bool,
) -> Result<Option<(Store, Store)>, OperationError> {
    let (view, cell) = (context.view().await?, context.image_prefetcher());
    let fleet = &view.fleet;
    let Some(files) = fleet.files_volume(view.endpoint) else { return Ok(None) };
    let stores = Stores::of(fleet, files);
    let parent = stores.owner(directory);
    let is_candidate = fleet.feature_level() >= FeatureLevel::FILE_DISKS
        && parent.directory.is_none()
        && (is_project || has_room(fleet, files))
        && fleet.container_binding(view.endpoint, directory).is_none()
        && files.datastore().is_some_and(|datastore| {
            fleet.hosts_at(datastore).all(|it| it.facts.labels.contains_key(FILE_DISKS_LABEL))
        });
    if !is_candidate {
        return Ok(None);
    }
    // The source of another mount may lead into the directory through a link.
    let specs = view.containers().map(|vm| &*vm.spec).chain([spec]);
    let all = specs.flat_map(|spec| binds::of(spec, Some(files.id))).map(|bind| bind.source);
    let sources = all
        .filter(|it| it == "/" || !overlap(it, directory))
        .chain([directory.to_owned()])
        .collect();
    let is_unusable = |(source, found): (String, BindSource)| match found {
        BindSource::Found { path, is_small } if source == directory => {
            path != directory || !is_small && !is_project
        }
        BindSource::Found { path, .. } => overlap(&path, directory),
        BindSource::NotPushed | BindSource::Missing => overlap(&source, directory),
    };
    if binds::follow(&cell, files.id, sources).await?.into_iter().any(is_unusable) {
        return Ok(None);
    }
    let listed = list(&cell, parent, directory).await?;
    if !is_movable(&listed) || !is_project && !is_empty(directory, &listed) {
        return Ok(None);
    }
    let id = create_disk(context, &view, files, spec, directory).await?;
    let disk = Store { volume: id, directory: Some(directory.to_owned()), name: String::new() };
    Ok(Some((disk, parent.clone())))
}

/// Whether another disk leaves most of the endpoint's quota and of the datastore to containers.
fn has_room(fleet: &Fleet, files: &Volume) -> bool {
    let (endpoint, count) = (files.endpoint(), fleet.file_disks(files.endpoint()).len());
    let quota = fleet.endpoint(endpoint).and_then(|it| it.quota.disk);
    let datastore = files.datastore().and_then(|id| fleet.datastore(id));
    count < DISKS_MAX
        && quota.is_none_or(|quota| quota.0 / QUOTA_SHARE / (count as u64 + 2) >= files.size.0)
        && fleet.volume_store(endpoint, &files.store).is_some_and(|store| store.quota.is_none())
        && datastore.is_some_and(|it| it.charged.0.saturating_add(files.size.0) <= it.capacity.0)
}

/// Whether the listing is that of a directory in which no container has written a file.
fn is_movable(listed: &[StoredFile]) -> bool {
    listed.first().is_some_and(|top| top.kind == FileKind::Directory)
        && listed.iter().all(|it| match it.state {
            FileState::Pushed => true,
            FileState::Written => it.kind == FileKind::Directory,
            FileState::Deleted => false,
        })
        && listed.iter().map(|it| it.size).sum::<u64>() <= FILL_BYTES_MAX
}

/// Whether the directory has only hidden entries, such as `.gitkeep`.
fn is_empty(directory: &str, listed: &[StoredFile]) -> bool {
    listed.iter().all(|it| it.path == directory || it.path.starts_with(&format!("{directory}/.")))
}

/// Returns a free name for the file disk of `directory`. A disk that has moved keeps its name.
pub(crate) fn disk_name(view: &View, directory: &str) -> String {
    let mut digest = Sha256::digest(directory);
    loop {
        let suffix: String = digest[..6].iter().map(|byte| format!("{byte:02x}")).collect();
        let name = format!("{NAME_PREFIX}{suffix}");
        if view.fleet.volume_named(view.endpoint, &name).is_none() {
            return name;
        }
        digest = Sha256::digest(digest);
    }
}

async fn create_disk(
    context: &Context,
    view: &View,
    files: &Volume,
    spec: &ContainerSpec,
    directory: &str,
) -> Result<berth_model::VolumeId, OperationError> {
    let mut options = vec![(SHARED_OPTION.to_owned(), true.to_string())];
    if !view.fleet.is_default_store(&files.store) {
        options.push(("VolumeStore".to_owned(), files.store.clone()));
    }
    let mut labels = files.meta.labels.clone();
    labels.extend(spec.labels.get_key_value(CLUSTER_LABEL).map(|(a, b)| (a.clone(), b.clone())));
    let request = VolumeRequest {
        name: Some(disk_name(view, directory)),
        driver_opts: Some(options.into_iter().collect()),
        labels: Some(labels),
        ..VolumeRequest::default()
    };
    let mut settings = request.validate()?;
    settings.capacity = Some(files.size);
    settings.options.insert(DIRECTORY_OPTION.to_owned(), directory.to_owned());
    let id = create::standalone_for(context, view, settings, Some(directory)).await?;
    // A client's own volume may have the name.
    match context.newest().volume(id).and_then(Volume::file_disk_directory) == Some(directory) {
        true => Ok(id),
        false => Err(OperationError::conflict("the name of the file disk is taken")),
    }
}

/// Like [`fill`], but tries again, because an attempt fails if a concurrent request fills the disk.
pub(super) async fn ensure_filled(
    cell: &ImagePrefetcher<'_>,
    disk: &Store,
    parent: &Store,
) -> Result<(), OperationError> {
    match fill(cell, disk, parent).await {
        Err(_) => fill(cell, disk, parent).await,
        filled => filled,
    }
}

/// Copies the disk's directory from the enclosing store, unless the disk has already received files.
async fn fill(
    cell: &ImagePrefetcher<'_>,
    disk: &Store,
    parent: &Store,
) -> Result<(), OperationError> {
    let Some(directory) = &disk.directory else { return Ok(()) };
    let listed = list(cell, parent, directory).await?;
    let roots = StoreRequest::List { paths: Vec::new(), pushed_only: true };
    if !is_movable(&listed) || !store::ask(cell, disk.volume, roots).await?.is_empty() {
        return Ok(());
    }
    let version = |file: &StoredFile| {
        let pushed = file.pushed.clone();
        pushed.unwrap_or_else(|| FileVersion::of_directory(file.mode, file.uid, file.gid))
    };
    let plan = PushPlan {
        roots: [directory.clone()].into(),
        files: listed.iter().map(|file| (file.path.clone(), version(file))).collect(),
        bytes: listed.iter().map(|file| file.size).sum(),
        ..PushPlan::default()
    };
    let mut input = super::routing::json_line(&plan);
    let pack = StoreRequest::Pack { paths: vec![directory.clone()] };
    input.extend(store::ask(cell, parent.volume, pack).await?);
    store::change(cell, disk.volume, StoreRequest::Push, input.into()).await?;
    let is_child =
        |file: &&StoredFile| Path::new(&file.path).parent() == Some(Path::new(directory));
    let paths: Vec<String> = listed.iter().filter(is_child).map(|it| it.path.clone()).collect();
    if paths.is_empty() {
        return Ok(());
    }
    let request = StoreRequest::Remove { paths, force: false };
    store::change(cell, parent.volume, request, bytes::Bytes::new()).await
}

pub(super) async fn list(
    cell: &ImagePrefetcher<'_>,
    from: &Store,
    directory: &str,
) -> Result<Vec<StoredFile>, OperationError> {
    let request = StoreRequest::List { paths: vec![directory.to_owned()], pushed_only: false };
    let lines = store::ask(cell, from.volume, request).await?;
    lines.split(|byte| *byte == b'\n').filter(|it| !it.is_empty()).map(store::decode).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listing(entries: &[(&str, FileKind, FileState)]) -> Vec<StoredFile> {
        let top = ("", FileKind::Directory, FileState::Written);
        let file = |(name, kind, state): &(&str, FileKind, FileState)| {
            let (path, kind, state) = (format!("/p/data{name}"), *kind, *state);
            let (size, mode, uid, gid) = (1, 0o755, 0, 0);
            StoredFile { path, kind, state, size, mode, uid, gid, pushed: None, is_pulled: false }
        };
        [top].iter().chain(entries).map(file).collect()
    }

    #[test]
    fn directory_with_a_file_that_a_container_changed_is_never_moved() {
        for (state, expected) in
            [(FileState::Pushed, true), (FileState::Written, false), (FileState::Deleted, false)]
        {
            assert_eq!(
                is_movable(&listing(&[("/.a", FileKind::File, state)])),
                expected,
                "{state:?}"
            );
        }
        assert!(is_movable(&listing(&[])) && !is_movable(&[]));
    }

    #[test]
    fn directory_with_only_hidden_files_counts_as_empty() {
        let check =
            |name| is_empty("/p/data", &listing(&[(name, FileKind::File, FileState::Pushed)]));
        assert!(check("/.gitkeep") && !check("/seed.sql"));
    }
}
