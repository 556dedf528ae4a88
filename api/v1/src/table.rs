//! The table of all `/v1` operations, and the routes built from it.

use super::api::{Api, newest};
use super::document::{self, Document};
use super::errors::{Problem, ProblemKind};
use super::operation::{Body, HttpMethod, Operation};
use super::parameter::{CompiledParameter, ParameterType};
use super::request::ConcernedEndpoint;
use super::route::{Route, read_call};
use super::schema::{self, Node};
use super::{
    audit, availability, backup, capacity, cell, clusters, container_networks, container_vms,
    datastores, endpoint_networks, endpoint_policy, endpoints, events, fields, health, holds,
    hosts, images, incidents, join, migrations, monitoring, networks, overview, placements,
    policies, replaced_disks, replicas, revocations, rules, self_service, tokens, volume_schedules,
    volume_stores, volumes, what_if,
};
use actix_web::http::Method;
use actix_web::http::header::{ALLOW, HeaderName, HeaderValue};
use actix_web::{HttpMessage, HttpRequest, HttpResponse, ResponseError as _, web};
use berth_api_operations::access::{self, Caller, Claim, Connection, RequiredAccess};
use berth_api_operations::audit::AuditRecord;
use berth_scheduler::Consistency;
use berth_wire::tls::Role;
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::sync::Arc;

/// In a request, this header asks for the URLs of all schedulers. In the response, it lists them.
const SCHEDULERS: HeaderName = HeaderName::from_static("berth-schedulers");

/// All operations, grouped by resource.
const OPERATIONS: &[&[Operation]] = &[
    cell::OPERATIONS,
    overview::OPERATIONS,
    backup::OPERATIONS,
    replicas::OPERATIONS,
    clusters::OPERATIONS,
    policies::OPERATIONS,
    availability::OPERATIONS,
    hosts::OPERATIONS,
    incidents::OPERATIONS,
    datastores::OPERATIONS,
    networks::OPERATIONS,
    container_networks::OPERATIONS,
    endpoint_networks::OPERATIONS,
    endpoints::OPERATIONS,
    endpoint_policy::OPERATIONS,
    images::OPERATIONS,
    container_vms::OPERATIONS,
    container_vms::archive::OPERATIONS,
    container_vms::change::OPERATIONS,
    container_vms::exec::OPERATIONS,
    container_vms::logs::OPERATIONS,
    container_vms::terminal::OPERATIONS,
    container_vms::clusters::OPERATIONS,
    container_vms::reasons::OPERATIONS,
    container_vms::observation::OPERATIONS,
    container_vms::pods::OPERATIONS,
    migrations::OPERATIONS,
    migrations::drain::OPERATIONS,
    migrations::cluster_drain::OPERATIONS,
    migrations::rolling::OPERATIONS,
    migrations::stranded::OPERATIONS,
    migrations::balance::OPERATIONS,
    migrations::cell_plan::OPERATIONS,
    volumes::OPERATIONS,
    volumes::lifecycle::OPERATIONS,
    volumes::jobs::OPERATIONS,
    volumes::data::OPERATIONS,
    volumes::drain::OPERATIONS,
    volume_stores::OPERATIONS,
    volume_schedules::OPERATIONS,
    super::services::OPERATIONS,
    super::secrets::OPERATIONS,
    placements::OPERATIONS,
    rules::OPERATIONS,
    super::settings::OPERATIONS,
    capacity::OPERATIONS,
    what_if::OPERATIONS,
    events::OPERATIONS,
    tokens::OPERATIONS,
    revocations::OPERATIONS,
    crate::users::OPERATIONS,
    crate::sign_in::OPERATIONS,
    crate::sessions::OPERATIONS,
    crate::signing::OPERATIONS,
    crate::join_check::OPERATIONS,
    holds::OPERATIONS,
    crate::risks::OPERATIONS,
    replaced_disks::OPERATIONS,
    audit::OPERATIONS,
    join::OPERATIONS,
    monitoring::OPERATIONS,
    document::OPERATIONS,
    health::OPERATIONS,
];

pub fn operations() -> impl Iterator<Item = &'static Operation> {
    OPERATIONS.iter().copied().flatten()
}

impl Route {
    fn new(operation: &'static Operation, document: &Document) -> Result<Self, String> {
        let definitions = document.definitions();
        let of =
            |schema: fn(&mut schemars::SchemaGenerator) -> schemars::Schema| document.refer(schema);
        let parameters = operation
            .parameters()
            .map(|parameter| {
                let names = match parameter.shape {
                    ParameterType::Fields(schema) => fields::names(&of(schema), definitions),
                    ParameterType::Truth
                    | ParameterType::Wait { .. }
                    | ParameterType::Number { .. }
                    | ParameterType::Word(_)
                    | ParameterType::Text { .. }
                    | ParameterType::Texts { .. } => Vec::new(),
                };
                CompiledParameter::new(parameter, names)
            })
            .collect::<Result<Vec<CompiledParameter>, String>>()?;
        let body = operation.body.map(|body| compiled(body, &of(body.schema), definitions));
        Ok(Self { operation, parameters, body: body.transpose()? })
    }
}

fn compiled(
    body: Body,
    schema: &Value,
    definitions: &Map<String, Value>,
) -> Result<(Body, Node), String> {
    let node = schema::compile(schema, definitions).map_err(|error| error.to_string())?;
    Ok((body, node))
}

/// The compiled routes and the OpenAPI document. Built once and shared by all workers.
pub struct Table {
    routes: BTreeMap<&'static str, Vec<Arc<Route>>>,
    /// The OpenAPI document that is served.
    pub document: Value,
    pub document_text: web::Bytes,
}

impl Table {
    /// Builds the table. Fails only if the operation definitions are inconsistent, which the tests
    /// would catch.
    pub fn new() -> Result<Self, String> {
        let document = Document::new(operations());
        let mut routes: BTreeMap<&'static str, Vec<Arc<Route>>> = BTreeMap::new();
        for operation in operations() {
            let route = Route::new(operation, &document)?;
            routes.entry(operation.path).or_default().push(Arc::new(route));
        }
        let all: Vec<Arc<Route>> = routes.values().flatten().cloned().collect();
        let document = document.finish(&all);
        let text = serde_json::to_vec(&document).map_err(|error| error.to_string())?;
        Ok(Self { routes, document, document_text: text.into() })
    }

    #[cfg(test)]
    pub fn routes(&self) -> impl Iterator<Item = &Route> {
        self.routes.values().flatten().map(|route| &**route)
    }

    /// Registers every route of the table with actix.
    pub fn configure(&self, config: &mut web::ServiceConfig) {
        // Routes are tried in order. Register static paths first: they cost a string comparison,
        // while paths with parameters cost a regex match.
        let (plain, parameterized): (Vec<_>, Vec<_>) =
            self.routes.iter().partition(|(path, _)| !path.contains('{'));
        for (path, routes) in plain.into_iter().chain(parameterized) {
            let mut resource = web::resource(*path);
            for route in routes {
                resource = resource.route(actix_route(route, method(route.operation.verb)));
                if route.operation.verb == HttpMethod::Get {
                    resource = resource.route(actix_route(route, Method::HEAD));
                }
            }
            let allow = allow(routes);
            config.service(resource.default_service(web::to(move |request: HttpRequest| {
                let allow = allow.clone();
                async move { other_method(&request, &allow) }
            })));
        }
    }
}

fn method(verb: HttpMethod) -> Method {
    match verb {
        HttpMethod::Get => Method::GET,
        HttpMethod::Post => Method::POST,
        HttpMethod::Put => Method::PUT,
        HttpMethod::Patch => Method::PATCH,
        HttpMethod::Delete => Method::DELETE,
    }
}

fn actix_route(route: &Arc<Route>, method: Method) -> actix_web::Route {
    let route = route.clone();
    web::method(method)
        .to(move |request, payload, api| dispatch(route.clone(), request, payload, api))
}

async fn dispatch(
    route: Arc<Route>,
    request: HttpRequest,
    payload: web::Payload,
    api: web::Data<Api>,
) -> Result<HttpResponse, Problem> {
    let (operation, concerned) = (route.operation, ConcernedEndpoint::default());
    request.extensions_mut().insert(concerned.clone());
    let mut record = audit::begin(&api, operation, &request);
    let serve = async {
        let caller = admit(operation, &request, &api, &mut record).await?;
        record.audit(audit::is_audited(operation, &request));
        audit::note_endpoint(&api, &mut record, &request);
        let announces = operation.needs != RequiredAccess::Nothing
            && request.headers().contains_key(SCHEDULERS);
        let call = read_call(&route, api.clone(), caller, request.clone(), payload).await?;
        let mut response = (operation.handler)(call).await?;
        if announces && let Ok(urls) = crate::signing::urls(&newest(&api)).join(",").parse() {
            response.headers_mut().insert(SCHEDULERS, urls);
        }
        Ok(response)
    };
    let dispatch = serve.await;
    if let Some(audit::BodyToken(token, fleet)) = request.extensions_mut().remove() {
        record.set_principal(&fleet, &token);
    }
    audit::finish(&api, record, operation, &concerned, &dispatch);
    dispatch
}

/// Authenticates and authorizes the caller. Runs before the rest of the request is parsed.
async fn admit(
    operation: &Operation,
    request: &HttpRequest,
    api: &Api,
    record: &mut AuditRecord,
) -> Result<Caller, Problem> {
    let need = operation.needs;
    if need == RequiredAccess::Nothing {
        return Ok(Caller::anonymous());
    }
    // A connection without identity data is treated as anonymous.
    let connection = request.conn_data::<Connection>().unwrap_or(&Connection::Anonymous);
    record.set_connection(&newest(api), connection);
    let offered =
        operation.is_websocket().then(|| container_vms::terminal::offered_token(request)).flatten();
    let header = |name: &str| {
        let value = request.headers().get(name).map(|value| value.to_str().unwrap_or(""));
        value.or(offered.as_deref().filter(|_| name == "authorization"))
    };
    if let Connection::Certified(peer) = connection
        && self_service::ROLES.contains(&peer.identity.role)
        && header("authorization").is_none()
    {
        let caller = self_service::admit(operation.id, peer, request, api).await?;
        record.set_caller(&newest(api), &caller);
        return Ok(caller);
    }
    if let Connection::Certified(peer) = connection
        && peer.identity.role == Role::Monitor
        && header("authorization").is_none()
    {
        let caller = monitoring::identify(peer, api).await?;
        record.set_caller(&newest(api), &caller);
        access::note_use(&api.scheduler, connection).await;
        return monitoring::authorize(operation.id).map(|()| caller);
    }
    let claim = Claim::read(connection, header)?;
    let (known_caller, throttled) =
        access::throttle(&api.scheduler, &api.shared.limits, &claim).await;
    known_caller.iter().for_each(|caller| record.set_caller(&newest(api), caller));
    throttled?;
    let caller = access::identify(&api.scheduler, claim, requested_consistency(request)).await?;
    if known_caller.is_none() {
        record.set_caller(&newest(api), &caller);
    }
    access::note_use(&api.scheduler, connection).await;
    caller.may(need)?;
    if let Some(tenant) = caller.endpoint.filter(|_| is_costly(operation, request)) {
        api.shared.limits.pace_costly(tenant).await?;
    }
    Ok(caller)
}

/// Returns true if a request is expensive enough to be rate-limited for tenants: it scans all
/// hosts, all containers or the audit log.
fn is_costly(operation: &Operation, request: &HttpRequest) -> bool {
    match operation.id {
        "createRule" | "putRule" | "deleteRule" | "explainCluster" | "listAuditEntries"
        | "getContainerVmLogs" => true,
        "createContainerVm" => audit::is_dry_run(request),
        _ => false,
    }
}

/// Returns the read consistency that the `consistency` query parameter requests. If the operation
/// does not support that parameter, later validation rejects the request.
fn requested_consistency(request: &HttpRequest) -> Consistency {
    let mut query = form_urlencoded::parse(request.query_string().as_bytes());
    match query.any(|(name, value)| name == "consistency" && value == "stale") {
        true => Consistency::Stale,
        false => Consistency::Linearizable,
    }
}

/// Returns the value of the `Allow` header for a path.
fn allow(routes: &[Arc<Route>]) -> String {
    let mut names: Vec<&str> = routes.iter().map(|route| route.operation.verb.name()).collect();
    if names.contains(&"GET") {
        names.push("HEAD");
    }
    names.push("OPTIONS");
    names.join(", ")
}

fn other_method(request: &HttpRequest, allow: &str) -> HttpResponse {
    let mut response = if request.method() == Method::OPTIONS {
        HttpResponse::NoContent().finish()
    } else {
        let detail = format!("method {} is not allowed; use one of: {allow}", request.method());
        Problem::new(ProblemKind::MethodNotAllowed, detail).error_response()
    };
    if let Ok(value) = HeaderValue::from_str(allow) {
        response.headers_mut().insert(ALLOW, value);
    }
    response
}
