//! A container's output, as a list of lines or as a stream.

use crate::containers::container_path;
use crate::events::{Messages, next_event, parse_data, parse_problem};
use crate::view::{LogLineView, LogsView};
use crate::{Client, ClientError, RequestKind};

/// Selects stored lines. The default selects the last 200.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LogsQuery {
    /// Number of lines from the end, 0 to 5,000.
    pub tail: Option<u32>,
    /// Omits the lines before this time, in milliseconds since 1970 UTC.
    pub since_ms: Option<u64>,
    /// Starts at the first stored line. Only for [`Client::follow_logs`], and without `tail`.
    pub all: bool,
}

impl LogsQuery {
    fn query(&self) -> Vec<(&'static str, String)> {
        let tail = self.tail.map(|tail| ("tail", tail.to_string()));
        let since = self.since_ms.map(|since| ("since_ms", since.to_string()));
        let all = self.all.then(|| ("all", "true".to_owned()));
        tail.into_iter().chain(since).chain(all).collect()
    }
}

/// The followed output of a container. It does not reconnect.
pub struct LogStream(Messages);

impl Client {
    /// Returns the lines of a container's output that `query` selects.
    pub async fn logs_of(
        &self,
        container: &str,
        query: &LogsQuery,
    ) -> Result<LogsView, ClientError> {
        self.get(&container_path(container, "/logs"), &query.query()).await
    }

    /// Streams the lines that `query` selects, and then new lines until the run ends.
    pub async fn follow_logs(
        &self,
        container: &str,
        query: &LogsQuery,
    ) -> Result<LogStream, ClientError> {
        let (path, query) = (container_path(container, "/logs?follow=true"), query.query());
        let messages = self.open_stream(RequestKind::Read, &path, |builder| builder.query(&query));
        Ok(LogStream(messages.await?))
    }
}

impl LogStream {
    /// Waits for the next line. Returns `None` when the run has ended, and an error if the stream
    /// was cut.
    pub async fn next_line(&mut self) -> Result<Option<LogLineView>, ClientError> {
        loop {
            let event = next_event(&mut self.0).await?;
            match event.event.as_str() {
                "line" => return parse_data(&event).map(Some),
                "end" => return Ok(None),
                "error" => return Err(parse_problem(&event)),
                _ => {}
            }
        }
    }
}
