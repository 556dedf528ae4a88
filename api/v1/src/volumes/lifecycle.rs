//! Creates an endpoint's volumes, and removes them with their data.

use super::ONE;
use crate::api::newest;
use crate::call::Call;
use crate::endpoints::NAME as ENDPOINT;
use crate::errors::{OPERATION_PROBLEMS, Problem, gone};
use crate::operation::{Body, HttpMethod, Operation, REMOVED, ResponseSpec, handler, schema_of};
use crate::parameter::{Parameter, WRITE};
use crate::request::{WriteRequest, reading, with_location, write_response};
use crate::revision::revision;
use crate::{lookup, show};
use actix_web::HttpResponse;
use actix_web::http::StatusCode;
use berth_api_operations::access::RequiredAccess;
use berth_api_operations::volume_removal::{self, REMOVE_STEP};
use berth_api_operations::volumes::create;
use berth_docker_notation::volume::VolumeRequest;
use berth_model::Access;
use berth_model::shared_volume::SHARED_OPTION;
use berth_model::view::{NewVolumeRequest, bounds};

pub const OPERATIONS: &[Operation] = &[
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/endpoints/{endpoint}/volumes",
        id: "createVolume",
        needs: RequiredAccess::Endpoint(Access::Operator),
        tag: "volumes",
        summary: "Create a volume. Its disk is made when a container VM first mounts it.",
        parameters: &[&[ENDPOINT], WRITE],
        body: Some(Body {
            schema: schema_of::<NewVolumeRequest>,
            required: true,
            example: r#"{"name": "uploads", "size_bytes": 1073741824}"#,
        }),
        answers: &[ResponseSpec { status: 201, summary: "The new volume.", ..ONE }],
        problems: OPERATION_PROBLEMS,
        links: &[],
        handler: handler!(create),
    },
    Operation {
        verb: HttpMethod::Delete,
        path: "/v1/endpoints/{endpoint}/volumes/{volume}",
        id: "deleteVolume",
        needs: RequiredAccess::Endpoint(Access::Operator),
        tag: "volumes",
        summary: "Remove a volume that no container VM, service or job uses, and delete its data.",
        parameters: &[
            &[
                ENDPOINT,
                Parameter::path("volume", bounds::NAME, "Name or id of a volume.", "scratch"),
            ],
            WRITE,
        ],
        body: None,
        answers: &[REMOVED],
        problems: OPERATION_PROBLEMS,
        links: &[],
        handler: handler!(delete),
    },
];

async fn create(call: Call) -> Result<HttpResponse, Problem> {
    let (write, body): (_, NewVolumeRequest) = (WriteRequest::read(&call), call.body()?);
    let fleet = reading(&call).await?.fleet;
    let owner = lookup::own_endpoint(&call.caller, &fleet, call.path("endpoint"))?.id;
    let (context, view) = write.scope(&call, &fleet, owner);
    let options = [
        ("VolumeStore", body.store),
        ("Capacity", body.size_bytes.map(|size| format!("{size}B"))),
        (SHARED_OPTION, body.shared.then(|| true.to_string())),
    ];
    let options = options.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?)));
    let request = VolumeRequest {
        name: Some(body.name),
        driver: None,
        driver_opts: Some(options.collect()),
        labels: Some(body.labels),
    };
    let id = create::exclusive(&context, &view, request.validate()?)
        .await
        .map_err(|error| call.problem(error))?;
    let fleet = newest(&call.api);
    let volume = fleet.volume(id).ok_or_else(|| gone("volume"))?;
    let etag = revision(&fleet, volume.meta.modified);
    let response = write_response(StatusCode::CREATED, &etag.0, &show::volume(&fleet, volume));
    Ok(with_location(response, &format!("/v1/volumes/{id}")))
}

async fn delete(call: Call) -> Result<HttpResponse, Problem> {
    let (write, fleet) = (WriteRequest::read(&call), reading(&call).await?.fleet);
    let owner = lookup::own_endpoint(&call.caller, &fleet, call.path("endpoint"))?.id;
    let (context, view) = write.scope(&call, &fleet, owner);
    let name = call.path("volume");
    let by_id = || fleet.volume(name.parse().ok()?).filter(|volume| volume.endpoint() == owner);
    let found = fleet.volume_named(owner, name).or_else(by_id);
    let found = found.ok_or_else(|| Problem::not_found(format!("no volume `{name}`")));
    if let Some(volume) = write.unless_already_removed(&fleet, REMOVE_STEP, found)? {
        volume_removal::delete(&context, &view, volume)
            .await
            .map_err(|error| call.problem(error))?;
    }
    Ok(HttpResponse::NoContent().finish())
}
