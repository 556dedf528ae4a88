//! A user's default connection, which follows the cell's list of schedulers.

use crate::setup::context::write_private;
use anyhow::{Context, Result};
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

/// Default connection settings, used if `--api` is not set. `berth context create --admin` writes
/// them.
#[derive(serde::Serialize, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Profile {
    pub api: Vec<String>,
    pub ca: Option<PathBuf>,
    pub certificate: Option<PathBuf>,
    pub key: Option<PathBuf>,
}

impl Profile {
    /// Path of the file with the default connection settings, relative to the home directory.
    pub const FILE: &str = ".config/berth/client.toml";

    pub fn load() -> Result<Option<Profile>> {
        let Some(file) = Self::path() else { return Ok(None) };
        let read = || anyhow::Ok(toml::from_str(&std::fs::read_to_string(&file)?)?);
        read().map(Some).with_context(|| format!("cannot read {}", file.display()))
    }

    /// Stores the schedulers that `responder` has listed. A profile that is read-only or another user's stays as it is.
    pub fn learn(responder: &str, listed: &[&str]) {
        let update = || {
            let file = Self::path()?;
            file.metadata().ok().filter(|it| {
                it.uid() == rustix::process::geteuid().as_raw() && !it.permissions().readonly()
            })?;
            let mut document: toml_edit::DocumentMut =
                std::fs::read_to_string(&file).ok()?.parse().ok()?;
            let old = Vec::from_iter(
                document.get("api")?.as_array()?.iter().filter_map(|it| it.as_str()),
            );
            let new = Some(merged(&old, responder, listed))
                .filter(|it| *it != old && !listed.is_empty())?;
            document["api"] = toml_edit::value(toml_edit::Array::from_iter(new));
            write_private(&file, document.to_string().as_bytes()).ok()
        };
        static ONCE: std::sync::Once = std::sync::Once::new();
        ONCE.call_once(|| update().unwrap_or_default());
    }

    fn path() -> Option<PathBuf> {
        std::env::home_dir()?.join(Self::FILE).canonicalize().ok()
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
