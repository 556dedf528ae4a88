//! The rows of the bodies of `POST /networks/{id}/connect` and `disconnect`.

use super::Field;
use super::Rule::{Honoured, Never};

pub const LINK_LOCAL: &str =
    "a container has one address on each network; leave --link-local-ip out";
pub const TOLD: &str = "it is what inspect tells of a connection, and not a wish; leave it out";

pub const NETWORK_CONNECT: &[Field] = &[
    Field("Container", Honoured),
    Field("EndpointConfig", Honoured),
    Field("EndpointConfig.IPAMConfig", Honoured),
    Field("EndpointConfig.IPAMConfig.IPv4Address", Honoured),
    Field("EndpointConfig.IPAMConfig.IPv6Address", Honoured),
    Field("EndpointConfig.IPAMConfig.LinkLocalIPs", Never(LINK_LOCAL, &[])),
    Field("EndpointConfig.Links", Honoured),
    Field("EndpointConfig.MacAddress", Honoured),
    Field("EndpointConfig.Aliases", Honoured),
    Field("EndpointConfig.DriverOpts", Honoured),
    Field("EndpointConfig.GwPriority", Honoured),
    Field("EndpointConfig.NetworkID", Never(TOLD, &[])),
    Field("EndpointConfig.EndpointID", Never(TOLD, &[])),
    Field("EndpointConfig.Gateway", Never(TOLD, &[])),
    Field("EndpointConfig.IPAddress", Honoured),
    Field("EndpointConfig.IPPrefixLen", Never(TOLD, &[])),
    Field("EndpointConfig.IPv6Gateway", Honoured),
    Field("EndpointConfig.GlobalIPv6Address", Honoured),
    Field("EndpointConfig.GlobalIPv6PrefixLen", Never(TOLD, &[])),
    Field("EndpointConfig.DNSNames", Never(TOLD, &[])),
];

pub const NETWORK_DISCONNECT: &[Field] = &[
    Field("Container", Honoured),
    // Nothing holds a connection but the container itself.
    Field("Force", Honoured),
];
