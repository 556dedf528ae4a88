//! The output of a container VM as lines: the last ones, or a stream that follows new ones.

use super::container;
use super::selected::Selected;
use crate::call::Call;
use crate::errors::{OPERATION_PROBLEMS, Problem, ProblemKind};
use crate::operation::{
    Content, EVENT_STREAM, HttpMethod, Operation, ResponseSpec, handler, schema_of,
};
use crate::parameter::{CONSISTENCY, Parameter, ParameterType};
use crate::sse;
use actix_web::HttpResponse;
use berth_api_operations::access::RequiredAccess;
use berth_api_operations::containers::logs::{Log, LogQuery, source};
use berth_api_operations::containers::output::{ClientGone, OutputSink};
use berth_model::Access;
use berth_model::stream::OutputStream;
use berth_model::view::{LogLineView, LogsView};
use berth_model::{HostState, LogDriver, Timestamp};
use bytes::Bytes;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(10);
const TAIL_DEFAULT: u64 = 200;
const LINE_BYTES_MAX: usize = 4096;

pub const OPERATIONS: &[Operation] = &[Operation {
    verb: HttpMethod::Get,
    path: "/v1/container-vms/{container}/logs",
    id: "getContainerVmLogs",
    needs: RequiredAccess::Endpoint(Access::Viewer),
    tag: "container-vms",
    summary: "Get the last lines of output, or follow it.",
    parameters: &[&[
        container("web-1"),
        CONSISTENCY,
        Parameter::query(
            "tail",
            ParameterType::Number { least: 0, most: 5000 },
            "Number of lines. Defaults to 200.",
        ),
        Parameter::query(
            "since_ms",
            ParameterType::Number { least: 0, most: 1 << 52 },
            "Return only lines from this time on.",
        ),
        Parameter::query(
            "all",
            ParameterType::Truth,
            "With `follow`, start at the first line instead of the last `tail` lines.",
        ),
        Parameter::query(
            "follow",
            ParameterType::Truth,
            "Send server-sent events until the run ends: `line` for each line, then `end` or `error`.",
        ),
    ]],
    body: None,
    answers: &[ResponseSpec {
        status: 200,
        summary: "The lines.",
        content: &[Content::Json(schema_of::<LogsView>), Content::Text(EVENT_STREAM)],
        etag: false,
    }],
    problems: OPERATION_PROBLEMS,
    links: &[],
    handler: handler!(logs),
}];

async fn logs(call: Call) -> Result<HttpResponse, Problem> {
    let selected = Selected::any(&call).await?;
    let (context, fleet, vm) = (&selected.context, &selected.view.fleet, selected.vm());
    let conflict = |detail: String| Problem::new(ProblemKind::Conflict, detail);
    if vm.spec.log == LogDriver::None {
        return Err(conflict(
            "the container's log driver is `none`, so its output is not stored".to_owned(),
        ));
    }
    let (follow, all) = (call.flag("follow"), call.flag("all"));
    if all && (!follow || call.text("tail").is_some()) {
        return Err(Problem::new(
            ProblemKind::Contradiction,
            "all: requires `follow`, and cannot be combined with `tail`",
        ));
    }
    let host = source(fleet, vm).ok().map(|(host, _)| host).filter(|_| vm.epoch.0 > 0);
    let unresponsive =
        || conflict(format!("host {} does not respond", host.map_or("", |it| &it.facts.name)));
    if host.is_some_and(|host| matches!(host.state, HostState::Silent { .. })) {
        return Err(unresponsive());
    }
    let tail = (!all).then(|| call.number("tail").unwrap_or(TAIL_DEFAULT));
    let query =
        LogQuery { follow, since: call.number("since_ms").map(Timestamp), until: None, tail };
    let log = tokio::time::timeout(TIMEOUT, Log::open(context, fleet, vm, query)).await;
    let log = log.map_err(|_| unresponsive())?.map_err(|error| call.problem(error))?;
    if follow {
        let (own, limit) = (context.clone(), call.api.limits.follow);
        return sse::respond(&call, context.clone(), |events| async move {
            let mut sink = Followed { events, open: Default::default() };
            if let Some(log) = log {
                let timed_out = |_| {
                    Problem::new(
                        ProblemKind::TimedOut,
                        "the log was followed for too long; follow it again",
                    )
                };
                let forwarded = tokio::time::timeout(limit, log.forward(&own, &mut sink)).await;
                forwarded
                    .map_err(timed_out)?
                    .unwrap_or(Ok(()))
                    .map_err(|error| Problem::of_stream(&error))?;
            }
            Ok(sse::event("end", &serde_json::json!({})))
        });
    }
    let mut lines = Lines::default();
    if let Some(log) = log {
        let forwarded = tokio::time::timeout(TIMEOUT, log.forward(context, &mut lines)).await;
        forwarded
            .map_err(|_| unresponsive())?
            .unwrap_or(Ok(()))
            .map_err(|error| Problem::of_stream(&error))?;
    }
    Ok(HttpResponse::Ok().json(lines.view()))
}

fn line(stream: OutputStream, time_ns: u64, bytes: &[u8]) -> LogLineView {
    LogLineView {
        at_ms: time_ns / 1_000_000,
        stream: if stream == OutputStream::Stderr { "stderr" } else { "stdout" }.to_owned(),
        text: String::from_utf8_lossy(bytes).trim_end_matches('\r').to_owned(),
    }
}

/// Sends each line as an event. Nothing is cut: a longer line than [`FOLLOWED_LINE_MAX`] becomes
/// several.
struct Followed {
    events: sse::Events,
    /// The start time and the bytes of the unfinished line of stdout and of stderr.
    open: [Option<(u64, Vec<u8>)>; 2],
}

const FOLLOWED_LINE_MAX: usize = 1 << 20;

impl OutputSink for Followed {
    async fn write(
        &mut self,
        stream: OutputStream,
        time_ns: u64,
        data: Bytes,
    ) -> Result<(), ClientGone> {
        let open = &mut self.open[usize::from(stream == OutputStream::Stderr)];
        let mut text = String::new();
        for piece in data.split_inclusive(|byte| *byte == b'\n') {
            let (time_ns, bytes) = open.get_or_insert((time_ns, Vec::new()));
            bytes.extend_from_slice(piece.strip_suffix(b"\n").unwrap_or(piece));
            if piece.ends_with(b"\n") || bytes.len() >= FOLLOWED_LINE_MAX {
                text.push_str(&sse::event("line", &line(stream, *time_ns, bytes)));
                *open = None;
            }
        }
        self.events.send_text(text).await
    }

    async fn flush(&mut self) -> Result<(), ClientGone> {
        for (stream, open) in
            [OutputStream::Stdout, OutputStream::Stderr].into_iter().zip(&mut self.open)
        {
            if let Some((time_ns, bytes)) = open.take() {
                self.events.send("line", &line(stream, time_ns, &bytes)).await?;
            }
        }
        Ok(())
    }
}

impl OutputSink for Lines {
    async fn write(
        &mut self,
        stream: OutputStream,
        time_ns: u64,
        data: Bytes,
    ) -> Result<(), ClientGone> {
        self.push(stream, time_ns, &data);
        Ok(())
    }
}

/// Splits a container's output into lines. A chunk of output can end in the middle of a line or of
/// a UTF-8 character.
#[derive(Default)]
struct Lines {
    lines: Vec<(OutputStream, u64, Vec<u8>)>,
    /// Index in `lines` of the unfinished line of stdout and of stderr.
    open: [Option<usize>; 2],
    truncated: bool,
}

impl Lines {
    fn push(&mut self, stream: OutputStream, time_ns: u64, data: &[u8]) {
        let open = &mut self.open[usize::from(stream == OutputStream::Stderr)];
        for piece in data.split_inclusive(|byte| *byte == b'\n') {
            let position = open.unwrap_or_else(|| {
                self.lines.push((stream, time_ns, Vec::new()));
                self.lines.len() - 1
            });
            let (line, text) =
                (&mut self.lines[position].2, piece.strip_suffix(b"\n").unwrap_or(piece));
            let kept_len = text.len().min(LINE_BYTES_MAX - line.len());
            self.truncated |= kept_len < text.len();
            line.extend_from_slice(&text[..kept_len]);
            *open = (!piece.ends_with(b"\n")).then_some(position);
        }
    }

    fn view(self) -> LogsView {
        let truncated = self.truncated;
        LogsView {
            lines: self
                .lines
                .iter()
                .map(|(stream, time_ns, bytes)| line(*stream, *time_ns, bytes))
                .collect(),
            truncated,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_line_is_truncated_and_next_line_is_kept() {
        let mut lines = Lines::default();
        (0..3).for_each(|_| lines.push(OutputStream::Stdout, 0, &[b'x'; 3000]));
        lines.push(OutputStream::Stdout, 0, b"\nnewest\n");
        let LogsView { lines, truncated } = lines.view();
        assert_eq!((lines[0].text.len(), &*lines[1].text, truncated), (4096, "newest", true));
    }

    #[test]
    fn line_is_joined_across_writes_and_interleaved_streams() {
        let mut lines = Lines::default();
        lines.push(OutputStream::Stdout, 1_000_000, b"one\r\ncaf\xc3");
        lines.push(OutputStream::Stderr, 2_000_000, b"oops \xff\n");
        lines.push(OutputStream::Stdout, 3_000_000, b"\xa9\n\nlast");
        let lines = lines.view().lines.into_iter();
        let found: Vec<_> =
            lines.map(|it| format!("{} {} {}", it.at_ms, it.stream, it.text)).collect();
        assert_eq!(
            found,
            [
                "1 stdout one",
                "1 stdout café",
                "2 stderr oops \u{fffd}",
                "3 stdout ",
                "3 stdout last"
            ]
        );
    }
}
