//! `docker top`, `diff`, `cp` and `export`.

use crate::answer::{self, Answer};
use crate::call::Call;
use crate::error::DockerError;
use crate::upload::unreadable;
use berth_api_operations::clock;
use berth_api_operations::containers::archive::{self as copying, Copy};
use berth_api_operations::containers::download;
use berth_api_operations::containers::guest_operations::{open, request_reply};
use berth_api_operations::containers::guest_replies::{Changes, Processes};
use berth_docker_notation::container::{archive, top};
use berth_model::DockerAction;
use berth_model::container::guest_operation::{ChangeKind, GuestOperation};
use futures_util::TryStreamExt;
use http_body_util::BodyExt as _;
use hyper::StatusCode;
use hyper::header::HeaderValue;
use serde_json::{Value, json};

const PATH_STAT: &str = "x-docker-container-path-stat";

pub async fn top(call: &Call) -> Result<Answer, DockerError> {
    let view = call.view().await?;
    let target = view.target(&call.name)?;
    let vm = target.vm;
    target.running_on()?;
    let processes: Processes = request_reply(call, target, GuestOperation::Processes).await?;
    let context = top::ColumnContext { now: clock::now(), memory: vm.spec.demand.memory };
    // Docker Engine reports invalid `ps` arguments as an internal error.
    let body = top::show(call.query.text("ps_args"), &processes.0, context)
        .map_err(|refused| DockerError::internal(refused.to_string()))?;
    call.publish_event(vm, DockerAction::ProcessesListed).await;
    Ok(answer::json(StatusCode::OK, &body))
}

pub async fn changes(call: &Call) -> Result<Answer, DockerError> {
    let view = call.view().await?;
    let target = view.target(&call.name)?;
    let changes: Changes = request_reply(call, target, GuestOperation::Changes).await?;
    let body = changes.0.iter().map(|change| {
        let kind = match change.kind {
            ChangeKind::Modified => 0,
            ChangeKind::Added => 1,
            ChangeKind::Deleted => 2,
        };
        json!({"Path": change.path, "Kind": kind})
    });
    let body: Vec<Value> = body.collect();
    // Like Docker Engine, return `null` instead of an empty list.
    let body = if body.is_empty() { Value::Null } else { Value::Array(body) };
    Ok(answer::json(StatusCode::OK, &body))
}

/// Serves `/containers/{id}/archive`. `HEAD` returns only the path's stat header; `GET` also sends
/// the path as a tar archive.
pub async fn read_archive(call: Call) -> Result<Answer, DockerError> {
    let path = path(&call)?;
    let view = call.view().await?;
    let target = view.target(&call.name)?;
    let info = copying::stat(&call, target, &path).await?;
    let stat = HeaderValue::try_from(archive::path_stat(&info))
        .map_err(|error| DockerError::internal(error.to_string()))?;
    let mut answer = if call.is_head() {
        answer::empty(StatusCode::OK)
    } else {
        answer::tar(copying::read(&call, target, path).await?)
    };
    answer.headers_mut().insert(PATH_STAT, stat);
    Ok(answer)
}

pub async fn export(call: Call) -> Result<Answer, DockerError> {
    let view = call.view().await?;
    let target = view.target(&call.name)?;
    let stream = open(&call, target, GuestOperation::Export).await?;
    call.publish_event(target.vm, DockerAction::Exported).await;
    Ok(answer::tar(download::send_following(
        call.context.clone(),
        target.vm,
        GuestOperation::Export,
        stream,
    )))
}

pub async fn write_archive(mut call: Call) -> Result<Answer, DockerError> {
    let (path, body) = (path(&call)?, call.take_body());
    copying::check_size(hyper::body::Body::size_hint(&body).lower())?;
    let view = call.view().await?;
    let target = view.target(&call.name)?;
    let copy = Copy {
        path,
        keep_kinds: call.query.truth("noOverwriteDirNonDir"),
        owner: call.query.truth("copyUIDGID").then(|| target.vm.spec.user.clone()),
    };
    copying::write(&call, target, copy, body.into_data_stream().map_err(unreadable)).await?;
    Ok(answer::empty(StatusCode::OK))
}

fn path(call: &Call) -> Result<String, DockerError> {
    match call.query.text("path") {
        "" => Err(DockerError::bad("bad parameter: path cannot be empty")),
        path => Ok(path.to_owned()),
    }
}
