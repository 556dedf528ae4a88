//! Explains why a container VM is in its cluster. Pure.

use berth_model::endpoint_policy::CLUSTER_LABEL;
use berth_model::mobility::MigrationOutcome;
use berth_model::{ClusterId, ContainerVm, HostId};
use berth_scheduler_core::fleet::Fleet;

/// Explains why a container VM is in its cluster. Mentions a migration or failover into that
/// cluster for as long as the fleet retains a record of the move.
pub fn cluster_reason(fleet: &Fleet, vm: &ContainerVm) -> String {
    let Some(cluster) = fleet.cluster_of(vm) else {
        return "the scheduler chooses a cluster at its first start".to_owned();
    };
    let name = |id: ClusterId| fleet.cluster(id).map_or("another cluster", |it| it.name.as_str());
    let other = |host: HostId| Some(fleet.host(host)?.cluster).filter(|id| *id != cluster.id);
    let migrated = fleet.ended_migrations().rev().find_map(|one| {
        let has_arrived = (one.container, one.cluster) == (vm.id, cluster.id)
            && matches!(one.outcome(), Some(MigrationOutcome::Moved(_)));
        let from = other(one.from).filter(|_| has_arrived)?;
        Some((one.since, format!("it was migrated from {}: {}", name(from), one.reason.text)))
    });
    let failed_over = fleet.incidents().rev().find_map(|incident| {
        let has_left = incident.cluster != cluster.id && incident.casualties.contains_key(&vm.id);
        let (since, _) = incident.timeline.first().filter(|_| has_left)?;
        let (from, number) = (name(incident.cluster), incident.number);
        Some((*since, format!("it failed over from {from} in incident {number}")))
    });
    if let Some((_, reason)) = migrated.max(failed_over) {
        return reason;
    }
    let default = super::cluster::default_of(fleet, vm.endpoint());
    let label = vm.spec.labels.get(CLUSTER_LABEL);
    let count = fleet.clusters_of(vm.endpoint()).count();
    match (vm.spec.demand.cluster, vm.relocated_from.filter(|from| *from != cluster.id)) {
        (Some(_), _) if label == Some(&cluster.name) => {
            format!("the label {CLUSTER_LABEL} chose it")
        }
        (pinned @ Some(_), _) if pinned == default => {
            "it is the endpoint's default cluster".to_owned()
        }
        (Some(_), _) => "the container VM is pinned to it".to_owned(),
        (None, Some(from)) => format!(
            "at its first start, {} had no room for it or ranked lower by rules and strategy",
            name(from)
        ),
        (None, None) if count == 1 => "it is the endpoint's only cluster".to_owned(),
        (None, None) => format!(
            "the scheduler chose it among {count} clusters by access to its volumes, free CPU and \
             memory, number of hosts, and datastore usage, in that order"
        ),
    }
}
