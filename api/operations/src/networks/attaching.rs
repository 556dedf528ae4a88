//! Chooses the networks of a new container: the networks that the client names, or `bridge` by
//! default.
//!
//! ```text
//!  NetworkDefinition ─► does each network exist? ─► NICs without addresses
//!                          └─ only `bridge` is missing ─► CreateNetwork
//!  then CreateContainer allocates the addresses
//! ```
//!
//! Guarantees: while any host runs a release without networks, a container gets the egress-only
//! network of that release, and all other network options are refused.

use super::OLDER_HOSTS;
use crate::{Context, OperationError, View};
use berth_docker_notation::network::nic::NicOptions;
use berth_docker_notation::network::{self, host_gateway, ports};
use berth_model::command::CommandBody;
use berth_model::container::NetworkMode;
use berth_model::container::definition::{NetworkDefinition, NicSelection};
use berth_model::network::{DEFAULT_NETWORK, LinkTarget};
use berth_model::network::{Rates, Trust};
use berth_model::{
    Attachments, ContainerId, ContainerSpec, Image, Network, Nic, PublishedPort, Rejection,
};
use berth_scheduler::SubmitError;
use std::net::Ipv4Addr;

/// Plans the NICs and published ports of a new container.
pub(crate) fn resolve(
    view: &View,
    network: &NetworkDefinition,
    image: &Image,
    is_limited_to_one: bool,
) -> Result<NetworkMode, OperationError> {
    let ports = ports::resolve(network, &image.config.exposed_ports)?;
    let requested = match &network.nics {
        NicSelection::None => return Ok(NetworkMode::None),
        NicSelection::Restricted(trust) => return restricted(view, ports, *trust),
        NicSelection::Networks(all) => all.clone(),
    };
    if !view.fleet.knows_networks() {
        return plan_without_network_support(&requested, &ports);
    }
    if requested.len() > 1 && is_limited_to_one {
        let names: Vec<&str> = requested.iter().map(|(name, _)| name.as_str()).collect();
        return Err(OperationError::bad(format!(
            "Container cannot be connected to network endpoints: {}; create it with one network, \
             then connect it to the others",
            names.join(", ")
        )));
    }
    let nics = requested.into_iter().map(|(name, options)| nic(view, &name, options));
    let nics = nics.collect::<Result<_, _>>()?;
    let attachments = Attachments { nics, ports, ..Attachments::default() };
    check_ports(view, &attachments)?;
    Ok(NetworkMode::Attached(Box::new(attachments)))
}

/// Attaches the container only to `bridge`, with its own trust level. QEMU's
/// user-mode network is avoided, because it would let the VM reach everything that its host reaches.
fn restricted(
    view: &View,
    ports: Vec<PublishedPort>,
    trust: Trust,
) -> Result<NetworkMode, OperationError> {
    if !view.fleet.knows_networks() {
        return plan_without_network_support(&[], &ports);
    }
    let nic = Nic {
        network: network::predefined_id(view.endpoint, DEFAULT_NETWORK),
        address: Ipv4Addr::UNSPECIFIED,
        fixed: false,
        mac: [0; 6],
        slot: 0,
        aliases: Vec::new(),
        links: Vec::new(),
        priority: 0,
        found: None,
        rates: Rates::default(),
        trust: Some(trust),
    };
    Ok(NetworkMode::Attached(Box::new(Attachments {
        nics: vec![nic],
        ports,
        ..Attachments::default()
    })))
}

/// Rejects a published port that specifies a host IP address if the container is on a "container
/// network" (an external network), where ports are published at the container's own address.
fn check_ports(view: &View, attachments: &Attachments) -> Result<(), OperationError> {
    let mut ports = attachments.ports.iter();
    let Some(port) = ports.find(|port| !port.address.is_unspecified()) else { return Ok(()) };
    match ports::external_address(attachments, |id| view.fleet.network(id)) {
        None => Ok(()),
        Some((network, _)) => Err(OperationError::bad(format!(
            "on network {} ports are published at the container's own address; leave {} out",
            network.name, port.address
        ))),
    }
}

/// Returns a warning for a container that publishes ports but has only internal networks. This is
/// not an error, because the container may be connected to another network later.
pub fn warning(view: &View, network: &NetworkMode) -> Option<String> {
    let attachments = network.attachments().filter(|attachments| !attachments.ports.is_empty())?;
    let is_internal =
        |nic: &Nic| view.fleet.network(nic.network).is_some_and(|network| network.internal);
    attachments.nics.iter().all(is_internal).then(|| {
        "published ports are served only once the container is on a network that is not internal"
            .to_owned()
    })
}

/// Returns a warning for a container that has a `host-gateway` entry but no default route through
/// a gateway of the cell. It may be connected to another network later.
pub fn host_gateway_warning(view: &View, spec: &ContainerSpec) -> Option<String> {
    let (name, _) =
        spec.extra_hosts.iter().find(|(_, address)| address == host_gateway::ADDRESS)?;
    let is_internal =
        |nic: &Nic| view.fleet.network(nic.network).is_some_and(|network| network.internal);
    let has_route = spec.network.attachments().is_some_and(|attachments| {
        !attachments.nics.iter().all(is_internal)
            && ports::external_address(attachments, |id| view.fleet.network(id)).is_none()
    });
    (!has_route).then(|| {
        format!(
            "{name:?} (host-gateway) is reachable only once the container's default route is on a \
             bridge network that is not internal"
        )
    })
}

fn plan_without_network_support(
    requested: &[(String, NicOptions)],
    ports: &[PublishedPort],
) -> Result<NetworkMode, OperationError> {
    let is_default = |(name, options): &(String, NicOptions)| {
        name == DEFAULT_NETWORK && *options == NicOptions::default()
    };
    if !requested.iter().all(is_default) {
        return Err(OperationError::not_implemented(format!(
            "networks other than `bridge` and `none` are not available yet; leave the network \
             options out; {OLDER_HOSTS}"
        )));
    }
    if !ports.is_empty() {
        return Err(OperationError::not_implemented(format!(
            "ports cannot be published yet: -p and -P need network support; leave them out; {OLDER_HOSTS}"
        )));
    }
    Ok(NetworkMode::Egress)
}

/// Builds the NIC for the network that the client calls `name`. The fleet allocates any addresses
/// that the client left unspecified.
pub fn nic(view: &View, name: &str, options: NicOptions) -> Result<Nic, OperationError> {
    let network = view.network(name)?;
    let NicOptions { address, mac, aliases, links, priority, rates, copied } = options;
    // On external networks, MAC addresses that begin with 0x06 are reserved for the addresses that
    // berth generates. Ignore such a requested MAC if the client copied it from another container's
    // inspect output.
    let is_external = network.kept.is_some_and(|network| network.outer.is_some());
    let mac = mac.filter(|mac| !(copied && is_external && mac[0] == 0x06));
    if network.name == DEFAULT_NETWORK {
        if address.is_some() {
            return Err(OperationError::bad(
                "user specified IP address is supported on user defined networks only",
            ));
        }
        if !aliases.is_empty() {
            return Err(OperationError::bad(
                "network-scoped alias is supported only for containers in user defined networks",
            ));
        }
    }
    if address.is_some() && !network.kept.is_some_and(|network| network.planned) {
        return Err(OperationError::bad(
            "user specified IP address is supported only when connecting to networks with user \
             configured subnets",
        ));
    }
    let uses_dhcp = |network: &Network| network.outer.as_ref().is_some_and(|outer| outer.dhcp);
    if address.is_some() && network.kept.is_some_and(uses_dhcp) {
        return Err(OperationError::bad(format!(
            "addresses on network {} are assigned by a DHCP server; for a fixed address, specify a \
             MAC address that the server has a reservation for",
            network.name
        )));
    }
    let links =
        links.into_iter().map(|(other, alias)| Ok((alias, linked(view, network.kept, &other)?)));
    Ok(Nic {
        network: network.id,
        address: address.unwrap_or(Ipv4Addr::UNSPECIFIED),
        fixed: address.is_some(),
        mac: mac.unwrap_or_default(),
        slot: 0,
        aliases,
        links: links.collect::<Result<_, OperationError>>()?,
        priority,
        found: None,
        rates,
        trust: None,
    })
}

/// Resolves the target of `--link other`. On a network with DNS for container names, the link
/// stores the name, even if no container has that name yet. On other networks, or if `other` is a
/// full container ID, the container must exist.
fn linked(
    view: &View,
    network: Option<&Network>,
    other: &str,
) -> Result<LinkTarget, OperationError> {
    let has_names = network.is_some_and(|network| !network.is_default() && network.outer.is_none());
    if has_names && other.parse::<ContainerId>().is_err() {
        return Ok(LinkTarget::Named(other.trim_start_matches('/').to_owned()));
    }
    let found = view.container(other);
    Ok(LinkTarget::Container(
        found.map_err(|it| it.prefixed(format!("could not get container for {other}")))?.id,
    ))
}

/// Creates the default `bridge` network if the container attaches to it and it does not exist yet.
pub async fn ensure_default(
    context: &Context,
    view: &View,
    network: &NetworkMode,
) -> Result<(), OperationError> {
    let default = network::predefined_id(view.endpoint, DEFAULT_NETWORK);
    let attached = network.attachments();
    if attached.is_some_and(|attached| attached.nics.iter().any(|nic| nic.network == default)) {
        create_default(context, view).await?;
    }
    Ok(())
}

/// Creates the default `bridge` network if it does not exist.
pub async fn create_default(context: &Context, view: &View) -> Result<(), OperationError> {
    if view.fleet.network_named(view.endpoint, DEFAULT_NETWORK).is_some() {
        return Ok(());
    }
    let new = Box::new(network::default_network(view.endpoint));
    match context.submit(view.endpoint, CommandBody::CreateNetwork(new)).await {
        // A concurrent request may have created `bridge` first.
        Ok(_) | Err(SubmitError::Rejected(Rejection::NameTaken { .. })) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

#[doc(hidden)]
pub use crate::compat::definition::in_attaching::*;
