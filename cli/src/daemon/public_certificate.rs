//! Keeps a scheduler's public certificate equal to its files.
//!
//! Unusable files do not stop the scheduler, because the cell needs none of them. `berth status` reports them.

use berth_wire::tls::Tls;
use std::path::Path;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(5);

/// Loads the files now, and then periodically.
pub fn follow(tls: &Tls, certificate: &Path, key: &Path) {
    let (tls, certificate, key) = (tls.clone(), certificate.to_owned(), key.to_owned());
    let load = move |last_error: Option<String>| {
        let loaded = tls.load_public_certificate(&certificate, &key).map_err(|it| it.to_string());
        match &loaded {
            Ok(true) => {
                tracing::info!(file = %certificate.display(), "loaded the public certificate")
            }
            Err(error) if last_error.as_ref() != Some(error) => {
                tracing::error!(
                    error,
                    "cannot load the public certificate; any previous one stays in use"
                );
            }
            Ok(false) | Err(_) => {}
        }
        loaded.err()
    };
    let mut error = load(None);
    actix_rt::spawn(async move {
        loop {
            tokio::time::sleep(INTERVAL).await;
            let load = load.clone();
            error = tokio::task::spawn_blocking(move || load(error)).await.unwrap_or_default();
        }
    });
}
