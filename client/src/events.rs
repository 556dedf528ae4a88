//! The event stream, which resumes automatically after an interruption.
//!
//! Events are grouped by revision, a position in the cell's history. Every revision after the
//! starting revision is delivered once and in order, across any number of interruptions and
//! schedulers. If the scheduler has already discarded the next revision, the stream ends with the
//! API's problem document. Events are filtered by the scheduler, not by the client.

use crate::response::EventMeter;
use crate::view::{EventPageView, ProblemView, RevisionView};
use crate::{Client, ClientError, RequestKind};
use berth_model::revision::OpaqueRevision;
use eventsource_stream::{Event, EventStreamError, Eventsource as _};
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream, Stream};
use reqwest::RequestBuilder;
use serde::de::DeserializeOwned;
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

/// Options of a request for events, in addition to [`EventsQuery`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct EventsOptions {
    /// Returns only events about the object with this full id.
    pub object: Option<String>,
    /// Returns the newest events instead of the oldest. Streams ignore it.
    pub newest: bool,
}

impl EventsOptions {
    fn query(&self, base: &EventsQuery) -> Vec<(&'static str, String)> {
        let mut query = base.query();
        query.extend(self.object.iter().map(|id| ("object", id.clone())));
        query.extend(self.newest.then(|| ("newest", "true".to_owned())));
        query
    }
}

/// Idle timeout of an event stream. The API sends a heartbeat every 10 s.
pub(crate) const STREAM_IDLE_TIMEOUT: Duration = Duration::from_secs(40);
/// Overall timeout of one stream connection. Very long, because the idle timeout detects dead
/// connections.
pub(crate) const STREAM_TIMEOUT: Duration = Duration::from_secs(86_400);
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(5);

impl Client {
    /// Returns the cell's newest revision (position in its history), from which a stream of future
    /// events can start.
    pub async fn newest(&self) -> Result<OpaqueRevision, ClientError> {
        match self.cell().await {
            // Tenants may not read `/v1/cell`, so take the cell's newest revision from a page of
            // events instead.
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

    /// Like [`Client::events_of`], with further options.
    pub async fn events_with(
        &self,
        query: &EventsQuery,
        options: &EventsOptions,
    ) -> Result<EventPageView, ClientError> {
        self.get("/v1/events", &options.query(query)).await
    }

    /// Streams the events of every cell revision after `after`, or of all future revisions if
    /// `after` is `None`. Resumes without gaps after a disconnect, on any scheduler. An error ends
    /// the stream, for example if `after` is too old to be retained or never existed.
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
        self.follow_with(query, EventsOptions::default())
    }

    /// Like [`Client::follow_some`], with further options.
    pub fn follow_with(
        &self,
        query: EventsQuery,
        options: EventsOptions,
    ) -> impl Stream<Item = Result<RevisionView, ClientError>> + Send + use<> {
        let reader =
            Reader { client: self.clone(), query, options, messages: None, failed_attempts: 0 };
        stream::unfold(Some(reader), |reader| async move {
            let mut reader = reader?;
            match reader.next().await {
                Ok(revision) => Some((Ok(revision), Some(reader))),
                Err(error) => Some((Err(error), None)),
            }
        })
    }
}

pub(crate) type Messages = BoxStream<'static, Result<Event, EventStreamError<ClientError>>>;

struct Reader {
    client: Client,
    query: EventsQuery,
    options: EventsOptions,
    messages: Option<Messages>,
    /// Number of consecutive failed attempts to read the event stream, which determines the delay
    /// before reconnecting.
    failed_attempts: u32,
}

impl Reader {
    async fn next(&mut self) -> Result<RevisionView, ClientError> {
        loop {
            match self.step().await {
                Ok(revision) => {
                    self.failed_attempts = 0;
                    self.query.after = Some(revision.revision.clone());
                    return Ok(revision);
                }
                Err(error) if is_final(&error) => return Err(error),
                Err(_) => {
                    self.messages = None;
                    // Reconnect to another scheduler first, because the scheduler that accepted the
                    // last stream request may be faulty.
                    self.client.servers.rotate_left(1);
                    let pause = BACKOFF_MIN
                        .saturating_mul(1 << self.failed_attempts.min(6))
                        .min(BACKOFF_MAX);
                    self.failed_attempts += 1;
                    tokio::time::sleep(pause).await;
                }
            }
        }
    }

    /// Reads the events of the next cell revision from the stream, opening a new connection if
    /// necessary.
    async fn step(&mut self) -> Result<RevisionView, ClientError> {
        let messages = match &mut self.messages {
            Some(messages) => messages,
            None => {
                if self.query.after.is_none() {
                    // Fix the revision at which the stream starts before connecting. If the
                    // connection drops before the first message, the next connection then starts at
                    // the same revision and misses no event.
                    self.query.after = Some(self.client.newest().await?);
                }
                let query = self.options.query(&self.query);
                let opened = self
                    .client
                    .open_stream(RequestKind::Read, "/v1/events", |request| request.query(&query))
                    .await?;
                self.messages.insert(opened)
            }
        };
        loop {
            let event = next_event(messages).await?;
            if let Some(revision) = parse_event(&event)? {
                return Ok(revision);
            }
            // A heartbeat's id is the cell revision that the stream has reached. Store it, so that
            // a reconnect skips the revisions that had no matching events.
            if event.event == "heartbeat" && !event.id.is_empty() {
                self.query.after = Some(OpaqueRevision(event.id));
            }
        }
    }
}

/// Parses a server-sent event that carries the events of one cell revision. Returns `None` for
/// event types without a revision, such as heartbeats or types added by a later version.
fn parse_event(event: &Event) -> Result<Option<RevisionView>, ClientError> {
    match event.event.as_str() {
        "revision" => parse_data(event).map(Some),
        "gone" => Err(parse_problem(event)),
        _ => Ok(None),
    }
}

/// Waits for the next server-sent event. The end of the stream is an error.
pub(crate) async fn next_event(messages: &mut Messages) -> Result<Event, ClientError> {
    match messages.next().await {
        Some(Ok(event)) => Ok(event),
        Some(Err(EventStreamError::Transport(error))) => Err(error),
        Some(Err(EventStreamError::Utf8(_) | EventStreamError::Parser(_))) | None => {
            Err(ClientError::StreamEnded)
        }
    }
}

pub(crate) fn parse_data<T: DeserializeOwned>(event: &Event) -> Result<T, ClientError> {
    serde_json::from_str(&event.data).map_err(ClientError::Content)
}

/// Converts an event that carries a problem document into an error.
pub(crate) fn parse_problem(event: &Event) -> ClientError {
    match parse_data::<ProblemView>(event) {
        Ok(problem) => ClientError::Problem(Box::new(problem)),
        Err(error) => error,
    }
}

impl Client {
    /// Sends a request whose response is a stream of server-sent events.
    pub(crate) async fn open_stream(
        &self,
        kind: RequestKind,
        path: &str,
        customize: impl Fn(RequestBuilder) -> RequestBuilder,
    ) -> Result<Messages, ClientError> {
        let response = self
            .send(kind, path, |request| {
                customize(request).header("accept", "text/event-stream").timeout(STREAM_TIMEOUT)
            })
            .await?;
        // Apply the idle timeout to raw response chunks instead of parsed events, so that any
        // received bytes reset it.
        let initial_state = (response, EventMeter::default());
        let bytes = stream::unfold(initial_state, |(mut response, mut meter)| async move {
            let piece = match tokio::time::timeout(STREAM_IDLE_TIMEOUT, response.chunk()).await {
                Ok(Ok(Some(chunk))) => meter.count(&chunk).map(|()| chunk),
                Ok(Err(source)) => Err(ClientError::Answer(source)),
                Ok(Ok(None)) | Err(_) => return None,
            };
            Some((piece, (response, meter)))
        });
        Ok(parse_events(bytes.boxed()).boxed())
    }
}

/// The UTF-8 byte order mark (BOM). `eventsource-stream` panics if a stream begins with it.
const BOM: &[u8] = "\u{feff}".as_bytes();

/// Parses a stream of byte chunks into server-sent events, skipping a leading BOM.
fn parse_events<B: AsRef<[u8]>, E>(
    chunks: impl Stream<Item = Result<B, E>>,
) -> impl Stream<Item = Result<Event, EventStreamError<E>>> {
    let mut is_past_bom = false;
    let mut strip_bom = move |chunk: B| {
        let chunk = chunk.as_ref();
        // Strip the byte order mark (BOM) byte by byte, because it may span chunks. This cannot
        // remove real data: no field of a server-sent event starts with one of the BOM's bytes.
        let is_bom_byte = |byte: &&u8| !is_past_bom && BOM.contains(byte);
        let bom_length = chunk.iter().take_while(is_bom_byte).count();
        is_past_bom |= bom_length < chunk.len();
        chunk[bom_length..].to_vec()
    };
    chunks.map(move |chunk| chunk.map(&mut strip_bom)).eventsource()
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
    fn arbitrary_server_sent_event_streams_do_not_panic() {
        let seeds = [STREAM.to_owned(), format!("{STREAM}{GONE}")].map(String::into_bytes);
        let words =
            ["\n\n", "\r", "data:", "event: gone\n", "event: revision\n", "\u{feff}", "null"];
        Fuzz::new(seeds).with_words(&words).run(|input| -> Result<(), String> {
            let chunks = stream::iter(input.chunks(500).map(Ok::<_, Infallible>));
            let mut messages = std::pin::pin!(parse_events(chunks));
            while let Some(event) =
                messages.next().now_or_never().expect("the whole input is available")
            {
                match parse_event(&event.map_err(|error| error.to_string())?) {
                    // A scheduler may end the event stream with an API error (a problem document),
                    // so this is not a parse failure.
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
