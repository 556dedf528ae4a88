//! Simulates a failure or drain of some hosts, and reports where their container VMs and
//! reservations would be placed instead.

use super::call::Call;
use super::errors::{Problem, ProblemKind};
use super::operation::{Body, Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use super::request::reading;
use super::revision::revision;
use super::{host_selector, lookup, show};
use actix_web::HttpResponse;
use berth_api_operations::access::RequiredAccess;
use berth_model::view::{ExplanationView, MoveView, WhatIfOptions, WhatIfView};
use berth_model::{Access, Demand};
use berth_scheduler::{Fleet, WhatIfQuery};
use berth_scheduler_core::whatif::{Move, MoveSubject, WhatIfResult as Found};

pub const OPERATIONS: &[Operation] = &[Operation {
    verb: HttpMethod::Post,
    path: "/v1/what-if",
    id: "askWhatIf",
    needs: RequiredAccess::Cell(Access::Viewer),
    tag: "capacity",
    summary: "Simulate the failure of some hosts or of a cluster, or the drain of some hosts.",
    parameters: &[],
    body: Some(Body {
        schema: schema_of::<WhatIfOptions>,
        required: true,
        example: r#"{"lose": ["host-1"]}"#,
    }),
    answers: &[ResponseSpec {
        status: 200,
        summary: "The resulting moves and their destinations.",
        content: &[Content::Json(schema_of::<WhatIfView>)],
        etag: false,
    }],
    problems: &[ProblemKind::NotFound],
    links: &[],
    handler: handler!(ask),
}];

async fn ask(call: Call) -> Result<HttpResponse, Problem> {
    let body: WhatIfOptions = call.body()?;
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let hosts = |selectors: &[String]| host_selector::select(fleet, selectors).map(Vec::from_iter);
    let drained = body.drain_hosts.or(body.drain.map(|selector| vec![selector]));
    let query = match (&body.lose, &drained, &body.lose_cluster) {
        (Some(selectors), _, _) => WhatIfQuery::LoseHosts { hosts: hosts(selectors)? },
        (None, None, Some(name)) => {
            let hosts = fleet.hosts_of(lookup::cluster(fleet, name)?.id);
            WhatIfQuery::LoseHosts { hosts: hosts.map(|host| host.id).collect() }
        }
        (None, Some(selectors), _) => WhatIfQuery::DrainHosts { hosts: hosts(selectors)? },
        (None, None, None) => {
            return Err(Problem::bad("specify one of lose, lose_cluster, drain and drain_hosts"));
        }
    };
    let Found::Moves(found) = run_query(&call, query).await? else {
        return Err(Problem::new(
            ProblemKind::Internal,
            "the scheduler returned the wrong kind of result",
        ));
    };
    let moves: Vec<MoveView> = found.moves.iter().map(|one| move_view(fleet, one)).collect();
    let placed = moves.iter().filter(|one| one.to.is_some()).count();
    let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    let view = WhatIfView {
        cell: show::cell_name(fleet),
        revision: revision(fleet, found.revision_index),
        placed: count(placed),
        refused: count(moves.len() - placed),
        suspended: found.suspended.iter().map(|id| show::cluster_name(fleet, *id)).collect(),
        moves,
    };
    Ok(HttpResponse::Ok().json(view))
}

/// Runs a what-if query after acquiring a query permit. Stops if the client leaves.
pub async fn run_query(call: &Call, query: WhatIfQuery) -> Result<Found, Problem> {
    call.unless_client_leaves(async {
        let _permit = call.api.query_permit().await?;
        Ok(call.api.scheduler.what_if_with(query, call.flag("exact")).await?)
    })
    .await
}

pub fn move_view(fleet: &Fleet, one: &Move) -> MoveView {
    let default_demand = Demand::default();
    let (kind, id, name, demand) = match one.subject {
        MoveSubject::ContainerVm(id) => {
            let vm = fleet.container(id);
            let demand = vm.map_or(&default_demand, |vm| &vm.spec.demand);
            ("container-vm", id.to_string(), vm.map(|vm| vm.name.clone()), demand)
        }
        MoveSubject::Reservation(id) => {
            let demand = fleet.reservation(id).map_or(&default_demand, |held| &held.wish.demand);
            ("placement", id.to_string(), None, demand)
        }
    };
    let explanation = one.to.as_ref().err().map(|refused| {
        let view = show::explanation(fleet, refused);
        ExplanationView { summary: one.blocker.clone().unwrap_or(view.summary), ..view }
    });
    MoveView {
        kind: kind.to_owned(),
        id,
        name,
        from: show::host_name(fleet, one.from),
        to: one.to.as_ref().ok().map(|place| show::place(fleet, demand, place)),
        explanation,
    }
}
