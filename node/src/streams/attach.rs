//! Attaches a client to one run: streams output from the log, and stdin to the process.
//!
//! Guarantees:
//! - Output is read at the client's pace, and the client gets all of it or an error.
//! - A client that stops reading blocks neither the process nor other clients.
//! - A slow client blocks only the process, and only when it is a full log size behind (see
//!   [`crate::output::Readers`]).
//! - Stdin is subject to backpressure from the process.
//! - A disconnect closes stdin if the container VM is configured that way.
//! - If the run migrates, the client is redirected, and undelivered stdin is returned to it.

use super::logs::as_output;
use super::{StreamContext, StreamEnd, close, locate, moved, refuse, send};
use crate::agent::Located;
use crate::output::{Reader, Readers};
use crate::vm::VmHandle;
use berth_model::guest::STDIN_DATA_MAX;
use berth_model::stream::{DATA_MAX, FromNode, OutputFrom, StreamRefusal, ToNode};
use berth_model::{ContainerId, Epoch};
use berth_node_base::error_chain::with_causes;
use berth_wire::link::{Link, LinkReceiver, LinkSender};
use berth_wire::presence::unless_gone;
use bytes::Bytes;
use std::time::Duration;

/// After a run's end, a read of its log may block for this long, or at most twice as long.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);

pub async fn serve(
    link: Link,
    context: &StreamContext,
    container: ContainerId,
    epoch: Epoch,
    from: OutputFrom,
    stdin: bool,
) -> Result<(), StreamRefusal> {
    let located = match locate(context, container, epoch).await {
        Ok(located) => located,
        Err(refusal) => return refuse(link, refusal).await,
    };
    let input = match input(&located, container, stdin) {
        Ok(input) => input,
        Err(refusal) => return refuse(link, refusal).await,
    };
    let readers = located.readers();
    let opened = Reader::attach(&located.directory, epoch, from, &readers).await;
    let reader = match opened {
        Ok(reader) => reader,
        Err(error) => return refuse(link, StreamRefusal::Other(with_causes(&error))).await,
    };
    let (mut sender, mut receiver) = link.split();
    let run = located.run.as_ref();
    let output = async {
        send(&mut sender, &FromNode::Accepted).await?;
        pump_output(&mut sender, reader, &readers, run).await
    };
    // `pump_output` and `pump_input` both return `Ok` only if the run has migrated.
    let end = match tokio::try_join!(output, pump_input(&mut receiver, run, input.as_ref())) {
        Ok((moved, undelivered)) => {
            return_unread_stdin(&mut sender, &mut receiver, moved, undelivered)
                .await
                .err()
                .unwrap_or(StreamEnd::End)
        }
        Err(end) => end,
    };
    close(sender, end).await;
    Ok(())
}

/// Returns the run that receives stdin, or `None` if the client sends no stdin.
fn input(
    located: &Located,
    container: ContainerId,
    stdin: bool,
) -> Result<Option<VmHandle>, StreamRefusal> {
    if !stdin {
        return Ok(None);
    }
    match &located.run {
        // The run has ended, but its output can still be read.
        None => Ok(None),
        Some(run) if run.settings().order.spec.open_stdin => Ok(Some(run.clone())),
        Some(_) => Err(StreamRefusal::NoStdin(container)),
    }
}

/// Sends the run's output to the client until the run ends. If the run migrates, returns the
/// message that redirects the client to the new host.
async fn pump_output(
    sender: &mut LinkSender,
    mut reader: Reader,
    readers: &Readers,
    run: Option<&VmHandle>,
) -> Result<FromNode, StreamEnd> {
    loop {
        let chunk = tokio::select! {
            biased;
            to = moved(run) => return Ok(FromNode::Moved { to, offset: reader.offset() }),
            chunk = unless_stalled(reader.next(), readers) => chunk?.ok_or(StreamEnd::End)?,
        };
        let chunk = chunk.map_err(|error| StreamEnd::Failed(with_causes(&error)))?;
        send(sender, &as_output(chunk)).await?;
    }
}

/// Waits for a read of the log, but fails if it still blocks [`STALL_TIMEOUT`] after the run's end.
async fn unless_stalled<T>(
    read: impl Future<Output = T>,
    readers: &Readers,
) -> Result<T, StreamEnd> {
    let mut read = std::pin::pin!(read);
    loop {
        let has_ended = readers.has_ended();
        match tokio::time::timeout(STALL_TIMEOUT, &mut read).await {
            Ok(result) => return Ok(result),
            Err(_) if has_ended => {
                let text =
                    "the container has stopped, but the datastore with its output does not respond";
                return Err(StreamEnd::Failed(text.into()));
            }
            Err(_) => {}
        }
    }
}

/// Forwards stdin until the client disconnects. If the run migrates, returns the undelivered input.
async fn pump_input(
    receiver: &mut LinkReceiver,
    run: Option<&VmHandle>,
    input: Option<&VmHandle>,
) -> Result<Vec<ToNode>, StreamEnd> {
    // Remember the client's stdin EOF. If the run migrates, the EOF is always returned to the
    // client for resending: it may not have reached the guest, and a duplicate is harmless.
    let mut eof = None;
    loop {
        let received = tokio::select! {
            biased;
            _ = moved(run) => return Ok(eof.into_iter().collect()),
            received = receiver.receive::<ToNode>() => received,
        };
        let undelivered = match (received, input) {
            (Ok(Some(ToNode::Data(data))), _) if data.len() > DATA_MAX => {
                return Err(StreamEnd::Failed("a stdin chunk exceeds 256 KiB".into()));
            }
            (Ok(Some(ToNode::Data(data))), Some(run)) => {
                unless_gone(write(run, Bytes::from(data)), receiver.hung_up()).await
            }
            (Ok(Some(ToNode::Eof)), Some(run)) => {
                eof = Some(ToNode::Eof);
                // Ignore errors: a process that has exited or closed its stdin does not fail the
                // stream.
                unless_gone(run.close_stdin(), receiver.hung_up()).await.map(|_| None)
            }
            (Ok(Some(ToNode::Data(_) | ToNode::Eof)), None) => Some(None),
            (Ok(Some(ToNode::Request(_))), _) => {
                return Err(StreamEnd::Failed("unexpected second request on the stream".into()));
            }
            (Ok(None) | Err(_), _) => None,
        };
        match undelivered {
            Some(None) => {}
            Some(Some(rest)) => return Ok(eof.into_iter().chain([ToNode::Data(rest)]).collect()),
            None => {
                if let Some(run) = input.filter(|run| run.settings().order.spec.stdin_once) {
                    close_stdin(run).await;
                }
                return Err(StreamEnd::Gone);
            }
        }
    }
}

/// Writes to the run's stdin. If the run migrates in the meantime, returns the unwritten bytes.
async fn write(run: &VmHandle, mut rest: Bytes) -> Option<Vec<u8>> {
    while !rest.is_empty() {
        // A write of up to `STDIN_DATA_MAX` bytes is accepted entirely or not at all.
        let count = rest.len().min(STDIN_DATA_MAX);
        if let Err(error) = run.write_stdin(rest.slice(..count)).await {
            // A process that has exited or closed its stdin accepts no more input. The stream has
            // not failed, and its output continues to the end.
            tracing::debug!(error = with_causes(&error), "cannot write to stdin");
            return run.migrated_to().await.map(|_| rest.to_vec());
        }
        rest = rest.slice(count..);
    }
    None
}

/// Sends the client the redirect to the run's new host. Then sends back the `undelivered` stdin,
/// and any more that arrives before the client disconnects, so that the client can resend it there.
pub async fn return_unread_stdin(
    sender: &mut LinkSender,
    receiver: &mut LinkReceiver,
    moved: FromNode,
    undelivered: Vec<ToNode>,
) -> Result<(), StreamEnd> {
    send(sender, &moved).await?;
    for message in undelivered {
        send(sender, &FromNode::Untaken(Box::new(message))).await?;
    }
    while let Some(message) = receiver.receive::<ToNode>().await? {
        send(sender, &FromNode::Untaken(Box::new(message))).await?;
    }
    Ok(())
}

/// Closes the stdin of a process whose client has disconnected.
async fn close_stdin(run: &VmHandle) {
    // Limit the wait for stdin to close. While the process is not reading, input queued by other
    // clients can block the close indefinitely.
    let closing = unless_gone(run.close_stdin(), std::future::ready(()));
    if let Some(Err(error)) = closing.await {
        tracing::debug!(error = with_causes(&error), "cannot close stdin");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn blocked_read_fails_only_after_the_run_has_ended() {
        let readers = Readers::default();
        let mut read = std::pin::pin!(unless_stalled(std::future::pending::<()>(), &readers));
        assert!(tokio::time::timeout(10 * STALL_TIMEOUT, &mut read).await.is_err());
        readers.end();
        let result = tokio::time::timeout(3 * STALL_TIMEOUT, read).await;
        assert!(matches!(result, Ok(Err(StreamEnd::Failed(_)))));
    }
}
