//! Execs: creates, starts, inspects and resizes additional processes in a container.
//!
//! ```text
//!  Create ─► Created ─ Start ─► Starting ─► Running ─► Ended     kept in memory, see [`Execs`]
//!                        └─ attached: output and stdin over this stream, at the client's pace
//! ```
//!
//! Guarantees:
//! - An exec's exit code is available while the exec is remembered, even if its client has
//!   disconnected.
//! - A disconnect closes stdin but does not end the process.
//! - If the run migrates, clients are redirected (see `migration`).
//!
//! Exec state does not survive a node restart. The process keeps running but can no longer be
//! queried.

mod migration;
mod table;

pub use table::Execs;

use super::attach::return_unread_stdin;
use super::{StreamContext, StreamEnd, close, locate, refuse, send, send_link};
use crate::agent::{Locate, Located};
use crate::vm::{Exec, ExecEvents, ExecHandle, ExecStdin, VmError, VmHandle};
use berth_model::container::exec::{FromExec, ToExec};
use berth_model::guest::{ExitCause, StartFailure, Stdio};
use berth_model::stream::{DATA_MAX, ExecRequest, FromNode, OutputStream, StreamRefusal, ToNode};
use berth_model::{ContainerId, ExecId, ExecState, ExecStatus, Fact, HostId};
use berth_node_base::error_chain::with_causes;
use berth_wire::link::{Link, LinkReceiver, LinkSender};
use berth_wire::presence::unless_gone;
use bytes::Bytes;

const SIGKILL: u8 = 9;

/// Identifies one period that an exec spends on one host: from its creation or a migration to the
/// next migration.
#[derive(Clone, Copy)]
struct ExecLeg {
    container: ContainerId,
    exec: ExecId,
    number: u64,
}

/// An exec whose process is starting, or that has just migrated here from another host.
struct StartedExec {
    leg: ExecLeg,
    exec: Exec,
    vm: VmHandle,
    /// Whether the client wants stdout and stderr, in that order.
    wanted: (bool, bool),
}

pub async fn serve(
    link: Link,
    context: &StreamContext,
    execs: &Execs,
    container: ContainerId,
    exec: ExecId,
    request: ExecRequest,
) -> Result<(), StreamRefusal> {
    execs.wait_for_incoming(container).await;
    let unknown = StreamRefusal::NoSuchExec(exec);
    let result = match request {
        ExecRequest::Create { epoch, spec } => match locate(context, container, epoch).await {
            Ok(Located { run: Some(_), .. }) => {
                execs.create((container, epoch), exec, *spec).map(|()| None)
            }
            Ok(Located { run: None, .. }) => Err(StreamRefusal::NotHere(container)),
            Err(refusal) => Err(refusal),
        },
        ExecRequest::Inspect => execs.state(exec).map(Some).ok_or(unknown),
        ExecRequest::Resize { rows, columns } => {
            let known = execs.resize(exec, rows, columns);
            if let Some(Some(handle)) = &known {
                // Ignore the error from an exec that has just ended.
                let _ = handle.send(ToExec::Resize { rows, columns }).await;
            }
            known.map(|_| None).ok_or(unknown)
        }
        ExecRequest::Start { attach, size } => match begin(context, execs, exec, size).await {
            Ok(started) => {
                run(link, execs, started, attach).await;
                return Ok(());
            }
            Err(refusal) => Err(refusal),
        },
        ExecRequest::Follow { attach, leg } => {
            let Some(started) = execs.follow(exec, leg) else { return refuse(link, unknown).await };
            run(link, execs, started, attach).await;
            return Ok(());
        }
    };
    // An ended exec's state cannot change, so report it from this host even if the run has
    // migrated, instead of redirecting the client.
    let is_over = matches!(result, Ok(Some(ExecState { standing: ExecStatus::Ended { .. }, .. })));
    if !is_over && let Some(to) = migration_target(context, container).await {
        close(link.split().0, StreamEnd::Moved(to, 0)).await;
        return Ok(());
    }
    match result {
        Ok(state) => answer(link, state.map(|state| FromNode::Exec(Box::new(state)))).await,
        Err(refusal) => return refuse(link, refusal).await,
    }
    Ok(())
}

async fn migration_target(context: &StreamContext, container: ContainerId) -> Option<HostId> {
    context.agent.ask(Locate(container)).await.flatten()?.run?.migration_target().await
}

async fn answer(mut link: Link, answer: Option<FromNode>) {
    for message in [Some(FromNode::Accepted), answer].into_iter().flatten() {
        if send_link(&mut link, &message).await.is_err() {
            return;
        }
    }
    close(link.split().0, StreamEnd::End).await;
}

async fn begin(
    context: &StreamContext,
    execs: &Execs,
    exec: ExecId,
    size: Option<(u16, u16)>,
) -> Result<StartedExec, StreamRefusal> {
    let (leg, epoch, spec) = execs.begin(exec, size)?;
    let wanted = (spec.stdout, spec.stderr);
    let starting = async {
        let located = locate(context, leg.container, epoch).await?;
        let vm = located.run.ok_or(StreamRefusal::NotHere(leg.container))?;
        let start = ToExec::Start(Box::new(spec.process));
        let keep = |handle: &ExecHandle| execs.change(leg, |one| one.handle = Some(handle.clone()));
        let exec = vm.exec_as(Some(exec), start, keep).await.map_err(|error| {
            if error == VmError::Moved {
                execs.forget(leg);
            }
            StreamRefusal::Other(with_causes(&error))
        })?;
        // Drop the exec's environment variables from the stored spec. They are needed only to start
        // the process, and are the only potentially large field.
        execs.change(leg, |session| session.state.spec.process.environment = Vec::new());
        Ok(StartedExec { leg, exec, vm, wanted })
    };
    starting.await.inspect_err(|_| execs.ended(leg, ExitCause::Code(126).code()))
}

/// Tracks an exec's process until it ends, and relays its I/O while a client is attached.
async fn run(mut link: Link, execs: &Execs, started: StartedExec, attach: bool) {
    let StartedExec { leg, exec: Exec { handle, stdin, heard: mut events }, vm, wanted } = started;
    let failure = tokio::select! {
        failure = until_start(&mut events) => failure,
        // If the container has been paused, the process starts only when the container resumes, so
        // the client may disconnect first.
        () = link.hung_up() => return detach(handle, events, execs, leg, vm).await,
    };
    if let Some(failure) = failure {
        if events.is_cut()
            && let Some(to) = vm.migrated_to().await
        {
            execs.forget(leg);
            return close(link.split().0, StreamEnd::Moved(to, leg.number.saturating_add(1))).await;
        }
        let code = i32::from(failure.code);
        execs.ended(leg, code);
        answer(link, Some(FromNode::NotStarted(failure))).await;
        return send_exit(&vm, leg, code).await;
    }
    // The client may have resized the terminal since it requested the start.
    if let Some(Stdio::Terminal { rows, columns, .. }) =
        execs.state(leg.exec).map(|state| state.spec.process.stdio)
    {
        // Ignore the error from an exec that has just ended.
        let _ = handle.send(ToExec::Resize { rows, columns }).await;
    }
    let accepted = send_link(&mut link, &FromNode::Accepted).await;
    let (mut sender, mut receiver) = link.split();
    let mut code = None;
    // `pump_output` and `pump_input` both return `Ok` only if the run has migrated.
    let pumped = match (accepted, attach) {
        (Err(end), _) => Err(end),
        (Ok(()), false) => Err(StreamEnd::End),
        (Ok(()), true) => tokio::try_join!(
            pump_output(&mut sender, &mut events, &vm, wanted, &mut code),
            pump_input(&mut receiver, stdin, &vm),
        ),
    };
    match (pumped, code) {
        (Ok((to, undelivered)), _) => {
            execs.forget(leg);
            let moved = FromNode::Moved { to, offset: leg.number.saturating_add(1) };
            let returned =
                return_unread_stdin(&mut sender, &mut receiver, moved, undelivered).await;
            close(sender, returned.err().unwrap_or(StreamEnd::End)).await;
        }
        (Err(end), Some(code)) => {
            execs.ended(leg, code);
            close(sender, end).await;
            send_exit(&vm, leg, code).await;
        }
        (Err(end), None) => {
            close(sender, end).await;
            detach(handle, events, execs, leg, vm).await;
        }
    }
}

async fn send_exit(vm: &VmHandle, ExecLeg { container, exec, .. }: ExecLeg, code: i32) {
    vm.report_fact(Fact::ExecEnded { container, exec, code }).await;
}

/// Waits for the process to start. Returns the failure if it did not start.
async fn until_start(events: &mut ExecEvents) -> Option<StartFailure> {
    loop {
        match events.next().await {
            Some(FromExec::Started { .. }) => return None,
            Some(FromExec::StartFailed(failure)) => return Some(failure),
            Some(FromExec::Output { .. } | FromExec::StdinCredit { .. }) => {}
            Some(FromExec::Exited(_)) | None => {
                let text = "the container stopped before the exec started".to_owned();
                return Some(StartFailure { code: 128, text });
            }
        }
    }
}

/// Detaches the client from an exec, and keeps waiting in the background to record its exit code.
async fn detach(
    handle: ExecHandle,
    mut events: ExecEvents,
    execs: &Execs,
    leg: ExecLeg,
    vm: VmHandle,
) {
    execs.change(leg, |session| session.has_client = false);
    // Ignore the error: an exec that has ended needs no detaching.
    let _ = handle.send(ToExec::Leave).await;
    let execs = execs.clone();
    actix_rt::spawn(async move {
        let code = until_exit(&mut events).await;
        if events.is_cut() && vm.migrated_to().await.is_some() {
            return execs.forget(leg);
        }
        execs.ended(leg, code);
        send_exit(&vm, leg, code).await;
    });
}

async fn until_exit(events: &mut ExecEvents) -> i32 {
    loop {
        match events.next().await {
            Some(FromExec::StartFailed(failure)) => return i32::from(failure.code),
            Some(FromExec::Exited(cause)) => return cause.code(),
            Some(
                FromExec::Started { .. } | FromExec::Output { .. } | FromExec::StdinCredit { .. },
            ) => {}
            None => return ExitCause::Signal(SIGKILL).code(),
        }
    }
}

/// Sends output until the process exits, and then sets `code`. If the run migrates, sends all
/// output received so far and returns the new host.
async fn pump_output(
    sender: &mut LinkSender,
    events: &mut ExecEvents,
    vm: &VmHandle,
    (stdout, stderr): (bool, bool),
    code: &mut Option<i32>,
) -> Result<HostId, StreamEnd> {
    let cause = loop {
        let (stream, data) = match events.next().await {
            Some(FromExec::Output { stream, bytes }) => (stream, bytes),
            Some(FromExec::Exited(cause)) => break cause,
            Some(
                FromExec::Started { .. } | FromExec::StartFailed(_) | FromExec::StdinCredit { .. },
            ) => continue,
            None => match vm.migrated_to().await {
                Some(to) => return Ok(to),
                // The exec's events ended without an exit status: the container stopped, which
                // killed the exec.
                None => break ExitCause::Signal(SIGKILL),
            },
        };
        let wanted = match stream {
            OutputStream::Stdout => stdout,
            OutputStream::Stderr => stderr,
        };
        if wanted {
            send(sender, &FromNode::Output { stream, time_ns: 0, data }).await?;
        }
    };
    *code = Some(cause.code());
    Err(StreamEnd::End)
}

/// Forwards stdin until the client disconnects. If the run migrates, returns the undelivered input.
pub async fn pump_input(
    receiver: &mut LinkReceiver,
    mut stdin: ExecStdin,
    vm: &VmHandle,
) -> Result<Vec<ToNode>, StreamEnd> {
    loop {
        let received = tokio::select! {
            biased;
            _ = vm.moved() => return Ok(Vec::new()),
            received = receiver.receive::<ToNode>() => received,
        };
        let undelivered = match received {
            Ok(Some(ToNode::Data(data))) if data.len() > DATA_MAX => {
                return Err(StreamEnd::Failed("a stdin chunk exceeds 256 KiB".into()));
            }
            Ok(Some(ToNode::Data(data))) => {
                let mut rest = Bytes::from(data);
                let written = unless_gone(stdin.write(&mut rest), receiver.hung_up()).await;
                written.ok_or(StreamEnd::Gone)?.err().map(|_| ToNode::Data(rest.into()))
            }
            Ok(Some(ToNode::Eof)) => stdin.close().await.err().map(|_| ToNode::Eof),
            Ok(Some(ToNode::Request(_))) => {
                return Err(StreamEnd::Failed("unexpected second request on the stream".into()));
            }
            Ok(None) | Err(_) => return Err(StreamEnd::Gone),
        };
        // If the stdin write failed because the run migrated, return the undelivered input.
        // Otherwise the process has ended, and the stream stays open for its remaining output.
        if let Some(undelivered) = undelivered
            && vm.migrated_to().await.is_some()
        {
            return Ok(vec![undelivered]);
        }
    }
}
