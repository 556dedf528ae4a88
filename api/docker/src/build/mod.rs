//! Builds. They run on a stock Docker Engine in the endpoint's builder VM.
//!
//! ```text
//!  POST /build ──► classic ──┐               ┌─► the Dockerfile's images go to the builder
//!  POST /grpc ───► buildkit ─┼─► builder ────┤   the build runs, and its progress is relayed
//!  POST /session ────────────┘               └─► the result is loaded on the endpoint
//! ```
//!
//! Guarantees: a build is reported as finished only once the endpoint has its image. A client that
//! disconnects cancels its build. The builder has no credentials for the endpoint.
//!
//! Does not: trust the builder. Its answers are bounded, and its images are loaded like a client's.

pub(super) mod buildkit;
pub(super) mod classic;
mod context;
mod engine;
mod eviction;
mod images;
mod messages;

use super::answer::{self, Answer};
use super::call::Call;
use super::error::DockerError;
use super::takeover;
use berth_docker_notation::filter::Filters;
use berth_model::builder::CACHE_VOLUME;
use engine::{Engine, query};
use hyper::header::UPGRADE;
use hyper::{Method, StatusCode};
use images::start_engine;
use serde_json::{Value, json};

/// Filters accepted by `POST /build/prune`. Includes the label filters, which `docker system prune`
/// sends with all of its requests.
const PRUNE_FILTERS: &[&str] = &[
    "description",
    "id",
    "inuse",
    "label",
    "label!",
    "parent",
    "private",
    "shared",
    "type",
    "until",
];

/// `POST /session`: the connection over which BuildKit asks the client for files and secrets.
pub(super) async fn session(call: Call) -> Result<Answer, DockerError> {
    expect_upgrade(&call)?;
    let engine = start_engine(&call).await?;
    let mut builder = engine.upgrade("/session", call.request.headers()).await?;
    let takeover = takeover::request_takeover(&call.request);
    tokio::spawn(async move {
        let _reserved = engine;
        let Some(client) = takeover.done().await else { return };
        let (reader, writer) = client.split();
        let mut client = tokio::io::join(reader, writer);
        tokio::select! {
            _ = call.cut_off() => {}
            // Ignore the copy's result: if the session connection breaks, BuildKit reports the
            // error in the build that used the session.
            _ = tokio::io::copy_bidirectional(&mut client, &mut builder) => {}
        }
    });
    Ok(answer::switching("h2c", None))
}

fn expect_upgrade(call: &Call) -> Result<(), DockerError> {
    match call.request.headers().get(UPGRADE) {
        Some(protocol) if protocol == "h2c" => Ok(()),
        Some(_) | None => Err(DockerError::new(
            StatusCode::UPGRADE_REQUIRED,
            "this route needs the header `Upgrade: h2c`",
        )),
    }
}

/// Serves `POST /build/cancel`.
pub(super) async fn cancel(call: Call) -> Result<Answer, DockerError> {
    if let Some(engine) = Engine::running(&call, &call.view().await?) {
        let target = format!("/build/cancel?{}", query([("id", call.query.text("id"))]));
        engine.json(Method::POST, &target).await?;
    }
    Ok(answer::empty(StatusCode::OK))
}

/// Serves `POST /build/prune`.
pub(super) async fn prune(call: Call) -> Result<Answer, DockerError> {
    Filters::parse(call.query.text("filters"), PRUNE_FILTERS)?;
    for size in ["keep-storage", "reserved-space", "max-used-space", "min-free-space"] {
        call.query.number::<i64>(size)?;
    }
    if !has_cache(&call).await? {
        return Ok(answer::json(
            StatusCode::OK,
            &json!({"CachesDeleted": null, "SpaceReclaimed": 0}),
        ));
    }
    let engine = start_engine(&call).await?;
    let freed = images::prune(&engine).await?;
    let target = format!("/build/prune?{}", call.request.uri().query().unwrap_or_default());
    let report = engine.json(Method::POST, &target).await?;
    let reclaimed = report["SpaceReclaimed"].as_u64().unwrap_or(0).saturating_add(freed);
    let report = json!({"CachesDeleted": report["CachesDeleted"], "SpaceReclaimed": reclaimed});
    Ok(answer::json(StatusCode::OK, &report))
}

/// Returns the build cache records for `docker system df`, or an empty list if the builder VM is
/// not running. In both cases, `df` lists the volume that stores the build cache.
pub(super) async fn cache_records(call: &Call, view: &berth_api_operations::View) -> Value {
    let Some(engine) = Engine::running(call, view) else { return json!([]) };
    let usage = engine.json(Method::GET, "/v1.44/system/df?type=build-cache");
    let usage = tokio::time::timeout(std::time::Duration::from_secs(10), usage).await;
    let records = usage.ok().and_then(Result::ok).map(|usage| usage["BuildCache"].clone());
    records.filter(Value::is_array).unwrap_or_else(|| json!([]))
}

/// Whether the endpoint has a build cache volume. Without that volume the cache is empty, so
/// requests to list or prune the cache need not start a builder VM.
async fn has_cache(call: &Call) -> Result<bool, DockerError> {
    let view = call.view().await?;
    Ok(view.fleet.volume_named(view.endpoint, CACHE_VOLUME).is_some())
}
