//! Limits the rate of a transfer.

use std::time::Duration;
use tokio::time::Instant;

/// A transfer that stalls may catch up by this much time's worth of bytes.
const BURST: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub struct Pacer {
    bytes_per_second: Option<u64>,
    due: Instant,
}

impl Pacer {
    /// `None` means no limit.
    pub fn new(bytes_per_second: Option<u64>) -> Pacer {
        Pacer { bytes_per_second, due: Instant::now() }
    }

    /// Waits until the limit allows the `bytes` that were just transferred.
    pub async fn pace(&mut self, bytes: u64) {
        let Some(rate) = self.bytes_per_second else { return };
        let cost = Duration::from_micros(bytes.saturating_mul(1_000_000) / rate.max(1));
        let now = Instant::now();
        self.due = (self.due + cost).max(now.checked_sub(BURST).unwrap_or(now));
        tokio::time::sleep_until(self.due).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn transfer_keeps_its_rate_and_saves_little_during_a_stall() {
        for (rate, seconds) in [(Some(1000), 10), (None, 0)] {
            let mut pacer = Pacer::new(rate);
            tokio::time::sleep(Duration::from_secs(60)).await;
            let start = Instant::now();
            for _ in 0..103 {
                pacer.pace(100).await;
            }
            assert_eq!(start.elapsed().as_secs(), seconds);
        }
    }
}
