//! Converts the fleet's objects to the JSON resources of `/v1`.

mod container_vm;
mod incident;
mod migration;
mod owner;
mod reservation;
mod rule;
mod service;
mod service_spec;
mod spec;
mod supply;
mod token;
mod volume;

pub use container_vm::{container_vm, container_vm_counts, container_vm_in_full, pod, state_name};
pub use incident::{availability, incident, why_down};
pub use migration::{advice, host_drain, migration};
pub use owner::{cluster, cluster_policy, endpoint, image, quotas};
pub use reservation::{decision, demand, place, reservation, victim};
pub use rule::{rule, rule_spec, selector, terms};
pub use service::{secret, service, service_in_full, task};
pub use service_spec::service_spec;
pub use supply::{condition, datastore, host, host_conditions, is_drained, networks};
pub use token::token;
pub use volume::{volume, volume_schedule, volume_store};

use super::page::revision;
use berth_model::view::{
    ExplanationView, HostRefusalView, MetaView, ResourcesView, SYSTEM_ENDPOINT,
};
use berth_model::{
    ClusterId, DatastoreId, EndpointId, Explanation, HostId, Meta, PlacementRefusal, Resources,
};
use berth_scheduler::Fleet;

/// Returns the display name of an object's owner.
pub fn endpoint_name(fleet: &Fleet, id: EndpointId) -> String {
    if id == EndpointId::SYSTEM {
        return SYSTEM_ENDPOINT.to_owned();
    }
    fleet.endpoint(id).map_or_else(|| id.to_string(), |endpoint| endpoint.name.clone())
}

pub fn host_name(fleet: &Fleet, id: HostId) -> String {
    fleet.host(id).map_or_else(|| id.to_string(), |host| host.facts.name.clone())
}

pub fn datastore_name(fleet: &Fleet, id: DatastoreId) -> String {
    fleet.datastore(id).map_or_else(|| id.to_string(), |datastore| datastore.name.clone())
}

/// Sorts names that are stored in the order of their ids, which differs between cells.
fn sorted(names: impl Iterator<Item = String>) -> Vec<String> {
    let mut names: Vec<String> = names.collect();
    names.sort();
    names
}

pub fn cluster_name(fleet: &Fleet, id: ClusterId) -> String {
    fleet.cluster(id).map_or_else(|| id.to_string(), |cluster| cluster.name.clone())
}

pub fn cell_name(fleet: &Fleet) -> String {
    fleet.cell().map(|cell| cell.to_string()).unwrap_or_default()
}

pub fn meta(fleet: &Fleet, meta: &Meta) -> MetaView {
    MetaView {
        cell: cell_name(fleet),
        endpoint: endpoint_name(fleet, meta.endpoint),
        created: revision(fleet, meta.created),
        modified: revision(fleet, meta.modified),
        created_at_ms: meta.created_at.0,
        labels: meta.labels.clone(),
    }
}

pub fn resources(resources: Resources) -> ResourcesView {
    ResourcesView { cpu_millis: resources.cpu.0, memory_bytes: resources.memory.0 }
}

pub fn explanation(fleet: &Fleet, explanation: &Explanation) -> ExplanationView {
    let refused = explanation.refused.iter();
    let hosts = explanation.hosts.iter().map(|(host, refusal)| HostRefusalView {
        host: host_name(fleet, *host),
        filter: refusal.filter().name().to_owned(),
        reason: reason(fleet, refusal),
    });
    ExplanationView {
        summary: explanation.to_string(),
        considered: explanation.considered,
        refused: refused.map(|(filter, count)| (filter.name().to_owned(), *count)).collect(),
        hosts: hosts.collect(),
        relaxation: explanation.relaxation.as_ref().map(ToString::to_string),
    }
}

/// Formats the reason for a refused placement, replacing any datastore id with the datastore's
/// name.
fn reason(fleet: &Fleet, refusal: &PlacementRefusal) -> String {
    match refusal {
        PlacementRefusal::DatastoreUnreachable { datastore } => {
            format!("the host cannot reach {}", datastore_name(fleet, *datastore))
        }
        PlacementRefusal::Silent
        | PlacementRefusal::Maintenance
        | PlacementRefusal::OtherCluster
        | PlacementRefusal::OtherHost
        | PlacementRefusal::CpuShort { .. }
        | PlacementRefusal::MemoryShort { .. }
        | PlacementRefusal::DiskShort { .. }
        | PlacementRefusal::NoDatastore
        | PlacementRefusal::DatastoreClosed { .. }
        | PlacementRefusal::ImageUnreachable
        | PlacementRefusal::LabelMissing { .. }
        | PlacementRefusal::RuleBroken { .. }
        | PlacementRefusal::ReservationShort { .. }
        | PlacementRefusal::ResourceShort { .. }
        | PlacementRefusal::NumaShort { .. }
        | PlacementRefusal::NoShares
        | PlacementRefusal::NetworkUnreachable { .. }
        | PlacementRefusal::NoSuchDatastore { .. }
        | PlacementRefusal::QuotaExceeded { .. }
        | PlacementRefusal::FailoverHost
        | PlacementRefusal::FailoverShort { .. } => refusal.to_string(),
    }
}
