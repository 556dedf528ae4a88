//! Checks and resolves host names.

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

pub(crate) fn all(host: &str) -> Result<Vec<IpAddr>, String> {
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

pub fn parse_dns_name(text: &str) -> Result<String, String> {
    let is_label = |it: &str| {
        it.starts_with(|it| it != '-')
            && it.bytes().all(|it| it.is_ascii_alphanumeric() || it == b'-')
    };
    let is_name = text.len() <= 128 && text.split('.').all(is_label);
    is_name
        .then(|| text.to_owned())
        .ok_or_else(|| "expected a DNS name of up to 128 characters, without a port".to_owned())
}
