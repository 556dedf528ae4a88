//! Streams a container VM's logs from the datastore, whichever hosts ran it.
//!
//! Guarantees:
//! - The container VM does not need to be running.
//! - Output is read at the client's pace.
//! - A client that follows a migrating run is redirected, so that this host can shut down.

use super::{StreamContext, StreamEnd, close, locate, moved, reach, refuse, send};
use crate::agent::Locate;
use crate::output::{Logs, LogsRequest, OutputChunk};
use crate::vm::VmHandle;
use berth_model::stream::{FromNode, StreamRefusal, ToNode};
use berth_model::{ContainerId, DatastoreId};
use berth_node_base::error_chain::with_causes;
use berth_wire::link::{Link, LinkReceiver, LinkSender};
use std::time::Duration;

/// Between looks whether one who skips lines of a run that has moved is past them.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// `from`: of the request's last run alone, from this offset.
pub async fn serve(
    link: Link,
    around: &StreamContext,
    datastore: DatastoreId,
    container: ContainerId,
    request: LogsRequest,
    from: Option<u64>,
) -> Result<(), StreamRefusal> {
    let located = match from {
        // It is just coming.
        Some(_) => locate(around, container, request.epoch).await.ok(),
        None => around.agent.ask(Locate(container)).await.flatten(),
    };
    let located = located.filter(|located| located.epoch == request.epoch);
    // It lies elsewhere of a container that was removed just now, and of one that has brought its delta along.
    let directory = &match (&located, reach(around, datastore)) {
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
    // Of an end that a full datastore does not tell only the run's own node knows.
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
        () = left(&mut receiver) => StreamEnd::Gone,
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
        let piece = tokio::select! {
            biased;
            to = moved(run), if host.is_none() => {
                host = Some(to);
                continue;
            }
            piece = logs.next() => piece,
            () = tokio::time::sleep(POLL_INTERVAL), if host.is_some() => continue,
        };
        let sent = match piece {
            Some(Ok(piece)) => send(sender, &as_output(piece)).await,
            Some(Err(error)) => return StreamEnd::Failed(with_causes(&error)),
            None => return StreamEnd::End,
        };
        if let Err(end) = sent {
            return end;
        }
    }
}

/// A client that follows a quiet log says nothing; only its link tells that it has left.
pub async fn left(receiver: &mut LinkReceiver) {
    while let Ok(Some(ToNode::Data(_) | ToNode::Eof | ToNode::Request(_))) =
        receiver.receive::<ToNode>().await
    {}
}

pub(super) fn as_output(piece: OutputChunk) -> FromNode {
    FromNode::Output { stream: piece.stream, time_ns: piece.time_ns, data: piece.data }
}
