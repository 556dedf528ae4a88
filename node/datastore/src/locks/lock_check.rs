//! Determines whether a datastore's file locks work across hosts, and how long it retains the lock
//! of a lost host. The input is one sample per second of another host's lease and lock. Performs no
//! I/O.
//!
//! Guarantees:
//! - Locks are declared broken only if the other host's lock repeatedly appears free while the same
//!   keeper process keeps renewing the lease.
//! - The retention time is measured only for a host that was seen alive and holding its lock, then
//!   did not renew for a full lease period, and was being sampled when its lock was released. A sample
//!   may block until then, as on CephFS.

use crate::lease::FRESH;
use berth_node_base::clock::Millis;

/// Number of consecutive lease renewals by a host whose lock appears free, after which the
/// datastore's file locks are declared broken.
const UNLOCKED_MAX: u32 = 3;
/// Largest lease counter increase that one keeper process can plausibly cause between samples. A
/// larger jump means that a new keeper process wrote the lease.
pub(super) const RENEWALS_MAX: u64 = 1000;
/// A sample that blocks for longer has met an outage of the datastore, and measures nothing. CephFS
/// evicts a dead client after about a minute.
const BLOCKED_MAX: Millis = 120_000;

/// One observation of another host: a read of its lease, followed by a test of its lock.
#[derive(Clone, Copy, Debug)]
pub(super) struct LockSample {
    pub started: Millis,
    pub ended: Millis,
    pub counter: u64,
    pub lease_ms: Millis,
    pub is_locked: bool,
}

/// The conclusion about a datastore's file locks that is drawn from the samples.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LockVerdict {
    Hold,
    Broken,
    /// The datastore retained a lost host's lock for this long after the host's last renewal.
    Retained {
        seconds: u32,
    },
}

/// The state of the lock and lease sampling for one other host.
#[derive(Clone, Debug, Default)]
pub(super) struct LockCheck {
    last: Option<LockSample>,
    /// Time at which the host's lease was last seen to change.
    renewed: Option<Millis>,
    /// Time at which the last sample ended that was blocked by the datastore.
    unblocked: Millis,
    unlocked: u32,
    /// Time at which the other host's file lock was first seen free, if that was after the host's
    /// last lease renewal.
    freed: Option<Millis>,
}

impl LockCheck {
    pub fn add_sample(&mut self, sample: LockSample) -> Option<LockVerdict> {
        // Discard the previous sample of the other host if it is older than one lease period,
        // because the host may have died and restarted unobserved since then.
        let last =
            self.last.filter(|last| sample.started.saturating_sub(last.ended) <= last.lease_ms);
        let took = sample.ended.saturating_sub(sample.started);
        let last = last.filter(|_| took <= BLOCKED_MAX);
        let renewals = last.map(|last| sample.counter.wrapping_sub(last.counter));
        let Some(last) = last.filter(|_| renewals <= Some(RENEWALS_MAX)) else {
            *self = LockCheck { last: Some(sample), ..LockCheck::default() };
            return None;
        };
        self.last = Some(sample);
        if took > FRESH {
            self.unblocked = sample.ended;
        }
        if renewals != Some(0) {
            (self.renewed, self.freed) = (Some(sample.started), None);
        }
        if last.is_locked && !sample.is_locked {
            self.freed = Some(sample.ended);
        }
        if renewals != Some(0) {
            // Count renewals during which the other host's lock appeared free. Use the previous
            // sample's lock state: the host renewed its lease afterwards, so it was alive and held
            // the lock. By the current sample, the host may have died.
            self.unlocked = if last.is_locked { 0 } else { self.unlocked.saturating_add(1) };
            let broken = (self.unlocked >= UNLOCKED_MAX).then_some(LockVerdict::Broken);
            return broken.or(last.is_locked.then_some(LockVerdict::Hold));
        }
        // A live host could not renew its lease either while the datastore was blocked.
        let is_silent = |since: Millis| sample.started.saturating_sub(since) >= sample.lease_ms;
        let lost = self.renewed.filter(|then| is_silent(self.unblocked.max(*then)))?;
        let seconds = self.freed.take()?.saturating_sub(lost).saturating_add(500) / 1000;
        Some(LockVerdict::Retained { seconds: u32::try_from(seconds).unwrap_or(u32::MAX) })
    }

    /// Returns whether the host has renewed its lease recently.
    pub fn is_alive(&self) -> bool {
        let both = self.last.zip(self.renewed);
        both.is_some_and(|(last, renewed)| last.started.saturating_sub(renewed) <= FRESH)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds one sample per character and second, with a 4 s lease: `r` renewed, `s` not renewed,
    /// `n` renewed by a new keeper, `.` no sample, `-` the next sample is blocked. Upper case means
    /// locked. Returns all verdicts except `Hold`.
    fn check(samples: &str) -> Vec<LockVerdict> {
        let (mut lock_check, mut counter, mut verdicts) = (LockCheck::default(), 0, Vec::new());
        let mut blocked_since = None;
        for (second, symbol) in (0..).zip(samples.chars()).filter(|(_, symbol)| *symbol != '.') {
            let ended = second * 1000;
            if symbol == '-' {
                blocked_since.get_or_insert(ended);
                continue;
            }
            counter += u64::from("Rr".contains(symbol)) + u64::from(symbol == 'n') * 1_000_000;
            let (started, is_locked) =
                (blocked_since.take().unwrap_or(ended), symbol.is_uppercase());
            let sample = LockSample { started, ended, counter, lease_ms: 4000, is_locked };
            verdicts.extend(
                lock_check.add_sample(sample).filter(|verdict| *verdict != LockVerdict::Hold),
            );
        }
        verdicts
    }

    #[test]
    fn lock_retention_is_time_from_last_lease_renewal_to_lock_release() {
        for (samples, seconds) in [("RRrsssss", 0), ("RRRssssss", 1), ("RRRSSSSSSSSsss", 9)] {
            assert_eq!(check(samples), [LockVerdict::Retained { seconds }], "{samples}");
        }
    }

    #[test]
    fn lock_retention_is_not_measured_if_host_returns_or_its_loss_was_unobserved() {
        for samples in ["RRRssRRR", "RRRSSSSSSRR", "SSSSSSssssss", "RRRS.....sssssss", "RRRnnnnn"] {
            assert_eq!(check(samples), [], "{samples}");
        }
    }

    #[test]
    fn lock_retention_includes_the_time_for_which_a_dead_host_blocks_the_probe() {
        assert_eq!(check("RRR---------sssss"), [LockVerdict::Retained { seconds: 10 }]);
        assert_eq!(check("RRR---------rssss"), [LockVerdict::Retained { seconds: 9 }]);
        // In an outage of the datastore, the host is alive.
        assert_eq!(check("RRR---------sssRRR"), []);
        assert_eq!(check(&format!("RRR{}ssssss", "-".repeat(200))), []);
    }

    #[test]
    fn repeated_lease_renewals_without_lock_mean_file_locks_are_broken() {
        assert_eq!(check("RrrRrrR"), []);
        assert_eq!(check("rrsrr"), [LockVerdict::Broken]);
    }
}
