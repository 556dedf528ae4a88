//! A stream of server-sent events: a task that follows the fleet, and the response body that it
//! feeds.
//!
//! A partitioned replica receives no updates. It ends its streams, so their clients resume on
//! another replica. Streams with `consistency=stale` stay open.

use super::feed::{self, EventFeedFilter};
use crate::access::{Caller, Slot};
use crate::v1::call::Call;
use crate::v1::errors::{Problem, ProblemKind};
use crate::v1::page::revision;
use actix_web::HttpResponse;
use actix_web::http::header::CACHE_CONTROL;
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::Instant;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;

use berth_scheduler::{Fleet, Fleets, Scheduler};

/// A client that takes nothing for so long is cut.
const SEND_TIMEOUT: Duration = Duration::from_secs(20);
/// A replica that has known no leader for so long is taken to be cut off: an election is over sooner.
const LEADERLESS: Duration = Duration::from_secs(5);
/// Messages between the task and the socket.
const AHEAD: usize = 4;
/// Revisions looked up at once.
const REVISIONS: usize = 64;

/// How many streams one process serves.
#[derive(Clone, Debug)]
pub struct Streams(Arc<Semaphore>);

impl Streams {
    pub fn new(most: usize) -> Self {
        Self(Arc::new(Semaphore::new(most)))
    }

    fn enter(&self) -> Result<OwnedSemaphorePermit, Problem> {
        let full =
            || Problem::new(ProblemKind::TooMany, "too many streams are open; try again later");
        self.0.clone().try_acquire_owned().map_err(|_| full())
    }
}

/// Opens a stream of what comes after `after`.
pub fn open(call: &Call, after: u64, filter: EventFeedFilter) -> Result<HttpResponse, Problem> {
    let fleets = call.api.scheduler.watch();
    // What is gone already is told as a problem, while there is a status to tell it by.
    feed::revisions(&fleets.borrow(), after, 1, &filter)?;
    // One tenant gets at most an eighth of the streams.
    let share = call.api.limits.streams.div_ceil(8);
    let limits = &call.api.shared.limits;
    let slot = call.caller.endpoint.map(|own| limits.take(own, Slot::EventStream, 1, share));
    let permit = (slot.transpose()?, call.api.streams.enter()?);
    let metrics = call.api.metrics.clone();
    let (sender, receiver) = mpsc::channel(AHEAD);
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
        // What is cut short can be resumed.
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

/// Since when this replica has known no leader.
#[derive(Debug, Default)]
struct Leaderless(Option<Instant>);

impl Leaderless {
    /// Until when one may yet be found; `None` while there is one.
    fn until(&mut self, is_led: bool, now: Instant) -> Option<Instant> {
        self.0 = if is_led { None } else { self.0.or(Some(now)) };
        self.0.map(|since| since + LEADERLESS)
    }
}

struct Follower {
    caller: Caller,
    fleets: Fleets,
    /// `None` for a client that takes whatever this replica has.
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
    /// The client is gone.
    Gone,
    /// It reads too slowly.
    Slow,
}

impl Follower {
    async fn run(mut self) -> Result<(), StreamAbort> {
        self.send("retry: 1000\n\n".to_owned()).await?;
        loop {
            let fleet = self.fleets.borrow_and_update().clone();
            if !self.caller.is_known_still(&fleet) {
                return Ok(());
            }
            if !self.send_revisions(&fleet).await? {
                return Ok(());
            }
            // On a busy cell there is always news, but none may be what the client asked for.
            if self.sent_at.elapsed() >= self.heartbeat {
                self.send_heartbeat(&fleet).await?;
            }
            let now = Instant::now();
            let is_led = |scheduler: &Scheduler| scheduler.replica().leader.is_some();
            let end = self.leaderless.until(self.scheduler.as_ref().is_none_or(is_led), now);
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

    /// Everything up to the fleet's index; false where the stream cannot go on.
    async fn send_revisions(&mut self, fleet: &Fleet) -> Result<bool, StreamAbort> {
        loop {
            let revisions = match feed::revisions(fleet, self.after, REVISIONS, &self.filter) {
                Ok(revisions) => revisions,
                Err(problem) => {
                    let data = serde_json::to_string(&problem.view()).unwrap_or_default();
                    self.send(format!("event: gone\ndata: {data}\n\n")).await?;
                    return Ok(false);
                }
            };
            let full = revisions.len() == REVISIONS;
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

    /// Names what has been looked at, so that a client that resumes skips what it did not ask for.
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
    fn a_stream_outlives_an_election_and_not_much_more() {
        let (began, second) = (Instant::now(), Duration::from_secs(1));
        let mut leaderless = Leaderless::default();
        assert_eq!(leaderless.until(true, began), None);
        let end = Some(began + LEADERLESS);
        assert_eq!(leaderless.until(false, began), end);
        assert_eq!(leaderless.until(false, began + second), end);
        assert_eq!(leaderless.until(true, began + 2 * second), None);
        assert_eq!(leaderless.until(false, began + 3 * second), end.map(|end| end + 3 * second));
    }
}
