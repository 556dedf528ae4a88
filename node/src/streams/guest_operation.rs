//! Guest operations, which the guest agent performs for a client: listing processes and files, and
//! copying archives in and out.
//!
//! An operation does not survive a migration. A client that reads an archive is redirected to retry
//! on the new host, and other clients get an error.

use super::exec::pump_input;
use super::{
    PROPAGATION_TIMEOUT, SEND_TIMEOUT, StreamContext, StreamEnd, close, locate, refuse, send,
};
use crate::agent::{InspectVm, InspectionError};
use crate::vm::{Exec, ExecEvents, VmHandle, VmPhase};
use berth_model::container::exec::{FromExec, ToExec};
use berth_model::container::guest_operation::GuestOperation;
use berth_model::guest::ExitCause;
use berth_model::stream::{FromNode, OutputStream, StreamRefusal};
use berth_model::{ContainerId, Epoch};
use berth_node_base::error_chain::with_causes;
use berth_wire::link::{Link, LinkReceiver, LinkSender};
use std::time::Duration;

/// The size limit of a guest operation's error message.
const MESSAGE_MAX: usize = 4096;
/// Maximum time for which a container stays frozen for a guest operation while the operation's
/// client reads no data.
const HALTED_TIMEOUT: Duration = Duration::from_secs(20);
const MOVED: &str =
    "the container has moved to another host during the operation, which is incomplete; try again";

pub async fn serve(
    link: Link,
    context: &StreamContext,
    container: ContainerId,
    epoch: Epoch,
    operation: GuestOperation,
) -> Result<(), StreamRefusal> {
    let is_retryable = matches!(operation, GuestOperation::Pack { .. } | GuestOperation::Export);
    let started = async {
        let located = locate(context, container, epoch).await?;
        let run = located.run.ok_or(StreamRefusal::NotHere(container))?;
        // Wait briefly until the node has finished adopting the run's VM. On timeout, the `exec`
        // call below reports the error.
        let _ = tokio::time::timeout(
            PROPAGATION_TIMEOUT,
            run.phase().wait_for(|phase| *phase != VmPhase::Adopting),
        )
        .await;
        let started = run.exec(ToExec::Errand(operation)).await;
        started
            .map(|started| (started, run))
            .map_err(|error| StreamRefusal::Other(with_causes(&error)))
    };
    let (started, run) = match started.await {
        Ok(started) => started,
        Err(refusal) => return refuse(link, refusal).await,
    };
    let (mut sender, mut receiver) = link.split();
    let end = match send(&mut sender, &FromNode::Accepted).await {
        Err(end) => end,
        Ok(()) => run_operation(&mut sender, &mut receiver, (started, &run), SEND_TIMEOUT).await,
    };
    close(sender, if is_retryable { end } else { failed_if_moved(end) }).await;
    Ok(())
}

/// Runs the operation with the container's processes frozen.
pub async fn serve_halted(
    link: Link,
    context: &StreamContext,
    container: ContainerId,
    epoch: Epoch,
    operation: GuestOperation,
) -> Result<(), StreamRefusal> {
    let located = locate(context, container, epoch).await;
    let run = match located.and_then(|found| found.run.ok_or(StreamRefusal::NotHere(container))) {
        Ok(run) => run,
        Err(refusal) => return refuse(link, refusal).await,
    };
    let (mut sender, mut receiver) = link.split();
    let end = match send(&mut sender, &FromNode::Accepted).await {
        Err(end) => end,
        Ok(()) => {
            let work = async {
                match run.exec(ToExec::Errand(operation)).await {
                    Ok(started) => {
                        let end = run_operation(
                            &mut sender,
                            &mut receiver,
                            (started, &run),
                            HALTED_TIMEOUT,
                        );
                        failed_if_moved(end.await)
                    }
                    Err(error) => StreamEnd::Failed(with_causes(&error)),
                }
            };
            run.halted(work).await.unwrap_or_else(|error| {
                let reason = with_causes(&error);
                StreamEnd::Failed(format!("cannot freeze the container's processes: {reason}"))
            })
        }
    };
    close(sender, end).await;
    Ok(())
}

/// Runs the operation on a stopped container's files, in a temporary inspection VM. That VM is
/// booted if none is running.
pub async fn serve_offline(
    link: Link,
    context: &StreamContext,
    inspection: InspectVm,
    operation: GuestOperation,
) -> Result<(), StreamRefusal> {
    let inspector = loop {
        let refused = match context.visits.ask(inspection.clone()).await {
            Some(Ok(inspector)) => break inspector,
            Some(Err(InspectionError::Closing(vm))) => {
                // An error means that the VM's actor has stopped, so the VM has also ended.
                let _ = vm.phase().wait_for(|phase| *phase == VmPhase::Ended).await;
                continue;
            }
            Some(Err(InspectionError::Refused(reason))) => reason,
            None => "the node is shutting down".to_owned(),
        };
        return refuse(link, StreamRefusal::Other(refused)).await;
    };
    let (mut sender, mut receiver) = link.split();
    let end = match send(&mut sender, &FromNode::Accepted).await {
        Err(end) => end,
        Ok(()) => {
            let started = async {
                let is_up = |phase: &VmPhase| {
                    matches!(phase, VmPhase::Running { .. } | VmPhase::Ending | VmPhase::Ended)
                };
                // An error means that the VM's actor has stopped. The exec below then reports that.
                let _ = inspector.machine.phase().wait_for(is_up).await;
                inspector.machine.exec(ToExec::Errand(operation)).await
            };
            match started.await {
                Ok(started) => {
                    run_operation(
                        &mut sender,
                        &mut receiver,
                        (started, &inspector.machine),
                        SEND_TIMEOUT,
                    )
                    .await
                }
                Err(_) => StreamEnd::Failed("the container's disks could not be opened".to_owned()),
            }
        }
    };
    close(sender, end).await;
    Ok(())
}

/// Runs the operation until it completes, or until the client accepts no data for `timeout`.
async fn run_operation(
    sender: &mut LinkSender,
    receiver: &mut LinkReceiver,
    (started, run): (Exec, &VmHandle),
    timeout: Duration,
) -> StreamEnd {
    let Exec { handle, stdin, heard: mut events } = started;
    let end = tokio::select! {
        end = pump_output(sender, &mut events, timeout) => end,
        Err(end) = pump_input(receiver, stdin, run) => end,
    };
    if events.is_cut()
        && let Some(to) = run.migrated_to().await
    {
        return StreamEnd::Moved(to, 0);
    }
    // Ignore the error: an operation that has ended needs no detaching.
    let _ = handle.send(ToExec::Leave).await;
    end
}

fn failed_if_moved(end: StreamEnd) -> StreamEnd {
    if matches!(end, StreamEnd::Moved(..)) { StreamEnd::Failed(MOVED.to_owned()) } else { end }
}

async fn pump_output(
    sender: &mut LinkSender,
    events: &mut ExecEvents,
    timeout: Duration,
) -> StreamEnd {
    let mut stderr = Vec::new();
    loop {
        let message = match events.next().await {
            Some(FromExec::Output { stream: OutputStream::Stderr, bytes }) => {
                let room = MESSAGE_MAX - stderr.len();
                stderr.extend_from_slice(&bytes[..bytes.len().min(room)]);
                continue;
            }
            Some(FromExec::Output { stream, bytes }) => {
                FromNode::Output { stream, time_ns: 0, data: bytes }
            }
            Some(FromExec::StartFailed(failure)) => {
                return match send(sender, &FromNode::NotStarted(failure)).await {
                    Ok(()) => StreamEnd::End,
                    Err(end) => end,
                };
            }
            Some(FromExec::Exited(ExitCause::Code(0))) => return StreamEnd::End,
            Some(FromExec::Exited(_)) if !stderr.is_empty() => {
                return StreamEnd::Failed(String::from_utf8_lossy(&stderr).into_owned());
            }
            Some(FromExec::Exited(_)) | None => {
                return StreamEnd::Failed("the container stopped during the operation".to_owned());
            }
            Some(FromExec::Started { .. } | FromExec::StdinCredit { .. }) => continue,
        };
        match tokio::time::timeout(timeout, send(sender, &message)).await {
            Ok(Ok(())) => {}
            Ok(Err(end)) => return end,
            Err(_) => return StreamEnd::Gone,
        }
    }
}
