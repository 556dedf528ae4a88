//! Pushed files: an endpoint's uploaded files, which its containers can bind-mount.
//!
//! File contents are streamed to a guest agent, and never logged.

pub mod binds;
mod copies;
mod disks;
mod moving;
mod removal;
mod routing;
pub mod store;
mod watchers;

use super::download::Chunks;
use crate::volumes::create;
use crate::{Context, OperationError, View};
use berth_docker_notation::volume::VolumeRequest;
use berth_model::files::{
    CP_WHILE_STOPPED_LABEL, FILES_VOLUME, PushReport, StoreRequest, StoredFile,
};
use berth_model::shared_volume::SHARED_OPTION;
use berth_model::{CommandBody, FeatureLevel, HostState, Rejection, VolumeId};
use berth_scheduler::Fleet;
use bytes::Bytes;
pub use copies::needs_live_mounts;
pub use copies::prepare_start;
pub(crate) use disks::disk_name;
pub(super) use disks::provide as provide_disks;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
pub(crate) use moving::{check_movable, set_aside};
pub use moving::{contents, rename};
pub use removal::{check_empty, remove};
use routing::Stores;

/// Size of a newly created volume for pushed files, if the endpoint's disk quota allows. Containers
/// also write their own data to that volume through bind mounts.
const CAPACITY: berth_model::Bytes = berth_model::Bytes::gib(8);

/// Lists the files at or below `paths` as newline-delimited JSON. Returns `None` if no files have
/// been pushed.
pub async fn list(
    context: &Context,
    paths: Vec<String>,
    pushed_only: bool,
) -> Result<Option<Chunks>, OperationError> {
    let Some(volume) = volume(context, &context.view().await?).await? else { return Ok(None) };
    routing::list(context, stores(context, volume)?, paths, pushed_only).await.map(Some)
}

/// Returns the paths that users have named in their pushes to this volume.
pub async fn pushed_paths(
    context: &Context,
    volume: VolumeId,
) -> Result<Vec<String>, OperationError> {
    let request = StoreRequest::List { paths: Vec::new(), pushed_only: false };
    let lines = store::ask(&context.image_prefetcher(), volume, request).await?;
    let lines = lines.split(|byte| *byte == b'\n').filter(|it| !it.is_empty());
    lines.map(|it| store::decode(it).map(|it: StoredFile| it.path)).collect()
}

/// Returns a tar archive of `paths`.
pub async fn pull(context: &Context, paths: Vec<String>) -> Result<Chunks, OperationError> {
    let volume = existing(context, &context.view().await?).await?;
    routing::pack(context, &stores(context, volume)?, &paths).await
}

/// Stores the files of a push, refreshes the containers' copies of them, and notifies the file
/// watchers in live mounts.
pub async fn push(
    context: &Context,
    body: impl Stream<Item = Result<Bytes, OperationError>>,
) -> Result<PushReport, OperationError> {
    let view = context.view().await?;
    let stores = stores(context, ensure_volume(context, &view).await?)?;
    let (cell, mut body) = (context.image_prefetcher(), std::pin::pin!(body));
    let (plan, rest) = routing::read_plan(&mut body).await?;
    let directories = stores.directories();
    let plans = plan.split(&directories);
    if plans.values().filter(|plan| !plan.files.is_empty()).count() > 1 {
        return Err(OperationError::conflict(
            "the changed files are on several file disks; push again with the current release of \
             berth, or push one directory at a time",
        ));
    }
    let mut archive = Some(stream::iter([Ok(rest)]).chain(body));
    let mut total = PushReport::default();
    for (directory, plan) in plans {
        let (to, line) = (stores.at(directory), Bytes::from(routing::json_line(&plan)));
        let archive = stream::iter(archive.take_if(|_| !plan.files.is_empty())).flatten();
        let (stream, claim) = store::open(&cell, to.volume, StoreRequest::Push).await?;
        let reply = tokio::select! {
            reply = store::exchange(stream, stream::iter([Ok(line)]).chain(archive)) => reply,
            error = claim.revoked() => return Err(error),
        };
        // The guest agent knows a full volume only by the name of the main one.
        let reply = reply.map_err(|error| OperationError {
            message: error.message.replace(&format!(" {FILES_VOLUME}"), &format!(" {}", to.name)),
            ..error
        })?;
        let report: PushReport = store::decode(&reply)?;
        total.warnings.extend(watchers::notify(&cell, to.volume, &report.applied).await);
        total.add(report);
    }
    // Refresh containers' copies of both the pushed paths (`roots`) and the changed paths, because
    // a guest agent of an earlier release leaves `roots` empty.
    let paths = [&total.roots[..], &total.changed].concat();
    total.warnings.extend(copies::refresh(&cell, view.endpoint, &paths).await);
    // Read an archive without entries too, so that the client finishes its request.
    stream::iter(archive).flatten().try_for_each(|_| async { Ok(()) }).await?;
    Ok(total)
}

fn stores(context: &Context, files: VolumeId) -> Result<Stores, OperationError> {
    let fleet = context.newest();
    Ok(Stores::of(&fleet, fleet.volume(files).ok_or(Rejection::NoSuchVolume(files))?))
}

/// Whether the cell's feature level and all connected hosts support `docker cp` into the mounts of
/// a stopped container, and absolute symlinks in bind sources; see [`CP_WHILE_STOPPED_LABEL`].
pub fn is_upgraded(fleet: &Fleet) -> bool {
    let mut connected = fleet.hosts().filter(|it| matches!(it.state, HostState::Connected { .. }));
    fleet.feature_level() >= FeatureLevel::CP_WHILE_STOPPED
        && connected.all(|host| host.facts.labels.contains_key(CP_WHILE_STOPPED_LABEL))
}

/// Returns the volume of pushed files. A volume with that name that is not yet shared, as after a
/// restore into a new volume, is converted to a shared volume first.
async fn volume(context: &Context, view: &View) -> Result<Option<VolumeId>, OperationError> {
    let fleet = context.newest();
    let named = fleet.volume_named(view.endpoint, FILES_VOLUME);
    let Some(disk) = named.filter(|it| it.datastore().is_some()) else { return Ok(None) };
    if !disk.is_shared() {
        if check_level(view).is_err() {
            return Ok(None);
        }
        context.submit(view.endpoint, CommandBody::ShareVolume { id: disk.id }).await?;
    }
    Ok(Some(disk.id))
}

async fn existing(context: &Context, view: &View) -> Result<VolumeId, OperationError> {
    let volume = volume(context, view).await?;
    volume.ok_or_else(|| OperationError::not_found("no files have been pushed to this endpoint"))
}

pub fn check_level(view: &View) -> Result<(), OperationError> {
    let (needed, level) = (FeatureLevel::FILES_AND_PODS, view.fleet.feature_level());
    if level < needed { Err(Rejection::LevelTooLow { needed, level }.into()) } else { Ok(()) }
}

pub(crate) async fn ensure_volume(
    context: &Context,
    view: &View,
) -> Result<VolumeId, OperationError> {
    check_level(view)?;
    let manual_steps = format!(
        "create it in a store on a datastore with docker volume create --opt {SHARED_OPTION}=true \
         --opt VolumeStore=STORE {FILES_VOLUME}"
    );
    if view.fleet.volume_named(view.endpoint, FILES_VOLUME).is_none() {
        let request = VolumeRequest {
            name: Some(FILES_VOLUME.to_owned()),
            driver_opts: Some([(SHARED_OPTION.to_owned(), true.to_string())].into()),
            ..VolumeRequest::default()
        };
        let settings = request.validate()?;
        let mut large = settings.clone();
        let default = create::any_default_store(view)
            .and_then(|label| view.fleet.volume_store(view.endpoint, label));
        large.capacity = default.map(|store| store.capacity.max(CAPACITY));
        // Create the volume of pushed files with at least `CAPACITY` only if that leaves most of
        // the endpoint's disk quota for containers.
        let quota = view.fleet.endpoint(view.endpoint).and_then(|endpoint| endpoint.quota.disk);
        let fits = quota.is_none_or(|quota| quota.0 / 8 >= CAPACITY.0)
            && default.is_some_and(|store| store.quota.is_none());
        if !fits || create::standalone(context, view, large).await.is_err() {
            create::standalone(context, view, settings)
                .await
                .map_err(|error| error.prefixed(format!("cannot create volume {FILES_VOLUME}")))?;
        }
    }
    volume(context, view).await?.ok_or_else(|| {
        OperationError::conflict(format!(
            "volume {FILES_VOLUME} is on NFS, and cannot hold pushed files; remove it, and \
             {manual_steps}"
        ))
    })
}
