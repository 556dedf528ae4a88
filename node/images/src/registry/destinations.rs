//! Restricts the destinations that a registry can send this node to: redirects, upload URLs and
//! token services.
//!
//! Tenants choose the registry, so its responses are untrusted. That includes registries on
//! loopback, where a container can publish a port.
//!
//! Guarantees:
//! - A registry cannot direct a request to this host, where a caller without credentials may count
//!   as the local user.
//! - It cannot direct a request to a link-local address, or over plain HTTP to another machine.
//!
//! Only `registries.insecure` makes exceptions.

use super::{RegistryError, RegistryOptions};
use berth_model::BlobDigest;
use berth_node_base::address::{is_host_or_link_local, is_host_or_link_local_address};
use reqwest::Url;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use std::error::Error;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

/// The kind of request that a registry directs to another URL. It determines which URLs are
/// allowed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DestinationAccess {
    /// A redirected GET or HEAD, without credentials.
    Download,
    /// A request with a body or credentials: an upload, or a request for a token.
    Submit,
}

/// Checks whether a response from `from` may direct a request to `to`. For an `http` URL,
/// `resolved` holds the addresses of its host name. For `https`, [`CheckedResolver`] checks the
/// addresses instead. Pure.
pub fn check(
    options: &RegistryOptions,
    from: &Url,
    to: &Url,
    access: DestinationAccess,
    resolved: &[IpAddr],
) -> Result<(), RegistryError> {
    if from.origin() == to.origin() {
        return Ok(());
    }
    let refuse = |reason: &str| {
        let origin = to.origin().ascii_serialization();
        Err(RegistryError::Astray(format!("the registry points to {origin}, {reason}")))
    };
    let (Some((host, port)), Some((from_host, from_port))) = (authority(to), authority(from))
    else {
        return refuse("which is not an HTTP address");
    };
    let literal = host.trim_matches(['[', ']']).parse::<IpAddr>().ok();
    let addresses = if literal.is_some() { literal.as_slice() } else { resolved };
    let advice = format!("add `{host}:{port}` to the node's `registries.insecure`");
    if is_host_or_link_local(host) || addresses.iter().copied().any(is_host_or_link_local_address) {
        if !addresses.iter().all(|address| address.to_canonical().is_loopback()) {
            return refuse("which is this host or a link-local address");
        }
        if !options.is_insecure(&format!("{from_host}:{from_port}")) {
            return refuse("which is this host; only an insecure registry may point there");
        }
        // A blob download from another loopback registry is harmless, because a tenant could cause
        // the same request by pulling from that registry directly.
        let is_pull = access == DestinationAccess::Download
            && is_host_or_link_local(from_host)
            && is_host_or_link_local(host);
        if is_pull && is_blob(to) || options.lists_port(host, port) {
            return Ok(());
        }
        return refuse(&format!("which is this host; to allow that, {advice}"));
    }
    if to.scheme() == "https" {
        return Ok(());
    }
    if access == DestinationAccess::Submit && from.scheme() == "https" {
        return refuse("which would send an upload or credentials in plain HTTP; use https there");
    }
    if options.lists_host(host) || options.lists_port(host, port) || options.covers(addresses) {
        return Ok(());
    }
    refuse(&format!("which is plain HTTP; to allow that, {advice}"))
}

/// Resolves the host name of a URL. Returns no addresses if the URL has no host name or the lookup
/// fails.
pub async fn resolve(url: &Url) -> Vec<IpAddr> {
    let Some(name) = url.domain() else { return Vec::new() };
    let found = tokio::net::lookup_host((name, 0)).await;
    found.into_iter().flatten().map(|found| found.ip()).collect()
}

fn authority(url: &Url) -> Option<(&str, u16)> {
    let host = url.host_str().filter(|_| ["http", "https"].contains(&url.scheme()))?;
    Some((host, url.port_or_known_default()?))
}

/// Whether the URL is `/v2/<repository>/blobs/<digest>` and nothing else.
fn is_blob(url: &Url) -> bool {
    let parts = url.path().strip_prefix("/v2/").and_then(|rest| rest.rsplit_once("/blobs/"));
    let Some((repository, digest)) = parts else { return false };
    repository.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-/".contains(&byte))
        && digest.parse::<BlobDigest>().is_ok()
        && url.query().is_none()
}

/// DNS resolver for the HTTP client that rejects forbidden addresses. It checks the very addresses
/// that the client connects to, so a name cannot pass the check with one address and then resolve
/// to another.
#[derive(Clone)]
pub struct CheckedResolver {
    /// Names that may resolve to any address, including an address of this host.
    pub known: Vec<String>,
    /// If set, names outside `known` must resolve to addresses in the networks that these options
    /// list as insecure.
    pub confined: Option<Arc<RegistryOptions>>,
}

impl Resolve for CheckedResolver {
    fn resolve(&self, name: Name) -> Resolving {
        Box::pin(self.clone().look_up(name))
    }
}

impl CheckedResolver {
    async fn look_up(self, name: Name) -> Result<Addrs, Box<dyn Error + Send + Sync>> {
        let name = name.as_str();
        let found = tokio::net::lookup_host((name, 0)).await?;
        let found: Vec<SocketAddr> = found.filter(|found| self.allows(name, found.ip())).collect();
        if found.is_empty() {
            let outside =
                if self.confined.is_some() { ", or outside every insecure network" } else { "" };
            let reason = format!(
                "{name} resolves to this host or a link-local address{outside}; if it is a \
                 registry, add it to `registries.insecure`"
            );
            return Err(reason.into());
        }
        Ok(Box::new(found.into_iter()))
    }

    fn allows(&self, name: &str, address: IpAddr) -> bool {
        self.known.iter().any(|known| known.eq_ignore_ascii_case(name))
            || !is_host_or_link_local_address(address)
                && self.confined.as_ref().is_none_or(|options| options.covers(&[address]))
    }
}

#[cfg(test)]
mod tests {
    use super::DestinationAccess::{Download, Submit};
    use super::*;

    const REMOTE: &str = "https://registry.example/v2/";
    const PLAIN: &str = "http://10.0.0.1:5000/v2/";
    const LOCAL: &str = "http://127.0.0.1:5000/v2/";

    fn options(insecure: &[&str]) -> RegistryOptions {
        let insecure = insecure.iter().map(|entry| (*entry).to_owned()).collect();
        RegistryOptions { insecure, ..RegistryOptions::default() }
    }

    fn allowed(
        insecure: &[&str],
        from: &str,
        to: &str,
        access: DestinationAccess,
        resolved: &[&str],
    ) -> bool {
        let [from, to] = [from, to].map(|url| Url::parse(url).unwrap());
        let resolved: Vec<IpAddr> = resolved.iter().map(|one| one.parse().unwrap()).collect();
        check(&options(insecure), &from, &to, access, &resolved).is_ok()
    }

    #[test]
    fn registry_may_redirect_to_own_origin_or_remote_https() {
        for access in [Download, Submit] {
            for (from, to) in [
                (REMOTE, "https://registry.example/upload?a=b"),
                (LOCAL, "http://127.0.0.1:5000/upload"),
                (REMOTE, "https://storage.example:8443/x"),
                (PLAIN, "https://10.0.0.2/x"),
            ] {
                assert!(allowed(&[], from, to, access, &[]), "{from} {to}");
            }
            for to in [
                "http://127.0.0.1:7111/containers/victim/archive?path=/",
                "http://registry.example/upload",
                "https://registry.example.localhost/x",
                "https://127.1/x",
                "https://2130706433/x",
                "https://0.0.0.0/x",
                "https://169.254.169.254/x",
                "https://[::1]/x",
                "https://[::ffff:127.0.0.1]/x",
                "https://[fe80::1]/x",
                "https://LocalHost./x",
                "file:///etc/passwd",
                "ftp://storage.example/x",
            ] {
                for from in [REMOTE, PLAIN, LOCAL] {
                    assert!(!allowed(&[], from, to, access, &[]), "{from} {to}");
                }
            }
        }
    }

    #[test]
    fn plain_http_is_allowed_only_to_insecure_hosts_and_networks() {
        let minio = "http://minio:9000/bucket/data?signature=a";
        for entry in ["minio", "minio:9000", "10.0.0.0/8"] {
            assert!(allowed(&[entry], REMOTE, minio, Download, &["10.0.0.2"]), "{entry}");
            assert!(allowed(&[entry], PLAIN, minio, Submit, &["10.0.0.2"]), "{entry}");
            assert!(!allowed(&[entry], REMOTE, minio, Submit, &["10.0.0.2"]), "{entry}");
        }
        assert!(allowed(&["10.0.0.0/8"], REMOTE, "http://10.0.0.2/x", Download, &[]));
        assert!(!allowed(&["minio:9001"], REMOTE, minio, Download, &["10.0.0.2"]));
        for resolved in [&[][..], &["192.0.2.1"], &["10.0.0.2", "192.0.2.1"]] {
            assert!(!allowed(&["10.0.0.0/8"], REMOTE, minio, Download, resolved), "{resolved:?}");
        }
    }

    #[test]
    fn redirect_to_this_host_needs_insecure_registry_and_port_listed_as_insecure() {
        let wide = ["0.0.0.0/0", "127.0.0.0/8", "127.0.0.1", "minio", "169.254.169.254:80"];
        for to in ["http://127.0.0.1:9000/x", "http://minio:9000/x"] {
            let listed = ["127.0.0.1:9000", "minio:9000"];
            assert!(allowed(&listed, LOCAL, to, Download, &["127.0.0.1"]), "{to}");
            assert!(!allowed(&listed, REMOTE, to, Download, &["127.0.0.1"]), "{to}");
            assert!(!allowed(&wide, LOCAL, to, Download, &["127.0.0.1"]), "{to}");
        }
        assert!(!allowed(&wide, LOCAL, "http://169.254.169.254/x", Download, &[]));
        assert!(!allowed(&["minio:80"], LOCAL, "http://minio/x", Download, &["169.254.169.254"]));
    }

    #[test]
    fn loopback_registry_may_redirect_to_blob_on_another_loopback_registry() {
        let blob = format!("blobs/sha256:{}", "ab".repeat(32));
        let to = format!("http://127.0.0.1:5001/v2/team/app/{blob}");
        assert!(allowed(&[], LOCAL, &to, Download, &[]));
        assert!(!allowed(&[], LOCAL, &to, Submit, &[]));
        assert!(!allowed(&[], REMOTE, &to, Download, &[]));
        assert!(!allowed(&["10.0.0.0/8"], PLAIN, &to, Download, &[]));
        for path in [
            format!("v2/app/{blob}?path=/"),
            format!("v2/../containers/{blob}"),
            format!("v2/..%2fcontainers/{blob}"),
            format!("v2/app/{blob}/json"),
        ] {
            let to = format!("http://127.0.0.1:5001/{path}");
            assert!(!allowed(&[], LOCAL, &to, Download, &[]), "{path}");
        }
    }

    #[test]
    fn restricted_dns_resolver_allows_only_addresses_in_insecure_networks() {
        let confined = Some(Arc::new(options(&["10.0.0.0/8", "127.0.0.0/8"])));
        let lookup = CheckedResolver { known: vec!["minio".to_owned()], confined };
        let allows = |name, address: &str| lookup.allows(name, address.parse().unwrap());
        assert!(allows("other", "10.0.0.2") && allows("minio", "192.0.2.1"));
        assert!(!allows("other", "192.0.2.1") && !allows("other", "127.0.0.1"));
    }

    #[actix_rt::test]
    async fn only_allowlisted_names_may_resolve_to_this_host() {
        let look_up = async |known: &[&str]| {
            let known = known.iter().map(|known| (*known).to_owned()).collect();
            let found = CheckedResolver { known, confined: None }
                .resolve("localhost".parse().unwrap())
                .await;
            found.map(Iterator::count).map_err(|error| error.to_string())
        };
        assert!(look_up(&["registry.example"]).await.unwrap_err().contains("registries.insecure"));
        assert!(look_up(&["registry.example", "LOCALHOST"]).await.unwrap() > 0);
    }
}
