//! The body of `POST /networks/create`.

use super::options::{self, NetworkOptions};
use crate::{Invalid, POD_ADVICE};
use berth_model::NetworkId;
use berth_model::command::NewNetwork;
use berth_model::network::{KeptAddresses, Subnet, Subnet6};
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr};

/// Keys under which a network's options record requested settings that have no effect but that
/// `docker network inspect` must echo. These keys are hidden from clients.
pub const ATTACHABLE: &str = "berth.requested.attachable";
pub const RANGE_GIVEN: &str = "berth.requested.ip-range";
pub const OVERLAY_GIVEN: &str = "berth.requested.overlay";

/// Placeholder that asks the fleet to allocate an IPv6 subnet.
const AUTO_SUBNET6: Subnet6 = Subnet6 { address: Ipv6Addr::UNSPECIFIED, prefix: 64 };

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkRequest {
    pub name: Option<String>,
    pub driver: Option<String>,
    pub scope: Option<String>,
    pub internal: Option<bool>,
    pub attachable: Option<bool>,
    #[serde(rename = "IPAM")]
    pub ipam: Option<Ipam>,
    #[serde(rename = "EnableIPv6")]
    pub enable_ipv6: Option<bool>,
    pub options: Option<BTreeMap<String, String>>,
    pub labels: Option<BTreeMap<String, String>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Ipam {
    pub config: Option<Vec<IpamConfig>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct IpamConfig {
    pub subnet: Option<String>,
    #[serde(rename = "IPRange")]
    pub ip_range: Option<String>,
    pub gateway: Option<String>,
    pub auxiliary_addresses: Option<BTreeMap<String, String>>,
}

impl IpamConfig {
    fn is_ipv6(&self) -> bool {
        self.subnet.as_ref().is_some_and(|subnet| subnet.contains(':'))
    }
}

impl NetworkRequest {
    /// Deserializes a body that has passed `fields::check_network_create`.
    pub fn read(checked: Value) -> Result<Self, Invalid> {
        serde_json::from_value(checked)
            .map_err(|error| Invalid::bad(format!("invalid network configuration: {error}")))
    }

    /// Validates the request and converts it into a network definition.
    pub fn new_network(self, id: NetworkId) -> Result<NewNetwork, Invalid> {
        let name = self.name.unwrap_or_default();
        check_name(&name)?;
        let scope = self.scope.unwrap_or_default().to_ascii_lowercase();
        let is_overlay = read_driver(self.driver.as_deref().unwrap_or_default(), &scope)?;
        let mut options = self.options.unwrap_or_default();
        // Store the value `auto` of the address retention option as `drawn`, the value's name in
        // earlier releases, because older schedulers accept only that name.
        if let Some(policy) =
            options.get_mut(KeptAddresses::OPTION).filter(|value| *value == "auto")
        {
            KeptAddresses::Drawn.name().clone_into(policy);
        }
        let internal = self.internal.unwrap_or(false);
        let NetworkOptions { mtu, trust, ipv6 } = options::read(&options, internal)?;
        let configs = self.ipam.unwrap_or_default().config.unwrap_or_default();
        let (configs6, mut configs): (Vec<_>, Vec<_>) =
            configs.into_iter().partition(IpamConfig::is_ipv6);
        if configs.len() > 1 || configs6.len() > 1 {
            return Err(Invalid::bad(
                "a network has at most one IPv4 subnet and one IPv6 subnet; create another network \
                 for each further subnet",
            ));
        }
        // An explicit IPv6 subnet enables IPv6, because clients send `EnableIPv6: false` even with
        // such a subnet.
        let auto_subnet6 = self.enable_ipv6.unwrap_or(ipv6).then_some(AUTO_SUBNET6);
        let config = configs.pop().unwrap_or_default();
        let subnet = non_empty(config.subnet).map(|text| read_subnet(&text)).transpose()?;
        let range = non_empty(config.ip_range).map(|text| read_subnet(&text)).transpose()?;
        let gateway = non_empty(config.gateway).map(|text| read_address(&text)).transpose()?;
        let subnet6 = configs6.into_iter().next().map(|config| read_subnet6(config, gateway));
        let subnet6 = subnet6.transpose()?.or(auto_subnet6);
        let reserved = config.auxiliary_addresses.unwrap_or_default().into_iter();
        let reserved = reserved.map(|(name, text)| Ok((name, read_address(&text)?)));
        let reserved = reserved.collect::<Result<BTreeMap<_, _>, Invalid>>()?;
        if subnet.is_none() && (range.is_some() || gateway.is_some() || !reserved.is_empty()) {
            return Err(Invalid::bad(
                "a gateway, an IP range and auxiliary addresses need a subnet; specify it with \
                 --subnet",
            ));
        }
        let range_equals_subnet = range.is_some() && range == subnet;
        for (option, is_set) in [
            (ATTACHABLE, self.attachable == Some(true)),
            (RANGE_GIVEN, range_equals_subnet),
            (OVERLAY_GIVEN, is_overlay),
        ] {
            options.extend(is_set.then(|| (option.to_owned(), String::new())));
        }
        Ok(NewNetwork {
            id,
            name,
            subnet,
            gateway,
            range,
            reserved,
            internal,
            mtu,
            options,
            labels: self.labels.unwrap_or_default(),
            trust,
            subnet6,
            outer: None,
        })
    }
}

fn non_empty(text: Option<String>) -> Option<String> {
    text.filter(|text| !text.is_empty())
}

fn check_name(name: &str) -> Result<(), Invalid> {
    let is_valid = name.len() <= 255
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c));
    if is_valid {
        return Ok(());
    }
    Err(Invalid::bad(format!(
        "invalid network name: {name:?}; only [a-zA-Z0-9][a-zA-Z0-9_.-]* is allowed"
    )))
}

/// Checks the driver and the scope, and returns whether they select an overlay network.
fn read_driver(driver: &str, scope: &str) -> Result<bool, Invalid> {
    match driver {
        "" => Ok(scope == super::SWARM_SCOPE),
        super::DRIVER if scope != super::SWARM_SCOPE => Ok(false),
        super::OVERLAY if scope != super::LOCAL_SCOPE => Ok(true),
        super::DRIVER | super::OVERLAY => Err(Invalid::bad(
            "Scope is refused: the driver bridge has the scope local, and overlay has the scope \
             swarm, although both span all hosts; leave --scope out",
        )),
        "macvlan" | "ipvlan" | super::EXTERNAL => Err(Invalid::bad(
            "container networks are created by an operator with berth network set; docker network \
             ls then lists them, and --network joins one",
        )),
        other => Err(Invalid::NotFound(format!("plugin \"{other}\" not found"))),
    }
}

fn read_subnet(text: &str) -> Result<Subnet, Invalid> {
    text.parse().map_err(|error| Invalid::bad(format!("invalid subnet: {error}")))
}

/// Parses a network's IPv6 subnet. Only the prefix is configurable, because each container's IPv6
/// address is the prefix plus the container's IPv4 address. An IPv6 gateway is accepted only if it
/// is derived in that way from the IPv4 `gateway`, as in the output of inspect.
fn read_subnet6(config: IpamConfig, gateway: Option<Ipv4Addr>) -> Result<Subnet6, Invalid> {
    let text = config.subnet.unwrap_or_default();
    let subnet: Subnet6 =
        text.parse().map_err(|error| Invalid::bad(format!("invalid subnet: {error}")))?;
    let is_derived = |text: &String| gateway.is_some_and(|v4| text.parse() == Ok(subnet.of(v4)));
    let other_gateway = non_empty(config.gateway).filter(|text| !is_derived(text));
    let reserved = config.auxiliary_addresses.unwrap_or_default();
    if non_empty(config.ip_range).or(other_gateway).is_some() || !reserved.is_empty() {
        return Err(Invalid::bad(format!(
            "IPv6 addresses, including the gateway's, are derived from the IPv4 addresses; specify \
             only the subnet, or {POD_ADVICE}"
        )));
    }
    Ok(subnet)
}

/// Parses an IPv4 address.
pub fn read_address(text: &str) -> Result<Ipv4Addr, Invalid> {
    text.parse().map_err(|_| Invalid::bad(format!("invalid IPv4 address: {text}")))
}
