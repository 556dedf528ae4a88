//! An endpoint's policy, its forced deletion, and the address of the Docker API.

use super::call::Call;
use super::endpoint_commands::policy_command;
use super::endpoints::{NAME, ONE, configure_with_retries};
use super::errors::{Problem, ProblemKind};
use super::operation::{Body, Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use super::parameter::CHANGE;
use actix_web::HttpResponse;
use berth_api_operations::access::RequiredAccess;
use berth_model::Access;
use berth_model::view::{DockerAddressView, EndpointPolicyPatch};

pub const OPERATIONS: &[Operation] = &[
    Operation {
        verb: HttpMethod::Patch,
        path: "/v1/endpoints/{endpoint}/policy",
        id: "patchEndpointPolicy",
        needs: RequiredAccess::Cell(Access::Admin),
        tag: "endpoints",
        summary: "Update the endpoint's clusters, port ranges, registries, image store and limits.",
        parameters: &[&[NAME], CHANGE],
        body: Some(Body {
            schema: schema_of::<EndpointPolicyPatch>,
            required: true,
            example: r#"{"max_networks": 100}"#,
        }),
        answers: &[ONE],
        problems: &[ProblemKind::Conflict, ProblemKind::Contradiction, ProblemKind::LowSpace],
        links: &[],
        handler: handler!(patch),
    },
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/docker",
        id: "getDockerAddress",
        needs: RequiredAccess::Endpoint(Access::Viewer),
        tag: "endpoints",
        summary: "Get the address at which this replica serves the Docker API of all endpoints.",
        parameters: &[],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "The address.",
            content: &[Content::Json(schema_of::<DockerAddressView>)],
            etag: false,
        }],
        problems: &[ProblemKind::NotFound],
        links: &[],
        handler: handler!(docker_address),
    },
];

async fn docker_address(call: Call) -> Result<HttpResponse, Problem> {
    let listener = call.api.shared.docker.get();
    let listener =
        listener.ok_or_else(|| Problem::not_found("this process serves no Docker API"))?;
    Ok(HttpResponse::Ok()
        .json(DockerAddressView { address: listener.address.to_string(), tls: listener.tls }))
}

async fn patch(call: Call) -> Result<HttpResponse, Problem> {
    let patch: EndpointPolicyPatch = call.body()?;
    configure_with_retries(&call, |fleet, endpoint| policy_command(fleet, endpoint, &patch)).await
}
