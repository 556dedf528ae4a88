//! `docker volume create`, and the volumes that are created for a container.
//!
//! Guarantees: an existing volume of the same name is reused, even if it was created concurrently.
//! Different options are a conflict. Only the label `berth.capacity` changes an existing volume, by
//! growing it.

use super::{place, show};
use crate::docker::answer::{self, Answer};
use crate::docker::call::{Call, View};
use crate::docker::error::DockerError;
use crate::translate::fields;
use crate::translate::volume::{ANONYMOUS, CAPACITY_LABEL, VolumeRequest, VolumeSettings};
use berth_model::command::{CommandBody, NewVolume};
use berth_model::volume::StorePlace;
use berth_model::{
    Bytes, Demand, EndpointId, FeatureLevel, Rejection, Volume, VolumeId, VolumePlace, VolumeStore,
};
use berth_scheduler::SubmitError;
use hyper::StatusCode;
use rand::Rng as _;
use serde_json::{Map, Value};
use std::collections::BTreeMap;

/// Longest body.
const BODY_MAX: usize = 64 << 10;

/// A volume that has yet to be created.
pub struct PlannedVolume {
    pub id: VolumeId,
    pub name: String,
    pub store: VolumeStore,
    pub size: Bytes,
    /// Removed with the container that it is for.
    pub own: bool,
    pub wish: VolumeSettings,
}

pub async fn create(mut call: Call) -> Result<Answer, DockerError> {
    let body = call.body(BODY_MAX).await?;
    let body: Map<String, Value> = serde_json::from_slice(&body)
        .map_err(|error| DockerError::bad(format!("invalid JSON: {error}")))?;
    let checked = fields::check_volume_create(Value::Object(body))?;
    let wish = VolumeRequest::read(checked)?.wish()?;
    let view = call.view().await?;
    let id = match find(&view, &wish)? {
        Some(volume) => reuse(&call, volume, &wish).await?,
        None => {
            let new = PlannedVolume::plan(&view, wish, false)?;
            let place = place_standalone(&call, &view, &new)?;
            new.make(&call, view.endpoint, place).await?
        }
    };
    let fleet = call.newest();
    let volume = fleet.volume(id).ok_or_else(|| {
        DockerError::conflict("the volume was removed while it was being created")
    })?;
    Ok(answer::json(StatusCode::CREATED, &show::summary(&fleet, volume)))
}

/// One that is there, as large as the label says. Apply refuses what is smaller, or beyond a quota.
pub async fn reuse(
    call: &Call,
    volume: &Volume,
    wish: &VolumeSettings,
) -> Result<VolumeId, DockerError> {
    let id = volume.id;
    if let Some(size) = wish.resizes(volume) {
        call.submit(volume.endpoint(), CommandBody::ResizeVolume { id, size }).await?;
    }
    Ok(id)
}

/// Where it goes that is for no container yet.
fn place_standalone(
    call: &Call,
    view: &View,
    new: &PlannedVolume,
) -> Result<VolumePlace, DockerError> {
    let (demand, labels) = (Demand::default(), BTreeMap::new());
    let wanted = [(new.name.as_str(), &new.store, new.size)];
    let scheduler = &call.docker.scheduler;
    place::choose(scheduler, &view.fleet, view.endpoint, &demand, &labels, &[], &wanted)
        .map(|mut places| places.remove(0))
        .map_err(|explanation| DockerError::no_room("hold the volume", &explanation, ""))
}

/// The volume that a client names, if it is there.
pub fn find<'a>(view: &'a View, wish: &VolumeSettings) -> Result<Option<&'a Volume>, DockerError> {
    let named = wish.name.as_ref();
    let found = named.and_then(|name| view.fleet.volume_named(view.endpoint, name));
    match found {
        Some(volume) if wish.contradicts(volume) => {
            let wants_more = wish.capacity.is_some_and(|size| size > volume.size);
            let instead = match volume.datastore() {
                Some(_) if wants_more => format!("grow it with the label {CAPACITY_LABEL}"),
                Some(_) | None => "choose another name".to_owned(),
            };
            Err(DockerError::conflict(format!(
                "volume {} already exists with different options; leave them out to use it, or \
                 {instead}",
                volume.name
            )))
        }
        found => Ok(found),
    }
}

impl PlannedVolume {
    /// `own`: it is for a container, and goes with it if nobody named it.
    pub fn plan(
        view: &View,
        wish: VolumeSettings,
        own: bool,
    ) -> Result<PlannedVolume, DockerError> {
        let store = store(view, wish.store())?.clone();
        let size = match (&store.place, wish.capacity) {
            (StorePlace::Nfs(_), None) => Bytes::ZERO,
            (StorePlace::Nfs(_), Some(_)) => {
                return Err(DockerError::bad(format!(
                    "volume store {} is on NFS, where volumes have no Capacity; leave it out",
                    wish.store()
                )));
            }
            (StorePlace::Datastore { .. } | StorePlace::Class { .. }, size) => {
                size.unwrap_or(store.capacity)
            }
        };
        let own = own && wish.name.is_none();
        let id = VolumeId::random(&mut rand::rng());
        let name = wish.name.clone().unwrap_or_else(anonymous_name);
        Ok(PlannedVolume { id, name, store, size, own, wish })
    }

    /// Commits the volume. If a concurrent request created one with the same name, that one is
    /// used.
    pub async fn make(
        self,
        call: &Call,
        endpoint: EndpointId,
        place: VolumePlace,
    ) -> Result<VolumeId, DockerError> {
        let PlannedVolume { id, name, size, own, wish, .. } = self;
        let mut labels = wish.labels.clone();
        if wish.name.is_none() {
            labels.insert(ANONYMOUS.to_owned(), String::new());
        }
        let new = NewVolume {
            id,
            name,
            store: wish.store().to_owned(),
            place,
            size,
            options: wish.options.clone(),
            labels,
            anonymous: own,
            epoch: None,
            snapshots: Vec::new(),
        };
        match call.submit(endpoint, CommandBody::CreateVolume(Box::new(new))).await {
            Ok(_) => Ok(id),
            Err(taken @ SubmitError::Rejected(Rejection::NameTaken { .. })) => {
                let view = call.view().await?;
                reuse(call, find(&view, &wish)?.ok_or(taken)?, &wish).await
            }
            Err(error) => Err(error.into()),
        }
    }
}

fn store<'a>(view: &'a View, label: &str) -> Result<&'a VolumeStore, DockerError> {
    let level = view.fleet.feature_level();
    if level < FeatureLevel::VOLUMES {
        return Err(Rejection::LevelTooLow { needed: FeatureLevel::VOLUMES, level }.into());
    }
    view.fleet.volume_store(view.endpoint, label).ok_or_else(|| {
        let endpoint = view.fleet.endpoint(view.endpoint).map_or("", |found| found.name.as_str());
        DockerError::bad(format!(
            "endpoint {endpoint} has no volume store {label}; set one with berth volume-store set {label} \
             --endpoint {endpoint} --datastore NAME"
        ))
    })
}

/// What the engine calls a volume by that has no name: 64 hex digits.
fn anonymous_name() -> String {
    let bytes: [u8; 32] = rand::rng().random();
    bytes.map(|byte| format!("{byte:02x}")).concat()
}
