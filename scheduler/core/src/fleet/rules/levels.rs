//! The positions of hosts: which buckets exist, and which of them accept placements.
//!
//! Guarantees: a bucket exists as long as a host is in it (or reaches it, for a datastore), and is
//! open while any such host is open. A host is open if it is connected, not in maintenance and not
//! a dedicated failover host. The fleet updates this index whenever a host or a policy changes, and
//! never stores it.

use super::Bucket;
use berth_model::{ClusterId, DatastoreId, Host, HostId, HostState, Scope};
use imbl::{OrdMap, OrdSet};
use std::collections::BTreeMap;
use std::sync::Arc;

/// A host's place in the topology: the cluster, fault domains and datastores in which rules count
/// its placements.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostPosition {
    pub cluster: ClusterId,
    /// Whether the host currently accepts placements.
    pub open: bool,
    pub connected: bool,
    /// Whether the host is unresponsive outside maintenance, where it may be off on purpose.
    pub(crate) lost: bool,
    /// The host's fault domains, outermost level first.
    pub domains: Vec<(String, Bucket)>,
    pub datastores: Vec<DatastoreId>,
}

impl HostPosition {
    pub(in super::super) fn of(host: &Host, is_failover_host: bool) -> HostPosition {
        let path = &host.facts.supply.domain;
        let connected = match host.state {
            HostState::Connected { .. } => true,
            HostState::Silent { .. } => false,
        };
        HostPosition {
            cluster: host.cluster,
            connected,
            lost: !connected && !host.maintenance,
            open: connected && !host.maintenance && !is_failover_host,
            domains: (1..=path.len())
                .map(|depth| (path[depth - 1].0.clone(), Bucket::domain(&path[..depth])))
                .collect(),
            datastores: host.facts.datastores.keys().copied().collect(),
        }
    }

    /// The host's fault domain at `level`, or `None` if it has no domain at that level.
    pub fn domain(&self, level: &str) -> Option<Bucket> {
        self.domains.iter().find(|(name, _)| name == level).map(|(_, bucket)| *bucket)
    }

    /// Whether both host positions have the same cluster and fault domains, so that placement rules
    /// count a VM identically at either.
    pub(super) fn same_buckets(&self, other: &HostPosition) -> bool {
        self.cluster == other.cluster && self.domains == other.domains
    }
}

/// The buckets of one rule scope: all hosts, all clusters, all datastores or all fault domains of
/// one level.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScopeBuckets {
    open: u32,
    closed: OrdSet<Bucket>,
    /// The hosts that belong to each cluster or fault domain, or reach each datastore. Empty for
    /// the host scope, where each bucket is a single host.
    members: OrdMap<Bucket, BucketHosts>,
}

/// The hosts that belong to one cluster or fault domain, or that can reach one datastore.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BucketHosts {
    pub hosts: OrdSet<HostId>,
    pub open: u32,
}

impl ScopeBuckets {
    /// The number of buckets (hosts, fault domains, clusters or datastores) in this scope that have
    /// a host accepting placements.
    pub fn open(&self) -> u32 {
        self.open
    }

    /// The buckets (hosts, fault domains, clusters or datastores) of this scope in which no host
    /// accepts placements.
    pub fn closed(&self) -> impl Iterator<Item = Bucket> {
        self.closed.iter().copied()
    }

    pub fn is_closed(&self, bucket: Bucket) -> bool {
        self.closed.contains(&bucket)
    }

    pub fn members(&self, bucket: Bucket) -> Option<&BucketHosts> {
        self.members.get(&bucket)
    }

    pub fn buckets(&self) -> impl Iterator<Item = (Bucket, &BucketHosts)> {
        self.members.iter().map(|(bucket, members)| (*bucket, members))
    }

    fn enter(&mut self, bucket: Bucket, host: HostId, open: bool) {
        let members = self.members.entry(bucket).or_default();
        let was_open = members.open > 0;
        members.hosts.insert(host);
        members.open += u32::from(open);
        let is_open = members.open > 0;
        self.update_open_state(bucket, was_open, is_open);
    }

    fn leave(&mut self, bucket: Bucket, host: HostId, open: bool) {
        let Some(members) = self.members.get_mut(&bucket) else { return };
        let was_open = members.open > 0;
        members.hosts.remove(&host);
        members.open -= u32::from(open);
        let (is_open, gone) = (members.open > 0, members.hosts.is_empty());
        self.update_open_state(bucket, was_open, is_open);
        if gone {
            self.members.remove(&bucket);
            self.closed.remove(&bucket);
        }
    }

    fn update_open_state(&mut self, bucket: Bucket, was_open: bool, is_open: bool) {
        if is_open {
            self.closed.remove(&bucket);
            self.open += u32::from(!was_open);
        } else {
            self.closed.insert(bucket);
            self.open -= u32::from(was_open);
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in super::super) struct Levels {
    pub positions: OrdMap<HostId, Arc<HostPosition>>,
    hosts: ScopeBuckets,
    clusters: ScopeBuckets,
    datastores: ScopeBuckets,
    domains: OrdMap<String, ScopeBuckets>,
    /// For each datastore, the number of hosts per cluster that reach it.
    clusters_at: OrdMap<DatastoreId, Arc<BTreeMap<ClusterId, u32>>>,
    /// The connected hosts, by cluster.
    connected: OrdSet<(ClusterId, HostId)>,
    /// The hosts for which [`HostPosition::lost`] is true, by cluster.
    lost: OrdMap<ClusterId, OrdSet<HostId>>,
}

impl Levels {
    /// Returns all hosts, clusters, datastores or fault domains that a rule with this scope counts
    /// in, or `None` for a fault domain level that no host has.
    pub fn level(&self, scope: &Scope) -> Option<&ScopeBuckets> {
        match scope {
            Scope::Host => Some(&self.hosts),
            Scope::Domain(name) => self.domains.get(name),
            Scope::Cluster => Some(&self.clusters),
            Scope::Datastore => Some(&self.datastores),
        }
    }

    pub fn domains(&self) -> impl Iterator<Item = (&String, &ScopeBuckets)> {
        self.domains.iter()
    }

    /// The hosts of a cluster, in the order of their ids.
    pub fn hosts_of(&self, cluster: ClusterId) -> impl Iterator<Item = HostId> {
        let members = self.clusters.members(Bucket::cluster(cluster));
        members.into_iter().flat_map(|members| &members.hosts).copied()
    }

    /// The connected hosts of a cluster, in the order of their ids.
    pub fn connected_in(&self, cluster: ClusterId) -> impl Iterator<Item = HostId> {
        let [first, last] = [0, u8::MAX].map(|byte| (cluster, HostId::from_bytes([byte; 16])));
        self.connected.range(first..=last).map(|(_, host)| *host)
    }

    /// The other connected hosts of a cluster, in a ring of ids that starts after `host`.
    pub fn connected_after(
        &self,
        cluster: ClusterId,
        host: HostId,
    ) -> impl Iterator<Item = HostId> {
        let later =
            self.connected.range((cluster, host)..).take_while(move |(of, _)| *of == cluster);
        let earlier = self.connected_in(cluster).take_while(move |other| *other < host);
        later.map(|(_, other)| *other).filter(move |other| *other != host).chain(earlier)
    }

    /// The clusters that have lost hosts, and those hosts.
    pub fn lost(&self) -> impl Iterator<Item = (ClusterId, &OrdSet<HostId>)> {
        self.lost.iter().map(|(cluster, hosts)| (*cluster, hosts))
    }

    pub fn host_count(&self, cluster: ClusterId) -> usize {
        self.clusters.members(Bucket::cluster(cluster)).map_or(0, |members| members.hosts.len())
    }

    /// The number of a cluster's hosts that reach a datastore.
    pub fn count_at(&self, datastore: DatastoreId, cluster: ClusterId) -> usize {
        let count = self.clusters_at.get(&datastore).and_then(|clusters| clusters.get(&cluster));
        count.map_or(0, |count| *count as usize)
    }

    /// The clusters whose hosts reach a datastore.
    pub fn clusters_at(&self, datastore: DatastoreId) -> impl Iterator<Item = ClusterId> {
        let clusters = self.clusters_at.get(&datastore);
        clusters.into_iter().flat_map(|clusters| clusters.keys().copied())
    }

    fn leave_cluster(&mut self, datastore: DatastoreId, cluster: ClusterId) {
        let Some(clusters) = self.clusters_at.get_mut(&datastore) else { return };
        let clusters = Arc::make_mut(clusters);
        if let Some(count) = clusters.get_mut(&cluster) {
            *count -= 1;
            if *count == 0 {
                clusters.remove(&cluster);
            }
        }
        if clusters.is_empty() {
            self.clusters_at.remove(&datastore);
        }
    }

    /// Sets a host's position in the topology, and returns its previous position.
    pub fn put(&mut self, id: HostId, position: HostPosition) -> Option<Arc<HostPosition>> {
        let before = self.take(id);
        let open = position.open;
        if open {
            self.hosts.open += 1;
        } else {
            self.hosts.closed.insert(Bucket::host(id));
        }
        self.clusters.enter(Bucket::cluster(position.cluster), id, open);
        for datastore in &position.datastores {
            self.datastores.enter(Bucket::datastore(*datastore), id, open);
            let clusters = self.clusters_at.entry(*datastore).or_default();
            *Arc::make_mut(clusters).entry(position.cluster).or_default() += 1;
        }
        for (name, bucket) in &position.domains {
            self.domains.entry(name.clone()).or_default().enter(*bucket, id, open);
        }
        if position.connected {
            self.connected.insert((position.cluster, id));
        }
        if position.lost {
            self.lost.entry(position.cluster).or_default().insert(id);
        }
        self.positions.insert(id, Arc::new(position));
        before
    }

    pub fn take(&mut self, id: HostId) -> Option<Arc<HostPosition>> {
        let position = self.positions.remove(&id)?;
        self.connected.remove(&(position.cluster, id));
        if position.lost
            && let Some(lost) = self.lost.get_mut(&position.cluster)
        {
            lost.remove(&id);
            if lost.is_empty() {
                self.lost.remove(&position.cluster);
            }
        }
        let open = position.open;
        if open {
            self.hosts.open -= 1;
        } else {
            self.hosts.closed.remove(&Bucket::host(id));
        }
        self.clusters.leave(Bucket::cluster(position.cluster), id, open);
        for datastore in &position.datastores {
            self.datastores.leave(Bucket::datastore(*datastore), id, open);
            self.leave_cluster(*datastore, position.cluster);
        }
        for (name, bucket) in &position.domains {
            let Some(level) = self.domains.get_mut(name) else { continue };
            level.leave(*bucket, id, open);
            if level.members.is_empty() {
                self.domains.remove(name);
            }
        }
        Some(position)
    }
}
