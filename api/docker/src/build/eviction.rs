//! Limits the space that images take in the builder. BuildKit limits only its own cache, and cannot
//! free a layer that an image holds.
//!
//! Builds on other replicas share the builder, so its own records decide whether an image may be in
//! use: the tag [`PUBLISHED`], and the time of the last tag.

use super::engine::Engine;
use crate::error::DockerError;
use berth_api_operations::clock;
use berth_docker_notation::image::reference::{self, Reference};
use berth_docker_notation::time;
use berth_model::Timestamp;
use berth_model::builder::CACHE_VOLUME;
use hyper::{Method, StatusCode};
use serde_json::Value;

/// Repository of the tag that marks a build's result once the endpoint has it. A build that uses
/// the image as a base removes the tag.
pub const PUBLISHED: &str = "localhost/berth-published";

/// Images may fill a quarter of the cache volume. BuildKit's cache may fill half.
const VOLUME_DIVISOR: u64 = 4;
/// Time after its last tag or its creation during which a running build may need an image.
const IN_USE_MS: u64 = 3_600_000;

/// Removes the oldest unused images, except `keep`, until the rest fit their share of the volume.
pub async fn evict(engine: &Engine, keep: Option<&str>) {
    if let Err(error) = remove_excess(engine, keep).await {
        tracing::warn!(%error, "cannot evict a builder's images");
    }
}

async fn remove_excess(engine: &Engine, keep: Option<&str>) -> Result<(), DockerError> {
    let view = engine.context().view().await?;
    let volume = view.fleet.volume_named(view.endpoint, CACHE_VOLUME);
    // An NFS volume has no size.
    let limit = volume.map(|it| it.size.0 / VOLUME_DIVISOR).filter(|limit| *limit > 0);
    let Some(limit) = limit else { return Ok(()) };
    let listed = engine.json(Method::GET, "/images/json").await?;
    let mut images: Vec<&Value> = listed.as_array().into_iter().flatten().collect();
    // The sum counts shared layers repeatedly, but usually avoids the slower exact query.
    let sum = images.iter().filter_map(|it| it["Size"].as_u64()).fold(0, u64::saturating_add);
    if sum <= limit || layers_size(engine).await? <= limit {
        return Ok(());
    }
    images.sort_by_key(|image| image["Created"].as_i64());
    for image in images {
        let id = image["Id"].as_str().unwrap_or_default();
        if Some(id) == keep || !matches!(reference::parse(id), Ok(Reference::Id(_))) {
            continue;
        }
        match remove_if_unused(engine, id).await {
            Ok(is_removed) => {
                if is_removed && layers_size(engine).await? <= limit {
                    break;
                }
            }
            // The image has children or a container, or another build has evicted it.
            Err(error) if [StatusCode::CONFLICT, StatusCode::NOT_FOUND].contains(&error.status) => {
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Returns the bytes that the builder's image layers take.
async fn layers_size(engine: &Engine) -> Result<u64, DockerError> {
    let usage = engine.json(Method::GET, "/system/df?type=image").await?;
    // API 1.52 moves the total to `ImageUsage`. A total of 0 is omitted.
    let total = usage["LayersSize"].as_u64().or(usage["ImageUsage"]["TotalSize"].as_u64());
    Ok(total.unwrap_or(0))
}

async fn remove_if_unused(engine: &Engine, id: &str) -> Result<bool, DockerError> {
    let image = engine.json(Method::GET, &format!("/images/{id}/json")).await?;
    // The builder's own clock has dated the image.
    let info = engine.json(Method::GET, "/info").await?;
    let ns = time::parse_ns("time", info["SystemTime"].as_str().unwrap_or_default()).ok().flatten();
    if !is_unused(&image, ns.map_or_else(clock::now, |ns| Timestamp(ns / 1_000_000))) {
        return Ok(false);
    }
    engine.json(Method::DELETE, &format!("/images/{id}?force=1")).await?;
    Ok(true)
}

/// Whether no running build needs `image`, a response to an image inspection.
fn is_unused(image: &Value, now: Timestamp) -> bool {
    let mut tags = image["RepoTags"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let is_recent = |value: &Value| {
        let ns = time::parse_ns("time", value.as_str().unwrap_or_default()).ok().flatten();
        ns.is_some_and(|ns| now.0.saturating_sub(ns / 1_000_000) < IN_USE_MS)
    };
    tags.any(|tag| tag.starts_with(PUBLISHED))
        || !(is_recent(&image["Metadata"]["LastTagTime"]) || is_recent(&image["Created"]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn recent_image_is_evicted_only_if_marked_as_published() {
        let now = Timestamp(10 * IN_USE_MS);
        let (recent, old) = (time::show(now), time::show(Timestamp(IN_USE_MS)));
        let check = |tag: &str, created: &str, tagged: &str| {
            let metadata = json!({"LastTagTime": tagged});
            is_unused(&json!({"RepoTags": [tag], "Created": created, "Metadata": metadata}), now)
        };
        assert!(check(&format!("{PUBLISHED}:ab"), &recent, &recent));
        assert!(check("base:1", &old, &old) && check("base:1", &old, time::NEVER));
        assert!(!check("base:1", &old, &recent) && !check("app:1", &recent, time::NEVER));
    }
}
