//! The recent events, in log order.
//!
//! Guarantees: the oldest events are dropped beyond [`EVENTS_MAX`], and a request for dropped events
//! fails instead of returning a gap. Events are part of snapshots, so a replica that starts from
//! one serves watches without a gap.

use super::event_reserve::EventReserve;
use super::hash::{self, HashSum};
use super::{ApplyContext, Fleet};
use berth_model::event::{Event, FleetEventKind, Subject};
use berth_model::{ChangedPart, EndpointId, FeatureLevel, VmState};
use berth_wire::planted::{self, Bug};
use imbl::Vector;

pub(super) const EVENTS_MAX: usize = 65_536;

/// The requested events have been dropped from the history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "events up to index {oldest} have been compacted; list the objects again and watch from that \
     revision"
)]
pub struct Compacted {
    /// The lowest log index after which the event history is complete.
    pub oldest: u64,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct EventLog {
    /// The retained events, in ascending order of log index.
    ring: Vector<Event>,
    /// Log index of the newest dropped event.
    dropped: u64,
    hash: HashSum,
    pub reserve: EventReserve<Event>,
}

impl EventLog {
    pub fn from_parts(ring: Vec<Event>, dropped: u64) -> Self {
        let mut hash = HashSum::default();
        ring.iter().for_each(|event| hash.add(hash::event(event)));
        Self { ring: ring.into(), dropped, hash, reserve: EventReserve::empty(dropped) }
    }

    /// Appends an event. Returns the oldest event if it was dropped to stay within the limit.
    pub fn push(&mut self, event: Event) -> Option<Event> {
        self.hash.add(hash::event(&event));
        self.ring.push_back(event);
        if self.ring.len() <= EVENTS_MAX {
            return None;
        }
        let oldest = self.ring.pop_front()?;
        self.hash.take(hash::event(&oldest));
        self.dropped = oldest.index;
        Some(oldest)
    }

    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Event> {
        self.ring.iter()
    }

    pub fn dropped(&self) -> u64 {
        self.dropped
    }

    pub fn hash(&self) -> HashSum {
        self.hash
    }

    fn after(&self, index: u64) -> Result<impl Iterator<Item = &Event>, Compacted> {
        if index < self.dropped {
            return Err(Compacted { oldest: self.dropped });
        }
        Ok(self.retained_after(index))
    }

    fn retained_after(&self, index: u64) -> impl Iterator<Item = &Event> {
        // Several events can share a log index. The comparator never returns `Equal`, so that the
        // binary search ends after the last event with `index`.
        let before = |event: &Event| match event.index <= index {
            true => std::cmp::Ordering::Less,
            false => std::cmp::Ordering::Greater,
        };
        let (Ok(first) | Err(first)) = self.ring.binary_search_by(before);
        self.ring.focus().narrow(first..).into_iter()
    }
}

/// Returns a distinct number for each event kind and payload, for the state hash.
pub(super) fn code(kind: FleetEventKind) -> u64 {
    match kind {
        FleetEventKind::Created => 1,
        FleetEventKind::Changed => 2,
        FleetEventKind::Removed => 3,
        FleetEventKind::State(state) => 0x100 | u64::from(state),
        FleetEventKind::Refused => 4,
        FleetEventKind::Displaced => 5,
        FleetEventKind::Expired => 6,
        FleetEventKind::HostConnected => 7,
        FleetEventKind::HostSilent => 8,
        FleetEventKind::MaintenanceBegan => 9,
        FleetEventKind::MaintenanceEnded => 10,
        FleetEventKind::HostFound(finding) => 0x200 | finding as u64,
        FleetEventKind::HostFenced => 11,
        FleetEventKind::Lost => 12,
        FleetEventKind::DeltaReplaced => 13,
        FleetEventKind::BrakeEngaged => 14,
        FleetEventKind::BrakeReleased => 15,
        FleetEventKind::MigrationBegan => 32,
        FleetEventKind::Migrated => 33,
        FleetEventKind::MigrationFailed => 34,
        FleetEventKind::DrainBegan => 35,
        FleetEventKind::WritesMayBeLost => 36,
        FleetEventKind::Updated(part) => 0x300 | part as u64,
    }
}

/// Returns the state's index in `VmState::NAMES`.
pub(super) fn state_code(state: &VmState) -> u8 {
    match state {
        VmState::Pending { .. } => 0,
        VmState::Created => 1,
        VmState::Waiting { .. } => 2,
        VmState::Starting { .. } => 3,
        VmState::Running { .. } => 4,
        VmState::Exited { .. } => 5,
        VmState::Removing { .. } => 6,
    }
}

impl Fleet {
    /// Returns all events after log index `index`, in order.
    pub fn events_after(&self, index: u64) -> Result<impl Iterator<Item = &Event>, Compacted> {
        self.events.after(index)
    }

    /// Returns one endpoint's events after log index `index`, in order. Includes events that were
    /// evicted from the cell-wide history but remain in the endpoint's own buffer.
    pub fn endpoint_events_after(
        &self,
        owner: EndpointId,
        index: u64,
    ) -> Result<impl Iterator<Item = &Event>, Compacted> {
        let log = &self.events;
        let oldest =
            if self.endpoint(owner).is_some() { log.reserve.dropped(owner) } else { log.dropped };
        if index < oldest {
            return Err(Compacted { oldest });
        }
        let reserved = log.reserve.of(owner).skip_while(move |event| event.index <= index);
        Ok(reserved.chain(log.retained_after(index).filter(move |event| event.endpoint == owner)))
    }

    pub(super) fn emit(
        &mut self,
        at: ApplyContext,
        endpoint: EndpointId,
        subject: Subject,
        what: FleetEventKind,
    ) {
        if planted::is(Bug::EventDropped) && at.index.is_multiple_of(16) {
            return;
        }
        let is_known = self.feature_level >= FeatureLevel::STATUS_DETAILS
            || !matches!(what, FleetEventKind::Updated(_));
        let what = if is_known { what } else { FleetEventKind::Changed };
        let event = Event { index: at.index, at: at.time, endpoint, subject, what };
        let Some(oldest) = self.events.push(event) else { return };
        if self.feature_level < FeatureLevel::TENANTS {
            self.events.reserve.skip(&oldest);
        } else if self.endpoints.contains_key(&oldest.endpoint) {
            self.events.reserve.keep(oldest.endpoint, oldest);
        }
    }

    pub(super) fn emit_change(
        &mut self,
        at: ApplyContext,
        endpoint: EndpointId,
        subject: Subject,
        part: ChangedPart,
    ) {
        self.emit(at, endpoint, subject, FleetEventKind::Updated(part));
    }

    pub(super) fn emit_cell_change(
        &mut self,
        at: ApplyContext,
        subject: Subject,
        part: ChangedPart,
    ) {
        self.emit_change(at, EndpointId::SYSTEM, subject, part);
    }

    /// Returns the event to emit when a node's report updates an existing host or datastore. `part`
    /// is the changed property, or `None` if only measurements such as free space changed, which
    /// emits an event only at older feature levels.
    pub(super) fn event_of_report(&self, part: Option<ChangedPart>) -> Option<FleetEventKind> {
        let is_old = self.feature_level < FeatureLevel::STATUS_DETAILS;
        part.map(FleetEventKind::Updated).or(is_old.then_some(FleetEventKind::Changed))
    }

    /// Emits an event for an object that belongs to the cell, not to an endpoint.
    pub(super) fn emit_cell_event(
        &mut self,
        at: ApplyContext,
        subject: Subject,
        what: FleetEventKind,
    ) {
        self.emit(at, EndpointId::SYSTEM, subject, what);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_model::{HostId, Timestamp};

    fn event(index: u64) -> Event {
        Event {
            index,
            at: Timestamp(index),
            endpoint: EndpointId::SYSTEM,
            subject: Subject::Host(HostId::from_bytes([1; 16])),
            what: FleetEventKind::Changed,
        }
    }

    #[test]
    fn retained_events_are_served_and_dropped_events_report_compaction() {
        let mut log = EventLog::default();
        let max = EVENTS_MAX as u64;
        for index in 1..=max {
            log.push(event(index / 2));
        }
        let after = |log: &EventLog, index| log.after(index).map(Iterator::count);
        assert_eq!(after(&log, max / 2), Ok(0));
        assert_eq!(after(&log, max / 2 - 1), Ok(1));
        assert_eq!(after(&log, 10), Ok(EVENTS_MAX - 21));
        assert_eq!(after(&log, 0), Ok(EVENTS_MAX - 1));
        for index in 0..10 {
            let oldest = log.push(event(max + index)).unwrap();
            log.reserve.skip(&oldest);
        }
        assert_eq!(after(&log, 4), Err(Compacted { oldest: 5 }));
        assert_eq!(after(&log, 5), Ok(EVENTS_MAX - 1));
        let copy = EventLog::from_parts(log.iter().cloned().collect(), log.dropped());
        assert_eq!(copy, log);
    }
}
