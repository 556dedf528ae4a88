//! Finds the services, drains, maintenance and reservations that do not reach their goal.

use super::attention::item;
use crate::show;
use berth_api_operations::clock;
use berth_model::view::{AttentionView, RollingState};
use berth_model::{
    Cluster, ContainerVm, EndpointId, Host, Record, Rejection, Reservation, service::Service,
};
use berth_scheduler::Fleet;
use berth_scheduler_core::mobility::{EvacuationStep, Leaving, drain_status, plan_evacuation};
use berth_scheduler_core::services::status;

/// Age from which a task that has never been ready is a problem.
const STALLED_MS: u64 = 300_000;

pub fn services(fleet: &Fleet, owner: EndpointId) -> Vec<AttentionView> {
    let report = |service: &Service| {
        let (ready, wanted) = (fleet.ready_replicas(service.id), service.spec.replicas);
        let is_rolling = service.state().is_some_and(|it| it.is_running());
        let is_paused = service.state().is_some_and(|it| it.is_paused());
        if ready >= wanted && !is_rolling && !is_paused
            || fleet.hold_on(&Record::Service(service.id)).is_some()
        {
            return None;
        }
        let (problem, is_down) = (status(fleet, service).problem, ready == 0 && wanted > 0);
        // A stop-first rollout lacks replicas by design.
        let is_starting = |vm: &&ContainerVm| {
            vm.task().is_some_and(|it| it.ready_at.is_none()) && !vm.has_ended()
        };
        let is_stalled = fleet
            .tasks_of(service.id)
            .filter(is_starting)
            .any(|vm| vm.meta.created_at.0 + STALLED_MS < clock::now().0);
        let problem =
            problem.or_else(|| is_stalled.then(|| "a task does not become ready".to_owned()));
        if is_rolling && problem.is_none() && !is_down {
            return None;
        }
        let is_critical = problem.is_some() && (is_down || ready < service.spec.minimum());
        let reason = problem.map(|why| format!(": {why}")).unwrap_or_default();
        let name =
            format!("{}/{}", show::endpoint_name(fleet, service.meta.endpoint), service.name());
        Some(item(
            is_critical,
            "service",
            &name,
            format!("{ready} of {wanted} replicas are ready{reason}"),
        ))
    };
    fleet
        .services()
        .filter(|it| [EndpointId::SYSTEM, it.meta.endpoint].contains(&owner))
        .filter_map(report)
        .collect()
}

pub fn maintenance(fleet: &Fleet) -> Vec<AttentionView> {
    let report = |cluster: &Cluster| {
        let rolling = fleet.rolling_maintenance(cluster.id)?;
        let timeout_ms = u64::from(rolling.options.timeout_seconds) * 1000;
        let summary = if rolling.state == RollingState::Stopped {
            format!("its rolling maintenance has stopped: {}", rolling.reason)
        } else {
            let late = rolling.active().find(|it| it.since.0 + timeout_ms < clock::now().0)?;
            let (host, phase) = (show::host_name(fleet, late.id), late.phase.name());
            format!("its rolling maintenance has stalled: host {host} is still {phase}")
        };
        Some(item(false, "cluster", &cluster.name, summary))
    };
    fleet.clusters().filter_map(report).collect()
}

/// Each host costs a search for targets, so at most `hosts_max` are examined.
pub fn blocked_drains(fleet: &Fleet, hosts_max: usize) -> Vec<AttentionView> {
    let report = |host: &Host| {
        let left = drain_status(fleet, host.id, clock::now())?.left;
        let why = left.into_iter().find_map(|(_, leaving)| match leaving {
            Leaving::Held(Rejection::Immovable { why, .. }) if why.is_transient() => None,
            Leaving::Held(rejection) => Some(rejection.to_string()),
            Leaving::Failed { why, .. } => Some(why),
            Leaving::UnderWay(_)
            | Leaving::Next(_)
            | Leaving::Later
            | Leaving::Arriving { .. }
            | Leaving::InUse => None,
        })?;
        Some(item(false, "host", &host.facts.name, format!("its drain is blocked: {why}")))
    };
    let hosts =
        fleet.drains().filter(|(_, drain)| drain.migrates()).filter_map(|(id, _)| fleet.host(id));
    let is_idle = |host: &&Host| {
        host.is_connected()
            && !fleet.is_empty_host(host.id)
            && fleet.migrations().all(|it| it.from != host.id)
    };
    let clusters = fleet
        .clusters()
        .filter(|it| it.drain.is_some())
        .filter_map(|it| blocked_evacuation(fleet, it));
    hosts.filter(is_idle).take(hosts_max).filter_map(report).chain(clusters).collect()
}

fn blocked_evacuation(fleet: &Fleet, cluster: &Cluster) -> Option<AttentionView> {
    plan_evacuation(fleet, cluster.id, clock::now()).into_iter().find_map(|(_, step)| {
        let (EvacuationStep::Held(why) | EvacuationStep::Failed(why)) = step else { return None };
        Some(item(false, "cluster", &cluster.name, format!("its drain is blocked: {why}")))
    })
}

pub fn reservations(fleet: &Fleet, owner: EndpointId) -> Vec<AttentionView> {
    let report = |held: &Reservation| {
        let host = show::host_name(fleet, held.place.host);
        let summary = format!(
            "this reservation holds no usable capacity while host {host} is out of service"
        );
        item(false, "placement", &held.id.to_string(), summary)
    };
    let closed = fleet.hosts().filter(|host| host.maintenance || !host.is_connected());
    let held =
        closed.flat_map(|host| fleet.reservations_on(host.id)).filter(|it| !it.is_for_migration());
    held.filter(|it| [EndpointId::SYSTEM, it.meta.endpoint].contains(&owner)).map(report).collect()
}
