//! Placement decisions for one request, a batch or a gang, and reservations.

use super::api::newest;
use super::call::Call;
use super::errors::{Problem, ProblemKind, gone, refused};
use super::operation::{
    Body, Content, HttpMethod, Link, Operation, ResponseSpec, handler, schema_of,
};
use super::page::Page;
use super::parameter::{CHANGE, DRY_RUN, LIST, Parameter, READ, WAIT, WRITE, fields, named};
use super::request::{WriteRequest, condition, read_response, reading, write_response};
use super::revision::revision;
use super::{lookup, resolve, show};
use crate::host_selector;
use actix_web::HttpResponse;
use actix_web::http::StatusCode;
use berth_api_operations::access::{RequiredAccess, Slot};
use berth_api_operations::clock;
use berth_model::command::CommandBody;
use berth_model::event::Subject;
use berth_model::view::{
    DecisionView, ExtendRequest, ListView, PlacementItem, PlacementRequest, PlacementsView,
    ReservationView,
};
use berth_model::{
    Access, EndpointId, GangId, PlacementSpec, Rejection, Reservation, ReservationId, Timestamp,
};
use berth_scheduler::{Fleet, PlaceAnswer, PlaceItemRequest, PlaceMode, PlaceRequest, SubmitError};
use std::sync::Arc;
use std::time::Duration;

/// Deadline for making a placement decision and committing it, not counting the time that `?wait`
/// adds.
const DEADLINE: Duration = Duration::from_secs(20);
/// Default number of hosts for which a refused placement lists the reason. `EXPLAIN_ONE` applies to
/// a single request, and `EXPLAIN_MANY` to each item of a batch or gang.
const EXPLAIN_ONE: u32 = 32;
const EXPLAIN_MANY: u32 = 0;
/// Maximum number of placement items that one tenant may have in progress: an eighth of the default
/// capacity of the scheduler's placement queue.
const TENANT_ITEMS_MAX: usize = 8192;

const fn id(example: &'static str) -> Parameter {
    Parameter::path("placement", "^reservation-[0-9a-f]{32}$", "Id of a reservation.", example)
}

const ONE: ResponseSpec = ResponseSpec {
    status: 200,
    summary: "The reservation.",
    content: &[Content::Json(schema_of::<ReservationView>)],
    etag: true,
};

const DECIDED: ResponseSpec = ResponseSpec {
    status: 200,
    summary: "The placement of each request, or why there is none. Nothing is reserved.",
    content: &[Content::Json(schema_of::<PlacementsView>)],
    etag: false,
};

pub const OPERATIONS: &[Operation] = &[
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/placements",
        id: "listPlacements",
        needs: RequiredAccess::Endpoint(Access::Viewer),
        tag: "placements",
        summary: "List reservations.",
        parameters: &[
            LIST,
            &[
                named("endpoint", "Filter by endpoint.", "default"),
                host_selector::filter(
                    "Filter by host. Takes a host selector, such as `h1,h2` or `rack=r1`.",
                ),
                named("cluster", "Filter by cluster.", "main"),
                named("gang", "Filter by gang.", "gang-00000000000000000000000000000001"),
                fields(schema_of::<ReservationView>),
            ],
        ],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "A page of reservations.",
            content: &[Content::Json(schema_of::<ListView<ReservationView>>)],
            etag: true,
        }],
        problems: &[ProblemKind::NotFound],
        links: &[],
        handler: handler!(list),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/placements",
        id: "createPlacements",
        needs: RequiredAccess::Endpoint(Access::Operator),
        tag: "placements",
        summary: "Choose hosts and datastores for one request, a batch or a gang, and optionally \
                  reserve them.",
        parameters: &[&[DRY_RUN, WAIT], WRITE],
        body: Some(Body {
            schema: schema_of::<PlacementRequest>,
            required: true,
            example: r#"{"request": {"demand": {"cpu_millis": 100, "memory_bytes": 67108864},
                         "labels": {"app": "web"}}, "reserve": true, "hold_seconds": 600}"#,
        }),
        answers: &[
            DECIDED,
            ResponseSpec {
                status: 201,
                summary: "The reservation of each request, or why there is \
                none.",
                ..DECIDED
            },
        ],
        problems: &[
            ProblemKind::NotFound,
            ProblemKind::Conflict,
            ProblemKind::Contradiction,
            ProblemKind::NoRoom,
            ProblemKind::QuotaExceeded,
            ProblemKind::LowSpace,
        ],
        links: &[
            Link {
                status: 201,
                to: "getPlacement",
                parameter: "placement",
                from: "$response.body#/items/0/id",
            },
            Link {
                status: 201,
                to: "patchPlacement",
                parameter: "placement",
                from: "$response.body#/items/0/id",
            },
            Link {
                status: 201,
                to: "deletePlacement",
                parameter: "placement",
                from: "$response.body#/items/0/id",
            },
        ],
        handler: handler!(create),
    },
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/placements/{placement}",
        id: "getPlacement",
        needs: RequiredAccess::Endpoint(Access::Viewer),
        tag: "placements",
        summary: "Get a reservation.",
        parameters: &[
            &[
                id("reservation-00000000000000000000000000000001"),
                fields(schema_of::<ReservationView>),
            ],
            READ,
        ],
        body: None,
        answers: &[ONE],
        problems: &[],
        links: &[],
        handler: handler!(get),
    },
    Operation {
        verb: HttpMethod::Patch,
        path: "/v1/placements/{placement}",
        id: "patchPlacement",
        needs: RequiredAccess::Endpoint(Access::Operator),
        tag: "placements",
        summary: "Set a reservation's expiry, or keep it until it is released.",
        parameters: &[&[id("reservation-00000000000000000000000000000002")], CHANGE],
        body: Some(Body {
            schema: schema_of::<ExtendRequest>,
            required: true,
            example: r#"{"hold_seconds": 600}"#,
        }),
        answers: &[ONE],
        problems: &[ProblemKind::Conflict, ProblemKind::Contradiction, ProblemKind::LowSpace],
        links: &[],
        handler: handler!(extend),
    },
    Operation {
        verb: HttpMethod::Delete,
        path: "/v1/placements/{placement}",
        id: "deletePlacement",
        needs: RequiredAccess::Endpoint(Access::Operator),
        tag: "placements",
        summary: "Release a reservation.",
        parameters: &[&[id("reservation-00000000000000000000000000000003")], CHANGE],
        body: None,
        answers: &[ResponseSpec {
            status: 204,
            summary: "The object was \
            removed.",
            content: &[],
            etag: false,
        }],
        problems: &[ProblemKind::Conflict],
        links: &[],
        handler: handler!(release),
    },
];

async fn list(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let owner = lookup::owner_filter(&call, fleet)?;
    let hosts = host_selector::in_query(&call, fleet, "host")?;
    let cluster = call.text("cluster").map(|name| lookup::cluster(fleet, name)).transpose()?;
    let cluster = cluster.map(|cluster| cluster.id);
    let gang: Option<Option<GangId>> = call.text("gang").map(|id| id.parse().ok());
    let matches = |reservation: &&Reservation| {
        let host_id = reservation.place.host;
        owner.is_none_or(|owner| owner == reservation.meta.endpoint)
            && hosts.as_ref().is_none_or(|hosts| hosts.contains(&host_id))
            && gang.is_none_or(|gang| gang.is_some() && gang == reservation.gang)
            && cluster.is_none_or(|cluster| {
                fleet.host(host_id).is_some_and(|host| host.cluster == cluster)
            })
    };
    let list = Page::read(&call, fleet)?.of(
        fleet,
        fleet.reservations_of(owner.unwrap_or(EndpointId::SYSTEM)).filter(matches),
        |reservation| reservation.id.to_string(),
        |reservation| &reservation.wish.labels,
        |reservation| show::reservation(fleet, reservation),
    );
    Ok(read_response(&call, &reading, &list.revision.0, &list))
}

async fn get(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let reservation = lookup::reservation(&call.caller, fleet, call.path("placement"))?;
    let etag = revision(fleet, reservation.meta.modified);
    Ok(read_response(&call, &reading, &etag.0, &show::reservation(fleet, reservation)))
}

/// Whether a request has one item, a batch or a gang.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PlacementForm {
    One,
    Batch,
    Gang,
}

async fn create(call: Call) -> Result<HttpResponse, Problem> {
    let write = WriteRequest::read(&call);
    let body: PlacementRequest = call.body()?;
    if body.hold_seconds.is_some() && !body.reserve {
        let detail = "hold_seconds: requires `reserve`";
        return Err(Problem::new(ProblemKind::Contradiction, detail).at("hold_seconds"));
    }
    let dry_run = call.flag("dry_run");
    let hold = body.reserve && !dry_run;
    if call.wait().is_some() && !hold {
        let detail = "wait: requires `reserve`, and cannot be combined with `dry_run`";
        return Err(Problem::new(ProblemKind::Contradiction, detail));
    }
    let (form, items) = match (body.request, body.batch, body.gang) {
        (Some(one), _, _) => (PlacementForm::One, vec![one]),
        (None, Some(items), _) => (PlacementForm::Batch, items),
        (None, None, Some(items)) => (PlacementForm::Gang, items),
        (None, None, None) => return Err(Problem::bad("specify one of request, batch and gang")),
    };
    let resolved = |fleet: &Fleet| {
        let owner = lookup::owner_for(&call.caller, fleet, body.endpoint.as_deref())?;
        write.concerns(owner);
        distinct_specs(fleet, &write, owner, &items)
    };
    // Resolve names against this replica's local state first: names rarely change, and the state
    // machine validates them again. Fall back to a linearizable read if a name is unknown.
    let (specs, items) = match resolved(&newest(&call.api)) {
        Err(problem) if problem.kind == ProblemKind::NotFound => {
            resolved(&reading(&call).await?.fleet)?
        }
        resolved => resolved?,
    };
    specs.iter().try_for_each(|spec| resolve::check_priority(&call.caller, &spec.demand))?;
    let count = u32::try_from(items.len()).unwrap_or(u32::MAX);
    let slots =
        |own| call.api.shared.limits.take(own, Slot::PlacementItem, count, TENANT_ITEMS_MAX);
    let _slots = call.caller.endpoint.map(slots).transpose()?;
    let gang =
        (form == PlacementForm::Gang).then(|| GangId::from_bytes(write.derive_short("gang")));
    let explain = body.explain_hosts.unwrap_or(match form {
        PlacementForm::One => EXPLAIN_ONE,
        PlacementForm::Batch | PlacementForm::Gang => EXPLAIN_MANY,
    });
    let mode = match hold {
        true => PlaceMode::Hold { hold_ms: body.hold_seconds.map(|seconds| seconds * 1000) },
        false => PlaceMode::Decide,
    };
    let spec_indexes: Vec<u32> = items.iter().map(|item| item.wish).collect();
    let request = PlaceRequest {
        principal: write.principal.clone(),
        request_id: write.request_id,
        traceparent: write.traceparent.clone(),
        deadline: DEADLINE + call.wait().unwrap_or_default(),
        wishes: specs.clone(),
        items,
        gang,
        mode,
        wait: call.wait(),
        explain_hosts: usize::try_from(explain).unwrap_or(0),
    };
    let answer = call.api.scheduler.place(request).await.map_err(submit_problem)?;
    let fleet = newest(&call.api);
    let refusal = answer.items.iter().find_map(|item| item.as_ref().err());
    if let (PlacementForm::One | PlacementForm::Gang, false, Some(refusal)) =
        (form, dry_run, refusal)
    {
        return Err(refused(&fleet, refusal));
    }
    let mut view = placements_view(&fleet, &specs, &spec_indexes, &answer, gang.filter(|_| hold));
    if call.caller.endpoint.is_some() {
        // Hide from a tenant the VMs that the placements would preempt, because they may belong to
        // other tenants.
        view.items.iter_mut().for_each(|item| item.victims.clear());
    }
    let is_reserved = hold && view.placed > 0;
    let status = if is_reserved { StatusCode::CREATED } else { StatusCode::OK };
    Ok(HttpResponse::build(status).json(view))
}

/// Maps a submit error to a problem. Reservation ids derive from the idempotency key, so
/// `OtherReservation` means that the key was reused.
fn submit_problem(error: SubmitError) -> Problem {
    match error {
        SubmitError::Rejected(Rejection::OtherReservation(_)) => Rejection::KeyReused.into(),
        SubmitError::Rejected(Rejection::NoSuchReservation(_)) => {
            let detail = "the reservation made with this idempotency key has ended; use a new key \
                          to request another";
            Problem::new(ProblemKind::Conflict, detail)
        }
        SubmitError::Rejected(_)
        | SubmitError::Full
        | SubmitError::NoLeader
        | SubmitError::Unknown
        | SubmitError::TooLarge
        | SubmitError::Stopped
        | SubmitError::LowSpace => error.into(),
    }
}

/// Number of most recent distinct placement specs with which each item of a batch or gang is
/// compared, so that identical items share one spec. Large requests usually have few distinct
/// specs.
const DEDUP_WINDOW: usize = 8;

/// Deduplicates the specs of `items`. Returns the specs, and for each item a request with the index
/// of its spec.
fn distinct_specs(
    fleet: &Fleet,
    write: &WriteRequest,
    owner: EndpointId,
    items: &[PlacementItem],
) -> Result<(Vec<Arc<PlacementSpec>>, Vec<PlaceItemRequest>), Problem> {
    let mut distinct_items: Vec<&PlacementItem> = Vec::new();
    let mut specs = Vec::new();
    let mut placed = Vec::with_capacity(items.len());
    let many = items.len() > 1;
    let request = write.derive_short("reservations");
    let id = |position| {
        let id = ReservationId::of_request(&request, position);
        if write.may_be_repeated() { id } else { id.once() }
    };
    for (position, item) in items.iter().enumerate() {
        let recent = distinct_items.len().saturating_sub(DEDUP_WINDOW);
        let distinct_item = match distinct_items
            .iter()
            .skip(recent)
            .position(|distinct_item| *distinct_item == item)
        {
            Some(found) => recent + found,
            None => {
                let resolved =
                    resolve::placement(fleet, owner, item.clone()).map_err(|problem| {
                        if many { with_item_index(problem, position) } else { problem }
                    })?;
                specs.push(Arc::new(resolved));
                distinct_items.push(item);
                distinct_items.len() - 1
            }
        };
        let position = u32::try_from(position).unwrap_or(u32::MAX);
        placed.push(PlaceItemRequest {
            wish: u32::try_from(distinct_item).unwrap_or(u32::MAX),
            endpoint: owner,
            id: id(position),
        });
    }
    Ok((specs, placed))
}

/// Prefixes `problem` with the index of the batch or gang item that caused it.
fn with_item_index(mut problem: Problem, position: usize) -> Problem {
    problem.detail = format!("[{position}] {}", problem.detail);
    problem.at = problem.at.map(|at| format!("[{position}].{at}"));
    problem
}

fn placements_view(
    fleet: &Fleet,
    specs: &[Arc<PlacementSpec>],
    spec_indexes: &[u32],
    answer: &PlaceAnswer,
    gang: Option<GangId>,
) -> PlacementsView {
    let default_spec = PlacementSpec::default();
    let demand = |spec: u32| {
        let spec = usize::try_from(spec).ok().and_then(|spec| specs.get(spec));
        &spec.map_or(&default_spec, AsRef::as_ref).demand
    };
    let decisions = spec_indexes.iter().zip(&answer.items);
    let items: Vec<DecisionView> =
        decisions.map(|(spec, item)| show::decision(fleet, demand(*spec), item)).collect();
    let placed = answer.items.iter().filter(|item| item.is_ok()).count();
    let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    PlacementsView {
        cell: show::cell_name(fleet),
        revision: revision(fleet, answer.revision_index),
        placed: count(placed),
        refused: count(items.len() - placed),
        items,
        gang: gang.map(|gang| gang.to_string()),
    }
}

async fn extend(call: Call) -> Result<HttpResponse, Problem> {
    let write = WriteRequest::read(&call);
    let body: ExtendRequest = call.body()?;
    let reading = reading(&call).await?;
    let reservation = lookup::reservation(&call.caller, &reading.fleet, call.path("placement"))?;
    let (id, owner) = (reservation.id, reservation.meta.endpoint);
    let subject = Subject::Reservation(id);
    let condition = condition(&call, &reading.fleet, subject, reservation.meta.modified)?;
    let now = reading.fleet.time().max(clock::now());
    let expires_at =
        body.hold_seconds.map(|seconds| Timestamp(now.0.saturating_add(seconds * 1000)));
    let extend = CommandBody::Extend { id, expires_at };
    let api = &call.api;
    write.submit_if(api, owner, "extend", condition, extend).await?;
    let fleet = newest(api);
    let reservation = fleet.reservation(id).ok_or_else(|| gone("reservation"))?;
    let etag = revision(&fleet, reservation.meta.modified);
    Ok(write_response(StatusCode::OK, &etag.0, &show::reservation(&fleet, reservation)))
}

async fn release(call: Call) -> Result<HttpResponse, Problem> {
    let write = WriteRequest::read(&call);
    let reading = reading(&call).await?;
    let found = lookup::reservation(&call.caller, &reading.fleet, call.path("placement"));
    let Some(reservation) = write.unless_already_removed(&reading.fleet, "release", found)? else {
        return Ok(HttpResponse::NoContent().finish());
    };
    let (id, owner) = (reservation.id, reservation.meta.endpoint);
    let subject = Subject::Reservation(id);
    let condition = condition(&call, &reading.fleet, subject, reservation.meta.modified)?;
    let release = CommandBody::Release { ids: vec![id] };
    write.submit_if(&call.api, owner, "release", condition, release).await?;
    Ok(HttpResponse::NoContent().finish())
}
