//! Detects concurrent placements in clusters that reserve failover capacity.
//!
//! Whether all VMs could restart after a host loss depends on the whole cluster. That is too
//! expensive for apply, so planners check it when they decide. Each planner counts its own
//! decisions and the fleet that it sees. Two concurrent decisions could therefore each pass the
//! check and violate it together. The second to arrive is rejected as overtaken and is decided
//! again on a newer fleet.
//!
//! Guarantees: in such a cluster, a placement is accepted only if its planner had seen all placements
//! of other planners there.
//!
//! Does not: check clusters without failover capacity, or removals.

use crate::fleet::{Fleet, hash};
use berth_model::command::Planned;
use berth_model::{Admission, ClusterId, HostId, Rejection};
use serde::{Deserialize, Serialize};

/// The most recent placement in a cluster, used to detect concurrent placements.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::fleet) struct LastPlacement {
    pub planner: u64,
    pub index: u64,
}

impl Fleet {
    /// Records a placement on `host` as the latest in its cluster. Rejects the placement if another
    /// planner has placed a VM in that cluster since the log index on which this decision was
    /// based.
    pub(in crate::fleet) fn record_placement(
        &mut self,
        planned: Planned,
        host: HostId,
    ) -> Result<(), Rejection> {
        let Some(cluster) = self.cluster_with_failover_capacity(host) else { return Ok(()) };
        let last = self.last_placements.get(&cluster).copied();
        if last.is_some_and(|last| last.planner != planned.by && last.index > planned.at) {
            return Err(Rejection::Overtaken { cluster });
        }
        let placement = LastPlacement { planner: planned.by, index: self.index };
        if last != Some(placement) {
            self.put_last_placement(cluster, Some(placement));
        }
        Ok(())
    }

    /// Sets or clears a cluster's last placement.
    pub(in crate::fleet) fn put_last_placement(
        &mut self,
        cluster: ClusterId,
        placement: Option<LastPlacement>,
    ) {
        let before = match placement {
            Some(placement) => {
                self.hash.add(hash::auxiliary_entry(&(cluster, placement)));
                self.last_placements.insert(cluster, placement)
            }
            None => self.last_placements.remove(&cluster),
        };
        if let Some(before) = before {
            self.hash.take(hash::auxiliary_entry(&(cluster, before)));
        }
    }

    /// Returns the host's cluster if its admission policy depends on every placement in the cluster.
    fn cluster_with_failover_capacity(&self, host: HostId) -> Option<ClusterId> {
        let cluster = self.cluster(self.host(host)?.cluster)?;
        match cluster.policy.admission {
            Admission::HostFailures { .. }
            | Admission::DomainFailure { .. }
            | Admission::Slots { .. } => Some(cluster.id),
            Admission::Off | Admission::Percentage { .. } | Admission::FailoverHosts { .. } => None,
        }
    }
}
