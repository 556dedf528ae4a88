//! The certificate expiry metric of schedulers and nodes: `berth_certificate_*`.

use prometheus::{PullingGauge, Registry, Result};

/// Creates and registers the metric. Fails if it is already registered.
pub fn register(registry: &Registry, expires_at_ms: u64) -> Result<()> {
    register_with(registry, move || expires_at_ms)
}

/// Like [`register`], for a certificate that may be renewed: calls `expires_at_ms` at each scrape.
pub fn register_with(
    registry: &Registry,
    expires_at_ms: impl Fn() -> u64 + Send + Sync + 'static,
) -> Result<()> {
    let expires = PullingGauge::new(
        "berth_certificate_expires_timestamp_seconds",
        "Expiry time of this process's certificate, in seconds since the Unix epoch. Alert 30 days \
         before.",
        Box::new(move || (expires_at_ms() / 1000) as f64),
    )?;
    crate::register(registry, expires)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_expiry_is_exported_in_seconds() {
        let registry = Registry::new();
        register(&registry, 1_797_543_227_000).unwrap();
        let text = crate::exposition::text(&registry).unwrap();
        let line = "\nberth_certificate_expires_timestamp_seconds 1797543227\n";
        assert!(text.contains(line), "{text}");
    }
}
