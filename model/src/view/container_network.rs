//! Container networks: external networks on which an endpoint's container VMs have their own
//! addresses.

use super::bounds;
use crate::network::{KeptAddresses, Trust};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ContainerNetworkView {
    /// Network name that Docker clients use.
    pub name: String,
    /// Uplink name, from `networks` in the host configuration.
    pub uplink: String,
    pub subnet: String,
    pub gateway: String,
    /// Range from which addresses are allocated. Absent with DHCP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub range: Option<String>,
    /// Whether addresses come from a DHCP server on the network.
    pub dhcp: bool,
    /// DNS servers.
    pub dns: Vec<String>,
    pub trust: Trust,
    /// Which addresses stopped container VMs keep. Absent with DHCP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_addresses: Option<KeptAddresses>,
    /// Names of the hosts that reach the network. Attached container VMs run only on these hosts.
    pub hosts: Vec<String>,
    /// Number of attached container VMs, including stopped ones.
    pub container_vms: u32,
}

/// The body of `PUT /v1/endpoints/{endpoint}/container-networks/{name}`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ContainerNetworkRequest {
    /// Uplink name, from `networks` in the host configuration.
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
    pub uplink: String,
    /// IPv4 subnet, such as `10.7.0.0/24`.
    #[schemars(length(max = bounds::SUBNET_MAX), regex(pattern = bounds::SUBNET))]
    pub subnet: String,
    #[schemars(length(max = bounds::IPV4_MAX), regex(pattern = bounds::IPV4))]
    pub gateway: String,
    /// Range from which addresses are allocated. Defaults to the whole subnet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = bounds::SUBNET_MAX), regex(pattern = bounds::SUBNET))]
    pub range: Option<String>,
    /// Get addresses from a DHCP server on the network instead of a range.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dhcp: bool,
    /// IPv4 addresses of DNS servers. `dhcp` requires at least one, because only addresses are
    /// taken from the DHCP server.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(schema_with = "bounds::dns")]
    pub dns: Vec<String>,
    /// Trust level: which connections are allowed. Defaults to `published`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trust: Option<Trust>,
    /// Which addresses stopped container VMs keep. Defaults to `drawn`. Not allowed with `dhcp`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_addresses: Option<KeptAddresses>,
}
