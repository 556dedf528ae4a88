//! Converts a service's constraints and preferences. Docker's nodes are berth's hosts.

use super::request::{Placement, Platform};
use crate::Invalid;
use berth_model::endpoint_policy::CLUSTER_LABEL;
use berth_model::placement::rule::{HostSelector, Term};
use berth_model::service::{Constraint, TaskPlacement};
use berth_model::view::bounds::TERM_VALUE_MAX;
use berth_model::{Host, HostId, Scope, Selector};
use std::collections::BTreeSet;

const ARCHITECTURES: [&str; 3] = ["amd64", "x86_64", "x86-64"];

/// A property of a node that a constraint or a preference can name.
#[derive(Clone, Copy)]
enum Attribute<'a> {
    Hostname,
    Id,
    Cluster,
    Label(&'a str),
    Role,
    Os,
    Architecture,
}

/// `hosts` are the hosts that the endpoint may use.
pub fn read(
    placement: &Placement,
    hosts: &[&Host],
    warnings: &mut Vec<String>,
) -> Result<TaskPlacement, Invalid> {
    check_platforms(&placement.platforms)?;
    let mut constraints = Vec::new();
    for text in canonical_constraints(placement) {
        constraints.extend(constraint(&text, hosts, warnings)?);
    }
    let mut spread = Vec::new();
    for preference in &placement.preferences {
        let scope = scope(&preference.spread.spread_descriptor, hosts, warnings);
        let scope = scope.filter(|scope| !spread.contains(scope));
        spread.extend(scope);
    }
    let max_per_host = placement.max_replicas.filter(|max| *max > 0);
    let max_per_host = max_per_host.map(|max| u32::try_from(max).unwrap_or(u32::MAX));
    Ok(TaskPlacement { constraints, spread, max_per_host })
}

/// Returns the constraints without the spaces around their parts. A template's ID covers these texts
/// and not the hosts that they select, which can change.
pub fn canonical_constraints(placement: &Placement) -> BTreeSet<String> {
    let canonical = |text: &String| match split(text) {
        Some((key, operator, value)) => format!("{key}{operator}{value}"),
        None => text.clone(),
    };
    placement.constraints.iter().map(canonical).collect()
}

/// Splits a constraint into its key, operator and value.
fn split(text: &str) -> Option<(&str, &'static str, &str)> {
    ["==", "!="].into_iter().find_map(|operator| {
        let (key, value) = text.split_once(operator)?;
        Some((key.trim(), operator, value.trim()))
    })
}

/// Returns `None` for a constraint that every host meets.
fn constraint(
    text: &str,
    hosts: &[&Host],
    warnings: &mut Vec<String>,
) -> Result<Option<Constraint>, Invalid> {
    let refusal = |reason: &str| Invalid::bad(format!("constraint {text:?} is refused: {reason}"));
    let (key, operator, value) = split(text)
        .filter(|(_, _, value)| !value.is_empty())
        .ok_or_else(|| refusal("write it as KEY==VALUE or KEY!=VALUE"))?;
    if value.chars().count() > TERM_VALUE_MAX as usize {
        return Err(refusal(&format!("its value must have at most {TERM_VALUE_MAX} characters")));
    }
    let not = operator == "!=";
    let of_platform = |is_equal: bool| match is_equal == not {
        true => Err(refusal("every host runs linux/amd64; leave it out")),
        false => Ok(None),
    };
    let only = |name: &str| BTreeSet::from([name.to_owned()]);
    let mut selector = HostSelector::default();
    match Attribute::read(key) {
        Some(Attribute::Hostname) => selector.names = only(value),
        Some(Attribute::Id) => {
            let id = value.parse::<HostId>().ok();
            let host = hosts.iter().find(|host| Some(host.id) == id);
            if host.is_none() {
                warnings.push(format!("no node has the ID {value:?}; see `docker node ls`"));
            }
            selector.names = only(host.map_or(value, |host| host.facts.name.as_str()));
        }
        Some(Attribute::Cluster) => selector.clusters = only(value),
        Some(Attribute::Label(label)) => {
            selector.labels = Selector { terms: vec![Term::In(label.to_owned(), only(value))] };
        }
        // Every host is both, so `node.role!=manager` selects workers.
        Some(Attribute::Role) if is_among(&["manager", "worker"], value) => return Ok(None),
        Some(Attribute::Role) => return Err(refusal("a role is manager or worker")),
        Some(Attribute::Os) => return of_platform(is_among(&["linux"], value)),
        Some(Attribute::Architecture) => return of_platform(is_among(&ARCHITECTURES, value)),
        None => {
            return Err(refusal(
                "use node.hostname, node.id, node.role, node.platform.os, node.platform.arch, \
                 node.labels.NAME or engine.labels.NAME",
            ));
        }
    }
    Ok(Some(Constraint { hosts: selector, not }))
}

/// Returns `None` for a preference that has no effect. Docker Engine ignores it too.
fn scope(descriptor: &str, hosts: &[&Host], warnings: &mut Vec<String>) -> Option<Scope> {
    match Attribute::read(descriptor) {
        Some(Attribute::Hostname | Attribute::Id) => Some(Scope::Host),
        Some(Attribute::Cluster) => Some(Scope::Cluster),
        Some(Attribute::Label(level)) => {
            let mut domains = hosts.iter().flat_map(|host| &host.facts.supply.domain);
            if !domains.any(|(known, _)| known == level) {
                warnings.push(format!(
                    "spreading over {descriptor:?} has no effect until hosts have a fault domain \
                     of the level {level:?}"
                ));
            }
            Some(Scope::Domain(level.to_owned()))
        }
        Some(Attribute::Role | Attribute::Os | Attribute::Architecture) | None => {
            warnings.push(format!(
                "spreading over {descriptor:?} has no effect; use node.labels.{CLUSTER_LABEL}, or \
                 node.labels.LEVEL with the level of a fault domain"
            ));
            None
        }
    }
}

/// An empty list, and an empty part of a platform, match every host.
fn check_platforms(platforms: &[Platform]) -> Result<(), Invalid> {
    let is_ours = |Platform { architecture, os }: &Platform| {
        is_among(&["", "linux"], os)
            && (architecture.is_empty() || is_among(&ARCHITECTURES, architecture))
    };
    if platforms.is_empty() || platforms.iter().any(is_ours) {
        return Ok(());
    }
    Err(Invalid::bad(
        "Placement.Platforms is refused: container VMs run linux/amd64; use an image for that \
         platform",
    ))
}

fn is_among(names: &[&str], name: &str) -> bool {
    names.iter().any(|known| known.eq_ignore_ascii_case(name))
}

impl<'a> Attribute<'a> {
    /// Keys are case-insensitive, except for the name of a label.
    fn read(key: &'a str) -> Option<Attribute<'a>> {
        let label_after = |prefix: &str| {
            let (start, label) = key.split_at_checked(prefix.len())?;
            (start.eq_ignore_ascii_case(prefix) && !label.is_empty()).then_some(label)
        };
        Some(match key.to_ascii_lowercase().as_str() {
            "node.hostname" => Attribute::Hostname,
            "node.id" => Attribute::Id,
            "node.labels.berth.cluster" | "node.labels.cluster" => Attribute::Cluster,
            "node.role" => Attribute::Role,
            "node.platform.os" => Attribute::Os,
            "node.platform.arch" => Attribute::Architecture,
            _ => Attribute::Label(label_after("node.labels.").or(label_after("engine.labels."))?),
        })
    }
}
