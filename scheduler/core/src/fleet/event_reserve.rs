//! Per-endpoint event buffers, called reserves. An event that a shared history drops moves to its
//! endpoint's reserve, so a busy endpoint cannot evict the recent events of other endpoints.
//!
//! Guarantees: an endpoint's events in the reserve, followed by its events in the shared history,
//! have no gap after [`EventReserve::dropped`].

use super::hash::{self, HashSum};
use berth_model::{DockerEvent, EndpointId, Event};
use imbl::{OrdMap, Vector};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Maximum number of events in an endpoint's own buffer. Equals the size of Docker Engine's whole
/// event buffer.
pub(super) const RESERVE_MAX: usize = 256;
/// Maximum bytes of client-supplied text in an endpoint's own event buffer.
const TEXT_MAX: usize = 256 << 10;

pub(super) trait Retained: Clone + Serialize {
    fn index(&self) -> u64;
    fn text_bytes(&self) -> usize;
}

impl Retained for Event {
    fn index(&self) -> u64 {
        self.index
    }

    fn text_bytes(&self) -> usize {
        0
    }
}

impl Retained for Arc<DockerEvent> {
    fn index(&self) -> u64 {
        self.index
    }

    fn text_bytes(&self) -> usize {
        self.told.text_bytes()
    }
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct EventReserve<T: Clone> {
    /// Log index of the newest event that was dropped before the cell started to keep per-endpoint
    /// buffers.
    floor: u64,
    shares: OrdMap<EndpointId, Share<T>>,
    hash: HashSum,
}

#[derive(Clone, Debug, PartialEq)]
struct Share<T: Clone> {
    events: Vector<T>,
    /// Log index of the newest event that was dropped from this endpoint's buffer.
    dropped: u64,
    text: usize,
}

/// The snapshot form of [`EventReserve`]: `floor`, then for each endpoint the log index of its
/// newest dropped event and its buffered events.
#[derive(Serialize, Deserialize)]
pub(super) struct StoredReserve<T>(u64, Vec<(EndpointId, u64, Vec<T>)>);

impl<T: Clone> Default for EventReserve<T> {
    fn default() -> Self {
        Self { floor: 0, shares: OrdMap::new(), hash: HashSum::default() }
    }
}

impl<T: Retained> EventReserve<T> {
    /// Creates empty per-endpoint event buffers. `floor` is the log index up to which the event
    /// history that all endpoints share has already dropped events.
    pub fn empty(floor: u64) -> Self {
        Self { floor, ..Self::default() }
    }

    /// Records that `event` was evicted from the cell-wide event history and is lost. Used at
    /// feature levels that have no per-endpoint buffers to move it to.
    pub fn skip(&mut self, event: &T) {
        self.floor = event.index();
    }

    pub fn keep(&mut self, owner: EndpointId, event: T) {
        let empty = || Share { events: Vector::new(), dropped: 0, text: 0 };
        let share = self.shares.entry(owner).or_insert_with(empty);
        self.hash.add(hash::auxiliary_entry(&event));
        share.text += event.text_bytes();
        share.events.push_back(event);
        while share.events.len() > RESERVE_MAX || share.text > TEXT_MAX {
            let Some(oldest) = share.events.pop_front() else { break };
            self.hash.take(hash::auxiliary_entry(&oldest));
            share.text -= oldest.text_bytes();
            share.dropped = oldest.index();
        }
    }

    pub fn forget(&mut self, owner: EndpointId) {
        for event in self.shares.remove(&owner).into_iter().flat_map(|share| share.events) {
            self.hash.take(hash::auxiliary_entry(&event));
        }
    }

    /// Returns the log index after which all of the endpoint's events are still retained.
    pub fn dropped(&self, owner: EndpointId) -> u64 {
        self.floor.max(self.shares.get(&owner).map_or(0, |share| share.dropped))
    }

    /// The events in the endpoint's buffer, oldest first.
    pub fn of(&self, owner: EndpointId) -> impl DoubleEndedIterator<Item = &T> {
        self.shares.get(&owner).into_iter().flat_map(|share| share.events.iter())
    }

    /// Returns the event buffers' part of the state hash. It is zero if the buffers are empty, so
    /// that the state hash of a cell at an older feature level does not change.
    pub fn hash(&self) -> HashSum {
        self.hash
    }

    pub fn stored(&self) -> StoredReserve<T> {
        let shares = self.shares.iter();
        let shares = shares.map(|(id, it)| (*id, it.dropped, it.events.iter().cloned().collect()));
        StoredReserve(self.floor, shares.collect())
    }

    pub fn from_stored(StoredReserve(floor, shares): StoredReserve<T>) -> Self {
        let mut reserve = Self::empty(floor);
        for (owner, dropped, events) in shares {
            reserve.shares.insert(owner, Share { events: Vector::new(), dropped, text: 0 });
            events.into_iter().for_each(|event| reserve.keep(owner, event));
        }
        reserve
    }
}
