//! Metrics of the leader's controllers: `berth_controller_*`.

use prometheus::{IntCounterVec, IntGaugeVec, Opts, Registry};

#[derive(Clone, Debug)]
pub struct ControllerMetrics {
    last_success: IntGaugeVec,
    panics: IntCounterVec,
}

impl ControllerMetrics {
    pub(crate) fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        let last_success = Opts::new(
            "berth_controller_last_success_timestamp_seconds",
            "When a controller last completed a pass on this scheduler, in seconds since 1970, or \
             0. The leader's is at most five minutes old.",
        );
        let panics = Opts::new(
            "berth_controller_panics_total",
            "Panics in a controller or its jobs. The work is retried.",
        );
        let metrics = Self {
            last_success: IntGaugeVec::new(last_success, &["controller"])?,
            panics: IntCounterVec::new(panics, &["controller"])?,
        };
        crate::register(registry, metrics.last_success.clone())?;
        crate::register(registry, metrics.panics.clone())?;
        Ok(metrics)
    }

    /// Creates the controller's series, so that its first panic is an increase.
    pub fn add(&self, controller: &str) {
        self.last_success.with_label_values(&[controller]);
        self.panics.with_label_values(&[controller]);
    }

    pub fn succeeded(&self, controller: &str, at_ms: u64) {
        self.last_success.with_label_values(&[controller]).set((at_ms / 1000).cast_signed());
    }

    pub fn panicked(&self, controller: &str) {
        self.panics.with_label_values(&[controller]).inc();
    }
}
