//! Replica info: the commands that each replica's build can decode, and its addresses.
//!
//! Guarantees: an entry stays until the leader reports that the replica has left.
//!
//! Does not: know the group's membership; the leader does.

use crate::fleet::{ApplyContext, Fleet};
use berth_model::change::{Answer, Change};
use berth_model::monitoring::ListenAddress;
use berth_model::session::Schedulers;
use berth_model::{CellId, FeatureLevel, Timestamp};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::sync::Arc;

/// The details that a replica publishes about itself: its highest supported feature level, its
/// listen address for nodes, and its certificate's issue time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaInfo {
    /// The highest feature level that the replica supports.
    pub newest: FeatureLevel,
    /// The address on which the replica listens for nodes.
    pub nodes: SocketAddr,
    /// Issue time of the replica's current certificate.
    pub certified_at: Timestamp,
}

impl Fleet {
    /// Returns the info that `replica` last published.
    pub fn replica_info(&self, replica: u64) -> Option<ReplicaInfo> {
        self.replica_infos.get(&replica).copied()
    }

    /// Returns the ids of the replicas that have published a [`ReplicaInfo`] and have not left the
    /// Raft group.
    pub fn published_replicas(&self) -> impl Iterator<Item = u64> {
        self.replica_infos.keys().copied()
    }

    /// The address of a replica's `/v1` API, once it has advertised one.
    pub fn api_address(&self, replica: u64) -> Option<ListenAddress> {
        self.api_addresses.get(&replica).copied()
    }

    /// Returns the URL of each replica whose `/v1` API has TLS.
    pub fn api_urls(&self) -> impl Iterator<Item = (u64, String)> {
        self.replica_infos.iter().filter_map(|(id, info)| {
            let mut address = self.api_address(*id).filter(|it| it.tls)?.address;
            if address.ip().is_unspecified() {
                address.set_ip(info.nodes.ip());
            }
            Some((*id, format!("https://{address}")))
        })
    }

    /// Returns the scheduler list that is sent to nodes. `None` until the cell is bootstrapped and
    /// a replica has published its info.
    pub fn schedulers(&self) -> Option<Schedulers> {
        let cell: CellId = self.cell.filter(|_| !self.replica_infos.is_empty())?;
        let addresses = self.replica_infos.iter().map(|(replica, info)| (*replica, info.nodes));
        Some(Schedulers {
            cell,
            incarnation: self.incarnation,
            as_of: self.index,
            addresses: addresses.collect(),
            revoked: Arc::clone(self.revocations()),
        })
    }

    pub(in crate::fleet) fn set_replica_info(
        &mut self,
        _: ApplyContext,
        replica: u64,
        info: ReplicaInfo,
    ) -> Answer {
        let before = self.replica_infos.insert(replica, info);
        Ok(if before == Some(info) { Change::Nothing } else { Change::ReplicaSpoken { replica } })
    }

    /// Records the address of a replica's API. Ignores a replica that has left the Raft group,
    /// because no later command would remove that address.
    pub(in crate::fleet) fn advertise_api(
        &mut self,
        replica: u64,
        address: ListenAddress,
    ) -> Answer {
        if !self.replica_infos.contains_key(&replica) || self.api_address(replica) == Some(address)
        {
            return Ok(Change::Nothing);
        }
        self.api_addresses.insert(replica, address);
        Ok(Change::ReplicaSpoken { replica })
    }

    pub(in crate::fleet) fn replica_left(&mut self, _: ApplyContext, replica: u64) -> Answer {
        self.api_addresses.remove(&replica);
        let info = self.replica_infos.remove(&replica);
        self.prune_scheduler_reports();
        Ok(match info {
            Some(_) => Change::ReplicaForgotten { replica },
            None => Change::Nothing,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fleet::testing::*;
    use berth_model::CommandBody;
    use std::collections::BTreeMap;

    #[test]
    fn scheduler_list_has_published_replicas_until_they_leave() {
        let mut cell = Cell::new();
        assert_eq!(cell.fleet.schedulers(), None);
        cell.apply(speaks(1, FeatureLevel::FIRST)).unwrap();
        cell.apply(speaks(2, FeatureLevel::FIRST)).unwrap();
        let again = cell.apply(speaks(2, FeatureLevel::FIRST));
        assert_eq!(again, Ok(Change::Nothing));
        let left = || CommandBody::ReplicaLeft { replica: 1 };
        assert_eq!(cell.apply(left()), Ok(Change::ReplicaForgotten { replica: 1 }));
        assert_eq!(cell.apply(left()), Ok(Change::Nothing));
        let schedulers = cell.fleet.schedulers().unwrap();
        assert_eq!(schedulers.addresses, BTreeMap::from([(2, nodes_of(2))]));
        assert_eq!(schedulers.as_of, cell.fleet.index());
        let decoded = Fleet::decode(&cell.fleet.encode()).unwrap();
        assert_eq!(decoded.schedulers(), Some(schedulers));
    }
}
