//! Execs: additional processes in a running container.
//!
//! The node on the container's host stores the execs, and transfers them when the run migrates. An
//! exec's id identifies its container, so any replica can serve it. Execs are not stored in the
//! Raft log.

use super::input::{AtEof, SessionEnd, Stdin, feed};
use super::output::{Forwarded, OutputSink};
use super::{follow_migration, guest_operations};
use crate::streams::{NodeStream, StreamChunk, StreamError};
use crate::{Context, OperationError, Target, View};
use berth_docker_notation::container::exec::{self, ExecCreate};
use berth_model::container::exec::{ExecSpec, ExecState};
use berth_model::container::guest_operation::GuestOperation;
use berth_model::stream::{ExecRequest, StreamRequest};
use berth_model::{ContainerVm, DockerAction, ExecId, Host};
use berth_scheduler_core::fleet::Prefixed;
use tokio::sync::{Mutex, mpsc};

/// An exec, with its container and the host that stores it.
pub struct Exec<'a> {
    pub id: ExecId,
    pub vm: &'a ContainerVm,
    host: &'a Host,
}

/// The input side of a client that attaches to an exec.
pub struct ExecInput {
    pub stdin: mpsc::Receiver<Stdin>,
    pub at_eof: AtEof,
    /// The initial rows and columns of the terminal.
    pub size: Option<(u16, u16)>,
}

/// Returns the container's host, or an error if the container is not running or is paused.
pub fn host_for_exec(target: Target<'_>) -> Result<&Host, OperationError> {
    let host = target.running_on()?;
    if target.vm.is_paused() {
        return Err(OperationError::conflict(format!(
            "Container {} is paused, unpause the container before exec",
            target.vm.id
        )));
    }
    Ok(host)
}

/// Refuses a `user` whose user or group name the container does not define.
///
/// The guest agent resolves the names as the owner of an empty archive, which changes no file. Any
/// other failure of this check is ignored, because the exec's start resolves the names again.
pub async fn check_user(
    context: &Context,
    target: Target<'_>,
    user: &str,
) -> Result<(), OperationError> {
    host_for_exec(target)?;
    if user.bytes().all(|byte| byte.is_ascii_digit() || byte == b':') {
        return Ok(());
    }
    let owner = Some(user.to_owned());
    let operation = GuestOperation::Unpack { path: "/".to_owned(), keep_kinds: true, owner };
    let Ok(stream) = guest_operations::open(context, target, operation).await else {
        return Ok(());
    };
    let (mut sender, mut receiver) = stream.split();
    // Ignore the send error: the node closes the stream as soon as the lookup has failed.
    let _ = sender.eof().await;
    while let Ok(Some(chunk)) = receiver.next().await {
        if let StreamChunk::NotStarted(failure) = chunk
            && failure.text.starts_with("unable to find ")
        {
            return Err(OperationError::bad(failure.text));
        }
    }
    Ok(())
}

impl<'a> Exec<'a> {
    /// Registers an exec on the container's host, without starting it.
    pub async fn create(
        context: &Context,
        target: Target<'a>,
        settings: ExecCreate,
    ) -> Result<(Exec<'a>, ExecSpec), OperationError> {
        let (vm, host) = (target.vm, host_for_exec(target)?);
        let spec = exec::spec(settings, vm)?;
        let created = Exec { id: ExecId::within(vm.id, &mut rand::rng()), vm, host };
        let request = ExecRequest::Create { epoch: vm.epoch, spec: Box::new(spec.clone()) };
        let stream = created.open(context, request).await;
        drain(stream.map_err(|error| target.stream_error(error))?).await?;
        let action = DockerAction::ExecCreated { exec: created.id, command: exec::command(&spec) };
        context.publish_event(vm, action).await;
        Ok((created, spec))
    }

    /// Finds the container and host of the exec with the id `name`.
    pub fn find(view: &'a View, name: &str) -> Result<Exec<'a>, OperationError> {
        let missing = || OperationError::no_such_exec(name);
        let id: ExecId = name.parse().map_err(|_| missing())?;
        let found = view.fleet.container_by_prefix(view.endpoint, &id.container_prefix());
        let Prefixed::One(vm) = found else { return Err(missing()) };
        let host = vm.state.charged().map(|(host, _)| host).or(vm.last_host);
        let host = host.and_then(|host| view.fleet.host(host)).filter(|_| view.shows(vm));
        Ok(Exec { id, vm, host: host.ok_or_else(missing)? })
    }

    pub async fn state(&self, context: &Context) -> Result<ExecState, OperationError> {
        let (_sender, mut receiver) = self.open(context, ExecRequest::Inspect).await?.split();
        while let Some(chunk) = receiver.next().await? {
            if let StreamChunk::Exec(state) = chunk {
                return Ok(*state);
            }
        }
        Err(OperationError::internal("the container's host returned no state for this exec"))
    }

    pub async fn resize(
        &self,
        context: &Context,
        (rows, columns): (u16, u16),
    ) -> Result<(), OperationError> {
        Ok(drain(self.open(context, ExecRequest::Resize { rows, columns }).await?).await?)
    }

    /// Starts the process without a client. Returns once it runs, or with the reason that it failed
    /// to start.
    pub async fn start_detached(
        &self,
        context: &Context,
        spec: &ExecSpec,
        size: Option<(u16, u16)>,
    ) -> Result<(), OperationError> {
        let (_sender, mut receiver) = self.start(context, spec, false, size).await?.split();
        while let Some(chunk) = receiver.next().await? {
            if let StreamChunk::NotStarted(failure) = chunk {
                return Err(OperationError::bad(exec::not_started(&failure)));
            }
        }
        Ok(())
    }

    /// Starts the process, and relays its stdin and output across migrations until it ends or the
    /// client leaves. `lost` returns a future that resolves when the client has disconnected.
    pub async fn run<L: Future<Output = ()>>(
        &self,
        context: &Context,
        spec: &ExecSpec,
        ExecInput { mut stdin, at_eof, size }: ExecInput,
        sink: &mut impl OutputSink,
        lost: impl Fn() -> L,
    ) -> Forwarded {
        let (sender, receiver) = match self.start(context, spec, true, size).await {
            Ok(stream) => stream.split(),
            Err(error) => return Ok(Err(error)),
        };
        let (sender, container, exec) = (Mutex::new(sender), self.vm.id, self.id);
        let from = |leg| StreamRequest::Exec {
            container,
            exec,
            ask: ExecRequest::Follow { attach: true, leg },
        };
        let forwarding =
            follow_migration::attached(context, container, from, (&sender, receiver), sink);
        let session_end = tokio::select! {
            forwarded = forwarding => return forwarded,
            session_end = feed(&sender, &mut stdin, spec.stdin, at_eof, lost) => session_end,
        };
        if session_end == SessionEnd::Detached {
            context.publish_event(self.vm, DockerAction::ExecDetached { exec }).await;
        }
        Ok(Ok(()))
    }

    async fn start(
        &self,
        context: &Context,
        spec: &ExecSpec,
        attach: bool,
        size: Option<(u16, u16)>,
    ) -> Result<NodeStream, StreamError> {
        let stream = self.open(context, ExecRequest::Start { attach, size }).await?;
        let action = DockerAction::ExecStarted { exec: self.id, command: exec::command(spec) };
        context.publish_event(self.vm, action).await;
        Ok(stream)
    }

    async fn open(
        &self,
        context: &Context,
        request: ExecRequest,
    ) -> Result<NodeStream, StreamError> {
        follow_migration::exec(context, self.host, (self.vm.id, self.id), request).await
    }
}

async fn drain(stream: NodeStream) -> Result<(), StreamError> {
    let (_sender, mut receiver) = stream.split();
    while receiver.next().await?.is_some() {}
    Ok(())
}
