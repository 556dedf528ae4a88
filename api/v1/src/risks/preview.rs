//! The preview of a planned operation.

use super::grouping::Risks;
use crate::api::in_background;
use crate::call::Call;
use crate::errors::Problem;
use crate::machines::Schedulers;
use crate::request::reading;
use crate::volumes::drain::dry_run::{DryRun, unknown_files};
use crate::what_if::move_view;
use crate::{host_selector, lookup, show};
use actix_web::HttpResponse;
use berth_model::CommandBody;
use berth_model::view::{DiskMoveView, PreviewRequest, PreviewView, ShutdownRequest};
use berth_scheduler::Fleet;
use berth_scheduler_core::whatif::{self, MovedDisk, PlannedOperation, Preview};
use std::collections::BTreeMap;
use std::sync::Arc;

pub async fn preview_operation(call: Call) -> Result<HttpResponse, Problem> {
    let (request, fleet) = (call.body()?, reading(&call).await?.fleet);

    super::assessor::check_known(&fleet)?;
    call.unless_client_leaves(async {
        let (permit, waiting) = (Arc::new(call.api.query_permit().await?), Arc::new(()));
        let client = Arc::downgrade(&waiting);
        let is_cancelled = move || client.strong_count() == 0;
        let (operation, obstacles) =
            if let PreviewRequest::DatastoreDrain { datastore, options } = request {
                let files = unknown_files(&call.api, &fleet, &datastore).await?;
                let (permit, fleet, is_cancelled) =
                    (Arc::clone(&permit), Arc::clone(&fleet), is_cancelled.clone());
                let drain = in_background(move || {
                    let _permit = permit;
                    DryRun::of(&fleet, &datastore, options, &is_cancelled)
                })
                .await??;
                (PlannedOperation::Steps(drain.commands), [drain.obstacles, files].concat())
            } else {
                let operation = operation(&call, &fleet, request).await?;
                let obstacles = Vec::from_iter(majority_obstacle(&call, &fleet, &operation).await);
                (operation, obstacles)
            };
        let view = in_background(move || {
            let _permit = permit;
            whatif::preview(&fleet, operation, &is_cancelled).map(|it| view(&fleet, it, obstacles))
        });
        Ok(HttpResponse::Ok().json(view.await??))
    })
    .await
}

/// Checks that the schedulers keep their majority while the operation's hosts are powered off.
async fn majority_obstacle(
    call: &Call,
    fleet: &Fleet,
    operation: &PlannedOperation,
) -> Option<String> {
    let turns = match operation {
        PlannedOperation::Empty(_, hosts) => vec![hosts.clone()],
        PlannedOperation::Roll(cluster, _) => {
            let hosts = fleet.hosts_of_replicas().into_values().flatten();
            let own = hosts.filter(|id| fleet.host(*id).is_some_and(|it| it.cluster == *cluster));
            own.map(|id| vec![id]).collect()
        }
        PlannedOperation::Steps(_) => return None,
    };
    let group = crate::replicas::status(&call.api).await;
    let schedulers = Schedulers { group, reports: BTreeMap::new() };
    turns.iter().find_map(|hosts| schedulers.majority_obstacle(fleet, hosts))
}

async fn operation(
    call: &Call,
    fleet: &Arc<Fleet>,
    request: PreviewRequest,
) -> Result<PlannedOperation, Problem> {
    Ok(match request {
        PreviewRequest::Drain { hosts } => {
            let hosts = host_selector::select(fleet, &hosts)?;
            PlannedOperation::Empty(
                CommandBody::DrainHosts { hosts: hosts.clone() },
                Vec::from_iter(hosts),
            )
        }
        PreviewRequest::Shutdown { host, options: ShutdownRequest { reboot, policy } } => {
            let host = lookup::host(fleet, &host)?.id;
            PlannedOperation::Empty(CommandBody::ShutDownHost { host, reboot, policy }, vec![host])
        }
        PreviewRequest::ClusterDrain { cluster, options } => {
            let cluster = lookup::cluster(fleet, &cluster)?.id;
            let to = options
                .to_cluster
                .map(|name| lookup::cluster(fleet, &name).map(|it| it.id))
                .transpose()?;
            let hosts = fleet.hosts_of(cluster).map(|host| host.id).collect();
            PlannedOperation::Empty(
                CommandBody::DrainCluster { cluster, to, move_pinned: options.move_pinned },
                hosts,
            )
        }
        PreviewRequest::RollingMaintenance { cluster, options } => {
            let cluster = lookup::cluster(fleet, &cluster)?.id;
            PlannedOperation::Roll(
                cluster,
                crate::migrations::rolling::start_step(fleet, cluster, &options)?,
            )
        }
        PreviewRequest::Balance { cluster } => PlannedOperation::Steps(match cluster {
            Some(name) => {
                let advice = call.api.scheduler.advice(lookup::cluster(fleet, &name)?.id).await?;
                advice.iter().flat_map(|it| &it.proposals).map(|it| it.command()).collect()
            }
            None => {
                let plan = call.api.scheduler.cell_plan(fleet.clone()).await?;
                plan.into_iter().map(|it| it.command).collect()
            }
        }),
        PreviewRequest::Maintenance { hosts } => {
            let (hosts, labels) = (host_selector::select(fleet, &hosts)?, Default::default());
            PlannedOperation::Steps(vec![CommandBody::ChangeHosts {
                hosts,
                maintenance: Some(true),
                labels,
            }])
        }
        PreviewRequest::Migration { container, options } => {
            let id = lookup::container_vm(&call.caller, fleet, &container)?.id;
            PlannedOperation::Steps(vec![crate::migrations::command(fleet, id, options)?])
        }
        PreviewRequest::DatastoreDrain { .. } | _ => {
            return Err(Problem::bad("this operation has no preview"));
        }
    })
}

fn view(fleet: &Fleet, preview: Preview, obstacles: Vec<String>) -> PreviewView {
    let disk = |it: &MovedDisk| {
        let (kind, owner, name) = super::texts::disk(fleet, it.object)?;
        let [from, to] = [it.from, it.to].map(|id| show::datastore_name(fleet, id));
        let name = format!("{}/{name}", show::endpoint_name(fleet, owner));
        Some(DiskMoveView { kind: kind.to_owned(), name, from, to })
    };
    PreviewView {
        disks: preview.disks.iter().filter_map(disk).collect(),
        moves: preview.moves.iter().map(|one| move_view(fleet, one)).collect(),
        risks: Risks::added(fleet, &preview).views(fleet, None),
        obstacles: [preview.obstacles, obstacles].concat(),
    }
}
