//! The rolling maintenance of a cluster. The cell drains the hosts, and tools do the work on them.

use crate::api::newest;
use crate::call::Call;
use crate::errors::{Problem, ProblemKind};
use crate::operation::{Body, Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use crate::parameter::{Parameter, READ, WRITE};
use crate::request::{WriteRequest, read_response, reading};
use crate::revision::revision;
use crate::{host_selector, lookup, show};
use actix_web::HttpResponse;
use berth_api_operations::access::RequiredAccess;
use berth_model::rolling::{HostStep, RollingHost, RollingOptions, RollingStep};
use berth_model::view::{
    RollingAction, RollingHostRequest, RollingHostView, RollingPatch, RollingRequest, RollingView,
    bounds,
};
use berth_model::{Access, ClusterId, CommandBody, EndpointId, Host};
use berth_scheduler::Fleet;

const fn cluster(example: &'static str) -> Parameter {
    Parameter::path("cluster", bounds::NAME, "Name or id of a cluster.", example)
}

const ONE: ResponseSpec = ResponseSpec {
    status: 200,
    summary: "The rolling maintenance, with the phase of each host.",
    content: &[Content::Json(schema_of::<RollingView>)],
    etag: false,
};

const START: Operation = Operation {
    verb: HttpMethod::Post,
    path: "/v1/clusters/{cluster}/rolling-maintenance",
    id: "startRollingMaintenance",
    needs: RequiredAccess::Cell(Access::Operator),
    tag: "clusters",
    summary: "Start to drain the cluster's hosts in turn, for a tool to work on.",
    parameters: &[&[cluster("rolled")], WRITE],
    body: Some(Body {
        schema: schema_of::<RollingRequest>,
        required: false,
        example: r#"{"parallel": 4}"#,
    }),
    answers: &[ONE],
    problems: &[ProblemKind::Conflict, ProblemKind::Contradiction, ProblemKind::LowSpace],
    links: &[],
    handler: handler!(start),
};

pub const OPERATIONS: &[Operation] = &[
    START,
    Operation {
        verb: HttpMethod::Get,
        id: "getRollingMaintenance",
        needs: RequiredAccess::Cell(Access::Viewer),
        summary: "Get the cluster's current or last rolling maintenance.",
        parameters: &[&[cluster("rolling")], READ],
        body: None,
        answers: &[ResponseSpec { etag: true, ..ONE }],
        problems: &[],
        handler: handler!(get),
        ..START
    },
    Operation {
        verb: HttpMethod::Patch,
        id: "patchRollingMaintenance",
        summary: "Pause or resume a rolling maintenance, or change its limit.",
        parameters: &[&[cluster("rolling")], WRITE],
        body: Some(Body {
            schema: schema_of::<RollingPatch>,
            required: true,
            example: r#"{"parallel": 2}"#,
        }),
        handler: handler!(patch),
        ..START
    },
    Operation {
        path: "/v1/clusters/{cluster}/rolling-maintenance/cancel",
        id: "cancelRollingMaintenance",
        summary: "End a rolling maintenance, and return the hosts that no tool has claimed to service.",
        body: None,
        handler: handler!(cancel),
        ..START
    },
    Operation {
        path: "/v1/clusters/{cluster}/rolling-maintenance/hosts/{host}",
        id: "stepRollingHost",
        summary: "Claim a drained host, report the outcome of the work, or retry or skip a host.",
        parameters: &[
            &[
                cluster("rolling"),
                Parameter::path("host", bounds::NAME, "Name or id of a host.", "drained"),
            ],
            WRITE,
        ],
        body: Some(Body {
            schema: schema_of::<RollingHostRequest>,
            required: true,
            example: r#"{"action": "claim", "worker": "upgrader-1"}"#,
        }),
        handler: handler!(step_host),
        ..START
    },
];

async fn get(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let view = view(&reading.fleet, lookup::cluster(&reading.fleet, call.path("cluster"))?.id)?;
    Ok(read_response(&call, &reading, &view.revision.0, &view))
}

async fn start(call: Call) -> Result<HttpResponse, Problem> {
    let body: RollingRequest = call.body_or_default()?;
    submit(&call, |fleet, cluster| start_step(fleet, cluster, &body)).await
}

pub fn start_step(
    fleet: &Fleet,
    cluster: ClusterId,
    body: &RollingRequest,
) -> Result<RollingStep, Problem> {
    let selected = body.hosts.as_deref().map(|it| host_selector::select(fleet, it)).transpose()?;
    let is_selected = |host: &&Host| selected.as_ref().is_none_or(|ids| ids.contains(&host.id));
    let mut hosts: Vec<&Host> = fleet.hosts_of(cluster).filter(is_selected).collect();
    // A fault domain may span clusters, but a host that is named must not be left out silently.
    let names =
        body.hosts.iter().flatten().filter(|it| !it.contains('=')).flat_map(|it| it.split(','));
    for name in names.chain(body.from.as_deref()) {
        let host = lookup::host(fleet, name.trim())?;
        if !hosts.iter().any(|it| it.id == host.id) {
            let detail = format!("{} is not among the cluster's selected hosts", host.facts.name);
            return Err(Problem::contradiction("hosts", detail));
        }
    }
    if hosts.is_empty() && selected.is_some() {
        return Err(Problem::contradiction("hosts", "selects no host of this cluster"));
    }
    hosts.sort_by_key(|host| &host.facts.name);
    let first = body.from.as_deref().map(|name| lookup::host(fleet, name)).transpose()?;
    let hosts = hosts.iter().skip_while(|host| first.is_some_and(|first| first.id != host.id));
    let default = RollingOptions::DEFAULT;
    let options = RollingOptions {
        parallel: body.parallel.unwrap_or(default.parallel),
        timeout_seconds: body.timeout_seconds.unwrap_or(default.timeout_seconds),
        settle_seconds: body.settle_seconds.unwrap_or(default.settle_seconds),
        uses_failover_capacity: body.use_failover_capacity,
    };
    Ok(RollingStep::Start {
        hosts: hosts.map(|host| host.id).collect(),
        options,
        reopens_first: first.is_some(),
    })
}

async fn patch(call: Call) -> Result<HttpResponse, Problem> {
    let RollingPatch { paused, parallel, .. } = call.body()?;
    submit(&call, |_, _| Ok(RollingStep::Change { paused, parallel })).await
}

async fn cancel(call: Call) -> Result<HttpResponse, Problem> {
    submit(&call, |_, _| Ok(RollingStep::Cancel)).await
}

async fn step_host(call: Call) -> Result<HttpResponse, Problem> {
    let RollingHostRequest { action, worker, reason, .. } = call.body()?;
    let worker =
        worker.ok_or_else(|| Problem::contradiction("worker", "this action needs the tool's name"));
    let step = match action {
        RollingAction::Claim => HostStep::Claim { worker: worker? },
        RollingAction::Finish => HostStep::Finish { worker: worker? },
        RollingAction::Fail => {
            let reason = reason.unwrap_or_else(|| "the tool reported a failure".to_owned());
            HostStep::Fail { worker: Some(worker?), reason }
        }
        RollingAction::Retry => HostStep::Retry,
        RollingAction::Skip => HostStep::Skip,
        other => return Err(Problem::bad(format!("action: {other:?} is not supported"))),
    };
    submit(&call, |fleet, _| {
        Ok(RollingStep::Host { host: lookup::host(fleet, call.path("host"))?.id, step })
    })
    .await
}

async fn submit(
    call: &Call,
    step: impl FnOnce(&Fleet, ClusterId) -> Result<RollingStep, Problem>,
) -> Result<HttpResponse, Problem> {
    let (write, fleet) = (WriteRequest::read(call), reading(call).await?.fleet);
    let cluster = lookup::cluster(&fleet, call.path("cluster"))?.id;
    let command = CommandBody::RollMaintenance { cluster, step: step(&fleet, cluster)? };
    write.submit(&call.api, EndpointId::SYSTEM, "roll maintenance", command).await?;
    Ok(HttpResponse::Ok().json(view(&newest(&call.api), cluster)?))
}

fn view(fleet: &Fleet, cluster: ClusterId) -> Result<RollingView, Problem> {
    let name = show::cluster_name(fleet, cluster);
    let missing = || Problem::not_found(format!("cluster {name} has no rolling maintenance"));
    let rolling = fleet.rolling_maintenance(cluster).ok_or_else(missing)?;
    let text = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
    let host = |host: &RollingHost| RollingHostView {
        host: show::host_name(fleet, host.id),
        phase: host.phase,
        since_ms: host.since.0,
        worker: text(&host.worker),
        reason: text(&host.reason),
    };
    Ok(RollingView {
        cell: show::cell_name(fleet),
        revision: revision(fleet, fleet.index()),
        cluster: name,
        state: rolling.state,
        reason: text(&rolling.reason),
        started_at_ms: rolling.started_at.0,
        parallel: rolling.options.parallel,
        timeout_seconds: rolling.options.timeout_seconds,
        settle_seconds: rolling.options.settle_seconds,
        use_failover_capacity: rolling.options.uses_failover_capacity,
        hosts: rolling.hosts.iter().map(host).collect(),
    })
}
