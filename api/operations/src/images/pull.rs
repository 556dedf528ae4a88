//! Pulls an image: a node that reaches the image store fetches the image.

use super::{Committer, check_allowed, hosts_on, image_store, open_on};
use crate::controllers::image_gc;
use crate::streams::{StreamChunk, StreamError, StreamReceiver, StreamSender};
use crate::{Context, OperationError};
use berth_docker_notation::image::reference::{self, Reference};
use berth_model::image::registry::RegistryErrorKind::{Missing, Unauthorized};
use berth_model::image::registry::{Credentials, LayerStep};
use berth_model::image::registry::{PullOrder, PullSelector};
use berth_model::stream::{LoadedImage, StreamRequest};
use berth_model::{DatastoreId, DockerAction, Host, ImageId, image};
use std::collections::BTreeMap;

/// A step of a pull.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PullEvent {
    /// The pull of this tag begins.
    Tag(String),
    Layer {
        layer: String,
        step: LayerStep,
    },
    /// An image was stored and recorded. `digest` is its manifest's.
    Image {
        id: ImageId,
        digest: String,
    },
}

/// Begins to pull `image`, with `tag` if that is not empty. A name without any tag selects all
/// tags. Dropping the result cancels the pull.
pub async fn open(
    context: &Context,
    image: &str,
    tag: &str,
    credentials: Credentials,
) -> Result<Pull, OperationError> {
    let (name, selector) = parse_target(image, tag)?;
    let repository = reference::repository(&name);
    check_allowed(&context.registries().await?, &repository.registry)?;
    let view = context.view().await?;
    let datastore = image_store(&view)?;
    // Skip the image quota check if the endpoint already has an image with this name: that image
    // may be up to date, so the pull may need no space.
    let references = view.fleet.images_of(view.endpoint).flat_map(|image| &image.references);
    if !references
        .map(|it| berth_docker_notation::container::removal::name_of(it))
        .any(|it| it == name)
    {
        view.fleet
            .check_image_quota(view.endpoint, berth_model::Bytes(1))
            .map_err(OperationError::from)?;
    }
    // Pulls of the same image name go to the same host, so that its node can deduplicate concurrent
    // downloads.
    let hosts = hosts_on(&view.fleet, datastore, &name)?;
    let existing = view
        .fleet
        .images_of(view.endpoint)
        .flat_map(|image| image.references.iter().map(|reference| (reference.clone(), image.id)))
        .filter(|(reference, _)| {
            berth_docker_notation::container::removal::name_of(reference) == name
        })
        .collect();
    let display_name = match &selector {
        PullSelector::Tag(tag) => format!("{name}:{tag}"),
        PullSelector::Digest(digest) => format!("{name}@{digest}"),
        PullSelector::AllTags => name.clone(),
    };
    let path = repository.path.clone();
    let order =
        PullOrder { datastore, endpoint: view.endpoint, repository, wanted: selector, credentials };
    let request = StreamRequest::PullImages(Box::new(order.clone()));
    let (sender, receiver) = open_on(context, &hosts, |_| request.clone()).await?.split();
    Ok(Pull {
        committer: Committer::new(context, view.endpoint),
        datastore,
        receiver,
        _open: sender,
        retry: Some((hosts, order)),
        path,
        name,
        display_name,
        existing,
        newer: false,
        is_denied: false,
    })
}

/// Like [`open`], but a name without a tag means the tag `latest`.
pub async fn open_one(
    context: &Context,
    image: &str,
    credentials: Credentials,
) -> Result<Pull, OperationError> {
    let (Reference::Tag(full) | Reference::Digest(full) | Reference::Id(full)) =
        reference::parse(image)?;
    open(context, &full, "", credentials).await
}

/// Returns the image name in Docker's short form, and the tag or digest to pull. A name without a
/// tag selects all tags.
fn parse_target(image: &str, tag: &str) -> Result<(String, PullSelector), OperationError> {
    let full_name = match tag {
        digest if digest.starts_with("sha256:") => format!("{image}@{digest}"),
        tag => reference::with_tag(image, tag),
    };
    let last = full_name.rsplit('/').next().unwrap_or_default();
    let all = !last.contains([':', '@']);
    match reference::parse(&full_name)? {
        Reference::Tag(_) => {
            let found = reference::parse_new_tag(&full_name)?;
            let (name, tag) = found.rsplit_once(':').unwrap_or((&found, "latest"));
            let selector =
                if all { PullSelector::AllTags } else { PullSelector::Tag(tag.to_owned()) };
            Ok((name.to_owned(), selector))
        }
        Reference::Digest(found) => {
            let (name, digest) = found.split_once('@').unwrap_or_default();
            let digest = digest.parse().map_err(|_| OperationError::bad("invalid digest"))?;
            Ok((name.to_owned(), PullSelector::Digest(digest)))
        }
        Reference::Id(_) => {
            Err(OperationError::bad(format!("invalid reference format: {image:?} is an id")))
        }
    }
}

/// A pull in progress.
pub struct Pull {
    committer: Committer,
    datastore: DatastoreId,
    receiver: StreamReceiver,
    /// Keeps the stream open. The node treats a dropped sender as a client disconnect.
    _open: StreamSender,
    /// The hosts and pull request to use for a single retry, if the first attempt finds the
    /// datastore full.
    retry: Option<(Vec<Host>, PullOrder)>,
    /// Repository path within the registry.
    pub path: String,
    name: String,
    /// The name with the requested tag or digest.
    pub display_name: String,
    /// The references (tags and digests) that the endpoint had for this image name before the pull,
    /// and their image IDs.
    existing: BTreeMap<String, ImageId>,
    /// Whether the endpoint did not have one of the pulled images under its name.
    pub newer: bool,
    /// Whether the pull failed in a way that other credentials might avoid.
    pub is_denied: bool,
}

impl Pull {
    /// Returns the next step, or `None` once the pull is complete.
    pub async fn next(&mut self) -> Result<Option<PullEvent>, OperationError> {
        loop {
            let chunk = match self.receiver.next().await {
                Err(StreamError::Failed(reason)) if image_gc::is_full(&reason) => {
                    self.try_again(reason).await?;
                    continue;
                }
                // Report no authentication error: clients would take it to concern berth's API, or
                // would prompt for a password.
                Err(error @ StreamError::Registry { trouble: Unauthorized, .. }) => {
                    self.is_denied = true;
                    return Err(OperationError::internal(error.to_string()));
                }
                // Registries also report private images as missing.
                Err(error @ StreamError::Registry { trouble: Missing, .. }) => {
                    self.is_denied = true;
                    return Err(error.into());
                }
                chunk => chunk?,
            };
            return Ok(Some(match chunk {
                Some(StreamChunk::Pulling { tag }) => PullEvent::Tag(tag),
                Some(StreamChunk::Layer { layer, step }) => PullEvent::Layer { layer, step },
                Some(StreamChunk::Loaded(loaded)) => self.loaded(*loaded).await?,
                Some(_) => continue,
                None => return Ok(None),
            }));
        }
    }

    /// Waits for the end of the pull, and discards its progress.
    pub async fn finish(mut self) -> Result<(), OperationError> {
        while self.next().await?.is_some() {}
        Ok(())
    }

    /// Frees as much datastore space as possible and retries the pull. Retries only once.
    async fn try_again(&mut self, reason: String) -> Result<(), OperationError> {
        let Some((hosts, order)) = self.retry.take() else {
            return Err(StreamError::Failed(reason).into());
        };
        tracing::info!(reason, "freeing datastore space for an image pull");
        let context = &self.committer.context;
        image_gc::free_space(&context.operations.controllers, self.datastore).await;
        let request = StreamRequest::PullImages(Box::new(order));
        (self._open, self.receiver) = open_on(context, &hosts, |_| request.clone()).await?.split();
        Ok(())
    }

    async fn loaded(&mut self, loaded: LoadedImage) -> Result<PullEvent, OperationError> {
        let known = |reference: &String| self.existing.get(reference) == Some(&loaded.id);
        self.newer |= !loaded.references.iter().all(known);
        let digest = loaded.references.iter().find(|reference| image::is_digest(reference));
        let digest = digest.and_then(|reference| reference.split_once('@'));
        let digest = digest.map_or("", |(_, digest)| digest).to_owned();
        let event = PullEvent::Image { id: loaded.id, digest };
        // The Docker `pull` event names the image's tag, or its digest if the pull was by digest.
        let reference = loaded.references.first().cloned().unwrap_or_default();
        self.committer.record(self.datastore, loaded).await?;
        self.committer.publish_event(reference, self.name.clone(), DockerAction::Pulled).await;
        Ok(event)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(image: &str, tag: &str) -> String {
        match parse_target(image, tag) {
            Ok((name, PullSelector::Tag(tag))) => format!("{name} {tag}"),
            Ok((name, PullSelector::AllTags)) => format!("{name} all"),
            Ok((name, PullSelector::Digest(digest))) => format!("{name} {}", digest.short()),
            Err(error) => error.message,
        }
    }

    #[test]
    fn pull_target_is_parsed_from_image_and_tag_parameters() {
        let digest = format!("sha256:{}", "ab".repeat(32));
        assert_eq!(check("busybox", "latest"), "busybox latest");
        assert_eq!(check("docker.io/library/busybox", "1"), "busybox 1");
        assert_eq!(check("localhost:5000/a", ""), "localhost:5000/a all");
        assert_eq!(check("localhost:5000/a:2", ""), "localhost:5000/a 2");
        assert_eq!(check("busybox", &digest), "busybox abababababab");
        assert_eq!(check(&format!("busybox@{digest}"), ""), "busybox abababababab");
        assert_eq!(check("busybox:1", "2"), "busybox 2");
        assert!(check("library/sha256", "x").contains("ambiguous"));
        assert!(check("Busy", "x").starts_with("invalid reference format"));
    }
}
