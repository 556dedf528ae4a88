//! Queries a registry through a node, if the endpoint may use that registry.

use super::{check_allowed, hosts_on, image_store, open_on};
use crate::streams::{StreamChunk, StreamError};
use crate::{Context, OperationError, View};
use berth_docker_notation::image::reference::{self, Reference};
use berth_model::Image;
use berth_model::image::is_digest;
use berth_model::image::registry::{
    Credentials, Distribution, FoundRepository, PullSelector, Repository, SearchOrder,
};
use berth_model::stream::StreamRequest;
use std::time::Duration;

/// Maximum time that a registry may take to describe an image that has only been loaded or built.
const LOCAL_IMAGE_DEADLINE: Duration = Duration::from_secs(3);

/// Fails unless `registry` accepts `credentials`.
pub async fn login(
    context: &Context,
    registry: &str,
    credentials: Credentials,
) -> Result<(), OperationError> {
    let repository =
        Repository { registry: registry.to_owned(), path: String::new(), name: String::new() };
    let request = StreamRequest::AskRegistry { repository, wanted: None, credentials };
    query(context, registry, request).await.map(drop)
}

/// Returns the digest and platforms of the manifest that `image` refers to.
pub async fn distribution(
    context: &Context,
    image: &str,
    credentials: Credentials,
) -> Result<Distribution, OperationError> {
    let (name, selector) = match reference::parse(image)? {
        Reference::Tag(found) => {
            let (name, tag) = found.rsplit_once(':').unwrap_or((&found, "latest"));
            (name.to_owned(), PullSelector::Tag(tag.to_owned()))
        }
        Reference::Digest(found) => {
            let (name, digest) = found.split_once('@').unwrap_or_default();
            let digest = digest.parse().map_err(|_| OperationError::bad("invalid digest"))?;
            (name.to_owned(), PullSelector::Digest(digest))
        }
        Reference::Id(_) => return Err(OperationError::bad("unknown image reference format")),
    };
    let repository = reference::repository(&name);
    let registry = repository.registry.clone();
    let request = StreamRequest::AskRegistry { repository, wanted: Some(selector), credentials };
    let found = query(context, &registry, request);
    let found = match is_only_local(&context.view().await?, image) {
        true => tokio::time::timeout(LOCAL_IMAGE_DEADLINE, found).await.map_err(|_| {
            OperationError::not_found(format!("registry {registry} did not answer for {image}"))
        })?,
        false => found.await,
    };
    match found? {
        Some(StreamChunk::Distribution(found)) => Ok(*found),
        _ => Err(OperationError::internal("the node returned no result from the registry")),
    }
}

/// Whether a service could run the image, although it came from no registry. The docker CLI asks for
/// the digest of each service's image, and continues after a failure, so it should not wait for
/// a registry that is out of reach.
fn is_only_local(view: &View, image: &str) -> bool {
    let has_no_digest = |image: &Image| !image.references.iter().any(|it| is_digest(it));
    view.is_swarm() && view.image(image).is_ok_and(has_no_digest)
}

pub async fn search(
    context: &Context,
    order: SearchOrder,
) -> Result<Vec<FoundRepository>, OperationError> {
    let registry = order.registry.clone();
    match query(context, &registry, StreamRequest::SearchRegistry(order)).await? {
        Some(StreamChunk::Found(found)) => Ok(found),
        _ => Err(OperationError::internal("the node returned no search results")),
    }
}

async fn query(
    context: &Context,
    registry: &str,
    request: StreamRequest,
) -> Result<Option<StreamChunk>, OperationError> {
    check_allowed(&context.registries().await?, registry)?;
    let view = context.view().await?;
    let hosts = hosts_on(&view.fleet, image_store(&view)?, registry)?;
    let (_open, mut receiver) = open_on(context, &hosts, |_| request.clone()).await?.split();
    let mut found = None;
    loop {
        match receiver.next().await {
            Ok(Some(chunk)) => found = Some(chunk),
            Ok(None) => return Ok(found),
            Err(error @ StreamError::Failed(_)) => {
                return Err(OperationError::bad(error.to_string()));
            }
            Err(error) => return Err(error.into()),
        }
    }
}
