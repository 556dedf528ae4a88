//! Metrics of migrations and drains: `berth_scheduler_migration*`.
//!
//! Guarantees: only the Raft leader increments the counters, so a sum over all replicas counts each
//! migration once.

use prometheus::{
    Histogram, HistogramOpts, IntCounter, IntCounterVec, IntGauge, Opts, Registry, Result,
};

/// A scheduler's migration metrics. Cheap to clone.
#[derive(Clone, Debug)]
pub struct MigrationMetrics {
    proposals: IntCounterVec,
    balancing_moves: IntCounterVec,
    copied_bytes: IntCounter,
    ended: IntCounterVec,
    open: IntGauge,
    drains: IntGauge,
    seconds: Histogram,
    downtime_seconds: Histogram,
    sent_bytes: IntCounter,
    /// Usage reports from hosts that were dropped because the queue was full.
    pub usage_dropped: IntCounter,
}

impl MigrationMetrics {
    pub(super) fn register(registry: &Registry) -> Result<Self> {
        let histogram = |name: &str, help: &str, buckets: &[f64]| {
            Histogram::with_opts(HistogramOpts::new(name, help).buckets(buckets.to_vec()))
        };
        let metrics = Self {
            proposals: IntCounterVec::new(
                Opts::new(
                    "berth_scheduler_migration_proposals_total",
                    "Migrations that the leader proposed automatically. `cause` is the reason, \
                     such as `drain` or `balance`. `outcome` is `taken` (accepted) or `refused`.",
                ),
                &["cause", "outcome"],
            )?,
            balancing_moves: IntCounterVec::new(
                Opts::new(
                    "berth_scheduler_balancing_moves_total",
                    "Moves that automatic balancing or the repair of a rule started. `scope` is `hosts` \
                     (within a cluster), `clusters` or `datastores`.",
                ),
                &["scope"],
            )?,
            copied_bytes: IntCounter::new(
                "berth_scheduler_cold_migration_copied_bytes_total",
                "Bytes of disks that successful cold migrations copied, including the disks of stopped \
                 container VMs.",
            )?,
            ended: IntCounterVec::new(
                Opts::new(
                    "berth_scheduler_migrations_total",
                    "Finished migrations. `manner` is \
                     `live` or `cold`. `cause` is `operator`, `drain`, `balance`, `rule`, \
                     `move-back` or `found` (discovered after a restore). `outcome` is `moved`, \
                     `failed` or `cancelled`.",
                ),
                &["manner", "cause", "outcome"],
            )?,
            open: IntGauge::new("berth_scheduler_migrations_open", "Migrations in progress.")?,
            drains: IntGauge::new(
                "berth_scheduler_hosts_drained",
                "Hosts that are being drained or shut down, including those that are already \
                 empty.",
            )?,
            seconds: histogram(
                "berth_scheduler_migration_seconds",
                "Duration in seconds of successful live migrations.",
                &[0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 120.0, 300.0, 900.0],
            )?,
            downtime_seconds: histogram(
                "berth_scheduler_migration_downtime_seconds",
                "Guest downtime in seconds during successful live migrations.",
                &[0.005, 0.01, 0.025, 0.05, 0.1, 0.2, 0.3, 0.5, 1.0, 2.5, 5.0],
            )?,
            sent_bytes: IntCounter::new(
                "berth_scheduler_migration_sent_bytes_total",
                "Bytes sent between hosts by successful live migrations.",
            )?,
            usage_dropped: IntCounter::new(
                "berth_scheduler_usage_dropped_total",
                "Usage reports from hosts that were dropped because the queue was full.",
            )?,
        };
        for counters in [&metrics.proposals, &metrics.balancing_moves, &metrics.ended] {
            crate::register(registry, counters.clone())?;
        }
        for gauge in [&metrics.open, &metrics.drains] {
            crate::register(registry, gauge.clone())?;
        }
        for histogram in [&metrics.seconds, &metrics.downtime_seconds] {
            crate::register(registry, histogram.clone())?;
        }
        for counter in [&metrics.copied_bytes, &metrics.sent_bytes, &metrics.usage_dropped] {
            crate::register(registry, counter.clone())?;
        }
        // Create these series at 0, so that dashboards have data before the first migration.
        for outcome in ["moved", "failed", "cancelled"] {
            metrics.ended.with_label_values(&["live", "operator", outcome]);
        }
        for scope in ["hosts", "clusters", "datastores"] {
            metrics.balancing_moves.with_label_values(&[scope]);
        }
        Ok(metrics)
    }

    pub fn proposed(&self, cause: &str, is_accepted: bool) {
        self.proposals
            .with_label_values(&[cause, if is_accepted { "taken" } else { "refused" }])
            .inc();
    }

    pub fn balanced(&self, scope: &str) {
        self.balancing_moves.with_label_values(&[scope]).inc();
    }

    pub fn copied(&self, bytes: u64) {
        self.copied_bytes.inc_by(bytes);
    }

    pub fn ended(&self, mode: &str, cause: &str, outcome: &str) {
        self.ended.with_label_values(&[mode, cause, outcome]).inc();
    }

    /// Records the duration, downtime and bytes sent of a successful live migration.
    pub fn took(&self, total_ms: u64, downtime_ms: u64, sent_bytes: u64) {
        self.seconds.observe(total_ms as f64 / 1000.0);
        self.downtime_seconds.observe(downtime_ms as f64 / 1000.0);
        self.sent_bytes.inc_by(sent_bytes);
    }

    pub fn show(&self, open: usize, drains: usize) {
        self.open.set(i64::try_from(open).unwrap_or(i64::MAX));
        self.drains.set(i64::try_from(drains).unwrap_or(i64::MAX));
    }
}
