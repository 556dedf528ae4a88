//! Datastore drains: block new placements, move the volumes, delta disks and images elsewhere, and
//! report the objects that stay.
//!
//! A destination chosen here is reachable from every host that reached the source, so no container
//! loses a candidate host. The handler does not wait for the moves and stores no state.

mod deltas;
pub(crate) mod dry_run;
mod images;

use super::adoption::find;
use super::jobs::movable;
use crate::api::{Api, newest};
use crate::call::Call;
use crate::errors::{Problem, ProblemKind};
use crate::operation::{Body, Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use crate::parameter::{Parameter, WRITE};
use crate::request::{WriteRequest, reading};
use crate::{lookup, show};
use actix_web::HttpResponse;
use berth_api_operations::access::RequiredAccess;
use berth_model::command::CommandBody;
use berth_model::protection::ProtectionCommand;
use berth_model::view::{DrainRequest, DrainView, DrainedVolumeView, bounds};
use berth_model::volume::StorePlace;
use berth_model::{
    Access, Bytes, Datastore, DatastoreId, EndpointId, JobState, Reservation, VmState, Volume,
    VolumeId, VolumePlace, VolumeState, VolumeWork,
};
use berth_scheduler::Fleet;
use berth_scheduler_core::image_copies::stranded_on;
use deltas::with_most_free_space;
use std::collections::{BTreeMap, BTreeSet};

/// The datastore path parameter. The datastore in its OpenAPI example is safe to drain, because no
/// other example uses that datastore.
const NAME: Parameter =
    Parameter::path("datastore", bounds::NAME, "Name or id of a datastore.", "spare");

const REMAINING: ResponseSpec = ResponseSpec {
    status: 200,
    summary: "The remaining objects, each with its destination or the reason it stays.",
    content: &[Content::Json(schema_of::<DrainView>)],
    etag: false,
};

pub const OPERATIONS: &[Operation] = &[
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/datastores/{datastore}/drain",
        id: "getDrain",
        needs: RequiredAccess::Cell(Access::Viewer),
        tag: "datastores",
        summary: "List the objects stored on a datastore.",
        parameters: &[&[NAME]],
        body: None,
        answers: &[REMAINING],
        problems: &[ProblemKind::Conflict],
        links: &[],
        handler: handler!(get),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/datastores/{datastore}/drain",
        id: "drainDatastore",
        needs: RequiredAccess::Cell(Access::Operator),
        tag: "datastores",
        summary: "Put a datastore into maintenance and start to move its contents elsewhere.",
        parameters: &[&[NAME], WRITE],
        body: Some(Body { schema: schema_of::<DrainRequest>, required: false, example: "{}" }),
        answers: &[REMAINING],
        problems: &[ProblemKind::Conflict, ProblemKind::Contradiction, ProblemKind::LowSpace],
        links: &[],
        handler: handler!(begin),
    },
];

async fn get(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let datastore = lookup::datastore(&reading.fleet, call.path("datastore"))?;
    let is_lost = !reading.fleet.hosts_at(datastore.id).any(|it| it.is_connected());
    let unknown = match unknown(&call.api, &reading.fleet, datastore).await {
        Err(_) if is_lost => vec!["volumes/".to_owned()],
        found => found?,
    };
    let readers = images::readers(&call.api, &newest(&call.api), datastore.id).await;
    let mut view = left(&newest(&call.api), datastore.id, &BTreeMap::new(), unknown);
    view.image_readers = images::states(&newest(&call.api), &readers);
    Ok(HttpResponse::Ok().json(&view))
}

async fn begin(call: Call) -> Result<HttpResponse, Problem> {
    let write = WriteRequest::read(&call);
    let request = call.body_or_default()?;
    let reading = reading(&call).await?;
    let (api, fleet) = (&call.api, &reading.fleet);
    let datastore = lookup::datastore(fleet, call.path("datastore"))?;
    let (from, to) = (datastore.id, target(fleet, datastore, request)?);
    // Before changing anything, search the datastore for volumes that the cell has no record of. If
    // no host can run that search, the drain fails, because it could not report which objects stay
    // on the datastore.
    let unknown = unknown(api, fleet, datastore).await?;
    let set_maintenance =
        CommandBody::SetDatastoreMaintenance { datastore: from, maintenance: true };
    write.submit(api, EndpointId::SYSTEM, "drain", set_maintenance).await?;
    let mut refused = BTreeMap::new();
    for id in to_move(&newest(api), from) {
        let (fleet, step) = (newest(api), format!("move {id}"));
        let volume = fleet.volume(id).filter(|_| !write.has_done(&fleet, &step));
        let Some(volume) = volume else { continue };
        let to = match destination(&fleet, volume, to) {
            Ok(to) => to,
            Err(reason) => {
                refused.insert(id, reason);
                continue;
            }
        };
        let start = CommandBody::StartVolumeJob { id, work: Box::new(VolumeWork::Move { to }) };
        match write.submit(api, volume.endpoint(), &step, start).await {
            Ok(_) => {}
            // A status of 429 or above reports a problem of the whole cell, so moving the remaining
            // volumes would fail too.
            Err(problem) if problem.kind.status() >= ProblemKind::TooMany.status() => {
                return Err(problem);
            }
            Err(problem) => {
                refused.insert(id, problem.detail);
            }
        }
    }
    images::copy(&call, from, to).await;
    let readers = images::readers(api, &newest(api), from).await;
    let stay = deltas::start_moves(&call, &write, (from, to), &readers).await?;
    for held in newest(api).reservations_at(from) {
        let step = format!("move {}", held.id);
        if let Ok(command) = reservation_move(&newest(api), held, (from, to))
            && let Err(problem) = write.submit(api, EndpointId::SYSTEM, &step, command).await
            && problem.kind.status() >= ProblemKind::TooMany.status()
        {
            return Err(problem);
        }
    }
    let mut view = left(&newest(api), from, &refused, unknown);
    view.image_readers = images::states(&newest(api), &readers);
    let disks = view.delta_disks.iter_mut().chain(&mut view.image_readers);
    for disk in disks.filter(|disk| disk.migration.is_none()) {
        disk.stays = stay.get(&disk.container_vm).cloned().or(disk.stays.take());
    }
    Ok(HttpResponse::Ok().json(view))
}

fn target(
    fleet: &Fleet,
    from: &Datastore,
    DrainRequest { to }: DrainRequest,
) -> Result<Option<DatastoreId>, Problem> {
    let to = to.map(|name| lookup::datastore(fleet, &name)).transpose()?.map(|to| to.id);
    if to == Some(from.id) {
        let detail = "to: must differ from the datastore that is being drained";
        return Err(Problem::new(ProblemKind::Contradiction, detail).at("to"));
    }
    Ok(to)
}

/// The reservation keeps its host.
fn reservation_move(
    fleet: &Fleet,
    held: &Reservation,
    (from, to): (DatastoreId, Option<DatastoreId>),
) -> Result<CommandBody, String> {
    let demand = &held.wish.demand;
    let extra = held.place.disks.iter().zip(&demand.disks).map(|(at, disk)| (*at, disk.size));
    let all = extra.chain(held.place.delta.map(|at| (at, demand.disk)));
    let size = all.filter(|(at, _)| *at == from).fold(Bytes::ZERO, |sum, (_, size)| sum + size);
    let (datastore, mut to) = (deltas::destination(fleet, (from, to), size)?, held.place.clone());
    to.delta
        .iter_mut()
        .chain(&mut to.disks)
        .filter(|id| **id == from)
        .for_each(|id| *id = datastore);
    Ok(CommandBody::Protection(Box::new(ProtectionCommand::MoveReservation { id: held.id, to })))
}

/// Returns the volumes on datastore `from` that the drain still has to move: all except volumes
/// that are already being moved or removed.
fn to_move(fleet: &Fleet, from: DatastoreId) -> Vec<VolumeId> {
    let here = fleet.volumes().filter(|volume| volume.datastore() == Some(from));
    let candidates = here.filter(|volume| {
        volume.state != VolumeState::Removing
            && !matches!(volume.work(), Some(VolumeWork::Move { .. }))
    });
    candidates.map(|volume| volume.id).collect()
}

/// Chooses the destination of a volume, or returns the reason why the volume must stay.
fn destination(
    fleet: &Fleet,
    volume: &Volume,
    requested: Option<DatastoreId>,
) -> Result<DatastoreId, String> {
    if let Some(reason) = snapshot_blocker(fleet, volume) {
        return Err(reason);
    }
    let lookup_datastore = |id: DatastoreId| fleet.datastore(id).ok_or("its datastore is unknown");
    let to = match (requested, volume.datastore()) {
        (Some(to), _) => lookup_datastore(to)?,
        (None, Some(from)) => {
            with_most_free_space(fleet, lookup_datastore(from)?, volume.charge())?
        }
        (None, None) => return Err("it is on NFS".to_owned()),
    };
    movable(fleet, volume, to).map(|()| to.id)
}

/// Returns a message if the volume's snapshots prevent its move to another datastore: below feature level 12,
/// snapshots can be moved only while no container has the disk open.
fn snapshot_blocker(fleet: &Fleet, volume: &Volume) -> Option<String> {
    if fleet.feature_level() >= berth_model::FeatureLevel::HOST_GROUPS {
        return None;
    }
    let holder = fleet.direct_users(volume.id).find(|vm| vm.state.holds_volumes())?;
    let names: Vec<&str> = volume.snapshots.iter().map(|one| one.name.as_str()).collect();
    (!names.is_empty()).then(|| {
        format!(
            "its snapshots {} can move only while no container uses it; stop {} and drain again",
            names.join(", "),
            holder.name
        )
    })
}

/// Lists all objects on the datastore, except objects that are being removed. `refused` holds the
/// reasons why volumes could not be moved.
fn left(
    fleet: &Fleet,
    datastore: DatastoreId,
    refused: &BTreeMap<VolumeId, String>,
    mut unknown: Vec<String>,
) -> DrainView {
    unknown.extend(fleet.reservations_at(datastore).map(|held| format!("placement/{}", held.id)));
    let qualified_name =
        |owner, name: &str| format!("{}/{name}", show::endpoint_name(fleet, owner));
    let volumes = fleet.volumes().filter(|volume| volume.state != VolumeState::Removing);
    let volumes = volumes.filter_map(|volume| {
        let (to, stays) = drain_state(fleet, volume, datastore)?;
        Some(DrainedVolumeView {
            volume: qualified_name(volume.endpoint(), &volume.name),
            to: to.map(|to| show::datastore_name(fleet, to)),
            stays: refused.get(&volume.id).cloned().or(stays).filter(|_| to.is_none()),
        })
    });
    let vms = fleet.containers().filter(|vm| {
        vm.datastore == Some(datastore) && !matches!(vm.state, VmState::Removing { .. })
    });
    let delta_disks: Vec<_> = vms.map(|vm| deltas::state(fleet, vm)).collect();
    let images = fleet.images_of(EndpointId::SYSTEM);
    let images = images
        .filter(|image| stranded_on(fleet, image, |id| *id == datastore).is_some())
        .map(|image| {
            let id = || format!("sha256:{}", image.id);
            image.references.first().cloned().unwrap_or_else(id)
        });
    DrainView {
        volumes: volumes.collect(),
        container_vms: delta_disks.iter().map(|disk| disk.container_vm.clone()).collect(),
        delta_disks,
        image_readers: Vec::new(),
        // Deduplicate: several endpoints may have the same image.
        images: images.collect::<BTreeSet<String>>().into_iter().collect(),
        unknown,
    }
}

/// For a volume with files on the datastore, returns the destination of its move or the reason why
/// the volume stays. Uses only the volume's record in the fleet.
fn drain_state(
    fleet: &Fleet,
    volume: &Volume,
    datastore: DatastoreId,
) -> Option<(Option<DatastoreId>, Option<String>)> {
    let is_here = volume.datastore() == Some(datastore);
    match volume.work() {
        Some(VolumeWork::Move { to }) if is_here => return Some((Some(*to), None)),
        // The volume has moved to another datastore, and its old files on the drained datastore are
        // being deleted.
        Some(VolumeWork::Clear { datastore: old, end: _ }) if *old == datastore => {
            return Some((volume.datastore(), None));
        }
        Some(_) | None => {}
    }
    let failed = volume.job.as_ref().and_then(|job| match (&job.work, &job.state) {
        (VolumeWork::Move { .. }, JobState::Failed { why }) => Some(why.clone()),
        (_, _) => None,
    });
    is_here.then(|| (None, failed.or_else(|| snapshot_blocker(fleet, volume))))
}

/// Finds the disks on the datastore that the cell has no record of: replaced disks, and volumes in
/// every folder that a volume store or a known volume uses there.
async fn unknown(api: &Api, fleet: &Fleet, datastore: &Datastore) -> Result<Vec<String>, Problem> {
    let mut unknown = Vec::new();
    for folder in folders(fleet, datastore) {
        let found = find(api, fleet, datastore, &folder).await.map_err(|reason| {
            let detail = format!("cannot search datastore {}: {reason}", datastore.name);
            Problem::new(ProblemKind::Conflict, detail)
        })?;
        // Compare with the newest fleet state, so that a volume created during the search is not
        // reported as unknown.
        let newest = newest(api);
        let is_known = |volume: &Volume| {
            let mut places = newest.volume(volume.id).into_iter().flat_map(Volume::charges);
            places.any(|(at, _)| at == datastore.id)
        };
        let unrecorded = found.iter().filter(|volume| !is_known(volume));
        unknown.extend(unrecorded.map(|volume| format!("volumes/{folder}/{}", volume.id)));
    }
    unknown.extend(crate::replaced_disks::folders(api, fleet, datastore).await);
    Ok(unknown)
}

fn folders(fleet: &Fleet, datastore: &Datastore) -> BTreeSet<String> {
    let stores = fleet.endpoints().flat_map(|endpoint| fleet.volume_stores(endpoint.id));
    let store_folders = stores.filter_map(|(_, store)| match &store.place {
        StorePlace::Datastore { datastore: at, folder } => (*at == datastore.id).then_some(folder),
        StorePlace::Class { class, folder } => {
            StorePlace::class_matches(class, &datastore.class).then_some(folder)
        }
        StorePlace::Nfs(_) => None,
    });
    let volume_folders = fleet.volumes().filter_map(|volume| match &volume.place {
        VolumePlace::Disk { datastore: at, folder } => (*at == datastore.id).then_some(folder),
        VolumePlace::Nfs { .. } => None,
    });
    store_folders.chain(volume_folders).cloned().collect()
}

#[cfg(test)]
mod tests;
