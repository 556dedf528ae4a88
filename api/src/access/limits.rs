//! Limits on what one endpoint's credentials can use of a replica: its request rate, and a share of
//! the connections and event streams.
//!
//! A request above the rate is delayed, because Docker clients do not retry. It is refused only if
//! it would wait longer than [`DELAY_MAX`].

use super::Denied;
use berth_model::EndpointId;
use dashmap::DashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

/// An idle endpoint may send the requests of this period at once.
const BURST: Duration = Duration::from_secs(2);
const DELAY_MAX: Duration = Duration::from_secs(2);

/// A resource of which one endpoint gets only a share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Slot {
    DockerConnection,
    EventStream,
}

#[derive(Debug, Default)]
pub struct TenantLimits {
    /// The theoretical arrival time of each endpoint's next request (GCRA).
    arrivals: DashMap<EndpointId, Instant>,
    slots: DashMap<(EndpointId, Slot), Arc<Semaphore>>,
}

impl TenantLimits {
    /// Counts a request at `now`, and returns how long it must wait.
    pub(super) fn delay(
        &self,
        endpoint: EndpointId,
        per_second: u32,
        now: Instant,
    ) -> Result<Duration, Denied> {
        let mut arrival = self.arrivals.entry(endpoint).or_insert(now);
        let next = (*arrival).max(now) + Duration::from_secs(1) / per_second.max(1);
        let delay = (next - now).saturating_sub(BURST);
        if delay > DELAY_MAX {
            return Err(Denied::Throttled { per_second });
        }
        *arrival = next;
        Ok(delay)
    }

    /// One of the endpoint's `most` slots of this kind. It is free again when the permit is dropped.
    pub fn take(
        &self,
        endpoint: EndpointId,
        slot: Slot,
        most: usize,
    ) -> Result<OwnedSemaphorePermit, Denied> {
        let slots = self
            .slots
            .entry((endpoint, slot))
            .or_insert_with(|| Arc::new(Semaphore::new(most)))
            .clone();
        let what = match slot {
            Slot::DockerConnection => "connections",
            Slot::EventStream => "event streams",
        };
        slots.try_acquire_owned().map_err(|_| Denied::TooManyOpen { what, most })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: EndpointId = EndpointId::from_bytes([1; 16]);
    const OTHER: EndpointId = EndpointId::from_bytes([2; 16]);

    #[test]
    fn a_flood_is_delayed_and_then_refused_and_costs_others_nothing() {
        let (limits, now) = (TenantLimits::default(), Instant::now());
        let delays: Vec<_> = (0..50).map(|_| limits.delay(ONE, 10, now)).collect();
        assert!(delays[..20].iter().all(|delay| *delay == Ok(Duration::ZERO)));
        assert_eq!(delays[20], Ok(Duration::from_millis(100)));
        assert_eq!(delays[39], Ok(DELAY_MAX));
        assert!(delays[40..].iter().all(|it| *it == Err(Denied::Throttled { per_second: 10 })));
        assert_eq!(limits.delay(OTHER, 10, now), Ok(Duration::ZERO));
        assert_eq!(limits.delay(ONE, 10, now + Duration::from_secs(3)), Ok(Duration::ZERO));
    }

    #[test]
    fn slots_are_counted_by_endpoint() {
        let limits = TenantLimits::default();
        let held = limits.take(ONE, Slot::EventStream, 1).unwrap();
        assert!(limits.take(ONE, Slot::EventStream, 1).is_err());
        assert!(limits.take(OTHER, Slot::EventStream, 1).is_ok());
        drop(held);
        assert!(limits.take(ONE, Slot::EventStream, 1).is_ok());
    }
}
