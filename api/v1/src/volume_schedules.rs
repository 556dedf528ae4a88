//! An endpoint's schedules for periodic snapshots or backups of its volumes.

use super::api::newest;
use super::call::Call;
use super::errors::{Problem, ProblemKind, gone};
use super::operation::{Body, Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use super::page::Page;
use super::parameter::{LIST, Parameter, READ, WRITE, fields};
use super::request::{WriteRequest, read_response, reading, write_response};
use super::revision::revision;
use super::settings::bodies::Put;
use super::{lookup, show};
use actix_web::HttpResponse;
use actix_web::http::StatusCode;
use berth_api_operations::access::RequiredAccess;
use berth_model::command::CommandBody;
use berth_model::view::{ListView, VolumeScheduleRequest, VolumeScheduleView, bounds};
use berth_model::{Access, Endpoint, EndpointId, VolumeSchedule};
use berth_scheduler::Fleet;
use std::collections::BTreeMap;

const ENDPOINT: Parameter =
    Parameter::path("endpoint", bounds::NAME, "Name or id of an endpoint.", "default");
const NAME: Parameter = Parameter::path(
    "name",
    bounds::NAME,
    "Schedule name, used as the prefix of its snapshots and backups.",
    "nightly",
);
const SPARE: Parameter = Parameter::path(
    "name",
    bounds::NAME,
    "Schedule name, used as the prefix of its snapshots and backups.",
    "spare",
);

pub type PutBody = Put<VolumeScheduleRequest, VolumeScheduleView>;

const ONE: ResponseSpec = ResponseSpec {
    status: 200,
    summary: "The schedule.",
    content: &[Content::Json(schema_of::<VolumeScheduleView>)],
    etag: true,
};

pub const OPERATIONS: &[Operation] = &[
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/endpoints/{endpoint}/volume-schedules",
        id: "listVolumeSchedules",
        needs: RequiredAccess::Endpoint(Access::Viewer),
        tag: "volume-schedules",
        summary: "List an endpoint's volume schedules. They have no labels.",
        parameters: &[&[ENDPOINT], LIST, &[fields(schema_of::<VolumeScheduleView>)]],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "A page of schedules.",
            content: &[Content::Json(schema_of::<ListView<VolumeScheduleView>>)],
            etag: true,
        }],
        problems: &[],
        links: &[],
        handler: handler!(list),
    },
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/endpoints/{endpoint}/volume-schedules/{name}",
        id: "getVolumeSchedule",
        needs: RequiredAccess::Endpoint(Access::Viewer),
        tag: "volume-schedules",
        summary: "Get a volume schedule.",
        parameters: &[&[ENDPOINT, NAME, fields(schema_of::<VolumeScheduleView>)], READ],
        body: None,
        answers: &[ONE],
        problems: &[],
        links: &[],
        handler: handler!(get),
    },
    Operation {
        verb: HttpMethod::Put,
        path: "/v1/endpoints/{endpoint}/volume-schedules/{name}",
        id: "putVolumeSchedule",
        needs: RequiredAccess::Cell(Access::Admin),
        tag: "volume-schedules",
        summary: "Set a schedule of periodic snapshots or backups for an endpoint's volumes.",
        parameters: &[&[ENDPOINT, NAME], WRITE],
        body: Some(Body {
            schema: schema_of::<PutBody>,
            required: true,
            example: r#"{"select": [{"op": "in", "label": "app", "values": ["db"]}],
                         "every_minutes": 1440, "keep": 7}"#,
        }),
        answers: &[ONE],
        problems: &[ProblemKind::Conflict, ProblemKind::Contradiction, ProblemKind::LowSpace],
        links: &[],
        handler: handler!(put),
    },
    Operation {
        verb: HttpMethod::Delete,
        path: "/v1/endpoints/{endpoint}/volume-schedules/{name}",
        id: "deleteVolumeSchedule",
        needs: RequiredAccess::Cell(Access::Admin),
        tag: "volume-schedules",
        summary: "Remove a schedule. Its snapshots and backups are kept.",
        parameters: &[&[ENDPOINT, SPARE], WRITE],
        body: None,
        answers: &[ResponseSpec {
            status: 204,
            summary: "The object was \
            removed.",
            content: &[],
            etag: false,
        }],
        problems: &[ProblemKind::Conflict, ProblemKind::LowSpace],
        links: &[],
        handler: handler!(delete),
    },
];

async fn list(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let endpoint = lookup::own_endpoint(&call.caller, fleet, call.path("endpoint"))?;
    let unlabelled = BTreeMap::new();
    let schedules = fleet.volume_schedules().filter(|(owner, _, _)| *owner == endpoint.id);
    let list = Page::read(&call, fleet)?.of(
        fleet,
        schedules,
        |(_, name, _)| (*name).to_owned(),
        |_| &unlabelled,
        |(_, name, schedule)| show::volume_schedule(name, schedule),
    );
    Ok(read_response(&call, &reading, &list.revision.0, &list))
}

async fn get(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let endpoint = lookup::own_endpoint(&call.caller, fleet, call.path("endpoint"))?;
    let name = call.path("name");
    let schedule = find(fleet, endpoint, name)?;
    let etag = revision(fleet, fleet.index());
    Ok(read_response(&call, &reading, &etag.0, &show::volume_schedule(name, schedule)))
}

fn find<'a>(
    fleet: &'a Fleet,
    endpoint: &Endpoint,
    name: &str,
) -> Result<&'a VolumeSchedule, Problem> {
    let not_found =
        || Problem::not_found(format!("{} has no volume schedule {name}", endpoint.name));
    fleet.volume_schedule(endpoint.id, name).ok_or_else(not_found)
}

async fn put(call: Call) -> Result<HttpResponse, Problem> {
    let write = WriteRequest::read(&call);
    let body = call.body::<PutBody>()?.body;
    let reading = reading(&call).await?;
    let endpoint = lookup::endpoint(&reading.fleet, call.path("endpoint"))?.id;
    let name = call.path("name");
    let set = set(&reading.fleet, endpoint, name, body)?;
    write.submit(&call.api, EndpointId::SYSTEM, "set volume schedule", set).await?;
    let fleet = newest(&call.api);
    let schedule = fleet.volume_schedule(endpoint, name).ok_or_else(|| gone("schedule"))?;
    let etag = revision(&fleet, fleet.index());
    Ok(write_response(StatusCode::OK, &etag.0, &show::volume_schedule(name, schedule)))
}

/// Builds the command that sets a schedule.
pub fn set(
    fleet: &Fleet,
    endpoint: EndpointId,
    name: &str,
    request: VolumeScheduleRequest,
) -> Result<CommandBody, Problem> {
    let VolumeScheduleRequest { select, every_minutes, keep, store } = request;
    let selector = show::selector(select);
    berth_api_operations::inventory::check_selector(fleet, &selector)?;
    let schedule = Some(Box::new(VolumeSchedule { selector, every_minutes, keep, store }));
    Ok(CommandBody::SetVolumeSchedule { endpoint, name: name.to_owned(), schedule })
}

async fn delete(call: Call) -> Result<HttpResponse, Problem> {
    let write = WriteRequest::read(&call);
    let reading = reading(&call).await?;
    let endpoint = lookup::endpoint(&reading.fleet, call.path("endpoint"))?;
    let name = call.path("name");
    let found = find(&reading.fleet, endpoint, name);
    if write.unless_already_removed(&reading.fleet, "remove volume schedule", found)?.is_none() {
        return Ok(HttpResponse::NoContent().finish());
    }
    let (endpoint, name) = (endpoint.id, name.to_owned());
    let remove = CommandBody::SetVolumeSchedule { endpoint, name, schedule: None };
    write.submit(&call.api, EndpointId::SYSTEM, "remove volume schedule", remove).await?;
    Ok(HttpResponse::NoContent().finish())
}
