//! The node's registry configuration.

use serde::{Deserialize, Serialize};
use std::net::IpAddr;
use std::path::PathBuf;

/// Environment variables from which the HTTP client reads its proxy.
const PROXY_VARIABLES: [&str; 6] =
    ["ALL_PROXY", "all_proxy", "HTTP_PROXY", "http_proxy", "HTTPS_PROXY", "https_proxy"];

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RegistryOptions {
    /// Registries (`host` or `host:port`) and networks (`10.0.0.0/8`) that may use plain HTTP and
    /// whose certificates are not verified. This host's loopback is always included. Other
    /// registries may redirect to these over plain HTTP.
    pub insecure: Vec<String>,
    /// Docker Hub mirrors, such as `https://mirror.example`. They are tried in order before Docker
    /// Hub.
    pub mirrors: Vec<String>,
    /// Certificate directory. `<certificates>/<registry>/*.crt` are CAs trusted for that registry
    /// in addition to the host's. `*.cert` and `*.key` there are client certificates.
    pub certificates: PathBuf,
    /// Proxy URL, such as `http://host:port`. Defaults to `HTTPS_PROXY` and related environment
    /// variables.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub proxy: Option<String>,
    /// Hosts, domains and networks that bypass `proxy`.
    pub no_proxy: Vec<String>,
}

impl Default for RegistryOptions {
    fn default() -> Self {
        Self {
            insecure: Vec::new(),
            mirrors: Vec::new(),
            certificates: "/etc/docker/certs.d".into(),
            proxy: None,
            no_proxy: Vec::new(),
        }
    }
}

impl RegistryOptions {
    /// Returns the first invalid entry as its option name, its value and the rule that it breaks.
    pub fn first_invalid(&self) -> Option<(&'static str, &str, &'static str)> {
        let insecure = self.insecure.iter().find(|entry| {
            let network = entry.contains('/');
            network && parse_network(entry).is_none() || !network && !is_host(entry)
        });
        if let Some(entry) = insecure {
            let rule = "must be `host`, `host:port` or a network such as `10.0.0.0/8`";
            return Some(("registries.insecure", entry, rule));
        }
        let is_url = |url: &&String| !url.starts_with("https://") && !url.starts_with("http://");
        if let Some(url) = self.mirrors.iter().find(is_url) {
            return Some(("registries.mirrors", url, "must start with `https://` or `http://`"));
        }
        self.proxy.as_ref().filter(is_url).map(|url| {
            ("registries.proxy", url.as_str(), "must start with `http://` or `https://`")
        })
    }

    pub fn is_mirror(&self, host: &str) -> bool {
        let mut mirrors = self.mirrors.iter().filter_map(|mirror| mirror.split_once("://"));
        mirrors.any(|(_, mirror)| mirror.trim_end_matches('/') == host)
    }

    /// Returns the host names of the proxies in use: `proxy`, or else the proxies named in the
    /// environment.
    pub fn proxies(&self) -> Vec<String> {
        let urls = match &self.proxy {
            Some(proxy) => vec![proxy.clone()],
            None => PROXY_VARIABLES.iter().filter_map(|name| std::env::var(name).ok()).collect(),
        };
        let host = |proxy: &String| {
            let bare = proxy.split_once("://").map_or(proxy.as_str(), |(_, rest)| rest);
            let url = reqwest::Url::parse(&format!("http://{bare}")).ok()?;
            url.host_str().map(str::to_owned)
        };
        urls.iter().filter_map(host).collect()
    }

    pub fn is_insecure(&self, registry: &str) -> bool {
        let host = without_port(registry);
        let address: Option<IpAddr> = host.trim_matches(['[', ']']).parse().ok();
        host == "localhost"
            || address.is_some_and(|address| address.is_loopback())
            || self.insecure.iter().any(|entry| match parse_network(entry) {
                Some(network) => address.is_some_and(|address| is_within(address, network)),
                None => entry == registry || entry == host,
            })
    }

    /// Whether `addresses` is not empty and every address is in a network that the `insecure`
    /// option lists.
    pub(super) fn covers(&self, addresses: &[IpAddr]) -> bool {
        let is_covered = |address: &IpAddr| self.networks().any(|one| is_within(*address, one));
        !addresses.is_empty() && addresses.iter().all(is_covered)
    }

    pub(super) fn networks(&self) -> impl Iterator<Item = (IpAddr, u32)> {
        self.insecure.iter().filter_map(|entry| parse_network(entry))
    }

    /// Whether the `insecure` option lists `host` without a port, which covers all its ports.
    pub(super) fn lists_host(&self, host: &str) -> bool {
        self.insecure.iter().any(|entry| entry.eq_ignore_ascii_case(host))
    }

    /// Whether the `insecure` option lists exactly this host and port.
    pub(super) fn lists_port(&self, host: &str, port: u16) -> bool {
        let wanted = format!("{host}:{port}");
        self.insecure.iter().any(|entry| entry.eq_ignore_ascii_case(&wanted))
    }
}

/// Strips the port, so that `[::1]:5000` becomes `[::1]`.
pub fn without_port(registry: &str) -> &str {
    match registry.rsplit_once(':') {
        Some((host, port)) if !port.ends_with(']') => host,
        Some(_) | None => registry,
    }
}

fn is_host(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || ".-:[]".contains(c))
}

fn parse_network(text: &str) -> Option<(IpAddr, u32)> {
    let (address, bits) = text.split_once('/')?;
    let address: IpAddr = address.parse().ok()?;
    let bits: u32 = bits.parse().ok()?;
    (bits <= if address.is_ipv4() { 32 } else { 128 }).then_some((address, bits))
}

fn is_within(address: IpAddr, (network, bits): (IpAddr, u32)) -> bool {
    let same = |one: u128, other: u128, width: u32| {
        bits == 0 || (one >> (width - bits)) == (other >> (width - bits))
    };
    match (address, network) {
        (IpAddr::V4(one), IpAddr::V4(other)) => {
            same(u128::from(one.to_bits()), u128::from(other.to_bits()), 32)
        }
        (IpAddr::V6(one), IpAddr::V6(other)) => same(one.to_bits(), other.to_bits(), 128),
        (IpAddr::V4(_), IpAddr::V6(_)) | (IpAddr::V6(_), IpAddr::V4(_)) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registries_are_insecure_by_name_network_or_on_loopback() {
        let insecure = vec!["10.0.0.0/8".into(), "old.example:5000".into(), "lab.example".into()];
        let options = RegistryOptions { insecure, ..RegistryOptions::default() };
        for registry in [
            "127.0.0.1:5000",
            "localhost",
            "[::1]:80",
            "[::1]",
            "10.9.8.7:5000",
            "old.example:5000",
            "lab.example:1",
        ] {
            assert!(options.is_insecure(registry), "{registry}");
        }
        for registry in ["docker.io", "11.0.0.1", "old.example", "old.example:5001"] {
            assert!(!options.is_insecure(registry), "{registry}");
        }
    }

    #[test]
    fn invalid_entry_is_reported_with_its_option_name() {
        let first_invalid = |change: &dyn Fn(&mut RegistryOptions)| {
            let mut options = RegistryOptions::default();
            change(&mut options);
            options.first_invalid().map(|(option, _, _)| option)
        };
        assert_eq!(first_invalid(&|_| ()), None);
        assert_eq!(
            first_invalid(&|o| o.insecure = vec!["10.0.0.0/33".into()]),
            Some("registries.insecure")
        );
        assert_eq!(
            first_invalid(&|o| o.insecure = vec!["http://x".into()]),
            Some("registries.insecure")
        );
        assert_eq!(
            first_invalid(&|o| o.mirrors = vec!["mirror".into()]),
            Some("registries.mirrors")
        );
        assert_eq!(first_invalid(&|o| o.proxy = Some("host:1".into())), Some("registries.proxy"));
    }
}
