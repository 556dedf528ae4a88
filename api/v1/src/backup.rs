//! Streams a backup of the cell from any replica.
//!
//! A backup is one state of the fleet, at least as new as every earlier response. With
//! `consistency=stale` it is this replica's state and needs no leader. `berth backup --verify`
//! detects a truncated backup.

use super::call::Call;
use super::errors::{Problem, ProblemKind};
use super::operation::{Content, HttpMethod, Operation, ResponseSpec, handler};
use super::parameter::CONSISTENCY;
use super::request::{reading, with_freshness};
use actix_web::HttpResponse;
use actix_web::http::header::{CACHE_CONTROL, CONTENT_DISPOSITION};
use berth_api_operations::access::RequiredAccess;
use berth_model::Access;
use berth_scheduler::backup;
use bytes::Bytes;
use std::io;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

/// Capacity, in chunks, of the channel between the backup task and the socket.
const CHANNEL_CAPACITY: usize = 4;
/// A client that accepts no chunk within this time is disconnected.
const SEND_TIMEOUT: Duration = Duration::from_secs(60);

pub const OPERATIONS: &[Operation] = &[Operation {
    verb: HttpMethod::Get,
    path: "/v1/backup",
    id: "getBackup",
    needs: RequiredAccess::Cell(Access::Admin),
    tag: "cell",
    summary: "Download a backup of the cell's state, for `berth restore`.",
    parameters: &[&[CONSISTENCY]],
    body: None,
    answers: &[ResponseSpec {
        status: 200,
        summary: "The backup.",
        content: &[Content::Text("application/octet-stream")],
        etag: false,
    }],
    problems: &[],
    links: &[],
    handler: handler!(get),
}];

async fn get(call: Call) -> Result<HttpResponse, Problem> {
    let permit = call.api.backup_permit().await?;
    let reading = reading(&call).await?;
    let (index, fleet) = (reading.index, reading.fleet.clone());
    let encoding = tokio::task::spawn_blocking(move || backup::write(&fleet));
    let chunks = match encoding.await {
        Ok(Some(chunks)) => chunks,
        Ok(None) => {
            return Err(Problem::new(ProblemKind::NoLeader, "the cell has not been created yet"));
        }
        Err(_) => {
            return Err(Problem::new(ProblemKind::Internal, "the backup could not be encoded"));
        }
    };
    let (sender, receiver) = mpsc::channel(CHANNEL_CAPACITY);
    actix_rt::spawn(async move {
        let is_complete = feed(chunks, &sender, SEND_TIMEOUT).await;
        drop(permit);
        if !is_complete {
            tracing::warn!(index, "a client did not finish downloading its backup");
            // End the stream with an error, so that a client that resumes reading cannot mistake a
            // truncated backup for a complete one.
            let abort_error = io::Error::new(io::ErrorKind::TimedOut, "the client was too slow");
            let _ = sender.send(Err(abort_error)).await;
        }
    });
    let response = HttpResponse::Ok()
        .content_type("application/octet-stream")
        .insert_header((CACHE_CONTROL, "no-store"))
        .insert_header((CONTENT_DISPOSITION, "attachment; filename=\"cell.backup\""))
        .streaming(ReceiverStream::new(receiver));
    Ok(with_freshness(response, &reading))
}

/// Sends all `chunks`. Returns false if the client disconnects or does not accept a chunk within
/// `timeout`.
async fn feed(
    chunks: impl Iterator<Item = Vec<u8>>,
    sender: &mpsc::Sender<io::Result<Bytes>>,
    timeout: Duration,
) -> bool {
    for chunk in chunks {
        let sent = tokio::time::timeout(timeout, sender.send(Ok(chunk.into()))).await;
        if !matches!(sent, Ok(Ok(()))) {
            return false;
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn backup_feed_stops_for_stalled_or_disconnected_client() {
        let chunks = || (0..9).map(|n| vec![n]);
        let (sender, mut receiver) = mpsc::channel(CHANNEL_CAPACITY);
        assert!(!feed(chunks(), &sender, Duration::from_millis(5)).await);
        receiver.close();
        assert!(!feed(chunks(), &sender, SEND_TIMEOUT).await, "the client has disconnected");
        let (sender, mut receiver) = mpsc::channel::<io::Result<Bytes>>(CHANNEL_CAPACITY);
        let receiving = async {
            let mut received = Vec::new();
            while received.len() < 9 {
                received.extend(receiver.recv().await.unwrap().unwrap());
            }
            received
        };
        let outcome = tokio::join!(feed(chunks(), &sender, SEND_TIMEOUT), receiving);
        assert_eq!(outcome, (true, (0..9).collect()));
    }
}
