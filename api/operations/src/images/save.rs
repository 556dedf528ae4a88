//! Saves images: one archive of any number of images, from a node that can access all of them. If
//! no node can, the images are first copied to one datastore.

use super::{Committer, datastore_of, format_id, open_on};
use crate::containers::download::{Chunks, send_archive};
use crate::controllers::candidates_among;
use crate::{Context, OperationError, View};
use berth_docker_notation::container::removal::name_of;
use berth_docker_notation::image::platform;
use berth_docker_notation::image::reference::{self, Reference};
use berth_model::stream::{SavedImage, StreamRequest};
use berth_model::{DatastoreId, DockerAction, EndpointId, Host, Image, ImageId};
use berth_scheduler::Fleet;
use std::collections::{BTreeMap, BTreeSet};

/// Returns an archive of the images `names`, which must match `platforms`.
pub async fn save(
    context: &Context,
    names: &[String],
    platforms: &[String],
) -> Result<Chunks, OperationError> {
    let view = context.view().await?;
    let mut selected: BTreeMap<ImageId, (&Image, BTreeSet<String>)> = BTreeMap::new();
    // Image IDs in the order in which the client named them.
    let mut order = Vec::new();
    for name in names {
        for (image, tags) in resolve_name(&view, name)? {
            platform::check_stored(platforms, name)?;
            if !selected.contains_key(&image.id) {
                order.push(image.id);
            }
            selected.entry(image.id).or_insert((image, BTreeSet::new())).1.extend(tags);
        }
    }
    let purpose = names.join(" ");
    let (mut fleet, endpoint) = (view.fleet.clone(), view.endpoint);
    let mut hosts = hosts_reaching_all(&fleet, endpoint, &order, &purpose);
    if hosts.is_empty() {
        let images: Vec<&Image> = selected.values().map(|(image, _)| *image).collect();
        copy_to_one_datastore(context, &fleet, &images).await?;
        fleet = context.view().await?.fleet;
        hosts = hosts_reaching_all(&fleet, endpoint, &order, &purpose);
    }
    if hosts.is_empty() {
        return Err(OperationError::unavailable(
            "no connected host can access all of these images; save them one by one",
        ));
    }
    let request = |host: &Host| {
        let saved = order.iter().filter_map(|id| {
            let tags = selected.get(id)?.1.iter().cloned().collect();
            Some(SavedImage { id: *id, datastore: copy_at(&fleet, endpoint, *id, host)?, tags })
        });
        StreamRequest::SaveImages { images: saved.collect() }
    };
    let ids: Vec<String> = order.iter().map(|id| format_id(*id)).collect();
    let stream = open_on(context, &hosts, request).await?;
    let committer = Committer::new(context, view.endpoint);
    for id in ids {
        committer.publish_event(id.clone(), id, DockerAction::Saved).await;
    }
    Ok(send_archive(stream))
}

fn hosts_reaching_all(
    fleet: &Fleet,
    endpoint: EndpointId,
    images: &[ImageId],
    purpose: &str,
) -> Vec<Host> {
    let first = images.first().and_then(|id| fleet.image(endpoint, *id));
    let hosts = first.into_iter().flat_map(|it| &it.datastores).flat_map(|id| fleet.hosts_at(*id));
    let reaches_all =
        |host: &&Host| images.iter().all(|id| copy_at(fleet, endpoint, *id, host).is_some());
    candidates_among(hosts.filter(reaches_all), purpose)
}

/// Returns the datastore on which the host finds the image.
fn copy_at(fleet: &Fleet, endpoint: EndpointId, id: ImageId, host: &Host) -> Option<DatastoreId> {
    let mut datastores = fleet.image(endpoint, id)?.datastores.iter();
    datastores.find(|id| host.facts.datastores.contains_key(*id)).copied()
}

/// Copies the images to the datastore that holds the largest image.
async fn copy_to_one_datastore(
    context: &Context,
    fleet: &Fleet,
    images: &[&Image],
) -> Result<(), OperationError> {
    let Some(largest) = images.iter().max_by_key(|image| image.size) else { return Ok(()) };
    let to = datastore_of(fleet, largest)?;
    for image in images {
        context.image_prefetcher().before_start(fleet, image, to).await;
    }
    Ok(())
}

/// Resolves a name to images and their tags. A name without a tag matches all tags of that
/// repository.
fn resolve_name<'a>(
    view: &'a View,
    name: &str,
) -> Result<Vec<(&'a Image, Vec<String>)>, OperationError> {
    let last = name.rsplit('/').next().unwrap_or_default();
    if let Reference::Tag(full) = reference::parse(name)? {
        if last.contains(':') {
            return Ok(vec![(view.image(name)?, vec![full])]);
        }
        let bare = name_of(&full);
        let of_name = |image: &'a Image| {
            let tags = image.tags().filter(|tag| name_of(tag) == bare);
            let tags: Vec<String> = tags.cloned().collect();
            (!tags.is_empty()).then_some((image, tags))
        };
        let found: Vec<_> = view.fleet.images_of(view.endpoint).filter_map(of_name).collect();
        if !found.is_empty() {
            return Ok(found);
        }
    }
    Ok(vec![(view.image(name)?, Vec::new())])
}
