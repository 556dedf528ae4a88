//! Placement rules: affinity, anti-affinity, spreading, and host and datastore constraints.
//!
//! A rule applies to the container VMs and reservations that its selector matches. It covers one
//! endpoint, or all endpoints if `system` owns it. It counts its subjects in the buckets of a
//! scope: hosts, fault domains of one level, clusters or datastores. A host without a domain of
//! that level is in no bucket, so a required rule over the level refuses it.
//!
//! A rule takes no action itself. A violation that arises after placement is reported.

use crate::ids::{DatastoreId, RuleId};
use crate::meta::Meta;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rule {
    pub id: RuleId,
    /// The rule's name, unique in its endpoint.
    pub name: String,
    pub spec: RuleSpec,
    /// `meta.endpoint` is the endpoint whose container VMs the rule covers. `system` means all
    /// endpoints.
    pub meta: Meta,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuleSpec {
    pub selector: Selector,
    /// If set to a label name, the rule applies separately to each group of selected VMs with the
    /// same value of that label. VMs without the label are not covered.
    pub each: Option<String>,
    pub strength: Strength,
    pub kind: RuleKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Strength {
    /// No placement may violate the rule.
    Required,
    /// A violation reduces the placement score by `weight`, from 1 to 1,000.
    Preferred { weight: u16 },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RuleKind {
    /// Affinity: all VMs that the rule selects are in the same host, fault domain, cluster or
    /// datastore, as `scope` specifies. The first VM may be placed anywhere.
    Together { scope: Scope },
    /// Anti-affinity: no two VMs that the rule selects share a location (the host, fault domain,
    /// cluster or datastore, as `scope` specifies), unless they have the same value for the label
    /// `unless_same`.
    Apart { scope: Scope, unless_same: Option<String> },
    /// At most `count` of the VMs that the rule selects are in any one host, fault domain, cluster
    /// or datastore, as `scope` specifies. `count` is at least 1.
    AtMost { scope: Scope, count: u32 },
    /// Spreads the VMs that the rule selects over the eligible hosts, fault domains, clusters or
    /// datastores, as `scope` specifies. The fullest location has at most `max_skew` more of those
    /// VMs than the emptiest. `max_skew` is at least 1.
    Spread { scope: Scope, max_skew: u32 },
    /// VMs that the rule selects are placed in a host, fault domain, cluster or datastore (as
    /// `scope` specifies) that already has a VM matching `with`.
    Near { scope: Scope, with: Selector },
    /// VMs that the rule selects never share a host, fault domain, cluster or datastore (as `scope`
    /// specifies) with a VM matching `from`. This restricts the placement of both groups of VMs.
    Away { scope: Scope, from: Selector },
    /// Selected VMs run only on hosts that match `within` or, with `not`, only on other hosts.
    Hosts { within: HostSelector, not: bool },
    /// The disks of selected VMs are stored only on datastores that match `within` or, with `not`,
    /// only on other datastores.
    Datastores { within: DatastoreSelector, not: bool },
}

impl RuleKind {
    /// Returns the rule's scope: the unit, such as host or cluster, in which it counts VMs. Host
    /// and datastore constraints have no scope.
    pub fn scope(&self) -> Option<&Scope> {
        match self {
            RuleKind::Together { scope }
            | RuleKind::Apart { scope, .. }
            | RuleKind::AtMost { scope, .. }
            | RuleKind::Spread { scope, .. }
            | RuleKind::Near { scope, .. }
            | RuleKind::Away { scope, .. } => Some(scope),
            RuleKind::Hosts { .. } | RuleKind::Datastores { .. } => None,
        }
    }

    /// Returns the name of the rule's kind, for tables, metrics and explanations.
    pub const fn name(&self) -> &'static str {
        match self {
            RuleKind::Together { .. } => "together",
            RuleKind::Apart { .. } => "apart",
            RuleKind::AtMost { .. } => "at-most",
            RuleKind::Spread { .. } => "spread",
            RuleKind::Near { .. } => "near",
            RuleKind::Away { .. } => "away",
            RuleKind::Hosts { .. } => "hosts",
            RuleKind::Datastores { .. } => "datastores",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Scope {
    Host,
    /// The rule counts VMs per fault domain at the level with this name, such as `rack`. See
    /// `Supply::domain`.
    Domain(String),
    Cluster,
    /// The rule counts VMs per datastore, considering each VM's delta disk and any additional
    /// disks.
    Datastore,
}

/// Selects container VMs by label. All terms must hold, so an empty selector matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Selector {
    pub terms: Vec<Term>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Term {
    Exists(String),
    Absent(String),
    In(String, BTreeSet<String>),
    NotIn(String, BTreeSet<String>),
}

impl Selector {
    pub const TERMS_MAX: usize = 16;

    pub fn matches(&self, labels: &BTreeMap<String, String>) -> bool {
        self.terms.iter().all(|term| term.holds(labels))
    }
}

impl Term {
    /// Whether the labels satisfy the term. `NotIn` is satisfied if the label is absent.
    pub fn holds(&self, labels: &BTreeMap<String, String>) -> bool {
        match self {
            Term::Exists(name) => labels.contains_key(name),
            Term::Absent(name) => !labels.contains_key(name),
            Term::In(name, values) => labels.get(name).is_some_and(|value| values.contains(value)),
            Term::NotIn(name, values) => {
                labels.get(name).is_none_or(|value| !values.contains(value))
            }
        }
    }
}

/// Selects hosts by name, cluster and labels. All criteria must match, and an empty set matches
/// every host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostSelector {
    pub names: BTreeSet<String>,
    /// Names of clusters.
    pub clusters: BTreeSet<String>,
    pub labels: Selector,
}

/// Selects datastores by ID, class and labels. All criteria must match, and an empty criterion
/// matches every datastore.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatastoreSelector {
    pub ids: BTreeSet<DatastoreId>,
    pub class: Option<String>,
    pub labels: Selector,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selector_requires_all_terms_to_match() {
        let labels = BTreeMap::from([("app".to_owned(), "web".to_owned())]);
        let set = |value: &str| BTreeSet::from([value.to_owned()]);
        let web = Term::In("app".to_owned(), set("web"));
        let check = |terms: Vec<Term>| Selector { terms }.matches(&labels);
        assert!(check(vec![]));
        assert!(check(vec![web.clone(), Term::Absent("tier".to_owned())]));
        assert!(!check(vec![web, Term::Exists("tier".to_owned())]));
        assert!(check(vec![Term::NotIn("tier".to_owned(), set("db"))]));
        assert!(!check(vec![Term::NotIn("app".to_owned(), set("web"))]));
    }
}
