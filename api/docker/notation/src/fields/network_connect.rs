//! Field tables for the bodies of `POST /networks/{id}/connect` and `disconnect`.

use super::Field;
use super::Rule::{Honoured, Ignored, Never};
use crate::pod_advice;

pub const LINK_LOCAL: &str = concat!(
    "a container has one address on each network; leave --link-local-ip out, or ",
    pod_advice!()
);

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
    Field("EndpointConfig.NetworkID", Ignored),
    Field("EndpointConfig.EndpointID", Ignored),
    Field("EndpointConfig.Gateway", Ignored),
    Field("EndpointConfig.IPAddress", Ignored),
    Field("EndpointConfig.IPPrefixLen", Ignored),
    Field("EndpointConfig.IPv6Gateway", Ignored),
    Field("EndpointConfig.GlobalIPv6Address", Ignored),
    Field("EndpointConfig.GlobalIPv6PrefixLen", Ignored),
    Field("EndpointConfig.DNSNames", Ignored),
];

pub const NETWORK_DISCONNECT: &[Field] = &[
    Field("Container", Honoured),
    // `Force` needs no special handling: a network connection exists only as part of its container,
    // so a normal disconnect removes it completely.
    Field("Force", Honoured),
];
