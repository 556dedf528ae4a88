//! `docker push`: a node that has the image's layers uploads the layers that the registry lacks.

use super::progress::{self, ProgressLines, ProgressSource};
use super::registry;
use crate::answer::Answer;
use crate::call::Call;
use crate::error::DockerError;
use berth_api_operations::View;
use berth_api_operations::images::{Committer, check_allowed, datastore_of, host_on};
use berth_api_operations::streams::{StreamChunk, StreamReceiver, StreamSender};
use berth_api_operations::translate::container::removal::name_of;
use berth_api_operations::translate::image::platform;
use berth_api_operations::translate::image::reference::{self, Reference};
use berth_api_operations::translate::image::transfer::{self, TransferDirection};
use berth_model::command::CommandBody;
use berth_model::image::registry::{Credentials, PushOrder, Repository};
use berth_model::stream::StreamRequest;
use berth_model::{DockerAction, Host, Image, ImageId};
use std::collections::VecDeque;

pub async fn push(call: Call) -> Result<Answer, DockerError> {
    let invalid_reference =
        || DockerError::bad(format!("invalid reference format: {:?}", call.name));
    let Reference::Tag(found) = reference::parse(&call.name)? else {
        return Err(invalid_reference());
    };
    let name = name_of(&found).to_owned();
    let repository = reference::repository(&name);
    check_allowed(&call.registries().await?, &repository.registry)?;
    let credentials = registry::credentials(&call)?;
    let view = call.view().await?;
    let tag = call.query.text("tag");
    let images = view.fleet.images_of(view.endpoint);
    let selected = images.flat_map(|image| image.tags().map(move |reference| (reference, image)));
    let selected = selected.filter(|(reference, _)| name_of(reference) == name);
    let selected: Vec<(&String, &Image)> = selected
        .filter(|(reference, _)| tag.is_empty() || **reference == format!("{name}:{tag}"))
        .collect();
    let mut waiting = VecDeque::new();
    for (reference, image) in selected {
        platform::check_stored(call.query.all("platform"), reference)?;
        let tag = reference.rsplit_once(':').map_or("latest", |(_, tag)| tag).to_owned();
        waiting.push_back(order(&view, &repository, image, tag, &credentials)?);
    }
    let full = format!("{}/{}", repository.registry, repository.path);
    let first_line = transfer::status(format!("The push refers to repository [{full}]"));
    let mut references = view.fleet.images_of(view.endpoint).flat_map(|image| &image.references);
    let missing = if tag.is_empty() || !references.any(|reference| name_of(reference) == name) {
        format!("An image does not exist locally with the tag: {name}")
    } else {
        format!("tag does not exist: {name}:{tag}")
    };
    let missing = waiting.is_empty().then_some(missing);
    let committer = Committer::new(&call, view.endpoint);
    let first_line = Some(first_line);
    progress::stream_progress(Push { committer, name, first_line, missing, waiting, current: None })
        .await
}

fn order(
    view: &View,
    repository: &Repository,
    image: &Image,
    tag: String,
    credentials: &Credentials,
) -> Result<(Host, PushOrder), DockerError> {
    let datastore = datastore_of(&view.fleet, image)?;
    let host = host_on(&view.fleet, &[datastore], &repository.name)?.clone();
    let order = PushOrder {
        datastore,
        image: image.id,
        repository: repository.clone(),
        tag,
        related: related(view, repository, image),
        credentials: credentials.clone(),
    };
    Ok((host, order))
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

struct Push {
    committer: Committer,
    name: String,
    first_line: Option<serde_json::Value>,
    missing: Option<String>,
    /// Pending pushes, one per tag.
    waiting: VecDeque<(Host, PushOrder)>,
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

impl ProgressSource for Push {
    async fn next_lines(&mut self) -> Result<ProgressLines, DockerError> {
        if let Some(first_line) = self.first_line.take() {
            return Ok(ProgressLines::more(vec![first_line]));
        }
        if let Some(missing) = self.missing.take() {
            return Err(DockerError::not_found(missing));
        }
        loop {
            let Some(current) = &mut self.current else {
                let Some((host, order)) = self.waiting.pop_front() else {
                    return Ok(ProgressLines::last(Vec::new()));
                };
                let (tag, image) = (order.tag.clone(), order.image);
                let request = StreamRequest::PushImage(Box::new(order));
                let opened = self.committer.context.operations.streams.open(&host, request).await?;
                let (sender, receiver) = opened.split();
                self.current = Some(ActivePush { receiver, _open: sender, tag, image });
                continue;
            };
            match current.receiver.next().await? {
                Some(StreamChunk::Layer { layer, step }) => {
                    return Ok(ProgressLines::more(vec![transfer::layer(
                        TransferDirection::Push,
                        &layer,
                        &step,
                    )]));
                }
                Some(StreamChunk::Pushed { digest, size }) => {
                    let lines = transfer::pushed(&current.tag, digest, size);
                    let reference = format!("{}@{digest}", self.name);
                    let tag = CommandBody::TagImage { id: current.image, reference };
                    let pushed = format!("{}:{}", self.name, current.tag);
                    self.committer.submit(tag).await?;
                    self.committer
                        .publish_event(pushed, self.name.clone(), DockerAction::Pushed)
                        .await;
                    return Ok(ProgressLines::more(lines));
                }
                Some(_) => {}
                None => self.current = None,
            }
        }
    }
}
