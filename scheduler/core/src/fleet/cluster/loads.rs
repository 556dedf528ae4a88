//! Tracks hosts as they are added, changed and removed, and the totals of each cluster.
//!
//! Guarantees: a cluster's totals equal the sum of its hosts, and a host's position in the topology
//! follows from its facts and the policies (checked by `invariants`).
//!
//! Does not: change allocations; `accounting` does.

use crate::fleet::indexes::HostRecord;
use crate::fleet::rules::Way;
use crate::fleet::{Fleet, hash};
use berth_model::{ClusterId, Host, HostId, HostState};
use std::sync::Arc;

impl Fleet {
    /// Inserts or replaces a host's record. The host's allocations are preserved.
    pub(in crate::fleet) fn put_host(&mut self, mut host: Host) {
        let id = host.id;
        let cluster = host.cluster;
        let before = self.hosts.get(&id).cloned();
        host.row = match &before {
            Some(before) => before.row,
            None => self.host_loads.add_host(id),
        };
        let load = self.load_of_host(&host);
        if let Some(before) = &before {
            self.hash.take(hash::host(before));
            self.hash.take(hash::host_charge(before, load));
            self.indexes.take_host(before);
            self.load_host(before, Way::Out);
        }
        self.hash.add(hash::host(&host));
        self.hash.add(hash::host_charge(&host, load));
        self.indexes.add_host(&host);
        self.indexes.put_switch(&host, before.as_ref().map(|before| &before.host));
        self.load_host(&host, Way::In);
        match self.hosts.get_mut(&id) {
            Some(record) => Arc::make_mut(record).host = host,
            None => {
                let record = HostRecord::new(host);
                self.indexes.host_changes.insert((record.changed, id));
                self.hosts.insert(id, Arc::new(record));
            }
        }
        self.update_host_position(id);
        self.refresh_failover_hosts(cluster);
        if let Some(before) = before.filter(|before| before.cluster != cluster) {
            self.refresh_failover_hosts(before.cluster);
        }
    }

    /// Removes the record of a host that has no allocations.
    pub(in crate::fleet) fn take_host(&mut self, host: &Host) {
        self.hash.take(hash::host(host));
        self.hash.take(hash::host_charge(host, self.load_of_host(host)));
        self.indexes.take_host(host);
        self.indexes.take_switch(host);
        self.load_host(host, Way::Out);
        self.levels.take(host.id);
        if let Some(record) = self.hosts.remove(&host.id) {
            self.indexes.host_changes.remove(&(record.changed, host.id));
            self.host_loads.remove_host(record.row);
        }
        self.refresh_failover_hosts(host.cluster);
        self.topology_changed();
    }

    /// Reindexes the cluster's dedicated failover hosts. They accept placements only while another
    /// host of the cluster is unresponsive, so their index entries depend on the other hosts.
    fn refresh_failover_hosts(&mut self, cluster: ClusterId) {
        let Some(cluster) = self.clusters.get(&cluster) else { return };
        let reserved = crate::fleet::admit::failover_hosts(&cluster.policy.admission).cloned();
        for host in reserved.unwrap_or_default() {
            self.update_host_position(host);
        }
    }

    /// Adds the host's capacity and allocations to its cluster's totals, or subtracts them, under
    /// the cluster's current policy.
    fn load_host(&mut self, host: &Host, way: Way) {
        if !is_available(host) {
            return;
        }
        let (limit, charged) = (self.limit_of_host(host), self.load_of_host(host).charged);
        let load = self.indexes.loads.entry(host.cluster).or_default();
        match way {
            Way::In => {
                load.limit = load.limit + limit;
                load.charged = load.charged + charged;
            }
            Way::Out => {
                load.limit = load.limit - limit;
                load.charged = load.charged - charged;
            }
        }
        load.hosts = match way {
            Way::In => load.hosts + 1,
            Way::Out => load.hosts - 1,
        };
        if load.hosts == 0 {
            self.indexes.loads.remove(&host.cluster);
        }
    }

    /// Recomputes a cluster's totals after its policy has changed.
    pub(in crate::fleet) fn reload_cluster(&mut self, cluster: ClusterId) {
        self.indexes.loads.remove(&cluster);
        let hosts: Vec<HostId> = self.levels.hosts_of(cluster).collect();
        for id in hosts {
            if let Some(host) = self.hosts.get(&id).cloned() {
                self.load_host(&host, Way::In);
            }
        }
    }
}

/// Returns whether the host counts towards its cluster's totals: it is connected and not in
/// maintenance.
pub(in crate::fleet) fn is_available(host: &Host) -> bool {
    match host.state {
        HostState::Connected { .. } => !host.maintenance,
        HostState::Silent { .. } => false,
    }
}
