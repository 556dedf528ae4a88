//! Host selectors: one host, several, or the hosts of a fault domain, a cluster or a label.
//!
//! A selector is a comma-separated list: names such as `h1,h2`, and then conditions in the syntax of
//! [`selector`], such as `zone=a,rack!=r1,r2`.

use super::call::Call;
use super::errors::Problem;
use super::lookup;
use super::parameter::{Parameter, ParameterType};
use berth_model::view::{TermView, bounds};
use berth_model::{EndpointId, Host, HostId, selector};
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
    for text in selectors {
        let names = text.split(',').map(str::trim).take_while(|it| selector::is_name(it));
        let named = names.map(|it| lookup::host(fleet, it)).collect::<Result<Vec<_>, _>>()?;
        let Some(conditions) = text.splitn(named.len() + 1, ',').nth(named.len()) else {
            all.extend(named.iter().map(|host| host.id));
            continue;
        };
        let visible = || fleet.hosts().filter(|host| fleet.allows_cluster(owner, host.cluster));
        let terms = selector::parse(conditions).or_else(|error| {
            // An unusual value needs no quotes if it is a host's.
            let literal = conditions.split_once('=');
            let (label, value) = literal
                .filter(|(name, value)| visible().any(|it| has(fleet, it, name, Some(value))))
                .ok_or_else(|| Problem::not_found(error))?;
            let (label, values) = (label.to_owned(), vec![value.to_owned()]);
            Ok::<_, Problem>(vec![TermView::In { label, values }])
        })?;
        let candidates = if named.is_empty() { fleet.hosts().collect() } else { named };
        let matches = |host: &&Host| {
            fleet.allows_cluster(owner, host.cluster)
                && terms.iter().all(|term| {
                    let (is_wanted, label, values) = parts(term);
                    values.into_iter().any(|it| has(fleet, host, label, it)) == is_wanted
                })
        };
        let found: Vec<&Host> = candidates.into_iter().filter(matches).collect();
        if found.is_empty() {
            return Err(no_match(text));
        }
        // A mistyped value must neither leave a rack out of a drain, nor add one to it.
        for (is_wanted, label, values) in terms.iter().map(parts) {
            let is_matched = |value| match is_wanted {
                true => found.iter().any(|host| has(fleet, host, label, value)),
                false => visible().any(|host| has(fleet, host, label, value)),
            };
            if let Some(value) = values.into_iter().find(|it| !is_matched(*it)) {
                return Err(no_match(
                    &value.map_or(label.to_owned(), |it| format!("{label}={it}")),
                ));
            }
        }
        all.extend(found.iter().map(|host| host.id));
    }
    Ok(all)
}

fn no_match(text: &str) -> Problem {
    Problem::not_found(format!(
        "no host matches `{text}`; write names, or conditions on fault domains, labels and the \
         cluster, such as rack=r1,r2,cluster=east"
    ))
}

/// Returns whether a host must have one of the values, the label, and the values. `None` is any value.
fn parts(term: &TermView) -> (bool, &str, Vec<Option<&str>>) {
    let is_wanted = matches!(term, TermView::Exists { .. } | TermView::In { .. });
    match term {
        TermView::Exists { label } | TermView::Absent { label } => (is_wanted, label, vec![None]),
        TermView::In { label, values } | TermView::NotIn { label, values } => {
            (is_wanted, label, values.iter().map(|it| Some(it.as_str())).collect())
        }
    }
}

fn has(fleet: &Fleet, host: &Host, name: &str, value: Option<&str>) -> bool {
    let is_value = |own: &str| value.is_none_or(|it| it == own);
    host.facts.supply.domain.iter().any(|(level, domain)| level == name && is_value(domain))
        || host.facts.labels.get(name).is_some_and(|own| is_value(own))
        || name == "cluster" && fleet.cluster(host.cluster).is_some_and(|it| is_value(&it.name))
}
