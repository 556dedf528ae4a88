//! `docker exec`: additional processes in a running container.
//!
//! The node on the container's host stores the execs, and transfers them when the run migrates. An
//! exec's id identifies its container, so any replica can serve it. Execs are not stored in the
//! Raft log.

use super::attach::wants_upgrade;
use super::follow_migration;
use super::hijack::{AtEof, SessionEnd, Stdin, feed, hijack};
use super::output::{Output, OutputOptions};
use super::signal::running_on;
use crate::docker::answer::{self, Answer, BodySender};
use crate::docker::call::{Call, View, created};
use crate::docker::error::DockerError;
use crate::docker::takeover;
use crate::streams::{NodeStream, StreamChunk, StreamError};
use crate::translate::container::detach::DetachKeys;
use crate::translate::container::exec::{self, ExecCreate, ExecStart};
use crate::translate::fields;
use berth_model::stream::{ExecRequest, StreamRefusal, StreamRequest};
use berth_model::{ContainerVm, DockerAction, ExecId, ExecSpec, ExecState, ExecStatus, Host};
use berth_scheduler_core::fleet::Prefixed;
use hyper::StatusCode;
use serde_json::{Value, json};
use tokio::sync::{Mutex, mpsc};

/// Maximum request body size: enough for a long environment, but small because a node stores
/// thousands of execs.
const BODY_MAX: usize = 128 << 10;

/// An exec's id, with its container VM and host.
struct ExecTarget<'a> {
    exec: ExecId,
    vm: &'a ContainerVm,
    host: &'a Host,
}

pub async fn create(mut call: Call) -> Result<Answer, DockerError> {
    let body = read_body(&mut call).await?;
    let create: ExecCreate = exec::read(fields::check_exec_create(body)?)?;
    DetachKeys::parse(create.detach_keys.as_deref().unwrap_or_default())?;
    let view = call.view().await?;
    let vm = view.container(&call.name)?;
    let host = host_for_exec(&view, vm, &call.name)?;
    let spec = Box::new(exec::spec(create, vm)?);
    let exec = ExecId::within(vm.id, &mut rand::rng());
    let command = exec::command(&spec);
    let request = ExecRequest::Create { epoch: vm.epoch, spec };
    match follow_migration::exec(&call, host, (vm.id, exec), request).await {
        Ok(stream) => {
            let (_sender, mut receiver) = stream.split();
            while receiver.next().await?.is_some() {}
            call.publish_event(vm, DockerAction::ExecCreated { exec, command }).await;
            Ok(created(exec.to_string(), &json!({"Id": exec.to_string()})))
        }
        // The container stopped between the check that it is running and the arrival of the exec
        // request at the node.
        Err(StreamError::Refused(StreamRefusal::NotHere(_) | StreamRefusal::OtherEpoch(_))) => {
            Err(DockerError::not_running(&call.name))
        }
        Err(error) => Err(error.into()),
    }
}

/// Returns the container's host, or an error if the container is not running or is paused.
fn host_for_exec<'a>(
    view: &'a View,
    vm: &ContainerVm,
    name: &str,
) -> Result<&'a Host, DockerError> {
    let host = running_on(view, vm, name)?;
    if vm.is_paused() {
        return Err(DockerError::conflict(format!(
            "Container {} is paused, unpause the container before exec",
            vm.id
        )));
    }
    Ok(host)
}

pub async fn start(mut call: Call) -> Result<Answer, DockerError> {
    let body = read_body(&mut call).await?;
    let start: ExecStart = exec::read(fields::check_exec_start(body)?)?;
    let view = call.view().await?;
    let subject = subject(&view, &call.name)?;
    host_for_exec(&view, subject.vm, &subject.vm.id.to_string())?;
    let ExecState { spec, standing: status } = state(&call, &subject).await?;
    // The `Tty` field of the exec's start request decides whether stdout and stderr are sent raw or
    // multiplexed, regardless of whether the process has a terminal.
    let raw = start.tty.unwrap_or(false);
    let attach = !start.detach.unwrap_or(false);
    let size = start.console_size.map(|[rows, columns]| (rows, columns));
    let request = ExecRequest::Start { attach, size };
    if !attach {
        let stream = open(&call, &subject, request).await?;
        publish_started(&call, &subject, &spec).await;
        return detached(stream).await;
    }
    if status != ExecStatus::Created {
        return Err(StreamError::Refused(StreamRefusal::ExecStarted(subject.exec)).into());
    }
    let terminal = exec::has_terminal(&spec);
    let keys = terminal.then(|| DetachKeys::parse(&spec.detach_keys)).transpose()?;
    let upgrade = wants_upgrade(call.request.headers());
    let at_eof = AtEof::of(upgrade, spec.stdin, !terminal);
    let answer =
        if upgrade { answer::upgraded(call.version.output_type(raw)) } else { answer::raw() };
    let pending_takeover = takeover::request_takeover(&call.request);
    tokio::spawn(async move {
        let Some(connection) = pending_takeover.done().await else { return };
        let (call, view) = (&call, &view);
        let session =
            |output, stdin| serve(call, view, request, &spec, raw, at_eof, (output, stdin));
        // The connection counts against the server's connection limit until the exec session ends.
        hijack(call, connection, keys, session).await;
    });
    Ok(answer)
}

async fn publish_started(call: &Call, subject: &ExecTarget<'_>, spec: &ExecSpec) {
    let command = exec::command(spec);
    call.publish_event(subject.vm, DockerAction::ExecStarted { exec: subject.exec, command }).await;
}

/// Starts the exec's process and relays its stdin and output. Called only after the HTTP response
/// was sent, because some clients lose output that arrives together with the response.
async fn serve(
    call: &Call,
    view: &View,
    request: ExecRequest,
    spec: &ExecSpec,
    raw: bool,
    at_eof: AtEof,
    (output, mut stdin): (BodySender, mpsc::Receiver<Stdin>),
) {
    // This lookup of the exec cannot fail: it has already succeeded in `start`.
    let Ok(subject) = subject(view, &call.name) else { return };
    let (container, exec) = (subject.vm.id, subject.exec);
    let output_options =
        OutputOptions { stdout: true, stderr: true, raw, ..OutputOptions::default() };
    let mut output = Output::new(output_options, output);
    let stream = match follow_migration::exec(call, subject.host, (container, exec), request).await
    {
        Ok(stream) => stream,
        Err(error) => return output.fail(&error).await,
    };
    publish_started(call, &subject, spec).await;
    let (sender, receiver) = stream.split();
    let sender = Mutex::new(sender);
    let from = |leg| {
        let request = ExecRequest::Follow { attach: true, leg };
        StreamRequest::Exec { container, exec, ask: request }
    };
    let session_end = tokio::select! {
        forwarded = follow_migration::attached(call, container, from, (&sender, receiver), &mut output) => {
            if let Ok(Err(error)) = forwarded {
                output.fail(&error).await;
            }
            return;
        }
        session_end = feed(&sender, &mut stdin, spec.stdin, at_eof, &call.peer) => session_end,
    };
    if session_end == SessionEnd::Detached {
        call.publish_event(subject.vm, DockerAction::ExecDetached { exec: subject.exec }).await;
    }
}

/// Responds to the start of a detached exec (`docker exec -d`) once the process is running, or with
/// the reason that the process failed to start.
async fn detached(stream: NodeStream) -> Result<Answer, DockerError> {
    let (_sender, mut receiver) = stream.split();
    while let Some(chunk) = receiver.next().await? {
        if let StreamChunk::NotStarted(failure) = chunk {
            return Err(DockerError::bad(exec::not_started(&failure)));
        }
    }
    Ok(answer::empty(StatusCode::OK))
}

pub async fn inspect(call: &Call) -> Result<Answer, DockerError> {
    let view = call.view().await?;
    let subject = subject(&view, &call.name)?;
    let state = state(call, &subject).await?;
    let body = exec::inspect(subject.vm.id, subject.exec, &state, call.version.is_before(44));
    Ok(answer::json(StatusCode::OK, &body))
}

pub async fn resize(call: &Call) -> Result<Answer, DockerError> {
    let (rows, columns) = super::signal::size(call)?;
    let view = call.view().await?;
    let subject = subject(&view, &call.name)?;
    let stream = open(call, &subject, ExecRequest::Resize { rows, columns }).await?;
    let (_sender, mut receiver) = stream.split();
    while receiver.next().await?.is_some() {}
    Ok(answer::empty(StatusCode::OK))
}

async fn read_body(call: &mut Call) -> Result<Value, DockerError> {
    let body = call.body_with_environment(BODY_MAX).await?;
    if body.is_empty() {
        return Ok(json!({}));
    }
    serde_json::from_slice(&body)
        .map_err(|error| DockerError::bad(format!("invalid JSON: {error}")))
}

fn subject<'a>(view: &'a View, name: &str) -> Result<ExecTarget<'a>, DockerError> {
    let missing = || DockerError::no_such_exec(name);
    let exec: ExecId = name.parse().map_err(|_| missing())?;
    let found = view.fleet.container_by_prefix(view.endpoint, &exec.container_prefix());
    let Prefixed::One(vm) = found else { return Err(missing()) };
    let host = vm.state.charged().map(|(host, _)| host).or(vm.last_host);
    let host = host.and_then(|host| view.fleet.host(host)).ok_or_else(missing)?;
    Ok(ExecTarget { exec, vm, host })
}

async fn open(
    call: &Call,
    subject: &ExecTarget<'_>,
    request: ExecRequest,
) -> Result<NodeStream, DockerError> {
    Ok(follow_migration::exec(call, subject.host, (subject.vm.id, subject.exec), request).await?)
}

async fn state(call: &Call, subject: &ExecTarget<'_>) -> Result<ExecState, DockerError> {
    let (_sender, mut receiver) = open(call, subject, ExecRequest::Inspect).await?.split();
    while let Some(chunk) = receiver.next().await? {
        if let StreamChunk::Exec(state) = chunk {
            return Ok(*state);
        }
    }
    Err(DockerError::internal("the container's host returned no state for this exec"))
}
