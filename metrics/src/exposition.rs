//! The text that `/metrics` serves.
//!
//! Guarantees: the result is the whole registry in Prometheus text format 0.0.4, or an error.
//!
//! Does not: serve the text. Each process has its own listener.

use prometheus::{Encoder as _, Registry, TextEncoder};

/// The media type of [`text`].
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Encodes all metrics of `registry` in the Prometheus text format.
pub fn text(registry: &Registry) -> Result<String, prometheus::Error> {
    let mut buffer = Vec::with_capacity(64 << 10);
    TextEncoder::new().encode(&registry.gather(), &mut buffer)?;
    Ok(String::from_utf8_lossy(&buffer).into_owned())
}

/// Returns the counters and gauges that have no labels, by name.
pub fn plain_values(registry: &Registry) -> std::collections::BTreeMap<String, f64> {
    let sample = |line: &str| {
        let (name, value) = line.split_once(' ').filter(|(name, _)| !name.contains(['#', '{']))?;
        Some((name.to_owned(), value.parse().ok()?))
    };
    text(registry).unwrap_or_default().lines().filter_map(sample).collect()
}
