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

/// The interface that has this address.
pub fn with(ip: IpAddr) -> Option<Interface> {
    let mut all = list::<Interface>(&["address"]).into_iter();
    all.find(|interface| interface.addr_info.iter().any(|address| address.local == ip))
}

/// Of the interface with the default route, else of any; IPv4 first. Loopback if there is none.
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

/// Empty without iproute2.
fn list<T: DeserializeOwned>(arguments: &[&str]) -> Vec<T> {
    let program = berth_cli_base::tools::find("ip");
    let output = program.and_then(|ip| Command::new(ip).arg("-json").args(arguments).output().ok());
    output.and_then(|output| serde_json::from_slice(&output.stdout).ok()).unwrap_or_default()
}
