//! The current resource usage of a container VM, read from a node.

use super::container;
use crate::call::Call;
use crate::errors::{Problem, ProblemKind};
use crate::lookup;
use crate::operation::{Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use crate::parameter::CONSISTENCY;
use crate::request::reading;
use actix_web::HttpResponse;
use berth_api_operations::access::RequiredAccess;
use berth_api_operations::streams::{StreamChunk, StreamError};
use berth_model::stream::StreamRequest;
use berth_model::view::SampleView;
use berth_model::{Access, Host, HostState, VmState};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(10);

pub const OPERATIONS: &[Operation] = &[Operation {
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
}];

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
        let (_sender, mut receiver) =
            call.api.operations.streams.open(host, request).await?.split();
        while receiver.next().await?.is_some_and(&mut take) {}
        Ok::<(), StreamError>(())
    };
    let outcome = tokio::time::timeout(TIMEOUT, reading).await.map_err(|_| unresponsive())?;
    outcome.map_err(|error| conflict(error.to_string()))
}

fn conflict(detail: impl Into<String>) -> Problem {
    Problem::new(ProblemKind::Conflict, detail.into())
}
