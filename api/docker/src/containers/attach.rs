//! `docker attach`, and the attach half of `docker run`. A hijacked connection carries the output
//! of a run from its first byte, and stdin in the other direction.
//!
//! ```text
//!  101 or 200 at once ─► the run to attach to ─► a node's stream ─► output ──► client
//!                        (`awaited_run`)               ▲                          │
//!                                                      └───────── stdin ◄─────────┘
//! ```
//!
//! A client attaches before it starts the container.
//!
//! Does not: treat an upgraded client as disconnected when it closes its sending side. The stock
//! client closes it immediately when it has no stdin.

use super::awaited_run::{self, AwaitedRun, RunPhase};
use super::hijack::{at_eof, client_gone, hijack};
use super::output::{Output, OutputOptions};
use super::websocket;
use crate::answer::{self, Answer, BodySender};
use crate::call::Call;
use crate::error::DockerError;
use crate::takeover;
use berth_api_operations::containers::input::{AtEof, SessionEnd, Stdin, feed};
use berth_api_operations::containers::output::{self, ClientGone, Forwarded, OutputSink};
use berth_api_operations::containers::{follow_migration, logs};
use berth_api_operations::streams::StreamError;
use berth_docker_notation::container::detach::DetachKeys;
use berth_model::stream::{OutputFrom, StreamRequest};
use berth_model::{ContainerVm, DockerAction, Epoch};
use hyper::body::Body as _;
use hyper::header::{self, HeaderMap};
use tokio::sync::{Mutex, mpsc};

/// Maximum size of an attach request's body. Some clients repeat their query in the body.
const BODY_MAX: usize = 64 << 10;

/// How the client's connection is taken over from HTTP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AttachTransport {
    /// The client requested a connection upgrade.
    Upgrade,
    /// The client requested no connection upgrade, but still expects a raw stream after the
    /// response headers.
    Plain,
    WebSocket,
}

/// The parameters of an attach request.
struct Attach {
    run: AwaitedRun,
    logs: bool,
    stream: bool,
    stdin: bool,
    at_eof: AtEof,
    keys: Option<DetachKeys>,
    output_options: OutputOptions,
}

pub async fn attach(call: Call) -> Result<Answer, DockerError> {
    let transport = if wants_upgrade(call.request.headers()) {
        AttachTransport::Upgrade
    } else {
        AttachTransport::Plain
    };
    attach_by(transport, call).await
}

pub async fn attach_websocket(call: Call) -> Result<Answer, DockerError> {
    attach_by(AttachTransport::WebSocket, call).await
}

async fn attach_by(transport: AttachTransport, mut call: Call) -> Result<Answer, DockerError> {
    let view = call.view().await?;
    let vm = view.container(&call.name)?;
    check_can_attach(vm, &call.name)?;
    let attach = read(transport, &call, vm, view.fleet.index())?;
    let answer = match transport {
        AttachTransport::Upgrade => {
            answer::upgraded(call.version.output_type(attach.output_options.raw))
        }
        AttachTransport::Plain => answer::raw(),
        AttachTransport::WebSocket => websocket::accept(call.request.headers())?,
    };
    if transport == AttachTransport::Plain
        && attach.stdin
        && call.request.body().size_hint().exact().is_none()
    {
        return Err(DockerError::bad(
            "stdin must follow the request and cannot be its body; send Content-Length: 0, or \
             request a connection upgrade",
        ));
    }
    call.body(BODY_MAX).await?;
    call.publish_event(vm, DockerAction::Attached).await;
    let pending_takeover = takeover::request_takeover(&call.request);
    tokio::spawn(async move {
        let Some(connection) = pending_takeover.done().await else { return };
        let (call, keys) = (&call, attach.keys.clone());
        let session = |output, stdin| run(call, attach, output, stdin);
        let serve = |connection| hijack(call, connection, keys, session);
        match transport {
            AttachTransport::Upgrade | AttachTransport::Plain => serve(connection).await,
            AttachTransport::WebSocket => websocket::serve(call, connection, serve).await,
        }
    });
    Ok(answer)
}

fn check_can_attach(vm: &ContainerVm, name: &str) -> Result<(), DockerError> {
    if vm.is_paused() {
        return Err(DockerError::conflict(format!(
            "container {name} is paused, unpause the container before attach"
        )));
    }
    if vm.is_restarting() {
        return Err(DockerError::conflict(format!(
            "container {name} is restarting, wait until the container is running"
        )));
    }
    Ok(())
}

fn read(
    transport: AttachTransport,
    call: &Call,
    vm: &ContainerVm,
    index: u64,
) -> Result<Attach, DockerError> {
    let query = &call.query;
    let keys = DetachKeys::parse(query.text("detachKeys"))?;
    // Before API 1.42, a websocket attach always includes stdin, stdout and stderr.
    let all = transport == AttachTransport::WebSocket && call.version.is_before(42);
    let wants = |stream: &str| all || query.truth(stream);
    let stdin = wants("stdin") && vm.spec.open_stdin;
    let closes_stdin = vm.spec.stdin_once && !vm.spec.tty;
    Ok(Attach {
        run: AwaitedRun::new(vm, index),
        logs: query.truth("logs"),
        stream: query.truth("stream"),
        stdin,
        at_eof: at_eof(transport == AttachTransport::Upgrade, stdin, closes_stdin),
        keys: vm.spec.tty.then_some(keys),
        output_options: OutputOptions {
            stdout: wants("stdout"),
            stderr: wants("stderr"),
            raw: vm.spec.tty || transport == AttachTransport::WebSocket,
            by_line: query.truth("logs") && !query.truth("stream"),
            ..OutputOptions::default()
        },
    })
}

pub fn wants_upgrade(headers: &HeaderMap) -> bool {
    headers.get(header::UPGRADE).is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"tcp"))
}

/// Locates the run, then forwards output and stdin until the run ends or the client disconnects or
/// detaches.
async fn run(call: &Call, attach: Attach, sender: BodySender, stdin: mpsc::Receiver<Stdin>) {
    let mut output = Output::new(attach.output_options.clone(), sender);
    match forward(call, attach, &mut output, stdin).await {
        Ok(Ok(())) | Err(ClientGone) => {}
        Ok(Err(error)) => output.fail(&error).await,
    }
}

async fn forward(
    call: &Call,
    attach: Attach,
    output: &mut Output,
    mut stdin: mpsc::Receiver<Stdin>,
) -> Forwarded {
    if attach.logs
        && let Err(error) = forward_history(call, &attach, output).await?
    {
        return Ok(Err(error));
    }
    if !attach.stream {
        return Ok(Ok(()));
    }
    let opening = awaited_run::open(call, &attach.run, attach.logs, attach.stdin);
    let stream = tokio::select! {
        stream = opening => stream,
        () = output.closed() => return Err(ClientGone),
        () = client_gone(&mut stdin, attach.at_eof), if !attach.stdin => return Err(ClientGone),
        () = call.peer.lost() => return Err(ClientGone),
    };
    let (stream, epoch) = match stream {
        Ok(Some(opened)) => opened,
        Ok(None) => return Ok(Ok(())),
        Err(error) => return Ok(Err(error)),
    };
    let (sender, receiver) = stream.split();
    let (sender, container) = (Mutex::new(sender), attach.run.container);
    let from = |offset| {
        let from = OutputFrom::Offset(offset);
        StreamRequest::Attach { container, epoch, from, stdin: attach.stdin }
    };
    let forwarding = follow_migration::attached(call, container, from, (&sender, receiver), output);
    let session_end = tokio::select! {
        forwarded = forwarding => return forwarded,
        session_end = feed(&sender, &mut stdin, attach.stdin, attach.at_eof, || call.peer.lost()) => session_end,
    };
    let fleet = call.operations.scheduler.watch().borrow().clone();
    if session_end == SessionEnd::Detached
        && let Some(vm) = fleet.container(attach.run.container)
    {
        call.publish_event(vm, DockerAction::Detached).await;
    }
    Ok(Ok(()))
}

/// Forwards the container's earlier output from its log to the client. If the attach request has
/// `stream` set, only earlier runs are included, because the current run is then streamed from its
/// first byte.
async fn forward_history(call: &Call, attach: &Attach, output: &mut Output) -> Forwarded {
    let fleet = call.operations.scheduler.watch().borrow().clone();
    let Some(vm) = fleet.container(attach.run.container) else { return Ok(Ok(())) };
    let epoch = attach.run.epoch;
    let upto = match attach.run.phase {
        RunPhase::Running | RunPhase::Starting if attach.stream => Epoch(epoch.0.saturating_sub(1)),
        RunPhase::Running | RunPhase::Starting | RunPhase::Down => epoch,
    };
    if upto == Epoch(0) {
        return Ok(Ok(()));
    }
    let (host, datastore) = match logs::source(&fleet, vm) {
        Ok(source) => source,
        Err(error) => return Ok(Err(StreamError::Failed(error.message))),
    };
    let request = StreamRequest::Logs {
        container: vm.id,
        datastore,
        epoch: upto,
        follow: false,
        since: None,
        until: None,
        tail: None,
    };
    match call.operations.streams.open(host, request).await {
        Ok(stream) => {
            let (_sender, mut receiver) = stream.split();
            output::forward(&mut receiver, output).await
        }
        Err(error) => Ok(Err(error)),
    }
}
