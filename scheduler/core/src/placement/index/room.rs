//! Counts how many more identical requests fit.
//!
//! Guarantees: the count equals the number of requests that can be placed one after another. Where
//! the order of the placements cannot matter, it is summed host by host instead. A property test
//! compares the two.

use super::PlacementIndex;
use super::direct::Scorer;
use super::shape::{RequestShape, TAKES_DISK};
use super::tree::REFUSED;
use crate::placement::{Delta, LoadBasis, PlacementQuery};
use berth_model::{Admission, Bytes, Quota, Usage};
use std::collections::{BTreeMap, BTreeSet};

/// Number of placements between two checks for cancellation.
const CHECK_INTERVAL: usize = 256;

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
        let (mut tickets, mut current, mut refused) = (Vec::new(), 0, 0);
        while (tickets.len() as u64) < max && refused < queries.len() {
            if tickets.len().is_multiple_of(CHECK_INTERVAL) && is_cancelled() {
                break;
            }
            let query = &queries[current];
            if let Some(place) = self.decide(query) {
                tickets.push(self.take(query, &place));
                refused = 0;
            } else {
                (current, refused) = ((current + 1) % queries.len(), refused + 1);
            }
        }
        let room = tickets.len() as u64;
        for ticket in tickets.into_iter().rev() {
            self.release_now(ticket);
        }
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
