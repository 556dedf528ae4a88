//! Pushed files: the routes under `/berth/files`, which extend the Docker API.
//!
//! They share the Docker client's connection and credential, so files go to the endpoint that runs
//! the containers.

use super::answer::{self, Answer};
use super::call::Call;
use super::error::DockerError;
use super::upload::unreadable;
use berth_api_operations::files;
use berth_model::files::is_valid_path;
use futures_util::TryStreamExt;
use http_body_util::BodyExt;
use hyper::StatusCode;
use serde_json::json;

/// Lists pushed files as newline-delimited JSON.
pub(super) async fn list(call: Call) -> Result<Answer, DockerError> {
    Ok(match files::list(&call, paths(&call)?, call.query.truth("pushed")).await? {
        Some(lines) => answer::chunks("application/x-ndjson", lines),
        None => answer::text(StatusCode::OK, ""),
    })
}

pub(super) async fn pull(call: Call) -> Result<Answer, DockerError> {
    Ok(answer::tar(files::pull(&call, paths(&call)?).await?))
}

pub(super) async fn push(mut call: Call) -> Result<Answer, DockerError> {
    let body = call.take_body();
    if hyper::body::Body::size_hint(&body).exact() == Some(0) {
        return Err(DockerError::bad("the push is empty; use `berth files push`"));
    }
    let report = files::push(&call, body.into_data_stream().map_err(unreadable)).await?;
    Ok(answer::json(StatusCode::OK, &json!(report)))
}

pub(super) async fn remove(call: Call) -> Result<Answer, DockerError> {
    files::remove(&call, paths(&call)?, call.query.truth("force")).await?;
    Ok(answer::empty(StatusCode::NO_CONTENT))
}

pub(super) async fn rename(call: Call) -> Result<Answer, DockerError> {
    let paths = paths(&call)?;
    let [from, to] = &paths[..] else {
        return Err(DockerError::bad("a move needs the old and the new path"));
    };
    files::rename(&call, from, to).await?;
    Ok(answer::empty(StatusCode::NO_CONTENT))
}

pub(super) async fn uses(call: Call) -> Result<Answer, DockerError> {
    Ok(answer::json(StatusCode::OK, &json!(files::contents(&call.view().await?))))
}

fn paths(call: &Call) -> Result<Vec<String>, DockerError> {
    let paths = call.query.all("path");
    match paths.iter().find(|path| !is_valid_path(path)) {
        None => Ok(paths.to_vec()),
        Some(path) => Err(DockerError::bad(format!(
            "invalid path {path:?}: it must be absolute, normalized and not /"
        ))),
    }
}
