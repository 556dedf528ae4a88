//! Metrics of migrations and drains: `berth_scheduler_migration*`.
//!
//! Promises: only the replica that leads counts, so sums over replicas count each migration once.

use prometheus::{
    Histogram, HistogramOpts, IntCounter, IntCounterVec, IntGauge, Opts, Registry, Result,
};

/// Cheap to clone.
#[derive(Clone, Debug)]
pub struct MigrationMetrics {
    proposals: IntCounterVec,
    ended: IntCounterVec,
    open: IntGauge,
    drains: IntGauge,
    seconds: Histogram,
    downtime_seconds: Histogram,
    sent_bytes: IntCounter,
    /// Measurements of hosts that found no room.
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
                    "Moves that the leader proposed by itself, and whether they were taken.",
                ),
                &["cause", "outcome"],
            )?,
            ended: IntCounterVec::new(
                Opts::new("berth_scheduler_migrations_total", "Migrations that have ended."),
                &["manner", "cause", "outcome"],
            )?,
            open: IntGauge::new("berth_scheduler_migrations_open", "Migrations under way.")?,
            drains: IntGauge::new(
                "berth_scheduler_hosts_drained",
                "Hosts that are drained or shut down, empty or not yet.",
            )?,
            seconds: histogram(
                "berth_scheduler_migration_seconds",
                "How long live migrations took that moved their container VM.",
                &[0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 120.0, 300.0, 900.0],
            )?,
            downtime_seconds: histogram(
                "berth_scheduler_migration_downtime_seconds",
                "How long their guests stood still.",
                &[0.005, 0.01, 0.025, 0.05, 0.1, 0.2, 0.3, 0.5, 1.0, 2.5, 5.0],
            )?,
            sent_bytes: IntCounter::new(
                "berth_scheduler_migration_sent_bytes_total",
                "What they sent from host to host.",
            )?,
            usage_dropped: IntCounter::new(
                "berth_scheduler_usage_dropped_total",
                "Measurements of hosts that were dropped because too many waited.",
            )?,
        };
        for counters in [&metrics.proposals, &metrics.ended] {
            registry.register(Box::new(counters.clone()))?;
        }
        for gauge in [&metrics.open, &metrics.drains] {
            registry.register(Box::new(gauge.clone()))?;
        }
        for histogram in [&metrics.seconds, &metrics.downtime_seconds] {
            registry.register(Box::new(histogram.clone()))?;
        }
        for counter in [&metrics.sent_bytes, &metrics.usage_dropped] {
            registry.register(Box::new(counter.clone()))?;
        }
        // So that a dashboard has its series before the first one.
        for outcome in ["moved", "failed", "cancelled"] {
            metrics.ended.with_label_values(&["live", "operator", outcome]);
        }
        Ok(metrics)
    }

    pub fn proposed(&self, cause: &str, taken: bool) {
        self.proposals.with_label_values(&[cause, if taken { "taken" } else { "refused" }]).inc();
    }

    pub fn ended(&self, manner: &str, cause: &str, outcome: &str) {
        self.ended.with_label_values(&[manner, cause, outcome]).inc();
    }

    /// Of a live one that moved.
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
