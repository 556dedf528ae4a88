//! Datastore operations: get, list, maintenance and forget.

use super::api::newest;
use super::call::Call;
use super::errors::{Problem, ProblemKind, gone};
use super::operation::{Body, Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use super::page::Page;
use super::parameter::{BY_NAME, CHANGE, LIST, Parameter, ParameterType, READ, fields};
use super::request::{WriteRequest, condition, read_response, reading, write_response};
use super::revision::revision;
use super::{lookup, show};
use crate::host_selector;
use actix_web::HttpResponse;
use actix_web::http::StatusCode;
use berth_api_operations::access::RequiredAccess;
use berth_model::command::CommandBody;
use berth_model::event::Subject;
use berth_model::view::{DatastoreChange, DatastoreView, ListView, bounds};
use berth_model::{Access, Datastore, EndpointId};

const NAME: Parameter =
    Parameter::path("datastore", bounds::NAME, "Name or id of a datastore.", "shared");
/// The datastore path parameter, with an unreachable datastore as its OpenAPI example so that the
/// example `DELETE` succeeds.
const LOST: Parameter =
    Parameter::path("datastore", bounds::NAME, "Name or id of a datastore.", "lost");

const ONE: ResponseSpec = ResponseSpec {
    status: 200,
    summary: "The datastore.",
    content: &[Content::Json(schema_of::<DatastoreView>)],
    etag: true,
};

pub const OPERATIONS: &[Operation] = &[
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/datastores",
        id: "listDatastores",
        needs: RequiredAccess::Cell(Access::Viewer),
        tag: "datastores",
        summary: "List datastores.",
        parameters: &[
            LIST,
            BY_NAME,
            &[
                host_selector::filter(
                    "Filter by a host that can reach it. Takes a host selector, such as `h1,h2` or `rack=r1`.",
                ),
                Parameter::query(
                    "class",
                    ParameterType::Text { least: 0, most: 255, pattern: "^[^\\u0000]*$" },
                    "Filter by storage class.",
                ),
                fields(schema_of::<DatastoreView>),
            ],
        ],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "A page of datastores.",
            content: &[Content::Json(schema_of::<ListView<DatastoreView>>)],
            etag: true,
        }],
        problems: &[ProblemKind::NotFound],
        links: &[],
        handler: handler!(list),
    },
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/datastores/{datastore}",
        id: "getDatastore",
        needs: RequiredAccess::Cell(Access::Viewer),
        tag: "datastores",
        summary: "Get a datastore with its capacity and allocations.",
        parameters: &[&[NAME, fields(schema_of::<DatastoreView>)], READ],
        body: None,
        answers: &[ONE],
        problems: &[],
        links: &[],
        handler: handler!(get),
    },
    Operation {
        verb: HttpMethod::Patch,
        path: "/v1/datastores/{datastore}",
        id: "patchDatastore",
        needs: RequiredAccess::Cell(Access::Operator),
        tag: "datastores",
        summary: "Start or end datastore maintenance, which blocks new placements.",
        parameters: &[&[NAME], CHANGE],
        body: Some(Body {
            schema: schema_of::<DatastoreChange>,
            required: true,
            example: r#"{"maintenance": false}"#,
        }),
        answers: &[ONE],
        problems: &[ProblemKind::Conflict],
        links: &[],
        handler: handler!(patch),
    },
    Operation {
        verb: HttpMethod::Delete,
        path: "/v1/datastores/{datastore}",
        id: "forgetDatastore",
        needs: RequiredAccess::Cell(Access::Admin),
        tag: "datastores",
        summary: "Forget an empty datastore that no host can reach.",
        parameters: &[&[LOST], CHANGE],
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
        handler: handler!(forget),
    },
];

async fn list(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let hosts = host_selector::in_query(&call, fleet, "host")?;

    let (class, datastore_errors) = (call.text("class"), fleet.datastore_problems());
    let matches = |datastore: &&Datastore| {
        hosts.as_ref().is_none_or(|hosts| hosts.iter().any(|host| datastore.hosts.contains(host)))
            && class.is_none_or(|class| class == datastore.class)
    };
    let list = Page::read(&call, fleet)?.of_named(
        fleet,
        fleet.datastores().filter(matches),
        |datastore| datastore.id.to_string(),
        |datastore| &datastore.name,
        |datastore| &datastore.meta.labels,
        |datastore| show::datastore(fleet, datastore, &datastore_errors),
    );
    Ok(read_response(&call, &reading, &list.revision.0, &list))
}

async fn get(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let datastore = lookup::datastore(fleet, call.path("datastore"))?;
    let view = show::datastore(fleet, datastore, &fleet.datastore_problems());
    Ok(read_response(&call, &reading, &revision(fleet, fleet.index()).0, &view))
}

async fn patch(call: Call) -> Result<HttpResponse, Problem> {
    let write = WriteRequest::read(&call);
    let DatastoreChange { maintenance } = call.body()?;
    let reading = reading(&call).await?;
    let datastore = lookup::datastore(&reading.fleet, call.path("datastore"))?;
    let (id, modified) = (datastore.id, datastore.meta.modified);
    let condition = condition(&call, &reading.fleet, Subject::Datastore(id), modified)?;
    let set = CommandBody::SetDatastoreMaintenance { datastore: id, maintenance };
    let api = &call.api;
    write.submit_if(api, EndpointId::SYSTEM, "set datastore maintenance", condition, set).await?;
    let fleet = newest(api);
    let datastore = fleet.datastore(id).ok_or_else(|| gone("datastore"))?;
    let etag = revision(&fleet, datastore.meta.modified);
    let view = show::datastore(&fleet, datastore, &fleet.datastore_problems());
    Ok(write_response(StatusCode::OK, &etag.0, &view))
}

async fn forget(call: Call) -> Result<HttpResponse, Problem> {
    let write = WriteRequest::read(&call);
    let reading = reading(&call).await?;
    let found = lookup::datastore(&reading.fleet, call.path("datastore"));
    let Some(datastore) =
        write.unless_already_removed(&reading.fleet, "forget datastore", found)?
    else {
        return Ok(HttpResponse::NoContent().finish());
    };
    let (id, modified) = (datastore.id, datastore.meta.modified);
    let condition = condition(&call, &reading.fleet, Subject::Datastore(id), modified)?;
    let forget = CommandBody::ForgetDatastore { datastore: id };
    write.submit_if(&call.api, EndpointId::SYSTEM, "forget datastore", condition, forget).await?;
    Ok(HttpResponse::NoContent().finish())
}
