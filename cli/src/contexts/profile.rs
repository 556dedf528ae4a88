//! A stored connection, which follows the cell's list of schedulers.

use anyhow::{Context, Result};
use berth_cli_base::files::write_private;
use berth_client::Client;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// The connection settings of one context. The default one has only the first four, which earlier releases read.
#[derive(Default, serde::Serialize, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Profile {
    pub api: Vec<String>,
    pub ca: Option<PathBuf>,
    pub certificate: Option<PathBuf>,
    pub key: Option<PathBuf>,
    /// Set if `ca` is not the cell's.
    pub cell_ca: Option<PathBuf>,
    pub token_file: Option<PathBuf>,
    pub cell: Option<String>,
    pub access: Option<String>,
    pub expires_at_ms: Option<u64>,
    /// The flags that the next `berth login` repeats.
    pub endpoint: Option<String>,
    pub docker_host: Option<String>,
    /// `None` for a Docker context.
    #[serde(skip)]
    pub file: Option<PathBuf>,
}

/// The file that [`Profile::learn`] changes.
static FOLLOWED: OnceLock<PathBuf> = OnceLock::new();

impl Profile {
    /// Path of the default profile, relative to the home directory. `berth context create --admin` writes it.
    pub const FILE: &str = ".config/berth/client.toml";

    pub fn load(file: &Path) -> Result<Option<Profile>> {
        let Ok(file) = file.canonicalize() else { return Ok(None) };
        let read = || anyhow::Ok(toml::from_str(&std::fs::read_to_string(&file)?)?);
        let profile: Profile = read().with_context(|| format!("cannot read {}", file.display()))?;
        Ok(Some(Profile { file: Some(file), ..profile }))
    }

    /// Keeps the URLs in a profile's file current. One process follows one file.
    pub fn follow(file: PathBuf, client: Client) -> Client {
        FOLLOWED.get_or_init(|| file);
        client.on_schedulers(Profile::learn)
    }

    /// Stores the schedulers that `responder` has listed. A profile that is read-only or another user's stays as it is.
    fn learn(responder: &str, listed: &[&str]) {
        let update = || {
            let file = FOLLOWED.get()?;
            file.metadata().ok().filter(|it| {
                it.uid() == rustix::process::geteuid().as_raw() && !it.permissions().readonly()
            })?;
            let mut document: toml_edit::DocumentMut =
                std::fs::read_to_string(file).ok()?.parse().ok()?;
            let old = Vec::from_iter(
                document.get("api")?.as_array()?.iter().filter_map(|it| it.as_str()),
            );
            let new = Some(merged(&old, responder, listed))
                .filter(|it| *it != old && !listed.is_empty())?;
            document["api"] = toml_edit::value(toml_edit::Array::from_iter(new));
            write_private(file, document.to_string().as_bytes()).ok()
        };
        static ONCE: std::sync::Once = std::sync::Once::new();
        ONCE.call_once(|| update().unwrap_or_default());
    }
}

/// Puts the responder first. Drops the addresses of former schedulers, unless the user reaches the cell in another way.
fn merged<'a>(old: &[&'a str], responder: &'a str, listed: &[&'a str]) -> Vec<&'a str> {
    let is_former = |url: &str| {
        listed.contains(&responder)
            && url.trim_start_matches("https://").parse::<SocketAddr>().is_ok()
    };
    let mut all = vec![responder];
    for url in old
        .iter()
        .filter(|it| !is_former(it))
        .chain(listed.iter().filter(|_| responder.starts_with("https:")))
    {
        if !all.contains(url) {
            all.push(url);
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn profile_gains_new_schedulers_and_keeps_names_and_proxies() {
        let [a, b, c, name] =
            ["https://192.0.2.1:1", "https://192.0.2.2:1", "https://192.0.2.3:1", "https://s:1"];
        assert_eq!(merged(&[a, name, b], b, &[b, c]), [b, name, c]);
        assert_eq!(merged(&[a, b], a, &[c]), [a, b, c]);
    }
}
