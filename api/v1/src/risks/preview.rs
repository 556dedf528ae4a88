//! Simulates a drain or shutdown, and compares the protection before and after it.

use super::grouping::Risks;
use crate::call::Call;
use crate::errors::Problem;
use crate::request::reading;
use crate::what_if::move_view;
use crate::{host_selector, in_background, lookup};
use actix_web::HttpResponse;
use berth_model::view::{PreviewRequest, PreviewView, ShutdownRequest};
use berth_model::{CommandBody, Host, HostId, Rejection};
use berth_scheduler::Fleet;
use berth_scheduler_core::whatif::{self, Preview, protection};
use std::collections::BTreeSet;
use std::sync::Arc;

pub async fn preview_operation(call: Call) -> Result<HttpResponse, Problem> {
    let (request, fleet) = (call.body()?, reading(&call).await?.fleet);
    let (command, hosts) = command(&fleet, request)?;
    call.unless_client_leaves(async {
        let (permit, waiting) = (call.api.query_permit().await?, Arc::new(()));
        let client = Arc::downgrade(&waiting);
        let view = in_background(move || {
            let _permit = permit;
            simulate(&fleet, command, &hosts, &|| client.strong_count() == 0)
        });

        Ok(HttpResponse::Ok().json(view.await??))
    })
    .await
}

fn command(fleet: &Fleet, request: PreviewRequest) -> Result<(CommandBody, Vec<HostId>), Problem> {
    Ok(match request {
        PreviewRequest::Drain { hosts } => {
            let hosts = host_selector::select(fleet, &hosts)?;
            (CommandBody::DrainHosts { hosts: hosts.clone() }, Vec::from_iter(hosts))
        }
        PreviewRequest::Shutdown { host, options: ShutdownRequest { reboot, policy } } => {
            let host = lookup::host(fleet, &host)?.id;
            (CommandBody::ShutDownHost { host, reboot, policy }, vec![host])
        }
        PreviewRequest::ClusterDrain { cluster, options } => {
            let cluster = lookup::cluster(fleet, &cluster)?.id;
            let to = options
                .to_cluster
                .map(|name| lookup::cluster(fleet, &name).map(|it| it.id))
                .transpose()?;
            let hosts = fleet.hosts_of(cluster).map(|host| host.id).collect();
            (CommandBody::DrainCluster { cluster, to, move_pinned: options.move_pinned }, hosts)
        }
        _ => return Err(Problem::bad("this operation has no preview")),
    })
}

fn simulate(
    fleet: &Arc<Fleet>,
    command: CommandBody,
    hosts: &[HostId],
    is_cancelled: &dyn Fn() -> bool,
) -> Result<PreviewView, Rejection> {
    let Preview { moves, after } = whatif::preview(fleet, command, hosts, is_cancelled)?;
    let targets = moves.moves.iter().filter_map(|one| Some(&one.to.as_ref().ok()?.host));
    let clusters: BTreeSet<_> =
        targets.chain(hosts).filter_map(|id| Some(fleet.host(*id)?.cluster)).collect();
    let assess = |fleet| {
        protection::assess(fleet, |host: &Host| clusters.contains(&host.cluster), is_cancelled)
    };
    let risks = Risks::added((fleet, &assess(fleet)), (&after, &assess(&after))).views(fleet, None);
    Ok(PreviewView { moves: moves.moves.iter().map(|one| move_view(fleet, one)).collect(), risks })
}
