//! Counts how many more identical requests fit.
//!
//! Guarantees: the count equals the number of requests that can be placed one after another. Where
//! the order of the placements cannot matter, it is summed host by host instead. A property test
//! compares the two.
//!
//! Does not: check the restart plans after each of many placements. Plans that hold for some number of
//! them count as holding for fewer. The final state is always checked.

use super::PlacementIndex;
use super::direct::Scorer;
use super::shape::{RequestShape, TAKES_DISK};
use super::tickets::Ticket;
use super::tree::REFUSED;
use crate::placement::{Delta, LoadBasis, PlacementQuery};
use berth_model::{Admission, Bytes, Quota, Usage};
use std::collections::{BTreeMap, BTreeSet};

/// Number of placements between two checks for cancellation.
const CHECK_INTERVAL: usize = 256;
/// Divided by the number of hosts, the number of placements that are checked against the restart plans one by
/// one before a bisection. A check costs more in a larger cell.
const CHECKED_FIRST: usize = 3072;
/// A bisection ends this close to the limit.
const CHECKED_LAST: usize = 4;

/// Placements that are made only to be counted.
struct Trial<'a> {
    index: &'a mut PlacementIndex,
    queries: &'a [PlacementQuery<'a>],
    is_cancelled: &'a dyn Fn() -> bool,
    tickets: Vec<Ticket>,
}

impl Trial<'_> {
    /// Adds placements, or undoes the newest, until there are `count`. Returns the number reached.
    fn resize(&mut self, count: usize) -> usize {
        if count < self.tickets.len() {
            self.index.release_now(self.tickets.split_off(count));
        }
        let (mut current, mut refused) = (0, 0);
        while self.tickets.len() < count && refused < self.queries.len() {
            if self.tickets.len().is_multiple_of(CHECK_INTERVAL) && (self.is_cancelled)() {
                break;
            }
            let query = &self.queries[current];
            if let Some(place) = self.index.decide(query) {
                self.tickets.push(self.index.take(query, &place));
                refused = 0;
            } else {
                (current, refused) = ((current + 1) % self.queries.len(), refused + 1);
            }
        }
        self.tickets.len()
    }

    /// Fills the hosts regardless of the restart plans, and then undoes placements until the plans hold.
    /// Failover capacity is a small part of a cluster, so the search begins near the top.
    fn bisect(&mut self, max: usize) {
        self.index.failover_capacity.defer_checks(true);
        let (mut low, mut high) = (self.tickets.len(), self.resize(max));
        if !self.index.failover_capacity.check_deferred() {
            let mut step = (high - low) / 16 + 1;
            while high - low > CHECKED_LAST && !(self.is_cancelled)() {
                let count = high.saturating_sub(step).max(low.midpoint(high));
                if self.resize(count) == count && self.index.failover_capacity.check_deferred() {
                    low = count;
                } else {
                    (high, step) = (count, step.saturating_mul(2));
                }
            }
            self.resize(low);
        }
        self.index.failover_capacity.defer_checks(false);
    }
}

impl PlacementIndex {
    /// Counts how many more such requests fit, up to `max`.
    pub fn room_for(&mut self, query: &PlacementQuery<'_>, max: u64) -> u64 {
        self.sum_room(query)
            .map_or_else(|| self.try_room(&[*query], max, &|| false), |it| it.min(max))
    }

    /// Places up to `max` requests one at a time, and then undoes the placements. Takes the next of the
    /// `queries` whenever one is refused. Stops early if `is_cancelled`.
    pub(crate) fn try_room(
        &mut self,
        queries: &[PlacementQuery<'_>],
        max: u64,
        is_cancelled: &dyn Fn() -> bool,
    ) -> u64 {
        let max = usize::try_from(max).unwrap_or(usize::MAX);
        let first = CHECKED_FIRST.div_ceil(self.fleet.hosts().len().max(1));
        let mut trial = Trial { index: self, queries, is_cancelled, tickets: Vec::new() };
        let is_full = trial.resize(max.min(first)) < first;
        if !is_full {
            if queries.iter().any(|query| trial.index.checks_failover(query)) {
                trial.bisect(max);
            }
            trial.resize(max);
            // Building a tracker again costs less than removing this many members.
            trial.index.failover_capacity.forget();
        }
        let room = trial.tickets.len() as u64;
        trial.resize(0);
        room
    }

    /// Sums the room of all hosts. Returns `None` if one placement can affect another in other ways
    /// than through its host's CPU and memory, the space of its datastores and its quota.
    pub(crate) fn sum_room(&mut self, query: &PlacementQuery<'_>) -> Option<u64> {
        self.refresh();
        let mut overheads = BTreeSet::new();
        let room = self.room_on_hosts(query, &mut overheads)?;
        Some(room.min(self.room_in_quota(query, &overheads)?))
    }

    /// Whether a quota, a rule or a shared datastore lets `count` such placements affect those in other clusters.
    pub(crate) fn links_clusters(&mut self, query: &PlacementQuery<'_>, count: u64) -> bool {
        self.refresh();
        let matched = self.matched(query);
        let space = query.demand.disk_total().0.saturating_mul(count);
        let mut short = self.dense.stores.iter().filter(|store| store.free().0 < space);
        matched.required.iter().chain(&matched.preferred).any(|rule| rule.scope().is_some())
            || short.any(|store| self.fleet.clusters_at(store.id).nth(1).is_some())
            || self.fleet.endpoint(query.endpoint).is_some_and(|it| it.quota != Quota::default())
    }

    /// Returns how many requests the endpoint's quota allows, or `None` if that depends on which of
    /// the hosts' memory `overheads` they get.
    fn room_in_quota(
        &self,
        query: &PlacementQuery<'_>,
        overheads: &BTreeSet<Bytes>,
    ) -> Option<u64> {
        let Some(endpoint) = self.fleet.endpoint(query.endpoint) else { return Some(u64::MAX) };
        let Quota { cpu, memory, disk, containers, .. } = endpoint.quota;
        if memory.is_some() && overheads.len() > 1 {
            return None;
        }
        let charge = query.demand.charge(overheads.first().copied().unwrap_or(Bytes::ZERO));
        let new = u64::from(!matches!(query.delta, Delta::Placed(_)));
        let pending = self.tickets.usage.get(&query.endpoint).copied().unwrap_or_default();
        let fit = |limit: Option<u64>, used: fn(&Usage) -> u64, each: u64| {
            let used = used(&self.fleet.usage(query.endpoint)).saturating_add(used(&pending));
            limit?.saturating_sub(used).checked_div(each)
        };
        let rooms = [
            fit(cpu.map(|it| it.0), |used| used.cpu.0, charge.cpu.0),
            fit(memory.map(|it| it.0), |used| used.memory.0, charge.memory.0),
            fit(disk.map(|it| it.0), |used| used.disk.0, new * query.demand.disk_total().0),
            fit(containers.map(u64::from), |used| used.containers.into(), new),
        ];
        Some(rooms.into_iter().flatten().min().unwrap_or(u64::MAX))
    }

    /// Like `sum_room`, but ignores the quota. Collects the memory overheads of the hosts with room.
    fn room_on_hosts(
        &mut self,
        query: &PlacementQuery<'_>,
        overheads: &mut BTreeSet<Bytes>,
    ) -> Option<u64> {
        let matched = self.matched(query);
        let (fleet, dense) = (&*self.fleet, &self.dense);
        let shape = RequestShape::of(query, &matched, false);
        if query.load != LoadBasis::Now
            || query.instead_of.is_some()
            || shape.assigns_per_host
            || shape.needs_more_than_cpu_and_memory()
            || matched.required.iter().any(|rule| rule.scope().is_some())
        {
            return None;
        }
        let is_new = query.admission_request(&matched).is_new();
        let size = shape.one_disk().map(|disk| disk.size).filter(|it| is_new && *it > Bytes::ZERO);
        let scorer = Scorer::new(fleet, dense, &shape);
        let bound = fleet.admission_bound(&query.admission_request(&matched), query.within);
        // The room of the hosts, by the datastores on which they can create the disk.
        let mut groups: BTreeMap<Vec<u32>, u64> = BTreeMap::new();
        let mut stores = Vec::new();
        for leaf in dense.leaves_in(&bound) {
            let (row, policy) = (&dense.rows[leaf], dense.policy(leaf)?);
            if query.within.is_some_and(|id| id != policy.id)
                || !self.meets_pins(leaf, query.demand, std::iter::empty())
                || scorer.key(leaf) == REFUSED
                || !scorer.is_demanded(leaf)
            {
                continue;
            }
            if policy.admission != Admission::Off {
                return None;
            }
            overheads.insert(row.overhead);
            let charge = shape.charge(row.overhead);
            let fit = |limit: u64, used: u64, each| (limit - used.min(limit)).checked_div(each);
            let cpu = fit(row.limit.cpu.0, row.charged.cpu.0, charge.cpu.0);
            let memory = fit(row.limit.memory.0, row.charged.memory.0, charge.memory.0);
            let room = cpu.into_iter().chain(memory).min()?;
            stores.clear();
            if let Some(cold) = dense.cold[leaf].as_ref().filter(|_| size.is_some()) {
                let mask = |store: u32| shape.on_host(cold, store, scorer.store(store as usize).0);
                stores.extend(cold.stores.iter().filter(|store| mask(**store) & TAKES_DISK != 0));
            }
            match groups.get_mut(&stores) {
                Some(sum) => *sum = sum.saturating_add(room),
                None => drop(groups.insert(stores.clone(), room)),
            }
        }
        let Some(size) = size else { return Some(groups.into_values().sum()) };
        let space = |store: &u32| dense.stores[*store as usize].free().0 / size.0;
        // For each datastore, the number of groups that use it and their total room.
        let mut users: BTreeMap<u32, (u32, u64)> = BTreeMap::new();
        for (store, room) in
            groups.iter().flat_map(|(all, room)| all.iter().zip(std::iter::repeat(room)))
        {
            let (count, sum) = users.entry(*store).or_default();
            (*count, *sum) = (*count + 1, sum.saturating_add(*room));
        }
        let room_of = |(stores, room): (&Vec<u32>, &u64)| {
            if stores.iter().any(|store| space(store) >= users[store].1) {
                return Some(*room);
            }
            let is_alone = stores.iter().all(|store| users[store].0 == 1);
            is_alone.then(|| stores.iter().map(space).fold(0, u64::saturating_add).min(*room))
        };
        groups.iter().map(room_of).try_fold(0_u64, |sum, room| Some(sum.saturating_add(room?)))
    }
}
