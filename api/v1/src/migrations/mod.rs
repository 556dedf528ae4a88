//! Migration operations: start, cancel, get, list and wait. `drain` uses migrations to empty a
//! host, and `balance` uses them to even out load.
//!
//! `berth_scheduler_core::mobility` chooses the target host, and the fleet validates the move when
//! it applies the command.

pub mod balance;
pub mod cell_plan;
pub mod cluster_drain;
pub mod drain;
pub mod rolling;
pub mod stranded;

use super::api::newest;
use super::call::Call;
use super::container_vms::container;
use super::errors::{Problem, ProblemKind};
use super::operation::{Body, Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use super::page::Page;
use super::parameter::{BY_AGE, LIST, Parameter, ParameterType, READ, WAIT, WRITE, fields, named};
use super::request::{WriteRequest, read_response, reading};
use super::revision::revision;
use super::{lookup, show};
use crate::host_selector;
use actix_web::HttpResponse;
use actix_web::http::StatusCode;
use berth_api_operations::access::RequiredAccess;
use berth_api_operations::outcome;
use berth_model::change::Change;
use berth_model::command::CommandBody;
use berth_model::mobility::{Cause, DiskMove, Migration, MigrationReason};
use berth_model::view::{ListView, MigrationOptions, MigrationView, MigrationsView, bounds};
use berth_model::{Access, ContainerId, EndpointId, Rejection};
use berth_scheduler::{Accepted, Fleet};
use berth_scheduler_core::mobility;
use std::collections::BTreeMap;
use std::sync::Arc;

const NUMBER: Parameter = Parameter::path("migration", bounds::NUMBER, "Migration number.", "1");

const ENDED: ResponseSpec = ResponseSpec {
    status: 200,
    summary: "The migrations have ended. The `state` of each gives the outcome.",
    content: &[Content::Json(schema_of::<MigrationsView>)],
    etag: false,
};
const IN_PROGRESS: ResponseSpec = ResponseSpec {
    status: 202,
    summary: "The request was accepted and is still in \
    progress.",
    ..ENDED
};

pub const OPERATIONS: &[Operation] = &[
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/migrations",
        id: "listMigrations",
        needs: RequiredAccess::Cell(Access::Viewer),
        tag: "migrations",
        summary: "List all open migrations and the last 1,024 ended ones, oldest first.",
        parameters: &[
            LIST,
            BY_AGE,
            &[
                named("endpoint", "Filter by the container VM's endpoint.", "default"),
                host_selector::filter(
                    "Filter by source or target host. Takes a host selector, such as `h1,h2` or `rack=r1`.",
                ),
                named("cluster", "Filter by cluster.", "main"),
                Parameter::query(
                    "state",
                    ParameterType::Word(&["open", "ended"]),
                    "Filter by state.",
                ),
                fields(schema_of::<MigrationView>),
            ],
        ],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "A page of migrations.",
            content: &[Content::Json(schema_of::<ListView<MigrationView>>)],
            etag: true,
        }],
        problems: &[ProblemKind::NotFound],
        links: &[],
        handler: handler!(list),
    },
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/migrations/{migration}",
        id: "getMigration",
        needs: RequiredAccess::Cell(Access::Viewer),
        tag: "migrations",
        summary: "Get a migration. With `wait`, respond when it ends or the wait times out.",
        parameters: &[&[NUMBER, WAIT, fields(schema_of::<MigrationView>)], READ],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "The migration.",
            content: &[Content::Json(schema_of::<MigrationView>)],
            etag: true,
        }],
        problems: &[],
        links: &[],
        handler: handler!(get),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/container-vms/{container}/migrate",
        id: "migrateContainerVm",
        needs: RequiredAccess::Cell(Access::Operator),
        tag: "migrations",
        summary: "Migrate a container VM, together with the VMs that rules keep with it.",
        parameters: &[&[container("mobile"), WAIT], WRITE],
        body: Some(Body { schema: schema_of::<MigrationOptions>, required: false, example: "{}" }),
        answers: &[ENDED, IN_PROGRESS],
        problems: &[
            ProblemKind::Ambiguous,
            ProblemKind::Conflict,
            ProblemKind::Contradiction,
            ProblemKind::LowSpace,
        ],
        links: &[],
        handler: handler!(migrate),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/container-vms/{container}/cancel-migration",
        id: "cancelMigration",
        needs: RequiredAccess::Cell(Access::Operator),
        tag: "migrations",
        summary: "Cancel a migration. It still completes if the hosts have already committed it.",
        parameters: &[&[container("moving"), WAIT], WRITE],
        body: None,
        answers: &[ENDED, IN_PROGRESS],
        problems: &[ProblemKind::Ambiguous, ProblemKind::Conflict, ProblemKind::Contradiction],
        links: &[],
        handler: handler!(cancel),
    },
];

async fn list(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let owner = call.text("endpoint").map(|name| lookup::owner(fleet, Some(name))).transpose()?;
    let hosts = host_selector::in_query(&call, fleet, "host")?;
    let cluster = call.text("cluster").map(|name| lookup::cluster(fleet, name)).transpose()?;
    let matches = |one: &&Migration| {
        owner.is_none_or(|owner| owner == one.endpoint)
            && hosts
                .as_ref()
                .is_none_or(|hosts| hosts.contains(&one.from) || hosts.contains(&one.to))
            && cluster.is_none_or(|it| {
                it.id == one.cluster
                    || fleet.host(one.from).is_some_and(|from| from.cluster == it.id)
            })
            && call.text("state").is_none_or(|state| (state == "open") == one.ended.is_none())
    };

    let unlabelled = BTreeMap::new();
    let list = Page::of_numbered(
        &call,
        fleet,
        newest_first(fleet).filter(matches).collect(),
        |one| one.number.count,
        |one| fleet.container(one.container).map_or(&unlabelled, |vm| vm.labels()),
        |one| show::migration(fleet, one),
    )?;
    Ok(read_response(&call, &reading, &list.revision.0, &list))
}

async fn get(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let number = call.number("migration").unwrap_or_default();
    let fleet = await_ends(&call, reading.index, &[number]).await?;
    let found = find_by_number(&fleet, number);
    let found = found.ok_or_else(|| Problem::not_found(format!("no migration {number}")))?;
    Ok(read_response(
        &call,
        &reading,
        &revision(&fleet, fleet.index()).0,
        &show::migration(&fleet, found),
    ))
}

async fn migrate(call: Call) -> Result<HttpResponse, Problem> {
    const STEP: &str = "migrate";
    let write = WriteRequest::read(&call);
    let options = call.body_or_default()?;
    let fleet = reading(&call).await?.fleet;
    let vm = lookup::container_vm(&call.caller, &fleet, call.path("container"))?;
    let id = vm.id;
    write.concerns(vm.endpoint());
    if write.has_done(&fleet, STEP) {
        // This is a retry: report the migration that the first attempt started instead of choosing
        // a new host.
        return respond(&call, fleet.index(), latest_of(&fleet, id).as_slice()).await;
    }
    let migrate = command(&fleet, id, options)?;
    let accepted = write.submit(&call.api, EndpointId::SYSTEM, STEP, migrate).await?;
    respond(&call, accepted.revision.index, &started_numbers(&accepted)).await
}

pub(crate) fn command(
    fleet: &Fleet,
    id: ContainerId,
    options: MigrationOptions,
) -> Result<CommandBody, Problem> {
    let MigrationOptions { to, to_cluster, cold, datastore, allow_cold, .. } = options;
    let host = to.map(|name| lookup::host(fleet, &name)).transpose()?;
    let cluster = to_cluster.map(|name| lookup::cluster(fleet, &name)).transpose()?;
    let to = datastore.map(|name| lookup::datastore(fleet, &name)).transpose()?;
    let disks = to.map(|to| DiskMove { container: id, to: to.id, with_volumes: true });
    if let Some((host, cluster)) = host.zip(cluster).filter(|(host, it)| host.cluster != it.id) {
        let detail = format!("to: host {} is not in cluster {}", host.facts.name, cluster.name);
        return Err(Problem::new(ProblemKind::Contradiction, detail).at("to"));
    }
    let (host, cluster) = (host.map(|it| it.id), cluster.map(|it| it.id));
    let choose = |cold| match (host, cluster, disks) {
        (_, _, Some(disks)) => mobility::moves_to_datastore(fleet, disks, (host, cluster), cold),
        (None, Some(cluster), None) => mobility::moves_to_cluster(fleet, id, cluster, cold),
        (host, _, None) => mobility::moves_for(fleet, id, host, cold),
    };
    let moves = match choose(cold) {
        Err(Rejection::Immovable { why, .. }) if allow_cold && !why.is_transient() => choose(true)?,
        chosen => chosen?,
    };
    let reason = MigrationReason::new(Cause::Operator, "an operator asked for it");
    Ok(match disks {
        Some(disks) => CommandBody::MigrateDisks { moves, reason, disks },
        None => CommandBody::Migrate { moves, reason },
    })
}

async fn cancel(call: Call) -> Result<HttpResponse, Problem> {
    let write = WriteRequest::read(&call);
    let fleet = reading(&call).await?.fleet;
    let container = lookup::container_vm(&call.caller, &fleet, call.path("container"))?.id;
    let cancel = CommandBody::CancelMigration { container };
    let accepted = write.submit(&call.api, EndpointId::SYSTEM, "cancel migration", cancel).await?;
    respond(&call, accepted.revision.index, latest_of(&fleet, container).as_slice()).await
}

/// Returns the numbers of the migrations that a `Migrate` command started.
fn started_numbers(accepted: &Accepted) -> Vec<u64> {
    let Change::MigrationsBegun { numbers } = &accepted.change else { return Vec::new() };
    numbers.iter().map(|number| number.count).collect()
}

async fn respond(call: &Call, index: u64, numbers: &[u64]) -> Result<HttpResponse, Problem> {
    let fleet = await_ends(call, index, numbers).await?;
    let found = numbers.iter().filter_map(|number| find_by_number(&fleet, *number));
    let view = MigrationsView { migrations: found.map(|it| show::migration(&fleet, it)).collect() };
    let status = if have_ended(&fleet, numbers) { StatusCode::OK } else { StatusCode::ACCEPTED };
    Ok(HttpResponse::build(status).json(view))
}

/// With `?wait`, waits until the migrations `numbers` have ended or the wait times out. Returns the
/// newest fleet.
async fn await_ends(call: &Call, index: u64, numbers: &[u64]) -> Result<Arc<Fleet>, Problem> {
    if let Some(wait) = call.wait() {
        let mut fleets = call.api.scheduler.watch();
        let probe = |fleet: &Fleet| have_ended(fleet, numbers).then_some(());
        let settled = outcome::settled(&mut fleets, index, probe);
        tokio::time::timeout(wait, settled).await.unwrap_or(Ok(()))?;
    }
    Ok(newest(&call.api))
}

fn have_ended(fleet: &Fleet, numbers: &[u64]) -> bool {
    !fleet.migrations().any(|open| numbers.contains(&open.number.count))
}

fn find_by_number(fleet: &Fleet, number: u64) -> Option<&Migration> {
    newest_first(fleet).find(|one| one.number.count == number)
}

fn latest_of(fleet: &Fleet, id: ContainerId) -> Option<u64> {
    newest_first(fleet).find(|one| one.container == id).map(|one| one.number.count)
}

/// Iterates over the migrations in progress, then the ended migrations, most recently ended first.
fn newest_first(fleet: &Fleet) -> impl Iterator<Item = &Migration> {
    fleet.migrations().chain(fleet.ended_migrations().rev())
}
