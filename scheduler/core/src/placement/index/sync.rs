//! Keeps the placement index in sync with the fleet.

use super::PlacementIndex;
use super::class::ShapeClasses;
use super::dense::{Dense, HotRow};
use super::journal::Journal;
use super::views::group_of;
use crate::fleet::rules::GroupKey;
use crate::fleet::{Diff, Fleet, HostLoad, ProjectedHostLoad};
use berth_model::{DatastoreId, Host, HostAllocations, HostFacts};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Minimum number of new placements before the bin-packing cost model is relearned. The threshold
/// grows with the fleet.
const LEARN_AFTER: u64 = 256;

impl PlacementIndex {
    /// Updates the index to a newer fleet. Releases the capacity held by proposed placements that
    /// have since been committed or dropped, because the new fleet reflects their outcome.
    pub fn sync(&mut self, fleet: &Arc<Fleet>) {
        let settled = self.tickets.take_settled();
        if Arc::ptr_eq(&self.fleet, fleet) && settled.is_empty() {
            return;
        }
        // Rebuild the index if the feature level changed, because the allocation limits of hosts
        // and datastores depend on it.
        self.stale |= fleet.feature_level() != self.fleet.feature_level();
        let diff = fleet.diff(&self.fleet);
        if !self.failover_capacity.is_empty() && !self.stale {
            self.failover_capacity.follow_reservations(fleet, &self.fleet);
            self.failover_capacity.follow_requests(fleet, &self.fleet);
        }
        self.fleet = Arc::clone(fleet);
        self.projected = None;
        let leaves = if self.stale { None } else { self.leaves_of(&diff, fleet) };
        let Some(leaves) = leaves else {
            for ticket in settled {
                self.tickets.remove(ticket);
            }
            self.stale = true;
            return;
        };
        if diff.topology {
            self.follow_topology(&leaves);
        }
        let mut touched =
            Touched { leaves: Vec::with_capacity(settled.len()), ..Touched::default() };
        for ticket in settled {
            self.release_ticket(ticket, &mut touched);
        }
        let layout = &self.dense.layout;
        touched.stores.extend(diff.datastores.iter().filter_map(|id| layout.store(*id)));
        touched.leaves.extend(diff.loads.iter().filter_map(|load| layout.leaf_of_row(load.row)));
        touched.groups.extend(diff.groups);
        for (leaf, host) in leaves {
            // Only set `has_devices` here. `read_leaf` then reloads the host's countable resources
            // and NUMA allocations together with its load, which has usually changed too.
            self.dense.rows[leaf].has_devices |= host.held != HostAllocations::default();
            touched.leaves.push(leaf);
        }
        self.reload(touched);
        self.learn_if_due();
    }

    /// Returns the changed hosts with their score tree leaves, or `None` if the index needs a full
    /// rebuild: hosts or datastores were added or removed, a host moved in the topology or its
    /// placement-relevant facts changed, or policies changed.
    fn leaves_of<'a>(&self, diff: &Diff, fleet: &'a Fleet) -> Option<Vec<(usize, &'a Host)>> {
        if diff.topology && !self.dense.has_policies_of(fleet) {
            return None;
        }
        let known =
            |id| self.dense.layout.store(id).is_some() && self.fleet.datastore(id).is_some();
        if !diff.datastores.iter().all(|id| known(*id)) {
            return None;
        }
        let mut leaves = Vec::with_capacity(diff.hosts.len());
        for (id, leaf) in self.dense.layout.leaves_of(&diff.hosts) {
            let leaf = leaf?;
            let (cold, host) = (self.dense.cold[leaf].as_ref()?, fleet.host(id)?);
            let moved = self.dense.policy(leaf).is_none_or(|policy| policy.id != host.cluster);
            if moved
                || (!Arc::ptr_eq(&cold.facts, &host.facts)
                    && !are_equivalent(&cold.facts, &host.facts))
            {
                return None;
            }
            leaves.push((leaf, host));
        }
        Some(leaves)
    }

    /// Applies changes that leave every host at the same tree leaf: host sizes, whether hosts
    /// accept placements, and rules.
    fn follow_topology(&mut self, leaves: &[(usize, &Host)]) {
        if !self.rules.iter().eq(self.fleet.rules()) {
            self.rules = self.fleet.rules().cloned().collect();
            self.classes = ShapeClasses::default();
            self.views.clear();
            self.reset_matched_rules();
            self.regroup();
        } else {
            // The rules are unchanged, but the cached matches also include the endpoint's allowed
            // clusters, which may have changed.
            self.reset_matched_rules();
        }
        for (leaf, host) in leaves {
            self.dense.read_whole_host(&self.fleet, host, *leaf);
            self.hosts.add(*leaf);
        }
        for leaf in self.dense.refresh_open_flags(&self.fleet) {
            self.hosts.add(leaf);
        }
        self.failover_capacity.forget();
    }

    /// Releases the capacity that a proposed, uncommitted placement holds in the index. Adds the
    /// affected rows to `touched`, so that they are reloaded afterwards.
    pub(super) fn release_ticket(&mut self, ticket: u32, touched: &mut Touched) {
        let Some(allocation) = self.tickets.remove(ticket) else { return };
        self.failover_capacity.give_back(ticket);
        self.dense.remove_ticket(&allocation);
        if allocation.leaf < self.dense.rows.len() {
            touched.leaves.push(allocation.leaf);
        }
        let stores = allocation.disks.iter().map(|(_, store, _)| *store as usize);
        touched.stores.extend(stores.filter(|store| *store < self.dense.stores.len()));
        touched.groups.extend(allocation.groups.into_iter().map(|(key, ..)| key));
    }

    /// Reloads the touched host rows, datastore rows and rule counts from the fleet and the pending
    /// decisions.
    pub(super) fn reload(&mut self, touched: Touched) {
        let Touched { mut leaves, mut stores, groups } = touched;
        leaves.sort_unstable();
        leaves.dedup();
        for leaf in leaves {
            self.read_leaf(leaf);
        }
        stores.sort_unstable();
        stores.dedup();
        for store in stores {
            let before = self.dense.stores[store].capacity_state();
            if let Some(datastore) = self.fleet.datastore(self.dense.stores[store].id) {
                self.dense.read_store(&self.fleet, datastore, store);
            }
            if before != self.dense.stores[store].capacity_state() {
                self.stores.add(store);
            }
        }
        for key in groups {
            self.views.forget(&key);
        }
    }

    fn read_leaf(&mut self, leaf: usize) {
        let before = self.dense.rows[leaf];
        self.dense.read_load(self.fleet.load_of_row(self.dense.layout.rows[leaf]), leaf);
        let mut changed = before != self.dense.rows[leaf];
        // Reading the `Host` is likely a cache miss, so do it only when needed.
        if (before.has_devices || !self.failover_capacity.is_empty())
            && let Some(host) = self.dense.layout.hosts[leaf].and_then(|id| self.fleet.host(id))
        {
            if !self.failover_capacity.is_empty() {
                self.failover_capacity.follow(&self.fleet, host);
            }
            if before.has_devices {
                let held = |dense: &Dense| dense.cold[leaf].as_ref().map(|cold| cold.held.clone());
                let held_before = held(&self.dense);
                self.dense.read_devices(&host.held, leaf, &self.tickets);
                changed |= held_before != held(&self.dense);
            }
        }
        let placed = self.dense.rows[leaf].placed;
        self.arrivals += u64::from(placed.saturating_sub(before.placed));
        if changed {
            self.hosts.add(leaf);
        }
    }

    /// Rebuilds the whole index if it is stale.
    pub(super) fn refresh(&mut self) {
        if !self.stale {
            return;
        }
        self.stale = false;
        if self.learning_is_due() {
            self.learn();
        }
        self.dense = Dense::of(&self.fleet, &self.guides);
        self.hosts = Journal::new(self.dense.rows.len());
        self.stores = Journal::new(self.dense.stores.len());
        self.classes = ShapeClasses::default();
        self.views.clear();
        self.projected = None;
        self.latest.1 = usize::MAX;
        self.reset_matched_rules();
        self.tickets.move_to(&self.dense.layout, &self.dense.rows);
        self.regroup();
        for (number, allocation) in self.tickets.iter() {
            self.dense.add_ticket(number, allocation);
        }
        self.rules = self.fleet.rules().cloned().collect();
        self.failover_capacity.forget();
    }

    fn learning_is_due(&self) -> bool {
        // Once a bin-packing cost model has been learned, update it more often. While its weights
        // lag behind the unallocated capacity on occupied hosts, the model keeps choosing empty
        // hosts, to save that capacity for VM sizes that it expects later.
        let part = if self.guides.has_learned() { 32 } else { 4 };
        self.arrivals >= LEARN_AFTER.max(self.placed_when_learned / part)
    }

    fn learn(&mut self) {
        self.guides = std::mem::take(&mut self.guides).learn_again(&self.fleet);
        self.arrivals = 0;
        self.placed_when_learned =
            self.fleet.hosts().map(|host| u64::from(self.fleet.load_of_host(host).placed)).sum();
    }

    fn learn_if_due(&mut self) {
        if self.learning_is_due() {
            self.learn();
            self.dense.read_guides(&self.guides);
            self.classes.rebuild_all();
        }
    }

    /// Returns a copy of the fleet with every proposed, uncommitted placement applied, for queries
    /// that the index's rows cannot answer.
    pub(crate) fn projected(&mut self) -> Arc<Fleet> {
        if std::mem::take(&mut self.has_unprojected_load) {
            self.projected = None;
        }
        self.projected_disks_and_groups()
    }

    /// Like `projected`, but only the disk allocations and rule counts are guaranteed to include
    /// every uncommitted placement. Host loads and endpoint usage may be outdated, so the copy is
    /// rebuilt less often.
    pub(super) fn projected_disks_and_groups(&mut self) -> Arc<Fleet> {
        if self.tickets.is_empty() {
            return Arc::clone(&self.fleet);
        }
        let projection = self.projected.take().unwrap_or_else(|| Arc::new(self.project_tickets()));
        self.projected = Some(Arc::clone(&projection));
        projection
    }

    fn project_tickets(&self) -> Fleet {
        let (dense, tickets) = (&self.dense, &self.tickets);
        let mut fleet = Fleet::clone(&self.fleet);
        let taken = || tickets.iter().map(|(_, taken)| taken);
        let leaves: BTreeSet<usize> = taken().map(|taken| taken.leaf).collect();
        fleet.project_hosts(leaves.into_iter().filter_map(|leaf| {
            let row = dense.rows.get(leaf)?;
            let held = dense.cold[leaf].as_ref()?.held.clone();
            let id = dense.layout.hosts[leaf]?;
            let HotRow { charged, reserved, placed, .. } = *row;
            Some(ProjectedHostLoad { id, load: HostLoad { charged, reserved, placed }, held })
        }));
        let disks = taken().flat_map(|taken| &taken.disks);
        let stores: BTreeSet<u32> = disks.map(|(_, store, _)| *store).collect();
        let stores = stores.into_iter().filter_map(|store| dense.stores.get(store as usize));
        fleet.project_datastores(stores.map(|store| (store.id, store.charged)));
        let groups = tickets.by_group.keys();
        let groups = groups.map(|key| (key.clone(), group_of(key, &self.fleet, tickets)));
        fleet.project_counts(groups);
        let loads = dense.policies.iter().map(|policy| (policy.id, policy.pending));
        fleet.project_added_usage(&tickets.usage, loads);
        fleet
    }
}

/// Whether two sets of host facts are equivalent for placement, ignoring the host's capacity and
/// countable resources.
fn are_equivalent(one: &HostFacts, other: &HostFacts) -> bool {
    one.name == other.name
        && one.vm_overhead == other.vm_overhead
        && one.labels == other.labels
        && one.supply.domain == other.supply.domain
        && one.supply.networks == other.supply.networks
        && datastore_names(one).eq(datastore_names(other))
}

/// Ids and names of the datastores that a host reaches. Host labels use these names to mark slow
/// datastores.
fn datastore_names(facts: &HostFacts) -> impl Iterator<Item = (&DatastoreId, &String)> {
    facts.datastores.iter().map(|(id, facts)| (id, &facts.name))
}

/// The host rows, datastore rows and rule counts of the placement index that must be reloaded from
/// the fleet.
#[derive(Debug, Default)]
pub struct Touched {
    pub leaves: Vec<usize>,
    pub stores: Vec<usize>,
    pub groups: Vec<GroupKey>,
}
