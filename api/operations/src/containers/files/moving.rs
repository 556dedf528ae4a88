//! Gives pushed files another path, with their file disks.
//!
//! Guarantees: no file is replaced or hidden, and a retry completes an interrupted move.

use super::routing::{Store, Stores};
use super::{disks, existing, removal, store, stores};
use crate::controllers::volume_schedules::name_at;
use crate::image_prefetch::ImagePrefetcher;
use crate::{Context, OperationError, View, clock};
use berth_model::files::{FileKind, StoreRequest, overlap};
use berth_model::recovery::KEEPS_DISKS_LABEL;
use berth_model::volume_data::{Contents, DataCommand, moved_path};
use berth_model::{FeatureLevel, Volume};
use berth_scheduler::Fleet;

pub async fn rename(context: &Context, from: &str, to: &str) -> Result<(), OperationError> {
    let (view, cell) = (context.view().await?, context.image_prefetcher());
    check_movable(&view.fleet)?;
    if overlap(from, to) {
        return Err(OperationError::bad(
            "one path contains the other; move the files to a third path first",
        ));
    }
    let stores = stores(context, existing(context, &view).await?)?;
    let paths = [from.to_owned(), to.to_owned()];
    for (store, _) in stores.split(&paths) {
        removal::check_unmounted(&cell, &view, &store, &paths).await?;
    }
    let (outer, moved) = (stores.enclosing(from), Vec::from_iter(stores.within(from)));
    let is_disk = stores.owner(from) != outer;
    let is_present = !is_disk && !disks::list(&cell, outer, from).await?.is_empty();
    if !is_present
        && moved.is_empty()
        && !contents(&view).uses.iter().any(|it| it.0.is_within(from))
    {
        return Err(OperationError::not_found(format!("{from} has not been pushed")));
    }
    if is_present && outer != stores.enclosing(to) {
        return Err(OperationError::conflict(format!(
            "{from} and {to} are on different disks; pull the files, and push them from the new path"
        )));
    }
    let mut is_taken =
        stores.within(to).next().is_some() || is_present && has_files(&cell, outer, to).await?;
    for (directory, disk) in &moved {
        let new = moved_path(directory, from, to);
        is_taken |= has_files(&cell, stores.owner(&new), &new).await?;
        // A mount records the disk's directory in the disk.
        store::ask(&cell, disk.volume, StoreRequest::List { paths: Vec::new(), pushed_only: true })
            .await?;
    }
    if is_taken {
        return Err(OperationError::conflict(format!(
            "the endpoint has files at {to}; move them away with `berth files mv` first"
        )));
    }
    crate::volumes::await_idle_servers(
        context,
        &Vec::from_iter(moved.iter().map(|it| it.1.volume)),
    )
    .await;
    if outer == stores.enclosing(to) {
        move_in(&cell, outer, from, to).await?;
    }
    let command = DataCommand::MovePath { from: from.to_owned(), to: to.to_owned() };
    let committed = context.submit(view.endpoint, command.into()).await;
    committed.map_err(|error| {
        OperationError::from(error).prefixed("the move is incomplete, so repeat it")
    })?;
    // The next mount would move the files, but an inspection VM may still have the disk mounted.
    for (directory, disk) in moved {
        move_in(&cell, disk, directory, &moved_path(directory, from, to)).await?;
    }
    Ok(())
}

/// Renames the files that the restored file disk `disk` hides, and returns a note for the user.
pub(crate) async fn set_aside(cell: &ImagePrefetcher<'_>, disk: &Volume) -> Option<String> {
    let (fleet, directory) = (cell.scheduler.watch().borrow().clone(), disk.file_disk_directory()?);
    let to = name_at(&format!("{directory}.replaced"), clock::now());
    let stores = Stores::of(&fleet, fleet.files_volume(disk.endpoint())?);
    let (outer, since) = (stores.enclosing(directory), disk.job.as_ref().map(|it| it.since));
    let is_restored_too = |it: &Volume| it.job.as_ref().map(|it| it.since) == since;
    let is_reachable = |it: &Volume| {
        it.datastore().is_some_and(|id| fleet.hosts_at(id).any(|it| it.is_connected()))
    };
    fleet
        .volume(outer.volume)
        .filter(|it| it.holds_data() && is_reachable(it) && !is_restored_too(it))?;
    let moved = match has_files(cell, outer, directory).await {
        Ok(false) => return None,
        Ok(true) => move_in(cell, outer, directory, &to).await,
        Err(error) => Err(error),
    };
    Some(match moved {
        Ok(()) => {
            format!("the previous files of {directory} stay at {to} until you run `berth files rm`")
        }
        Err(error) => format!(
            "any previous files of {directory} stay hidden in volume {}: {error}",
            outer.name
        ),
    })
}

/// Returns the uses and the restored paths of all pushed files.
pub fn contents(view: &View) -> Contents {
    let (fleet, mut all) = (&view.fleet, Contents::default());
    for volume in
        fleet.file_disks(view.endpoint).into_values().chain(fleet.files_volume(view.endpoint))
    {
        let Contents { uses, restored } = fleet.contents(volume);
        all.uses.extend(uses);
        all.restored.extend(restored);
    }
    all.uses.sort_by_key(|(_, time)| *time);
    all
}

/// The guests of an earlier release would find a moved directory empty.
pub(crate) fn check_movable(fleet: &Fleet) -> Result<(), OperationError> {
    let mut connected = fleet.hosts().filter(|it| it.is_connected());
    match fleet.feature_level() >= FeatureLevel::SAFEGUARDS
        && connected.all(|it| it.facts.labels.contains_key(KEEPS_DISKS_LABEL))
    {
        true => Ok(()),
        false => Err(OperationError::conflict(
            "a directory can be moved or restored by its path once all hosts are upgraded",
        )),
    }
}

async fn has_files(
    cell: &ImagePrefetcher<'_>,
    store: &Store,
    path: &str,
) -> Result<bool, OperationError> {
    Ok(disks::list(cell, store, path).await?.iter().any(|it| it.kind != FileKind::Directory))
}

async fn move_in(
    cell: &ImagePrefetcher<'_>,
    store: &Store,
    from: &str,
    to: &str,
) -> Result<(), OperationError> {
    let request = StoreRequest::Move { from: from.to_owned(), to: to.to_owned() };
    store::change(cell, store.volume, request, bytes::Bytes::new()).await
}
