//! Resumes streams on the target host after a run migrates.
//!
//! ```text
//!  source: … output, Moved { to, offset }, stdin that it did not take ─► the same request at `to`, from `offset`
//! ```
//!
//! Guarantees: the client receives each byte of output, and the process each byte of stdin, exactly
//! once and in order. Otherwise the client gets an error.
//!
//! Does not: need a leader, or resume a guest operation. `download` repeats some of those.

use super::output::{ClientGone, Output};
use crate::docker::call::Call;
use crate::streams::{NodeStream, StreamError, StreamReceiver, StreamSender};
use berth_model::stream::{ExecRequest, StreamRefusal, StreamRequest, ToNode};
use berth_model::{ContainerId, ExecId, Host, HostId};
use std::time::Duration;
use tokio::sync::Mutex;

/// So often the fleet is asked where a run is that is not where it went, and so long after each other.
const ATTEMPTS: usize = 5;
const RETRY: Duration = Duration::from_millis(500);
/// So many moves a question about an exec may be behind.
const MOVES: usize = 8;

type Forwarded = Result<Result<(), StreamError>, ClientGone>;

/// Asks `to`, and if that cannot serve it, the host that the fleet knows the container VM at.
pub async fn open(
    call: &Call,
    container: ContainerId,
    mut to: HostId,
    request: &StreamRequest,
) -> Result<NodeStream, StreamError> {
    let fleets = call.docker.scheduler.watch();
    let mut attempts = 1;
    loop {
        let fleet = fleets.borrow().clone();
        let opened = match fleet.host(to) {
            Some(host) => call.docker.streams.open(host, request.clone()).await,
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

/// Asks `host` about an exec, and then each host that its run has gone to.
pub async fn exec(
    call: &Call,
    host: &Host,
    (container, exec): (ContainerId, ExecId),
    ask: ExecRequest,
) -> Result<NodeStream, StreamError> {
    let request = StreamRequest::Exec { container, exec, ask };
    let mut opened = call.docker.streams.open(host, request.clone()).await;
    // After a storage migration the source deletes the run, and then cannot redirect.
    if let Err(StreamError::Refused(StreamRefusal::NotHere(_) | StreamRefusal::NoSuchExec(_))) =
        opened
        && let Some(to) = current_host(call, container).await
        && to != host.id
    {
        opened = open(call, container, to, &request).await;
    }
    follow_redirects(call, container, opened, request).await
}

/// The host that runs the container VM, according to the leader.
async fn current_host(call: &Call, container: ContainerId) -> Option<HostId> {
    let view = call.view().await.ok()?;
    view.fleet.container(container)?.state.charged().map(|(host, _)| host)
}

/// Goes where it is sent, if a request about an exec was answered so.
async fn follow_redirects(
    call: &Call,
    container: ContainerId,
    mut opened: Result<NodeStream, StreamError>,
    mut request: StreamRequest,
) -> Result<NodeStream, StreamError> {
    for _ in 0..MOVES {
        let Err(StreamError::Moved { to, offset: leg }) = opened else { break };
        if let StreamRequest::Exec { ask, .. } = &mut request
            && let ExecRequest::Start { attach, .. } | ExecRequest::Follow { attach, .. } = *ask
            && leg > 0
        {
            *ask = ExecRequest::Follow { attach, leg };
        }
        opened = open(call, container, to, &request).await;
    }
    opened
}

/// Forwards logs to their end. `from` makes the request for those behind an offset.
pub async fn logs(
    call: &Call,
    container: ContainerId,
    mut stream: NodeStream,
    output: &mut Output,
    from: impl Fn(u64) -> StreamRequest,
) -> Forwarded {
    loop {
        let (_sender, mut receiver) = stream.split();
        let forwarded = output.forward(&mut receiver).await?;
        let Err(StreamError::Moved { to, offset }) = forwarded else { return Ok(forwarded) };
        stream = match open(call, container, to, &from(offset)).await {
            Ok(stream) => stream,
            Err(error) => return Ok(Err(error)),
        };
    }
}

/// Forwards the output of an attach or an exec until it ends. `from` is the same as for logs. Stdin
/// is sent through `sender`, and its writer waits while `sender` is disconnected.
pub async fn attached(
    call: &Call,
    container: ContainerId,
    from: impl Fn(u64) -> StreamRequest,
    (sender, mut receiver): (&Mutex<StreamSender>, StreamReceiver),
    output: &mut Output,
) -> Forwarded {
    let mut owed: Option<(tokio::sync::MutexGuard<'_, StreamSender>, Vec<ToNode>)> = None;
    loop {
        // Beside the output, which the process may have to get rid of before it takes more.
        let repeating = owed.take();
        let repeat = async move {
            if let Some((mut sender, untaken)) = repeating {
                for said in &untaken {
                    if sender.send(said).await.is_err() {
                        // The other half hears why.
                        break;
                    }
                }
            }
            std::future::pending::<std::convert::Infallible>().await
        };
        let hear = async {
            let forwarded = output.forward(&mut receiver).await;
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
        let heard = tokio::select! {
            heard = hear => heard,
            never = repeat => match never {},
        };
        let (to, offset, (mut held, untaken)) = match heard {
            Ok(moved) => moved,
            Err(forwarded) => return forwarded,
        };
        let opened = open(call, container, to, &from(offset)).await;
        (*held, receiver) = match follow_redirects(call, container, opened, from(offset)).await {
            Ok(stream) => stream.split(),
            Err(error) => return Ok(Err(error)),
        };
        owed = Some((held, untaken));
    }
}
