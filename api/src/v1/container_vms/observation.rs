//! The recent output and the current resource usage of a container VM, read from a node.

use super::container;
use crate::access::RequiredAccess;
use crate::streams::reader::disk_reader;
use crate::streams::{StreamChunk, StreamError};
use crate::v1::call::Call;
use crate::v1::errors::{Problem, ProblemKind};
use crate::v1::lookup;
use crate::v1::operation::{Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use crate::v1::parameter::{CONSISTENCY, Parameter, ParameterType};
use crate::v1::request::reading;
use actix_web::HttpResponse;
use berth_model::stream::{OutputStream, StreamRequest};
use berth_model::view::{LogLineView, LogsView, SampleView};
use berth_model::{Access, Epoch, Host, HostState, LogDriver, VmState};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(10);
const TAIL_DEFAULT: u64 = 200;
const LINE_BYTES_MAX: usize = 4096;

pub const OPERATIONS: &[Operation] = &[
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/container-vms/{container}/logs",
        id: "getContainerVmLogs",
        needs: RequiredAccess::Endpoint(Access::Viewer),
        tag: "container-vms",
        summary: "Get the last lines of output. The Docker API can also follow it.",
        parameters: &[&[
            container("web-1"),
            CONSISTENCY,
            Parameter::query(
                "tail",
                ParameterType::Number { least: 1, most: 5000 },
                "Number of lines. Defaults to 200.",
            ),
        ]],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "The lines.",
            content: &[Content::Json(schema_of::<LogsView>)],
            etag: false,
        }],
        problems: &[ProblemKind::NotFound, ProblemKind::Ambiguous, ProblemKind::Conflict],
        links: &[],
        handler: handler!(logs),
    },
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/container-vms/{container}/usage",
        id: "getContainerVmUsage",
        needs: RequiredAccess::Endpoint(Access::Viewer),
        tag: "container-vms",
        summary: "Measure the resource usage of a running container VM.",
        parameters: &[&[container("mobile"), CONSISTENCY]],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "One sample.",
            content: &[Content::Json(schema_of::<SampleView>)],
            etag: false,
        }],
        problems: &[ProblemKind::NotFound, ProblemKind::Ambiguous, ProblemKind::Conflict],
        links: &[],
        handler: handler!(usage),
    },
];

async fn logs(call: Call) -> Result<HttpResponse, Problem> {
    let fleet = &reading(&call).await?.fleet;
    let vm = lookup::container_vm(&call.caller, fleet, call.path("container"))?;
    if vm.spec.log == LogDriver::None {
        return Err(conflict("the container's log driver is `none`, so its output is not stored"));
    }
    let mut lines = Lines::default();
    if let Some(datastore) = vm.datastore.filter(|_| vm.epoch > Epoch(0)) {
        let host = disk_reader(fleet, vm, datastore, |_| true)
            .ok_or_else(|| conflict("no connected host reaches the container's datastore"))?;
        let tail = Some(call.number("tail").unwrap_or(TAIL_DEFAULT));
        let (container, epoch) = (vm.id, vm.epoch);
        let request = StreamRequest::Logs {
            container,
            datastore,
            epoch,
            follow: false,
            since: None,
            until: None,
            tail,
        };
        read(&call, host, request, |chunk| {
            if let StreamChunk::Output { stream, time_ns, data } = chunk {
                lines.push(stream, time_ns, &data);
            }
            true
        })
        .await?;
    }
    Ok(HttpResponse::Ok().json(lines.view()))
}

async fn usage(call: Call) -> Result<HttpResponse, Problem> {
    let fleet = &reading(&call).await?.fleet;
    let vm = lookup::container_vm(&call.caller, fleet, call.path("container"))?;
    let not_running = || conflict("the container VM is not running");
    let VmState::Running { host, .. } = vm.state else { return Err(not_running()) };
    let request = StreamRequest::Stats { container: vm.id, epoch: vm.epoch, follow: false };
    let mut found = None;
    read(&call, fleet.host(host).ok_or_else(not_running)?, request, |chunk| {
        if let StreamChunk::Stats(sample) = chunk {
            found = Some(sample);
        }
        found.is_none()
    })
    .await?;
    let sample = found.ok_or_else(not_running)?;
    Ok(HttpResponse::Ok().json(SampleView {
        at_ms: sample.time_ns / 1_000_000,
        epoch: vm.epoch.0,
        cpu_microseconds: sample.cpu_ns / 1000,
        memory_bytes: sample.memory.saturating_sub(sample.memory_inactive_files).0,
        memory_limit_bytes: sample.memory_limit.0,
        processes: sample.processes,
        disk_read_bytes: sample.disk_read.0,
        disk_written_bytes: sample.disk_written.0,
        received_bytes: sample.received.0,
        sent_bytes: sample.sent.0,
    }))
}

/// Passes the chunks of a stream to `take`, until the stream ends or `take` returns false.
async fn read(
    call: &Call,
    host: &Host,
    request: StreamRequest,
    mut take: impl FnMut(StreamChunk) -> bool,
) -> Result<(), Problem> {
    let unresponsive = || conflict(format!("host {} does not respond", host.facts.name));
    if matches!(host.state, HostState::Silent { .. }) {
        return Err(unresponsive());
    }
    let reading = async {
        let (_sender, mut receiver) = call.api.nodes().open(host, request).await?.split();
        while receiver.next().await?.is_some_and(&mut take) {}
        Ok::<(), StreamError>(())
    };
    let outcome = tokio::time::timeout(TIMEOUT, reading).await.map_err(|_| unresponsive())?;
    outcome.map_err(|error| conflict(error.to_string()))
}

fn conflict(detail: impl Into<String>) -> Problem {
    Problem::new(ProblemKind::Conflict, detail.into())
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
        let line = |(stream, time_ns, bytes): (OutputStream, u64, Vec<u8>)| LogLineView {
            at_ms: time_ns / 1_000_000,
            stream: if stream == OutputStream::Stderr { "stderr" } else { "stdout" }.to_owned(),
            text: String::from_utf8_lossy(&bytes).trim_end_matches('\r').to_owned(),
        };
        let truncated = self.truncated;
        LogsView { lines: self.lines.into_iter().map(line).collect(), truncated }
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
