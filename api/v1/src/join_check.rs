//! Gives a machine the facts with which it checks its name and its datastores. No token is used up.

use super::call::Call;
use super::errors::{Problem, ProblemKind};
use super::operation::{Body, Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use super::request::reading;
use super::{replicas, self_service};
use actix_web::HttpResponse;
use berth_api_operations::access::RequiredAccess;
use berth_api_operations::access::{Connection, Denied};
use berth_model::Host;
use berth_model::auth::token::Joiner;
use berth_model::self_check::SchedulerProblem;
use berth_model::view::{JoinCheckRequest, JoinCheckView, JoinedHostView};
use berth_scheduler::Fleet;

pub const OPERATIONS: &[Operation] = &[Operation {
    verb: HttpMethod::Post,
    path: "/v1/join/check",
    id: "checkJoin",
    needs: RequiredAccess::Nothing,
    tag: "join",
    summary: "Get the names in use. Needs a join token or a node's certificate.",
    parameters: &[],
    body: Some(Body { schema: schema_of::<JoinCheckRequest>, required: true, example: EXAMPLE }),
    answers: &[ResponseSpec {
        status: 200,
        summary: "The names.",
        content: &[Content::Json(schema_of::<JoinCheckView>)],
        etag: false,
    }],
    problems: &[ProblemKind::Unauthenticated],
    links: &[],
    handler: handler!(check),
}];
const EXAMPLE: &str = r#"{"token": "berth-00000000000000000000000000000001-0000000000000000000000000000000000000000000000000000000000000000"}"#;

async fn check(call: Call) -> Result<HttpResponse, Problem> {
    let JoinCheckRequest { token, host, .. } = call.body()?;
    let fleet = reading(&call).await?.fleet;
    let process = match (token, call.request.conn_data()) {
        (Some(token), _) => Some(super::join::join_token(&fleet, &token)?.1),
        (None, Some(Connection::Certified(peer)))
            if self_service::ROLES.contains(&peer.identity.role) =>
        {
            self_service::admit("checkJoin", peer, &call.request, &call.api).await?;
            peer.identity
                .id
                .parse()
                .map(Joiner::Host)
                .or(peer.identity.id.parse().map(Joiner::Replica))
                .ok()
        }
        (None, _) => return Err(Denied::Nobody.into()),
    };
    let mut view = JoinCheckView::default();
    if let Some(Joiner::Replica(id)) = process {
        (view.replica, view.replicas) =
            (Some(id), replicas::view(&call.api.scheduler.group().await).items);
    }
    view.clusters = fleet.clusters().map(|it| it.name.clone()).collect();
    view.datastores = fleet.datastores().map(|it| (it.name.clone(), it.id.to_string())).collect();
    view.host =
        host.as_ref().and_then(|name| fleet.host_named(name)).map(|it| show(&fleet, it, process));
    view.rejection =
        fleet.scheduler_reports().values().flat_map(|it| &it.problems).find_map(|it| {
            let SchedulerProblem::HostRejected { name, reason } = it else { return None };
            (Some(name) == host.as_ref()).then(|| reason.clone())
        });
    Ok(HttpResponse::Ok().json(view))
}

fn show(fleet: &Fleet, host: &Host, process: Option<Joiner>) -> JoinedHostView {
    let mut view = JoinedHostView::default();
    (view.is_own, view.is_connected) =
        (process == Some(Joiner::Host(host.id)), host.is_connected());
    view.cluster = fleet.cluster(host.cluster).map(|it| it.name.clone()).unwrap_or_default();
    view.address = host.facts.stream_address.to_string();
    view.datastores = host.facts.datastores.values().map(|it| it.name.clone()).collect();
    view
}
