//! Protects the log's disk from filling up, which would stop the replica.
//!
//! Guarantees: below the low-water mark, the replica rejects commands that can wait. Reads, commands
//! that free space, and commands that keep the cell alive continue. The restriction ends
//! automatically slightly above the mark, to avoid flapping. Both transitions are logged.

use crate::options::SpaceOptions;
use berth_metrics::disk::DiskMetrics;
use berth_raft::ReplicaHandle;
use std::path::PathBuf;
use std::time::Duration;

/// Interval between checks of the free space on the Raft log's disk. In this time a replica writes
/// far less than any sensible low-water mark, so the disk cannot fill up unnoticed.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Monitors the free disk space until the task is aborted.
pub(super) async fn run(
    options: SpaceOptions,
    directory: PathBuf,
    replica: ReplicaHandle,
    metrics: DiskMetrics,
) {
    let SpaceOptions { low_water, probe } = options;
    let mut low = false;
    let mut interval = tokio::time::interval(CHECK_INTERVAL);
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        interval.tick().await;
        let path = directory.clone();
        // Read the free disk space on a blocking thread, so that a hung disk stalls only this task.
        let free = match tokio::task::spawn_blocking(move || probe(&path)).await {
            Ok(Ok(free)) => free,
            Ok(Err(error)) => {
                tracing::warn!(
                    %error, directory = %directory.display(),
                    "cannot read the free disk space"
                );
                continue;
            }
            Err(_) => return,
        };
        metrics.free_bytes.set(i64::try_from(free).unwrap_or(i64::MAX));
        let is_low = is_low(low, free, low_water);
        if is_low != low {
            low = is_low;
            replica.set_low_space(low);
            metrics.low.set(i64::from(low));
            let directory = directory.display();
            if low {
                tracing::error!(
                    %directory, free, low_water,
                    "disk space is low: client requests that do not free space are rejected"
                );
            } else {
                tracing::info!(
                    %directory, free,
                    "disk space has recovered: client requests are accepted again"
                );
            }
        }
    }
}

/// Returns whether disk space is low. Once low, it stays low until the free space is an eighth
/// above the low-water mark.
fn is_low(was_low: bool, free: u64, low_water: u64) -> bool {
    free < if was_low { low_water.saturating_add(low_water / 8) } else { low_water }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn low_space_state_has_hysteresis() {
        assert!(!is_low(false, 800, 800));
        assert!(is_low(false, 799, 800));
        assert!(is_low(true, 899, 800));
        assert!(!is_low(true, 900, 800));
        assert!(!is_low(false, 0, 0) && !is_low(true, 0, 0));
    }
}
