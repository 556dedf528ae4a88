//! Image operations: get, list, pull and remove.

use super::call::Call;
use super::errors::OPERATION_PROBLEMS;
use super::errors::{Problem, ProblemKind};
use super::operation::{Body, EVENT_STREAM, REMOVED};
use super::operation::{Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use super::page::Page;
use super::parameter::ParameterType;
use super::parameter::{LIST, Parameter, READ, fields, named};
use super::request::WriteRequest;
use super::request::{read_response, reading};
use super::sse;
use super::{lookup, show};
use actix_web::HttpResponse;
use berth_api_operations::Context;
use berth_api_operations::access::RequiredAccess;
use berth_api_operations::images::pull::{self, Pull, PullEvent};
use berth_api_operations::images::remove;
use berth_model::Access;
use berth_model::EndpointId;
use berth_model::image::registry::{Credentials, LayerStep};
use berth_model::view::{ImageView, ListView, bounds};
use berth_model::view::{PullProgressView, PullRequest, RegistryCredentials};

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
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/images",
        id: "pullImage",
        needs: RequiredAccess::Endpoint(Access::Operator),
        tag: "images",
        summary: "Pull an image from its registry.",
        parameters: &[],
        body: Some(Body {
            schema: schema_of::<PullRequest>,
            required: true,
            example: r#"{"reference": "registry.example/app:1", "endpoint": "default"}"#,
        }),
        answers: &[ResponseSpec {
            status: 200,
            summary: "The image. With `Accept: text/event-stream`, `progress` events and then `image` or `error`.",
            content: &[Content::Json(schema_of::<ImageView>), Content::Text(EVENT_STREAM)],
            etag: false,
        }],
        problems: OPERATION_PROBLEMS,
        links: &[],
        handler: handler!(pull),
    },
    Operation {
        verb: HttpMethod::Delete,
        path: "/v1/images/{image}",
        id: "deleteImage",
        needs: RequiredAccess::Endpoint(Access::Operator),
        tag: "images",
        summary: "Remove a reference, and with the last reference the image.",
        parameters: &[&[
            Parameter { example: Some("spare:1"), ..NAME },
            named("endpoint", "The endpoint of the image. Only a tenant may omit it.", "default"),
            Parameter::query(
                "force",
                ParameterType::Truth,
                "Remove it even if stopped container VMs use it, or if it has several references.",
            ),
        ]],
        body: None,
        answers: &[REMOVED],
        problems: OPERATION_PROBLEMS,
        links: &[],
        handler: handler!(delete),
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
    let etag = super::revision::revision(fleet, image.meta.modified);
    Ok(read_response(&call, &reading, &etag.0, &show::image(fleet, image)))
}

async fn pull(call: Call) -> Result<HttpResponse, Problem> {
    let (write, body): (_, PullRequest) = (WriteRequest::read(&call), call.body()?);
    let fleet = reading(&call).await?.fleet;
    let owner = lookup::owner_for(&call.caller, &fleet, body.endpoint.as_deref())?;
    lookup::require_endpoint(owner, "reference")?;
    let (context, _) = write.scope(&call, &fleet, owner);
    write.names(&body.reference);
    let pull =
        pull::open_one(&context, &body.reference, credentials(body.registry_credentials)).await;
    let mut pull = pull.map_err(|error| call.problem(error))?;
    // A registry refuses a pull before the first step, so that error can still be the status.
    let first = pull.next().await.map_err(|error| call.problem(error))?;
    if !sse::is_accepted(&call) {
        return Ok(HttpResponse::Ok().json(finish(&context, owner, (first, pull), None).await?));
    }
    sse::respond(&call, context.clone(), |events| async move {
        Ok(sse::event("image", &finish(&context, owner, (first, pull), Some(&events)).await?))
    })
}

/// Completes a pull whose first step has been read, and sends its progress to `events`.
async fn finish(
    context: &Context,
    owner: EndpointId,
    (mut next, mut pull): (Option<PullEvent>, Pull),
    events: Option<&sse::Events>,
) -> Result<ImageView, Problem> {
    let mut pulled = None;
    while let Some(step) = next {
        match (step, events) {
            (PullEvent::Image { id, .. }, _) => pulled = Some(id),
            (PullEvent::Layer { layer, step }, Some(events)) => {
                // The stream's task cancels the pull if the client has left.
                let _ = events.send("progress", &progress(layer, &step)).await;
            }
            (PullEvent::Tag(_) | PullEvent::Layer { .. }, _) => {}
        }
        next = pull.next().await.map_err(|error| Problem::of(&context.newest(), error))?;
    }
    let fleet = context.newest();
    let image = pulled.and_then(|id| fleet.image(owner, id));
    Ok(show::image(&fleet, image.ok_or_else(|| super::errors::gone("image"))?))
}

fn progress(layer: String, step: &LayerStep) -> PullProgressView {
    let (step, amounts) = match step {
        LayerStep::Wanted | LayerStep::Waiting | LayerStep::Preparing => ("waiting", None),
        LayerStep::Downloading { current, total } => ("downloading", Some((current.0, total.0))),
        LayerStep::Retrying { .. } => ("retrying", None),
        LayerStep::Verifying => ("verifying", None),
        LayerStep::Downloaded => ("downloaded", None),
        LayerStep::Extracting { current, total } => ("extracting", Some((current.0, total.0))),
        LayerStep::Present | LayerStep::Mounted(_) => ("present", None),
        LayerStep::Pulled | LayerStep::Pushing { .. } | LayerStep::Pushed => ("done", None),
    };
    let (current_bytes, total_bytes) = amounts.unzip();
    PullProgressView { layer, step: step.to_owned(), current_bytes, total_bytes }
}

pub fn credentials(given: Option<RegistryCredentials>) -> Credentials {
    let given = given.unwrap_or_default();
    Credentials {
        username: given.username.unwrap_or_default(),
        password: given.password.unwrap_or_default(),
        identity_token: given.identity_token.unwrap_or_default(),
        registry_token: given.registry_token.unwrap_or_default(),
    }
}

async fn delete(call: Call) -> Result<HttpResponse, Problem> {
    let fleet = reading(&call).await?.fleet;
    let owner = lookup::asked_owner(&call, &fleet)?;
    lookup::require_endpoint(owner, "image")?;
    let (context, view) = WriteRequest::read(&call).scope(&call, &fleet, owner);
    let removed = remove::delete(&context, &view, call.path("image"), call.flag("force")).await;
    removed.map_err(|error| call.problem(error))?;
    Ok(HttpResponse::NoContent().finish())
}
