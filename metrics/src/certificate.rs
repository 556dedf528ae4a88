//! When the certificate of a process expires: `berth_certificate_*`, of schedulers and nodes alike.

use prometheus::{PullingGauge, Registry, Result};

/// Makes the metric and registers it; fails when the registry has it already.
pub fn register(registry: &Registry, expires_at_ms: u64) -> Result<()> {
    register_with(registry, move || expires_at_ms)
}

/// The same for a certificate that may be renewed: `expires_at_ms` is asked at each scrape.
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
    fn the_end_of_a_certificate_is_told_in_seconds() {
        let registry = Registry::new();
        register(&registry, 1_797_543_227_000).unwrap();
        let text = crate::exposition::text(&registry).unwrap();
        let line = "\nberth_certificate_expires_timestamp_seconds 1797543227\n";
        assert!(text.contains(line), "{text}");
    }
}
