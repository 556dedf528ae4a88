//! `docker logs`: output of all runs, from the datastore.

use super::output::{Output, OutputOptions};
use crate::answer::{self, Answer};
use crate::call::Call;
use crate::error::DockerError;
use berth_api_operations::containers::logs::{Log, LogQuery};
use berth_api_operations::containers::output::ClientGone;
use berth_api_operations::outcome;
use berth_api_operations::streams::StreamError;
use berth_docker_notation::container::{log, read_request};
use berth_docker_notation::time;
use berth_model::{ContainerVm, Timestamp, VmState};
use std::time::Duration;

pub async fn logs(call: Call) -> Result<Answer, DockerError> {
    let (stdout, stderr) = (call.query.truth("stdout"), call.query.truth("stderr"));
    if !stdout && !stderr {
        return Err(DockerError::bad("Bad parameters: you must choose at least one stream"));
    }
    let since_ns = time::parse_ns("since", call.query.text("since"))?;
    let until_ns = time::parse_ns("until", call.query.text("until"))?;
    // As in Docker Engine, a `tail` value that is not a line count means all lines.
    let tail = call.query.text("tail").parse::<u64>().ok();
    let mut view = call.view().await?;
    if !call.query.truth("follow") && await_short_run(&call, view.container(&call.name)?).await {
        view.fleet = call.newest();
    }
    let vm = view.container(&call.name)?;
    let raw = vm.spec.tty;
    let (answer, sender) = answer::stream(call.version.output_type(raw));
    let output_options = OutputOptions {
        stdout,
        stderr,
        raw,
        timestamps: call.query.truth("timestamps"),
        details: call.query.truth("details").then(|| details(vm)),
        by_line: true,
        since_ns,
        until_ns,
    };
    let mut output = Output::new(output_options, sender);
    let millis = |ns: Option<u64>| ns.map(|ns| Timestamp(ns / 1_000_000));
    // The node filters log entries in milliseconds, so round `until` up. `Output` then applies the
    // exact nanosecond bound.
    let until = millis(until_ns).map(|until| Timestamp(until.0.saturating_add(1)));
    let query =
        LogQuery { follow: call.query.truth("follow"), since: millis(since_ns), until, tail };
    let Some(log) = Log::open(&call, &view.fleet, vm, query).await? else { return Ok(answer) };
    tokio::spawn(async move {
        let forwarded = tokio::select! {
            forwarded = log.forward(&call, &mut output) => forwarded,
            () = call.peer.hung_up() => return,
            error = call.cut_off() => Ok(Err(StreamError::Failed(error.message))),
        };
        match forwarded {
            Ok(Ok(())) | Err(ClientGone) => {}
            Ok(Err(error)) => output.fail(&error).await,
        }
    });
    Ok(answer)
}

/// Waits for a recently started container to exit, at most until `SHORT_RUN` after its start. Under
/// Docker Engine a short command ends before its client can request the log, so scripts expect
/// `docker logs` to show the complete output. Returns true if this function waited.
async fn await_short_run(call: &Call, vm: &ContainerVm) -> bool {
    const SHORT_RUN: Duration = Duration::from_secs(1);
    let VmState::Running { started_at, .. } = vm.state else { return false };
    let age =
        Duration::from_millis(berth_api_operations::clock::now().0.saturating_sub(started_at.0));
    // Do not wait for an auto-remove container, whose log is deleted when it exits.
    let Some(rest) = SHORT_RUN.checked_sub(age).filter(|_| !vm.spec.auto_remove) else {
        return false;
    };
    let mut fleets = call.operations.scheduler.watch();
    let ended = outcome::settled(&mut fleets, 0, |fleet| {
        fleet.container(vm.id).is_none_or(|now| !outcome::is_up(&now.state)).then_some(())
    });
    // If the container is still running after the timeout, the client gets the log so far.
    let _ = tokio::time::timeout(rest, ended).await;
    true
}

fn details(vm: &ContainerVm) -> String {
    let options = read_request(vm).host_config.and_then(|it| it.log_config?.config);
    let mut text = form_urlencoded::Serializer::new(String::new());
    text.extend_pairs(log::attributes(&options.unwrap_or_default(), vm)).finish().replace('&', ",")
}
