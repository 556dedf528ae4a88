//! Host operations: get, list, maintenance, labels, forget, and stop waiting for a lost host after a
//! restore.

use super::api::newest;
use super::call::Call;
use super::errors::{Problem, ProblemKind, gone};
use super::operation::{Body, Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use super::page::Page;
use super::parameter::{
    BY_NAME, CHANGE, LIST, Parameter, ParameterType, READ, WRITE, fields, named,
};
use super::request::{WriteRequest, condition, read_response, reading, write_response};
use super::revision::revision;
use super::{host_selector, lookup, show};
use actix_web::HttpResponse;
use actix_web::http::StatusCode;
use berth_api_operations::access::RequiredAccess;
use berth_model::command::CommandBody;
use berth_model::event::Subject;
use berth_model::view::{HostChange, HostView, HostsView, ListView, bounds};
use berth_model::{Access, EndpointId, FeatureLevel, Host, HostId, HostState};
use berth_scheduler::Fleet;
use std::collections::BTreeSet;

const NAME: Parameter = Parameter::path("host", bounds::NAME, "Name or id of a host.", "host-1");
/// The host path parameter, with an unresponsive host as its OpenAPI example so that the example
/// `DELETE` succeeds.
const SILENT: Parameter = Parameter::path("host", bounds::NAME, "Name or id of a host.", "lost");

const CONDITIONS: &[&str] = &[
    "connected",
    "maintenance",
    "suspect",
    "agent-down",
    "partitioned",
    "isolated",
    "dead",
    "unheard",
    "datastore-lost",
];

const ONE: ResponseSpec = ResponseSpec {
    status: 200,
    summary: "The host.",
    content: &[Content::Json(schema_of::<HostView>)],
    etag: true,
};

pub const OPERATIONS: &[Operation] = &[
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/hosts",
        id: "listHosts",
        needs: RequiredAccess::Cell(Access::Viewer),
        tag: "hosts",
        summary: "List hosts.",
        parameters: &[
            LIST,
            BY_NAME,
            &[
                host_selector::several(
                    "host",
                    "Filter by host selectors, such as `h1` or `rack=r1`.",
                ),
                named("cluster", "Filter by cluster.", "main"),
                named("datastore", "Filter by a datastore that it reaches.", "shared"),
                Parameter::query(
                    "state",
                    ParameterType::Word(&["connected", "silent"]),
                    "Filter by state.",
                ),
                Parameter::query(
                    "condition",
                    ParameterType::Word(CONDITIONS),
                    "Filter by condition.",
                ),
                Parameter::query(
                    "maintenance",
                    ParameterType::Truth,
                    "Filter by maintenance mode.",
                ),
                fields(schema_of::<HostView>),
            ],
        ],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "A page of hosts.",
            content: &[Content::Json(schema_of::<ListView<HostView>>)],
            etag: true,
        }],
        problems: &[ProblemKind::NotFound],
        links: &[],
        handler: handler!(list),
    },
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/hosts/{host}",
        id: "getHost",
        needs: RequiredAccess::Cell(Access::Viewer),
        tag: "hosts",
        summary: "Get a host with its capacity and allocations.",
        parameters: &[&[NAME, fields(schema_of::<HostView>)], READ],
        body: None,
        answers: &[ONE],
        problems: &[],
        links: &[],
        handler: handler!(get),
    },
    Operation {
        verb: HttpMethod::Patch,
        path: "/v1/hosts/{host}",
        id: "patchHost",
        needs: RequiredAccess::Cell(Access::Operator),
        tag: "hosts",
        summary: "Start or end host maintenance, which blocks new placements, or change the host's labels.",
        parameters: &[&[NAME], CHANGE],
        body: Some(Body {
            schema: schema_of::<HostChange>,
            required: true,
            example: r#"{"maintenance": false}"#,
        }),
        answers: &[ONE],
        problems: &[ProblemKind::Conflict, ProblemKind::Contradiction, ProblemKind::LowSpace],
        links: &[],
        handler: handler!(patch),
    },
    Operation {
        verb: HttpMethod::Patch,
        path: "/v1/hosts",
        id: "patchHosts",
        needs: RequiredAccess::Cell(Access::Operator),
        tag: "hosts",
        summary: "Change the maintenance mode or the labels of several hosts, or of none if one refuses.",
        parameters: &[&[host_selector::REQUIRED], WRITE],
        body: Some(Body {
            schema: schema_of::<HostChange>,
            required: true,
            example: r#"{"labels": {"tier": "gold"}}"#,
        }),
        answers: &[ResponseSpec {
            status: 200,
            summary: "The hosts.",
            content: &[Content::Json(schema_of::<HostsView>)],
            etag: false,
        }],
        problems: &[
            ProblemKind::NotFound,
            ProblemKind::Conflict,
            ProblemKind::Contradiction,
            ProblemKind::LowSpace,
        ],
        links: &[],
        handler: handler!(patch_all),
    },
    Operation {
        verb: HttpMethod::Delete,
        path: "/v1/hosts/{host}",
        id: "deleteHost",
        needs: RequiredAccess::Cell(Access::Admin),
        tag: "hosts",
        summary: "Forget an unresponsive host that has no allocations.",
        parameters: &[&[SILENT], CHANGE],
        body: None,
        answers: &[ResponseSpec {
            status: 204,
            summary: "The object was \
            removed.",
            content: &[],
            etag: false,
        }],
        problems: &[ProblemKind::InUse, ProblemKind::Conflict, ProblemKind::Contradiction],
        links: &[],
        handler: handler!(delete),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/hosts/{host}/give-up",
        id: "giveUpHost",
        needs: RequiredAccess::Cell(Access::Operator),
        tag: "hosts",
        summary: "Stop waiting for a lost host in the roll call of a restored cell.",
        parameters: &[&[NAME], CHANGE],
        body: None,
        answers: &[ONE],
        problems: &[ProblemKind::Conflict],
        links: &[],
        handler: handler!(give_up),
    },
];

async fn list(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let cluster = call.text("cluster").map(|name| lookup::cluster(fleet, name)).transpose()?;
    let cluster = cluster.map(|cluster| cluster.id);
    let datastore =
        call.text("datastore").map(|name| lookup::datastore(fleet, name)).transpose()?;
    let datastore = datastore.map(|datastore| datastore.id);
    let [state, condition] = ["state", "condition"].map(|name| call.text(name).map(str::to_owned));
    let maintenance = call.text("maintenance").map(|_| call.flag("maintenance"));
    let selected = host_selector::in_query(&call, fleet, "host")?;
    let matches = move |fleet: &Fleet, host: &Host| {
        let host_state = match host.state {
            HostState::Connected { .. } => "connected",
            HostState::Silent { .. } => "silent",
        };
        cluster.is_none_or(|cluster| cluster == host.cluster)
            && selected.as_ref().is_none_or(|hosts| hosts.contains(&host.id))
            && datastore.is_none_or(|id| host.facts.datastores.contains_key(&id))
            && state.as_deref().is_none_or(|state| state == host_state)
            && condition.as_deref().is_none_or(|word| word == show::condition(fleet, host).0)
            && maintenance.is_none_or(|wanted| wanted == host.maintenance)
    };
    let list = Page::in_background(&call, fleet, move |page, fleet| {
        page.of_named(
            fleet,
            fleet.hosts().filter(|host| matches(fleet, host)),
            |host| host.id.to_string(),
            |host| &host.facts.name,
            |host| &host.facts.labels,
            |host| show::host(fleet, host),
        )
    })
    .await?;
    Ok(read_response(&call, &reading, &list.revision.0, &list))
}

async fn get(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let view = show::host(fleet, lookup::host(fleet, call.path("host"))?);
    // Use the whole fleet's revision as the ETag, because the response includes the host's
    // allocated resources, which change with every placement on the host.
    Ok(read_response(&call, &reading, &revision(fleet, fleet.index()).0, &view))
}

async fn patch(call: Call) -> Result<HttpResponse, Problem> {
    let write = WriteRequest::read(&call);
    let body: HostChange = call.body()?;
    let reading = reading(&call).await?;
    let host = lookup::host(&reading.fleet, call.path("host"))?;
    let id = host.id;
    let condition = condition(&call, &reading.fleet, Subject::Host(id), host.meta.modified)?;
    let set = change(&call, &reading.fleet, [id].into(), body)?;
    let api = &call.api;
    write.submit_if(api, EndpointId::SYSTEM, "set maintenance", condition, set).await?;
    let fleet = newest(api);
    let host = fleet.host(id).ok_or_else(|| gone("host"))?;
    let etag = revision(&fleet, host.meta.modified);
    Ok(write_response(StatusCode::OK, &etag.0, &show::host(&fleet, host)))
}

async fn patch_all(call: Call) -> Result<HttpResponse, Problem> {
    let (write, body) = (WriteRequest::read(&call), call.body()?);
    let fleet = reading(&call).await?.fleet;
    let hosts = host_selector::in_query(&call, &fleet, "host")?.unwrap_or_default();
    write.names(&Vec::from_iter(call.all("host")).join(" "));
    let set = change(&call, &fleet, hosts.clone(), body)?;
    write.submit(&call.api, EndpointId::SYSTEM, "change hosts", set).await?;
    let fleet = newest(&call.api);
    let view = super::api::in_background(move || HostsView {
        cell: show::cell_name(&fleet),
        revision: revision(&fleet, fleet.index()),
        items: hosts
            .iter()
            .filter_map(|id| fleet.host(*id))
            .map(|it| show::host(&fleet, it))
            .collect(),
    });
    Ok(HttpResponse::Ok().json(view.await?))
}

/// Labels decide which tenants' container VMs a host runs, so only an admin changes them.
fn change(
    call: &Call,
    fleet: &Fleet,
    hosts: BTreeSet<HostId>,
    body: HostChange,
) -> Result<CommandBody, Problem> {
    let HostChange { maintenance, labels, .. } = body;
    if !labels.is_empty() {
        call.caller.may(RequiredAccess::Cell(Access::Admin))?;
    }
    let is_old =
        fleet.feature_level() < FeatureLevel::HOST_GROUPS && hosts.len() == 1 && labels.is_empty();
    Ok(match hosts.first().zip(maintenance).filter(|_| is_old) {
        Some((&host, maintenance)) => CommandBody::SetMaintenance { host, maintenance },
        None => CommandBody::ChangeHosts { hosts, maintenance, labels },
    })
}

async fn delete(call: Call) -> Result<HttpResponse, Problem> {
    let write = WriteRequest::read(&call);
    let reading = reading(&call).await?;
    let found = lookup::host(&reading.fleet, call.path("host"));
    let Some(host) = write.unless_already_removed(&reading.fleet, "remove host", found)? else {
        return Ok(HttpResponse::NoContent().finish());
    };
    let id = host.id;
    let condition = condition(&call, &reading.fleet, Subject::Host(id), host.meta.modified)?;
    let remove = CommandBody::RemoveHost { host: id };
    write.submit_if(&call.api, EndpointId::SYSTEM, "remove host", condition, remove).await?;
    Ok(HttpResponse::NoContent().finish())
}

async fn give_up(call: Call) -> Result<HttpResponse, Problem> {
    let write = WriteRequest::read(&call);
    let reading = reading(&call).await?;
    let host = lookup::host(&reading.fleet, call.path("host"))?;
    let id = host.id;
    let condition = condition(&call, &reading.fleet, Subject::Host(id), host.meta.modified)?;
    let give_up = CommandBody::GiveUpHost { host: id };
    write.submit_if(&call.api, EndpointId::SYSTEM, "give up host", condition, give_up).await?;
    let fleet = newest(&call.api);
    let host = fleet.host(id).ok_or_else(|| gone("host"))?;
    let etag = revision(&fleet, host.meta.modified);
    Ok(write_response(StatusCode::OK, &etag.0, &show::host(&fleet, host)))
}
