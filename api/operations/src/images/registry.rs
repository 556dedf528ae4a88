//! Queries a registry through a node, if the endpoint may use that registry.

use super::{check_allowed, host_on, image_store};
use crate::streams::{StreamChunk, StreamError};
use crate::translate::image::reference::{self, Reference};
use crate::{Context, OperationError};
use berth_model::image::registry::{
    Credentials, Distribution, FoundRepository, PullSelector, Repository, SearchOrder,
};
use berth_model::stream::StreamRequest;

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
    match query(context, &registry, request).await? {
        Some(StreamChunk::Distribution(found)) => Ok(*found),
        _ => Err(OperationError::internal("the node returned no result from the registry")),
    }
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
    let host = host_on(&view.fleet, &[image_store(&view)?], registry)?;
    let (_open, mut receiver) = context.operations.streams.open(host, request).await?.split();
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
