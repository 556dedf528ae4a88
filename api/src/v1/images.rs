//! Image operations: get and list. Images are added through the Docker endpoint.

use super::call::Call;
use super::errors::{Problem, ProblemKind};
use super::operation::{Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use super::page::Page;
use super::parameter::{LIST, Parameter, READ, fields, named};
use super::request::{read_response, reading};
use super::{lookup, show};
use crate::access::RequiredAccess;
use actix_web::HttpResponse;
use berth_model::Access;
use berth_model::view::{ImageView, ListView, bounds};

const NAME: Parameter =
    Parameter::path("image", bounds::IMAGE, "Image reference, id, or id prefix.", "busybox");

pub const OPERATIONS: &[Operation] = &[
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/images",
        id: "listImages",
        needs: RequiredAccess::Endpoint(Access::Viewer),
        tag: "images",
        summary: "List images, with one entry per image and endpoint.",
        parameters: &[
            LIST,
            &[named("endpoint", "Filter by endpoint.", "default"), fields(schema_of::<ImageView>)],
        ],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "A page of images.",
            content: &[Content::Json(schema_of::<ListView<ImageView>>)],
            etag: true,
        }],
        problems: &[ProblemKind::NotFound],
        links: &[],
        handler: handler!(list),
    },
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/images/{image}",
        id: "getImage",
        needs: RequiredAccess::Endpoint(Access::Viewer),
        tag: "images",
        summary: "Get an image of an endpoint.",
        parameters: &[
            &[
                NAME,
                named(
                    "endpoint",
                    "Endpoint in which to look up the image. Defaults to `system`.",
                    "default",
                ),
                fields(schema_of::<ImageView>),
            ],
            READ,
        ],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "The image.",
            content: &[Content::Json(schema_of::<ImageView>)],
            etag: true,
        }],
        problems: &[ProblemKind::Ambiguous, ProblemKind::Contradiction],
        links: &[],
        handler: handler!(get),
    },
];

async fn list(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let owner = lookup::asked_owner(&call, fleet)?;
    let list = Page::read(&call, fleet)?.of(
        fleet,
        fleet.images_of(owner),
        // Each endpoint has its own record of an image, so the pagination key is the image id plus
        // the endpoint.
        |image| format!("{} {}", image.id, image.meta.endpoint),
        |image| &image.config.labels,
        |image| show::image(fleet, image),
    );
    Ok(read_response(&call, &reading, &list.revision.0, &list))
}

async fn get(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let owner = lookup::asked_owner(&call, fleet)?;
    let image = lookup::image(fleet, owner, call.path("image"))?;
    let etag = super::page::revision(fleet, image.meta.modified);
    Ok(read_response(&call, &reading, &etag.0, &show::image(fleet, image)))
}
