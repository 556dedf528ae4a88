//! Volume operations: get, list, resize, label, forget, adopt, and jobs. `lifecycle` creates and
//! removes volumes.

mod adoption;
pub(crate) mod data;
pub mod drain;
pub mod jobs;
pub mod lifecycle;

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
use super::{lookup, show};
use actix_web::HttpResponse;
use actix_web::http::StatusCode;
use berth_api_operations::access::RequiredAccess;
use berth_api_operations::volumes::owners::VolumeOwners;
use berth_docker_notation::volume::CAPACITY_LABEL;
use berth_model::command::CommandBody;
use berth_model::event::Subject;
use berth_model::view::{ListView, VolumeAdoption, VolumeChange, VolumeView};
use berth_model::{Access, Bytes, EndpointId};

const PATTERN: &str = "^([A-Za-z0-9][A-Za-z0-9_.-]*/)?[A-Za-z0-9][A-Za-z0-9_.-]*$";
const SUMMARY: &str = "Id, name, or `endpoint/name` where the name is not unique.";

const NAME: Parameter = Parameter::path("volume", PATTERN, SUMMARY, "data");
/// The volume path parameter, with an unused volume as its OpenAPI example so that the example
/// `DELETE` succeeds.
const SPARE: Parameter = Parameter::path("volume", PATTERN, SUMMARY, "spare");

const ONE: ResponseSpec = ResponseSpec {
    status: 200,
    summary: "The volume.",
    content: &[Content::Json(schema_of::<VolumeView>)],
    etag: true,
};

pub const OPERATIONS: &[Operation] = &[
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/volumes",
        id: "listVolumes",
        needs: RequiredAccess::Endpoint(Access::Viewer),
        tag: "volumes",
        summary: "List volumes.",
        parameters: &[
            LIST,
            BY_NAME,
            &[
                named("endpoint", "Filter by endpoint.", "default"),
                named("datastore", "Filter by datastore.", "shared"),
                Parameter::query(
                    "container",
                    ParameterType::Text {
                        least: 1,
                        most: 255,
                        pattern: super::container_vms::PATTERN,
                    },
                    "Filter by a container VM that mounts it.",
                ),
                fields(schema_of::<VolumeView>),
            ],
        ],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "A page of volumes.",
            content: &[Content::Json(schema_of::<ListView<VolumeView>>)],
            etag: true,
        }],
        problems: &[ProblemKind::NotFound, ProblemKind::Ambiguous],
        links: &[],
        handler: handler!(list),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/volumes",
        id: "adoptVolumes",
        needs: RequiredAccess::Cell(Access::Operator),
        tag: "volumes",
        summary: "Adopt volumes found in a store's folder: forgotten ones, or those of another \
                  cell.",
        parameters: &[WRITE],
        body: Some(Body {
            schema: schema_of::<VolumeAdoption>,
            required: true,
            example: r#"{"endpoint": "default", "store": "default"}"#,
        }),
        answers: &[ResponseSpec {
            status: 200,
            summary: "The adopted volumes.",
            content: &[Content::Json(schema_of::<ListView<VolumeView>>)],
            etag: true,
        }],
        problems: &[
            ProblemKind::NotFound,
            ProblemKind::NameTaken,
            ProblemKind::Conflict,
            ProblemKind::Contradiction,
            ProblemKind::Ambiguous,
            ProblemKind::QuotaExceeded,
            ProblemKind::NotSupported,
            ProblemKind::LowSpace,
        ],
        links: &[],
        handler: handler!(adoption::adopt),
    },
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/volumes/{volume}",
        id: "getVolume",
        needs: RequiredAccess::Endpoint(Access::Viewer),
        tag: "volumes",
        summary: "Get a volume and the container VMs that mount it.",
        parameters: &[&[NAME, fields(schema_of::<VolumeView>)], READ],
        body: None,
        answers: &[ONE],
        problems: &[ProblemKind::Ambiguous],
        links: &[],
        handler: handler!(get),
    },
    Operation {
        verb: HttpMethod::Patch,
        path: "/v1/volumes/{volume}",
        id: "patchVolume",
        needs: RequiredAccess::Endpoint(Access::Operator),
        tag: "volumes",
        summary: "Grow a volume or replace its labels. The volume may be mounted.",
        parameters: &[&[NAME], CHANGE],
        body: Some(Body {
            schema: schema_of::<VolumeChange>,
            required: true,
            example: r#"{"size_bytes": 2147483648}"#,
        }),
        answers: &[ONE],
        problems: &[
            ProblemKind::Ambiguous,
            ProblemKind::Conflict,
            ProblemKind::Contradiction,
            ProblemKind::QuotaExceeded,
            ProblemKind::LowSpace,
        ],
        links: &[],
        handler: handler!(patch),
    },
    Operation {
        verb: HttpMethod::Delete,
        path: "/v1/volumes/{volume}",
        id: "forgetVolume",
        // Only cell operators may forget a volume, because its disk then remains on the datastore
        // without counting against any quota.
        needs: RequiredAccess::Cell(Access::Operator),
        tag: "volumes",
        summary: "Forget a volume that is not in use. Its files are kept and can be adopted.",
        parameters: &[&[SPARE], WRITE],
        body: None,
        answers: &[ResponseSpec {
            status: 204,
            summary: "The object was \
            removed.",
            content: &[],
            etag: false,
        }],
        problems: &[ProblemKind::Ambiguous, ProblemKind::InUse, ProblemKind::Conflict],
        links: &[],
        handler: handler!(forget),
    },
];

async fn list(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let owner = lookup::asked_owner(&call, fleet)?;
    let all = owner == EndpointId::SYSTEM && call.text("endpoint").is_none();
    let datastore = call
        .text("datastore")
        .map(|name| {
            lookup::own_datastore(fleet, call.caller.endpoint.unwrap_or(EndpointId::SYSTEM), name)
        })
        .transpose()?;
    let datastore = datastore.map(|datastore| datastore.id);
    let vm = call.text("container").map(|name| lookup::container_vm(&call.caller, fleet, name));
    let mounted = vm.transpose()?.map(|vm| vm.spec.all_volumes().collect::<Vec<_>>());
    let matches = move |volume: &&berth_model::Volume| {
        (all || volume.endpoint() == owner)
            && datastore.is_none_or(|id| volume.datastore() == Some(id))
            && mounted.as_ref().is_none_or(|mounted| mounted.contains(&volume.id))
    };
    let list = Page::in_background(&call, fleet, move |page, fleet| {
        page.of_named(
            fleet,
            fleet.volumes().filter(matches),
            |volume| volume.id.to_string(),
            |volume| &volume.name,
            |volume| &volume.meta.labels,
            |volume| show::volume(fleet, volume),
        )
    })
    .await?;
    Ok(read_response(&call, &reading, &list.revision.0, &list))
}

async fn get(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let volume = lookup::volume(&call.caller, fleet, call.path("volume"))?;
    // Use the whole fleet's revision as the ETag, because the response lists the container VMs that
    // mount the volume, which change independently of the volume's record.
    let etag = revision(fleet, fleet.index());
    Ok(read_response(&call, &reading, &etag.0, &show::volume(fleet, volume)))
}

async fn patch(call: Call) -> Result<HttpResponse, Problem> {
    let write = WriteRequest::read(&call);
    let VolumeChange { size_bytes, labels } = call.body()?;
    let reading = reading(&call).await?;
    let volume = lookup::volume(&call.caller, &reading.fleet, call.path("volume"))?;
    let (id, owner) = (volume.id, volume.endpoint());
    let condition = condition(&call, &reading.fleet, Subject::Volume(id), volume.meta.modified)?;
    let (step, change) = match (size_bytes, labels) {
        (Some(size), None) => {
            ("resize volume", CommandBody::ResizeVolume { id, size: Bytes(size) })
        }
        (None, Some(labels)) if labels.contains_key(CAPACITY_LABEL) => {
            let detail = format!(
                "the label {CAPACITY_LABEL} applies only to docker volume create and is not \
                 stored; set size_bytes, or use berth volume resize"
            );
            return Err(Problem::new(ProblemKind::Contradiction, detail));
        }
        (None, Some(labels)) => ("label volume", CommandBody::LabelVolume { id, labels }),
        // Unreachable in practice: the schema requires exactly one of `size_bytes` and `labels`.
        // Both together are not allowed, because they need two commands, and one could succeed
        // while the other fails.
        (Some(_), Some(_)) | (None, None) => {
            let detail = "specify exactly one of size_bytes and labels";
            return Err(Problem::new(ProblemKind::Contradiction, detail));
        }
    };
    write.submit_if(&call.api, owner, step, condition, change).await?;
    let fleet = newest(&call.api);
    let volume = fleet.volume(id).ok_or_else(|| gone("volume"))?;
    let etag = revision(&fleet, volume.meta.modified);
    Ok(write_response(StatusCode::OK, &etag.0, &show::volume(&fleet, volume)))
}

async fn forget(call: Call) -> Result<HttpResponse, Problem> {
    let write = WriteRequest::read(&call);
    let reading = reading(&call).await?;
    let found = lookup::volume(&call.caller, &reading.fleet, call.path("volume"));
    let Some(volume) = write.unless_already_removed(&reading.fleet, "forget volume", found)? else {
        return Ok(HttpResponse::NoContent().finish());
    };
    let (id, owner) = (volume.id, volume.endpoint());
    VolumeOwners::of(&reading.fleet, owner).check_forgettable(volume)?;
    let remove = CommandBody::RemoveVolume { id, keep: true };
    write.submit(&call.api, owner, "forget volume", remove).await?;
    Ok(HttpResponse::NoContent().finish())
}
