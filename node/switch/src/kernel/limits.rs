//! Rate limits for the tap traffic that no kernel rule sees: tagged frames and frames that bypass
//! the bridge. Excess frames are dropped, as in the kernel.

use crate::fabric::rate::NicRateLimiter;
use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// The direction of traffic, from the guest's point of view.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TrafficDirection {
    Others,
    Guest,
}

pub struct TapRateLimits {
    began: Instant,
    /// Limiters by NIC socket id, slot and direction.
    held: Mutex<BTreeMap<(String, u8, TrafficDirection), TapRateLimit>>,
}

struct TapRateLimit {
    /// The rate limit in bytes per second.
    bytes: u64,
    bucket: NicRateLimiter,
    /// The earliest time at which the next frame may pass.
    open: Duration,
}

impl TapRateLimits {
    pub fn new() -> TapRateLimits {
        TapRateLimits { began: Instant::now(), held: Mutex::default() }
    }

    /// Whether a frame of `length` bytes is within the limit of `bytes` per second. A limit of 0
    /// means unlimited.
    pub fn passes(
        &self,
        word: &str,
        slot: u8,
        toward: TrafficDirection,
        bytes: u64,
        length: usize,
    ) -> bool {
        if bytes == 0 {
            return true;
        }
        let now = self.began.elapsed();
        let new = || TapRateLimit { bytes, bucket: NicRateLimiter::new(bytes), open: now };
        let mut held = self.held.lock().unwrap_or_else(PoisonError::into_inner);
        let limit = held.entry((word.to_owned(), slot, toward)).or_insert_with(new);
        if limit.bytes != bytes {
            *limit = new();
        }
        let passes = limit.open <= now;
        if passes {
            limit.open = now + limit.bucket.pause(length, now);
        }
        passes
    }

    /// Drops the limiters of removed VMs.
    pub fn keep(&self, is_there: impl Fn(&str) -> bool) {
        let mut held = self.held.lock().unwrap_or_else(PoisonError::into_inner);
        held.retain(|(word, ..), _| is_there(word));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_nic_gets_through_what_it_may_and_no_more() {
        tokio::time::pause();
        let limits = TapRateLimits::new();
        let mut passed = 0;
        for _ in 0..10_000 {
            passed += u32::from(limits.passes("a", 1, TrafficDirection::Others, 1_000_000, 1000));
            assert!(limits.passes("a", 2, TrafficDirection::Others, 0, 1000));
            tokio::time::advance(Duration::from_micros(100)).await;
        }
        // The loop offered ten times the limit over one second.
        assert!((950..=1050).contains(&passed), "{passed}");
        assert!(limits.passes("b", 1, TrafficDirection::Others, 1_000_000, 1000));
        assert!(limits.passes("a", 1, TrafficDirection::Guest, 1_000_000, 1000));
    }
}
