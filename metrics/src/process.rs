//! Metrics of the process itself: its version, and the standard `process_*` series.

use prometheus::process_collector::ProcessCollector;
use prometheus::{IntGaugeVec, Opts, Registry, Result};

/// Creates and registers the metrics. Fails if they are already registered.
pub fn register(registry: &Registry) -> Result<()> {
    let options = Opts::new("berth_build_info", "Always 1. `version` is the version of berth.");
    let build = IntGaugeVec::new(options, &["version"])?;
    build.with_label_values(&[env!("CARGO_PKG_VERSION")]).set(1);
    crate::register(registry, build)?;
    crate::register(registry, ProcessCollector::for_self())
}
