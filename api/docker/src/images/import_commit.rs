//! `docker import` and `docker commit`: create an image by adding one layer. A node that has the
//! lower layers receives the new layer from the client, or from the guest of a container VM.

use super::commit_response;
use crate::answer::{self, Answer};
use crate::call::Call;
use crate::containers::show::inspect_context;
use crate::error::DockerError;
use crate::upload::unreadable;
use berth_api_operations::clock;
use berth_api_operations::containers::guest_operations;
use berth_api_operations::controllers::image_gc;
use berth_api_operations::images::{Committer, datastore_of, format_id, host_on, image_store};
use berth_api_operations::streams::{StreamChunk, StreamError, StreamReceiver, StreamSender};
use berth_api_operations::translate::container;
use berth_api_operations::translate::container::request::CreateRequest;
use berth_api_operations::translate::fields;
use berth_api_operations::translate::image::image_config::{self, ImageMetadata};
use berth_api_operations::translate::image::reference::{self, Reference};
use berth_api_operations::translate::image::{platform, transfer};
use berth_model::container::guest_operation::GuestOperation;
use berth_model::stream::{ImageRecipe, LoadedImage, StreamRequest};
use berth_model::{DockerAction, Host, VmState};
use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use http_body_util::BodyExt as _;
use hyper::StatusCode;
use serde_json::Value;

/// Maximum size of a commit request's body.
const BODY_MAX: usize = 384 << 10;

pub async fn import(mut call: Call) -> Result<Answer, DockerError> {
    let source = call.query.text("fromSrc");
    if source != "-" {
        return Err(DockerError::not_implemented(format!(
            "importing from the URL {source:?} is not supported; download it and pipe it in: curl \
             URL | docker import - NAME"
        )));
    }
    platform::check_incoming(call.query.all("platform"))?;
    let references = image_references(call.query.text("repo"), call.query.text("tag"))?;
    let comment = match call.query.text("message") {
        "" => "Imported from -",
        text => text,
    };
    let changes = call.query.all("changes").to_vec();
    let metadata = ImageMetadata { changes: &changes, author: "", comment, now: clock::now() };
    let document = image_config::imported(&metadata)?;
    let view = call.view().await?;
    let datastore = image_store(&view)?;
    let host = host_on(&view.fleet, &[datastore], &document)?.clone();
    let recipe = ImageRecipe { datastore, endpoint: view.endpoint, document, references };
    let committer = Committer::new(&call, view.endpoint);
    let layer =
        call.request.body_mut().into_data_stream().map_err(|error| unreadable(error).into());
    let loaded = build_image(&committer, &host, recipe, layer.boxed()).await?;
    let id = format_id(loaded.id);
    committer.record(datastore, loaded).await?;
    committer.publish_event(id.clone(), id.clone(), DockerAction::Imported).await;
    let status = transfer::status(id);
    Ok(answer::json(StatusCode::OK, &status))
}

pub async fn commit(mut call: Call) -> Result<Answer, DockerError> {
    let body = call.body(BODY_MAX).await?;
    let requested_config: Value = match body.iter().all(u8::is_ascii_whitespace) {
        true => Value::Null,
        false => serde_json::from_slice(&body)
            .map_err(|error| DockerError::bad(format!("invalid JSON: {error}")))?,
    };
    let requested_config = if requested_config.is_null() {
        requested_config
    } else {
        fields::check_commit(requested_config)?
    };
    if !requested_config.is_null() {
        // Validate the JSON types of the client's image config: a field of the wrong type would
        // produce an image that no node can read.
        CreateRequest::read(requested_config.clone())?;
    }
    let references = image_references(call.query.text("repo"), call.query.text("tag"))?;
    let view = call.view().await?;
    let target = view.target(call.query.text("container"))?;
    let vm = target.vm;
    let image = view.fleet.image(view.endpoint, vm.spec.image).ok_or_else(|| {
        DockerError::not_found(format!("No such image: sha256:{}", vm.spec.image))
    })?;
    let changes = call.query.all("changes").to_vec();
    let metadata = ImageMetadata {
        changes: &changes,
        author: call.query.text("author"),
        comment: call.query.text("comment"),
        now: clock::now(),
    };
    let config = &container::inspect(vm, &inspect_context(&view, vm))["Config"];
    let document = image_config::committed(image, (vm.id, config), &requested_config, &metadata)?;
    let datastore = datastore_of(&view.fleet, image)?;
    let host = host_on(&view.fleet, &[datastore], target.name)?.clone();
    let recipe = ImageRecipe { datastore, endpoint: view.endpoint, document, references };
    // Pause the container during `docker commit` unless the client sets `pause=false`, so that no
    // file is captured half-written.
    let freeze = !matches!(call.query.text("pause"), "0" | "false" | "False");
    let freeze = freeze && matches!(vm.state, VmState::Running { .. }) && !vm.is_paused();
    let committer = Committer::new(&call, view.endpoint);
    let changes = if freeze {
        guest_operations::open_halted(&call, target, GuestOperation::PackChanges).await?
    } else {
        guest_operations::open(&call, target, GuestOperation::PackChanges).await?
    };
    if freeze {
        call.publish_event(vm, DockerAction::Paused).await;
    }
    let layer = stream::try_unfold(changes.split(), next_chunk);
    let loaded = build_image(&committer, &host, recipe, layer.boxed()).await;
    if freeze {
        call.publish_event(vm, DockerAction::Unpaused).await;
    }
    let loaded = loaded?;
    let id = loaded.id;
    committer.record(datastore, loaded).await?;
    call.publish_event(
        vm,
        DockerAction::Committed { comment: call.query.text("comment").to_owned() },
    )
    .await;
    Ok(answer::json(StatusCode::CREATED, &commit_response(id)))
}

/// Returns the next chunk of the layer archive that the guest agent produces. The stream's sender
/// is passed in and returned, because dropping it would close the stream.
async fn next_chunk(
    (open, mut receiver): (StreamSender, StreamReceiver),
) -> Result<Option<(Bytes, (StreamSender, StreamReceiver))>, DockerError> {
    loop {
        match receiver.next().await? {
            Some(StreamChunk::Output { data, .. }) => return Ok(Some((data, (open, receiver)))),
            Some(StreamChunk::NotStarted(failure)) => {
                return Err(DockerError::internal(failure.text));
            }
            Some(_) => {}
            None => return Ok(None),
        }
    }
}

/// Returns the references for the new image, or an empty list if the image is unnamed.
fn image_references(repo: &str, tag: &str) -> Result<Vec<String>, DockerError> {
    if repo.is_empty() {
        return Ok(Vec::new());
    }
    let full_name = if tag.is_empty() { repo.to_owned() } else { format!("{repo}:{tag}") };
    match reference::parse(&full_name)? {
        Reference::Tag(reference) => Ok(vec![reference]),
        Reference::Digest(_) | Reference::Id(_) => Err(DockerError::bad(format!(
            "invalid reference format: {full_name:?} is a digest or an \
                 id; use NAME[:TAG]"
        ))),
    }
}

/// Streams the layer to the node and waits for the resulting image.
async fn build_image(
    committer: &Committer,
    host: &Host,
    recipe: ImageRecipe,
    mut layer: BoxStream<'_, Result<Bytes, DockerError>>,
) -> Result<LoadedImage, DockerError> {
    let request = StreamRequest::MakeImage(Box::new(recipe));
    let (mut sender, mut receiver): (StreamSender, StreamReceiver) =
        committer.context.operations.streams.open(host, request).await?.split();
    let sending = async {
        while let Some(chunk) = layer.try_next().await? {
            if sender.data(&chunk).await.is_err() {
                // Stop sending the layer. The receiving half of the node stream reports the send
                // error.
                break;
            }
        }
        // Ignore send errors: if the stream to the node breaks, its receiving half reports the
        // cause.
        let _ = sender.eof().await;
        std::future::pending::<Result<LoadedImage, DockerError>>().await
    };
    let receiving = async {
        let mut image = None;
        loop {
            match receiver.next().await {
                Ok(Some(StreamChunk::Loaded(loaded))) => image = Some(*loaded),
                Ok(Some(_)) => {}
                Ok(None) => {
                    return image.ok_or_else(|| {
                        DockerError::internal(
                            "the node did not create an \
                         image",
                        )
                    });
                }
                Err(StreamError::Failed(text)) => {
                    image_gc::collect_if_full(&committer.context.operations.controllers, &text);
                    return Err(DockerError::bad(text));
                }
                Err(error) => return Err(error.into()),
            }
        }
    };
    tokio::select! {
        image = receiving => image,
        sent = sending => sent,
    }
}
