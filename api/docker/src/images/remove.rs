//! `docker tag`, `docker rmi` and `docker image prune`.

use crate::answer::{self, Answer};
use crate::call::Call;
use crate::error::DockerError;
use berth_api_operations::ErrorKind;
use berth_api_operations::clock;
use berth_api_operations::images::Committer;
use berth_api_operations::images::remove::{self, apply_removal, builder_image, plan};
use berth_api_operations::translate::filter::Filters;
use berth_api_operations::translate::image::{self as show, platform};
use berth_model::{Bytes, DockerAction, Image, ImageId};
use hyper::StatusCode;
use serde_json::{Value, json};

/// Filters accepted by `POST /images/prune`.
const PRUNE_FILTERS: &[&str] = &["dangling", "label", "label!", "until"];

pub async fn tag(call: &Call) -> Result<Answer, DockerError> {
    let (repo, tag) = (call.query.text("repo"), call.query.text("tag"));
    let full_name = if tag.is_empty() { repo.to_owned() } else { format!("{repo}:{tag}") };
    remove::tag(call, &call.name, &full_name).await?;
    Ok(answer::empty(StatusCode::CREATED))
}

pub async fn delete(call: &Call) -> Result<Answer, DockerError> {
    if call.name.trim().is_empty() {
        return Err(DockerError::bad("image name cannot be blank"));
    }
    let view = call.view().await?;
    view.image(&call.name)?;
    platform::check_stored(call.query.all("platforms"), &call.name)?;
    let removal = remove::delete(call, &view, &call.name, call.query.truth("force")).await?;
    Ok(answer::json(StatusCode::OK, &Value::Array(removal.answer)))
}

pub async fn prune(call: &Call) -> Result<Answer, DockerError> {
    let filters = Filters::parse(call.query.text("filters"), PRUNE_FILTERS)?;
    let dangling_only = filters.boolean("dangling")?.unwrap_or(true);
    let until = filters.until(clock::now())?;
    let view = call.view().await?;
    let is_prunable = |image: &&Image| {
        (!dangling_only || image.tags().next().is_none())
            && until.is_none_or(|until| show::created(image).0 <= until / 1_000_000)
            && filters.pass_labels(&image.config.labels)
    };
    let ids: Vec<ImageId> =
        view.fleet.images_of(view.endpoint).filter(is_prunable).map(|image| image.id).collect();
    let (mut deleted, mut freed) = (Vec::new(), 0);
    for id in ids {
        // Re-read the fleet for each image, to count the freed bytes correctly: a shared layer is
        // freed only with the last image that uses it.
        let view = call.view().await?;
        // Check again that the image is prunable: it may have been tagged since the prune listed
        // its candidates.
        let image = view.fleet.image(view.endpoint, id).filter(|image| !image.removed);
        let Some(image) = image.filter(is_prunable) else { continue };
        let is_builder = builder_image(&view).is_some_and(|(_, builder)| builder == id);
        if is_builder || view.containers().any(|vm| vm.spec.image == id) {
            continue;
        }
        let name = id.to_string();
        // A prune removes the image with all of its references.
        let mut removal = plan(&view, image, &name, None, true)?;
        removal.references = image.references.iter().cloned().collect();
        match apply_removal(call, &view, id, &removal, false).await {
            Ok(()) => {}
            // A container started to use the image during the prune.
            Err(error) if error.kind == ErrorKind::Conflict => continue,
            Err(error) => return Err(error.into()),
        }
        deleted.extend(removal.answer);
        freed += removal.freed;
    }
    let reclaimed = Bytes(freed);
    Committer::new(call, call.view().await?.endpoint)
        .publish_event(String::new(), String::new(), DockerAction::Pruned { reclaimed })
        .await;
    let deleted = if deleted.is_empty() { Value::Null } else { Value::Array(deleted) };
    let response = json!({"ImagesDeleted": deleted, "SpaceReclaimed": freed});
    Ok(answer::json(StatusCode::OK, &response))
}
