//! How a command reaches the API, and what it shows there.

use super::auth::secret::{self, Secret};
use super::output::Format;
use anyhow::{Context, Result, bail};
use berth_client::{Client, Security};
use berth_wire::tls::{Tls, TlsFiles, Trust};
use std::path::PathBuf;

/// Taken by every command that speaks to `/v1`.
#[derive(Clone, Debug, clap::Args)]
pub struct Connection {
    /// Schedulers to ask, one after the other until one can serve [default: as in ~/.config/berth/client.toml,
    /// else http://127.0.0.1:7101].
    #[arg(long, env = "BERTH_API", value_name = "URL", value_delimiter = ',')]
    pub api: Vec<String>,
    /// Certificate of the cell's authority, for https.
    #[arg(long, env = "BERTH_CA", value_name = "FILE")]
    pub ca: Option<PathBuf>,
    /// Certificate to show, for https.
    #[arg(long, env = "BERTH_CERTIFICATE", value_name = "FILE")]
    pub certificate: Option<PathBuf>,
    /// Its key.
    #[arg(long, env = "BERTH_KEY", value_name = "FILE")]
    pub key: Option<PathBuf>,
    /// Token to show. Others on this machine can read it in the list of processes: a file is better.
    #[arg(long, env = "BERTH_TOKEN", hide_env_values = true, value_name = "TOKEN")]
    pub token: Option<Secret>,
    /// File that holds the token, if --token does not name one; only you may read it.
    #[arg(long, env = "BERTH_TOKEN_FILE", value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// How the answer is shown.
    #[arg(long, short, value_enum, default_value = "table")]
    pub output: Format,
}

/// What a command uses where no scheduler is named; `berth context create --admin` writes it.
#[derive(serde::Serialize, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Profile {
    pub api: Vec<String>,
    pub ca: Option<PathBuf>,
    pub certificate: Option<PathBuf>,
    pub key: Option<PathBuf>,
}

impl Profile {
    /// Below a home directory.
    pub const FILE: &str = ".config/berth/client.toml";

    fn load() -> Result<Profile> {
        let file = std::env::home_dir().map(|home| home.join(Self::FILE));
        let Some(file) = file.filter(|file| file.exists()) else {
            let api = vec!["http://127.0.0.1:7101".to_owned()];
            return Ok(Profile { api, ca: None, certificate: None, key: None });
        };
        let read = || anyhow::Ok(toml::from_str(&std::fs::read_to_string(&file)?)?);
        read().with_context(|| format!("cannot read {}", file.display()))
    }
}

impl Connection {
    pub fn client(&self) -> Result<Client> {
        if !self.api.is_empty() {
            return self.connect();
        }
        let (profile, own) = (Profile::load()?, self.clone());
        let (certificate, key) = match own.certificate.is_some() || own.key.is_some() {
            true => (own.certificate.clone(), own.key.clone()),
            false => (profile.certificate, profile.key),
        };
        let ca = own.ca.clone().or(profile.ca);
        Connection { api: profile.api, ca, certificate, key, ..own }.connect()
    }

    fn connect(&self) -> Result<Client> {
        let client = match (&self.ca, &self.certificate, &self.key) {
            (Some(ca), Some(certificate), Some(key)) => {
                let files =
                    TlsFiles { ca: ca.clone(), certificate: certificate.clone(), key: key.clone() };
                let tls = Tls::load(&files).context("cannot use the certificate")?;
                Client::with(&self.api, Security::Certificate(&tls))?
            }
            (Some(ca), None, None) => {
                let trust = Trust::load(ca).context("cannot use --ca")?;
                Client::with(&self.api, Security::Authority(&trust))?
            }
            (None, None, None) => Client::with(&self.api, Security::Plain)?,
            (_, _, _) => bail!("--certificate and --key go together, and with --ca"),
        };
        let token = match (&self.token, &self.token_file) {
            (Some(token), _) => token.credential().context("--token")?,
            (None, Some(file)) => secret::read(file)?,
            (None, None) => return Ok(client),
        };
        Ok(client.showing(&token)?)
    }
}
