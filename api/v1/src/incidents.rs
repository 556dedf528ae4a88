//! Incidents of unresponsive hosts, and manual fencing by an operator.

use super::api::newest;
use super::call::Call;
use super::errors::{Problem, ProblemKind, gone};
use super::operation::{Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use super::page::Page;
use super::parameter::{BY_AGE, LIST, Parameter, ParameterType, READ, WRITE, fields, named};
use super::request::{WriteRequest, read_response, reading, write_response};
use super::revision::revision;
use super::{lookup, show};
use actix_web::HttpResponse;
use actix_web::http::StatusCode;
use berth_api_operations::access::RequiredAccess;
use berth_model::availability::{Incident, Proof};
use berth_model::command::CommandBody;
use berth_model::view::{IncidentView, ListView, bounds};
use berth_model::{Access, EndpointId};
use std::collections::BTreeMap;

const NUMBER: Parameter = Parameter::path("incident", bounds::NUMBER, "Incident number.", "1");
/// The host path parameter, with an unresponsive host as its OpenAPI example so that the example
/// request succeeds.
const SILENT: Parameter = Parameter::path("host", bounds::NAME, "Name or id of a host.", "dead");

const ONE: ResponseSpec = ResponseSpec {
    status: 200,
    summary: "The incident.",
    content: &[Content::Json(schema_of::<IncidentView>)],
    etag: true,
};

pub const OPERATIONS: &[Operation] = &[
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/incidents",
        id: "listIncidents",
        needs: RequiredAccess::Cell(Access::Viewer),
        tag: "availability",
        summary: "List all open incidents and the last 1,024 closed ones, oldest first.",
        parameters: &[
            LIST,
            BY_AGE,
            &[
                named("cluster", "Filter by cluster.", "main"),
                named("host", "Filter by the name or id that the host had at the time.", "dead"),
                Parameter::query(
                    "state",
                    ParameterType::Word(&["open", "closed"]),
                    "Filter by state.",
                ),
                fields(schema_of::<IncidentView>),
            ],
        ],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "A page of incidents.",
            content: &[Content::Json(schema_of::<ListView<IncidentView>>)],
            etag: true,
        }],
        problems: &[ProblemKind::NotFound],
        links: &[],
        handler: handler!(list),
    },
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/incidents/{incident}",
        id: "getIncident",
        needs: RequiredAccess::Cell(Access::Viewer),
        tag: "availability",
        summary: "Get an incident: the diagnosis and the outcome for each affected VM.",
        parameters: &[&[NUMBER, fields(schema_of::<IncidentView>)], READ],
        body: None,
        answers: &[ONE],
        problems: &[],
        links: &[],
        handler: handler!(get),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/hosts/{host}/fence",
        id: "fenceHost",
        needs: RequiredAccess::Cell(Access::Operator),
        tag: "availability",
        summary: "Declare an unresponsive host powered off, so that its container VMs fail over \
                  without further proof. If the host is still on, two VMs may write to one volume.",
        parameters: &[&[SILENT], WRITE],
        body: None,
        answers: &[ONE],
        problems: &[ProblemKind::Conflict, ProblemKind::Contradiction],
        links: &[],
        handler: handler!(fence),
    },
];

async fn list(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let cluster = call.text("cluster").map(|name| lookup::cluster(fleet, name)).transpose()?;
    let matches = |one: &&Incident| {
        // Match the host name or id stored in the incident, because the host may have been removed
        // since.
        let matches_host =
            |host: &str| one.host_name == host || host.parse().ok() == Some(one.host);
        cluster.is_none_or(|cluster| cluster.id == one.cluster)
            && call.text("host").is_none_or(matches_host)
            && call.text("state").is_none_or(|state| (state == "open") == one.is_open())
    };
    let unlabelled = BTreeMap::new();
    let list = Page::of_numbered(
        &call,
        fleet,
        fleet.incidents().filter(matches).collect(),
        |one| one.number,
        |one| fleet.host(one.host).map_or(&unlabelled, |host| &host.facts.labels),
        |one| show::incident(fleet, one),
    )?;
    Ok(read_response(&call, &reading, &list.revision.0, &list))
}

async fn get(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let (fleet, number) = (&reading.fleet, call.path("incident"));
    let found = call.number("incident").and_then(|number| fleet.incident(number));
    let found = found.ok_or_else(|| Problem::not_found(format!("no incident {number}")))?;
    Ok(read_response(
        &call,
        &reading,
        &revision(fleet, fleet.index()).0,
        &show::incident(fleet, found),
    ))
}

async fn fence(call: Call) -> Result<HttpResponse, Problem> {
    const STEP: &str = "fence";
    let write = WriteRequest::read(&call);
    let fleet = reading(&call).await?.fleet;
    let host = lookup::host(&fleet, call.path("host"))?;
    // An operator's fence applies to one incident. If this request is a retry, reuse the incident
    // that the first attempt fenced, so that the retry does not fence the host again in a later
    // incident.
    let mut host_incidents = fleet.incidents().rev().filter(|one| one.host == host.id);
    let already_fenced = host_incidents.find(|one| one.off == Some(Proof::Operator));
    let already_fenced = already_fenced.filter(|_| write.has_done(&fleet, STEP));
    let incident = already_fenced.or(fleet.incident_of(host.id)).map(|one| one.number);
    let incident = incident.ok_or_else(|| {
        let detail =
            format!("{} has no incident; only an unresponsive host can be fenced", host.facts.name);
        Problem::new(ProblemKind::Conflict, detail)
    })?;
    let declare = CommandBody::DeclareDead { incident, proof: Proof::Operator };
    write.submit(&call.api, EndpointId::SYSTEM, STEP, declare).await?;
    tracing::warn!(host = %host.id, incident, by = %write.principal,
        "an operator declared a host powered off");
    let fleet = newest(&call.api);
    let view = show::incident(&fleet, fleet.incident(incident).ok_or_else(|| gone("incident"))?);
    Ok(write_response(StatusCode::OK, &revision(&fleet, fleet.index()).0, &view))
}
