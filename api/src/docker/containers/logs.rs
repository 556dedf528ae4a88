//! `docker logs`: output of all runs, from the datastore.

use super::follow_migration;
use super::output::{ClientGone, Output, OutputOptions};
use crate::docker::answer::{self, Answer};
use crate::docker::call::Call;
use crate::docker::error::DockerError;
use crate::listener::stopped;
use crate::outcome;
use crate::streams::reader::disk_reader;
use crate::translate::time;
use berth_model::stream::StreamRequest;
use berth_model::{ContainerVm, DatastoreId, Epoch, Host, LogDriver, Timestamp, VmState};
use berth_scheduler::Fleet;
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
    if vm.spec.log == LogDriver::None {
        let text = "configured logging driver does not support reading";
        return Err(DockerError::not_implemented(text));
    }
    let raw = vm.spec.tty;
    let (answer, sender) = answer::stream(call.version.output_type(raw));
    let output_options = OutputOptions {
        stdout,
        stderr,
        raw,
        timestamps: call.query.truth("timestamps"),
        details: call.query.truth("details"),
        by_line: true,
        since_ns,
        until_ns,
    };
    let mut output = Output::new(output_options, sender);
    if vm.epoch == Epoch(0) {
        return Ok(answer);
    }
    let millis = |ns: Option<u64>| ns.map(|ns| Timestamp(ns / 1_000_000));
    let (host, datastore) = source(&view.fleet, vm)?;
    let (container, epoch) = (vm.id, vm.epoch);
    // The node filters log entries in milliseconds, so round `until` up. `Output` then applies the
    // exact nanosecond bound.
    let until = millis(until_ns).map(|until| Timestamp(until.0.saturating_add(1)));
    let request = StreamRequest::Logs {
        container,
        datastore,
        epoch,
        // A stopped container produces no more output, so there is nothing to follow.
        follow: call.query.truth("follow") && outcome::is_up(&vm.state),
        since: millis(since_ns),
        until,
        tail,
    };
    let stream = call.docker.streams.open(host, request).await?;
    tokio::spawn(async move {
        let from = |offset| StreamRequest::LogsFrom { container, datastore, epoch, offset, until };
        let forwarded = tokio::select! {
            forwarded = follow_migration::logs(&call, container, stream, &mut output, from) => forwarded,
            () = call.peer.hung_up() => return,
            () = call.credential_invalidated() => Ok(Err(
                crate::streams::StreamError::Failed("your token has expired or was \
                     revoked".to_owned()),
            )),
            () = stopped(call.docker.stop.clone()) => Ok(Err(
                crate::streams::StreamError::Failed(outcome::SchedulerStopping.to_string()),
            )),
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
    let age = Duration::from_millis(crate::clock::now().0.saturating_sub(started_at.0));
    // Do not wait for an auto-remove container, whose log is deleted when it exits.
    let Some(rest) = SHORT_RUN.checked_sub(age).filter(|_| !vm.spec.auto_remove) else {
        return false;
    };
    let mut fleets = call.docker.scheduler.watch();
    let ended = outcome::settled(&mut fleets, 0, |fleet| {
        fleet.container(vm.id).is_none_or(|now| !outcome::is_up(&now.state)).then_some(())
    });
    // If the container is still running after the timeout, the client gets the log so far.
    let _ = tokio::time::timeout(rest, ended).await;
    true
}

/// Returns a host that can read the container's output, and the datastore that holds the output.
/// Prefers the container's current or last host, and otherwise takes any connected host that
/// reaches the datastore.
pub fn source<'a>(
    fleet: &'a Fleet,
    vm: &ContainerVm,
) -> Result<(&'a Host, DatastoreId), DockerError> {
    source_matching(fleet, vm, |_| true)
}

/// Like [`source`], but considers only hosts that satisfy `fits`.
pub fn source_matching<'a>(
    fleet: &'a Fleet,
    vm: &ContainerVm,
    fits: impl Fn(&Host) -> bool,
) -> Result<(&'a Host, DatastoreId), DockerError> {
    let datastore = vm.datastore.ok_or_else(|| {
        DockerError::conflict(
            "the container has no logs yet: it has not been \
             placed on a datastore",
        )
    })?;

    let host = disk_reader(fleet, vm, datastore, fits).ok_or_else(|| {
        DockerError::unavailable("no connected host can access the container's datastore")
    })?;
    Ok((host, datastore))
}
