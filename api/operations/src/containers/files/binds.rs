//! Resolves the bind mounts of a new container against the pushed files.

use super::routing::Stores;
use super::{check_level, disks, store};
use crate::image_prefetch::ImagePrefetcher;
use crate::{Context, OperationError, View};
use berth_docker_notation::volume::bind::BoundDirectory;
use berth_docker_notation::volume::mounts::{BindRequest, VolumeMountRequest, clean};
use berth_model::files::{BindSource, FileCopy, StoreRequest, TIME_ZONE_FILES, TREE};
use berth_model::volume::Mount;
use berth_model::{ContainerSpec, VolumeId, VolumeMount};
use std::collections::{BTreeMap, BTreeSet};

pub use crate::volumes::owners::alias_users;

/// A container's mount of a pushed path.
pub struct Bind {
    pub source: String,
    pub writes: bool,
}

/// Returns a container's bind mounts of pushed files, both read-only copies and live mounts.
/// `volume` holds the pushed files.
pub fn of(spec: &ContainerSpec, volume: Option<VolumeId>) -> Vec<Bind> {
    let binds = spec.mounts().filter_map(|mount| match mount {
        Mount::Copy(copy) if !copy.is_time_zone() => {
            Some(Bind { source: copy.source, writes: false })
        }
        Mount::Volume(mount) if Some(mount.volume) == volume => {
            let is_whole = mount.subpath.is_empty() || mount.subpath == TREE;
            let source = mount.pushed_path().or(is_whole.then_some("/"))?.to_owned();
            Some(Bind { source, writes: !mount.read_only })
        }
        Mount::Copy(_)
        | Mount::Volume(_)
        | Mount::Own(_)
        | Mount::Unknown(_)
        | Mount::Device(_)
        | Mount::Secret(_)
        | Mount::Socket(_) => None,
    });
    binds.collect()
}

/// Resolves the symlinks in each bind source path, within the volume of pushed files. The result
/// can become stale, because containers and pushes can change symlinks at any time.
pub async fn follow(
    cell: &ImagePrefetcher<'_>,
    volume: VolumeId,
    sources: BTreeSet<String>,
) -> Result<BTreeMap<String, BindSource>, OperationError> {
    if sources.is_empty() {
        return Ok(BTreeMap::new());
    }
    let paths = sources.iter().map(|source| (source.clone(), false)).collect();
    Ok(sources.into_iter().zip(ask(cell, volume, paths).await?).collect())
}

/// Yields the source path and its symlink-resolved target, if any.
pub fn names<'a>(
    found: &'a BTreeMap<String, BindSource>,
    source: &'a String,
) -> impl Iterator<Item = &'a String> {
    let target = found.get(source).and_then(|found| match found {
        BindSource::Found { path, .. } => Some(path),
        BindSource::NotPushed | BindSource::Missing => None,
    });
    std::iter::once(source).chain(target)
}

/// Converts a new container's bind requests into mounts of pushed files, keyed by path in the
/// container. A read-only mount is served from a copy on the delta disk, unless a later start
/// converts it to a live mount from the file server. The fleet points the mounts at file disks.
pub async fn resolve(
    context: &Context,
    view: &View,
    binds: &BTreeMap<String, BindRequest>,
) -> Result<BTreeMap<String, Mount>, OperationError> {
    let copy = |path: &String, source| {
        (path.clone(), Mount::Copy(FileCopy { source, path: path.clone() }))
    };
    let (zones, pushed): (Vec<_>, Vec<_>) =
        binds.iter().partition(|(_, bind)| TIME_ZONE_FILES.contains(&bind.source.as_str()));
    let mut mounts: BTreeMap<_, _> =
        zones.into_iter().map(|(path, bind)| copy(path, bind.source.clone())).collect();
    if let Some((_, first)) = pushed.first() {
        let volume =
            super::volume(context, view).await?.ok_or_else(|| not_pushed(&first.source))?;
        let (cell, stores) = (context.image_prefetcher(), super::stores(context, volume)?);
        let requests = pushed.iter().map(|(_, bind)| (bind.source.clone(), bind.create)).collect();
        let mut sources = look_up(&cell, &stores, requests).await?.into_iter();
        // The guest agent resolves symlinks in a bind source at each container start. Agents of
        // earlier releases resolve only relative symlinks, so store the resolved path until the
        // cell is upgraded.
        let follows_links = super::is_upgraded(&view.fleet);
        for (path, bind) in pushed {
            let Some(BindSource::Found { path: target, .. }) = sources.next() else {
                return Err(not_pushed(&bind.source));
            };
            // A guest agent cannot follow a link to another volume.
            let leaves_store = stores.owner(&target) != stores.owner(&bind.source);
            if leaves_store {
                let found = look_up(&cell, &stores, vec![(target.clone(), bind.create)]).await?;
                if !matches!(found[..], [BindSource::Found { .. }]) {
                    return Err(not_pushed(&bind.source));
                }
            }
            let inner: Vec<_> = stores.within(&target).filter(|(it, _)| *it != target).collect();
            for (directory, _) in &inner {
                create_mount_point(&cell, &stores, directory).await?;
                look_up(&cell, &stores, vec![((*directory).to_owned(), true)]).await?;
            }
            let keeps_links = follows_links && !leaves_store && inner.is_empty();
            let source = if keeps_links { bind.source.clone() } else { target.clone() };
            mounts.extend([match bind.read_only {
                true => copy(path, source),
                false => {
                    let mount = VolumeMount::of_pushed(volume, &source, path.clone(), false);
                    (path.clone(), Mount::Volume(mount))
                }
            }]);
        }
    }
    if !mounts.is_empty() {
        check_level(view)?;
    }
    Ok(mounts)
}

/// Converts the mount of a volume with the option `o=bind` into a live mount of its directory.
pub async fn resolve_alias(
    context: &Context,
    view: &View,
    path: &str,
    directory: BoundDirectory,
    request: &VolumeMountRequest,
) -> Result<VolumeMount, OperationError> {
    let source = clean(&format!("{}/{}", directory.source, request.subpath));
    let bind = BindRequest { source: source.clone(), read_only: false, create: false };
    let resolved = resolve(context, view, &[(path.to_owned(), bind)].into()).await?.remove(path);
    let Some(Mount::Volume(mount)) = resolved else { return Err(not_pushed(&source)) };
    let (read_only, alias) =
        (request.read_only || directory.read_only, request.volume.name.clone());
    Ok(VolumeMount { read_only, copy: request.copy, alias, ..mount })
}

/// Looks up each bind source in its store. A missing source that is paired with `true` is created.
async fn look_up(
    cell: &ImagePrefetcher<'_>,
    stores: &Stores,
    requests: Vec<(String, bool)>,
) -> Result<Vec<BindSource>, OperationError> {
    let mut found = vec![BindSource::NotPushed; requests.len()];
    let mut by_store: BTreeMap<Option<&str>, Vec<usize>> = BTreeMap::new();
    for (index, (source, _)) in requests.iter().enumerate() {
        by_store.entry(stores.owner(source).directory.as_deref()).or_default().push(index);
    }
    for (directory, indexes) in by_store {
        let from = stores.at(directory);
        let paths: Vec<_> = indexes.iter().map(|index| requests[*index].clone()).collect();
        let mut sources = ask(cell, from.volume, paths.clone()).await?;
        if let Some(directory) = directory.filter(|_| sources.contains(&BindSource::NotPushed)) {
            create_mount_point(cell, stores, directory).await?;
            disks::ensure_filled(cell, from, stores.enclosing(directory)).await?;
            sources = ask(cell, from.volume, paths).await?;
        }
        indexes.into_iter().zip(sources).for_each(|(index, source)| found[index] = source);
    }
    Ok(found)
}

async fn create_mount_point(
    cell: &ImagePrefetcher<'_>,
    stores: &Stores,
    directory: &str,
) -> Result<(), OperationError> {
    ask(cell, stores.enclosing(directory).volume, vec![(directory.to_owned(), true)])
        .await
        .map(drop)
}

async fn ask(
    cell: &ImagePrefetcher<'_>,
    volume: VolumeId,
    paths: Vec<(String, bool)>,
) -> Result<Vec<BindSource>, OperationError> {
    store::decode(&store::ask(cell, volume, StoreRequest::Resolve { paths }).await?)
}

/// Returns the error for a bind source that was not pushed. The message begins with Docker Engine's
/// text, which clients match.
pub fn not_pushed(source: &str) -> OperationError {
    let is_plain = source.chars().all(|it| it.is_ascii_alphanumeric() || "/._-+".contains(it));
    let quoted = match is_plain {
        true => source.to_owned(),
        false => format!("'{}'", source.replace('\'', r"'\''")),
    };
    OperationError::bad(format!(
        "bind source path does not exist: {source}: a container VM cannot mount files of a host; \
         upload them with `berth files push {quoted}`, or use `berth compose`"
    ))
}
