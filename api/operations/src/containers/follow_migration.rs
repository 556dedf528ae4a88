//! Resumes streams on the target host after a run migrates.
//!
//! ```text
//!  source: … output, Moved { to, offset }, unconsumed stdin ─► the same request at `to`, from `offset`
//! ```
//!
//! Guarantees: the client receives each byte of output, and the process each byte of stdin, exactly
//! once and in order. Otherwise the client gets an error.
//!
//! Does not: need a leader, or resume a guest operation. `download` repeats some guest operations
//! instead.

use super::output::{self, Forwarded, OutputSink};
use crate::Context;
use crate::streams::{NodeStream, StreamError, StreamReceiver, StreamSender};
use berth_model::stream::{ExecRequest, StreamRefusal, StreamRequest, ToNode};
use berth_model::{ContainerId, ExecId, Host, HostId};
use std::time::Duration;
use tokio::sync::Mutex;

/// Maximum number of attempts to open a stream to a migrated run. [`RETRY`] is the delay between
/// attempts.
const ATTEMPTS: usize = 5;
const RETRY: Duration = Duration::from_millis(500);
/// Maximum number of migration redirects that an exec request follows.
const REDIRECTS_MAX: usize = 8;

/// Opens a stream to host `to`. On failure, retries at the host that the fleet records for the
/// container VM.
pub async fn open(
    context: &Context,
    container: ContainerId,
    mut to: HostId,
    request: &StreamRequest,
) -> Result<NodeStream, StreamError> {
    let fleets = context.operations.scheduler.watch();
    let mut attempts = 1;
    loop {
        let fleet = fleets.borrow().clone();
        let opened = match fleet.host(to) {
            Some(host) => context.operations.streams.open(host, request.clone()).await,
            None => Err(StreamError::HostUnknown(to)),
        };
        if matches!(opened, Ok(_) | Err(StreamError::Moved { .. })) || attempts == ATTEMPTS {
            return opened;
        }
        attempts += 1;
        tokio::time::sleep(RETRY).await;
        let fleet = fleets.borrow().clone();
        let Some(vm) = fleet.container(container) else { return opened };
        to = vm.state.charged().map(|(host, _)| host).or(vm.last_host).unwrap_or(to);
    }
}

/// Sends an exec request to `host`, following redirects to each host that the run has migrated to.
pub async fn exec(
    context: &Context,
    host: &Host,
    (container, exec): (ContainerId, ExecId),
    ask: ExecRequest,
) -> Result<NodeStream, StreamError> {
    let request = StreamRequest::Exec { container, exec, ask };
    let mut opened = context.operations.streams.open(host, request.clone()).await;
    // After a migration that also moves the VM's disks, the source host deletes its record of the
    // run and cannot redirect the request, so ask the leader for the VM's new host.
    if let Err(StreamError::Refused(StreamRefusal::NotHere(_) | StreamRefusal::NoSuchExec(_))) =
        opened
        && let Some(to) = current_host(context, container).await
        && to != host.id
    {
        opened = open(context, container, to, &request).await;
    }
    follow_redirects(context, container, opened, request).await
}

/// Returns the host that runs the container VM, according to the leader.
async fn current_host(context: &Context, container: ContainerId) -> Option<HostId> {
    let view = context.view().await.ok()?;
    view.fleet.container(container)?.state.charged().map(|(host, _)| host)
}

/// Follows the `Moved` redirects, if any, in the response to an exec request.
async fn follow_redirects(
    context: &Context,
    container: ContainerId,
    mut opened: Result<NodeStream, StreamError>,
    mut request: StreamRequest,
) -> Result<NodeStream, StreamError> {
    for _ in 0..REDIRECTS_MAX {
        let Err(StreamError::Moved { to, offset: leg }) = opened else { break };
        if let StreamRequest::Exec { ask, .. } = &mut request
            && let ExecRequest::Start { attach, .. } | ExecRequest::Follow { attach, .. } = *ask
            && leg > 0
        {
            *ask = ExecRequest::Follow { attach, leg };
        }
        opened = open(context, container, to, &request).await;
    }
    opened
}

/// Forwards logs until they end, across migrations. `from` builds the request that resumes at a
/// given offset.
pub async fn logs(
    context: &Context,
    container: ContainerId,
    mut stream: NodeStream,
    sink: &mut impl OutputSink,
    from: impl Fn(u64) -> StreamRequest,
) -> Forwarded {
    loop {
        let (_sender, mut receiver) = stream.split();
        let forwarded = output::forward(&mut receiver, sink).await?;
        let Err(StreamError::Moved { to, offset }) = forwarded else { return Ok(forwarded) };
        stream = match open(context, container, to, &from(offset)).await {
            Ok(stream) => stream,
            Err(error) => return Ok(Err(error)),
        };
    }
}

/// Forwards the output of an attach or an exec until it ends. `from` builds the request that
/// resumes at a given offset. Stdin is sent through `sender`, whose lock is held while
/// reconnecting.
pub async fn attached(
    context: &Context,
    container: ContainerId,
    from: impl Fn(u64) -> StreamRequest,
    (sender, mut receiver): (&Mutex<StreamSender>, StreamReceiver),
    sink: &mut impl OutputSink,
) -> Forwarded {
    let mut pending_stdin: Option<(tokio::sync::MutexGuard<'_, StreamSender>, Vec<ToNode>)> = None;
    loop {
        // Resend the stdin that the migration's source host did not consume. Do so while forwarding
        // output, because the process may block on writing output before it reads more input.
        let to_resend = pending_stdin.take();
        let resend = async move {
            if let Some((mut sender, untaken)) = to_resend {
                for message in &untaken {
                    if sender.send(message).await.is_err() {
                        // Stop resending stdin. The receiving half of the node stream reports the
                        // send error.
                        break;
                    }
                }
            }
            std::future::pending::<std::convert::Infallible>().await
        };
        let receive = async {
            let forwarded = output::forward(&mut receiver, sink).await;
            let Ok(Err(StreamError::Moved { to, offset })) = forwarded else {
                return Err(forwarded);
            };
            let closing = async {
                let mut sender = sender.lock().await;
                sender.close().await.map(|()| sender)
            };
            let closed = tokio::try_join!(closing, receiver.untaken());
            closed.map(|closed| (to, offset, closed)).map_err(|error| Ok(Err(error)))
        };
        let received = tokio::select! {
            received = receive => received,
            never = resend => match never {},
        };
        let (to, offset, (mut guard, untaken)) = match received {
            Ok(moved) => moved,
            Err(forwarded) => return forwarded,
        };
        let opened = open(context, container, to, &from(offset)).await;
        (*guard, receiver) = match follow_redirects(context, container, opened, from(offset)).await
        {
            Ok(stream) => stream.split(),
            Err(error) => return Ok(Err(error)),
        };
        pending_stdin = Some((guard, untaken));
    }
}
