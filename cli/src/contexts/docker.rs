//! Reads and writes the contexts in Docker's configuration directory.

use super::profile::Profile;
use anyhow::{Context, Result};
use berth_cli_base::files::write_private;
use berth_cli_base::progress;
use berth_wire::tls::Trust;
use serde_json::{Map, Value, json};
use sha2::{Digest as _, Sha256};
use std::fs;
use std::net::{Ipv4Addr, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The default port of `/v1`.
pub const API_PORT: u16 = 7101;
pub const TLS_FILES: [&str; 3] = ["ca.pem", "cert.pem", "key.pem"];
/// The key in a context's metadata with the URLs of `/v1`, separated by commas.
const API_KEY: &str = "berth.api";

/// Validates a context name by Docker's rules.
pub fn parse_name(text: &str) -> Result<String, String> {
    let is_name = text.len() > 1
        && text != "default"
        && text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text.chars().all(|it| it.is_ascii_alphanumeric() || "_.+-".contains(it));
    let rule = "use two or more letters, digits and _.+-, and not `default`";
    is_name.then(|| text.to_owned()).ok_or_else(|| rule.to_owned())
}

pub struct DockerContext {
    pub name: String,
    meta: Value,
    /// The CA certificate, client certificate and key, where present, as pairs of Docker's file
    /// name and the file's content.
    pub tls: Vec<(&'static str, String)>,
}

impl DockerContext {
    pub fn new(name: String, cell: &str, host: &str, tls: Vec<(&'static str, String)>) -> Self {
        let meta = json!({
            "Name": name,
            "Metadata": { "Description": format!("berth {cell}") },
            "Endpoints": { "docker": { "Host": format!("tcp://{host}"), "SkipTLSVerify": false } },
        });
        DockerContext { name, meta, tls }
    }

    /// Records the URLs of `/v1`, so that `berth` can use the context too.
    pub fn with_api(mut self, urls: &[String]) -> Self {
        self.meta["Metadata"][API_KEY] = urls.join(",").into();
        self
    }

    /// Drops the cell's CA if the context's host has a public certificate that this machine trusts.
    pub async fn fit_ca(mut self) -> Self {
        let url = self.meta["Endpoints"]["docker"]["Host"]
            .as_str()
            .unwrap_or_default()
            .replace("tcp:", "https:");
        let is_unknown = async |ca| {
            let pinged = async { ping(&url, &Trust::by_name(&[ca], None)?).await };
            pinged.await.is_err_and(|error| format!("{error:#}").contains("UnknownIssuer"))
        };
        let is_name = reqwest::Url::parse(&url).is_ok_and(|it| it.domain().is_some());
        let ca = self.tls.iter().find(|it| it.0 == "ca.pem" && is_name).map(|it| it.1.clone());
        if ca.is_some() && is_unknown(ca.as_deref()).await {
            match is_unknown(None).await {
                true => progress::line(&format!(
                    "warning: {url} has a certificate of another CA, which Docker will refuse; pass an address as --docker-host"
                )),
                false => self.tls.retain(|it| it.0 != "ca.pem"),
            }
        }
        self
    }

    /// The archive for `docker context import`.
    pub fn archive(&self) -> Result<Vec<u8>> {
        let mut archive = tar::Builder::new(Vec::new());
        let tls = self.tls.iter().map(|(name, text)| (format!("tls/docker/{name}"), text));
        for (path, text) in
            [("meta.json".to_owned(), &self.meta.to_string())].into_iter().chain(tls)
        {
            let mut header = tar::Header::new_ustar();
            header.set_size(text.len() as u64);
            header.set_mode(0o600);
            archive.append_data(&mut header, path, text.as_bytes())?;
        }
        Ok(archive.into_inner()?)
    }

    /// Writes the context into a Docker configuration directory. Returns the directory of the
    /// context's TLS files.
    pub fn store_in(&self, docker: &Path) -> Result<PathBuf> {
        let id = id_of(&self.name);
        let tls = docker.join("contexts/tls").join(&id).join("docker");
        for (name, text) in &self.tls {
            write_private(&tls.join(name), text.as_bytes())?;
        }
        for name in TLS_FILES.iter().filter(|name| self.tls.iter().all(|it| it.0 != **name)) {
            if tls.join(name).exists() {
                fs::remove_file(tls.join(name))?;
            }
        }
        write_private(
            &docker.join("contexts/meta").join(id).join("meta.json"),
            self.meta.to_string().as_bytes(),
        )?;
        Ok(tls)
    }
}

/// Replaces the characters that a certificate does not allow.
pub fn holder_name(user: &str) -> String {
    user.chars()
        .take(128)
        .map(|it| if it.is_ascii_alphanumeric() || "-.".contains(it) { it } else { '_' })
        .collect()
}

pub fn config_directory() -> Result<PathBuf> {
    let own = std::env::var_os("DOCKER_CONFIG").filter(|it| !it.is_empty()).map(PathBuf::from);
    own.or_else(|| Some(std::env::home_dir()?.join(".docker")))
        .context("there is no home directory; set DOCKER_CONFIG")
}

/// Checks that the Docker API at `url` accepts a client with this trust.
pub async fn ping(url: &str, trust: &Trust) -> Result<()> {
    let client = reqwest::Client::builder().no_proxy().connect_timeout(Duration::from_secs(3));
    let client = client
        .timeout(Duration::from_secs(20))
        .use_preconfigured_tls((*trust.client_config()).clone());
    let response = client
        .build()?
        .get(format!("{url}/_ping"))
        .send()
        .await
        .and_then(reqwest::Response::error_for_status);
    response.map(drop).with_context(|| {
        format!("{url} does not work; --docker-host selects another name or address")
    })
}

/// Whether Docker has any context of this name.
pub fn exists(name: &str) -> bool {
    meta(name).is_some()
}

/// Returns the names of the contexts that lead to a cell.
pub fn names() -> Vec<String> {
    let all = config_directory().ok().and_then(|it| it.join("contexts/meta").read_dir().ok());
    let all = all.into_iter().flatten().flatten().filter_map(|it| read(&it.path()));
    all.filter(|it| cell_of(it).is_some())
        .filter_map(|it| it["Name"].as_str().map(str::to_owned))
        .collect()
}

/// Returns the connection to `/v1` that a context implies, if it leads to a cell. A context of an earlier release
/// has no URL, and gets the default port.
pub fn profile(name: &str) -> Option<Profile> {
    let meta = meta(name)?;
    let directory = config_directory().ok()?.join("contexts/tls").join(id_of(name)).join("docker");
    let [ca, certificate, key] =
        TLS_FILES.map(|it| Some(directory.join(it)).filter(|it| it.exists()));
    let (host, _) =
        meta["Endpoints"]["docker"]["Host"].as_str()?.strip_prefix("tcp://")?.rsplit_once(':')?;
    let scheme = if ca.is_some() || certificate.is_some() { "https" } else { "http" };
    let urls = meta["Metadata"][API_KEY]
        .as_str()
        .map_or_else(|| format!("{scheme}://{host}:{API_PORT}"), str::to_owned);
    let api = urls.split(',').map(str::to_owned).collect();
    Some(Profile {
        api,
        ca,
        certificate,
        key,
        cell: Some(cell_of(&meta)?.to_owned()),
        ..Profile::default()
    })
}

/// Returns Docker's current context, if `berth` can use it in place of loopback.
pub fn implied() -> Option<(String, Profile)> {
    let variable = |name| std::env::var(name).ok().filter(|it| !it.is_empty());
    let name = variable("DOCKER_CONTEXT").or_else(|| current(&config_directory().ok()?));
    let name = name.filter(|_| variable("DOCKER_HOST").is_none())?;
    let profile = profile(&name).filter(|it| {
        it.certificate.is_some() && it.api.iter().all(|it| it.starts_with("https:"))
    })?;
    // A guessed URL must not take the place of a scheduler on this machine.
    if meta(&name)?["Metadata"][API_KEY].is_null() {
        TcpStream::connect((Ipv4Addr::LOCALHOST, API_PORT)).err()?;
        progress::line(&format!(
            "berth: using Docker's context {name}; `berth context use {name}` confirms that"
        ));
    }
    Some((name, profile))
}

pub fn current(docker: &Path) -> Option<String> {
    let name = settings(docker).ok()?.get("currentContext")?.as_str()?.to_owned();
    Some(name).filter(|it| !it.is_empty())
}

/// Makes a context the current one, and keeps Docker's other settings.
pub fn select(docker: &Path, name: &str) -> Result<()> {
    let (file, mut settings) = (docker.join("config.json"), settings(docker)?);
    match name {
        "default" => settings.remove("currentContext"),
        _ => settings.insert("currentContext".to_owned(), name.into()),
    };
    let written = write_private(
        &file.canonicalize().unwrap_or(file.clone()),
        &serde_json::to_vec_pretty(&settings)?,
    );
    written.with_context(|| format!("cannot write {}", file.display()))
}

/// Deletes a context, if it leads to a cell.
pub fn delete(name: &str) -> Result<()> {
    if meta(name).is_none_or(|it| cell_of(&it).is_none()) {
        return Ok(());
    }
    let docker = config_directory()?;
    if current(&docker).is_some_and(|it| it == name) {
        select(&docker, "default")?;
    }
    let directories = ["contexts/tls", "contexts/meta"].map(|it| docker.join(it).join(id_of(name)));
    for directory in directories.iter().filter(|it| it.exists()) {
        fs::remove_dir_all(directory)
            .with_context(|| format!("cannot delete {}", directory.display()))?;
    }
    Ok(())
}

pub fn settings(docker: &Path) -> Result<Map<String, Value>> {
    let file = docker.join("config.json");
    let read = || match fs::read(&file) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Map::new()),
        Ok(bytes) if bytes.trim_ascii().is_empty() => Ok(Map::new()),
        bytes => anyhow::Ok(serde_json::from_slice(&bytes?)?),
    };
    read().with_context(|| format!("cannot read {}", file.display()))
}

fn meta(name: &str) -> Option<Value> {
    read(&config_directory().ok()?.join("contexts/meta").join(id_of(name)))
}

fn read(directory: &Path) -> Option<Value> {
    serde_json::from_slice(&fs::read(directory.join("meta.json")).ok()?).ok()
}

fn cell_of(meta: &Value) -> Option<&str> {
    meta["Metadata"]["Description"]
        .as_str()?
        .strip_prefix("berth ")
        .filter(|it| it.starts_with("cell-"))
}

fn id_of(name: &str) -> String {
    hex::encode(Sha256::digest(name))
}
