//! Metrics of a scheduler's automatic backups: `berth_backup_*`. They are absent unless backups are
//! configured.
//!
//! Guarantees: the age of the newest backup grows whenever backups are not written, for any reason.
//! One alert on it is enough.

use prometheus::{IntCounter, IntGauge, Registry, Result};

/// Metrics of automatic backups. Cheap to clone.
#[derive(Clone, Debug)]
pub struct BackupMetrics {
    pub written: IntCounter,
    pub failed: IntCounter,
    pub removed: IntCounter,
    /// Size of the newest backup that this replica wrote, in bytes.
    pub bytes: IntGauge,
    /// Age of the newest backup in the directory, from any replica, or -1 if there is no backup.
    pub age_seconds: IntGauge,
    /// Unix time of the newest backup, or 0 if there is no backup.
    pub newest_timestamp_seconds: IntGauge,
    pub interval_seconds: IntGauge,
}

impl BackupMetrics {
    /// Creates and registers the metrics. Fails if they are already registered.
    pub fn register(registry: &Registry) -> Result<Self> {
        let metrics = Self {
            written: IntCounter::new(
                "berth_backup_written_total",
                "Automatic backups of the \
                 cell's state that this replica wrote.",
            )?,
            failed: IntCounter::new(
                "berth_backup_failed_total",
                "Automatic backups that this replica failed to write.",
            )?,
            removed: IntCounter::new(
                "berth_backup_removed_total",
                "Old backups that this replica removed.",
            )?,
            bytes: IntGauge::new(
                "berth_backup_bytes",
                "Size in bytes of the newest backup that \
                 this replica wrote.",
            )?,
            newest_timestamp_seconds: IntGauge::new(
                "berth_backup_newest_timestamp_seconds",
                "Time of the newest backup in the backup directory, in seconds since the Unix \
                 epoch, or 0 if there is none.",
            )?,
            interval_seconds: IntGauge::new(
                "berth_backup_interval_seconds",
                "Configured interval between automatic backups, in seconds.",
            )?,
            age_seconds: IntGauge::new(
                "berth_backup_age_seconds",
                "Age in seconds of the newest backup in the backup directory, from any replica, or \
                 -1 if there is none. Alert when it reaches twice the backup interval.",
            )?,
        };
        for counter in [&metrics.written, &metrics.failed, &metrics.removed] {
            crate::register(registry, counter.clone())?;
        }
        for gauge in [
            &metrics.bytes,
            &metrics.age_seconds,
            &metrics.newest_timestamp_seconds,
            &metrics.interval_seconds,
        ] {
            crate::register(registry, gauge.clone())?;
        }
        metrics.age_seconds.set(-1);
        Ok(metrics)
    }
}
