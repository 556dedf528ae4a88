//! A cluster's availability policy and its HA circuit breaker (the brake).
//!
//! An update preserves the fields that it omits, including concurrent changes by other clients.

use super::api::newest;
use super::call::Call;
use super::errors::{Problem, ProblemKind, gone};
use super::operation::{Body, Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use super::parameter::{CHANGE, Parameter, READ, WRITE, fields};
use super::request::{WriteRequest, condition, read_response, reading, write_response};
use super::revision::revision;
use super::{lookup, show};
use actix_web::HttpResponse;
use actix_web::http::StatusCode;
use berth_api_operations::access::RequiredAccess;
use berth_model::availability::{AvailabilityPolicy, Balancing, MigrationLimits};
use berth_model::command::{CommandBody, Condition};
use berth_model::event::Subject;
use berth_model::view::{AvailabilityPatch, AvailabilityView, bounds};
use berth_model::{Access, Bytes, ClusterId, EndpointId};
use std::net::SocketAddr;

/// The maximum number of attempts to update a cluster's availability policy when other clients
/// change it concurrently.
const ATTEMPTS_MAX: u32 = 5;
const STEP: &str = "set availability";

const NAME: Parameter =
    Parameter::path("cluster", bounds::NAME, "Name or id of a cluster.", "main");

const ONE: ResponseSpec = ResponseSpec {
    status: 200,
    summary: "The policy and the state of the brake.",
    content: &[Content::Json(schema_of::<AvailabilityView>)],
    etag: true,
};

const ARM: Operation = Operation {
    verb: HttpMethod::Post,
    path: "/v1/clusters/{cluster}/availability/arm",
    id: "armCluster",
    needs: RequiredAccess::Cell(Access::Operator),
    tag: "availability",
    summary: "Arm a cluster: enable failover of container VMs from failed hosts.",
    parameters: &[&[NAME], CHANGE],
    body: None,
    answers: &[ONE],
    problems: &[ProblemKind::Conflict],
    links: &[],
    handler: handler!(arm),
};

pub const OPERATIONS: &[Operation] = &[
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/clusters/{cluster}/availability",
        id: "getAvailability",
        needs: RequiredAccess::Cell(Access::Viewer),
        tag: "availability",
        summary: "Get a cluster's availability policy: failover, migration and balancing.",
        parameters: &[&[NAME, fields(schema_of::<AvailabilityView>)], READ],
        body: None,
        answers: &[ONE],
        problems: &[],
        links: &[],
        handler: handler!(get),
    },
    Operation {
        verb: HttpMethod::Patch,
        path: "/v1/clusters/{cluster}/availability",
        id: "patchAvailability",
        needs: RequiredAccess::Cell(Access::Admin),
        tag: "availability",
        summary: "Update the availability policy. Omitted fields are unchanged.",
        parameters: &[&[NAME], CHANGE],
        body: Some(Body {
            schema: schema_of::<AvailabilityPatch>,
            required: true,
            example: r#"{"isolation": "power-off", "isolation_addresses": ["192.0.2.1:22"]}"#,
        }),
        answers: &[ONE],
        problems: &[ProblemKind::Contradiction, ProblemKind::Conflict],
        links: &[],
        handler: handler!(patch),
    },
    ARM,
    Operation {
        path: "/v1/clusters/{cluster}/availability/disarm",
        id: "disarmCluster",
        summary: "Disarm a cluster: keep monitoring hosts and recording incidents, but stop \
                  fencing.",
        handler: handler!(disarm),
        ..ARM
    },
    Operation {
        path: "/v1/clusters/{cluster}/availability/release-brake",
        id: "releaseBrake",
        summary: "Release the brake, so that failover resumes after many hosts failed at once.",
        parameters: &[&[NAME], WRITE],
        handler: handler!(release_brake),
        ..ARM
    },
];

async fn get(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let view = show::availability(fleet, lookup::cluster(fleet, call.path("cluster"))?);
    // Use the whole fleet's revision as the ETag, because the response includes the state of the HA
    // circuit breaker, which changes with the cluster's hosts.
    Ok(read_response(&call, &reading, &revision(fleet, fleet.index()).0, &view))
}

async fn patch(call: Call) -> Result<HttpResponse, Problem> {
    change(&call, &call.body()?).await
}

async fn arm(call: Call) -> Result<HttpResponse, Problem> {
    change(&call, &AvailabilityPatch { armed: Some(true), ..AvailabilityPatch::default() }).await
}

async fn disarm(call: Call) -> Result<HttpResponse, Problem> {
    change(&call, &AvailabilityPatch { armed: Some(false), ..AvailabilityPatch::default() }).await
}

async fn release_brake(call: Call) -> Result<HttpResponse, Problem> {
    let write = WriteRequest::read(&call);
    let cluster = lookup::cluster(&reading(&call).await?.fleet, call.path("cluster"))?.id;
    let release = CommandBody::ReleaseBrake { cluster };
    write.submit(&call.api, EndpointId::SYSTEM, "release brake", release).await?;
    respond(&call, cluster)
}

async fn change(call: &Call, patch: &AvailabilityPatch) -> Result<HttpResponse, Problem> {
    let write = WriteRequest::read(call);
    for _ in 0..ATTEMPTS_MAX {
        let fleet = reading(call).await?.fleet;
        let found = lookup::cluster(&fleet, call.path("cluster"))?;
        let (cluster, modified) = (found.id, found.meta.modified);
        let subject = Subject::Cluster(cluster);
        let client_condition = condition(call, &fleet, subject, modified)?;
        let is_internal_condition = client_condition.is_none();
        let precondition = client_condition.or(Some(Condition { subject, modified }));
        let policy = Box::new(patched(fleet.availability_policy(cluster), patch)?);
        let set = CommandBody::SetAvailability { cluster, policy };
        match write.submit_if(&call.api, EndpointId::SYSTEM, STEP, precondition, set).await {
            Ok(_) => return respond(call, cluster),
            Err(problem)
                if problem.kind == ProblemKind::ConditionFailed && is_internal_condition => {}
            Err(problem) => return Err(problem),
        }
    }
    Err(Problem::new(ProblemKind::Conflict, "the cluster is being changed concurrently; try again"))
}

fn respond(call: &Call, cluster: ClusterId) -> Result<HttpResponse, Problem> {
    let fleet = newest(&call.api);
    let view = show::availability(&fleet, fleet.cluster(cluster).ok_or_else(|| gone("cluster"))?);
    Ok(write_response(StatusCode::OK, &revision(&fleet, fleet.index()).0, &view))
}

pub fn patched(
    current: &AvailabilityPolicy,
    patch: &AvailabilityPatch,
) -> Result<AvailabilityPolicy, Problem> {
    let AvailabilityPolicy { migration, balancing, .. } = current;
    let bandwidth = patch.migration_bandwidth_bytes.map(|bytes| bytes.map(Bytes));
    Ok(AvailabilityPolicy {
        armed: patch.armed.unwrap_or(current.armed),
        lease_seconds: patch.lease_seconds.unwrap_or(current.lease_seconds),
        unheard_seconds: patch.unheard_seconds.unwrap_or(current.unheard_seconds),
        isolation: patch.isolation.unwrap_or(current.isolation),
        isolation_addresses: match &patch.isolation_addresses {
            Some(texts) => texts.iter().map(|text| address(text)).collect::<Result<_, _>>()?,
            None => current.isolation_addresses.clone(),
        },
        restarts_per_host: patch.restarts_per_host.unwrap_or(current.restarts_per_host),
        restarts_per_datastore: patch
            .restarts_per_datastore
            .unwrap_or(current.restarts_per_datastore),
        shutdown: patch.shutdown.unwrap_or(current.shutdown),
        move_back: patch.move_back.unwrap_or(current.move_back),
        migration: MigrationLimits {
            per_host: patch.migrations_per_host.unwrap_or(migration.per_host),
            per_datastore: patch.migrations_per_datastore.unwrap_or(migration.per_datastore),
            per_cluster: patch.migrations_per_cluster.unwrap_or(migration.per_cluster),
            bandwidth: bandwidth.unwrap_or(migration.bandwidth),
            seconds: patch.migration_seconds.unwrap_or(migration.seconds),
        },
        balancing: Balancing {
            mode: patch.balancing.unwrap_or(balancing.mode),
            goal: patch.balancing_goal.unwrap_or(balancing.goal),
            threshold: patch.balancing_threshold.unwrap_or(balancing.threshold),
            hold_seconds: patch.balancing_hold_seconds.unwrap_or(balancing.hold_seconds),
            moves_per_hour: patch.balancing_moves_per_hour.unwrap_or(balancing.moves_per_hour),
        },
    })
}

fn address(text: &str) -> Result<SocketAddr, Problem> {
    text.parse().map_err(|_| {
        let detail = format!("isolation_addresses: `{text}` is not an address with a port");
        Problem::new(ProblemKind::Invalid, detail).at("isolation_addresses")
    })
}
