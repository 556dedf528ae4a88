//! The flags that select a scheduler, the credentials and the output format.

use super::auth::secret::{self, Secret};
use super::output::Format;
use crate::contexts::{self, docker, profile::Profile, root_client};
use anyhow::{Context, Result, ensure};
use berth_cli_base::{clock, progress};
use berth_client::{Client, Security};
use berth_model::Credential;
use berth_model::self_check::EXPIRY_WARNING_MS;
use berth_wire::tls::{Tls, TlsFiles, Trust};
use std::path::PathBuf;

/// Arguments common to all commands that call `/v1`.
#[derive(Clone, Debug, clap::Args)]
pub struct Connection {
    /// Comma-separated scheduler URLs, tried in order [default: from the context, otherwise
    /// http://127.0.0.1:7101].
    #[arg(long, env = "BERTH_API", value_name = "URL", value_delimiter = ',')]
    pub api: Vec<String>,
    /// Context to use [default: the current one; see `berth context list`].
    #[arg(long, env = "BERTH_CONTEXT", value_name = "NAME")]
    pub context: Option<String>,
    /// CA certificate of the cell, or of its public certificate.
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
    /// Verifies the schedulers' own URLs, if `ca` is a public CA.
    #[arg(skip)]
    cell_ca: Option<PathBuf>,
}

impl Connection {
    /// Returns the connection of a command line without flags.
    pub fn from_environment() -> Result<Connection> {
        let command = <Self as clap::Args>::augment_args(clap::Command::new("berth"));
        Ok(clap::FromArgMatches::from_arg_matches(&command.try_get_matches_from(["berth"])?)?)
    }

    pub fn client(&self) -> Result<Client> {
        let Some(profile) = self.profile()? else { return self.without_profile() };
        let (file, own) =
            (profile.file.clone().filter(|_| self.api.is_empty()), self.completed_by(profile)?);
        let client = own.connect()?;
        // The schedulers' own URLs have only certificates of the cell's CA.
        let is_public = own.api.iter().any(|it| it.starts_with("https:")) && !own.trusts_cell();
        Ok(match file.filter(|_| !is_public) {
            Some(file) => Profile::follow(file, client),
            None => client,
        })
    }

    /// Whether a flag, a context or this machine's scheduler selects a cell.
    pub fn names_cell(&self) -> Result<bool> {
        Ok(!self.api.is_empty() || self.profile()?.is_some() || root_client().is_some())
    }

    /// Returns the token from the flags, or else from the context.
    pub fn credential(&self) -> Result<Option<Credential>> {
        self.profile()?.map_or_else(|| self.token(), |profile| self.completed_by(profile)?.token())
    }

    /// Returns the profile of the context, unless the flags need none.
    fn profile(&self) -> Result<Option<Profile>> {
        let context = self.context.as_deref().filter(|it| !it.is_empty());
        ensure!(
            context.is_none() || self.api.is_empty(),
            "set either --context or --api, also in the environment"
        );
        if !self.api.is_empty()
            && (self.ca.is_some() || !self.api.iter().all(|it| it.starts_with("https:")))
        {
            return Ok(None);
        }
        let is_bare =
            self.api.is_empty() && self.ca.is_none() && context.is_none() && !self.has_credential();
        Ok(contexts::selected(context)?.or_else(|| Some(is_bare.then(contexts::of_docker)??.1)))
    }

    fn has_credential(&self) -> bool {
        self.certificate.is_some() || self.token.is_some() || self.token_file.is_some()
    }

    fn completed_by(&self, profile: Profile) -> Result<Connection> {
        let mut own = self.clone();
        let is_listed =
            own.api.iter().all(|it| profile.api.iter().any(|url| url == it.trim_end_matches('/')));
        if own.certificate.is_none() && own.key.is_none() {
            (own.certificate, own.key) = (profile.certificate, profile.key);
        }
        own.ca = own.ca.or(profile.cell_ca.clone().filter(|_| !is_listed)).or(profile.ca);
        own.cell_ca = profile.cell_ca;
        // A public CA also vouches for the servers of other cells, which must not get the token.
        if !self.has_credential() && (is_listed || own.trusts_cell()) {
            let is_expired = profile.expires_at_ms.is_some_and(|end| end <= clock::wall().0);
            ensure!(!is_expired, "your sign-in has expired; run `berth login`");
            own.token_file = profile.token_file;
        }
        if own.api.is_empty() {
            own.api = profile.api;
        }
        Ok(own)
    }

    fn without_profile(&self) -> Result<Client> {
        if !self.api.is_empty() {
            return self.connect();
        }
        let local = || Connection {
            api: vec![format!("http://127.0.0.1:{}", docker::API_PORT)],
            ..self.clone()
        };
        (!self.has_credential()).then(root_client).flatten().unwrap_or_else(|| local().connect())
    }

    fn token(&self) -> Result<Option<Credential>> {
        match (&self.token, &self.token_file) {
            (Some(token), _) => token.credential().context("--token").map(Some),
            (None, file) => file.as_deref().map(secret::read).transpose(),
        }
    }

    fn trusts_cell(&self) -> bool {
        self.ca.as_deref().is_some_and(|it| Trust::load(it).is_ok())
    }

    fn connect(&self) -> Result<Client> {
        ensure!(
            self.certificate.is_some() == self.key.is_some(),
            "--certificate and --key must be used together"
        );
        let client = match (self.ca.clone(), self.certificate.clone().zip(self.key.clone())) {
            (Some(ca), Some((certificate, key))) if self.trusts_cell() => {
                let tls = Tls::load(&TlsFiles { ca, certificate, key }).context(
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
            (Some(ca), None) if self.trusts_cell() => {
                Client::with(&self.api, Security::Authority(&Trust::load(&ca)?))?
            }
            (None, None) if !self.api.iter().any(|it| it.starts_with("https:")) => {
                Client::with(&self.api, Security::Plain)?
            }
            (_, _) => Client::with(&self.api, Security::Authority(&self.public_trust()?))?,
        };
        let Some(token) = self.token()? else { return Ok(client) };
        Ok(client.with_token(&token)?)
    }

    /// Verifies a scheduler's public certificate.
    fn public_trust(&self) -> Result<Trust> {
        let read = |file: &PathBuf| {
            std::fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))
        };
        let files = [&self.ca, &self.cell_ca, &self.certificate, &self.key];
        let [ca, cell_ca, certificate, key] = files.map(|it| it.as_ref().map(read).transpose());
        let (ca, cell_ca, certificate, key) =
            (ca.context("cannot use --ca")?, cell_ca?, certificate?, key?);
        let all = [ca.as_deref(), cell_ca.as_deref().or(ca.as_deref())];
        Trust::by_name(&all, certificate.as_deref().zip(key.as_deref()))
            .context("cannot use --ca, --certificate or --key")
    }
}
