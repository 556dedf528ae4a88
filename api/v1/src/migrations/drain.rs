//! Host drains, for maintenance or before a power-off.
//!
//! The handlers neither wait for a drain nor end it. A drain ends when the host leaves maintenance.

use crate::api::newest;
use crate::call::Call;
use crate::errors::{Problem, ProblemKind, gone};
use crate::operation::{Body, Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use crate::parameter::{CONSISTENCY, Parameter, WRITE};
use crate::request::{WriteRequest, reading, with_freshness};
use crate::{host_selector, lookup, show};
use actix_web::HttpResponse;
use berth_api_operations::access::RequiredAccess;
use berth_model::command::CommandBody;
use berth_model::view::{HostDrainView, HostDrainsView, ShutdownRequest, bounds};
use berth_model::{Access, EndpointId, HostId};
use berth_scheduler::Fleet;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The host path parameter. The host in its OpenAPI example is safe to drain, because no other
/// example uses that host.
const NAME: Parameter = Parameter::path("host", bounds::NAME, "Name or id of a host.", "idle");

const REMAINING: ResponseSpec = ResponseSpec {
    status: 200,
    summary: "The remaining objects, each with its destination or the reason it stays.",
    content: &[Content::Json(schema_of::<HostDrainView>)],
    etag: false,
};

const GET_ALL: Operation = Operation {
    verb: HttpMethod::Get,
    path: "/v1/host-drains",
    id: "getHostDrains",
    needs: RequiredAccess::Cell(Access::Viewer),
    tag: "hosts",
    summary: "List the container VMs left on several hosts, and why they remain.",
    parameters: &[&[host_selector::REQUIRED]],
    body: None,
    answers: &[ResponseSpec {
        content: &[Content::Json(schema_of::<HostDrainsView>)],
        ..REMAINING
    }],
    problems: &[ProblemKind::NotFound, ProblemKind::Conflict],
    links: &[],
    handler: handler!(get_all),
};

pub const OPERATIONS: &[Operation] = &[
    GET_ALL,
    Operation {
        verb: HttpMethod::Post,
        id: "drainHosts",
        needs: RequiredAccess::Cell(Access::Operator),
        summary: "Drain several hosts at once. No container VM moves between them.",
        parameters: &[&[host_selector::REQUIRED], WRITE],
        problems: &[ProblemKind::NotFound, ProblemKind::Conflict, ProblemKind::LowSpace],
        handler: handler!(drain_all),
        ..GET_ALL
    },
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/hosts/{host}/drain",
        id: "getHostDrain",
        needs: RequiredAccess::Cell(Access::Viewer),
        tag: "hosts",
        summary: "List the container VMs left on a host, and why they remain.",
        parameters: &[&[NAME, CONSISTENCY]],
        body: None,
        answers: &[REMAINING],
        problems: &[ProblemKind::Conflict],
        links: &[],
        handler: handler!(get),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/hosts/{host}/drain",
        id: "drainHost",
        needs: RequiredAccess::Cell(Access::Operator),
        tag: "hosts",
        summary: "Put a host into maintenance and migrate its container VMs until maintenance \
                  ends.",
        parameters: &[&[NAME], WRITE],
        body: None,
        answers: &[REMAINING],
        problems: &[ProblemKind::Conflict, ProblemKind::LowSpace],
        links: &[],
        handler: handler!(drain),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/hosts/{host}/shutdown",
        id: "shutDownHost",
        needs: RequiredAccess::Cell(Access::Operator),
        tag: "hosts",
        summary: "Prepare a host for power-off using a shutdown policy. It stays in maintenance \
                  until it returns.",
        parameters: &[&[NAME], WRITE],
        body: Some(Body {
            schema: schema_of::<ShutdownRequest>,
            required: false,
            example: r#"{"reboot": true}"#,
        }),
        answers: &[REMAINING],
        problems: &[ProblemKind::Conflict, ProblemKind::Contradiction, ProblemKind::LowSpace],
        links: &[],
        handler: handler!(shut_down),
    },
];

async fn get(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let host = lookup::host(&reading.fleet, call.path("host"))?.id;
    let status = async {
        let _permit = call.api.query_permit().await?;
        drain_status_response(&call, reading.fleet.clone(), host).await
    };
    Ok(with_freshness(call.unless_client_leaves(status).await?, &reading))
}

async fn drain(call: Call) -> Result<HttpResponse, Problem> {
    begin(&call, |host| CommandBody::DrainHost { host }).await
}

async fn get_all(call: Call) -> Result<HttpResponse, Problem> {
    let fleet = reading(&call).await?.fleet;
    let hosts = host_selector::in_query(&call, &fleet, "host")?.unwrap_or_default();
    call.unless_client_leaves(async {
        let _permit = call.api.query_permit().await?;
        statuses(&call, fleet, hosts).await
    })
    .await
}

async fn drain_all(call: Call) -> Result<HttpResponse, Problem> {
    let (write, fleet) = (WriteRequest::read(&call), reading(&call).await?.fleet);
    let hosts = host_selector::in_query(&call, &fleet, "host")?.unwrap_or_default();
    write.names(&Vec::from_iter(call.all("host")).join(" "));
    let _permit = call.api.query_permit().await?;
    let drain = CommandBody::DrainHosts { hosts: hosts.clone() };
    write.submit(&call.api, EndpointId::SYSTEM, "empty hosts", drain).await?;
    statuses(&call, newest(&call.api), hosts).await
}

async fn statuses(
    call: &Call,
    fleet: Arc<Fleet>,
    hosts: BTreeSet<HostId>,
) -> Result<HttpResponse, Problem> {
    let mut items = Vec::new();
    for host in hosts {
        let status = call.api.scheduler.drain_status(fleet.clone(), host).await?;
        items.extend(status.map(|status| show::host_drain(&fleet, host, &status)));
    }
    items.sort_by(|a, b| crate::page::natural_order(&a.host, &b.host));
    Ok(HttpResponse::Ok().json(HostDrainsView { items }))
}

async fn shut_down(call: Call) -> Result<HttpResponse, Problem> {
    let ShutdownRequest { reboot, policy } = call.body_or_default()?;
    begin(&call, |host| CommandBody::ShutDownHost { host, reboot, policy }).await
}

async fn begin(
    call: &Call,
    command: impl FnOnce(HostId) -> CommandBody,
) -> Result<HttpResponse, Problem> {
    let write = WriteRequest::read(call);
    let host = lookup::host(&reading(call).await?.fleet, call.path("host"))?.id;
    // Acquire the permit for computing the drain's status before submitting the drain command,
    // because a client that is refused a permit assumes that its request changed nothing.
    let _permit = call.api.query_permit().await?;
    write.submit(&call.api, EndpointId::SYSTEM, "empty host", command(host)).await?;
    drain_status_response(call, newest(&call.api), host).await
}

async fn drain_status_response(
    call: &Call,
    fleet: Arc<Fleet>,
    host: HostId,
) -> Result<HttpResponse, Problem> {
    let status = call.api.scheduler.drain_status(fleet.clone(), host).await?;
    Ok(HttpResponse::Ok().json(show::host_drain(
        &fleet,
        host,
        &status.ok_or_else(|| gone("host"))?,
    )))
}
