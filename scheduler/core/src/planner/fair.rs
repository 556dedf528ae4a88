//! A fair queue of requests that await a decision. The order is by priority, then round robin
//! between endpoints, then by age.
//!
//! Guarantees: within the highest priority, every endpoint with a waiting entry is served once
//! before any endpoint is served twice. An endpoint with 10,000 entries delays another endpoint's
//! single request by one decision.
//!
//! Does not: interpret its entries.
//!
//! Source: round robin over flows, Nagle, "On packet switches with infinite storage", RFC 970.

use berth_model::EndpointId;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Bound;

/// A priority queue that is fair between endpoints. `K` orders an endpoint's entries, smallest
/// first, and identifies them: pushing a key again replaces its entry.
#[derive(Clone, Debug)]
pub(super) struct FairQueue<K, V> {
    levels: BTreeMap<Reverse<i16>, PriorityLevel<K, V>>,
    len: usize,
}

/// The queue's entries that have the same priority.
#[derive(Clone, Debug)]
struct PriorityLevel<K, V> {
    /// One queue per endpoint. Empty queues are removed.
    lanes: BTreeMap<EndpointId, BTreeMap<K, V>>,
    /// The endpoint whose entry was dequeued last. The round robin continues with the next
    /// endpoint.
    served: Option<EndpointId>,
}

impl<K, V> Default for FairQueue<K, V> {
    fn default() -> Self {
        Self { levels: BTreeMap::new(), len: 0 }
    }
}

impl<K: Ord, V> FairQueue<K, V> {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Inserts an entry. Returns the replaced value if the key was already queued.
    pub fn push(&mut self, priority: i16, endpoint: EndpointId, key: K, value: V) -> Option<V> {
        let level = self
            .levels
            .entry(Reverse(priority))
            .or_insert_with(|| PriorityLevel { lanes: BTreeMap::new(), served: None });
        let before = level.lanes.entry(endpoint).or_default().insert(key, value);
        self.len += usize::from(before.is_none());
        before
    }

    pub fn pop(&mut self) -> Option<(K, V)> {
        let mut first = self.levels.first_entry()?;
        let level = first.get_mut();
        let after = level.served.map_or(Bound::Unbounded, Bound::Excluded);
        let next = level.lanes.range((after, Bound::Unbounded)).next();
        let endpoint = *next.or_else(|| level.lanes.first_key_value())?.0;
        let lane = level.lanes.get_mut(&endpoint)?;
        let entry = lane.pop_first()?;
        if lane.is_empty() {
            level.lanes.remove(&endpoint);
        }
        level.served = Some(endpoint);
        if level.lanes.is_empty() {
            first.remove();
        }
        self.len -= 1;
        Some(entry)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoint(n: u8) -> EndpointId {
        EndpointId::from_bytes([n; 16])
    }

    fn drained(queue: &mut FairQueue<u32, &'static str>) -> Vec<&'static str> {
        std::iter::from_fn(|| queue.pop()).map(|(_, value)| value).collect()
    }

    #[test]
    fn busy_endpoint_does_not_starve_single_request() {
        let mut queue = FairQueue::default();
        for key in 0..10_000 {
            queue.push(0, endpoint(1), key, "many");
        }
        queue.push(0, endpoint(2), 10_000, "single");
        assert_eq!(queue.len(), 10_001);
        assert_eq!(queue.pop(), Some((0, "many")));
        assert_eq!(queue.pop(), Some((10_000, "single")));
    }

    #[test]
    fn order_is_priority_then_round_robin_then_age() {
        let mut queue = FairQueue::default();
        queue.push(0, endpoint(1), 1, "old");
        queue.push(0, endpoint(1), 2, "new");
        queue.push(0, endpoint(2), 3, "other");
        queue.push(7, endpoint(3), 4, "urgent");
        assert_eq!(drained(&mut queue), ["urgent", "old", "other", "new"]);
        assert!(queue.is_empty());
    }

    #[test]
    fn pushing_same_key_replaces_entry() {
        let mut queue = FairQueue::default();
        queue.push(0, endpoint(1), 1, "first");
        queue.push(0, endpoint(1), 1, "second");
        assert_eq!(queue.len(), 1);
        assert_eq!(drained(&mut queue), ["second"]);
    }
}
