//! A stream of server-sent events: a task that follows the fleet, and the response body that it
//! feeds.
//!
//! A partitioned replica receives no updates. It ends its streams, so their clients resume on
//! another replica. Streams with `consistency=stale` stay open.

use super::feed::{self, EventFeedFilter};
use crate::call::Call;
use crate::errors::Problem;
use crate::revision::revision;
use crate::sse::stream_permit;
use actix_web::HttpResponse;
use actix_web::http::header::CACHE_CONTROL;
use berth_api_operations::access::Caller;
use bytes::Bytes;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;

use berth_scheduler::{Fleet, Fleets, Scheduler};

/// A client that accepts no message within this time is disconnected.
const SEND_TIMEOUT: Duration = Duration::from_secs(20);
/// A replica without a leader for this long is assumed to be partitioned. An election takes less
/// time.
const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(5);
/// Capacity, in messages, of the channel between the stream's task and the socket.
const CHANNEL_CAPACITY: usize = 4;
/// Number of revisions read from the feed per batch.
const REVISION_BATCH: usize = 64;

/// Opens a stream of the events after index `after`.
pub fn open(call: &Call, after: u64, filter: EventFeedFilter) -> Result<HttpResponse, Problem> {
    let fleets = call.api.scheduler.watch();
    // Check now whether the start revision has expired, because status 410 can be sent only before
    // the streamed response begins.
    feed::revisions(&fleets.borrow(), after, 1, &filter)?;
    let permit = stream_permit(call)?;
    let metrics = call.api.metrics.clone();
    let (sender, receiver) = mpsc::channel(CHANNEL_CAPACITY);
    let caller = call.caller.clone();
    let (heartbeat, sent_at) = (call.api.limits.heartbeat, Instant::now());
    let scheduler = (!call.is_stale()).then(|| call.api.scheduler.clone());
    let follower = Follower {
        caller,
        fleets,
        scheduler,
        leaderless: Leaderless::default(),
        filter,
        after,
        sender,
        heartbeat,
        sent_at,
    };
    actix_rt::spawn(async move {
        metrics.event_streams.inc();
        // A slow client is disconnected and can resume from its last event id.
        if follower.run().await == Err(StreamAbort::Slow) {
            metrics.event_streams_cut.inc();
        }
        metrics.event_streams.dec();
        drop(permit);
    });
    let body = ReceiverStream::new(receiver).map(Ok::<Bytes, std::io::Error>);
    Ok(HttpResponse::Ok()
        .content_type("text/event-stream")
        .insert_header((CACHE_CONTROL, "no-store"))
        .streaming(body))
}

/// The time since which this replica has had no leader.
#[derive(Debug, Default)]
struct Leaderless(Option<Instant>);

impl Leaderless {
    /// Records whether a leader is known. Returns the deadline for finding a leader, or `None`
    /// while there is a leader.
    fn deadline(&mut self, has_leader: bool, now: Instant) -> Option<Instant> {
        self.0 = if has_leader { None } else { self.0.or(Some(now)) };
        self.0.map(|since| since + LEADERLESS_TIMEOUT)
    }
}

struct Follower {
    caller: Caller,
    fleets: Fleets,
    /// Used to check whether the cell has a leader. `None` for a `consistency=stale` stream, which
    /// stays open without a leader.
    scheduler: Option<Scheduler>,
    leaderless: Leaderless,
    filter: EventFeedFilter,
    after: u64,
    sender: mpsc::Sender<Bytes>,
    heartbeat: Duration,
    sent_at: Instant,
}

/// Why a stream ends early.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StreamAbort {
    /// The client disconnected.
    Gone,
    /// The client reads too slowly.
    Slow,
}

impl Follower {
    async fn run(mut self) -> Result<(), StreamAbort> {
        self.send("retry: 1000\n\n".to_owned()).await?;
        loop {
            let fleet = self.fleets.borrow_and_update().clone();
            if !self.caller.is_still_valid(&fleet) {
                return Ok(());
            }
            if !self.send_revisions(&fleet).await? {
                return Ok(());
            }
            // Check on every iteration whether a heartbeat is due. On a busy cell the wait for a
            // fleet change never times out, even if no event matches the client's filter.
            if self.sent_at.elapsed() >= self.heartbeat {
                self.send_heartbeat(&fleet).await?;
            }
            let now = Instant::now();
            let has_leader = |scheduler: &Scheduler| scheduler.replica().leader.is_some();
            let end = self.leaderless.deadline(self.scheduler.as_ref().is_none_or(has_leader), now);
            if end.is_some_and(|end| end <= now) {
                return Ok(());
            }
            let due = self.sent_at + self.heartbeat;
            let due = end.map_or(due, |end| end.min(due));
            let changed = tokio::time::timeout_at(due, self.fleets.changed());
            tokio::select! {
                changed = changed => match changed {
                    Ok(Ok(())) | Err(_) => {}
                    Ok(Err(_)) => return Ok(()),
                },
                () = self.sender.closed() => return Err(StreamAbort::Gone),
            }
        }
    }

    /// Sends all matching revisions up to the fleet's index. Returns false if the stream must end.
    async fn send_revisions(&mut self, fleet: &Fleet) -> Result<bool, StreamAbort> {
        loop {
            let revisions = match feed::revisions(fleet, self.after, REVISION_BATCH, &self.filter) {
                Ok(revisions) => revisions,
                Err(problem) => {
                    let data = serde_json::to_string(&problem.view()).unwrap_or_default();
                    self.send(format!("event: gone\ndata: {data}\n\n")).await?;
                    return Ok(false);
                }
            };
            let full = revisions.len() == REVISION_BATCH;
            for (index, view) in revisions {
                let data = serde_json::to_string(&view).unwrap_or_default();
                let id = &view.revision.0;
                self.send(format!("id: {id}\nevent: revision\ndata: {data}\n\n")).await?;
                self.after = index;
            }
            if !full {
                self.after = self.after.max(fleet.index());
                return Ok(true);
            }
        }
    }

    /// Sends a heartbeat event whose ID is the last examined revision, so that a client that
    /// reconnects resumes after the events that its filter excluded.
    async fn send_heartbeat(&mut self, fleet: &Fleet) -> Result<(), StreamAbort> {
        let at = revision(fleet, self.after).0;
        self.send(format!("id: {at}\nevent: heartbeat\ndata: {{\"revision\":\"{at}\"}}\n\n")).await
    }

    async fn send(&mut self, text: String) -> Result<(), StreamAbort> {
        match tokio::time::timeout(SEND_TIMEOUT, self.sender.send(text.into())).await {
            Ok(Ok(())) => {
                self.sent_at = Instant::now();
                Ok(())
            }
            Ok(Err(_)) => Err(StreamAbort::Gone),
            Err(_) => Err(StreamAbort::Slow),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_leader_timeout_starts_at_leader_loss_and_resets_on_election() {
        let (start, second) = (Instant::now(), Duration::from_secs(1));
        let mut leaderless = Leaderless::default();
        assert_eq!(leaderless.deadline(true, start), None);
        let end = Some(start + LEADERLESS_TIMEOUT);
        assert_eq!(leaderless.deadline(false, start), end);
        assert_eq!(leaderless.deadline(false, start + second), end);
        assert_eq!(leaderless.deadline(true, start + 2 * second), None);
        assert_eq!(leaderless.deadline(false, start + 3 * second), end.map(|end| end + 3 * second));
    }
}
