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
    FromGuest,
    ToGuest,
}

pub struct TapRateLimits {
    started_at: Instant,
    /// Limiters by NIC socket id, slot and direction.
    limiters: Mutex<BTreeMap<(String, u8, TrafficDirection), TapRateLimit>>,
}

struct TapRateLimit {
    /// The rate limit in bytes per second.
    bytes: u64,
    bucket: NicRateLimiter,
    /// The earliest time at which the next frame may pass.
    next_allowed_at: Duration,
}

impl TapRateLimits {
    pub fn new() -> TapRateLimits {
        TapRateLimits { started_at: Instant::now(), limiters: Mutex::default() }
    }

    /// Whether a frame of `length` bytes is within the limit of `bytes` per second. A limit of 0
    /// means unlimited.
    pub fn passes(
        &self,
        socket_id: &str,
        slot: u8,
        direction: TrafficDirection,
        bytes: u64,
        length: usize,
    ) -> bool {
        if bytes == 0 {
            return true;
        }
        let now = self.started_at.elapsed();
        let new =
            || TapRateLimit { bytes, bucket: NicRateLimiter::new(bytes), next_allowed_at: now };
        let mut limiters = self.limiters.lock().unwrap_or_else(PoisonError::into_inner);
        let limit = limiters.entry((socket_id.to_owned(), slot, direction)).or_insert_with(new);
        if limit.bytes != bytes {
            *limit = new();
        }
        let passes = limit.next_allowed_at <= now;
        if passes {
            limit.next_allowed_at = now + limit.bucket.pause(length, now);
        }
        passes
    }

    /// Drops the limiters of removed VMs.
    pub fn retain(&self, exists: impl Fn(&str) -> bool) {
        let mut limiters = self.limiters.lock().unwrap_or_else(PoisonError::into_inner);
        limiters.retain(|(socket_id, ..), _| exists(socket_id));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn excess_frames_are_dropped_per_nic_and_direction() {
        tokio::time::pause();
        let limits = TapRateLimits::new();
        let mut passed = 0;
        for _ in 0..10_000 {
            passed +=
                u32::from(limits.passes("a", 1, TrafficDirection::FromGuest, 1_000_000, 1000));
            assert!(limits.passes("a", 2, TrafficDirection::FromGuest, 0, 1000));
            tokio::time::advance(Duration::from_micros(100)).await;
        }
        // The loop sent 10,000 frames in one second, of which the rate limit allows about 1000.
        assert!((950..=1050).contains(&passed), "{passed}");
        assert!(limits.passes("b", 1, TrafficDirection::FromGuest, 1_000_000, 1000));
        assert!(limits.passes("a", 1, TrafficDirection::ToGuest, 1_000_000, 1000));
    }
}
