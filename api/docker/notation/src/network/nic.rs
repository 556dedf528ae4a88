//! A container's attachment to a network: reads the client's options, and renders the result.

use super::{self as network, NONE, ports};
use crate::container::InspectContext;
use crate::container::request::{CreateRequest, HostConfig};
use crate::{Invalid, POD_ADVICE, pod_advice};
use berth_model::container::NetworkMode;
use berth_model::network::{DEFAULT_NETWORK, LinkTarget, Nic, mac_of};
use berth_model::{ContainerId, ContainerVm, NetworkId, Rates, VmState, notation};
use bollard_stubs::models::{EndpointIpamConfig, EndpointSettings, NetworkSettings};
use serde::Deserialize;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use std::collections::BTreeMap;

const NO_IP6: &str = concat!(
    "a container's IPv6 address is derived from its IPv4 address; use --ip instead of --ip6, or ",
    pod_advice!()
);
/// Driver options that limit a container's outbound and inbound rate, in bytes per second.
const RATE_OUT: &str = "berth.rate.out";
const RATE_IN: &str = "berth.rate.in";
/// Lowest network rate limit that a container may request, in bytes per second. At a lower rate,
/// one full-size Ethernet frame would be delayed for longer than a client would wait.
const RATE_MIN: u64 = 1_000;

/// The fields of Docker's `EndpointSettings` that a request may contain.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EndpointRequest {
    #[serde(rename = "IPAMConfig")]
    pub ipam_config: Option<AddressRequest>,
    pub links: Option<Vec<String>>,
    pub mac_address: Option<String>,
    pub aliases: Option<Vec<String>>,
    pub driver_opts: Option<BTreeMap<String, String>>,
    pub gw_priority: Option<i64>,
    /// Set, like `endpoint_id`, when the client copied these settings from another container's
    /// inspect output. This field does not request an IP address. It serves only to detect whether
    /// `mac_address` was generated from that address.
    #[serde(rename = "IPAddress")]
    pub ip_address: Option<String>,
    #[serde(rename = "EndpointID")]
    pub endpoint_id: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct AddressRequest {
    #[serde(rename = "IPv4Address")]
    pub ipv4: Option<String>,
    #[serde(rename = "IPv6Address")]
    pub ipv6: Option<String>,
}

pub use berth_model::container::definition::NicOptions;

impl EndpointRequest {
    pub fn validate(&self) -> Result<NicOptions, Invalid> {
        let non_empty = |text: &Option<String>| text.clone().filter(|text| !text.is_empty());
        let addresses = self.ipam_config.clone().unwrap_or_default();
        if non_empty(&addresses.ipv6).is_some() {
            return Err(Invalid::bad(NO_IP6));
        }
        // If the client copied these settings from another container's inspect output, ignore a MAC
        // address that was generated from that container's IP address.
        let old_address = self.ip_address.as_ref().and_then(|text| text.parse().ok());
        let mac = non_empty(&self.mac_address).map(|text| read_mac(&text)).transpose()?;
        let copied = non_empty(&self.endpoint_id).is_some();
        let mac = mac.filter(|mac| !copied || old_address.map(mac_of) != Some(*mac));
        let address =
            non_empty(&addresses.ipv4).map(|text| network::read_address(&text)).transpose()?;
        let priority = self.gw_priority.unwrap_or(0);
        Ok(NicOptions {
            address,
            mac,
            copied,
            aliases: self.aliases.clone().unwrap_or_default(),
            links: self.links.iter().flatten().map(|text| read_link(text)).collect(),
            priority: i32::try_from(priority)
                .map_err(|_| Invalid::bad(format!("invalid GwPriority: {priority}")))?,
            rates: self.driver_opts.as_ref().map(rates).transpose()?.unwrap_or_default(),
        })
    }
}

/// Parses the rate limits from the driver options. Rejects any other option.
pub fn rates(options: &BTreeMap<String, String>) -> Result<Rates, Invalid> {
    let mut rates = Rates::default();
    for (option, value) in options {
        let rate = match option.as_str() {
            RATE_OUT => &mut rates.out,
            RATE_IN => &mut rates.into,
            _ => {
                return Err(Invalid::bad(format!(
                    "unknown network endpoint option \"{option}\"; supported options: {RATE_OUT} \
                     and {RATE_IN}, in bytes per second; for other options, {POD_ADVICE}"
                )));
            }
        };
        *rate = read_rate(value).ok_or_else(|| {
            Invalid::bad(format!(
                "invalid {option}: {value:?}; specify bytes per second, at least 1k, such as 500k, \
                 10M or 1G"
            ))
        })?;
    }
    Ok(rates)
}

/// Parses a network rate such as `10M`, with suffixes in powers of 1,000. Suffixes are
/// case-insensitive, because the Docker CLI lowercases the value of `--network`.
fn read_rate(text: &str) -> Option<u64> {
    notation::rate(text).filter(|rate| *rate >= RATE_MIN)
}

/// Returns the networks in a create request, by the name or id that the client used. The network of
/// `NetworkMode` is first. As in Docker Engine, `bridge` is added only if no other network is
/// requested.
pub fn requested_networks(request: &CreateRequest) -> Result<Vec<(String, NicOptions)>, Invalid> {
    let default_config = HostConfig::default();
    let host = request.host_config.as_ref().unwrap_or(&default_config);
    let mode = canonical_network_name(host.network_mode.as_deref().unwrap_or_default());
    let config = request.networking_config.iter();
    let endpoints = config.flat_map(|config| config.endpoints_config.iter().flatten());
    let networks = endpoints.map(|(name, endpoint)| {
        let nic_options = endpoint.clone().unwrap_or_default().validate()?;
        Ok((canonical_network_name(name).to_owned(), nic_options))
    });
    let mut networks = networks.collect::<Result<Vec<_>, Invalid>>()?;
    match networks.iter().position(|(name, _)| name == mode) {
        Some(position) => networks[..=position].rotate_right(1),
        None if networks.is_empty() || mode != DEFAULT_NETWORK => {
            networks.insert(0, (mode.to_owned(), NicOptions::default()));
        }
        None => {}
    }
    let Some((_, first)) = networks.first_mut() else { return Ok(networks) };
    for link in host.links.iter().flatten().map(|text| read_link(text)) {
        if !first.links.contains(&link) {
            first.links.push(link);
        }
    }
    if let Some(text) = request.mac_address.as_ref().filter(|text| !text.is_empty()) {
        let mac = read_mac(text)?;
        if first.mac.is_some_and(|own| own != mac) {
            return Err(Invalid::bad(
                "the container-wide MAC address must match the endpoint-specific MAC address for the \
                 main network, or be left empty",
            ));
        }
        first.mac = Some(mac);
    }
    Ok(networks)
}

pub fn canonical_network_name(name: &str) -> &str {
    if matches!(name, "" | "default") { DEFAULT_NETWORK } else { name }
}

/// Parses a link: `db:database`, `db` alone, or `/db:/web/database` as inspect shows it.
pub fn read_link(text: &str) -> (String, String) {
    let (container, alias) = text.split_once(':').unwrap_or((text, text));
    let alias = alias.rsplit_once('/').map_or(alias, |(_, last)| last);
    (container.trim_start_matches('/').to_owned(), alias.to_owned())
}

pub fn linked_name(linked: &LinkTarget, context: &InspectContext<'_>) -> String {
    match linked {
        LinkTarget::Container(id) => {
            context.linked.get(id).map_or_else(|| id.short(), |name| (*name).to_owned())
        }
        LinkTarget::Named(name) => name.clone(),
    }
}

/// Parses a MAC address such as `02:42:ac:11:00:02`. Rejects the all-zero address.
pub fn read_mac(text: &str) -> Result<[u8; 6], Invalid> {
    let invalid = || Invalid::bad(format!("invalid MAC address: {text}"));
    let separator = if text.contains('-') { '-' } else { ':' };
    let parts = text.split(separator).map(|part| {
        let digits = part.len() == 2 && part.bytes().all(|byte| byte.is_ascii_hexdigit());
        digits.then(|| u8::from_str_radix(part, 16).ok()).flatten().ok_or_else(invalid)
    });
    let bytes = parts.collect::<Result<Vec<u8>, Invalid>>()?;
    let mac: [u8; 6] = bytes.try_into().map_err(|_| invalid())?;
    if mac == [0; 6] { Err(invalid()) } else { Ok(mac) }
}

pub fn show_mac(mac: [u8; 6]) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

/// Derives Docker's `EndpointID`, which identifies a container's attachment to a network.
pub fn endpoint_id(container: ContainerId, network: NetworkId) -> String {
    let mut hash = Sha256::new();
    hash.update(container.as_bytes());
    hash.update(network.as_bytes());
    hash.finalize().iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Returns Docker's `NetworkMode` for a container VM that was not created through the Docker API.
pub fn network_mode(network: &NetworkMode) -> &'static str {
    match network {
        NetworkMode::None => NONE,
        NetworkMode::Egress | NetworkMode::Attached(_) => DEFAULT_NETWORK,
    }
}

/// Returns the network that `docker ps` reports as the container's network mode.
pub fn first_network<'a>(vm: &ContainerVm, context: &InspectContext<'a>) -> &'a str {
    let first = vm.spec.network.attachments().and_then(|attached| attached.nics.first());
    let network = first.and_then(|nic| context.networks.iter().find(|it| it.id == nic.network));
    network.map_or(network_mode(&vm.spec.network), |network| network.name.as_str())
}

pub fn network_settings(vm: &ContainerVm, context: &InspectContext<'_>) -> NetworkSettings {
    let networks = match &vm.spec.network {
        NetworkMode::Attached(attached) => {
            attached.nics.iter().map(|nic| settings(vm, nic, context)).collect()
        }
        mode @ (NetworkMode::None | NetworkMode::Egress) => {
            let name = network_mode(mode);
            let id = network::predefined_id(vm.endpoint(), name);
            [(name.to_owned(), empty_settings(id))].into()
        }
    };
    NetworkSettings {
        sandbox_id: Some(String::new()),
        sandbox_key: Some(String::new()),
        ports: Some(ports::bound(vm, context)),
        networks: Some(networks),
    }
}

/// Returns endpoint settings without addresses, as shown for a stopped container.
fn empty_settings(network: NetworkId) -> EndpointSettings {
    EndpointSettings {
        network_id: Some(network.to_string()),
        endpoint_id: Some(String::new()),
        gateway: Some(String::new()),
        ip_address: Some(String::new()),
        ip_prefix_len: Some(0),
        mac_address: Some(String::new()),
        ..EndpointSettings::default()
    }
}

/// Returns a NIC's settings, keyed by network name, or by network id if the network was removed.
fn settings(
    vm: &ContainerVm,
    nic: &Nic,
    context: &InspectContext<'_>,
) -> (String, EndpointSettings) {
    let network = context.networks.iter().find(|network| network.id == nic.network);
    let mut endpoint = empty_settings(nic.network);
    endpoint.ipam_config = nic.fixed.then(|| EndpointIpamConfig {
        ipv4_address: Some(nic.address.to_string()),
        ..EndpointIpamConfig::default()
    });
    let links = nic.links.iter();
    let links = links.map(|(alias, linked)| format!("{}:{alias}", linked_name(linked, context)));
    endpoint.links = Some(links.collect::<Vec<_>>()).filter(|links| !links.is_empty());
    endpoint.aliases = Some(nic.aliases.clone()).filter(|aliases| !aliases.is_empty());
    endpoint.gw_priority = Some(nic.priority.into());
    if nic.rates != Rates::default() {
        endpoint.driver_opts = Some(options(nic.rates).into_iter().collect());
    }
    // Container names are not resolved on the default network or on external networks.
    if network.is_some_and(|network| !network.is_default() && network.outer.is_none()) {
        endpoint.dns_names = Some(names(vm, nic));
    }
    // Show a MAC address that the client set even if the container is not running. A generated MAC
    // address is recognized by its last four bytes, which equal the NIC's IPv4 address.
    if network.is_some_and(|network| network.outer.is_none())
        && nic.mac[2..] != nic.address.octets()
    {
        endpoint.mac_address = Some(show_mac(nic.mac));
    }
    if let Some(network) = network
        && matches!(vm.state, VmState::Running { .. })
    {
        endpoint.endpoint_id = Some(endpoint_id(vm.id, nic.network));
        endpoint.gateway = Some(network.gateway.to_string());
        endpoint.mac_address = Some(show_mac(nic.mac));
        // On an external network, the NIC has no IP address until that network's DHCP server
        // assigns one.
        if !nic.address.is_unspecified() {
            endpoint.ip_address = Some(nic.address.to_string());
            endpoint.ip_prefix_len = Some(network.subnet.prefix.into());
        }
        if let Some(subnet6) = network.subnet6 {
            endpoint.ipv6_gateway = Some(subnet6.of(network.gateway).to_string());
            endpoint.global_ipv6_address = Some(subnet6.of(nic.address).to_string());
            endpoint.global_ipv6_prefix_len = Some(subnet6.prefix.into());
        }
    }
    (network.map_or_else(|| nic.network.to_string(), |network| network.name.clone()), endpoint)
}

/// Converts rate limits to driver options. Inverse of [`rates`].
pub(crate) fn options(rates: Rates) -> BTreeMap<String, String> {
    let limited = [(RATE_OUT, rates.out), (RATE_IN, rates.into)].into_iter();
    let limited = limited.filter(|(_, rate)| *rate > 0);
    limited.map(|(option, rate)| (option.to_owned(), rate.to_string())).collect()
}

/// Returns the DNS names under which other containers on the network resolve `vm`.
fn names(vm: &ContainerVm, nic: &Nic) -> Vec<String> {
    let mut names = vec![vm.name.clone()];
    let implicit_names = [vm.id.short(), vm.spec.hostname.clone()];
    for name in nic.aliases.iter().cloned().chain(implicit_names) {
        if !name.is_empty() && !names.contains(&name) {
            names.push(name);
        }
    }
    names
}

/// Completes `Networks` in the inspect output: adds the fields that Docker Engine shows even when
/// they are empty, and shows `DriverOpts` exactly as the create request wrote them.
pub fn complete(networks: &mut Value, request: &CreateRequest) {
    let config = request.networking_config.as_ref();
    let requested = config.and_then(|config| config.endpoints_config.as_ref());
    for (name, endpoint) in networks.as_object_mut().into_iter().flatten() {
        let Some(members) = endpoint.as_object_mut() else { continue };
        for member in ["IPAMConfig", "Links", "Aliases", "DriverOpts", "DNSNames"] {
            members.entry(member).or_insert(Value::Null);
        }
        for member in ["IPv6Gateway", "GlobalIPv6Address"] {
            members.entry(member).or_insert(json!(""));
        }
        for member in ["GwPriority", "GlobalIPv6PrefixLen"] {
            members.entry(member).or_insert(json!(0));
        }
        let requested_options =
            requested.and_then(|requested| requested.get(name)?.as_ref()?.driver_opts.as_ref());
        let is_same = |rates| endpoint["DriverOpts"] == json!(options(rates));
        if let Some(requested_options) = requested_options
            .filter(|requested_options| rates(requested_options).is_ok_and(is_same))
        {
            endpoint["DriverOpts"] = json!(requested_options);
        }
    }
}

/// Adapts `Networks` in the inspect output to API versions before 1.45, which list the container's
/// short ID in `Aliases`. `has_names` is false for versions before 1.44, which have no `DNSNames`
/// field.
pub fn show_to_older(networks: &mut Value, container: ContainerId, has_names: bool) {
    for (_, endpoint) in networks.as_object_mut().into_iter().flatten() {
        let Some(members) = endpoint.as_object_mut() else { continue };
        // Add no alias on a network without DNS names, such as the default network.
        if !members.get("DNSNames").is_some_and(Value::is_array) {
            continue;
        }
        let mut aliases =
            members.get("Aliases").and_then(Value::as_array).cloned().unwrap_or_default();
        if !aliases.contains(&json!(container.short())) {
            aliases.push(json!(container.short()));
        }
        members.insert("Aliases".to_owned(), Value::Array(aliases));
        if !has_names {
            members.remove("DNSNames");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(body: Value) -> String {
        let networks = CreateRequest::read(body).and_then(|request| requested_networks(&request));
        match networks {
            Ok(networks) => {
                let names = networks.iter().map(|(name, _)| name.as_str());
                names.collect::<Vec<_>>().join(" ")
            }
            Err(invalid) => invalid.to_string(),
        }
    }

    #[test]
    fn network_mode_selects_first_network_and_bridge_is_only_a_fallback() {
        assert_eq!(check(json!({})), "bridge");
        assert_eq!(check(json!({"HostConfig": {"NetworkMode": "default"}})), "bridge");
        assert_eq!(check(json!({"HostConfig": {"NetworkMode": "web"}})), "web");
        let both = |mode: &str| {
            let endpoints = json!({"EndpointsConfig": {"back": {}, "front": null}});
            check(json!({"HostConfig": {"NetworkMode": mode}, "NetworkingConfig": endpoints}))
        };
        assert_eq!(both("front"), "front back");
        assert_eq!(both("default"), "back front");
        assert_eq!(both("web"), "web back front");
    }

    #[test]
    fn container_wide_mac_and_links_apply_to_first_network() {
        let body = json!({
            "MacAddress": "02:42:0A:00:00:05",
            "HostConfig": {"NetworkMode": "web", "Links": ["db:database", "/cache", "/db:/web/database"]},
        });
        let found = requested_networks(&CreateRequest::read(body).unwrap()).unwrap().remove(0).1;
        assert_eq!(found.mac, Some([2, 0x42, 10, 0, 0, 5]));
        let links = [("db", "database"), ("cache", "cache")];
        assert_eq!(found.links, links.map(|(name, alias)| (name.to_owned(), alias.to_owned())));
        let other = json!({
            "MacAddress": "02:42:0a:00:00:05",
            "NetworkingConfig": {"EndpointsConfig": {"web": {"MacAddress": "02:42:0a:00:00:06"}}},
        });
        assert!(check(other).starts_with("the container-wide MAC address"));
    }

    #[test]
    fn malformed_ip_and_mac_addresses_are_refused() {
        let endpoint = |endpoint: Value| {
            check(json!({"NetworkingConfig": {"EndpointsConfig": {"web": endpoint}}}))
        };
        assert_eq!(endpoint(json!({"IPAMConfig": {"IPv4Address": "10.0.0.5"}})), "web");
        assert_eq!(endpoint(json!({"IPAMConfig": {"IPv6Address": "fd00::5"}})), NO_IP6);
        let invalid = endpoint(json!({"IPAMConfig": {"IPv4Address": "10.0.0"}}));
        assert_eq!(invalid, "invalid IPv4 address: 10.0.0");
        for mac in ["02:42", "02:42:0a:00:00:0x", "+2:42:0a:00:00:01", "00:00:00:00:00:00"] {
            let text = endpoint(json!({"MacAddress": mac}));
            assert_eq!(text, format!("invalid MAC address: {mac}"));
        }
    }

    #[test]
    fn generated_addresses_copied_from_inspect_are_ignored() {
        let read = |mac: &str| {
            let shown = json!({"EndpointID": "e1", "IPAddress": "10.0.0.6", "MacAddress": mac});
            serde_json::from_value::<EndpointRequest>(shown).unwrap().validate().unwrap()
        };
        assert_eq!(read("02:42:0a:00:00:06"), NicOptions { copied: true, ..NicOptions::default() });
        assert_eq!(read("02:42:0a:00:00:07").mac, Some([2, 0x42, 10, 0, 0, 7]));
    }

    #[test]
    fn rate_limits_are_parsed_and_invalid_values_refused() {
        let read =
            |option: &str, value: &str| rates(&[(option.to_owned(), value.to_owned())].into());
        for (value, bytes) in [
            ("1000", 1000),
            ("500k", 500_000),
            ("10M", 10_000_000),
            ("1.5 M", 1_500_000),
            ("10m", 10_000_000),
            ("2G", 2_000_000_000),
        ] {
            assert_eq!(read(RATE_OUT, value), Ok(Rates { out: bytes, into: 0 }));
            assert_eq!(read(RATE_IN, value), Ok(Rates { out: 0, into: bytes }));
        }
        for value in ["", "0", "999", "0k", "k", "-1k", "1,5M", "1kk", "99999999999G"] {
            let refused = read(RATE_OUT, value).unwrap_err().to_string();
            assert!(refused.starts_with("invalid berth.rate.out"), "{value}: {refused}");
        }
        let refused = read("com.docker.network.endpoint.ifname", "eth7").unwrap_err().to_string();
        assert!(refused.contains("ifname") && refused.contains(RATE_IN), "{refused}");
        let limits = Rates { out: 10_000_000, into: 1000 };
        assert_eq!(rates(&options(limits)), Ok(limits));
    }

    #[test]
    fn older_api_versions_list_short_id_as_alias() {
        let container = ContainerId::from_bytes([7; 32]);
        let networks = json!({"bridge": {}, "web": {"Aliases": ["a"], "DNSNames": ["web", "a"]}});
        let shown = |has_names| {
            let mut networks = networks.clone();
            show_to_older(&mut networks, container, has_names);
            networks
        };
        assert_eq!(shown(true)["web"]["Aliases"], json!(["a", container.short()]));
        assert_eq!(shown(true)["web"]["DNSNames"], json!(["web", "a"]));
        let oldest = json!({"bridge": {}, "web": {"Aliases": ["a", container.short()]}});
        assert_eq!(shown(false), oldest);
    }
}
