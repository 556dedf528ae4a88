//! Copies files into and out of a container VM, running or not, as tar archives.

use super::container;
use super::selected::Selected;
use crate::call::Call;
use crate::errors::{OPERATION_PROBLEMS, Problem};
use crate::operation::{Content, HttpMethod, OCTET_STREAM, Operation, ResponseSpec, TAR, handler};
use crate::parameter::{Parameter, ParameterType};
use actix_web::HttpResponse;
use actix_web::http::header::CONTENT_LENGTH;
use berth_api_operations::access::RequiredAccess;
use berth_api_operations::containers::archive::{self, Copy};
use berth_api_operations::{ErrorKind, OperationError};
use berth_model::Access;
use berth_model::view::bounds;
use std::time::Duration;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;

/// How long an upload may pause. It can be piped from a slow program.
const IDLE: Duration = Duration::from_secs(600);

const fn path(summary: &'static str) -> Parameter {
    let shape =
        ParameterType::Text { least: 1, most: bounds::PATH_MAX as usize, pattern: bounds::PATH };
    Parameter {
        example: Some("/etc"),
        is_required: true,
        ..Parameter::query("path", shape, summary)
    }
}

pub const OPERATIONS: &[Operation] = &[
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/container-vms/{container}/archive",
        id: "getArchive",
        needs: RequiredAccess::Endpoint(Access::Operator),
        tag: "container-vms",
        summary: "Get a file or directory of a container VM as a tar archive.",
        parameters: &[&[container("worker"), path("The file or directory in the container.")]],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "The archive. The connection is aborted if it cannot be completed.",
            content: &[Content::Binary(TAR), Content::Binary(OCTET_STREAM)],
            etag: false,
        }],
        problems: OPERATION_PROBLEMS,
        links: &[],
        handler: handler!(get),
    },
    Operation {
        verb: HttpMethod::Put,
        path: "/v1/container-vms/{container}/archive",
        id: "putArchive",
        needs: RequiredAccess::Endpoint(Access::Operator),
        tag: "container-vms",
        summary: "Extract a tar archive, plain or compressed with gzip, in a container VM.",
        parameters: &[&[
            container("worker"),
            path("An existing directory in the container."),
            Parameter::query(
                "as_container_user",
                ParameterType::Truth,
                "Give the files to the container's user instead of the owners in the archive.",
            ),
        ]],
        body: None,
        answers: &[ResponseSpec {
            status: 204,
            summary: "The archive was extracted.",
            content: &[],
            etag: false,
        }],
        problems: OPERATION_PROBLEMS,
        links: &[],
        handler: handler!(put),
    },
];

async fn get(call: Call) -> Result<HttpResponse, Problem> {
    let (selected, path) = (Selected::own(&call).await?, call.path("path"));
    let (context, target) = (&selected.context, selected.target());
    selected.write.names(path);
    let permit = crate::sse::stream_permit(&call)?;
    archive::stat(context, target, path).await.map_err(|error| call.problem(error))?;
    let chunks = archive::read(context, target, path.to_owned())
        .await
        .map_err(|error| call.problem(error))?;
    let body = ReceiverStream::new(chunks).map(move |chunk| {
        let _open = &permit;
        chunk
    });
    let accept = call.request.headers().get("accept");
    let media_type = if accept.is_some_and(|it| it == OCTET_STREAM) { OCTET_STREAM } else { TAR };
    Ok(HttpResponse::Ok().content_type(media_type).streaming(body))
}

async fn put(mut call: Call) -> Result<HttpResponse, Problem> {
    let payload = call.payload.take().ok_or_else(|| Problem::bad("the body is missing"))?;
    let (selected, path) = (Selected::own(&call).await?, call.path("path"));
    selected.write.names(path);
    let length =
        call.request.headers().get(CONTENT_LENGTH).and_then(|it| it.to_str().ok()?.parse().ok());
    archive::check_size(length.unwrap_or(0)).map_err(|error| call.problem(error))?;
    let _permit = crate::sse::stream_permit(&call)?;
    let body = payload.timeout(IDLE).map(|chunk| {
        let chunk =
            chunk.map_err(|_| format!("the client sent nothing for {} seconds", IDLE.as_secs()));
        let chunk = chunk.and_then(|chunk| chunk.map_err(|error| error.to_string()));
        chunk.map_err(|reason| {
            OperationError::new(ErrorKind::InputTimedOut, format!("the body was cut off: {reason}"))
        })
    });
    let owner = call.flag("as_container_user").then(|| selected.vm().spec.user.clone());
    let copy = Copy { path: path.to_owned(), keep_kinds: true, owner };
    let written = tokio::select! {
        written = archive::write(&selected.context, selected.target(), copy, body) => written,
        error = selected.context.cut_off() => Err(error),
    };
    written.map_err(|error| call.problem(error))?;
    Ok(HttpResponse::NoContent().finish())
}
