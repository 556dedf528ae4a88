//! `docker exec`.

use super::attach::wants_upgrade;
use super::hijack::{at_eof, hijack};
use super::output::{Output, OutputOptions};
use crate::answer::{self, Answer};
use crate::call::{Call, created};
use crate::error::DockerError;
use crate::takeover;
use berth_api_operations::containers::exec::{Exec, ExecInput, check_user, host_for_exec};
use berth_api_operations::streams::StreamError;
use berth_api_operations::{Target, View};
use berth_docker_notation::container::detach::DetachKeys;
use berth_docker_notation::container::exec::{self, ExecCreate, ExecStart};
use berth_docker_notation::fields;
use berth_model::container::exec::{ExecState, ExecStatus};
use berth_model::stream::StreamRefusal;
use berth_model::view::bounds::EXEC_BYTES_MAX;
use hyper::StatusCode;
use serde_json::{Value, json};

pub async fn create(mut call: Call) -> Result<Answer, DockerError> {
    let body = read_body(&mut call).await?;
    let settings: ExecCreate = exec::read(fields::check_exec_create(body)?)?;
    DetachKeys::parse(settings.detach_keys.as_deref().unwrap_or_default())?;
    let view = call.view().await?;
    let target = view.target(&call.name)?;
    check_user(&call, target, settings.user.as_deref().unwrap_or_default()).await?;
    let id = Exec::create(&call, target, settings).await?.0.id.to_string();
    Ok(created(id.clone(), &json!({"Id": id})))
}

pub async fn start(mut call: Call) -> Result<Answer, DockerError> {
    let body = read_body(&mut call).await?;
    let start: ExecStart = exec::read(fields::check_exec_start(body)?)?;
    let view = call.view().await?;
    let found = find_in_running_container(&view, &call.name)?;
    let ExecState { spec, standing: status } = found.state(&call).await?;
    // The `Tty` field of the exec's start request decides whether stdout and stderr are sent raw or
    // multiplexed, regardless of whether the process has a terminal.
    let raw = start.tty.unwrap_or(false);
    let size = start.console_size.map(|[rows, columns]| (rows, columns));
    if start.detach.unwrap_or(false) {
        found.start_detached(&call, &spec, size).await?;
        return Ok(answer::empty(StatusCode::OK));
    }
    if status != ExecStatus::Created {
        return Err(StreamError::Refused(StreamRefusal::ExecStarted(found.id)).into());
    }
    let terminal = exec::has_terminal(&spec);
    let keys = terminal.then(|| DetachKeys::parse(&spec.detach_keys)).transpose()?;
    let upgrade = wants_upgrade(call.request.headers());
    let at_eof = at_eof(upgrade, spec.stdin, !terminal);
    let answer =
        if upgrade { answer::upgraded(call.version.output_type(raw)) } else { answer::raw() };
    let pending_takeover = takeover::request_takeover(&call.request);
    // Start the process only after the HTTP response was sent, because some clients lose output
    // that arrives together with the response.
    tokio::spawn(async move {
        let Some(connection) = pending_takeover.done().await else { return };
        // This lookup cannot fail: it has already succeeded on the same view.
        let Ok(found) = Exec::find(&view, &call.name) else { return };
        let (call, found, spec) = (&call, &found, &spec);
        let session = |sender, stdin| async move {
            let options =
                OutputOptions { stdout: true, stderr: true, raw, ..OutputOptions::default() };
            let (mut output, input) =
                (Output::new(options, sender), ExecInput { stdin, at_eof, size });
            if let Ok(Err(error)) =
                found.run(call, spec, input, &mut output, || call.peer.lost()).await
            {
                output.fail(&error).await;
            }
        };
        // The connection counts against the server's connection limit until the exec session ends.
        hijack(call, connection, keys, session).await;
    });
    Ok(answer)
}

pub async fn inspect(call: &Call) -> Result<Answer, DockerError> {
    let view = call.view().await?;
    let found = Exec::find(&view, &call.name)?;
    let state = found.state(call).await?;
    let body = exec::inspect(found.vm.id, found.id, &state, call.version.is_before(44));
    Ok(answer::json(StatusCode::OK, &body))
}

pub async fn resize(call: &Call) -> Result<Answer, DockerError> {
    let size = super::change::size(call)?;
    let view = call.view().await?;
    find_in_running_container(&view, &call.name)?.resize(call, size).await?;
    Ok(answer::empty(StatusCode::OK))
}

/// Finds an exec, and fails unless its container is running and not paused.
fn find_in_running_container<'a>(view: &'a View, name: &str) -> Result<Exec<'a>, DockerError> {
    let found = Exec::find(view, name)?;
    host_for_exec(Target { view, vm: found.vm, name: &found.vm.id.to_string() })?;
    Ok(found)
}

async fn read_body(call: &mut Call) -> Result<Value, DockerError> {
    let body = call.body_with_environment(EXEC_BYTES_MAX).await?;
    if body.is_empty() {
        return Ok(json!({}));
    }
    serde_json::from_slice(&body)
        .map_err(|error| DockerError::bad(format!("invalid JSON: {error}")))
}
