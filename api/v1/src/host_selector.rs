//! Host selectors: one host, several, or the hosts of a fault domain, a cluster or a label.
//!
//! A selector is a comma-separated list. `h1,h2` names hosts. `zone=a,rack=r1,r2` has two conditions
//! that must both hold, and the second has two values.

use super::call::Call;
use super::errors::Problem;
use super::lookup;
use super::parameter::{Parameter, ParameterType};
use berth_model::view::bounds;
use berth_model::{EndpointId, Host, HostId};
use berth_scheduler::Fleet;
use std::collections::BTreeSet;

const LENGTH_MAX: usize = bounds::NAME_MAX as usize;

/// Defines the query parameter `host`, which takes one selector.
pub const fn filter(summary: &'static str) -> Parameter {
    let shape = ParameterType::Text { least: 1, most: LENGTH_MAX, pattern: bounds::HOSTS };
    Parameter { example: Some("host-1"), ..Parameter::query("host", shape, summary) }
}

/// Defines a query parameter that takes several selectors.
pub const fn several(name: &'static str, summary: &'static str) -> Parameter {
    let times = bounds::HOSTS_MAX as usize;
    let shape = ParameterType::Texts { least: 1, most: LENGTH_MAX, pattern: bounds::HOSTS, times };
    Parameter::query(name, shape, summary)
}

/// The hosts of an operation on several hosts. The example is safe to drain.
pub const REQUIRED: Parameter = Parameter {
    is_required: true,
    example: Some("idle"),
    ..several("host", "Host selectors, such as `h1` or `rack=r1`.")
};

/// Returns the hosts that a query parameter selects, or `None` if the parameter is absent.
pub fn in_query(
    call: &Call,
    fleet: &Fleet,
    name: &str,
) -> Result<Option<BTreeSet<HostId>>, Problem> {
    let owner = call.caller.endpoint.unwrap_or(EndpointId::SYSTEM);
    call.text(name).map(|_| select_for(fleet, owner, call.all(name))).transpose()
}

/// Returns the hosts that any of the selectors matches. Each selector must match a host.
pub fn select(fleet: &Fleet, selectors: &[String]) -> Result<BTreeSet<HostId>, Problem> {
    select_for(fleet, EndpointId::SYSTEM, selectors.iter().map(String::as_str))
}

/// A tenant's conditions match only the hosts of its clusters.
fn select_for<'a>(
    fleet: &Fleet,
    owner: EndpointId,
    selectors: impl Iterator<Item = &'a str>,
) -> Result<BTreeSet<HostId>, Problem> {
    let mut all = BTreeSet::new();
    for selector in selectors {
        let (mut named, mut conditions) = (Vec::new(), Vec::<(&str, Vec<&str>)>::new());
        for part in selector.split(',').map(str::trim) {
            match (part.split_once('='), conditions.last_mut()) {
                (Some((name, value)), _) => conditions.push((name, vec![value])),
                (None, Some((_, values))) => values.push(part),
                (None, None) => named.push(lookup::host(fleet, part)?),
            }
        }
        if conditions.is_empty() {
            all.extend(named.iter().map(|host| host.id));
            continue;
        }
        let candidates = if named.is_empty() { fleet.hosts().collect() } else { named };
        let matches = |host: &&Host| {
            fleet.allows_cluster(owner, host.cluster)
                && conditions
                    .iter()
                    .all(|(name, values)| values.iter().any(|it| has(fleet, host, name, it)))
        };
        let found: Vec<&Host> = candidates.into_iter().filter(matches).collect();
        // A mistyped value must not silently leave a rack out of a drain.
        let is_matched = |name, value| found.iter().any(|host| has(fleet, host, name, value));
        let mut pairs =
            conditions.iter().flat_map(|(name, values)| values.iter().map(move |it| (*name, *it)));
        if let Some((name, value)) = pairs.find(|(name, value)| !is_matched(name, value)) {
            let part =
                if found.is_empty() { selector.to_owned() } else { format!("{name}={value}") };
            return Err(Problem::not_found(format!(
                "no host matches `{part}`; write names, or conditions on fault domains, labels and \
                 the cluster, such as rack=r1,r2,cluster=east"
            )));
        }
        all.extend(found.iter().map(|host| host.id));
    }
    Ok(all)
}

fn has(fleet: &Fleet, host: &Host, name: &str, value: &str) -> bool {
    host.facts.supply.domain.iter().any(|(level, domain)| level == name && domain == value)
        || host.facts.labels.get(name).is_some_and(|own| own == value)
        || name == "cluster" && fleet.cluster(host.cluster).is_some_and(|it| it.name == value)
}
