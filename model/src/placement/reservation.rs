//! Reservations: placements that are held for a future container VM. A reservation's `wish` is the
//! placement spec of its request.
//!
//! A reservation uses capacity on its host and datastores like a running container VM. It ends when
//! it is released, when it expires, or when a container VM is created on it.

use crate::cluster::host::NumaNodes;
use crate::ids::{ContainerId, DatastoreId, GangId, HostId, ReservationId};
use crate::meta::Meta;
use crate::placement::demand::Demand;
use crate::units::{Resources, Timestamp};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reservation {
    pub id: ReservationId,
    /// The placement spec that was requested.
    pub wish: Arc<PlacementSpec>,
    pub gang: Option<GangId>,
    /// The reserved host and datastores.
    pub place: Placement,
    /// The CPU and memory allocated on the host.
    pub charge: Resources,
    /// The time at which the reservation expires. With `None`, it lasts until it is released.
    pub expires_at: Option<Timestamp>,
    /// Object metadata, without the request's labels, which are stored in the placement spec.
    pub meta: Meta,
}

impl Reservation {
    /// Label in `meta` of a reservation that holds capacity for a migration. The value is the
    /// container VM's ID.
    pub const MIGRATION_OF: &str = "berth.migration-of";

    /// Whether the reservation belongs to a migration. Clients cannot see or release such a
    /// reservation, and it counts against no quota.
    pub fn is_for_migration(&self) -> bool {
        self.meta.labels.contains_key(Self::MIGRATION_OF)
    }
}

/// The demand and labels of a placement request. Identical requests share one spec.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlacementSpec {
    pub demand: Demand,
    /// The labels of the future container VM, which the selectors of placement rules match against.
    pub labels: BTreeMap<String, String>,
}

impl PlacementSpec {
    /// Copies settings from this reservation's spec into the `demand` and `labels` of a container
    /// VM that uses the reservation, wherever the VM sets none itself. CPU, memory, disk and
    /// priority are left to the caller, because a `Demand` cannot show that they are unset.
    pub fn apply_defaults_to(&self, demand: &mut Demand, labels: &mut BTreeMap<String, String>) {
        fn fill<T: Clone>(own: &mut BTreeMap<String, T>, reserved: &BTreeMap<String, T>) {
            for (name, value) in reserved {
                own.entry(name.clone()).or_insert_with(|| value.clone());
            }
        }
        let reserved = &self.demand;
        fill(labels, &self.labels);
        fill(&mut demand.resources, &reserved.resources);
        fill(&mut demand.host_labels, &reserved.host_labels);
        fill(&mut demand.datastore_labels, &reserved.datastore_labels);
        demand.networks.extend(reserved.networks.iter().cloned());
        if demand.memory_reservation == crate::Bytes::ZERO {
            demand.memory_reservation = reserved.memory_reservation.min(demand.memory_class());
        }
        demand.shares.cpu = demand.shares.cpu.or(reserved.shares.cpu);
        demand.shares.memory = demand.shares.memory.or(reserved.shares.memory);
        demand.numa = demand.numa.or(reserved.numa);
        demand.cluster = demand.cluster.or(reserved.cluster);
        demand.host = demand.host.or(reserved.host);
        demand.datastore = demand.datastore.or(reserved.datastore);
    }
}

/// A placement: a host and datastores, chosen together.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    pub host: HostId,
    /// The NUMA nodes to bind to, if the demand requests binding.
    pub numa: NumaNodes,
    /// The datastore for the delta disk, if the demand has a delta disk.
    pub delta: Option<DatastoreId>,
    /// The datastores for the demand's additional disks, in order.
    pub disks: Vec<DatastoreId>,
}

/// A container VM or reservation that is preempted for a placement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Victim {
    ContainerVm(ContainerId),
    Reservation(ReservationId),
}
