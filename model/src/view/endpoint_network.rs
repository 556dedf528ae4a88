//! An endpoint's networks, and the NICs and published ports of its container VMs.

use super::{MetaView, bounds};
use crate::network::{KeptAddresses, Trust};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A network to which an endpoint's container VMs can attach.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct EndpointNetworkView {
    pub id: String,
    pub name: String,
    #[serde(flatten)]
    pub meta: MetaView,
    pub subnet: String,
    pub gateway: String,
    /// Range from which addresses are allocated.
    pub range: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipv6_subnet: Option<String>,
    pub internal: bool,
    pub mtu: u16,
    pub trust: Trust,
    /// The uplink of a container network. Absent for a network that exists only inside berth.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uplink: Option<String>,
    /// Number of attached container VMs, including stopped ones.
    pub container_vms: u32,
}

/// The body of `POST /v1/endpoints/{endpoint}/networks`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
#[non_exhaustive]
pub struct NewNetworkRequest {
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
    pub name: String,
    /// IPv4 subnet, such as `10.7.0.0/24`. Allocated if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::SUBNET_MAX), regex(pattern = bounds::SUBNET))]
    pub subnet: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::IPV4_MAX), regex(pattern = bounds::IPV4))]
    pub gateway: Option<String>,
    /// Range from which addresses are allocated. Defaults to the whole subnet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::SUBNET_MAX), regex(pattern = bounds::SUBNET))]
    pub range: Option<String>,
    /// Addresses that are never allocated.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = bounds::LIST_MAX), inner(length(min = 1, max = bounds::IPV4_MAX), regex(pattern = bounds::IPV4)))]
    pub reserved: Vec<String>,
    /// Give the network an IPv6 subnet too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ipv6: bool,
    /// The IPv6 subnet. Implies `ipv6`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 49), regex(pattern = "^[0-9a-fA-F]*:[0-9a-fA-F:]+/[0-9]+$"))]
    pub ipv6_subnet: Option<String>,
    /// Allow no traffic into or out of the network.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub internal: bool,
    /// Let container VMs reach each other only on published ports.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub isolated: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 576, max = 1400))]
    pub mtu: Option<u16>,
    /// Which addresses stopped container VMs keep.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_addresses: Option<KeptAddresses>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "bounds::labels")]
    pub labels: BTreeMap<String, String>,
}

/// A network of a container VM, and the settings of its NIC there.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
#[non_exhaustive]
pub struct NetworkAttachment {
    /// Name or id of a network of the endpoint.
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
    pub network: String,
    #[serde(flatten)]
    pub nic: NicRequest,
}

/// The body of `PUT /v1/container-vms/{container}/networks/{network}`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
#[non_exhaustive]
pub struct NicRequest {
    /// A fixed address. The network must have been created with a `subnet`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::IPV4_MAX), regex(pattern = bounds::IPV4))]
    pub address: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(min = 17, max = 17),
        regex(pattern = "^[0-9a-fA-F]{2}(:[0-9a-fA-F]{2}){5}$")
    )]
    pub mac_address: Option<String>,
    /// Further DNS names of the container VM on this network.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = bounds::LIST_MAX), inner(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::HOST_NAME)))]
    pub aliases: Vec<String>,
    /// Names for other container VMs that only this one sees, each as `container:alias`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = bounds::LIST_MAX), inner(length(min = 1, max = 512), regex(pattern = bounds::TEXT)))]
    pub links: Vec<String>,
    /// The NIC with the highest priority gets the default route.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gateway_priority: Option<i32>,
    /// Limit on outbound traffic.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1000, max = bounds::BANDWIDTH_MAX))]
    pub out_bytes_per_second: Option<u64>,
    /// Limit on inbound traffic.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1000, max = bounds::BANDWIDTH_MAX))]
    pub in_bytes_per_second: Option<u64>,
}

/// A container VM's NIC.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NicView {
    /// Name of the network, or its id if it was removed.
    pub network: String,
    /// Absent until an address is assigned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    pub mac_address: String,
}

/// A port to publish.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
#[non_exhaustive]
pub struct PortRequest {
    /// The port in the container.
    #[schemars(range(min = 1))]
    pub port: u16,
    /// Defaults to `tcp`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub protocol: Option<PortProtocol>,
    /// The port on the hosts. A free one is chosen at each start if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    pub host_port: Option<u16>,
    /// Choose a free port from `host_port` to this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    pub host_port_last: Option<u16>,
    /// The host address to listen on. Defaults to all addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::IPV4_MAX), regex(pattern = bounds::IPV4))]
    pub host_address: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
#[derive(Default)]
pub enum PortProtocol {
    #[default]
    Tcp,
    Udp,
}

/// A published port of a container VM that is running or about to run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PublishedPortView {
    /// The port in the container.
    pub port: u16,
    pub protocol: PortProtocol,
    /// `0.0.0.0` means every address of the hosts.
    pub host_address: String,
    pub host_port: u16,
}
