//! Admits a Docker request: authenticates the caller, applies the endpoint's limits, and selects
//! the endpoint. Also completes the request's audit entry.
//!
//! A tenant's credential selects the tenant's own endpoint. A cell-wide credential selects the
//! endpoint in the `Berth-Endpoint` header, or else the configured default.

use super::answer::Answer;
use super::error::DockerError;
use super::peer::Peer;
use super::routes::Endpoint;
use super::upload::Upload;
use berth_api_operations::access::{self, Caller, Claim, Denied, RequiredAccess, Slot};
use berth_api_operations::audit::{AuditRecord, LateOutcome};
use berth_api_operations::{OperationError, Operations, docker_socket};
use berth_model::Access;
use berth_model::view::SYSTEM_ENDPOINT;
use berth_scheduler::Consistency;
use hyper::Request;
use std::sync::Arc;

const ENDPOINT_HEADER: &str = "berth-endpoint";
/// Maximum number of connections per tenant: a quarter of the server's connections.
const TENANT_CONNECTIONS_MAX: usize = CONNECTIONS_MAX / 4;
/// Query parameters that name objects. Other parameters may hold secrets and are not audited.
const OBJECT_PARAMETERS: [&str; 7] =
    ["name", "names", "container", "fromImage", "repo", "tag", "path"];

pub(super) async fn identify(
    docker: &Docker,
    peer: &Peer,
    request: &Request<Upload>,
    record: &mut AuditRecord,
) -> Result<Caller, DockerError> {
    // A container's headers are ignored, so that a stolen token is of no use there.
    if let Some(endpoint) = peer.socket_of {
        return Ok(docker_socket::authorize(&docker.operations, endpoint).await?);
    }
    let claim = Claim::read(&peer.connection, |name| header(request, name))?;
    let scheduler = &docker.operations.scheduler;
    record.set_connection(&scheduler.watch().borrow(), &peer.connection);
    let (cached_caller, throttled) =
        access::throttle(scheduler, &docker.operations.shared.limits, &claim).await;
    cached_caller.iter().for_each(|caller| record.set_caller(&scheduler.watch().borrow(), caller));
    throttled?;
    let caller = access::identify(scheduler, claim, Consistency::Linearizable).await?;
    record.set_caller(&scheduler.watch().borrow(), &caller);
    access::note_use(scheduler, &peer.connection).await;
    Ok(caller)
}

pub(super) async fn check_credential(
    docker: &Docker,
    peer: &Peer,
    request: &Request<Upload>,
) -> Result<(), Denied> {
    if peer.socket_of.is_some() {
        return Ok(());
    }
    let claim = Claim::read(&peer.connection, |name| header(request, name))?;
    access::identify(&docker.operations.scheduler, claim, Consistency::Stale).await.map(drop)
}

/// Authorizes the request, and returns the name of the endpoint (tenant) that it addresses.
pub(super) fn admit(
    docker: &Docker,
    peer: &Peer,
    caller: &Caller,
    (route, template, request): (Endpoint, &str, &Request<Upload>),
    record: &mut AuditRecord,
) -> Result<String, DockerError> {
    let fleet = docker.operations.scheduler.watch().borrow().clone();
    let requested = header(request, ENDPOINT_HEADER);
    let name = match caller.endpoint {
        None => requested.unwrap_or(&docker.endpoint),
        Some(own) => &fleet.endpoint(own).ok_or(Denied::UnknownEndpoint)?.name,
    };
    if let Some(endpoint) = fleet.endpoint_named(name) {
        record.set_endpoint(&fleet, endpoint.id);
    }
    if requested.is_some_and(|requested| requested != name) {
        return Err(Denied::OtherEndpoint.into());
    }
    if peer.socket_of.is_some() && !route.is_in_socket_view() {
        let text = "the Docker socket of a container is a read-only view with lists, inspect and events; \
                    for other requests, use a client outside the cell, or a pod";
        return Err(OperationError::forbidden(text).into());
    }
    caller.may(RequiredAccess::Endpoint(route.access()))?;
    if name == SYSTEM_ENDPOINT && !serves_system(template) {
        return Err(DockerError::bad(
            "`system` only owns the containers that were created through /v1 without an endpoint, \
             and cannot create anything; select another endpoint",
        ));
    }
    if let Some(own) = caller.endpoint.filter(|_| peer.socket_of.is_none()) {
        let limits = &docker.operations.shared.limits;
        peer.count_once(|| limits.take(own, Slot::DockerConnection, 1, TENANT_CONNECTIONS_MAX))?;
    }
    // Audit every route that needs the operator role (changes, execs, attaches and copies), except
    // terminal resizes.
    let is_resize = matches!(route, Endpoint::ContainerResize | Endpoint::ExecResize);
    record.audit(route.access() >= Access::Operator && !is_resize);
    Ok(name.to_owned())
}

/// Whether the route with this path template is available for the owner `system`, which has
/// containers but no images, volumes or networks of its own.
fn serves_system(template: &str) -> bool {
    ["/_ping", "/version", "/containers/json"].contains(&template)
        || ["/containers/{id}", "/exec/{id}"].iter().any(|start| template.starts_with(start))
}

/// Adds the objects named in the request's path and query to the audit entry.
pub(super) fn note_objects(record: &mut AuditRecord, name: &str, request: &Request<Upload>) {
    record.add_object(name);
    for (key, value) in form_urlencoded::parse(request.uri().query().unwrap_or_default().as_bytes())
    {
        if OBJECT_PARAMETERS.contains(&&*key) && !value.is_empty() {
            record.add_object(&format!("{key}={value}"));
        }
    }
}

fn header<'a>(request: &'a Request<Upload>, name: &str) -> Option<&'a str> {
    request.headers().get(name).map(|value| value.to_str().unwrap_or(""))
}

/// Response extension that names the object created by the request.
#[derive(Clone)]
pub(super) struct Created(pub String);

/// Writes the audit entry, once the result of the request is known.
pub(super) fn finish(mut record: AuditRecord, answer: &Answer) {
    if let Some(Created(name)) = answer.extensions().get() {
        record.add_object(name);
    }
    let status = answer.status().as_u16();
    match answer.extensions().get::<LateOutcome>() {
        Some(outcome) => record.finish_later(status, outcome.clone()),
        None => record.finish(status),
    }
}

/// Server state shared by all Docker API requests.
pub struct Docker {
    pub operations: Arc<Operations>,
    /// The default endpoint.
    pub endpoint: String,
}

/// Maximum number of open connections, including hijacked connections. Excess connections are
/// closed immediately. The unauthenticated connections of one IP address are limited to half of
/// this number.
pub const CONNECTIONS_MAX: usize = 8192;
