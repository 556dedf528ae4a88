//! Keeps a scheduler able to sign: fetches the CA's key from the others, and completes its own certificate with it.

use super::renewal;
use anyhow::{Context, Result};
use berth_cli_base::config::SchedulerConfig;
use berth_client::Client;
use berth_scheduler::Scheduler;
use berth_wire::pki::{self, Authority};
use berth_wire::tls::{Tls, TlsError, read_peer};
use rustls::CertificateError::{ExpiredContext, NotValidYetContext};
use std::time::Duration;

const PERIOD: Duration = Duration::from_millis(500);
const RETRY: Duration = Duration::from_secs(5);

/// Loads the scheduler's certificate, and first renews it if it has expired.
pub fn load_certificate(config: &SchedulerConfig) -> Result<Tls> {
    let (files, directory) = (config.tls.files(), config.authority_path());
    let loaded = Tls::load(&files);
    let is_out_of_date = matches!(
        &loaded,
        Err(TlsError::Untrusted {
            source: rustls::Error::InvalidCertificate(
                ExpiredContext { .. } | NotValidYetContext { .. }
            ),
            ..
        })
    );
    // A time before the first issue shows that the clock is wrong, and not the certificate.
    if is_out_of_date
        && Authority::exists(&directory)
        && read_peer(&files.certificate)?.issued_at_ms < berth_cli_base::clock::wall().0
    {
        tracing::warn!("the certificate is not valid now; renewing it");
        let authority = Authority::load_current(&directory, &std::fs::read_to_string(&files.ca)?)?;
        return authority.renew_file(&files).context("cannot renew the certificate");
    }
    loaded.context("cannot load the certificate")
}

/// Never returns.
pub async fn maintain(config: SchedulerConfig, tls: Tls, scheduler: Scheduler) {
    let mut logged = None;
    loop {
        let error = step(&config, &tls, &scheduler).await.err().map(|it| format!("{it:#}"));
        if error.is_some() && error != logged {
            tracing::warn!(error, "this scheduler cannot sign certificates; retrying");
        }
        tokio::time::sleep(if error.is_some() { RETRY } else { PERIOD }).await;
        logged = error;
    }
}

async fn step(config: &SchedulerConfig, tls: &Tls, scheduler: &Scheduler) -> Result<()> {
    let (signing, directory) =
        (scheduler.watch().borrow().signing().cloned(), config.authority_path());
    if !Authority::exists(&directory) {
        let is_wanted = signing.as_ref().is_some_and(|it| it.shares_key);
        if !is_wanted || !scheduler.members().borrow().voters.contains(&config.replica) {
            return Ok(());
        }
        let client = Client::new(&renewal::schedulers_of_scheduler(config, scheduler), Some(tls))?;
        let requests = client
            .each()
            .map(|(_, it)| Box::pin(async move { it.authority_key().await?.context("no key") }));
        let (key, _) = futures_util::future::select_ok(requests)
            .await
            .ok()
            .context("no other scheduler has passed on the CA's key")?;
        Authority::import(&directory, tls.authorities_pem(), &key)?;
        tracing::info!(directory = %directory.display(), "received the CA's key");
    }
    let listeners = [config.api.listen, config.docker.listen].map(|it| it.ip());
    let addresses = listeners
        .iter()
        .filter(|it| !it.is_unspecified() && !it.is_loopback())
        .map(ToString::to_string);
    let configured = config.join.iter().flat_map(|it| it.names.clone());
    let wanted = addresses.chain(configured).chain(signing.and_then(|it| it.dns_name));
    let present = pki::names_in(&tls.certificate());
    let canonical =
        |name: String| name.parse::<std::net::IpAddr>().map_or(name, |it| it.to_string());
    let missing = Vec::from_iter(wanted.map(canonical).filter(|it| !present.contains(it)));
    if !missing.is_empty() {
        renewal::renew_here(tls, &config.tls.files(), &directory, &missing)?;
        tracing::info!(names = ?missing, "added names to the certificate");
    }
    Ok(())
}
