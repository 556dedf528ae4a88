//! The networks of a service. Without any, its tasks are on `bridge`, as containers are.

use super::request::NetworkAttachment;
use crate::Invalid;
use crate::network::{self, EXTERNAL, Listed, NONE};
use berth_model::network::DEFAULT_NETWORK;
use berth_model::service::ServiceNetwork;
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;

/// A driver option with one of these prefixes asks for an effect, and is checked as for a container.
const OPTION_PREFIXES: [&str; 2] = ["berth.", "com.docker."];

/// The networks of a service by name, each with its settings.
pub type Attached<'a> = BTreeMap<&'a str, (Listed<'a>, NetworkAttachment)>;

/// Finds the networks, and replaces each `Target` with the network's ID.
pub fn resolve<'a>(
    requested: &mut [NetworkAttachment],
    all: &[Listed<'a>],
) -> Result<Attached<'a>, Invalid> {
    let mut attached = Attached::new();
    for attachment in requested {
        if attachment.target == "host" {
            return Err(Invalid::bad(
                "the network host is refused: a container VM has its own kernel; publish ports \
                 instead",
            ));
        }
        let found = network::find(all, &attachment.target)?;
        if found.name == NONE {
            return Err(Invalid::bad(
                "the network none cannot be used with services; use a network with --internal",
            ));
        }
        attachment.target = found.id.to_string();
        if attached.insert(found.name, (found, attachment.clone())).is_some() {
            return Err(Invalid::bad(format!("network {} is specified twice", found.name)));
        }
    }
    Ok(attached)
}

/// Adds the networks to a task's create request, and returns the user-defined networks.
pub fn attach(
    attached: Attached<'_>,
    has_ports: bool,
    container: &mut Value,
    warnings: &mut Vec<String>,
) -> Result<Vec<ServiceNetwork>, Invalid> {
    let Some((first, _)) = attached.values().next() else { return Ok(Vec::new()) };
    container["HostConfig"]["NetworkMode"] = json!(key(first));
    let mut endpoints = Map::new();
    // The first network by name that is not internal has the default route.
    let mut listed = attached.values().map(|(network, _)| network);
    match listed.find(|network| !network.kept.is_some_and(|kept| kept.internal)) {
        None if has_ports => {
            endpoints.insert(DEFAULT_NETWORK.to_owned(), json!({}));
        }
        Some(network) if has_ports && network.driver == EXTERNAL => {
            return Err(Invalid::bad(format!(
                "ports cannot be published while the default route is on container network {}; \
                 leave them out, and connect to each task's own address",
                network.name
            )));
        }
        Some(_) | None => {}
    }
    let mut networks = Vec::new();
    for (name, (network, NetworkAttachment { mut aliases, driver_opts, .. })) in attached {
        let (options, ignored): (BTreeMap<_, _>, BTreeMap<_, _>) = driver_opts
            .into_iter()
            .partition(|(option, _)| OPTION_PREFIXES.iter().any(|it| option.starts_with(it)));
        if !ignored.is_empty() {
            warnings.push(format!("options {:?} have no effect on network {name}", ignored.keys()));
        }
        let settings = if options.is_empty() { json!({}) } else { json!({"DriverOpts": options}) };
        endpoints.insert(key(&network), settings);
        if !aliases.is_empty() && (name == DEFAULT_NETWORK || network.driver == EXTERNAL) {
            warnings.push(format!("aliases have no effect on network {name}, which has no DNS"));
        }
        if name != DEFAULT_NETWORK {
            aliases.sort_unstable();
            aliases.dedup();
            networks.push(ServiceNetwork { network: network.id, aliases });
        }
    }
    container["NetworkingConfig"] = json!({"EndpointsConfig": endpoints});
    Ok(networks)
}

/// Names a network in a create request. The ID keeps a rollback from joining a newer network of the
/// same name.
fn key(network: &Listed<'_>) -> String {
    match network.name == DEFAULT_NETWORK {
        true => DEFAULT_NETWORK.to_owned(),
        false => network.id.to_string(),
    }
}
