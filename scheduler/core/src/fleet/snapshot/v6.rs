//! Version 6 of the snapshot, frozen once it is released: version 5, followed by endpoint policies,
//! the links between clusters, and the per-endpoint event buffers.

use super::super::Fleet;
use super::super::event_reserve::{EventReserve, StoredReserve};
use super::super::format::FormatError;
use super::v5;
use berth_model::cluster::ClusterDrain;
use berth_model::{ClusterId, ContainerId, DockerEvent, EndpointId, EndpointPolicy, Event};
use berth_wire::codec;
use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;

pub(super) const VERSION: u16 = 6;

/// The state that version 6 adds. Each list is in id order.
#[derive(Serialize, Deserialize)]
pub(super) struct Tenancy {
    /// Each endpoint's policy, and whether the endpoint is being deleted.
    endpoints: Vec<(EndpointId, EndpointPolicy, bool)>,
    /// Each cluster's failover clusters and drain state.
    clusters: Vec<(ClusterId, Option<BTreeSet<ClusterId>>, Option<ClusterDrain>)>,
    relocated: Vec<(ContainerId, ClusterId)>,
    events: StoredReserve<Event>,
    docker_events: StoredReserve<Arc<DockerEvent>>,
}

pub(super) fn encode(fleet: &Fleet) -> Vec<u8> {
    let clusters = fleet.clusters();
    let tenancy = Tenancy {
        endpoints: fleet.endpoints().map(|it| (it.id, it.policy.clone(), it.deleting)).collect(),
        clusters: clusters
            .map(|it| (it.id, it.failover_clusters.clone(), it.drain.clone()))
            .collect(),
        relocated: fleet.containers().filter_map(|vm| Some((vm.id, vm.relocated_from?))).collect(),
        events: fleet.events.reserve.stored(),
        docker_events: fleet.docker_events.reserve.stored(),
    };
    let mut payload = v5::encode(fleet);
    payload.extend(codec::encode(&tenancy));
    payload
}

/// Decodes a fleet, without rebuilding its names and indexes.
pub(super) fn decode(payload: &[u8]) -> Result<Fleet, FormatError> {
    let (read, tenancy): (v5::SnapshotIn, Tenancy) = codec::decode(payload, payload.len())?;
    fleet_of(read, tenancy)
}

pub(super) fn fleet_of(read: v5::SnapshotIn, tenancy: Tenancy) -> Result<Fleet, FormatError> {
    let mut fleet = v5::fleet_of(read)?;
    for (id, policy, deleting) in tenancy.endpoints {
        let endpoint = object(&mut fleet.endpoints, id)?;
        (endpoint.policy, endpoint.deleting) = (policy, deleting);
    }
    for (id, failover_clusters, drain) in tenancy.clusters {
        let cluster = object(&mut fleet.clusters, id)?;
        (cluster.failover_clusters, cluster.drain) = (failover_clusters, drain);
    }
    for (id, from) in tenancy.relocated {
        object(&mut fleet.containers, id)?.relocated_from = Some(from);
    }
    fleet.events.reserve = EventReserve::from_stored(tenancy.events);
    fleet.docker_events.reserve = EventReserve::from_stored(tenancy.docker_events);
    Ok(fleet)
}

fn object<Id: Ord + Clone + std::fmt::Display, T: Clone>(
    objects: &mut OrdMap<Id, Arc<T>>,
    id: Id,
) -> Result<&mut T, FormatError> {
    let missing = || FormatError::Contradiction(format!("{id} has settings but does not exist"));
    objects.get_mut(&id).map(Arc::make_mut).ok_or_else(missing)
}
