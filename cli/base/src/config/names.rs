//! Resolves host names that are given in place of addresses. They are resolved once, when a process
//! or a command starts.

use super::Role;
use config::{Value, ValueKind};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs as _};

/// The address to which Debian's `/etc/hosts` maps the machine's own host name.
const DEBIAN_HOSTNAME_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 1, 1));

/// Resolves `HOST:PORT`. Among several addresses, prefers non-loopback, then IPv4.
pub fn address(text: &str) -> Result<SocketAddr, String> {
    if let Ok(address) = text.parse() {
        return Ok(address);
    }
    let split = text.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
    let (host, port) = split.ok_or_else(|| format!("`{text}` is not HOST:PORT"))?;
    Ok(SocketAddr::new(ip(host)?, port))
}

/// Parses an IP address or resolves a host name.
pub fn ip(host: &str) -> Result<IpAddr, String> {
    let best = all(host)?.into_iter().min_by_key(|ip| (ip.is_loopback(), ip.is_ipv6()));
    match best {
        Some(DEBIAN_HOSTNAME_ADDRESS) if host.parse::<IpAddr>().is_err() => Err(format!(
            "`{host}` resolves to {DEBIAN_HOSTNAME_ADDRESS}, which other machines cannot reach; correct \
             /etc/hosts or use an IP address"
        )),
        best => best.ok_or_else(|| format!("`{host}` has no address")),
    }
}

fn all(host: &str) -> Result<Vec<IpAddr>, String> {
    if let Ok(ip) = host.parse() {
        return Ok(vec![ip]);
    }
    // Reject a name whose last label does not start with a letter, because the system resolver
    // would read a mistyped address such as `10.1` as 10.0.0.1.
    let last = host.trim_end_matches('.').rsplit('.').next().unwrap_or_default();
    if !last.starts_with(|first: char| first.is_ascii_alphabetic()) || host.contains([':', '/']) {
        return Err(format!("`{host}` is neither an address nor a host name"));
    }
    let found = (host, 0).to_socket_addrs().map_err(|error| format!("`{host}`: {error}"))?;
    Ok(found.map(|address| address.ip()).collect())
}

/// Replaces the host names in a configuration with addresses.
pub(super) fn resolve(role: Role, root: &mut Value) -> Result<(), String> {
    let keys: &[&str] = match role {
        Role::Scheduler => &[
            "raft.listen",
            "raft.peers",
            "nodes.listen",
            "nodes.advertise",
            "api.listen",
            "docker.listen",
        ],
        Role::Node => &["stream_listen", "stream_advertise", "metrics_listen", "schedulers"],
        Role::Switch => &["tunnel"],
        Role::Keeper => &[],
    };
    for key in keys {
        let Some(value) = find(root, key) else { continue };
        // A node learns the addresses of all schedulers from any one scheduler, so one unresolvable
        // name in `schedulers` must not prevent the node from starting.
        replace(value, *key == "schedulers").map_err(|reason| format!("{key}: {reason}"))?;
    }
    if let Some(Value { kind: ValueKind::Array(items), .. }) = find(root, "closed") {
        let expand = |item: Value| {
            let ValueKind::String(text) = &item.kind else { return Ok(vec![item]) };
            if text.contains('/') {
                return Ok(vec![item]);
            }
            Ok(all(text)?.iter().map(|ip| ip.to_string().into()).collect())
        };
        let expanded: Result<Vec<Vec<Value>>, String> = items.drain(..).map(expand).collect();
        *items = expanded.map_err(|reason| format!("closed: {reason}"))?.concat();
    }
    Ok(())
}

fn find<'a>(root: &'a mut Value, key: &str) -> Option<&'a mut Value> {
    key.split('.').try_fold(root, |value, name| {
        let ValueKind::Table(table) = &mut value.kind else { return None };
        table.get_mut(name)
    })
}

/// Resolves one address, or a table of addresses. With `one_is_enough`, drops unresolvable names
/// from the table unless that leaves the table empty.
fn replace(value: &mut Value, one_is_enough: bool) -> Result<(), String> {
    if let ValueKind::String(text) = &mut value.kind {
        *text = address(text)?.to_string();
    }
    let ValueKind::Table(table) = &mut value.kind else { return Ok(()) };
    let mut unknown = Vec::new();
    table.retain(|_, value| {
        let is_named = |text: &str| text.contains(':') && text.starts_with(char::is_alphabetic);
        let is_malformed = matches!(&value.kind, ValueKind::String(text) if !is_named(text));
        replace(value, false).map_err(|reason| unknown.push((is_malformed, reason))).is_ok()
    });
    for (is_malformed, reason) in unknown {
        if is_malformed || !one_is_enough || table.is_empty() {
            return Err(reason);
        }
        crate::progress::line(&format!("warning: skipping a scheduler: {reason}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_address_is_rejected_without_dns_lookup() {
        for text in ["10.1:80", "192.0.2.256:80", "localhost", "localhost:http", ":80"] {
            assert!(address(text).is_err(), "{text}");
        }
        assert_eq!(address("[::1]:80").unwrap().to_string(), "[::1]:80");
    }
}
