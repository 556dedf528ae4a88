//! Container networks: those of the building on which an endpoint's container VMs have addresses of their own.

use super::bounds;
use crate::network::{KeptAddresses, Trust};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ContainerNetworkView {
    /// By which clients join it.
    pub name: String,
    /// Network of the building, as configurations of hosts name it.
    pub uplink: String,
    pub subnet: String,
    pub gateway: String,
    /// From which addresses are given; absent if a server there gives them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub range: Option<String>,
    /// Addresses come from a server there.
    pub dhcp: bool,
    /// Name servers.
    pub dns: Vec<String>,
    pub trust: Trust,
    /// Which addresses stay those of container VMs that are down; absent if a server there gives them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_addresses: Option<KeptAddresses>,
    /// Names of the hosts that reach it: nowhere else container VMs run that are on it.
    pub hosts: Vec<String>,
    /// On it, those that do not run as well.
    pub container_vms: u32,
}

/// The body of `PUT /v1/endpoints/{endpoint}/container-networks/{name}`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ContainerNetworkRequest {
    /// Network of the building, as configurations of hosts name it.
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
    pub uplink: String,
    /// IPv4, such as `10.7.0.0/24`.
    #[schemars(length(max = bounds::SUBNET_MAX), regex(pattern = bounds::SUBNET))]
    pub subnet: String,
    #[schemars(length(max = bounds::IPV4_MAX), regex(pattern = bounds::IPV4))]
    pub gateway: String,
    /// From which addresses are given; the whole subnet if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = bounds::SUBNET_MAX), regex(pattern = bounds::SUBNET))]
    pub range: Option<String>,
    /// Addresses come from a server there, and from no range.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dhcp: bool,
    /// Name servers, IPv4 addresses. At least one with `dhcp`, for the server there gives addresses
    /// alone.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(schema_with = "bounds::dns")]
    pub dns: Vec<String>,
    /// Who may speak with whom; `published` if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trust: Option<Trust>,
    /// Which addresses stay those of container VMs that are down; `drawn` if absent. Not with `dhcp`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_addresses: Option<KeptAddresses>,
}
