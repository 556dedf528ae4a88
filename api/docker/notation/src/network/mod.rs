//! Renders networks as Docker does. `request` reads the body of `POST /networks/create`.

pub mod host_gateway;
pub mod nic;
mod options;
pub mod ports;
mod request;

pub use options::{ICC_OPTION, MTU_OPTION, ignored_options_warning};
pub use request::{Ipam, IpamConfig, NetworkRequest, read_address};

use self::request::{ATTACHABLE, OVERLAY_GIVEN, RANGE_GIVEN};
use super::filter::Filters;
use super::{Invalid, time};
use berth_model::command::NewNetwork;
use berth_model::container::NetworkMode;
use berth_model::network::{DEFAULT_NETWORK, MTU, Network, Subnet, Trust};
use berth_model::{ContainerVm, EndpointId, NetworkId, Timestamp};
use serde_json::{Map, Value, json};
use sha2::{Digest as _, Sha256};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;

/// Filters that `GET /networks` supports.
pub const FILTERS: &[&str] = &["dangling", "driver", "id", "label", "name", "scope", "type"];
/// Driver name reported for the networks that clients create, unless they ask for [`OVERLAY`].
pub const DRIVER: &str = "bridge";
/// The driver of swarm mode. Such a network differs from a bridge network only in how it is listed,
/// and in that it is removed when its endpoint leaves swarm mode.
pub const OVERLAY: &str = "overlay";
pub const LOCAL_SCOPE: &str = "local";
pub const SWARM_SCOPE: &str = "swarm";
/// Driver name reported for the external networks that operators create, which berth calls
/// container networks.
pub const EXTERNAL: &str = "external";
/// Name of Docker's predefined network for containers without networking.
pub const NONE: &str = "none";

const DEFAULT_SUBNET: Subnet = Subnet { address: Ipv4Addr::new(172, 17, 0, 0), prefix: 16 };
const DEFAULT_GATEWAY: Ipv4Addr = Ipv4Addr::new(172, 17, 0, 1);
/// Subnet of QEMU's user-mode network. Every container VM has a private, isolated instance of it.
const USER_SUBNET: Subnet = Subnet { address: Ipv4Addr::new(10, 0, 2, 0), prefix: 24 };
const USER_GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 2);

/// A network as Docker clients see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Listed<'a> {
    pub id: NetworkId,
    pub name: &'a str,
    pub driver: &'static str,
    pub scope: &'static str,
    /// The subnet and its gateway address.
    subnet: Option<(Subnet, Ipv4Addr)>,
    /// The network's record in the fleet. `None` for the predefined network `none`, and for the
    /// default network `bridge` until its first container is created.
    pub kept: Option<&'a Network>,
}

/// Returns true if `name` is reserved: clients can neither create nor remove such a network.
pub fn is_predefined(name: &str) -> bool {
    [DEFAULT_NETWORK, NONE, "host", "default"].contains(&name)
}

/// Whether a network with these stored options was created with the driver [`OVERLAY`].
pub fn is_overlay(options: &BTreeMap<String, String>) -> bool {
    options.contains_key(OVERLAY_GIVEN)
}

/// Finds a network by ID, then by name, then by ID prefix.
pub fn find<'a>(all: &[Listed<'a>], name_or_id: &str) -> Result<Listed<'a>, Invalid> {
    let named = all.iter().find(|network| network.id.to_string() == name_or_id);
    if let Some(found) = named.or_else(|| all.iter().find(|network| network.name == name_or_id)) {
        return Ok(*found);
    }
    let starts =
        |it: &&Listed<'a>| !name_or_id.is_empty() && it.id.to_string().starts_with(name_or_id);
    match all.iter().filter(starts).collect::<Vec<_>>()[..] {
        [found] => Ok(*found),
        [] => Err(Invalid::NotFound(format!("network {name_or_id} not found"))),
        [..] => Err(Invalid::bad(format!(
            "network {name_or_id} is ambiguous: several ids start with it"
        ))),
    }
}

/// Derives the id of a predefined network. The id is equal on every replica and unique per
/// endpoint.
pub fn predefined_id(endpoint: EndpointId, name: &str) -> NetworkId {
    let mut hash = Sha256::new();
    hash.update(endpoint.as_bytes());
    hash.update(name);
    NetworkId::from_bytes(hash.finalize().into())
}

/// Lists an endpoint's networks: the `stored` ones from the fleet plus the predefined ones.
/// `networks_supported` is true if the endpoint's hosts support networks.
pub fn all<'a>(
    endpoint: EndpointId,
    stored: impl Iterator<Item = &'a Network>,
    networks_supported: bool,
) -> Vec<Listed<'a>> {
    let mut all: Vec<Listed<'a>> = stored.map(Listed::of).collect();
    let predefined = |name, driver, subnet| {
        let id = predefined_id(endpoint, name);
        Listed { id, name, driver, scope: LOCAL_SCOPE, subnet, kept: None }
    };
    if !all.iter().any(|network| network.name == DEFAULT_NETWORK) {
        let subnet = if networks_supported {
            (DEFAULT_SUBNET, DEFAULT_GATEWAY)
        } else {
            (USER_SUBNET, USER_GATEWAY)
        };
        all.insert(0, predefined(DEFAULT_NETWORK, DRIVER, Some(subnet)));
    }
    all.push(predefined(NONE, "null", None));
    all
}

/// Returns the definition of `bridge`, the network for containers that specify no network.
pub fn default_network(endpoint: EndpointId) -> NewNetwork {
    NewNetwork {
        id: predefined_id(endpoint, DEFAULT_NETWORK),
        name: DEFAULT_NETWORK.to_owned(),
        subnet: Some(DEFAULT_SUBNET),
        gateway: Some(DEFAULT_GATEWAY),
        range: None,
        reserved: BTreeMap::new(),
        internal: false,
        mtu: MTU,
        options: BTreeMap::new(),
        labels: BTreeMap::new(),
        trust: Trust::Open,
        subnet6: None,
        outer: None,
    }
}

impl<'a> Listed<'a> {
    fn of(network: &'a Network) -> Listed<'a> {
        let (driver, scope) = match network.outer {
            Some(_) => (EXTERNAL, LOCAL_SCOPE),
            None if is_overlay(&network.options) => (OVERLAY, SWARM_SCOPE),
            None => (DRIVER, LOCAL_SCOPE),
        };
        Listed {
            id: network.id,
            name: &network.name,
            driver,
            scope,
            subnet: Some((network.subnet, network.gateway)),
            kept: Some(network),
        }
    }

    /// Returns true if `vm` is attached to this network, whether or not it is running.
    pub fn has(&self, vm: &ContainerVm) -> bool {
        match &vm.spec.network {
            NetworkMode::None => self.name == NONE,
            NetworkMode::Egress => self.name == DEFAULT_NETWORK,
            NetworkMode::Attached(attached) => {
                attached.nics.iter().any(|nic| nic.network == self.id)
            }
        }
    }

    /// Renders the network as `docker network inspect` does. `created` is the creation time of the
    /// network's endpoint. `running` yields the running containers attached to the network, and is
    /// empty for `docker network ls`.
    pub fn show<'b>(
        &self,
        created: Timestamp,
        running: impl Iterator<Item = &'b ContainerVm>,
    ) -> Value {
        let containers: Map<String, Value> =
            running.map(|vm| (vm.id.to_string(), self.member(vm))).collect();
        let empty = BTreeMap::new();
        let (options, labels) = match self.kept {
            Some(network) => (&network.options, &network.meta.labels),
            None => (&empty, &empty),
        };
        let mut options = options.clone();
        let attachable = options.remove(ATTACHABLE).is_some();
        options.remove(RANGE_GIVEN);
        options.remove(OVERLAY_GIVEN);
        json!({
            "Name": self.name,
            "Id": self.id.to_string(),
            "Created": time::show(self.kept.map_or(created, |network| network.meta.created_at)),
            "Scope": self.scope,
            "Driver": self.driver,
            "EnableIPv4": true,
            "EnableIPv6": self.kept.is_some_and(|network| network.subnet6.is_some()),
            "IPAM": {"Driver": "default", "Options": null, "Config": self.subnets()},
            "Internal": self.kept.is_some_and(|network| network.internal),
            "Attachable": attachable,
            "Ingress": false,
            "ConfigFrom": {"Network": ""},
            "ConfigOnly": false,
            "Containers": containers,
            "Options": options,
            "Labels": labels,
        })
    }

    fn subnets(&self) -> Value {
        let Some((subnet, gateway)) = self.subnet else { return json!([]) };
        let mut ipv4_config = json!({"Subnet": subnet.to_string(), "Gateway": gateway.to_string()});
        let mut ipv6_config = None;
        if let Some(network) = self.kept {
            ipv6_config = network.subnet6.map(|subnet6| {
                let gateway = subnet6.of(gateway).to_string();
                json!({"Subnet": subnet6.to_string(), "Gateway": gateway})
            });
            if network.range != subnet || network.options.contains_key(RANGE_GIVEN) {
                ipv4_config["IPRange"] = json!(network.range.to_string());
            }
            if !network.reserved.is_empty() {
                ipv4_config["AuxiliaryAddresses"] = json!(network.reserved);
            }
        }
        Value::Array([ipv4_config].into_iter().chain(ipv6_config).collect())
    }

    fn member(&self, vm: &ContainerVm) -> Value {
        let mut entry = json!({
            "Name": vm.name, "EndpointID": "", "MacAddress": "", "IPv4Address": "",
            "IPv6Address": "",
        });
        let nics = vm.spec.network.attachments().into_iter().flat_map(|attached| &attached.nics);
        for found in nics.filter(|found| found.network == self.id) {
            let prefix = self.subnet.map_or(0, |(subnet, _)| subnet.prefix);
            entry["EndpointID"] = json!(nic::endpoint_id(vm.id, self.id));
            entry["MacAddress"] = json!(nic::show_mac(found.mac));
            if found.address.is_unspecified() {
                continue;
            }
            entry["IPv4Address"] = json!(format!("{}/{prefix}", found.address));
            if let Some(subnet6) = self.kept.and_then(|network| network.subnet6) {
                let address = subnet6.of(found.address);
                entry["IPv6Address"] = json!(format!("{address}/{}", subnet6.prefix));
            }
        }
        entry
    }

    /// Returns true if the network matches `filters`. `is_used` is true if any service or
    /// container is attached, running or not.
    pub fn passes(&self, filters: &Filters, is_used: bool) -> Result<bool, Invalid> {
        let id = self.id.to_string();
        let predefined = is_predefined(self.name);
        let kind = if predefined { "builtin" } else { "custom" };
        let empty = BTreeMap::new();
        let labels = self.kept.map_or(&empty, |network| &network.meta.labels);
        // The `dangling` filter selects unused networks, but never a predefined network.
        let dangling = !predefined && !is_used;
        Ok(filters.boolean("dangling")?.is_none_or(|wanted| wanted == dangling)
            && filters.pass("name", |wanted| self.name.contains(wanted))
            && filters.pass("id", |wanted| id.starts_with(wanted))
            && filters.pass("driver", |wanted| wanted == self.driver)
            && filters.pass("scope", |wanted| wanted == self.scope)
            && filters.pass("type", |wanted| wanted == kind)
            && filters.pass_labels(labels))
    }
}

#[cfg(test)]
mod tests;
