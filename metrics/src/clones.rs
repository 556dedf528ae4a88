//! Metrics of a node's templates and spare VMs, and of how its VMs are started.
//!
//! Guarantees: the series of every boot method and cold boot reason exist from startup.

use prometheus::{HistogramOpts, HistogramVec, IntCounterVec, IntGauge, Opts, Registry};

/// Values of the `boot` label, which says how a VM was started: `spare` (restored from a memory
/// template in advance), `restored` (restored from a template on demand) or `cold` (booted from
/// scratch).
pub const BOOTS: [&str; 3] = ["spare", "restored", "cold"];
/// Values of the `reason` label: why a VM was cold-booted.
pub const REASONS: [&str; 6] = ["asked", "numa", "large", "off", "no-template", "failed"];
/// Values of the `what` label of `berth_node_made_ahead_seconds`: whether a VM memory template or a
/// spare VM was created ahead of demand.
pub const MADE: [&str; 2] = ["template", "spare"];

#[derive(Clone, Debug)]
pub struct CloneMetrics {
    boots: IntCounterVec,
    cold: IntCounterVec,
    made: HistogramVec,
    ready: IntGauge,
}

/// Creates unregistered metrics, which are never exported.
impl Default for CloneMetrics {
    fn default() -> CloneMetrics {
        CloneMetrics::new().expect("the metric names and labels are valid")
    }
}

impl CloneMetrics {
    /// Creates and registers the metrics. Fails if they are already registered.
    pub fn register(registry: &Registry) -> Result<CloneMetrics, prometheus::Error> {
        let metrics = CloneMetrics::new()?;
        crate::register(registry, metrics.boots.clone())?;
        crate::register(registry, metrics.cold.clone())?;
        crate::register(registry, metrics.made.clone())?;
        crate::register(registry, metrics.ready.clone())?;
        Ok(metrics)
    }

    fn new() -> Result<CloneMetrics, prometheus::Error> {
        let counters = |name: &str, help: &str, label: &str, values: &[&str]| {
            let counters = IntCounterVec::new(Opts::new(name, help), &[label])?;
            values.iter().for_each(|value| counters.with_label_values(&[value]).reset());
            Ok::<_, prometheus::Error>(counters)
        };
        let made = HistogramVec::new(
            HistogramOpts::new(
                "berth_node_made_ahead_seconds",
                "Seconds to create a template, or a spare VM from a template. `what` is `template` \
                 or `spare`.",
            )
            .buckets(vec![0.1, 0.25, 0.5, 0.75, 1.0, 1.5, 2.0, 3.0, 5.0, 10.0, 20.0, 60.0]),
            &["what"],
        )?;
        for what in MADE {
            let _ = made.with_label_values(&[what]);
        }
        Ok(CloneMetrics {
            boots: counters(
                "berth_node_vm_boots_total",
                "VMs started for containers. `boot` is `spare` (taken from the warm pool), \
                 `restored` (restored from a template on demand) or `cold` (booted from scratch).",
                "boot",
                &BOOTS,
            )?,
            cold: counters(
                "berth_node_vm_cold_boots_total",
                "VMs booted from scratch. `reason` is `asked` (the container requested it), `numa` \
                 (bound to several NUMA nodes), `large` (too much memory for a template), `off` \
                 (templates are disabled), `no-template` (none is ready) or `failed` (the start \
                 from a template failed).",
                "reason",
                &REASONS,
            )?,
            made,
            ready: IntGauge::new(
                "berth_node_spare_machines",
                "Spare VMs that are ready in the warm pool.",
            )?,
        })
    }

    /// Counts a VM start. `boot` is one of [`BOOTS`].
    pub fn record_boot(&self, boot: &str) {
        self.boots.with_label_values(&[boot]).inc();
    }

    /// Counts a cold boot. `reason` is one of [`REASONS`].
    pub fn record_cold_boot(&self, reason: &str) {
        self.record_boot("cold");
        self.cold.with_label_values(&[reason]).inc();
    }

    /// Records the time taken to create a template or a spare VM. `what` is one of [`MADE`].
    pub fn made(&self, what: &str, seconds: f64) {
        self.made.with_label_values(&[what]).observe(seconds);
    }

    pub fn ready(&self, count: usize) {
        self.ready.set(i64::try_from(count).unwrap_or(i64::MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vm_boot_metric_series_exist_before_first_use() {
        let registry = Registry::new();
        let metrics = CloneMetrics::register(&registry).unwrap();
        metrics.record_cold_boot("numa");
        let text = crate::exposition::text(&registry).unwrap();
        assert!(text.contains("berth_node_vm_boots_total{boot=\"spare\"} 0"), "{text}");
        assert!(text.contains("berth_node_vm_boots_total{boot=\"cold\"} 1"), "{text}");
        assert!(text.contains("berth_node_vm_cold_boots_total{reason=\"numa\"} 1"), "{text}");
    }
}
