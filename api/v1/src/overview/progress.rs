//! Finds the services, drains, maintenance and reservations that do not reach their goal.

use crate::show;
use berth_api_operations::clock;
use berth_model::view::{AttentionView, RollingState};
use berth_model::volume::StorePlace;
use berth_model::{
    Bytes, Cluster, Datastore, EndpointId, Host, Record, Rejection, Reservation, service::Service,
};
use berth_scheduler::Fleet;
use berth_scheduler_core::mobility::{EvacuationStep, Leaving, drain_status, plan_evacuation};
use berth_scheduler_core::services::{Degradation, degradation};

pub fn services(fleet: &Fleet, owner: EndpointId) -> Vec<AttentionView> {
    let report = |service: &Service| {
        let (ready, wanted) = (fleet.ready_replicas(service.id), service.spec.replicas);
        if fleet.hold_on(&Record::Service(service.id)).is_some() {
            return None;
        }
        let Degradation { problem, is_critical } = degradation(fleet, service, clock::now())?;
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

/// Lists the datastores in maintenance that are still needed. The cell does not store whether a drain was requested.
pub fn closed_datastores(fleet: &Fleet) -> Vec<AttentionView> {
    let report = |it: &Datastore| {
        let mut stores = fleet.endpoints().flat_map(|endpoint| fleet.volume_stores(endpoint.id));
        let named = stores.find(|(_, store)| matches!(store.place, StorePlace::Datastore { datastore, .. } if datastore == it.id));
        let summary = match named {
            _ if it.charged > Bytes::ZERO => format!(
                "in maintenance, and still holds disks; see `berth datastore drain {} --dry-run`",
                it.name
            ),
            Some((label, _)) => format!(
                "in maintenance, so volume store {label} can create no volumes; run `berth volume-store set`"
            ),
            None => return None,
        };
        Some(item(false, "datastore", &it.name, summary))
    };
    fleet.datastores().filter(|it| it.maintenance).filter_map(report).collect()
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

pub fn item(critical: bool, kind: &str, name: &str, summary: impl Into<String>) -> AttentionView {
    AttentionView {
        critical,
        kind: kind.to_owned(),
        name: name.to_owned(),
        summary: summary.into(),
    }
}
