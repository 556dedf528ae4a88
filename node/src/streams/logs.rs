//! Streams a container VM's logs from the datastore, whichever hosts ran it.
//!
//! Guarantees:
//! - The container VM does not need to be running.
//! - Output is read at the client's pace.
//! - A client that follows a migrating run is redirected, so that this host can shut down.

use super::{StreamContext, StreamEnd, close, locate, moved, reachable_datastore, refuse, send};
use crate::agent::{Locate, Located};
use crate::output::{Logs, LogsRequest, OutputChunk};
use crate::vm::VmHandle;
use berth_model::stream::{FromNode, StreamRefusal, ToNode};
use berth_model::{ContainerId, DatastoreId};
use berth_node_base::error_chain::with_causes;
use berth_wire::link::{Link, LinkReceiver, LinkSender};
use std::time::Duration;

/// After a run has migrated, a client that follows its log is redirected only once the lines before
/// the requested tail have been skipped. This is the interval for checking that.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Streams logs to a client. With `from`, only the request's last run is read, starting at that
/// offset.
pub async fn serve(
    link: Link,
    context: &StreamContext,
    datastore: DatastoreId,
    container: ContainerId,
    request: LogsRequest,
    from: Option<u64>,
) -> Result<(), StreamRefusal> {
    let located = match from {
        // An offset means that the client was redirected to this host after a migration, so wait
        // for the run to arrive.
        Some(_) => locate(context, container, request.epoch).await.ok(),
        None => context.agent.ask(Locate(container)).await.flatten(),
    };
    let located = located.filter(|located| located.epoch == request.epoch);
    // Prefer the container directory that the agent reports. It differs from the directory on the
    // requested datastore if the container was just removed or its delta disk was migrated.
    let directory = &match (&located, reachable_datastore(context, datastore)) {
        // The files of a stopped container may have moved since its last run.
        (Some(Located { run: None, .. }), Ok(datastore))
            if tokio::fs::try_exists(datastore.container(container)).await.unwrap_or(false) =>
        {
            datastore.container(container)
        }
        (Some(located), Ok(_)) => located.directory.clone(),
        (Some(located), Err(_)) if from.is_some() => located.directory.clone(),
        (None, Ok(datastore)) => datastore.container(container),
        (Some(_) | None, Err(refusal)) => return refuse(link, refusal).await,
    };
    let run = located.as_ref().and_then(|located| located.run.clone()).filter(|_| request.follow);
    let opened = match from {
        Some(offset) => Logs::open_at(directory, request, offset).await,
        None => Logs::open(directory, request).await,
    };
    let mut logs = match opened {
        Ok(logs) => logs,
        Err(error) => return refuse(link, StreamRefusal::Other(with_causes(&error))).await,
    };
    // Also end the log when the agent's in-memory state shows that the run has ended, because a
    // full datastore may have prevented writing the exit file.
    if let Some(located) = located {
        logs.end_with(&located.readers());
    }
    let (mut sender, mut receiver) = link.split();
    let output = async {
        match send(&mut sender, &FromNode::Accepted).await {
            Ok(()) => pump(&mut sender, logs, run.as_ref()).await,
            Err(end) => end,
        }
    };
    let end = tokio::select! {
        end = output => end,
        () = wait_for_disconnect(&mut receiver) => StreamEnd::Gone,
    };
    close(sender, end).await;
    Ok(())
}

async fn pump(sender: &mut LinkSender, mut logs: Logs, run: Option<&VmHandle>) -> StreamEnd {
    let mut host = None;
    loop {
        if let Some((to, offset)) = host.zip(logs.offset()) {
            return StreamEnd::Moved(to, offset);
        }
        let chunk = tokio::select! {
            biased;
            to = moved(run), if host.is_none() => {
                host = Some(to);
                continue;
            }
            chunk = logs.next() => chunk,
            () = tokio::time::sleep(POLL_INTERVAL), if host.is_some() => continue,
        };
        let sent = match chunk {
            Some(Ok(chunk)) => send(sender, &as_output(chunk)).await,
            Some(Err(error)) => return StreamEnd::Failed(with_causes(&error)),
            None => return StreamEnd::End,
        };
        if let Err(end) = sent {
            return end;
        }
    }
}

/// Completes when the client disconnects. While a followed log is quiet, only reading the
/// connection can detect that.
pub async fn wait_for_disconnect(receiver: &mut LinkReceiver) {
    while let Ok(Some(ToNode::Data(_) | ToNode::Eof | ToNode::Request(_))) =
        receiver.receive::<ToNode>().await
    {}
}

pub(super) fn as_output(chunk: OutputChunk) -> FromNode {
    FromNode::Output { stream: chunk.stream, time_ns: chunk.time_ns, data: chunk.data }
}
