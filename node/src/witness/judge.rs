//! Evaluates a witness's readings of one lease. Pure.
//!
//! ```text
//!            first reading         counter changed
//!  Missing ────────────────► Stale ─────────────► Renewed
//!     ▲                        │   ◄───────────── unchanged for 3 s
//!     │ absent, or no response ▼ unchanged for the lease duration
//!     └── from any state     Ended
//! ```
//!
//! A lease counts as expired only if a reading started a full lease period after an earlier reading
//! with the same counter returned. The period allows for clock rates that differ by 2 %. Time
//! without a reading proves nothing.

use berth_model::availability::FenceNumber;
use berth_model::availability::witness::{HostConnectivity, LeaseObservation, LeaseStatus};
use berth_model::{DatastoreId, HostId};
use berth_node_base::clock::Millis;
pub use berth_node_datastore::lease::FRESH;

#[doc(hidden)]
pub use crate::compat::in_witness_judge::*;

/// Maximum amount by which this host's clock may run faster than another host's, in percent.
const RATE_BOUND_PERCENT: u64 = 2;

/// The contents of a lease at one reading.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseReading {
    /// A counter that changes each time the lease is renewed.
    pub counter: u64,
    pub lease_ms: Millis,
    /// The lease holder's own view of its connectivity.
    pub standing: HostConnectivity,
    /// The fences for which the lease holder's keeper has stopped all fenced runs.
    pub obeyed: Vec<FenceNumber>,
}

/// Decides from successive readings whether a host's lease is being renewed or has expired.
#[derive(Clone, Debug, Default)]
pub struct LeaseJudge {
    last: Option<LastReading>,
}

#[derive(Clone, Debug)]
struct LastReading {
    started_at: Millis,
    fence: Option<FenceNumber>,
    lease: Option<SeenCounter>,
}

#[derive(Clone, Debug)]
struct SeenCounter {
    reading: LeaseReading,
    /// The lease's renewal counter got its current value before this time.
    since: Millis,
    /// The lease's renewal counter got its current value after this time. Known only if a different
    /// value was seen before.
    changed: Option<Millis>,
}

impl LeaseJudge {
    /// Records a reading that lasted from `started_at` to `ended_at`. `fence` was on the datastore
    /// before the reading. `reading` is `None` if the lease was missing or unreadable.
    pub fn read(
        &mut self,
        started_at: Millis,
        ended_at: Millis,
        fence: Option<FenceNumber>,
        reading: Option<LeaseReading>,
    ) {
        // A stall that delayed this read may also have kept the keeper from renewing the lease, so
        // restart the wait for the lease to expire.
        let hung = ended_at.saturating_sub(started_at) > FRESH;
        let before = self.last.take().filter(|_| !hung);
        let before = before.and_then(|last| Some((last.started_at, last.lease?)));
        let lease = reading.map(|reading| match before {
            Some((_, seen)) if seen.reading == reading => seen,
            Some((at, _)) => SeenCounter { reading, since: ended_at, changed: Some(at) },
            None => SeenCounter { reading, since: ended_at, changed: None },
        });
        self.last = Some(LastReading { started_at, fence, lease });
    }

    /// Returns the lease's status at `now`, as reported to the leader, or `None` if the lease has
    /// not been read yet.
    pub fn sighting(
        &self,
        host: HostId,
        datastore: DatastoreId,
        now: Millis,
    ) -> Option<LeaseObservation> {
        let LastReading { started_at, fence, lease } = self.last.as_ref()?;
        let is_fresh = |then: Millis| now.saturating_sub(then) <= FRESH;
        let seen = lease.as_ref().filter(|_| is_fresh(*started_at));
        let lease = seen.map_or(LeaseStatus::Missing, |seen| {
            let lease_ms = seen.reading.lease_ms;
            let duration_with_drift =
                lease_ms.saturating_mul(100 + RATE_BOUND_PERCENT).div_ceil(100);
            if started_at.saturating_sub(seen.since) >= duration_with_drift.max(lease_ms) {
                LeaseStatus::Ended
            } else if seen.changed.is_some_and(is_fresh) {
                LeaseStatus::Renewed(seen.reading.standing)
            } else {
                LeaseStatus::Stale
            }
        });
        let obeyed =
            seen.zip(*fence).is_some_and(|(seen, fence)| seen.reading.obeyed.contains(&fence));
        Some(LeaseObservation { host, datastore, lease, fence: *fence, obeyed })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_model::Incarnation;

    const FENCE: FenceNumber = FenceNumber { incarnation: Incarnation(0), count: 1 };

    fn reading(counter: u64) -> Option<LeaseReading> {
        Some(LeaseReading {
            counter,
            lease_ms: 10_000,
            standing: HostConnectivity::Isolated,
            obeyed: vec![],
        })
    }

    fn sighting(judge: &LeaseJudge, now: Millis) -> LeaseObservation {
        judge.sighting(HostId::from_bytes([1; 16]), DatastoreId::from_bytes([2; 16]), now).unwrap()
    }

    /// Returns the lease status after readings of `(started_at, ended_at, counter)`. A counter of 0
    /// means that no lease was found.
    fn check(readings: &[(Millis, Millis, u64)], now: Millis) -> LeaseStatus {
        let mut judge = LeaseJudge::default();
        for (started_at, ended_at, counter) in readings {
            judge.read(*started_at, *ended_at, None, reading(*counter).filter(|_| *counter > 0));
        }
        sighting(&judge, now).lease
    }

    #[test]
    fn lease_expires_when_unchanged_for_duration_plus_drift_margin() {
        assert_eq!(check(&[(0, 50, 1)], 50), LeaseStatus::Stale);
        assert_eq!(check(&[(0, 50, 1), (10_249, 11_000, 1)], 11_000), LeaseStatus::Stale);
        assert_eq!(check(&[(0, 50, 1), (10_250, 10_251, 1)], 10_251), LeaseStatus::Ended);
        assert_eq!(
            check(&[(0, 50, 1), (99, 99, 0), (10_250, 10_251, 1)], 10_251),
            LeaseStatus::Stale
        );
    }

    #[test]
    fn lease_counts_as_renewed_only_after_recent_change() {
        let renewed = LeaseStatus::Renewed(HostConnectivity::Isolated);
        assert_eq!(check(&[(0, 1, 1), (250, 251, 2)], 251), renewed);
        assert_eq!(
            check(&[(0, 1, 1), (250, 251, 2), (3_250, 3_251, 2)], 3_251),
            LeaseStatus::Stale
        );
        assert_eq!(check(&[(0, 1, 1), (9_000, 9_001, 2)], 9_001), LeaseStatus::Stale);
    }

    #[test]
    fn hung_datastore_reads_never_prove_lease_expiry() {
        assert_eq!(check(&[(0, 1, 1)], 60_000), LeaseStatus::Missing);
        assert_eq!(check(&[(0, 1, 1), (11_000, 11_001, 1)], 60_000), LeaseStatus::Missing);
        let recovered = [(0, 1, 1), (250, 60_000, 1), (60_001, 60_002, 1)];
        assert_eq!(check(&recovered, 60_002), LeaseStatus::Stale);
    }

    #[test]
    fn fence_is_reported_after_one_reading_and_needs_matching_acknowledgement() {
        let mut judge = LeaseJudge::default();
        judge.read(0, 1, None, reading(1));
        judge.read(11_000, 11_001, Some(FENCE), reading(1));
        let seen = sighting(&judge, 11_001);
        assert_eq!((seen.lease, seen.fence, seen.obeyed), (LeaseStatus::Ended, Some(FENCE), false));
        for (count, obeyed) in [(2, false), (1, true)] {
            let acknowledged = vec![FenceNumber { count, ..FENCE }];
            let reading =
                reading(2).map(|reading| LeaseReading { obeyed: acknowledged, ..reading });
            judge.read(12_000, 12_001, Some(FENCE), reading);
            assert_eq!(sighting(&judge, 12_001).obeyed, obeyed);
        }
    }
}
