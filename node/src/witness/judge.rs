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
    /// A counter that changes with each renewal.
    pub counter: u64,
    pub lease_ms: Millis,
    pub standing: HostConnectivity,
    pub obeyed: Vec<FenceNumber>,
}

/// The evaluation state of one lease.
#[derive(Clone, Debug, Default)]
pub struct LeaseJudge {
    last: Option<LastReading>,
}

#[derive(Clone, Debug)]
struct LastReading {
    began: Millis,
    fence: Option<FenceNumber>,
    lease: Option<SeenCounter>,
}

#[derive(Clone, Debug)]
struct SeenCounter {
    reading: LeaseReading,
    /// The counter was written before this time.
    since: Millis,
    /// The counter was written after this time. Known only if a different counter was seen before.
    changed: Option<Millis>,
}

impl LeaseJudge {
    /// Records a reading that lasted from `started_at` to `ended_at`. `fence` was on the datastore
    /// before the reading. `reading` is `None` if the lease was missing or unreadable.
    pub fn read(
        &mut self,
        began: Millis,
        ended: Millis,
        fence: Option<FenceNumber>,
        reading: Option<LeaseReading>,
    ) {
        // Whatever stalled this reading may also have stalled the keeper, so restart the lease
        // period.
        let hung = ended.saturating_sub(began) > FRESH;
        let before = self.last.take().filter(|_| !hung);
        let before = before.and_then(|last| Some((last.began, last.lease?)));
        let lease = reading.map(|reading| match before {
            Some((_, seen)) if seen.reading == reading => seen,
            Some((at, _)) => SeenCounter { reading, since: ended, changed: Some(at) },
            None => SeenCounter { reading, since: ended, changed: None },
        });
        self.last = Some(LastReading { began, fence, lease });
    }

    /// Returns the observation to report at `now`, or `None` before the first reading.
    pub fn sighting(
        &self,
        host: HostId,
        datastore: DatastoreId,
        now: Millis,
    ) -> Option<LeaseObservation> {
        let LastReading { began, fence, lease } = self.last.as_ref()?;
        let is_fresh = |then: Millis| now.saturating_sub(then) <= FRESH;
        let seen = lease.as_ref().filter(|_| is_fresh(*began));
        let lease = seen.map_or(LeaseStatus::Missing, |seen| {
            let lease_ms = seen.reading.lease_ms;
            let lasts = lease_ms.saturating_mul(100 + RATE_BOUND_PERCENT).div_ceil(100);
            if began.saturating_sub(seen.since) >= lasts.max(lease_ms) {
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
        for (began, ended, counter) in readings {
            judge.read(*began, *ended, None, reading(*counter).filter(|_| *counter > 0));
        }
        sighting(&judge, now).lease
    }

    #[test]
    fn a_lease_has_ended_when_it_was_the_same_for_as_long_as_it_lasts_and_a_little_more() {
        assert_eq!(check(&[(0, 50, 1)], 50), LeaseStatus::Stale);
        assert_eq!(check(&[(0, 50, 1), (10_249, 11_000, 1)], 11_000), LeaseStatus::Stale);
        assert_eq!(check(&[(0, 50, 1), (10_250, 10_251, 1)], 10_251), LeaseStatus::Ended);
        assert_eq!(
            check(&[(0, 50, 1), (99, 99, 0), (10_250, 10_251, 1)], 10_251),
            LeaseStatus::Stale
        );
    }

    #[test]
    fn a_lease_is_renewed_only_while_its_change_is_recent() {
        let renewed = LeaseStatus::Renewed(HostConnectivity::Isolated);
        assert_eq!(check(&[(0, 1, 1), (250, 251, 2)], 251), renewed);
        assert_eq!(
            check(&[(0, 1, 1), (250, 251, 2), (3_250, 3_251, 2)], 3_251),
            LeaseStatus::Stale
        );
        assert_eq!(check(&[(0, 1, 1), (9_000, 9_001, 2)], 9_001), LeaseStatus::Stale);
    }

    #[test]
    fn a_witness_whose_readings_hang_never_says_ended() {
        assert_eq!(check(&[(0, 1, 1)], 60_000), LeaseStatus::Missing);
        assert_eq!(check(&[(0, 1, 1), (11_000, 11_001, 1)], 60_000), LeaseStatus::Missing);
        let back = [(0, 1, 1), (250, 60_000, 1), (60_001, 60_002, 1)];
        assert_eq!(check(&back, 60_002), LeaseStatus::Stale);
    }

    #[test]
    fn the_fence_of_a_dead_host_takes_one_reading_and_only_its_own_obedience_counts() {
        let mut judge = LeaseJudge::default();
        judge.read(0, 1, None, reading(1));
        judge.read(11_000, 11_001, Some(FENCE), reading(1));
        let seen = sighting(&judge, 11_001);
        assert_eq!((seen.lease, seen.fence, seen.obeyed), (LeaseStatus::Ended, Some(FENCE), false));
        for (count, obeyed) in [(2, false), (1, true)] {
            let told = vec![FenceNumber { count, ..FENCE }];
            let reading = reading(2).map(|reading| LeaseReading { obeyed: told, ..reading });
            judge.read(12_000, 12_001, Some(FENCE), reading);
            assert_eq!(sighting(&judge, 12_001).obeyed, obeyed);
        }
    }
}
