//! Detects loopback and link-local addresses. The host must not connect to such an address on
//! behalf of a tenant.

use std::net::IpAddr;

/// Whether the host part of an address is `localhost` or a loopback, link-local or unspecified IP
/// address. Names are not resolved.
pub fn is_host_or_link_local(host: &str) -> bool {
    match host.trim_matches(['[', ']']).parse() {
        Ok(address) => is_host_or_link_local_address(address),
        Err(_) => {
            let name = host.trim_end_matches('.').to_ascii_lowercase();
            name == "localhost" || name.ends_with(".localhost")
        }
    }
}

pub fn is_host_or_link_local_address(address: IpAddr) -> bool {
    // Convert an IPv4-mapped IPv6 address to IPv4, so that this spelling cannot bypass the IPv4
    // checks.
    let address = address.to_canonical();
    let link_local = match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    link_local || address.is_loopback() || address.is_unspecified()
}
