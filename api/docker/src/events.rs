//! `GET /events`: past and live events of an endpoint's containers and images.
//!
//! Guarantees: a stream that cannot continue is aborted, so that its client retries on another
//! scheduler. This includes streams on a scheduler that has lost contact with its cell.

use super::answer::{self, Answer, BodySender};
use super::call::Call;
use super::error::DockerError;
use berth_api_operations::clock;
use berth_api_operations::listener::stopped;
use berth_docker_notation::event::{self, Message};
use berth_docker_notation::filter::Filters;
use berth_docker_notation::time;
use berth_docker_notation::version::ApiVersion;
use berth_model::{DockerEvent, EndpointId};
use berth_scheduler::{Fleet, Scheduler};
use bytes::Bytes;
use std::io;
use std::time::Duration;
use tokio::time::Instant;

/// Interval between checks for whether the cell has a leader.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Number of consecutive checks that find no Raft leader after which an event stream is aborted. A
/// normal election finishes sooner.
const LEADERLESS_CHECKS_MAX: u32 = 5;

/// The events that a client requested. Times are in nanoseconds since 1970.
struct EventQuery {
    endpoint: EndpointId,
    since: Option<u64>,
    until: Option<u64>,
    filters: Filters,
    version: ApiVersion,
}

/// The client has disconnected, or has received all requested events.
struct StreamDone;

pub(super) async fn follow(call: Call) -> Result<Answer, DockerError> {
    let filters = Filters::parse(call.query.text("filters"), event::FILTERS)?;
    let (since, until) = (time_parameter(&call, "since")?, time_parameter(&call, "until")?);
    if let (Some(from), Some(upto)) = (since, until)
        && from > upto
    {
        let (since, until) = (call.query.text("since"), call.query.text("until"));
        return Err(DockerError::bad(format!(
            "`since` time ({since}) cannot be after `until` time ({until})"
        )));
    }
    let view = call.view().await?;
    let query =
        EventQuery { endpoint: view.endpoint, since, until, filters, version: call.version };
    let (answer, sender) = answer::stream("application/json");
    tokio::spawn(async move {
        let abort_reason = tokio::select! {
            biased;
            abort_reason = query.send_events(&call, &view.fleet, &sender) => abort_reason,
            () = sender.closed() => None,
            () = call.peer.hung_up() => None,
            () = call.credential_invalidated() => Some("the credential has ended"),
            () = stopped(call.operations.stop.clone()) => Some("this scheduler is shutting down"),
            () = leaderless(&call.operations.scheduler) => Some("this scheduler has lost contact with \
                 its cell"),
        };
        if let Some(abort_reason) = abort_reason {
            // Abort the response so that the client notices the interruption and retries on another
            // scheduler.
            if sender.send(Err(io::Error::other(abort_reason))).await.is_err() {
                tracing::debug!("events client disconnected while its stream was being aborted");
            }
        }
    });
    Ok(answer)
}

/// Parses a time parameter. Unlike on other routes, 0 is a valid time here and requests all stored
/// events.
fn time_parameter(call: &Call, name: &str) -> Result<Option<u64>, DockerError> {
    match call.query.text(name) {
        "" => Ok(None),
        text => Ok(Some(time::parse_ns(name, text)?.unwrap_or(0))),
    }
}

/// Resolves once this replica has had no leader for several seconds.
async fn leaderless(scheduler: &Scheduler) {
    let mut checks = 0;
    while checks < LEADERLESS_CHECKS_MAX {
        tokio::time::sleep(LEADER_CHECK_INTERVAL).await;
        checks = if scheduler.replica().leader.is_some() { 0 } else { checks + 1 };
    }
}

impl EventQuery {
    async fn send_event(
        &self,
        docker_event: &DockerEvent,
        sender: &BodySender,
    ) -> Result<(), StreamDone> {
        let is_selected = |message: &Message| {
            event::is_between(message, self.since, self.until)
                && event::exists_in(message, self.version)
                && event::passes(message, &self.filters)
        };
        for message in event::messages(docker_event).into_iter().filter(is_selected) {
            let line = format!("{}\n", event::show(&message));
            sender.send(Ok(Bytes::from(line))).await.map_err(|_| StreamDone)?;
        }
        Ok(())
    }

    /// Sends past events if `since` or `until` was given, then live events. `until` only ends the
    /// wait for live events: all events before that time are sent, however slowly the client reads.
    /// Returns the reason if the stream must be aborted.
    async fn send_events(
        &self,
        call: &Call,
        first: &Fleet,
        sender: &BodySender,
    ) -> Option<&'static str> {
        let end = self.until.map(|until| {
            let now = clock::now().0.saturating_mul(1_000_000);
            Instant::now() + Duration::from_nanos(until.saturating_sub(now))
        });
        if self.since.is_some() || self.until.is_some() {
            for docker_event in first.docker_events_of(self.endpoint) {
                self.send_event(docker_event, sender).await.ok()?;
            }
        }
        let mut index = first.index();
        let mut fleets = call.operations.scheduler.watch();
        loop {
            let is_last = end.is_some_and(|end| end <= Instant::now());
            let fleet = fleets.borrow_and_update().clone();
            let Ok(docker_events) = fleet.docker_events_after(self.endpoint, index) else {
                return Some(
                    "the event stream fell behind, and the missed events are no longer \
                     stored",
                );
            };
            for docker_event in docker_events {
                self.send_event(docker_event, sender).await.ok()?;
            }
            index = index.max(fleet.index());
            if is_last {
                return None;
            }
            let changed = match end {
                Some(end) => tokio::time::timeout_at(end, fleets.changed()).await.unwrap_or(Ok(())),
                None => fleets.changed().await,
            };
            if changed.is_err() {
                return Some("this scheduler is shutting down");
            }
        }
    }
}
