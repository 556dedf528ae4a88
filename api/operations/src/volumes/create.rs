//! Creates volumes, on their own or for a container.
//!
//! Guarantees: an existing volume of the same name is reused, even if it was created concurrently.
//! Different options are a conflict. Only the label `berth.capacity` and the option `Shared` change an
//! existing volume.

use super::place;
use crate::cluster;
use crate::{Context, OperationError, View};
use berth_docker_notation::volume::{ANONYMOUS, CAPACITY_LABEL, VolumeSettings, bind};
use berth_model::command::{CommandBody, NewVolume};
use berth_model::shared_volume::has_shared_option;
use berth_model::volume::{DEFAULT_STORE, SIZE_MIN, StorePlace};
use berth_model::{
    Bytes, ClusterId, Demand, EndpointId, FeatureLevel, Rejection, Volume, VolumeId, VolumePlace,
    VolumeStore,
};
use berth_scheduler::SubmitError;

use std::collections::BTreeMap;

/// A volume that has yet to be created.
pub struct PlannedVolume {
    pub id: VolumeId,
    pub name: String,
    /// The name of the volume store (the configured location for new volumes) that the `store`
    /// field holds.
    pub label: String,
    pub store: VolumeStore,
    /// The cluster named by the volume's `berth.cluster` label.
    pub cluster: Option<ClusterId>,
    pub size: Bytes,
    /// Whether the volume is anonymous and is removed with its container.
    pub own: bool,
    pub settings: VolumeSettings,
}

/// Creates a volume that does not belong to a container yet.
pub async fn standalone(
    context: &Context,
    view: &View,
    settings: VolumeSettings,
) -> Result<VolumeId, OperationError> {
    standalone_for(context, view, settings, None).await
}

/// Like [`standalone`], for a request that creates several named volumes, each with its own `purpose`.
pub async fn standalone_for(
    context: &Context,
    view: &View,
    settings: VolumeSettings,
    purpose: Option<&str>,
) -> Result<VolumeId, OperationError> {
    let purpose = purpose.map(|it| format!("for {it}"));
    let mut new = PlannedVolume::plan(context, view, settings, purpose.as_deref())?;
    let place = place_standalone(context, view, &mut new)?;
    new.commit(context, view.endpoint, place).await
}

/// Like [`standalone`], but fails if the name is taken by a volume that this request did not create.
pub async fn exclusive(
    context: &Context,
    view: &View,
    settings: VolumeSettings,
) -> Result<VolumeId, OperationError> {
    if let Some(earlier) = view.fleet.volume(new_id(context, None)) {
        return match settings.name.as_ref() == Some(&earlier.name) && !settings.contradicts(earlier)
        {
            true => Ok(earlier.id),
            false => Err(Rejection::KeyReused.into()),
        };
    }
    let mut new = PlannedVolume::plan(context, view, settings, None)?;
    let place = place_standalone(context, view, &mut new)?;
    context.submit_step(view.endpoint, "create volume", None, new.command(place)).await?;
    Ok(new.id)
}

/// Reuses an existing volume, sharing or resizing it as requested. The fleet refuses a smaller
/// size, or a size that exceeds a quota.
pub async fn reuse(
    context: &Context,
    volume: &Volume,
    settings: &VolumeSettings,
) -> Result<VolumeId, OperationError> {
    let id = volume.id;
    if has_shared_option(&settings.options) && !volume.is_shared() {
        context.submit(volume.endpoint(), CommandBody::ShareVolume { id }).await?;
    }
    if let Some(size) = settings.resizes(volume) {
        context.submit(volume.endpoint(), CommandBody::ResizeVolume { id, size }).await?;
    }
    Ok(id)
}

/// Chooses the location of a volume that does not belong to a container yet.
pub(crate) fn place_standalone(
    context: &Context,
    view: &View,
    new: &mut PlannedVolume,
) -> Result<VolumePlace, OperationError> {
    // Ignore the endpoint's default cluster if the client named a volume store that this cluster
    // cannot reach.
    let default = cluster::default_of(&view.fleet, view.endpoint);
    let default = default.filter(|id| {
        new.settings.store() == DEFAULT_STORE || place::serves(&view.fleet, &new.store, *id)
    });
    let mut demand = Demand { cluster: new.cluster.or(default), ..Demand::default() };
    let labels = BTreeMap::new();
    let scheduler = &context.operations.scheduler;
    place::choose_stores(scheduler, view, &mut demand, &labels, &[], std::slice::from_mut(new))?;
    let disks = [(new.name.as_str(), &new.store, new.size)];

    place::choose(scheduler, &view.fleet, view.endpoint, &demand, &labels, &[], &disks)
        .map(|mut places| places.remove(0))
        .map_err(|explanation| OperationError::no_room("hold the volume", &explanation, ""))
}

/// Returns the existing volume that the client names, if any. Fails if that volume has conflicting
/// options.
pub fn find<'a>(
    view: &'a View,
    settings: &VolumeSettings,
) -> Result<Option<&'a Volume>, OperationError> {
    let named = settings.name.as_ref();
    let found = named.and_then(|name| view.fleet.volume_named(view.endpoint, name));
    match found {
        Some(volume) if settings.contradicts(volume) => {
            let wants_more = settings.capacity.is_some_and(|size| size > volume.size);
            let advice = match volume.datastore() {
                Some(_) if wants_more => format!("grow it with the label {CAPACITY_LABEL}"),
                Some(_) | None => "choose another name".to_owned(),
            };
            Err(OperationError::conflict(format!(
                "volume {} already exists with different options; leave them out to use it, or \
                 {advice}",
                volume.name
            )))
        }
        found => Ok(found),
    }
}

impl PlannedVolume {
    /// Plans a new volume. `mount_point` is set if the volume is created for a container. It is
    /// then removed with that container if unnamed.
    pub fn plan(
        context: &Context,
        view: &View,
        settings: VolumeSettings,
        mount_point: Option<&str>,
    ) -> Result<PlannedVolume, OperationError> {
        let (needed, level) = (FeatureLevel::FILE_DISKS, view.fleet.feature_level());
        if level < needed && bind::of(&settings.options).is_some() {
            return Err(Rejection::LevelTooLow { needed, level }.into());
        }
        let cluster = cluster::of_labels(&view.fleet, view.endpoint, &settings.labels)?;
        // If the client named no volume store, use any default store for now. The final store is
        // chosen once the volume's cluster is known.
        let label = match settings.store() {
            DEFAULT_STORE => any_default_store(view).unwrap_or(DEFAULT_STORE),
            label => label,
        };
        let (label, store) = (label.to_owned(), store(view, label)?.clone());
        let size = size_in(&label, &store, &settings)?;
        let for_container = mount_point.is_some() && settings.name.is_none();
        let id = new_id(context, mount_point);
        let name = settings.name.clone().unwrap_or_else(|| anonymous_name(context, id));
        Ok(PlannedVolume { id, name, label, store, cluster, size, own: for_container, settings })
    }

    /// Whether the volume's store depends on its cluster: the volume uses the default store, and
    /// the endpoint has per-cluster default stores.
    pub fn needs_cluster(&self, view: &View) -> bool {
        let is_of_cluster = |label| label != DEFAULT_STORE && view.fleet.is_default_store(label);
        self.settings.store() == DEFAULT_STORE
            && view.fleet.volume_stores(view.endpoint).any(|(label, _)| is_of_cluster(label))
    }

    /// Selects the volume's store for `cluster`. Fails if the cluster's hosts cannot reach that
    /// store.
    pub fn use_cluster(&mut self, view: &View, cluster: ClusterId) -> Result<(), OperationError> {
        let fleet = &view.fleet;
        let Some(cluster) = fleet.cluster(cluster) else { return Ok(()) };
        let is_default = self.settings.store() == DEFAULT_STORE;
        let found = match is_default {
            true => fleet.default_volume_store(view.endpoint, cluster),
            false => Some((self.label.clone(), &self.store)),
        };
        let Some((label, store)) =
            found.filter(|(_, store)| place::serves(fleet, store, cluster.id))
        else {
            let (name, store) = (&cluster.name, self.settings.store());
            let advice = match is_default {
                true => format!(
                    "an admin can add one with berth volume-store set default --cluster {name}"
                ),
                false => "choose another store or cluster".to_owned(),
            };
            return Err(OperationError::bad(format!(
                "volume store {store} is not available in cluster {name}; {advice}"
            )));
        };
        (self.size, self.store, self.label) =
            (size_in(&label, store, &self.settings)?, store.clone(), label);
        Ok(())
    }

    /// Commits the creation of the volume. If a concurrent request created a volume with the same
    /// name, reuses that volume.
    pub async fn commit(
        self,
        context: &Context,
        endpoint: EndpointId,
        place: VolumePlace,
    ) -> Result<VolumeId, OperationError> {
        let settings = &self.settings;
        match context.submit(endpoint, self.command(place)).await {
            Ok(_) => Ok(self.id),
            Err(taken @ SubmitError::Rejected(Rejection::NameTaken { .. })) => {
                let view = context.view().await?;
                reuse(context, find(&view, settings)?.ok_or(taken)?, settings).await
            }
            Err(error) => Err(error.into()),
        }
    }

    pub(crate) fn command(&self, place: VolumePlace) -> CommandBody {
        let settings = &self.settings;
        let mut labels = settings.labels.clone();
        if settings.name.is_none() {
            labels.insert(ANONYMOUS.to_owned(), String::new());
        }
        let mut options = settings.options.clone();
        if let Some(mut creation) = settings.creation.clone() {
            creation.labels.extend(labels.clone());
            creation.store_in(&mut options);
        }
        let new = NewVolume {
            id: self.id,
            name: self.name.clone(),
            store: self.label.clone(),
            place,
            size: self.size,
            options,
            labels,
            anonymous: self.own,
            epoch: None,
            snapshots: Vec::new(),
        };
        CommandBody::CreateVolume(Box::new(new))
    }
}

fn size_in(
    label: &str,
    store: &VolumeStore,
    settings: &VolumeSettings,
) -> Result<Bytes, OperationError> {
    match (&store.place, settings.capacity) {
        (StorePlace::Nfs(_), None) => Ok(Bytes::ZERO),
        (StorePlace::Nfs(_), Some(_)) => Err(OperationError::bad(format!(
            "volume store {label} is on NFS, where volumes have no Capacity; leave it out"
        ))),
        (StorePlace::Datastore { .. } | StorePlace::Class { .. }, size) => {
            // The disk of a name for a bind mount is never created.
            let default =
                if bind::of(&settings.options).is_some() { SIZE_MIN } else { store.capacity };
            Ok(size.unwrap_or(default))
        }
    }
}

/// Returns the label of the endpoint's default volume store. If the endpoint has none, returns the
/// label of any cluster's default store.
pub fn any_default_store(view: &View) -> Option<&str> {
    let mut labels = view.fleet.volume_stores(view.endpoint).map(|(label, _)| label);
    labels.find(|label| view.fleet.is_default_store(label))
}

fn store<'a>(view: &'a View, label: &str) -> Result<&'a VolumeStore, OperationError> {
    let level = view.fleet.feature_level();
    if level < FeatureLevel::VOLUMES {
        return Err(Rejection::LevelTooLow { needed: FeatureLevel::VOLUMES, level }.into());
    }
    view.fleet.volume_store(view.endpoint, label).ok_or_else(|| {
        let endpoint = view.fleet.endpoint(view.endpoint).map_or("", |found| found.name.as_str());
        OperationError::bad(format!(
            "endpoint {endpoint} has no volume store {label}; set one with berth volume-store set {label} \
             --endpoint {endpoint} --datastore NAME"
        ))
    })
}

/// Generates a name for an anonymous volume as Docker Engine does: 64 random hex digits.
fn anonymous_name(context: &Context, id: VolumeId) -> String {
    let bytes: [u8; 32] = context.new_id(&format!("name of {id}"));
    bytes.map(|byte| format!("{byte:02x}")).concat()
}

/// Returns the id of the volume that this request creates on its own, or for `mount_point`.
pub fn new_id(context: &Context, mount_point: Option<&str>) -> VolumeId {
    VolumeId::from_bytes(context.new_id(&format!("volume id {}", mount_point.unwrap_or_default())))
}
