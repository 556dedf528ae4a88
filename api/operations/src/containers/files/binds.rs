//! Resolves the bind mounts of a new container against the pushed files.

use super::{check_level, store};
use crate::image_prefetch::ImagePrefetcher;
use crate::translate::volume::mounts::BindRequest;
use crate::{Context, OperationError, View};
use berth_model::files::{BindSource, FileCopy, StoreRequest, TIME_ZONE_FILES, TREE};
use berth_model::volume::Mount;
use berth_model::{ContainerSpec, VolumeId, VolumeMount};
use std::collections::{BTreeMap, BTreeSet};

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
        Mount::Copy(_) | Mount::Volume(_) | Mount::Own(_) | Mount::Device(_) => None,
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
    let reply = store::ask(cell, volume, StoreRequest::Resolve { paths }).await?;
    Ok(sources.into_iter().zip(store::decode::<Vec<BindSource>>(&reply)?).collect())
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
/// converts it to a live mount from the file server.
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
        let paths = pushed.iter().map(|(_, bind)| (bind.source.clone(), bind.create)).collect();
        let reply =
            store::ask(&context.image_prefetcher(), volume, StoreRequest::Resolve { paths })
                .await?;
        let mut sources = store::decode::<Vec<BindSource>>(&reply)?.into_iter();
        // The guest agent resolves symlinks in a bind source at each container start. Agents of
        // earlier releases resolve only relative symlinks, so store the resolved path until the
        // cell is upgraded.
        let follows_links = super::is_upgraded(&view.fleet);
        for (path, bind) in pushed {
            let source = match sources.next() {
                Some(BindSource::Found { path, .. }) if !follows_links => path,
                Some(BindSource::Found { .. }) => bind.source.clone(),
                Some(BindSource::NotPushed | BindSource::Missing) | None => {
                    return Err(not_pushed(&bind.source));
                }
            };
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
