//! Renews the certificate of a node or a scheduler before it expires, without a restart.

use crate::setup::API_PORT;
use anyhow::Result;
use berth_cli_base::clock;
use berth_cli_base::config::{NodeConfig, SchedulerConfig};
use berth_client::view::{CertificateRequest, CertifiedRole};
use berth_client::{CertificateOptions, Client};
use berth_scheduler::Scheduler;
use berth_wire::pki::{self, Authority};
use berth_wire::tls::{Role, Tls, TlsFiles};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// A certificate is renewed when it has fewer than this many days left.
pub const DAYS_BEFORE: u64 = 90;
const PERIOD: Duration = Duration::from_secs(3600);
/// Delay before retrying a failed certificate renewal. Short at first, because the schedulers may
/// still be starting; doubles after each failure, up to `PERIOD`.
const FIRST_RETRY: Duration = Duration::from_secs(5);

pub enum Issuer {
    /// Sign locally with the CA in this directory.
    Local(PathBuf),
    /// Request the certificate from these schedulers. At least one must have the CA key.
    Schedulers(Vec<String>),
}

/// Renews this process's certificate whenever it nears expiry. Never returns. Calls `issuer` before
/// each attempt, to determine where the new certificate is signed.
pub async fn keep_renewed(tls: Tls, files: TlsFiles, issuer: impl AsyncFn() -> Issuer) {
    let mut retry = FIRST_RETRY;
    loop {
        let (days, mut pause) = (days_left(&tls), PERIOD);
        if days < DAYS_BEFORE {
            match renew(&tls, &files, issuer().await).await {
                Ok(()) => {
                    tracing::info!(days = days_left(&tls), "certificate renewed");
                    retry = FIRST_RETRY;
                }
                Err(error) => {
                    let error = format!("{error:#}");
                    tracing::warn!(
                        days,
                        error,
                        "the certificate expires soon and cannot be renewed"
                    );
                    (pause, retry) = (retry, PERIOD.min(retry * 2));
                }
            }
        }
        tokio::time::sleep(pause).await;
    }
}

pub fn days_left(tls: &Tls) -> u64 {
    tls.expires_at_ms().saturating_sub(clock::wall().0) / 86_400_000
}

async fn renew(tls: &Tls, files: &TlsFiles, issuer: Issuer) -> Result<()> {
    match issuer {
        Issuer::Local(directory) => renew_here(tls, files, &directory, &[]),
        Issuer::Schedulers(urls) => renew_at(tls, files, &urls, false).await,
    }
}

pub fn renew_here(
    tls: &Tls,
    files: &TlsFiles,
    authority: &Path,
    more_names: &[String],
) -> Result<()> {
    let certificate = Authority::load_current(authority, tls.authorities_pem())?.renew_with_names(
        &tls.certificate(),
        &pki::request_for(&files.key)?,
        more_names,
    )?;
    Ok(tls.replace_certificate(files, &certificate)?)
}

/// With `has_moved`, the certificate also gets this machine's current address.
pub async fn renew_at(tls: &Tls, files: &TlsFiles, urls: &[String], has_moved: bool) -> Result<()> {
    let (signing_request, mut options) =
        (pki::request_for(&files.key)?, CertificateOptions::default());
    options.moved = has_moved.then_some(true);
    let identity = tls.identity();
    let role =
        if identity.role == Role::Node { CertifiedRole::Node } else { CertifiedRole::Scheduler };
    let request = CertificateRequest { role, id: identity.id.clone(), signing_request };
    let issued = Client::new(urls, Some(tls))?.issue_certificate_with(&request, &options).await?;
    Ok(tls.replace_certificate(files, &issued.certificate)?)
}

/// Returns the `/v1` URLs of the configured schedulers, followed by the other schedulers that the
/// node knows.
pub fn schedulers_of_node(config: &NodeConfig) -> Vec<String> {
    let stored = berth_node::session::SCHEDULERS.load(&config.state_directory).ok().flatten();
    let known = stored.map_or_else(|| config.schedulers.clone(), |stored| stored.addresses);
    let port = config.api.first().and_then(|url| reqwest::Url::parse(url).ok()?.port());
    urls(&config.api, known.values().map(SocketAddr::ip), port.unwrap_or(API_PORT))
}

pub fn issuer_of_scheduler(config: &SchedulerConfig, scheduler: &Scheduler) -> Issuer {
    let own = Some(config.authority_path()).filter(|it| Authority::exists(it));
    own.map_or_else(
        || Issuer::Schedulers(schedulers_of_scheduler(config, scheduler)),
        Issuer::Local,
    )
}

pub fn schedulers_of_scheduler(config: &SchedulerConfig, scheduler: &Scheduler) -> Vec<String> {
    let configured = config.renewal.iter().flat_map(|it| it.api.clone());
    let known =
        Vec::from_iter(configured.chain(scheduler.watch().borrow().api_urls().map(|(_, url)| url)));
    urls(
        &known,
        scheduler.members().borrow().addresses.values().map(SocketAddr::ip),
        config.api.listen.port(),
    )
}

fn urls(configured: &[String], others: impl Iterator<Item = IpAddr>, port: u16) -> Vec<String> {
    let others = others.map(|ip| format!("https://{}", SocketAddr::new(ip, port)));
    configured.iter().cloned().chain(others.filter(|url| !configured.contains(url))).collect()
}
