//! Field table for the body of `POST /networks/create`.

use super::Default::Text;
use super::Rule::{Honoured, Never, Weighed, Within};
use super::{Field, FieldRefusal};
use crate::pod_advice;
use serde_json::Value;

const CONFIGURATION: &str = "config-only networks are not available; pass all options to docker \
     network create";
const NEEDS_IPV4: &str = concat!("every network has IPv4; leave --ipv4 out, or ", pod_advice!());

pub const NETWORK_CREATE: &[Field] = &[
    Field("Name", Honoured),
    Field("Driver", Honoured),
    Field("Scope", Weighed(check_scope)),
    Field("Internal", Honoured),
    // `Attachable` needs no special handling, because containers can attach to every berth network.
    Field("Attachable", Honoured),
    Field(
        "Ingress",
        Never(
            "every host serves published ports without an ingress network; leave --ingress out",
            &[],
        ),
    ),
    Field("ConfigOnly", Never(CONFIGURATION, &[])),
    Field("ConfigFrom", Never(CONFIGURATION, &[])),
    Field("ConfigFrom.Network", Within),
    Field("IPAM", Honoured),
    Field(
        "IPAM.Driver",
        Never("berth allocates addresses itself; leave --ipam-driver out", &[Text("default")]),
    ),
    Field("IPAM.Config", Honoured),
    Field("IPAM.Config[].Subnet", Honoured),
    Field("IPAM.Config[].IPRange", Honoured),
    Field("IPAM.Config[].Gateway", Honoured),
    Field("IPAM.Config[].AuxiliaryAddresses", Honoured),
    Field("IPAM.Options", Never("berth allocates addresses itself; leave --ipam-opt out", &[])),
    Field("EnableIPv4", Weighed(check_ipv4)),
    Field("EnableIPv6", Honoured),
    Field("Options", Honoured),
    Field("Labels", Honoured),
];

fn check_scope(value: &Value) -> Result<(), FieldRefusal> {
    match value.as_str().unwrap_or_default().to_ascii_lowercase().as_str() {
        "" | "local" | "swarm" => Ok(()),
        _ => Err(FieldRefusal::Never("every network already spans all hosts; leave --scope out")),
    }
}

fn check_ipv4(value: &Value) -> Result<(), FieldRefusal> {
    match value {
        Value::Bool(false) => Err(FieldRefusal::Never(NEEDS_IPV4)),
        Value::Null
        | Value::Bool(true)
        | Value::Number(_)
        | Value::String(_)
        | Value::Array(_)
        | Value::Object(_) => Ok(()),
    }
}
