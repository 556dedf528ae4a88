//! An endpoint's policy, its forced deletion, and the address of the Docker API.

use super::call::Call;
use super::endpoints::{NAME, ONE, configure_with_retries};
use super::errors::{Problem, ProblemKind};
use super::lookup;
use super::operation::{Body, Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use super::parameter::CHANGE;
use super::request::{WriteRequest, newest};
use actix_web::HttpResponse;
use berth_api_operations::access::RequiredAccess;
use berth_api_operations::outcome;
use berth_model::command::{CommandBody, Condition};
use berth_model::view::{DockerAddressView, EndpointDeletionView, EndpointPolicyPatch};
use berth_model::{Access, Bytes, Endpoint, EndpointId, EndpointPolicy};
use berth_scheduler_core::fleet::Fleet;
use std::time::Duration;

/// Maximum number of steps of a forced deletion per request.
const STEPS_MAX: u32 = 64;
/// How long a request waits for hosts to delete the containers or volumes of one step.
const STEP_WAIT: Duration = Duration::from_secs(5);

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
    configure_with_retries(&call, |fleet, endpoint| patched(fleet, endpoint, &patch)).await
}

pub fn patched(
    fleet: &Fleet,
    endpoint: &Endpoint,
    patch: &EndpointPolicyPatch,
) -> Result<CommandBody, Problem> {
    let cluster = |at: &str, name: &str| {
        lookup::cluster(fleet, name).map(|cluster| cluster.id).map_err(|problem| problem.at(at))
    };
    let range = |text: &String| {
        text.parse::<berth_model::PortRange>().map_err(|it| Problem::from(it).at("port_ranges"))
    };
    let datastore = |name: &String| lookup::datastore(fleet, name).map(|datastore| datastore.id);
    let old = &endpoint.policy;
    let policy = EndpointPolicy {
        clusters: match &patch.clusters {
            Some(names) => {
                names.iter().map(|it| cluster("clusters", it)).collect::<Result<_, _>>()?
            }
            None => old.clusters.clone(),
        },
        default_cluster: match &patch.default_cluster {
            Some(name) => name.as_ref().map(|it| cluster("default_cluster", it)).transpose()?,
            None => old.default_cluster,
        },
        ports: match &patch.port_ranges {
            Some(texts) => texts.iter().map(range).collect::<Result<_, _>>()?,
            None => old.ports.clone(),
        },
        registries: patch.registries.as_ref().unwrap_or(&old.registries).clone(),
        max_images: patch.max_images.unwrap_or(old.max_images),
        max_image_bytes: patch.max_image_bytes.map_or(old.max_image_bytes, |it| it.map(Bytes)),
        max_networks: patch.max_networks.unwrap_or(old.max_networks),
        requests_per_second: patch.requests_per_second.unwrap_or(old.requests_per_second),
    };
    let image_store = match &patch.image_store {
        Some(name) => name.as_ref().map(datastore).transpose()?,
        None => endpoint.image_store,
    };
    Ok(CommandBody::SetEndpointPolicy {
        endpoint: endpoint.id,
        policy: Box::new(policy),
        image_store,
    })
}

/// Force-deletes an endpoint by submitting `PurgeEndpoint` commands for as long as they remove
/// objects. Responds with 202 if the endpoint still owns objects.
pub async fn purge(
    call: &Call,
    id: EndpointId,
    mut condition: Option<Condition>,
) -> Result<HttpResponse, Problem> {
    // Ignore the client's idempotency key. Each purge command is safe to repeat, and with a key, a
    // retried request would skip its commands as duplicates.
    let write = WriteRequest::read(call).without_key();
    let (api, remove_volumes) = (&call.api, call.flag("remove_volumes"));
    let is_gone = |fleet: &Fleet| fleet.endpoint(id).is_none();
    for _ in 0..STEPS_MAX {
        let before = newest(api).owned_by(id);
        let step = CommandBody::PurgeEndpoint { id, remove_volumes };
        let index =
            match write.submit_if(api, EndpointId::SYSTEM, "purge", condition.take(), step).await {
                Ok(accepted) => accepted.revision.index,
                Err(_) if is_gone(&newest(api)) => break,
                Err(problem) => return Err(problem),
            };
        api.operations.controllers.removals.notify_one();
        let mut fleets = api.scheduler.watch();
        let progressed =
            |fleet: &Fleet| (is_gone(fleet) || fleet.owned_by(id) != before).then_some(());
        let progress =
            tokio::time::timeout(STEP_WAIT, outcome::settled(&mut fleets, index, progressed)).await;
        if progress.is_err() || is_gone(&newest(api)) {
            break;
        }
    }
    let fleet = newest(api);
    if is_gone(&fleet) {
        return Ok(HttpResponse::NoContent().finish());
    }
    let waiting_for = fleet.owned_by(id).unwrap_or_else(|| "the last step".to_owned());
    let container_vms = fleet.usage(id).containers;
    Ok(HttpResponse::Accepted().json(EndpointDeletionView { container_vms, waiting_for }))
}
