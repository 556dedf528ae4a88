//! Published ports: parses `-p` and `-P` from create requests, and renders ports for inspect and
//! `docker ps`.

use crate::Invalid;
use crate::container::InspectContext;
use crate::container::request::HostConfig;
use berth_model::container::definition::NetworkDefinition;
use berth_model::network::{Attachments, Network, Protocol, PublishedPort};
use berth_model::{ContainerVm, NetworkId, VmState};
use bollard_stubs::models::{PortBinding, PortMap};
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Binding {
    pub host_ip: Option<String>,
    /// A host port, or a range from which one port is allocated.
    pub host_port: Option<String>,
}

/// Parses `80` or `8000-8010/udp` into first port, last port and protocol.
pub fn range(text: &str) -> Option<(u16, u16, &str)> {
    let (range, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    match (first.parse(), last.parse()) {
        (Ok(first), Ok(last)) if first <= last => Some((first, last, protocol)),
        _ => None,
    }
}

/// Reads `PortBindings`.
pub(crate) fn decode(host: &HostConfig) -> Result<Vec<PublishedPort>, Invalid> {
    let mut published = Vec::new();
    for (text, bindings) in host.port_bindings.iter().flatten() {
        let (port, last, protocol) = expect_range(text)?;
        if port != last {
            return Err(Invalid::bad(format!("invalid port: {text:?}; bind each port separately")));
        }
        // A port without bindings is exposed but not published.
        for binding in bindings.iter().flatten() {
            published.push(bind(port, protocol, binding)?);
        }
    }
    Ok(published)
}

/// Returns all ports that a container publishes. `image_ports` are the ports that its image exposes.
pub fn resolve(
    network: &NetworkDefinition,
    image_ports: &[String],
) -> Result<Vec<PublishedPort>, Invalid> {
    let mut published = network.ports.clone();
    if network.publish_all {
        let mut done: BTreeSet<(Protocol, u16)> =
            published.iter().map(|bound| (bound.protocol, bound.port)).collect();
        for text in network.exposed_ports.iter().chain(image_ports) {
            let (first, last, protocol) = expect_range(text)?;
            for port in first..=last {
                if done.insert((protocol, port)) {
                    published.push(bind(port, protocol, &Binding::default())?);
                }
            }
        }
    }
    Ok(published)
}

fn expect_range(text: &str) -> Result<(u16, u16, Protocol), Invalid> {
    let found = range(text).filter(|(first, ..)| *first > 0);
    let (first, last, protocol) =
        found.ok_or_else(|| Invalid::bad(format!("invalid port: {text:?}")))?;
    let protocol = match protocol {
        "tcp" => Protocol::Tcp,
        "udp" => Protocol::Udp,
        "sctp" => {
            return Err(Invalid::bad("sctp ports cannot be published; use tcp or udp"));
        }
        other => return Err(Invalid::bad(format!("invalid port protocol: {other}"))),
    };
    Ok((first, last, protocol))
}

pub fn host_address(text: &str) -> Result<Ipv4Addr, Invalid> {
    Ok(match text {
        "" => Ipv4Addr::UNSPECIFIED,
        text if text.contains(':') => {
            return Err(Invalid::bad(format!(
                "ports cannot be published only on an IPv6 address such as {text}; specify an IPv4 \
                 address, or none"
            )));
        }
        text => text.parse().map_err(|_| {
            Invalid::bad(format!("invalid IP address for a published port: {text}"))
        })?,
    })
}

fn bind(port: u16, protocol: Protocol, binding: &Binding) -> Result<PublishedPort, Invalid> {
    let address = host_address(binding.host_ip.as_deref().unwrap_or_default())?;
    let among = match binding.host_port.as_deref().unwrap_or_default() {
        "" | "0" => (0, 0),
        text => match range(text) {
            Some((first, last, _)) if first > 0 && !text.contains('/') => (first, last),
            Some(_) | None => return Err(Invalid::bad(format!("invalid host port: {text:?}"))),
        },
    };
    Ok(PublishedPort { protocol, port, address, among, taken: 0 })
}

/// Returns a container's exposed ports and their bindings. Empty unless the container is running.
pub fn bound(vm: &ContainerVm, context: &InspectContext<'_>) -> PortMap {
    let own = own_address(vm, context);
    let mut ports = PortMap::new();
    for (port, protocol) in exposed(vm) {
        ports.insert(format!("{port}/{protocol}"), None);
    }
    for port in published(vm) {
        let bindings = ports.entry(format!("{}/{}", port.port, port.protocol)).or_default();
        bindings.get_or_insert_default().push(PortBinding {
            host_ip: Some(own.unwrap_or(port.address).to_string()),
            host_port: Some(port.taken.to_string()),
        });
    }
    ports
}

/// Renders the exposed and published ports in the format of `docker ps`.
pub fn summary(vm: &ContainerVm, context: &InspectContext<'_>) -> Value {
    let own = own_address(vm, context);
    let published: Vec<_> = published(vm).collect();
    let bound = published.iter().map(|port| {
        let address = own.unwrap_or(port.address).to_string();
        json!({
            "IP": address, "PrivatePort": port.port, "PublicPort": port.taken,
            "Type": port.protocol.to_string(),
        })
    });
    let is_bound = |port: u16, protocol: &str| {
        let same =
            |other: &&PublishedPort| other.port == port && other.protocol.to_string() == protocol;
        published.iter().any(same)
    };
    let unpublished = exposed(vm)
        .filter(|(port, protocol)| !is_bound(*port, protocol))
        .map(|(port, protocol)| json!({"PrivatePort": port, "Type": protocol}));
    Value::Array(bound.chain(unpublished).collect())
}

/// Returns the container's own address, if its ports are published there instead of on hosts.
fn own_address(vm: &ContainerVm, context: &InspectContext<'_>) -> Option<Ipv4Addr> {
    // Skip the lookup unless the container is attached to an external network. Such containers are
    // rare, so this speeds up long container lists.
    if context.networks.iter().all(|network| network.outer.is_none()) {
        return None;
    }
    let find = |id: NetworkId| context.networks.iter().copied().find(|network| network.id == id);
    external_address(vm.spec.network.attachments()?, find).map(|(_, address)| address)
}

/// If the container's default route is on an external network (a "container network"), returns that
/// network and the container's address there. The container's ports are then published at that
/// address instead of on hosts.
pub fn external_address<'a>(
    attached: &Attachments,
    find: impl Fn(NetworkId) -> Option<&'a Network>,
) -> Option<(&'a Network, Ipv4Addr)> {
    let mut attached = attached.clone();
    for nic in &mut attached.nics {
        nic.found = find(nic.network).map(|network| Arc::new(network.clone()));
    }
    let out = attached.default_route_nic()?;
    let network = find(out.network).filter(|network| network.outer.is_some())?;
    Some((network, out.address))
}

/// Returns true if `vm` is running and publishes a host port in the range `wanted`.
pub fn publishes(vm: &ContainerVm, wanted: &str) -> bool {
    let Some((first, last, protocol)) = range(wanted) else { return false };
    published(vm)
        .any(|port| (first..=last).contains(&port.taken) && port.protocol.to_string() == protocol)
}

/// Terraform replaces a container whose ports are missing, so they are shown between two runs too.
fn is_running(vm: &ContainerVm) -> bool {
    matches!(vm.state, VmState::Running { .. }) || vm.is_returning()
}

fn exposed(vm: &ContainerVm) -> impl Iterator<Item = (u16, &str)> {
    let texts = if is_running(vm) { vm.spec.exposed_ports.as_slice() } else { &[] };
    let ranges = texts.iter().filter_map(|text| range(text));
    ranges.flat_map(|(first, last, protocol)| (first..=last).map(move |port| (port, protocol)))
}

fn published(vm: &ContainerVm) -> impl Iterator<Item = &PublishedPort> {
    let attached = vm.spec.network.attachments().filter(|_| is_running(vm));
    attached.into_iter().flat_map(|attached| &attached.ports)
}

#[doc(hidden)]
pub use crate::compat::definition::in_ports::*;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::container::request::CreateRequest;
    use crate::container::spec::ContainerOptions;
    use crate::container::tests::{exited, running, vm};
    use berth_model::container::NetworkMode;

    fn check(body: Value) -> String {
        let published = CreateRequest::read(body)
            .and_then(|request| read(&request, &["53/udp".to_owned(), "80/tcp".to_owned()]));
        let show = |port: PublishedPort| {
            let (first, last) = port.among;
            format!("{}:{first}-{last}->{}/{}", port.address, port.port, port.protocol)
        };
        match published {
            Ok(ports) => ports.into_iter().map(show).collect::<Vec<_>>().join(" "),
            Err(invalid) => invalid.to_string(),
        }
    }

    fn binding(port: &str, address: &str, at: &str) -> String {
        let binding = json!([{"HostIp": address, "HostPort": at}]);
        check(json!({"HostConfig": {"PortBindings": {port: binding}}}))
    }

    #[test]
    fn host_port_may_be_fixed_a_range_or_unspecified() {
        assert_eq!(binding("80/tcp", "", "8080"), "0.0.0.0:8080-8080->80/tcp");
        assert_eq!(binding("80", "10.0.0.5", "8000-8010"), "10.0.0.5:8000-8010->80/tcp");
        assert_eq!(binding("53/udp", "0.0.0.0", ""), "0.0.0.0:0-0->53/udp");
        let exposed = json!({"HostConfig": {"PortBindings": {"80/tcp": null, "81/tcp": []}}});
        assert_eq!(check(exposed), "");
    }

    #[test]
    fn invalid_or_unsupported_port_binding_is_refused() {
        let sctp = "sctp ports cannot be published; use tcp or udp";
        assert_eq!(binding("80/sctp", "", "80"), sctp);
        assert!(binding("80/tcp", "::1", "80").contains("IPv6"));
        for (port, address, at) in
            [("0", "", ""), ("80-81", "", ""), ("x", "", ""), ("80", "x", ""), ("80", "", "9-8")]
        {
            assert!(binding(port, address, at).starts_with("invalid"), "{port} {address} {at}");
        }
    }

    #[test]
    fn publish_all_binds_each_exposed_port_once() {
        let body = json!({
            "ExposedPorts": {"90-91/tcp": {}},
            "HostConfig": {
                "PublishAllPorts": true, "PortBindings": {"80/tcp": [{"HostPort": "8080"}]},
            },
        });
        let all = "0.0.0.0:8080-8080->80/tcp 0.0.0.0:0-0->90/tcp 0.0.0.0:0-0->91/tcp \
                   0.0.0.0:0-0->53/udp";
        assert_eq!(check(body), all);
    }

    #[test]
    fn ports_are_shown_only_while_container_runs() {
        let port = PublishedPort {
            protocol: Protocol::Tcp,
            port: 80,
            address: Ipv4Addr::UNSPECIFIED,
            among: (0, 0),
            taken: 8080,
        };
        let options = ContainerOptions {
            exposed_ports: vec!["80/tcp".to_owned(), "81/tcp".to_owned()],
            network: Some(NetworkMode::Attached(Box::new(Attachments {
                ports: vec![port],
                ..Attachments::default()
            }))),
            ..ContainerOptions::default()
        };
        let context = InspectContext::default();
        let up = vm(running(), options.clone());
        let bindings = json!([{"HostIp": "0.0.0.0", "HostPort": "8080"}]);
        assert_eq!(json!(bound(&up, &context)), json!({"80/tcp": bindings, "81/tcp": null}));
        let first = json!({"IP": "0.0.0.0", "PrivatePort": 80, "PublicPort": 8080, "Type": "tcp"});
        assert_eq!(summary(&up, &context), json!([first, {"PrivatePort": 81, "Type": "tcp"}]));
        assert!(publishes(&up, "8000-8100") && !publishes(&up, "80"));
        let down = vm(exited(0), options);
        assert_eq!(
            (json!(bound(&down, &context)), summary(&down, &context)),
            (json!({}), json!([]))
        );
    }
}
