//! This machine's network interfaces, as `ip` lists them.

use serde::Deserialize;
use serde::de::DeserializeOwned;
use std::net::{IpAddr, Ipv4Addr};
use std::process::Command;

#[derive(Deserialize)]
pub struct Interface {
    pub ifname: String,
    pub mtu: u32,
    #[serde(default)]
    addr_info: Vec<Address>,
}

#[derive(Deserialize)]
struct Address {
    local: IpAddr,
    scope: String,
}

#[derive(Deserialize)]
struct Route {
    dev: Option<String>,
}

/// Returns the interface that has the address `ip`.
pub fn with(ip: IpAddr) -> Option<Interface> {
    let mut all = list::<Interface>(&["address"]).into_iter();
    all.find(|interface| interface.addr_info.iter().any(|address| address.local == ip))
}

/// Returns a global address, preferring the interface with the default route and then IPv4. Falls
/// back to loopback.
pub fn main_address() -> IpAddr {
    let default = list::<Route>(&["route", "show", "default"]).into_iter().find_map(|it| it.dev);
    let interfaces = list::<Interface>(&["address"]);
    let all =
        interfaces.iter().flat_map(|it| it.addr_info.iter().map(move |address| (it, address)));
    let global = all.filter(|(_, address)| address.scope == "global");
    let best = global.min_by_key(|(it, address)| {
        (Some(&it.ifname) != default.as_ref(), address.local.is_ipv6())
    });
    best.map_or(Ipv4Addr::LOCALHOST.into(), |(_, address)| address.local)
}

/// Runs `ip -json` and parses its output. Returns an empty list if iproute2 is missing.
fn list<T: DeserializeOwned>(arguments: &[&str]) -> Vec<T> {
    let program = berth_cli_base::tools::find("ip");
    let output = program.and_then(|ip| Command::new(ip).arg("-json").args(arguments).output().ok());
    output.and_then(|output| serde_json::from_slice(&output.stdout).ok()).unwrap_or_default()
}
