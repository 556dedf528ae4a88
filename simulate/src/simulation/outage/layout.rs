//! The clusters and datastores of one seed.
//!
//! An even seed has one cluster on two shared datastores. An odd seed has two or three clusters,
//! each with a shared datastore, and each host has a local datastore. In two thirds of these cells,
//! one more datastore is shared by all clusters.

use super::super::rng::SimRng;
use crate::cell::host_id;
use berth_model::{ClusterId, DatastoreId, HostId};

/// Number that identifies the datastore mounted by all hosts, in layouts that have such a
/// datastore.
pub const CELL_WIDE: usize = 0;
/// Number that identifies the first host's local datastore. The clusters' shared datastores have
/// lower numbers.
pub const FIRST_LOCAL: usize = 4;
/// Number of hosts in a cell with several clusters.
const HOSTS: usize = 6;

pub struct Layout {
    pub clusters: usize,
    pub hosts: usize,
    pub has_cell_wide: bool,
}

impl Layout {
    pub fn of(seed: u64, rng: &mut SimRng) -> Layout {
        if seed.is_multiple_of(2) {
            return Layout { clusters: 1, hosts: rng.within(5..7) as usize, has_cell_wide: true };
        }
        let clusters = rng.within(2..4) as usize;
        Layout { clusters, hosts: HOSTS, has_cell_wide: rng.permille(667) }
    }

    pub fn is_multi_cluster(&self) -> bool {
        self.clusters > 1
    }

    pub fn cluster_ids(&self) -> impl Iterator<Item = ClusterId> + use<> {
        (0..self.clusters).map(cluster_id)
    }

    /// Returns the cluster number for a host number.
    pub fn cluster_of(&self, host: usize) -> usize {
        host * self.clusters / self.hosts
    }

    /// Returns the numbers of the datastores that the host mounts.
    pub fn mounts(&self, host: HostId) -> Vec<usize> {
        let number = (0..self.hosts).find(|number| host_id(*number as u32) == host);
        let number = number.expect("all hosts come from the layout");
        let cell_wide = self.has_cell_wide.then_some(CELL_WIDE);
        let local = self.is_multi_cluster().then_some(FIRST_LOCAL + number);
        cell_wide.into_iter().chain([shared_in(self.cluster_of(number))]).chain(local).collect()
    }
}

pub fn cluster_id(number: usize) -> ClusterId {
    ClusterId::from_bytes([number as u8 + 1; 16])
}

pub fn cluster_name(number: usize) -> String {
    format!("cluster-{number}")
}

/// Returns the number of the datastore that only the hosts of this cluster share.
pub fn shared_in(cluster: usize) -> usize {
    cluster + 1
}

pub fn datastore_id(position: usize) -> DatastoreId {
    DatastoreId::from_bytes([position as u8 + 1; 16])
}

pub fn position(datastore: DatastoreId) -> usize {
    usize::from(datastore.as_bytes()[0]) - 1
}
