//! Loopback and link-local addresses, to which tenants must not direct the host.

use std::net::IpAddr;

/// Whether a host, as it stands in an address, is this one or next to it.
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
    // One of version 4 may be written as one of version 6.
    let address = address.to_canonical();
    let link_local = match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    link_local || address.is_loopback() || address.is_unspecified()
}
