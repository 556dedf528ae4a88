//! Lists, brings back and deletes the disks that failovers and restores have replaced.
//!
//! Only the datastores know these disks, so every request asks nodes.

use super::api::Api;
use super::call::Call;
use super::errors::{Problem, ProblemKind};
use super::operation::{Body, Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use super::parameter::WRITE;
use super::request::{WriteRequest, reading};
use super::show;
use actix_web::HttpResponse;
use berth_api_operations::access::RequiredAccess;
use berth_api_operations::controllers::disk_host;
use berth_model::command::CommandBody;
use berth_model::recovery::KEEPS_DISKS_LABEL;
use berth_model::recovery::RecoveryCommand;
use berth_model::replaced_disk::{DiskOwner, ReplacedDisk};
use berth_model::stream::{DiskRequest, StreamRequest};
use berth_model::view::{ReplacedDiskSelection, ReplacedDiskView, ReplacedDisksView};
use berth_model::{Access, Datastore, EndpointId, VolumeWork};
use berth_scheduler::Fleet;
use futures_util::{StreamExt, stream};
use serde::de::DeserializeOwned;
use std::time::Duration;

const NODE_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of datastores that are read at the same time.
const CONCURRENCY: usize = 64;

type Located<'a> = (&'a Datastore, ReplacedDisk);
/// A datastore that could not be read, and the error text.
type Unread<'a> = (&'a Datastore, String);

pub const OPERATIONS: &[Operation] = &[
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/replaced-disks",
        id: "listReplacedDisks",
        needs: RequiredAccess::Cell(Access::Viewer),
        tag: "datastores",
        summary: "List the disks that failovers and restores have replaced.",
        parameters: &[],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "The disks, oldest first.",
            content: &[Content::Json(schema_of::<ReplacedDisksView>)],
            etag: false,
        }],
        problems: &[],
        links: &[],
        handler: handler!(list),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/replaced-disks/restore",
        id: "restoreReplacedDisks",
        needs: RequiredAccess::Cell(Access::Operator),
        tag: "datastores",
        summary: "Give replaced disks back to their stopped container VMs or unattached volumes.",
        parameters: &[WRITE],
        body: Some(Body {
            schema: schema_of::<ReplacedDiskSelection>,
            required: true,
            example: r#"{"ids": []}"#,
        }),
        answers: &[ResponseSpec {
            status: 200,
            summary: "The disks. For a volume, a job of the kind `restore` has started.",
            content: &[Content::Json(schema_of::<ReplacedDisksView>)],
            etag: false,
        }],
        problems: &[
            ProblemKind::NotFound,
            ProblemKind::Ambiguous,
            ProblemKind::Contradiction,
            ProblemKind::Conflict,
            ProblemKind::InUse,
            ProblemKind::Unconfirmed,
        ],
        links: &[],
        handler: handler!(restore),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/replaced-disks/delete",
        id: "deleteReplacedDisks",
        needs: RequiredAccess::Cell(Access::Operator),
        tag: "datastores",
        summary: "Delete replaced disks before they expire.",
        parameters: &[WRITE],
        body: Some(Body {
            schema: schema_of::<ReplacedDiskSelection>,
            required: true,
            example: r#"{"ids": []}"#,
        }),
        answers: &[ResponseSpec {
            status: 200,
            summary: "The deleted disks.",
            content: &[Content::Json(schema_of::<ReplacedDisksView>)],
            etag: false,
        }],
        problems: &[ProblemKind::NotFound, ProblemKind::Ambiguous, ProblemKind::Conflict],
        links: &[],
        handler: handler!(delete),
    },
];

async fn list(call: Call) -> Result<HttpResponse, Problem> {
    let fleet = reading(&call).await?.fleet;
    let (disks, warnings) = find_all(&call.api, &fleet).await;
    Ok(response(&fleet, &disks, warnings))
}

async fn restore(call: Call) -> Result<HttpResponse, Problem> {
    let (write, fleet) = (WriteRequest::read(&call), reading(&call).await?.fleet);
    let disks = select(&call, &fleet).await?;
    let commands = disks.iter().map(|disk| command(&fleet, disk)).collect::<Result<Vec<_>, _>>()?;
    for ((datastore, disk), command) in disks.iter().zip(commands) {
        check_exchange(&call.api, &fleet, disk).await?;
        // The record changes first. Until the disk follows, a start fails instead of using another.
        write.submit(&call.api, EndpointId::SYSTEM, &disk.id.to_string(), command).await?;
        if let DiskOwner::Container(_) = disk.id.owner {
            let moved =
                ask::<()>(&call.api, &fleet, datastore, DiskRequest::BringBackDelta(disk.id)).await;
            moved.map_err(|why| conflict(format!("{why}; repeat the request")))?;
        }
    }
    Ok(response(&fleet, &disks, Vec::new()))
}

/// Refuses to displace a delta disk that its datastore is too full to keep. A volume's job checks
/// that itself.
async fn check_exchange(api: &Api, fleet: &Fleet, disk: &ReplacedDisk) -> Result<(), Problem> {
    let DiskOwner::Container(id) = disk.id.owner else { return Ok(()) };
    let current = fleet.container(id).and_then(|vm| fleet.datastore(vm.datastore?));
    let Some(current) = current.filter(|it| disk_host(fleet, it.id).is_some()) else {
        return Ok(());
    };
    ask(api, fleet, current, DiskRequest::CheckDeltaExchange(disk.id)).await.map_err(conflict)
}

async fn delete(call: Call) -> Result<HttpResponse, Problem> {
    let fleet = reading(&call).await?.fleet;
    let disks = select(&call, &fleet).await?;
    for (datastore, disk) in &disks {
        ask::<()>(&call.api, &fleet, datastore, DiskRequest::DeleteReplaced(disk.id))
            .await
            .map_err(conflict)?;
    }
    Ok(response(&fleet, &disks, Vec::new()))
}

fn command(fleet: &Fleet, (datastore, disk): &Located<'_>) -> Result<CommandBody, Problem> {
    let (name, id) = (&datastore.name, disk.id);
    let Some(owner) = owner_name(fleet, id.owner) else {
        return Err(conflict(format!(
            "the disk's owner has been removed; its files are in replaced/{id} on {name}"
        )));
    };
    match id.owner {
        DiskOwner::Container(container) => {
            Ok(CommandBody::Recovery(Box::new(RecoveryCommand::UseDelta {
                container,
                datastore: datastore.id,
            })))
        }
        DiskOwner::Volume(volume)
            if fleet.volume(volume).and_then(|it| it.datastore()) == Some(datastore.id) =>
        {
            Ok(CommandBody::StartVolumeJob {
                id: volume,
                work: Box::new(VolumeWork::BringBack { replaced_at: id.replaced_at }),
            })
        }
        DiskOwner::Volume(_) => Err(conflict(format!(
            "the disk is on {name}; run `berth volume move {owner} --to {name}` first"
        ))),
    }
}

async fn select<'a>(call: &Call, fleet: &'a Fleet) -> Result<Vec<Located<'a>>, Problem> {
    let ReplacedDiskSelection { ids } = call.body()?;
    let (disks, warnings) = find_all(&call.api, fleet).await;
    let one = |id: &String| {
        let mut matching = disks.iter().filter(|(_, disk)| disk.id.to_string().starts_with(id));
        match (matching.next(), matching.next()) {
            (Some(disk), None) => Ok(disk.clone()),
            (Some(_), Some(_)) => Err(Problem::new(
                ProblemKind::Ambiguous,
                format!("several replaced disks start with `{id}`"),
            )),
            (None, _) => {
                let unread = warnings.first().map_or(String::new(), |(_, why)| format!("; {why}"));
                Err(Problem::not_found(format!("no replaced disk `{id}` was found{unread}")))
            }
        }
    };
    ids.iter().map(one).collect()
}

/// Lists the folders of a datastore's replaced disks, or their parent if no host can read it.
pub(crate) async fn folders(api: &Api, fleet: &Fleet, datastore: &Datastore) -> Vec<String> {
    let mut hosts = fleet.hosts_at(datastore.id).peekable();
    // Hosts of earlier releases keep none.
    if hosts.peek().is_some() && !hosts.any(|it| it.facts.labels.contains_key(KEEPS_DISKS_LABEL)) {
        return Vec::new();
    }
    match ask::<Vec<ReplacedDisk>>(api, fleet, datastore, DiskRequest::ListReplaced).await {
        Ok(disks) => disks.iter().map(|disk| format!("replaced/{}", disk.id)).collect(),
        Err(_) => vec!["replaced/".to_owned()],
    }
}

async fn find_all<'a>(api: &Api, fleet: &'a Fleet) -> (Vec<Located<'a>>, Vec<Unread<'a>>) {
    let read = |on| async move {
        (on, ask::<Vec<ReplacedDisk>>(api, fleet, on, DiskRequest::ListReplaced).await)
    };
    let reads: Vec<_> = fleet.datastores().map(read).collect();
    let mut responses = stream::iter(reads).buffer_unordered(CONCURRENCY);
    let (mut disks, mut warnings) = (Vec::new(), Vec::new());
    while let Some((datastore, response)) = responses.next().await {
        match response {
            Ok(found) => disks.extend(found.into_iter().map(|disk| (datastore, disk))),
            Err(why) => warnings.push((datastore, why)),
        }
    }
    disks.sort_by_key(|(_, disk)| disk.id);
    warnings.sort_by_key(|&(datastore, _)| &datastore.name);
    (disks, warnings)
}

async fn ask<T: DeserializeOwned>(
    api: &Api,
    fleet: &Fleet,
    datastore: &Datastore,
    ask: DiskRequest,
) -> Result<T, String> {
    let failed = |why: &str| format!("datastore {}: {why}", datastore.name);
    let host = disk_host(fleet, datastore.id)
        .ok_or_else(|| failed("no connected, upgraded host reaches it"))?;
    let response =
        api.operations.streams.fetch(host, StreamRequest::Disks { datastore: datastore.id, ask });
    let response = tokio::time::timeout(NODE_TIMEOUT, response).await;
    response
        .map_err(|_| failed("it did not respond in time"))?
        .map_err(|it| failed(&it.to_string()))
}

fn response(fleet: &Fleet, disks: &[Located<'_>], unread: Vec<Unread<'_>>) -> HttpResponse {
    let view = |(datastore, disk): &Located<'_>| ReplacedDiskView {
        id: disk.id.to_string(),
        kind: match disk.id.owner {
            DiskOwner::Container(_) => "container-vm".to_owned(),
            DiskOwner::Volume(_) => "volume".to_owned(),
        },
        owner: owner_name(fleet, disk.id.owner),
        datastore: datastore.name.clone(),
        used_bytes: disk.size.0,
        replaced_at_ms: disk.id.replaced_at.0,
        expires_at_ms: disk.id.expires_at().0,
    };
    let (cell, items) = (show::cell_name(fleet), disks.iter().map(view).collect());
    let warnings = unread.into_iter().map(|(_, why)| why).collect();
    HttpResponse::Ok().json(ReplacedDisksView { cell, items, warnings })
}

fn owner_name(fleet: &Fleet, owner: DiskOwner) -> Option<String> {
    let (endpoint, name) = match owner {
        DiskOwner::Container(id) => fleet.container(id).map(|it| (it.endpoint(), &it.name))?,
        DiskOwner::Volume(id) => fleet.volume(id).map(|it| (it.endpoint(), &it.name))?,
    };
    Some(format!("{}/{name}", show::endpoint_name(fleet, endpoint)))
}

fn conflict(detail: String) -> Problem {
    Problem::new(ProblemKind::Conflict, detail)
}
