//! Chooses the clock with which a leader timestamps log entries.
//!
//! Idempotency keys, tokens and reservations expire by these timestamps. A leader whose clock is a
//! day ahead must not expire them all. Replicas therefore exchange their times, and a leader whose
//! clock is far from the majority uses the majority's time.
//!
//! Guarantees: while the clocks of most voters are correct, a timestamp is at most [`NEAR_MS`] ahead
//! of one of them. With too few samples, time advances from the last timestamp by the local
//! monotonic clock.
//!
//! Does not: set a clock. A metric and a log message identify the wrong one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use crate::clock::{Moment, NEAR_MS, choose_time};
use crate::options::ReplicaId;

/// Maximum age of a peer's reported wall-clock time. Older reports are ignored, because the peer's
/// clock may have been set since.
const SAMPLE_TTL: Duration = Duration::from_secs(10);

/// A wall-clock time, and the local monotonic instant at which it was observed.
#[derive(Clone, Copy, Debug)]
struct ClockSample {
    wall_ms: u64,
    at: Instant,
}

impl ClockSample {
    fn extrapolate_to(self, now: Instant) -> u64 {
        let since = now.saturating_duration_since(self.at).as_millis();
        self.wall_ms.saturating_add(u64::try_from(since).unwrap_or(u64::MAX))
    }
}

#[derive(Debug)]
pub(crate) struct Clocks {
    peers: BTreeMap<ReplicaId, ClockSample>,
    /// The newest timestamp in the log, or `None` if the log is empty.
    stamp: Option<ClockSample>,
}

impl Clocks {
    /// `stamped_ms` is the newest timestamp on disk, in milliseconds, or 0 if there is none.
    pub(crate) fn new(stamped_ms: u64, at: Instant) -> Self {
        let stamp = (stamped_ms > 0).then_some(ClockSample { wall_ms: stamped_ms, at });
        Self { peers: BTreeMap::new(), stamp }
    }

    /// Records the wall-clock time that a peer reported.
    pub(crate) fn record_peer_time(&mut self, peer: ReplicaId, wall_ms: u64, at: Instant) {
        self.peers.insert(peer, ClockSample { wall_ms, at });
    }

    /// Records the timestamp of a log entry that any leader appended.
    pub(crate) fn record_log_timestamp(&mut self, wall_ms: u64, at: Instant) {
        self.stamp = Some(ClockSample { wall_ms, at });
    }

    /// Returns the timestamp for a new log entry, in milliseconds since the Unix epoch.
    pub(crate) fn time(&self, own: ReplicaId, now: Moment, voters: &BTreeSet<ReplicaId>) -> u64 {
        self.majority_time(own, now, voters).unwrap_or_else(|| match self.stamp {
            Some(stamp) => choose_time(now.wall_ms, stamp.extrapolate_to(now.at).min(now.wall_ms)),
            None => now.wall_ms,
        })
    }

    /// Returns the time according to a majority of voters, or `None` if too few have a recent
    /// sample.
    pub(crate) fn majority_time(
        &self,
        own: ReplicaId,
        now: Moment,
        voters: &BTreeSet<ReplicaId>,
    ) -> Option<u64> {
        let times = self.readings(own, now, voters)?;
        // With an even number of clock samples, use the earlier of the two middle times. Tokens and
        // reservations expire by this time, and expiring them late is recoverable, while expiring
        // them early is not.
        Some(choose_time(now.wall_ms, times[(times.len() - 1) / 2]))
    }

    /// Returns the time to go back to, if the clocks of most voters are far behind the last timestamp.
    pub(crate) fn corrected_time(
        &self,
        own: ReplicaId,
        now: Moment,
        voters: &BTreeSet<ReplicaId>,
        last_ms: u64,
    ) -> Option<u64> {
        let time = choose_time(now.wall_ms, self.readings(own, now, voters)?[voters.len() / 2]);
        (time.saturating_add(NEAR_MS) < last_ms).then_some(time)
    }

    /// Returns the times of at least a majority of the voters, in ascending order.
    fn readings(
        &self,
        own: ReplicaId,
        now: Moment,
        voters: &BTreeSet<ReplicaId>,
    ) -> Option<Vec<u64>> {
        let others = voters.iter().filter(|id| **id != own);
        let samples = others.filter_map(|id| self.peers.get(id));
        let samples =
            samples.filter(|seen| now.at.saturating_duration_since(seen.at) <= SAMPLE_TTL);
        let mut times: Vec<u64> = samples.map(|seen| seen.extrapolate_to(now.at)).collect();
        times.push(now.wall_ms);
        times.sort_unstable();
        (times.len() > voters.len() / 2).then_some(times)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;
    const NOON: u64 = 1_800_000_000_000;

    /// Returns the time that replica 1 chooses 5 s after its peers reported their clocks, in
    /// seconds since `NOON`.
    fn time(own: u64, others: &[u64], stamp: u64, voters: u64) -> i64 {
        let at = crate::clock::now();
        let mut clocks = Clocks::new(stamp, at);
        for (peer, wall_ms) in (2..).zip(others) {
            clocks.record_peer_time(peer, *wall_ms, at);
        }
        let now = Moment { at: at + Duration::from_secs(5), wall_ms: own };
        let time = clocks.time(1, now, &(1..=voters).collect());
        (time as i64 - NOON as i64) / 1000
    }

    #[test]
    fn local_clock_is_used_only_when_close_to_majority() {
        assert_eq!(time(NOON + 59_000, &[NOON, NOON], NOON, 3), 59);
        assert_eq!(time(NOON + HOUR_MS, &[NOON, NOON], NOON, 3), 5);
        assert_eq!(time(NOON - HOUR_MS, &[NOON, NOON], NOON, 3), 5);
        // A peer's clock is wrong and the local clock is correct.
        assert_eq!(time(NOON, &[NOON + HOUR_MS, NOON], NOON, 3), 0);
        assert_eq!(time(NOON, &[NOON + HOUR_MS], NOON, 3), 0);
        assert_eq!(time(NOON + HOUR_MS, &[NOON], NOON, 3), 5);
    }

    #[test]
    fn agreeing_replica_clocks_override_last_log_timestamp() {
        assert_eq!(time(NOON, &[NOON, NOON], NOON - 9 * HOUR_MS, 3), 0);
        assert_eq!(time(NOON, &[NOON, NOON], NOON + 9 * HOUR_MS, 3), 0);
        assert_eq!(time(NOON, &[], NOON - 9 * HOUR_MS, 1), 0);
    }

    #[test]
    fn time_advances_from_last_log_timestamp_if_too_few_voters_report_clocks() {
        assert_eq!(time(NOON + HOUR_MS, &[], NOON, 3), 5);
        assert_eq!(time(NOON + HOUR_MS, &[NOON + HOUR_MS], NOON, 5), 5);
        assert_eq!(time(NOON + 30_000, &[], NOON, 3), 30);
        assert_eq!(time(NOON, &[], 0, 3), 0);
        // The clock of a replica that is not a voter is ignored, so the only voter keeps its own
        // time.
        assert_eq!(time(NOON + HOUR_MS, &[NOON], NOON, 1), 3600);
        // A peer's clock report that is older than `SAMPLE_TTL` is ignored.
        let at = crate::clock::now();
        let mut clocks = Clocks::new(NOON, at);
        clocks.record_peer_time(2, NOON + HOUR_MS, at);
        let now = Moment { at: at + 2 * SAMPLE_TTL, wall_ms: NOON + HOUR_MS };
        assert_eq!(clocks.majority_time(1, now, &BTreeSet::from([1, 2, 3])), None);
    }

    #[test]
    fn time_goes_back_only_if_most_voters_are_behind() {
        let (at, last_ms) = (crate::clock::now(), 9_000_000);
        let corrected = |voters: u64, times: &[u64]| {
            let mut clocks = Clocks::new(last_ms, at);
            (2..).zip(&times[1..]).for_each(|(peer, ms)| clocks.record_peer_time(peer, *ms, at));
            clocks.corrected_time(
                1,
                Moment { at, wall_ms: times[0] },
                &(1..=voters).collect(),
                last_ms,
            )
        };
        assert_eq!(corrected(1, &[1_000_000]), Some(1_000_000));
        assert_eq!(corrected(1, &[last_ms - NEAR_MS]), None);
        assert_eq!(corrected(3, &[1_000_000]), None);
        assert_eq!(corrected(3, &[1_000_000, last_ms]), None);
        assert_eq!(corrected(3, &[0, 1_000_000]), Some(1_000_000));
        assert_eq!(corrected(3, &[last_ms, 1_000_000, 1_000_000]), Some(1_000_000));
    }
}
