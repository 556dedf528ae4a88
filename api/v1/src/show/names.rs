//! The names and fields that the views of many resources have.

use crate::revision::revision;
use berth_model::view::{MetaView, ResourcesView, SYSTEM_ENDPOINT};
use berth_model::{ClusterId, DatastoreId, EndpointId, HostId, Meta, Resources};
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
pub fn sorted(names: impl Iterator<Item = String>) -> Vec<String> {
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
