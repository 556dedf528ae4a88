//! The event stream, which resumes automatically after an interruption.
//!
//! Every revision after the starting revision is delivered once and in order, across any number of
//! interruptions and schedulers. An expired revision ends the stream with the API's problem
//! document. The API does the filtering.

use crate::answer::EventMeter;
use crate::view::{EventPageView, ProblemView, RevisionView};
use crate::{Asked, Client, ClientError};
use berth_model::revision::OpaqueRevision;
use eventsource_stream::{Event, EventStreamError, Eventsource as _};
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream, Stream};
use std::time::Duration;

/// Filters for a page or stream of events.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventsQuery {
    /// Returns only events after this revision. If unset, a stream starts at the newest revision
    /// and a page starts at the oldest retained event.
    pub after: Option<OpaqueRevision>,
    /// Returns only events about this endpoint's objects.
    pub endpoint: Option<String>,
    /// Returns only events about objects of this kind, such as `host` or `container-vm`.
    pub kind: Option<String>,
    /// Maximum number of events per page, 1 to 1,000. Streams ignore it.
    pub limit: Option<u32>,
}

impl EventsQuery {
    fn query(&self) -> Vec<(&'static str, String)> {
        let mut query: Vec<(&'static str, String)> = Vec::new();
        query.extend(self.after.iter().map(|after| ("after", after.0.clone())));
        for (name, value) in [("endpoint", &self.endpoint), ("kind", &self.kind)] {
            query.extend(value.iter().map(|value| (name, value.clone())));
        }
        query.extend(self.limit.iter().map(|limit| ("limit", limit.to_string())));
        query
    }
}

/// Idle timeout of an event stream. The API sends a heartbeat every 10 s.
const SILENCE: Duration = Duration::from_secs(40);
/// Overall timeout of one stream connection. Very long, because the idle timeout detects dead
/// connections.
const LIFE: Duration = Duration::from_secs(86_400);
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(5);

impl Client {
    /// Returns the newest revision, the starting point for a stream of future events.
    pub async fn newest(&self) -> Result<OpaqueRevision, ClientError> {
        match self.cell().await {
            // Tenants may not read `/v1/cell`, so get the revision from the events instead.
            Err(error) if error.problem().is_some_and(|problem| problem.status == 403) => {
                Ok(self.newest_events(None, 1).await?.after)
            }
            cell => Ok(cell?.revision),
        }
    }

    /// Fetches a page of events after a revision, or from the oldest retained event.
    pub async fn events(
        &self,
        after: Option<&OpaqueRevision>,
    ) -> Result<EventPageView, ClientError> {
        self.events_of(&EventsQuery { after: after.cloned(), ..EventsQuery::default() }).await
    }

    /// Fetches a page of the events that match `query`.
    pub async fn events_of(&self, query: &EventsQuery) -> Result<EventPageView, ClientError> {
        self.get("/v1/events", &query.query()).await
    }

    /// Streams every revision after `after`, or all future revisions if `after` is `None`. Resumes
    /// without gaps after a disconnect, on any scheduler. An error ends the stream, for example if
    /// the requested revision has expired or never existed.
    pub fn follow(
        &self,
        after: Option<OpaqueRevision>,
    ) -> impl Stream<Item = Result<RevisionView, ClientError>> + Send + use<> {
        self.follow_some(EventsQuery { after, ..EventsQuery::default() })
    }

    /// Like [`Client::follow`], but streams only the events that match `query`.
    pub fn follow_some(
        &self,
        query: EventsQuery,
    ) -> impl Stream<Item = Result<RevisionView, ClientError>> + Send + use<> {
        let reader = Reader { client: self.clone(), query, messages: None, failed: 0 };
        stream::unfold(Some(reader), |reader| async move {
            let mut reader = reader?;
            match reader.next().await {
                Ok(revision) => Some((Ok(revision), Some(reader))),
                Err(error) => Some((Err(error), None)),
            }
        })
    }
}

type Messages = BoxStream<'static, Result<Event, EventStreamError<ClientError>>>;

struct Reader {
    client: Client,
    query: EventsQuery,
    messages: Option<Messages>,
    /// Number of consecutive failed attempts, which sets the backoff.
    failed: u32,
}

impl Reader {
    async fn next(&mut self) -> Result<RevisionView, ClientError> {
        loop {
            match self.step().await {
                Ok(revision) => {
                    self.failed = 0;
                    self.query.after = Some(revision.revision.clone());
                    return Ok(revision);
                }
                Err(error) if is_final(&error) => return Err(error),
                Err(_) => {
                    self.messages = None;
                    // Try another scheduler first, because the scheduler that accepted the request
                    // may be faulty.
                    self.client.servers.rotate_left(1);
                    let pause = PAUSE_MIN.saturating_mul(1 << self.failed.min(6)).min(PAUSE_MAX);
                    self.failed += 1;
                    tokio::time::sleep(pause).await;
                }
            }
        }
    }

    /// Reads the next revision, opening a new connection if necessary.
    async fn step(&mut self) -> Result<RevisionView, ClientError> {
        let messages = match &mut self.messages {
            Some(messages) => messages,
            None => {
                if self.query.after.is_none() {
                    // Fix the starting revision first, so that a disconnect before the first
                    // message leaves no gap.
                    self.query.after = Some(self.client.newest().await?);
                }
                let opened = self.client.stream(&self.query).await?;
                self.messages.insert(opened)
            }
        };
        loop {
            let event = match messages.next().await {
                Some(Ok(event)) => event,
                Some(Err(EventStreamError::Transport(error))) => return Err(error),
                Some(Err(EventStreamError::Utf8(_) | EventStreamError::Parser(_))) | None => {
                    return Err(ClientError::StreamEnded);
                }
            };
            if let Some(revision) = understood(&event)? {
                return Ok(revision);
            }
            // A heartbeat advances the resume position past revisions that had no matching events.
            if event.event == "heartbeat" && !event.id.is_empty() {
                self.query.after = Some(OpaqueRevision(event.id));
            }
        }
    }
}

/// Parses a server-sent event. Returns `None` for other event types, such as heartbeats or types
/// added by a later version.
fn understood(event: &Event) -> Result<Option<RevisionView>, ClientError> {
    match event.event.as_str() {
        "revision" => serde_json::from_str(&event.data).map(Some).map_err(ClientError::Content),
        "gone" => {
            let problem: ProblemView =
                serde_json::from_str(&event.data).map_err(ClientError::Content)?;
            Err(ClientError::Problem(Box::new(problem)))
        }
        _ => Ok(None),
    }
}

impl Client {
    async fn stream(&self, query: &EventsQuery) -> Result<Messages, ClientError> {
        let query = query.query();
        let response = self
            .send(Asked::Read, "/v1/events", |request| {
                request.query(&query).header("accept", "text/event-stream").timeout(LIFE)
            })
            .await?;
        // Any received bytes reset the idle timeout, whatever their content.
        let begun = (response, EventMeter::default());
        let bytes = stream::unfold(begun, |(mut response, mut meter)| async move {
            let piece = match tokio::time::timeout(SILENCE, response.chunk()).await {
                Ok(Ok(Some(chunk))) => meter.count(&chunk).map(|()| chunk),
                Ok(Err(source)) => Err(ClientError::Answer(source)),
                Ok(Ok(None)) | Err(_) => return None,
            };
            Some((piece, (response, meter)))
        });
        Ok(events_in(bytes.boxed()).boxed())
    }
}

/// The UTF-8 byte order mark (BOM). `eventsource-stream` panics if a stream begins with it.
const MARK: &[u8] = "\u{feff}".as_bytes();

/// Parses a stream of byte chunks into server-sent events, skipping a leading BOM.
fn events_in<B: AsRef<[u8]>, E>(
    pieces: impl Stream<Item = Result<B, E>>,
) -> impl Stream<Item = Result<Event, EventStreamError<E>>> {
    let mut begun = false;
    let mut unmarked = move |piece: B| {
        let piece = piece.as_ref();
        // Strip bytewise, since the BOM may span chunks. No meaningful line starts with a BOM byte.
        let is_mark = |byte: &&u8| !begun && MARK.contains(byte);
        let mark = piece.iter().take_while(is_mark).count();
        begun |= mark < piece.len();
        piece[mark..].to_vec()
    };
    pieces.map(move |piece| piece.map(&mut unmarked)).eventsource()
}

/// Returns whether `error` is permanent, so that reconnecting would not help.
fn is_final(error: &ClientError) -> bool {
    match error {
        ClientError::Problem(_) | ClientError::Status { .. } => {
            !matches!(error.status(), Some(429 | 500..=599))
        }
        ClientError::NoServer
        | ClientError::Address(_)
        | ClientError::AuthorityNeeded(_)
        | ClientError::TokenInTheClear(_)
        | ClientError::Setup(_)
        | ClientError::Tls(_)
        | ClientError::CertificateRefused { .. }
        | ClientError::TooLong
        | ClientError::Content(_) => true,
        ClientError::Unreachable { .. }
        | ClientError::Silent(_)
        | ClientError::Answer(_)
        | ClientError::StreamEnded => false,
    }
}

#[cfg(test)]
mod parsers {
    use super::*;
    use berth_fuzz::Fuzz;
    use futures_util::FutureExt as _;
    use std::convert::Infallible;
    use std::error::Error as _;

    const STREAM: &str = r#": still here

event: revision
id: r7
data: {"revision": "r7", "events": [{"revision": "r7", "at_ms": 1, "endpoint": "default",
data: "kind": "host", "id": "h1", "name": "h1", "what": "state", "phase": "running"}]}

event: of-a-later-version
data: {}

"#;
    const GONE: &str = r#"event: gone
data: {"type": "urn:berth:problem:gone", "title": "gone", "status": 410, "detail": "not kept",
data: "code": "gone", "request_id": "1"}

"#;

    #[test]
    fn streams_of_events() {
        let seeds = [STREAM.to_owned(), format!("{STREAM}{GONE}")].map(String::into_bytes);
        let words =
            ["\n\n", "\r", "data:", "event: gone\n", "event: revision\n", "\u{feff}", "null"];
        Fuzz::new(seeds).with_words(&words).run(|input| -> Result<(), String> {
            let pieces = stream::iter(input.chunks(500).map(Ok::<_, Infallible>));
            let mut messages = std::pin::pin!(events_in(pieces));
            while let Some(event) = messages.next().now_or_never().expect("all of it is there") {
                match understood(&event.map_err(|error| error.to_string())?) {
                    // A problem document is a valid end of a stream.
                    Ok(_) | Err(ClientError::Problem(_)) => {}
                    Err(error) => {
                        return Err(error.source().map_or(String::new(), |e| e.to_string()));
                    }
                }
            }
            Ok(())
        });
    }
}
