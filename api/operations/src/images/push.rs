//! Pushes images: a node that has the image's layers uploads the layers that the registry lacks.

use super::{Committer, check_allowed, datastore_of, hosts_on, open_on};
use crate::streams::{StreamChunk, StreamReceiver, StreamSender};
use crate::{Context, OperationError, View};
use berth_docker_notation::container::removal::name_of;
use berth_docker_notation::image::platform;
use berth_docker_notation::image::reference::{self, Reference};
use berth_model::command::CommandBody;
use berth_model::image::registry::{Credentials, LayerStep, PushOrder, Repository};
use berth_model::stream::StreamRequest;
use berth_model::{BlobDigest, Bytes, DockerAction, Host, Image, ImageId};
use std::collections::VecDeque;

pub enum PushEvent {
    /// The first event, with the repository including its registry.
    Repository(String),
    Layer {
        layer: String,
        step: LayerStep,
    },
    /// A tag is complete, and its digest is recorded.
    Pushed {
        tag: String,
        digest: BlobDigest,
        size: Bytes,
    },
}

/// Prepares the push of one `tag` of `image`, or of all its tags if `tag` is empty.
pub async fn open(
    context: &Context,
    image: &str,
    tag: &str,
    platforms: &[String],
    credentials: Credentials,
) -> Result<Push, OperationError> {
    let Reference::Tag(found) = reference::parse(image)? else {
        return Err(OperationError::bad(format!("invalid reference format: {image:?}")));
    };
    let name = name_of(&found).to_owned();
    let repository = reference::repository(&name);
    check_allowed(&context.registries().await?, &repository.registry)?;
    let view = context.view().await?;
    let images = view.fleet.images_of(view.endpoint);
    let selected = images.flat_map(|image| image.tags().map(move |reference| (reference, image)));
    let selected = selected.filter(|(reference, _)| name_of(reference) == name);
    let selected: Vec<(&String, &Image)> = selected
        .filter(|(reference, _)| tag.is_empty() || **reference == format!("{name}:{tag}"))
        .collect();
    let mut waiting = VecDeque::new();
    for (reference, image) in selected {
        platform::check_stored(platforms, reference)?;
        let tag = reference.rsplit_once(':').map_or("latest", |(_, tag)| tag).to_owned();
        waiting.push_back(order(&view, &repository, image, tag, &credentials)?);
    }
    let mut references = view.fleet.images_of(view.endpoint).flat_map(|image| &image.references);
    let missing = if tag.is_empty() || !references.any(|reference| name_of(reference) == name) {
        format!("An image does not exist locally with the tag: {name}")
    } else {
        format!("tag does not exist: {name}:{tag}")
    };
    let missing = waiting.is_empty().then_some(missing);
    let committer = Committer::new(context, view.endpoint);
    let repository = Some(format!("{}/{}", repository.registry, repository.path));
    Ok(Push { committer, name, repository, missing, waiting, current: None })
}

fn order(
    view: &View,
    repository: &Repository,
    image: &Image,
    tag: String,
    credentials: &Credentials,
) -> Result<(Vec<Host>, PushOrder), OperationError> {
    let datastore = datastore_of(&view.fleet, image)?;
    let hosts = hosts_on(&view.fleet, datastore, &repository.name)?;
    let order = PushOrder {
        datastore,
        image: image.id,
        repository: repository.clone(),
        tag,
        related: related(view, repository, image),
        credentials: credentials.clone(),
    };
    Ok((hosts, order))
}

/// Returns at most one repository path: the repository in the destination registry, other than
/// `repository`, that is known to share the most layers with `image`.
fn related(view: &View, repository: &Repository, image: &Image) -> Vec<String> {
    let shared =
        |other: &Image| image.layers.iter().filter(|layer| other.layers.contains(layer)).count();
    let others = view.fleet.images_of(view.endpoint).map(|other| (shared(other), other));
    let candidates = others.filter(|(shared, _)| *shared > 0).flat_map(|(shared, other)| {
        let candidate = move |name: &String| (shared, reference::repository(name_of(name)));
        other.digests().map(candidate)
    });
    candidates
        .filter(|(_, other)| other.registry == repository.registry && other.path != repository.path)
        .max_by_key(|(shared, _)| *shared)
        .map(|(_, other)| other.path)
        .into_iter()
        .collect()
}

/// A push in progress. Dropping it cancels the push.
pub struct Push {
    committer: Committer,
    name: String,
    repository: Option<String>,
    missing: Option<String>,
    /// Pending pushes, one per tag.
    waiting: VecDeque<(Vec<Host>, PushOrder)>,
    current: Option<ActivePush>,
}

/// The push of one tag that is in progress.
struct ActivePush {
    receiver: StreamReceiver,
    /// Keeps the stream open. The node treats a dropped sender as a client disconnect.
    _open: StreamSender,
    tag: String,
    image: ImageId,
}

impl Push {
    /// Returns the next event, or `None` once every tag is pushed.
    pub async fn next(&mut self) -> Result<Option<PushEvent>, OperationError> {
        if let Some(repository) = self.repository.take() {
            return Ok(Some(PushEvent::Repository(repository)));
        }
        if let Some(missing) = self.missing.take() {
            return Err(OperationError::not_found(missing));
        }
        loop {
            let Some(current) = &mut self.current else {
                let Some((hosts, order)) = self.waiting.pop_front() else {
                    return Ok(None);
                };
                let (tag, image) = (order.tag.clone(), order.image);
                let request = StreamRequest::PushImage(Box::new(order));
                let opened = open_on(&self.committer.context, &hosts, |_| request.clone()).await?;
                let (sender, receiver) = opened.split();
                self.current = Some(ActivePush { receiver, _open: sender, tag, image });
                continue;
            };
            match current.receiver.next().await? {
                Some(StreamChunk::Layer { layer, step }) => {
                    return Ok(Some(PushEvent::Layer { layer, step }));
                }
                Some(StreamChunk::Pushed { digest, size }) => {
                    let reference = format!("{}@{digest}", self.name);
                    let tag = CommandBody::TagImage { id: current.image, reference };
                    let pushed = format!("{}:{}", self.name, current.tag);
                    self.committer.submit(tag).await?;
                    self.committer
                        .publish_event(pushed, self.name.clone(), DockerAction::Pushed)
                        .await;
                    return Ok(Some(PushEvent::Pushed { tag: current.tag.clone(), digest, size }));
                }
                Some(_) => {}
                None => self.current = None,
            }
        }
    }
}
