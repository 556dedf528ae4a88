//! Limits on one endpoint's use of a replica: the request rate, and a share of the connections,
//! event streams and placement queue.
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

/// Burst allowance: an idle endpoint may send this period's worth of requests at once.
const BURST: Duration = Duration::from_secs(2);
const DELAY_MAX: Duration = Duration::from_secs(2);

/// Per-endpoint rate limit for requests whose cost grows with the size of the cell.
const COSTLY_PER_SECOND: u32 = 10;
const SOCKET_PER_SECOND: u32 = 200;

/// Selects which of an endpoint's requests a rate limit counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Requests {
    All,
    Costly,
    /// Requests through the Docker socket have their own limit, so that they cannot lock out the users.
    Socket,
}

/// A kind of replica resource that is limited per endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Slot {
    DockerConnection,
    EventStream,
    /// One VM requested in a placement call that is in progress or waiting for capacity.
    PlacementItem,
}

#[derive(Debug, Default)]
pub struct TenantLimits {
    /// The state of each endpoint's rate limits under the generic cell rate algorithm (GCRA): the
    /// time at which its next request would arrive if it sent at exactly the allowed rate.
    arrivals: DashMap<(EndpointId, Requests), Instant>,
    slots: DashMap<(EndpointId, Slot), Arc<Semaphore>>,
}

impl TenantLimits {
    /// Counts a request that arrives at `now` against the endpoint's rate limit, and returns how
    /// long the request must be delayed to stay within that limit.
    pub(super) fn delay(
        &self,
        key: (EndpointId, Requests),
        per_second: u32,
        now: Instant,
    ) -> Result<Duration, Denied> {
        let mut arrival = self.arrivals.entry(key).or_insert(now);
        let next = (*arrival).max(now) + Duration::from_secs(1) / per_second.max(1);
        let delay = (next - now).saturating_sub(BURST);
        if delay > DELAY_MAX {
            return Err(Denied::Throttled { per_second });
        }
        *arrival = next;
        Ok(delay)
    }

    /// Applies the per-endpoint rate limit for requests whose cost grows with the size of the cell.
    /// Every endpoint has this limit.
    pub async fn pace_costly(&self, endpoint: EndpointId) -> Result<(), Denied> {
        self.pace((endpoint, Requests::Costly), COSTLY_PER_SECOND).await
    }

    pub(crate) async fn pace_socket(&self, endpoint: EndpointId) -> Result<(), Denied> {
        self.pace((endpoint, Requests::Socket), SOCKET_PER_SECOND).await
    }

    async fn pace(&self, key: (EndpointId, Requests), per_second: u32) -> Result<(), Denied> {
        let delay = self.delay(key, per_second, Instant::now())?;
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        Ok(())
    }

    /// Acquires `count` units of the replica resource `slot` for the endpoint, which may hold at
    /// most `limit` units at once. Dropping the returned permit releases the units.
    pub fn take(
        &self,
        endpoint: EndpointId,
        slot: Slot,
        count: u32,
        limit: usize,
    ) -> Result<OwnedSemaphorePermit, Denied> {
        let slots = self
            .slots
            .entry((endpoint, slot))
            .or_insert_with(|| Arc::new(Semaphore::new(limit)))
            .clone();
        let what = match slot {
            Slot::DockerConnection => "connections",
            Slot::EventStream => "event streams, logs and terminals",
            Slot::PlacementItem => "placement requests",
        };
        slots.try_acquire_many_owned(count).map_err(|_| Denied::TooManyOpen { what, most: limit })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: EndpointId = EndpointId::from_bytes([1; 16]);
    const OTHER: EndpointId = EndpointId::from_bytes([2; 16]);

    #[test]
    fn flood_is_delayed_then_refused_without_affecting_other_endpoints() {
        let (limits, now) = (TenantLimits::default(), Instant::now());
        let delays: Vec<_> = (0..50).map(|_| limits.delay((ONE, Requests::All), 10, now)).collect();
        assert!(delays[..20].iter().all(|delay| *delay == Ok(Duration::ZERO)));
        assert_eq!(delays[20], Ok(Duration::from_millis(100)));
        assert_eq!(delays[39], Ok(DELAY_MAX));
        assert!(delays[40..].iter().all(|it| *it == Err(Denied::Throttled { per_second: 10 })));
        assert_eq!(limits.delay((OTHER, Requests::All), 10, now), Ok(Duration::ZERO));
        assert_eq!(
            limits.delay((ONE, Requests::All), 10, now + Duration::from_secs(3)),
            Ok(Duration::ZERO)
        );
    }

    #[test]
    fn each_placement_item_counts_against_concurrency_limit() {
        let limits = TenantLimits::default();
        let _held = limits.take(ONE, Slot::PlacementItem, 6, 10).unwrap();
        let refused = limits.take(ONE, Slot::PlacementItem, 5, 10).unwrap_err();
        assert_eq!(refused, Denied::TooManyOpen { what: "placement requests", most: 10 });
        assert!(limits.take(ONE, Slot::PlacementItem, 4, 10).is_ok());
    }

    #[test]
    fn concurrency_limit_is_counted_per_endpoint() {
        let limits = TenantLimits::default();
        let held = limits.take(ONE, Slot::EventStream, 1, 1).unwrap();
        assert!(limits.take(ONE, Slot::EventStream, 1, 1).is_err());
        assert!(limits.take(OTHER, Slot::EventStream, 1, 1).is_ok());
        drop(held);
        assert!(limits.take(ONE, Slot::EventStream, 1, 1).is_ok());
    }
}
