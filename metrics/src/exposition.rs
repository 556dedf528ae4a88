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
