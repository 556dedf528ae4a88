//! Assigns hosts to leaves, ordered by fault domain, then cluster, then id.
//!
//! A fault domain, and usually a cluster, is therefore a contiguous range of leaves, so a search
//! within it visits few blocks of the tree. Domains with at least a block of hosts start on a block
//! boundary. The padding leaves between them hold no host.
//!
//! Guarantees: leaves with hosts are in the order of `score::host_order`.
//!
//! Does not: change. A fleet whose hosts, domains or clusters changed gets a new layout.

use super::tree::BLOCK;
use crate::fleet::Fleet;
use crate::fleet::rules::Bucket;
use crate::placement::score::host_order;
use berth_model::{ClusterId, DatastoreId, Host, HostId, Scope};
use std::collections::BTreeMap;
use std::ops::Range;

/// Sentinel for a missing host or bucket.
pub const NONE: u32 = u32::MAX;
/// Marks a block of score tree leaves whose hosts are in different clusters or fault domains.
pub const MIXED: u32 = u32::MAX - 1;

/// Maps hosts to the leaves of the score tree.
#[derive(Clone, Debug, Default)]
pub struct LeafLayout {
    /// The host at each leaf of the score tree. `None` for padding leaves.
    pub hosts: Vec<Option<HostId>>,
    /// Per leaf, the host's row in the fleet's host load table.
    pub rows: Vec<u32>,
    leaf_of_row: Vec<u32>,
    leaves: Vec<(HostId, u32)>,
    /// All datastores, sorted by id.
    pub stores: Vec<DatastoreId>,
    pub clusters: Axis,
    /// The leaves of each cluster's hosts, by the cluster's number in `clusters`.
    cluster_leaves: Vec<Vec<u32>>,
    /// Fault domains by the name of their level.
    levels: BTreeMap<String, Axis>,
}

/// The clusters, or the fault domains of one level, as numbered buckets with the tree leaves in
/// each.
#[derive(Clone, Debug, Default)]
pub struct Axis {
    pub of_leaf: Vec<u32>,
    /// For each block of `BLOCK` score tree leaves, the number of the cluster or fault domain that
    /// all its hosts are in, or `MIXED` if they differ. Padding leaves are ignored.
    pub of_block: Vec<u32>,
    pub buckets: Vec<Bucket>,
    /// For each cluster or fault domain, the range of score tree leaves from its first host to its
    /// last. The range may include hosts of other clusters or domains.
    pub hulls: Vec<Range<usize>>,
    numbers: BTreeMap<Bucket, u32>,
}

impl Axis {
    pub fn number(&self, bucket: Bucket) -> Option<usize> {
        self.numbers.get(&bucket).map(|number| *number as usize)
    }

    fn add(&mut self, leaf: usize, bucket: Bucket) {
        let next = self.buckets.len() as u32;
        let number = *self.numbers.entry(bucket).or_insert(next);
        if number == next {
            self.buckets.push(bucket);
            self.hulls.push(leaf..leaf + 1);
        }
        self.hulls[number as usize].end = leaf + 1;
        self.of_leaf[leaf] = number;
    }

    fn close(&mut self, hosts: &[Option<HostId>]) {
        let blocks = self.of_leaf.chunks(BLOCK).zip(hosts.chunks(BLOCK));
        self.of_block = blocks
            .map(|(numbers, hosts)| {
                let mut held = numbers.iter().zip(hosts).filter(|(_, host)| host.is_some());
                let first = held.next().map_or(NONE, |(number, _)| *number);
                if held.all(|(number, _)| *number == first) { first } else { MIXED }
            })
            .collect();
    }
}

impl LeafLayout {
    pub fn of(fleet: &Fleet) -> LeafLayout {
        let mut sorted: Vec<&Host> = fleet.hosts().collect();
        sorted.sort_by_key(|host| host_order(host));
        let mut layout = LeafLayout {
            stores: fleet.datastores().map(|store| store.id).collect(),
            ..LeafLayout::default()
        };
        let location = |host: &Host| (host.facts.supply.domain.clone(), host.cluster);
        for group in sorted.chunk_by(|a, b| location(a) == location(b)) {
            if group.len() >= BLOCK {
                layout.hosts.resize(layout.hosts.len().next_multiple_of(BLOCK), None);
            }
            layout.hosts.extend(group.iter().map(|host| Some(host.id)));
        }
        layout.hosts.resize(layout.hosts.len().next_multiple_of(BLOCK), None);
        layout.number(fleet);
        layout
    }

    fn number(&mut self, fleet: &Fleet) {
        let size = self.hosts.len();
        let axis = move || Axis { of_leaf: vec![NONE; size], ..Axis::default() };
        self.clusters = Axis { of_leaf: vec![NONE; size], ..Axis::default() };
        self.rows = vec![NONE; size];
        for (leaf, id) in self.hosts.iter().enumerate() {
            let Some(host) = id.and_then(|id| fleet.host(id)) else { continue };
            self.leaves.push((host.id, leaf as u32));
            self.rows[leaf] = host.row;
            let rows = self.leaf_of_row.len().max(host.row as usize + 1);
            self.leaf_of_row.resize(rows, NONE);
            self.leaf_of_row[host.row as usize] = leaf as u32;
            self.clusters.add(leaf, Bucket::cluster(host.cluster));
            self.cluster_leaves.resize(self.clusters.buckets.len(), Vec::new());
            self.cluster_leaves[self.clusters.of_leaf[leaf] as usize].push(leaf as u32);
            let path = &host.facts.supply.domain;
            for (depth, (level, _)) in path.iter().enumerate() {
                let domains = self.levels.entry(level.clone()).or_insert_with(axis);
                domains.add(leaf, Bucket::domain(&path[..=depth]));
            }
        }
        self.leaves.sort_unstable();
        self.clusters.close(&self.hosts);
        for domains in self.levels.values_mut() {
            domains.close(&self.hosts);
        }
    }

    pub fn leaf(&self, host: HostId) -> Option<usize> {
        let at = self.leaves.binary_search_by_key(&host, |(id, _)| *id).ok()?;
        Some(self.leaves[at].1 as usize)
    }

    /// Returns the score tree leaf of the host that has this row in the fleet's host load table.
    pub fn leaf_of_row(&self, row: u32) -> Option<usize> {
        let leaf = self.leaf_of_row.get(row as usize).copied();
        leaf.filter(|leaf| *leaf != NONE).map(|leaf| leaf as usize)
    }

    /// Looks up the leaves of `hosts`, which must be sorted by id. Each search resumes where the
    /// previous search ended.
    pub fn leaves_of<'a>(
        &'a self,
        hosts: &'a [HostId],
    ) -> impl Iterator<Item = (HostId, Option<usize>)> + 'a {
        let mut from = 0;
        hosts.iter().map(move |host| {
            let rest = &self.leaves[from..];
            // Use a galloping search, because the next host's id is usually close to the previous
            // one in the sorted list.
            let mut step = 1;
            while rest.get(step).is_some_and(|(id, _)| id < host) {
                step *= 2;
            }
            let near = &rest[..rest.len().min(step + 1)];
            match near.binary_search_by_key(host, |(id, _)| *id) {
                Ok(at) => {
                    from += at;
                    (*host, Some(near[at].1 as usize))
                }
                Err(at) => {
                    from += at;
                    (*host, None)
                }
            }
        })
    }

    pub fn store(&self, datastore: DatastoreId) -> Option<usize> {
        self.stores.binary_search(&datastore).ok()
    }

    /// Iterates over the leaves that hold a host, in leaf order.
    pub fn occupied(&self) -> impl Iterator<Item = (usize, HostId)> {
        self.hosts.iter().enumerate().filter_map(|(leaf, id)| Some((leaf, (*id)?)))
    }

    pub fn cluster_leaves(&self, cluster: ClusterId) -> &[u32] {
        let number = self.clusters.number(Bucket::cluster(cluster));
        number.map_or(&[], |number| &self.cluster_leaves[number])
    }

    pub fn cluster_range(&self, cluster: ClusterId) -> Range<usize> {
        let number = self.clusters.number(Bucket::cluster(cluster));
        number.map_or(0..0, |number| self.clusters.hulls[number].clone())
    }

    /// Returns the buckets of a cluster or fault domain scope. `None` for host and datastore
    /// scopes, and for a level that no host has.
    pub fn axis(&self, scope: &Scope) -> Option<&Axis> {
        match scope {
            Scope::Cluster => Some(&self.clusters),
            Scope::Domain(level) => self.levels.get(level),
            Scope::Host | Scope::Datastore => None,
        }
    }
}
