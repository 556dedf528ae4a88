//! Adoption of volumes that are on a datastore but unknown to the cell. A node finds them, and the
//! cell records them.
//!
//! An adopted volume keeps its id, its labels and the epoch of its last writer, so a start in
//! another cell that still knows the volume is detected. Adoption changes no file.

use crate::api::{Api, newest};
use crate::call::Call;
use crate::errors::{Problem, ProblemKind};
use crate::request::{WriteRequest, reading, write_response};
use crate::revision::revision;
use crate::{lookup, show};
use actix_web::HttpResponse;
use actix_web::http::StatusCode;
use berth_api_operations::streams::StreamError;
use berth_model::command::{CommandBody, NewVolume};
use berth_model::stream::{StreamRequest, VolumeStreamRequest};
use berth_model::view::{ListView, VolumeAdoption};
use berth_model::volume::StorePlace;
use berth_model::{Datastore, EndpointId, Host, HostState, Volume, VolumePlace};
use berth_scheduler::Fleet;

use serde::de::DeserializeOwned;

pub async fn adopt(call: Call) -> Result<HttpResponse, Problem> {
    let write = WriteRequest::read(&call);
    let VolumeAdoption { endpoint, store: label, volume: name_or_id } = call.body()?;
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let endpoint = lookup::endpoint(fleet, &endpoint)?;
    let store = lookup::volume_store(fleet, endpoint, &label)?;
    let api = &call.api;
    let mut found = search(api, fleet, &store.place).await?;
    let step = |volume: &Volume| format!("adopt {}", volume.id);
    // Drop the volumes that the cell already knows, unless an earlier attempt of this request
    // adopted them. Those volumes belong in the response, and adopting them again has no effect.
    found
        .retain(|volume| fleet.volume(volume.id).is_none() || write.has_done(fleet, &step(volume)));
    if let Some(name_or_id) = &name_or_id {
        found = select_by_name(found, name_or_id)?;
    }
    let mut adopted = Vec::new();
    for volume in found {
        let (id, name, step_name) = (volume.id, volume.name.clone(), step(&volume));
        // Check for name conflicts against the newest fleet state, because a volume adopted earlier
        // in this loop may have the same name.
        let new = record(&newest(api), endpoint.id, &label, volume);
        let create = CommandBody::CreateVolume(Box::new(new));
        write.submit(api, endpoint.id, &step_name, create).await.map_err(|problem| Problem {
            detail: format!("{id} (named `{name}`) was not adopted: {}", problem.detail),
            ..problem
        })?;
        adopted.push(id);
    }
    let fleet = newest(api);
    let volumes = adopted.into_iter().filter_map(|id| fleet.volume(id));
    let list = ListView {
        cell: show::cell_name(&fleet),
        revision: revision(&fleet, fleet.index()),
        items: volumes.map(|volume| show::volume(&fleet, volume)).collect(),
        next: None,
    };
    Ok(write_response(StatusCode::OK, &list.revision.0, &list))
}

/// Selects the volume with the given name or id. Fails if there is no match or several.
fn select_by_name(mut found: Vec<Volume>, name_or_id: &str) -> Result<Vec<Volume>, Problem> {
    found.retain(|volume| volume.name == name_or_id || volume.id.to_string() == name_or_id);
    let ids: Vec<String> = found.iter().map(|volume| volume.id.to_string()).collect();
    match ids.as_slice() {
        [_] => Ok(found),
        [] => {
            let detail = format!(
                "the store has no volume `{name_or_id}` that is unknown to the cell; look for it in \
                 `berth get volumes`, or in a store on another datastore"
            );
            Err(Problem::not_found(detail))
        }
        several => {
            let ids = several.join(", ");
            let detail =
                format!("several volumes in the store are named `{name_or_id}`; use an id: {ids}");
            Err(Problem::new(ProblemKind::Ambiguous, detail))
        }
    }
}

/// Builds this cell's record of a volume that was found on a datastore. The volume is never marked
/// anonymous, because the container whose removal would delete it does not exist in this cell.
fn record(fleet: &Fleet, owner: EndpointId, label: &str, found: Volume) -> NewVolume {
    let other = fleet.volume_named(owner, &found.name).filter(|other| other.id != found.id);
    NewVolume {
        id: found.id,
        name: if other.is_some() { format!("found-{}", found.id) } else { found.name },
        store: label.to_owned(),
        place: found.place,
        size: found.size,
        options: found.options,
        labels: found.meta.labels,
        anonymous: false,
        epoch: Some(found.epoch),
        snapshots: found.snapshots,
    }
}

/// Returns all volumes that nodes find in a volume store's folder, with the datastore ids in their
/// records replaced by this cell's ids.
async fn search(api: &Api, fleet: &Fleet, place: &StorePlace) -> Result<Vec<Volume>, Problem> {
    let (datastores, folder): (Vec<&Datastore>, _) = match place {
        StorePlace::Datastore { datastore, folder } => {
            (fleet.datastore(*datastore).into_iter().collect(), folder)
        }
        StorePlace::Class { class, folder } => (
            fleet
                .datastores()
                .filter(|datastore| StorePlace::class_matches(class, &datastore.class))
                .collect(),
            folder,
        ),
        StorePlace::Nfs(_) => {
            let detail = "the store is on NFS; use `docker volume create`, which reuses an \
                          existing directory of the same name with its contents";
            return Err(Problem::new(ProblemKind::NotSupported, detail));
        }
    };
    let mut all = Vec::new();
    for datastore in datastores {
        let failed = |reason: String| {
            let detail = format!("cannot search datastore {}: {reason}", datastore.name);
            Problem::new(ProblemKind::Conflict, detail)
        };
        let found = find(api, fleet, datastore, folder).await.map_err(failed)?;
        let local_place = VolumePlace::Disk { datastore: datastore.id, folder: folder.clone() };
        all.extend(found.into_iter().map(|volume| Volume { place: local_place.clone(), ..volume }));
    }
    Ok(all)
}

/// Asks a node for the volumes in one folder. The error is the reason why the search failed.
pub async fn find(
    api: &Api,
    fleet: &Fleet,
    datastore: &Datastore,
    folder: &str,
) -> Result<Vec<Volume>, String> {
    let host = fleet.hosts().find(|host| can_search(host, datastore));
    let host = host.ok_or("no connected host can reach it")?;
    let (datastore, folder) = (datastore.id, folder.to_owned());
    let request = StreamRequest::Volumes { datastore, folder, ask: VolumeStreamRequest::Find };
    ask(api, host, request).await.map_err(|error| error.to_string())
}

fn can_search(host: &Host, datastore: &Datastore) -> bool {
    is_connected(host)
        && host.facts.datastores.contains_key(&datastore.id)
        && host.facts.knows_volumes()
}

pub fn is_connected(host: &Host) -> bool {
    matches!(host.state, HostState::Connected { .. })
}

/// Sends `request` to a node, then reassembles and decodes the chunked response.
pub async fn ask<T: DeserializeOwned>(
    api: &Api,
    host: &Host,
    request: StreamRequest,
) -> Result<T, StreamError> {
    api.operations.streams.fetch(host, request).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_model::{
        Bytes, DatastoreId, Epoch, Meta, Timestamp, VolumeId, VolumeSnapshot, VolumeState,
    };
    use std::collections::BTreeMap;

    fn found_volume(number: u8, name: &str) -> Volume {
        let datastore = DatastoreId::from_bytes([1; 16]);
        Volume {
            id: VolumeId::from_bytes([number; 16]),
            name: name.to_owned(),
            store: "old".to_owned(),
            place: VolumePlace::Disk { datastore, folder: "main".to_owned() },
            size: Bytes::gib(1),
            options: BTreeMap::new(),
            anonymous: true,
            state: VolumeState::Planned,
            epoch: Epoch(7),
            snapshots: vec![VolumeSnapshot { name: "before".to_owned(), taken_at: Timestamp(2) }],
            backups: BTreeMap::new(),
            job: None,
            meta: Meta {
                endpoint: EndpointId::from_bytes([2; 16]),
                created: 1,
                modified: 1,
                created_at: Timestamp(1),
                labels: [("app".to_owned(), "db".to_owned())].into(),
            },
        }
    }

    #[test]
    fn ambiguous_volume_name_requires_id() {
        let candidates =
            || vec![found_volume(1, "data"), found_volume(2, "data"), found_volume(3, "logs")];
        assert_eq!(select_by_name(candidates(), "logs").unwrap(), [found_volume(3, "logs")]);
        let id = found_volume(2, "data").id.to_string();
        assert_eq!(select_by_name(candidates(), &id).unwrap(), [found_volume(2, "data")]);
        let ambiguous = select_by_name(candidates(), "data").unwrap_err();
        assert!(
            ambiguous.kind == ProblemKind::Ambiguous && ambiguous.detail.contains(&id),
            "{ambiguous}"
        );
        assert_eq!(select_by_name(candidates(), "cache").unwrap_err().kind, ProblemKind::NotFound);
    }

    #[test]
    fn adopted_volume_keeps_epoch_and_is_not_anonymous() {
        let owner = EndpointId::from_bytes([3; 16]);
        let new = record(&Fleet::default(), owner, "fast", found_volume(1, "data"));
        assert_eq!((new.name.as_str(), new.store.as_str()), ("data", "fast"));
        assert_eq!((new.epoch, new.anonymous), (Some(Epoch(7)), false));
        assert_eq!(new.labels, found_volume(1, "data").meta.labels);
        assert_eq!(new.snapshots, found_volume(1, "data").snapshots);
    }
}
