//! Keeps a scheduler's public certificate equal to its files.
//!
//! Unusable files do not stop the scheduler, because the cell needs none of them. `berth status` reports them.

use berth_cli_base::{clock, files};
use berth_wire::tls::Tls;
use std::path::{Path, PathBuf};
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(5);

/// Loads the files now, and then periodically. `copy` keeps the last usable ones for the next start.
pub fn follow(tls: &Tls, certificate: &Path, key: &Path, copy: PathBuf) {
    let is_loaded = tls.load_public_certificate(certificate, key).is_ok();
    if is_loaded && tls.public_certificate_problem(clock::wall().0).is_none() {
        keep(certificate, key, &copy);
    } else if tls.load_public_certificate(&copy, &copy).is_ok() {
        tracing::warn!(file = %copy.display(), "loaded the copy of the last public certificate");
    }
    let (tls, certificate, key) = (tls.clone(), certificate.to_owned(), key.to_owned());
    let load = move |last_error: Option<String>| {
        let loaded = tls.load_public_certificate(&certificate, &key).map_err(|it| it.to_string());
        match &loaded {
            Ok(true) => {
                tracing::info!(file = %certificate.display(), "loaded the public certificate");
                keep(&certificate, &key, &copy);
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

fn keep(certificate: &Path, key: &Path, copy: &Path) {
    let write = || {
        files::write_private(copy, &[std::fs::read(certificate)?, std::fs::read(key)?].join(&b'\n'))
    };
    if let Err(error) = write() {
        tracing::warn!(%error, file = %copy.display(), "cannot keep a copy of the public certificate");
    }
}
