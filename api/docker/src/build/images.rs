//! Copies images between an endpoint and its builder. The builder's images are only a cache: before
//! a build uses a tag, the tag is updated to match the endpoint.

use super::engine::{Engine, RESPONSE_MAX, connection_error, query};
use super::eviction::{self, PUBLISHED};
use crate::answer;
use crate::error::DockerError;
use crate::images::registry;
use crate::upload::Upload;
use berth_api_operations::Context;
use berth_api_operations::images::{check_allowed, format_id, load, pull, remove, save};
use berth_docker_notation::container::removal::name_of;
use berth_docker_notation::image::reference::{self, Reference};
use berth_model::ImageId;
use berth_model::image::registry::Credentials;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::header::HeaderValue;
use hyper::{HeaderMap, Method, StatusCode};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fmt::Display;

/// Repository under which the builder stores images that a Dockerfile references by digest or
/// ID.
const PINNED: &str = "localhost/berth-pinned";

const CONFIGS: &str = "/var/lib/docker/image/overlay2/imagedb/content/sha256";

/// Options that control how a build obtains its images.
#[derive(Clone, Copy, Default)]
pub struct Sourcing<'a> {
    /// `--pull`: pull images from their registries even if the endpoint already has them.
    pub pulls: bool,
    /// The header `X-Registry-Config`.
    pub credentials: Option<&'a HeaderValue>,
}

/// Copies the images that a build needs to the builder. `needed` is `None` if the Dockerfile could
/// not be read. Returns the builder's tag for each image that is referenced by digest.
pub async fn provide(
    engine: &Engine,
    needed: Option<BTreeSet<String>>,
    sourcing: Sourcing<'_>,
) -> Result<Vec<(String, String)>, DockerError> {
    let mut pinned = Vec::new();
    let Some(needed) = needed else {
        check_unrestricted(engine.context()).await?;
        remove_stale_tags(engine, sourcing.pulls).await?;
        return Ok(pinned);
    };
    for name in needed {
        // Skip invalid image references: the builder reports them with their line number in the
        // Dockerfile.
        let Ok(reference) = reference::parse(&name) else { continue };
        let Some((id, has_name)) =
            find_or_pull(engine.context(), &name, &reference, sourcing).await?
        else {
            if let Reference::Tag(tag) = &reference {
                untag(engine, tag).await?;
            }
            continue;
        };
        copy_to_builder(engine, id).await?;
        let tag = match reference {
            Reference::Tag(tag) if has_name => tag,
            Reference::Digest(_) => {
                pinned.push((name, format!("{PINNED}:{id}")));
                format!("{PINNED}:{id}")
            }
            Reference::Tag(_) | Reference::Id(_) => format!("{PINNED}:{id}"),
        };
        // Tagging also records the time of this use, which protects the image from eviction.
        add_tag(engine, &format_id(id), &tag).await?;
        untag(engine, &format!("{PUBLISHED}:{id}")).await?;
    }
    Ok(pinned)
}

/// Fails if the endpoint has a registry allow-list. Call this when the images that a build needs
/// are unknown, because the builder then pulls them itself and would bypass the allow-list.
pub async fn check_unrestricted(context: &Context) -> Result<(), DockerError> {
    if context.registries().await?.is_empty() {
        return Ok(());
    }
    Err(DockerError::forbidden(
        "this endpoint allows only some registries, and berth cannot tell which images this build \
         needs; build a valid Dockerfile from a local directory",
    ))
}

/// Finds an image on the endpoint, or pulls it. Returns the image's ID and whether `reference` is
/// one of its tags or digests. Returns `None` if the registry needs credentials, which only
/// BuildKit in the builder can request from the client.
async fn find_or_pull(
    context: &Context,
    name: &str,
    reference: &Reference,
    sourcing: Sourcing<'_>,
) -> Result<Option<(ImageId, bool)>, DockerError> {
    let find = async || {
        let (Reference::Tag(full_reference)
        | Reference::Digest(full_reference)
        | Reference::Id(full_reference)) = reference;
        let view = context.view().await?;
        let image = view.image(name)?;
        Ok(Some((image.id, image.references.contains(full_reference))))
    };
    let found: Result<_, DockerError> = find().await;
    let (Reference::Tag(full_reference) | Reference::Digest(full_reference)) = reference else {
        return found;
    };
    if found.is_ok() && !sourcing.pulls {
        return found;
    }
    let host = reference::repository(name_of(full_reference)).registry;
    let with_name = |error: DockerError| DockerError::new(error.status, format!("{name}: {error}"));
    check_allowed(&context.registries().await?, &host).map_err(|error| error.prefixed(name))?;
    let credentials = sourcing.credentials.and_then(|all| registry::credentials_for(all, &host));
    let pulled = pull(context, full_reference, credentials.unwrap_or_default()).await;
    if pulled.map_err(with_name)? { find().await } else { Ok(None) }
}

/// Pulls an image to the endpoint. Returns false if the registry denies access to it.
async fn pull(
    context: &Context,
    name: &str,
    credentials: Credentials,
) -> Result<bool, DockerError> {
    let mut pull = pull::open_one(context, name, credentials).await?;
    loop {
        let step = pull.next().await;
        match step {
            Ok(Some(_)) => {}
            Ok(None) => return Ok(true),
            Err(_) if pull.is_denied => return Ok(false),
            Err(error) => return Err(error.into()),
        }
    }
}

pub async fn copy_to_builder(engine: &Engine, id: ImageId) -> Result<(), DockerError> {
    let id = format_id(id);
    match engine.json(Method::GET, &format!("/images/{id}/json")).await {
        Err(error) if error.status == StatusCode::NOT_FOUND => {}
        found => return found.map(drop),
    }
    let archive = answer::tar(save::save(engine.context(), &[id], &[]).await?);
    let load = (Method::POST, "/images/load?quiet=1");
    finish(engine.send(load, HeaderMap::new(), archive.into_body()).await?.into_body()).await
}

/// Copies a built image from the builder to the endpoint, and applies `tags` on the endpoint.
pub async fn publish(engine: &Engine, id: &str, tags: &[String]) -> Result<(), DockerError> {
    let context = engine.context();
    let Ok(Reference::Id(digits)) = reference::parse(id) else {
        return Err(connection_error("it reported an invalid image ID"));
    };
    let id = format!("sha256:{digits}");
    if context.view().await?.image(&id).is_err() {
        let archive = export(engine, &digits).await?.into_data_stream();
        let mut load = load::open(context, archive).await?.of_build();
        while load.next().await.map_err(|error| DockerError::internal(error.message))?.is_some() {}
    }
    for tag in tags {
        remove::tag(context, &id, tag).await?;
    }
    // The build has succeeded, so a failure here is only logged.
    if let Err(error) = add_tag(engine, &id, &format!("{PUBLISHED}:{digits}")).await {
        tracing::warn!(%error, "cannot mark a builder's image as published");
    }
    eviction::evict(engine, Some(&id)).await;
    Ok(())
}

/// Exports an image from the builder as an archive for `docker load`.
async fn export(engine: &Engine, id: &str) -> Result<Upload, DockerError> {
    let image = engine.json(Method::GET, &format!("/images/sha256:{id}/json")).await?;
    if image["RootFS"]["Layers"].as_array().is_some_and(|layers| !layers.is_empty()) {
        let save = (Method::GET, &*format!("/images/sha256:{id}/get"));
        let archive = engine.send(save, HeaderMap::new(), Default::default()).await?;
        return Ok(Upload::new(archive.into_body()));
    }
    // Docker Engine cannot save an image without layers, so assemble the archive here from the
    // image's config file on the builder's disk.
    let manifest = json!([{"Config": id, "Layers": []}]).to_string();
    let mut header = tar::Header::new_ustar();
    header.set_size(manifest.len() as u64);
    header.set_mode(0o644);
    let mut start = tar::Builder::new(Vec::new());
    start
        .append_data(&mut header, "manifest.json", manifest.as_bytes())
        .map_err(connection_error)?;
    let rest = engine.builder.pack(format!("{CONFIGS}/{id}")).await?;
    Ok(Upload::new(Full::from([&start.get_ref()[..], &rest].concat())))
}

async fn remove_stale_tags(engine: &Engine, all: bool) -> Result<(), DockerError> {
    let listed = engine.json(Method::GET, "/images/json").await?;
    let view = engine.context().view().await?;
    for image in listed.as_array().into_iter().flatten() {
        for tag in image["RepoTags"].as_array().into_iter().flatten().filter_map(Value::as_str) {
            let is_current = view.image(tag).is_ok_and(|own| image["Id"] == format_id(own.id));
            if (all || !is_current) && reference::parse(tag).is_ok() {
                untag(engine, tag).await?;
            }
        }
    }
    Ok(())
}

async fn add_tag(engine: &Engine, id: &str, tag: &str) -> Result<(), DockerError> {
    let (repo, tag) = tag.rsplit_once(':').unwrap_or_default();
    let target = format!("/images/{id}/tag?{}", query([("repo", repo), ("tag", tag)]));
    engine.json(Method::POST, &target).await.map(drop)
}

async fn untag(engine: &Engine, tag: &str) -> Result<(), DockerError> {
    match engine.json(Method::DELETE, &format!("/images/{tag}?force=1&noprune=1")).await {
        Err(error) if error.status == StatusCode::NOT_FOUND => Ok(()),
        removed => removed.map(drop),
    }
}

/// Removes the builder VM's images, which also serve as the cache of classic (non-BuildKit) builds.
/// Returns the bytes freed.
pub async fn prune(engine: &Engine) -> Result<u64, DockerError> {
    prune_matching(engine, r#"{"dangling": ["false"]}"#).await
}

/// Removes the builder's stopped containers and untagged images that are older than 24 hours.
/// Interrupted and failed builds leave them behind.
pub async fn prune_old(engine: &Engine) {
    let containers = format!("/containers/prune?{}", query([("filters", r#"{"until": ["24h"]}"#)]));
    let pruned = async {
        engine.json(Method::POST, &containers).await?;
        prune_matching(engine, r#"{"dangling": ["true"], "until": ["24h"]}"#).await
    };
    if let Err(error) = pruned.await {
        tracing::warn!(%error, "cannot remove a builder's old containers and images");
    }
}

async fn prune_matching(engine: &Engine, filters: &str) -> Result<u64, DockerError> {
    let target = format!("/images/prune?{}", query([("filters", filters)]));
    Ok(engine.json(Method::POST, &target).await?["SpaceReclaimed"].as_u64().unwrap_or(0))
}

/// Splits a progress stream into lines.
pub struct Lines<B> {
    body: B,
    buffer: Vec<u8>,
}

impl<B: hyper::body::Body<Data = Bytes, Error: Display> + Unpin> Lines<B> {
    pub fn new(body: B) -> Self {
        Lines { body, buffer: Vec::new() }
    }

    /// Returns the next line, including its line terminator.
    pub async fn next(&mut self) -> Result<Option<Vec<u8>>, DockerError> {
        let mut searched = 0;
        loop {
            if let Some(end) = self.buffer[searched..].iter().position(|byte| *byte == b'\n') {
                return Ok(Some(self.buffer.drain(..=searched + end).collect()));
            }
            searched = self.buffer.len();
            if searched > RESPONSE_MAX {
                return Err(connection_error("a line of its output is too long"));
            }
            let Some(frame) = self.body.frame().await else {
                return Ok((searched > 0).then(|| std::mem::take(&mut self.buffer)));
            };
            self.buffer.extend(frame.map_err(connection_error)?.into_data().unwrap_or_default());
        }
    }
}

/// Returns the error message in a progress line, if any.
pub fn error_in(line: &Value) -> Option<&str> {
    line["errorDetail"]["message"].as_str().or(line["error"].as_str())
}

/// Reads a progress stream to its end, and fails if a line reports an error.
async fn finish<B>(body: B) -> Result<(), DockerError>
where
    B: hyper::body::Body<Data = Bytes, Error: Display> + Unpin,
{
    let mut lines = Lines::new(body);
    while let Some(line) = lines.next().await? {
        if let Some(error) = error_in(&serde_json::from_slice(&line).unwrap_or_default()) {
            return Err(DockerError::internal(error));
        }
    }
    Ok(())
}

/// Like [`Engine::start`], and frees space in a builder that has booted.
pub async fn start_engine(context: &Context) -> Result<Engine, DockerError> {
    let (engine, has_booted) = Engine::start(context).await?;
    if has_booted {
        prune_old(&engine).await;
        super::eviction::evict(&engine, None).await;
    }
    Ok(engine)
}
