//! A service's `EndpointSpec`: its published ports, and whether it has virtual IPs.

use super::request::{EndpointSpec, Port};
use crate::Invalid;
use berth_model::{Protocol, PublishedPort};
use std::net::Ipv4Addr;

pub fn has_virtual_ip(spec: Option<&EndpointSpec>) -> Result<bool, Invalid> {
    match spec.map_or("vip", |spec| spec.mode.as_str()) {
        "vip" => Ok(true),
        "dnsrr" => Ok(false),
        other => Err(Invalid::bad(format!("invalid endpoint mode: {other:?}; use vip or dnsrr"))),
    }
}

pub fn read(
    spec: Option<&EndpointSpec>,
    warnings: &mut Vec<String>,
) -> Result<Vec<PublishedPort>, Invalid> {
    let ports = spec.into_iter().flat_map(|spec| &spec.ports);
    ports.map(|port| published(port, warnings)).collect()
}

fn published(port: &Port, warnings: &mut Vec<String>) -> Result<PublishedPort, Invalid> {
    let protocol = match port.protocol.to_ascii_lowercase().as_str() {
        "tcp" => Protocol::Tcp,
        "udp" => Protocol::Udp,
        "sctp" => return Err(Invalid::bad("sctp ports cannot be published; use tcp or udp")),
        other => return Err(Invalid::bad(format!("invalid port protocol: {other}"))),
    };
    let target = u16::try_from(port.target_port).ok().filter(|target| *target > 0);
    let target = target.ok_or_else(|| Invalid::bad("TargetPort must be from 1 to 65535"))?;
    let public = u16::try_from(port.published_port.unwrap_or(0))
        .map_err(|_| Invalid::bad("PublishedPort must be at most 65535"))?;
    match port.publish_mode.as_str() {
        "ingress" => {}
        "host" => warnings.push(format!(
            "port {target}/{protocol} is published in the mode ingress instead of host, so a host \
             also forwards it to the tasks on other hosts"
        )),
        other => {
            return Err(Invalid::bad(format!(
                "invalid PublishMode: {other:?}; use ingress or host"
            )));
        }
    }
    let (address, among) = (Ipv4Addr::UNSPECIFIED, (public, public));
    Ok(PublishedPort { protocol, port: target, address, among, taken: 0 })
}
