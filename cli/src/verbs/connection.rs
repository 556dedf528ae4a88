//! The flags that select a scheduler, the credentials and the output format.

use super::auth::secret::{self, Secret};
use super::output::Format;
use super::profile::Profile;
use crate::setup::{Layout, root};
use anyhow::{Context, Result, bail};
use berth_cli_base::{clock, progress};
use berth_client::{Client, Security};
use berth_model::self_check::EXPIRY_WARNING_MS;
use berth_wire::tls::{Tls, TlsFiles, Trust};
use std::path::PathBuf;

/// Arguments common to all commands that call `/v1`.
#[derive(Clone, Debug, clap::Args)]
pub struct Connection {
    /// Comma-separated scheduler URLs, tried in order [default: from ~/.config/berth/client.toml,
    /// otherwise http://127.0.0.1:7101].
    #[arg(long, env = "BERTH_API", value_name = "URL", value_delimiter = ',')]
    pub api: Vec<String>,
    /// CA certificate of the cell, for HTTPS.
    #[arg(long, env = "BERTH_CA", value_name = "FILE")]
    pub ca: Option<PathBuf>,
    /// Client certificate, for HTTPS.
    #[arg(long, env = "BERTH_CERTIFICATE", value_name = "FILE")]
    pub certificate: Option<PathBuf>,
    /// Private key of the client certificate.
    #[arg(long, env = "BERTH_KEY", value_name = "FILE")]
    pub key: Option<PathBuf>,
    /// API token. Prefer --token-file: other local users can see this flag in the process list.
    #[arg(long, env = "BERTH_TOKEN", hide_env_values = true, value_name = "TOKEN")]
    pub token: Option<Secret>,
    /// File that contains the API token, used if --token is not set. Only its owner may have access
    /// to it.
    #[arg(long, env = "BERTH_TOKEN_FILE", value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// Output format.
    #[arg(long, short, value_enum, default_value = "table")]
    pub output: Format,
}

impl Connection {
    /// Returns the connection of a command line without flags.
    pub fn from_environment() -> Result<Connection> {
        let command = <Self as clap::Args>::augment_args(clap::Command::new("berth"));
        Ok(clap::FromArgMatches::from_arg_matches(&command.try_get_matches_from(["berth"])?)?)
    }

    pub fn client(&self) -> Result<Client> {
        if !self.api.is_empty()
            && (self.ca.is_some() || !self.api.iter().all(|it| it.starts_with("https:")))
        {
            return self.connect();
        }
        let Some(profile) = Profile::load()? else { return self.without_profile() };
        let flags = self.clone();
        let (certificate, key) = match flags.certificate.is_some() || flags.key.is_some() {
            true => (flags.certificate.clone(), flags.key.clone()),
            false => (profile.certificate, profile.key),
        };
        let ca = flags.ca.clone().or(profile.ca);
        if !flags.api.is_empty() {
            return Connection { ca, certificate, key, ..flags }.connect();
        }
        Ok(Connection { api: profile.api, ca, certificate, key, ..flags }
            .connect()?
            .on_schedulers(Profile::learn))
    }

    fn without_profile(&self) -> Result<Client> {
        if !self.api.is_empty() {
            return self.connect();
        }
        let has_credential = self.certificate.is_some() || self.credential()?.is_some();
        match root::scheduler(&Layout::system()) {
            Ok(own) if !has_credential && root::url(&own).starts_with("https:") => {
                root::client(&own)
            }
            Ok(_) | Err(_) => {
                Connection { api: vec!["http://127.0.0.1:7101".to_owned()], ..self.clone() }
                    .connect()
            }
        }
    }

    /// Returns the token from `--token` or `--token-file`.
    pub fn credential(&self) -> Result<Option<berth_model::Credential>> {
        match (&self.token, &self.token_file) {
            (Some(token), _) => token.credential().context("--token").map(Some),
            (None, file) => file.as_deref().map(secret::read).transpose(),
        }
    }

    fn connect(&self) -> Result<Client> {
        let client = match (&self.ca, &self.certificate, &self.key) {
            (Some(ca), Some(certificate), Some(key)) => {
                let files =
                    TlsFiles { ca: ca.clone(), certificate: certificate.clone(), key: key.clone() };
                let tls = Tls::load(&files).context(
                    "cannot load the certificate (`berth context create` issues a new one)",
                )?;
                let is_lasting =
                    tls.expires_at_ms().saturating_sub(tls.issued_at_ms()) > 2 * EXPIRY_WARNING_MS;
                if let Some(days) = tls.days_to_renew(clock::wall().0).filter(|_| is_lasting) {
                    progress::line(&format!(
                        "warning: your certificate expires in {days} days; see `berth context create`"
                    ));
                }
                Client::with(&self.api, Security::Certificate(&tls))?
            }
            (Some(ca), None, None) => {
                let trust = Trust::load(ca).context("cannot use --ca")?;
                Client::with(&self.api, Security::Authority(&trust))?
            }
            (None, None, None) => Client::with(&self.api, Security::Plain)?,
            (_, _, _) => bail!("--certificate and --key must be used together, and require --ca"),
        };
        let Some(token) = self.credential()? else { return Ok(client) };
        Ok(client.with_token(&token)?)
    }
}
