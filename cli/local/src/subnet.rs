//! Chooses the subnet of a local cell: `10.83.x.0/24`. The value of x is derived from the cell's
//! name, so it is stable. A subnet that overlaps an existing route is skipped.

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, Ipv4Addr};

/// `10.83.<third>.0/24`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Subnet {
    third: u8,
}

impl Subnet {
    const fn at(third: u8) -> Self {
        Self { third }
    }

    /// Returns the address of the bridge, which is in the machine's root namespace.
    pub fn bridge(self) -> Ipv4Addr {
        Ipv4Addr::new(10, 83, self.third, 1)
    }

    /// Returns a locally administered MAC address that ends with the bridge's IP address.
    pub fn bridge_mac(self) -> String {
        let [first, second, third, last] = self.bridge().octets();
        format!("06:00:{first:02x}:{second:02x}:{third:02x}:{last:02x}")
    }

    /// Returns the address of host `number`, which ranges from 1 to 200.
    pub fn host(self, number: u16) -> Ipv4Addr {
        let last = u8::try_from(10 + number.min(200)).unwrap_or(u8::MAX);
        Ipv4Addr::new(10, 83, self.third, last)
    }

    fn overlaps(self, network: Network) -> bool {
        let first = u32::from(Ipv4Addr::new(10, 83, self.third, 0));
        let shorter = network.prefix.min(24);
        let mask = if shorter == 0 { 0 } else { u32::MAX << (32 - shorter) };
        u32::from(network.address) & mask == first & mask
    }
}

impl std::fmt::Display for Subnet {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "10.83.{}.0/24", self.third)
    }
}

/// A network to which the machine already has a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Network {
    address: Ipv4Addr,
    prefix: u32,
}

/// Returns the first subnet for `name` that overlaps no network in `taken`.
pub fn choose(name: &str, taken: &[Network]) -> Option<Subnet> {
    // Hash the cell's name to pick the first subnet to try. FNV-1a is used because it is short; any
    // stable hash would do.
    let start = name
        .bytes()
        .fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
    (0..254)
        .map(|step| (start.wrapping_add(step) % 254 + 1) as u8)
        .map(Subnet::at)
        .find(|subnet| !taken.iter().any(|network| subnet.overlaps(*network)))
}

/// Parses the networks from `ip -json -4 route show table all`, except routes through the device
/// `own`.
pub fn networks_in_use(routes: &str, own: &str) -> Result<Vec<Network>> {
    #[derive(serde::Deserialize)]
    struct Route {
        dst: String,
        #[serde(default)]
        dev: String,
    }
    let routes: Vec<Route> =
        serde_json::from_str(routes).context("cannot parse the output of `ip -json route`")?;
    let parsed = routes.iter().filter(|route| route.dev != own).filter_map(|route| {
        let (address, prefix) = route.dst.split_once('/').unwrap_or((&route.dst, "32"));
        // Skip the `default` route, which occupies no subnet.
        let IpAddr::V4(address) = address.parse().ok()? else { return None };
        let prefix = prefix.parse().ok()?;
        (prefix > 0).then_some(Network { address, prefix })
    });
    Ok(parsed.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn network(text: &str) -> Network {
        let (address, prefix) = text.split_once('/').unwrap();
        Network { address: address.parse().unwrap(), prefix: prefix.parse().unwrap() }
    }

    #[test]
    fn subnet_choice_is_stable_per_name() {
        let first = choose("berth", &[]).unwrap();
        assert_eq!(choose("berth", &[]), Some(first));
        assert_ne!(choose("other", &[]), Some(first));
    }

    #[test]
    fn subnet_overlapping_existing_route_is_skipped() {
        let first = choose("berth", &[]).unwrap();
        let narrow = network(&format!("{}/32", first.host(3)));
        let second = choose("berth", &[narrow]).unwrap();
        assert_ne!(first, second);
        assert_eq!(choose("berth", &[network("10.83.0.0/16")]), None);
        assert_eq!(choose("berth", &[network("10.0.0.0/8")]), None);
        assert_eq!(choose("berth", &[network("10.84.0.0/16")]), Some(first));
    }

    #[test]
    fn default_route_and_own_bridge_do_not_block_a_subnet() {
        let routes = r#"[
            {"dst":"default","gateway":"192.0.2.1","dev":"eth0"},
            {"dst":"192.0.2.0/24","dev":"eth0"},
            {"type":"local","dst":"10.83.4.1","dev":"b-br"},
            {"dst":"10.83.5.0/24","dev":"c-br"}]"#;
        let taken = networks_in_use(routes, "b-br").unwrap();
        assert_eq!(taken, vec![network("192.0.2.0/24"), network("10.83.5.0/24")]);
    }

    #[test]
    fn hosts_and_bridge_get_distinct_addresses() {
        let subnet = Subnet::at(7);
        assert_eq!(subnet.to_string(), "10.83.7.0/24");
        assert_eq!(subnet.bridge().to_string(), "10.83.7.1");
        assert_eq!(subnet.host(1).to_string(), "10.83.7.11");
        assert_eq!(subnet.host(9).to_string(), "10.83.7.19");
    }
}
