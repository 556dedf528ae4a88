//! Refused requests, grouped into classes that get the same result.
//!
//! Guarantees: after a change that could help, only the first request of each class is retried. The
//! next is retried only if the first was placed. A thousand identical requests therefore cost one
//! decision per change.
//!
//! Does not: define the classes.

use super::requeue::{ChangeKinds, RequeueTriggers};
use berth_model::EndpointId;
use std::collections::BTreeMap;

/// Refused requests by class `C`. `K` orders and identifies the requests of a class, and `V` is
/// their payload.
#[derive(Clone, Debug)]
pub(super) struct Parked<C, K, V> {
    classes: BTreeMap<C, ParkedClass<K, V>>,
}

/// A group of equivalent refused placement requests that wait for a retry.
#[derive(Clone, Debug)]
struct ParkedClass<K, V> {
    endpoint: EndpointId,
    /// Kinds of fleet change that trigger a retry of these refused requests, if the change happens
    /// after `since`.
    kinds: ChangeKinds,
    since: u64,
    members: BTreeMap<K, V>,
}

/// Details of a placement refusal: the endpoint, the time, and the kinds of fleet change that could
/// resolve it.
#[derive(Clone, Copy, Debug)]
pub(super) struct ParkedRefusal {
    pub endpoint: EndpointId,
    pub kinds: ChangeKinds,
    /// Logical time of the refusal, from `RequeueTriggers::now`.
    pub at: u64,
}

impl<C, K, V> Default for Parked<C, K, V> {
    fn default() -> Self {
        Self { classes: BTreeMap::new() }
    }
}

impl<C: Ord + Clone, K: Ord, V> Parked<C, K, V> {
    pub fn is_empty(&self) -> bool {
        self.classes.is_empty()
    }

    pub fn park(&mut self, class: C, refused: ParkedRefusal, key: K, value: V) {
        let ParkedRefusal { endpoint, kinds, at } = refused;
        let class = self.classes.entry(class).or_insert_with(|| ParkedClass {
            endpoint,
            kinds,
            since: at,
            members: BTreeMap::new(),
        });
        class.kinds = kinds;
        class.since = class.since.max(at);
        class.members.insert(key, value);
    }

    /// Removes a refused request from `class`, its group of equivalent requests.
    pub fn remove(&mut self, class: &C, key: &K) -> Option<V> {
        let found = self.classes.get_mut(class)?;
        let value = found.members.remove(key);
        if found.members.is_empty() {
            self.classes.remove(class);
        }
        value
    }

    /// Removes and returns the first request of each group of equivalent refused requests, if the
    /// fleet has changed in a way that could admit that group.
    pub fn take_retries(&mut self, triggers: &RequeueTriggers) -> Vec<(K, V)> {
        let mut found = Vec::new();
        self.classes.retain(|_, class| {
            if triggers.any(class.endpoint, class.kinds, class.since) {
                class.since = triggers.now();
                found.extend(class.members.pop_first());
            }
            !class.members.is_empty()
        });
        found
    }

    /// Removes and returns the next request in a group of equivalent refused requests. Call it
    /// after another member of the group was placed or removed.
    pub fn next(&mut self, class: &C) -> Option<(K, V)> {
        let found = self.classes.get_mut(class)?;
        let next = found.members.pop_first();
        if found.members.is_empty() {
            self.classes.remove(class);
        }
        next
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ENDPOINT: EndpointId = EndpointId::from_bytes([1; 16]);

    fn refused(at: u64) -> ParkedRefusal {
        ParkedRefusal { endpoint: ENDPOINT, kinds: ChangeKinds::ALL, at }
    }

    #[test]
    fn change_retries_only_first_request_of_each_class() {
        let mut parked = Parked::default();
        for key in [3, 1, 2] {
            parked.park("same", refused(0), key, ());
        }
        parked.park("other", refused(0), 4, ());
        let mut triggers = RequeueTriggers::default();
        assert_eq!(parked.take_retries(&triggers), []);
        triggers.note_dropped();
        assert_eq!(parked.take_retries(&triggers), [(4, ()), (1, ())]);
        assert_eq!(parked.take_retries(&triggers), []);
        assert_eq!(parked.next(&"same"), Some((2, ())));
        assert_eq!(parked.remove(&"same", &3), Some(()));
        assert!(parked.is_empty());
        assert_eq!(parked.next(&"same"), None);
    }

    #[test]
    fn request_class_refused_again_is_retried_only_after_newer_change() {
        let mut parked = Parked::default();
        parked.park("same", refused(0), 1, ());
        let mut triggers = RequeueTriggers::default();
        triggers.note_dropped();
        assert_eq!(parked.take_retries(&triggers).len(), 1);
        parked.park("same", refused(triggers.now()), 1, ());
        assert_eq!(parked.take_retries(&triggers), []);
        triggers.note_dropped();
        assert_eq!(parked.take_retries(&triggers).len(), 1);
    }
}
