//! Guest operations: `docker top`, `diff` and `cp`. The guest agent performs them itself, so the
//! image needs no programs for them.

use super::compression::ArchiveCompression;
use super::guest_replies::{self, Changes, Processes};
use super::offline_copy::{self, Copy};
use super::signal::running_on;
use super::{download, logs};
use crate::clock;
use crate::docker::answer::{self, Answer};
use crate::docker::call::{Call, View};
use crate::docker::error::DockerError;
use crate::docker::upload::unreadable;
use crate::docker::volumes::{place, sharing};
use crate::image_prefetch::ImagePrefetcher;
use crate::streams::{NodeStream, StreamChunk, StreamError};
use crate::translate::container::{archive, top};
use berth_model::command::CommandBody;
use berth_model::container::device::DEVICES_LABEL;
use berth_model::container::guest_operation::{ChangeKind, GuestOperation, PathInfo};
use berth_model::guest::{STDIN_DATA_MAX, StartFailure};
use berth_model::stream::{StreamRefusal, StreamRequest};
use berth_model::{ContainerVm, DockerAction, Host, VmState};
use berth_scheduler::Fleet;
use berth_scheduler_core::assignment::run_order;
use http_body_util::BodyExt as _;
use hyper::StatusCode;
use hyper::header::HeaderValue;
use serde_json::{Value, json};

/// Number of archive bytes sent to the node at once. A multiple of the payload size of a message to
/// the guest agent, so that those messages are full however the client splits its upload.
const UPLOAD_BATCH: usize = 4 * STDIN_DATA_MAX;
/// Failure code with which the guest agent reports a nonexistent path.
const MISSING: u8 = 127;
const PATH_STAT: &str = "x-docker-container-path-stat";

pub async fn top(call: &Call) -> Result<Answer, DockerError> {
    let view = call.view().await?;
    let vm = view.container(&call.name)?;
    running_on(&view, vm, &call.name)?;
    let processes: Processes = request_reply(call, &view, vm, GuestOperation::Processes).await?;
    let context = top::ColumnContext { now: clock::now(), memory: vm.spec.demand.memory };
    // Docker Engine reports invalid `ps` arguments as an internal error.
    let body = top::show(call.query.text("ps_args"), &processes.0, context)
        .map_err(|refused| DockerError::internal(refused.to_string()))?;
    call.publish_event(vm, DockerAction::ProcessesListed).await;
    Ok(answer::json(StatusCode::OK, &body))
}

pub async fn changes(call: &Call) -> Result<Answer, DockerError> {
    let view = call.view().await?;
    let vm = view.container(&call.name)?;
    let changes: Changes = request_reply(call, &view, vm, GuestOperation::Changes).await?;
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
    let vm = view.container(&call.name)?;
    let stat_operation = GuestOperation::Look { path: path.clone() };
    let info: PathInfo = request_reply(&call, &view, vm, stat_operation).await?;
    let stat = HeaderValue::try_from(archive::path_stat(&info))
        .map_err(|error| DockerError::internal(error.to_string()))?;
    let mut answer = if call.is_head() {
        answer::empty(StatusCode::OK)
    } else {
        let operation = GuestOperation::Pack { path: path.clone() };
        let stream = open(&call, &view, vm, operation.clone()).await?;
        call.publish_event(vm, DockerAction::PathRead { path }).await;
        download::send_following(call, vm, operation, stream)
    };
    answer.headers_mut().insert(PATH_STAT, stat);
    Ok(answer)
}

pub async fn export(call: Call) -> Result<Answer, DockerError> {
    let view = call.view().await?;
    let vm = view.container(&call.name)?;
    let stream = open(&call, &view, vm, GuestOperation::Export).await?;
    call.publish_event(vm, DockerAction::Exported).await;
    Ok(download::send_following(call, vm, GuestOperation::Export, stream))
}

pub async fn write_archive(mut call: Call) -> Result<Answer, DockerError> {
    let path = path(&call)?;
    let view = call.view().await?;
    let vm = view.container(&call.name)?;
    let copy = Copy {
        path: path.clone(),
        keep_kinds: call.query.truth("noOverwriteDirNonDir"),
        owner: call.query.truth("copyUIDGID").then(|| vm.spec.user.clone()),
    };
    let (mut sender, mut receiver) = copy.open(&call, &view, vm).await?.split();
    let name = call.name.clone();
    let body = call.request.body_mut();
    let sending = async {
        let mut compression = ArchiveCompression::default();
        let mut buffer = Vec::new();
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(unreadable)?;
            let Some(data) = frame.data_ref() else { continue };
            for chunk in compression.unpack(data)? {
                buffer.extend_from_slice(&chunk);
                let batch_end = buffer.len() - buffer.len() % UPLOAD_BATCH;
                // Ignore send errors: if the stream to the node breaks, its receiving half reports
                // the cause.
                let _ = sender.data(&buffer[..batch_end]).await;
                buffer.drain(..batch_end);
            }
        }
        buffer.extend(compression.finish()?);
        // Ignore send errors: if the stream to the node breaks, its receiving half reports the
        // cause.
        let _ = sender.data(&buffer).await;
        let _ = sender.eof().await;
        std::future::pending::<Result<(), DockerError>>().await
    };
    let mut reply = Vec::new();
    let receiving = async {
        loop {
            match receiver.next().await {
                Ok(None) => return Ok(()),
                Ok(Some(StreamChunk::Output { data, .. }))
                    if reply.len() <= offline_copy::REPLY_MAX =>
                {
                    reply.extend_from_slice(&data);
                }
                Ok(Some(StreamChunk::NotStarted(failure))) => {
                    return Err(failed(&failure, &path, &name));
                }
                Ok(Some(_)) => {}
                Err(StreamError::Failed(text)) => return Err(DockerError::bad(text)),
                Err(error) => return Err(error.into()),
            }
        }
    };
    tokio::select! {
        received = receiving => received?,
        sent = sending => sent?,
    }
    drop((sender, receiver));
    copy.forward(&call, &view, vm, reply.into()).await?;
    call.publish_event(vm, DockerAction::PathWritten { path }).await;
    Ok(answer::empty(StatusCode::OK))
}

fn path(call: &Call) -> Result<String, DockerError> {
    match call.query.text("path") {
        "" => Err(DockerError::bad("bad parameter: path cannot be empty")),
        path => Ok(path.to_owned()),
    }
}

pub async fn open(
    call: &Call,
    view: &View,
    vm: &ContainerVm,
    operation: GuestOperation,
) -> Result<NodeStream, DockerError> {
    let host = match &vm.state {
        VmState::Created | VmState::Exited { .. } if !vm.is_restarting() => {
            return inspect_offline(&call.image_prefetcher(), &view.fleet, vm, operation).await;
        }
        VmState::Created
        | VmState::Exited { .. }
        | VmState::Pending { .. }
        | VmState::Waiting { .. }
        | VmState::Starting { .. }
        | VmState::Running { .. }
        | VmState::Removing { .. } => running_on(view, vm, &call.name)?,
    };
    let request = StreamRequest::Errand { container: vm.id, epoch: vm.epoch, errand: operation };
    open_on_host(call, host, request).await
}

/// Runs a guest operation in a running container, and suspends the container's processes until the
/// operation ends.
pub async fn open_halted(
    call: &Call,
    view: &View,
    vm: &ContainerVm,
    operation: GuestOperation,
) -> Result<NodeStream, DockerError> {
    let host = running_on(view, vm, &call.name)?;
    let request =
        StreamRequest::HaltedErrand { container: vm.id, epoch: vm.epoch, errand: operation };
    open_on_host(call, host, request).await
}

async fn open_on_host(
    call: &Call,
    host: &Host,
    request: StreamRequest,
) -> Result<NodeStream, DockerError> {
    match call.docker.streams.open(host, request).await {
        Ok(stream) => Ok(stream),
        // The container stopped between the check that it is running and the arrival of the guest
        // operation at the node.
        Err(StreamError::Refused(StreamRefusal::NotHere(_) | StreamRefusal::OtherEpoch(_))) => {
            Err(DockerError::not_running(&call.name))
        }
        Err(error) => Err(error.into()),
    }
}

/// Runs a guest operation for a stopped container: a host that reaches the container's disks boots
/// a temporary VM with them. Each call reopens the volumes for exclusive use and sends their new
/// epochs to that host.
pub async fn inspect_offline(
    cell: &ImagePrefetcher<'_>,
    fleet: &Fleet,
    vm: &ContainerVm,
    operation: GuestOperation,
) -> Result<NodeStream, DockerError> {
    sharing::check_offline_access(fleet, vm, &operation)?;
    if !vm.spec.mounted().is_empty() || vm.epoch.0 == 0 && !vm.visited {
        let command = CommandBody::VisitContainer { id: vm.id };
        cell.scheduler.submit(cell.request(vm.endpoint(), None, command)).await?;
    }
    let fleet = cell.scheduler.watch().borrow().clone();
    let vm = fleet.container(vm.id).ok_or_else(|| DockerError::no_such_container(&vm.name))?;
    let reaches = |host: &Host| {
        place::reaches(&fleet, host, &vm.spec)
            && (!vm.is_privileged() || host.facts.labels.contains_key(DEVICES_LABEL))
    };
    let (host, datastore) = logs::source_matching(&fleet, vm, reaches).map_err(|error| {
        DockerError::new(error.status, format!("{error}{}", place::location_hint(&fleet, &vm.spec)))
    })?;
    let mut order = run_order(&fleet, host.id, vm)
        .ok_or_else(|| DockerError::internal("the container's cluster is unknown"))?;
    order.spec = sharing::without_shared_volumes(&order.spec).into();
    let request = StreamRequest::Visit {
        container: vm.id,
        datastore,
        order: Box::new(order),
        errand: operation,
    };
    Ok(cell.streams.open(host, request).await?)
}

/// Runs a guest operation and returns its complete reply.
async fn request_reply<T: guest_replies::GuestReply>(
    call: &Call,
    view: &View,
    vm: &ContainerVm,
    operation: GuestOperation,
) -> Result<T, DockerError> {
    let path = match &operation {
        GuestOperation::Look { path }
        | GuestOperation::Pack { path }
        | GuestOperation::Unpack { path, .. }
        | GuestOperation::UnpackOffline { path, .. } => path.clone(),
        GuestOperation::Processes
        | GuestOperation::Changes
        | GuestOperation::Export
        | GuestOperation::Files(_)
        | GuestOperation::Connect { .. }
        | GuestOperation::PackChanges => String::new(),
    };
    let (_sender, mut receiver) = open(call, view, vm, operation).await?.split();
    let mut bytes = Vec::new();
    while let Some(chunk) = receiver.next().await? {
        match chunk {
            StreamChunk::Output { data, .. } if bytes.len() + data.len() <= T::SIZE_MAX => {
                bytes.extend_from_slice(&data);
            }
            StreamChunk::Output { .. } => {
                return Err(DockerError::internal(
                    "the response from the container VM is too \
                     large",
                ));
            }
            StreamChunk::NotStarted(failure) => return Err(failed(&failure, &path, &call.name)),
            StreamChunk::Progress { .. }
            | StreamChunk::Loaded(_)
            | StreamChunk::Stats(_)
            | StreamChunk::Exec(_)
            | StreamChunk::Health(_)
            | StreamChunk::DiskUse(_)
            | StreamChunk::Layer { .. }
            | StreamChunk::Pulling { .. }
            | StreamChunk::Pushed { .. }
            | StreamChunk::Distribution(_)
            | StreamChunk::Collected { .. }
            | StreamChunk::Found(_) => {}
        }
    }
    T::read(&bytes).map_err(|error| {
        DockerError::internal(format!(
            "invalid response from the container VM: \
             {error}"
        ))
    })
}

fn failed(failure: &StartFailure, path: &str, name: &str) -> DockerError {
    if failure.code == MISSING {
        let text = format!("Could not find the file {path} in container {name}");
        return DockerError::not_found(text);
    }
    DockerError::bad(failure.text.clone())
}
