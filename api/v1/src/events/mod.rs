//! Fleet events, as a page of JSON or as a stream of server-sent events.
//!
//! ```text
//!  fleet's ring of events ─► feed (what comes after a revision, revision by revision)
//!                              ├─► page
//!                              └─► stream ─► bounded channel ─► the client
//! ```
//!
//! A stream starts after the given revision (`Last-Event-ID` or `after`), or at the current one. It
//! sends one message per revision with matching events, in order and without gaps. While there are
//! none, it sends periodic `heartbeat` messages with the last revision examined. An expired
//! revision causes a 410 response, or a `gone` message that ends the stream. A stream also ends if
//! the client stops reading or the replica loses contact with the others.

mod feed;
mod stream;

use super::call::Call;
use super::errors::{Problem, ProblemKind};
use super::operation::{Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use super::parameter::{CONSISTENCY, Parameter, ParameterType, named};
use super::request::{parse_revision, reading, with_freshness};
use super::revision::revision;
use super::{lookup, show};
use actix_web::HttpResponse;
use actix_web::http::header::ACCEPT;
use berth_api_operations::access::RequiredAccess;
use berth_model::view::EventPageView;
use berth_model::{Access, Subject};
use berth_scheduler::Fleet;
use feed::{EventFeedFilter, id_of};

const REVISION: ParameterType =
    ParameterType::Text { least: 44, most: 44, pattern: "^[0-9a-f]{44}$" };

pub const KINDS: &[&str] =
    &["cluster", "host", "datastore", "endpoint", "image", "container-vm", "placement", "rule"];

pub const OPERATIONS: &[Operation] = &[Operation {
    verb: HttpMethod::Get,
    path: "/v1/events",
    id: "listEvents",
    needs: RequiredAccess::Endpoint(Access::Viewer),
    tag: "events",
    summary: "List events after a revision, or stream them with `Accept: text/event-stream`.",
    parameters: &[&[
        CONSISTENCY,
        Parameter::query("after", REVISION, "Return only events after this revision."),
        Parameter::header(
            "Last-Event-ID",
            REVISION,
            "Same as `after`. If both are set, the later one applies.",
        ),
        Parameter::query(
            "limit",
            ParameterType::Number { least: 1, most: 1000 },
            "Events per page. Defaults to 100.",
        ),
        Parameter::query(
            "newest",
            ParameterType::Truth,
            "Return the newest `limit` events instead of the oldest. A stream ignores it.",
        ),
        Parameter::query(
            "object",
            ParameterType::Text { least: 1, most: 80, pattern: "^[a-z0-9:-]+$" },
            "Filter by the full id of an object, which may have been removed.",
        ),
        named("endpoint", "Filter by the endpoint that owns the object.", "default"),
        Parameter {
            example: Some("host"),
            ..Parameter::query("kind", ParameterType::Word(KINDS), "Filter by object kind.")
        },
    ]],
    body: None,
    answers: &[ResponseSpec {
        status: 200,
        summary: "A page of events, oldest first, or a stream of messages. A message's `id` is the \
                  revision. If its `event` is `revision`, its `data` is a RevisionView.",
        content: &[Content::Json(schema_of::<EventPageView>), Content::Text("text/event-stream")],
        etag: false,
    }],
    problems: &[ProblemKind::NotFound, ProblemKind::UnknownToken, ProblemKind::Gone],
    links: &[],
    handler: handler!(list),
}];

const LIMIT_DEFAULT: u64 = 100;

async fn list(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let owner = lookup::owner_filter(&call, fleet)?;
    let object = call.text("object").map(subject_of).transpose()?;
    let filter = EventFeedFilter { owner, kind: call.text("kind").and_then(known_kind), object };
    let after = after(&call, fleet)?;
    if wants_stream(&call) {
        let response = stream::open(&call, after.unwrap_or(fleet.index()), filter)?;
        return Ok(with_freshness(response, &reading));
    }
    // Without a revision, start at the oldest retained event.
    let after = match after {
        Some(after) => after,
        None => filter.events_after(fleet, 0).map_or_else(|compacted| compacted.oldest, |_| 0),
    };
    let limit = usize::try_from(call.number("limit").unwrap_or(LIMIT_DEFAULT)).unwrap_or(1);
    let select = if call.flag("newest") { feed::last } else { feed::page };
    let page = select(fleet, after, limit, &filter)?;
    let view = EventPageView {
        cell: show::cell_name(fleet),
        items: page.events,
        after: revision(fleet, page.after),
        more: page.more,
    };
    Ok(with_freshness(HttpResponse::Ok().json(view), &reading))
}

/// Returns the entry of `KINDS` that equals `kind`.
fn known_kind(kind: &str) -> Option<&'static str> {
    KINDS.iter().copied().find(|known_kind| *known_kind == kind)
}

fn wants_stream(call: &Call) -> bool {
    let accept = call.request.headers().get(ACCEPT).and_then(|value| value.to_str().ok());
    accept.is_some_and(|accept| {
        accept.split(',').any(|one| {
            let essence = one.split(';').next().unwrap_or_default().trim();
            essence.eq_ignore_ascii_case("text/event-stream")
        })
    })
}

/// Returns the index to resume after: the later of `after` and `Last-Event-ID`.
fn after(call: &Call, fleet: &Fleet) -> Result<Option<u64>, Problem> {
    let mut after = None;
    for name in ["after", "Last-Event-ID"] {
        let Some(text) = call.text(name) else { continue };
        let seen = parse_revision(fleet, text, name)?;
        if seen.incarnation != fleet.incarnation() {
            return Err(feed::gone("the cell was restored since that revision"));
        }
        after = after.max(Some(seen.index));
    }
    Ok(after)
}

/// The inverse of [`id_of`].
fn subject_of(id: &str) -> Result<Subject, Problem> {
    let image = id.strip_prefix("sha256:").and_then(|digest| digest.parse().ok());
    let subjects = [
        image.map(Subject::Image),
        id.parse().ok().map(Subject::Cluster),
        id.parse().ok().map(Subject::Host),
        id.parse().ok().map(Subject::Datastore),
        id.parse().ok().map(Subject::Endpoint),
        id.parse().ok().map(Subject::ContainerVm),
        id.parse().ok().map(Subject::Reservation),
        id.parse().ok().map(Subject::Rule),
        id.parse().ok().map(Subject::Volume),
    ];
    let subject = subjects.into_iter().flatten().find(|subject| id_of(subject) == id);
    subject.ok_or_else(|| Problem::not_found(format!("object: `{id}` is not the id of an object")))
}
