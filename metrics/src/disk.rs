//! Metrics of the disk that stores a scheduler's Raft log and snapshots: `berth_data_*`.

use prometheus::{IntGauge, Registry, Result};

/// Metrics of a scheduler's data disk. Cheap to clone.
#[derive(Clone, Debug)]
pub struct DiskMetrics {
    pub free_bytes: IntGauge,
    /// 1 while new requests are refused because disk space is low, otherwise 0.
    pub low: IntGauge,
}

impl DiskMetrics {
    /// Creates and registers the metrics. Fails if they are already registered.
    pub fn register(registry: &Registry) -> Result<Self> {
        let metrics = Self {
            free_bytes: IntGauge::new(
                "berth_data_free_bytes",
                "Free bytes on the file system that stores this scheduler's Raft log and \
                 snapshots.",
            )?,
            low: IntGauge::new(
                "berth_data_low",
                "1 while the scheduler refuses new client commands because its data directory is \
                 low on space, otherwise 0. Alert when it is 1.",
            )?,
        };
        for gauge in [&metrics.free_bytes, &metrics.low] {
            crate::register(registry, gauge.clone())?;
        }
        Ok(metrics)
    }
}
