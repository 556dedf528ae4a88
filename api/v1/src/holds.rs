//! The holds of a restored cell: their descriptions, and their release.

use super::call::Call;
use super::errors::{Problem, ProblemKind};
use super::operation::{Body, Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use super::parameter::WRITE;
use super::request::{WriteRequest, reading};
use super::{lookup, show};
use actix_web::HttpResponse;
use berth_api_operations::access::RequiredAccess;
use berth_model::command::CommandBody;
use berth_model::recovery::{Hold, RecoveryCommand, UnknownFiles};
use berth_model::view::{HoldRelease, HoldView, HoldsView};
use berth_model::{Access, DatastoreId, EndpointId, Record};
use berth_scheduler::Fleet;

pub const OPERATIONS: &[Operation] = &[
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/holds",
        id: "listHolds",
        needs: RequiredAccess::Cell(Access::Viewer),
        tag: "cell",
        summary: "List the objects that await a decision after a restore of the cell.",
        parameters: &[],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "The holds.",
            content: &[Content::Json(schema_of::<HoldsView>)],
            etag: false,
        }],
        problems: &[],
        links: &[],
        handler: handler!(list),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/holds/release",
        id: "releaseHolds",
        needs: RequiredAccess::Cell(Access::Operator),
        tag: "cell",
        summary: "Release holds, one by one, with the effects that their summaries state.",
        parameters: &[WRITE],
        body: Some(Body {
            schema: schema_of::<HoldRelease>,
            required: true,
            example: r#"{"all": true}"#,
        }),
        answers: &[ResponseSpec {
            status: 200,
            summary: "The holds that were released.",
            content: &[Content::Json(schema_of::<HoldsView>)],
            etag: false,
        }],
        problems: &[
            ProblemKind::NotFound,
            ProblemKind::Contradiction,
            ProblemKind::Conflict,
            ProblemKind::InUse,
            ProblemKind::Unconfirmed,
        ],
        links: &[],
        handler: handler!(release),
    },
];

async fn list(call: Call) -> Result<HttpResponse, Problem> {
    let fleet = reading(&call).await?.fleet;
    let items = of(&fleet, EndpointId::SYSTEM).map(|(_, view)| view).collect();
    Ok(HttpResponse::Ok().json(HoldsView { cell: show::cell_name(&fleet), items }))
}

async fn release(call: Call) -> Result<HttpResponse, Problem> {
    let (write, fleet) = (WriteRequest::read(&call), reading(&call).await?.fleet);
    let HoldRelease { ids, all, datastore } = call.body()?;
    let datastore =
        datastore.map(|name| lookup::datastore(&fleet, &name).map(|it| it.id)).transpose()?;
    let is_chosen = |(record, view): &(Record, HoldView)| {
        ids.contains(&view.id)
            || all && !matches!(fleet.hold_on(record), Some(Hold::Tasks | Hold::OtherCopy(_)))
    };
    let chosen: Vec<_> = of(&fleet, EndpointId::SYSTEM).filter(is_chosen).collect();
    let is_known =
        |id: &&String| chosen.iter().any(|(_, it)| it.id == **id) || write.has_done(&fleet, id);
    if let Some(id) = ids.iter().find(|id| !is_known(id)) {
        return Err(Problem::not_found(format!("there is no hold `{id}`")));
    }
    let (mut items, mut refusal, count) = (Vec::new(), None, chosen.len());
    for (record, view) in chosen {
        let body = CommandBody::Recovery(Box::new(RecoveryCommand::Release { record, datastore }));
        match write.submit(&call.api, EndpointId::SYSTEM, &view.id, body).await {
            Ok(_) => items.push(view),
            Err(problem) => refusal = refusal.or(Some((view.id, problem))),
        }
    }
    if let Some((id, problem)) = refusal {
        let detail = format!("released {} of {count} holds; {id}: {}", items.len(), problem.detail);
        return Err(Problem { detail, ..problem });
    }
    Ok(HttpResponse::Ok().json(HoldsView { cell: show::cell_name(&fleet), items }))
}

/// Describes the holds on an endpoint's objects, or all for the system endpoint. They are incomplete,
/// and so hidden, during the roll call.
pub(super) fn of(fleet: &Fleet, viewer: EndpointId) -> impl Iterator<Item = (Record, HoldView)> {
    fleet.holds().filter(|_| fleet.roll_call().is_none()).filter_map(move |(record, hold)| {
        let (owner, id) = name(fleet, &record)?;
        if viewer != EndpointId::SYSTEM && viewer != owner {
            return None;
        }
        let (reason, finding, effect) = describe(fleet, &record, hold);
        let summary = format!("{finding}`berth hold release {id}` {effect}");
        let paths = if let Hold::Unknown(files) = hold { paths(files) } else { Vec::new() };
        Some((record, HoldView { id, reason: reason.to_owned(), summary, paths }))
    })
}

fn name(fleet: &Fleet, record: &Record) -> Option<(EndpointId, String)> {
    let owned = |kind: &str, owner, name: &str| {
        (owner, format!("{kind}/{}/{name}", show::endpoint_name(fleet, owner)))
    };
    match record {
        Record::Cell => Some((EndpointId::SYSTEM, "cell".to_owned())),
        Record::Host(id) => {
            Some((EndpointId::SYSTEM, format!("host/{}", fleet.host(*id)?.facts.name)))
        }
        Record::Datastore(id) => {
            Some((EndpointId::SYSTEM, format!("datastore/{}", fleet.datastore(*id)?.name)))
        }
        Record::ContainerVm(id) => {
            fleet.container(*id).map(|it| owned("container-vm", it.endpoint(), &it.name))
        }
        Record::Volume(id) => fleet.volume(*id).map(|it| owned("volume", it.endpoint(), &it.name)),
        Record::Service(id) => {
            fleet.service(*id).map(|it| owned("service", it.meta.endpoint, it.name()))
        }
        Record::VolumeSchedule(owner, name) => Some(owned("volume-schedule", *owner, name)),
        Record::Cluster(_)
        | Record::Endpoint(_)
        | Record::Rule(_)
        | Record::Network(_)
        | Record::VolumeStore(..) => None,
    }
}

/// Returns the reason's name, the finding with any other choice, and the effect of a release.
fn describe(fleet: &Fleet, record: &Record, hold: &Hold) -> (&'static str, String, &'static str) {
    let datastore = |id: Option<DatastoreId>| {
        id.and_then(|id| fleet.datastore(id)).map_or("a forgotten datastore", |it| &it.name)
    };
    match hold {
        Hold::Stopped => (
            "stopped",
            "it may have been stopped since the backup; `docker start` starts it, and ".to_owned(),
            "leaves it stopped",
        ),
        Hold::DiskMissing => (
            "disk-missing",
            match fleet.datastores().any(|it| fleet.needs_scan(it.id)) {
                true => {
                    "its disk may be on a datastore that awaits its scan; if the scan finds none, "
                }
                false => "its disk was not found, so it was probably removed after the backup; ",
            }
            .to_owned(),
            "removes the record",
        ),
        Hold::OtherCopy(other) => {
            let (own, other) = (datastore(fleet.datastore_of(record)), datastore(Some(*other)));
            (
                "other-copy",
                format!("its record names {own}, but {other} has a disk with its ID; "),
                "with --datastore chooses one",
            )
        }
        Hold::Unclaimed => (
            "unclaimed",
            "its owner may be newer than the backup; start its container or remove it, or ".to_owned(),
            "lets prunes delete it",
        ),
        Hold::Tasks => (
            "tasks",
            "its stored spec may be outdated, so no task is started, changed or replaced; deploy the \
             current version again, and if the hold remains, "
                .to_owned(),
            "rolls the stored spec out (a downgrade, if it is outdated)",
        ),
        Hold::Drain => (
            "drain",
            "it was drained at the time of the backup; end its maintenance, or ".to_owned(),
            "continues the drain",
        ),
        Hold::Retention => (
            "retention",
            "it runs, but deletes nothing; check how many it should keep, then ".to_owned(),
            "lets it delete again",
        ),
        Hold::Moves => (
            "moves",
            "rules and balancing move nothing; repeat any changes to them, then ".to_owned(),
            "resumes them",
        ),
        Hold::Unknown(files) => {
            let (deltas, volumes, images) =
                (files.deltas.len(), files.volumes.len(), files.images.len());
            let finding = format!(
                "it has files without a record (container disks: {deltas}, volumes: {volumes}, \
                 images: {images}); adopt the volumes, and create the containers and images again, then "
            );
            (
                "unknown-files",
                finding,
                "lets berth delete unused images, and prunes delete unused volumes",
            )
        }
    }
}

fn paths(files: &UnknownFiles) -> Vec<String> {
    let deltas = files.deltas.iter().map(|id| format!("containers/{id}"));
    let volumes = files.volumes.iter().map(|id| format!("volumes/*/{id}"));
    deltas.chain(volumes).chain(files.images.iter().map(|id| format!("images/{id}"))).collect()
}
