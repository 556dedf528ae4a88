//! Placement rules: affinity, anti-affinity, spreading, and host and datastore constraints.

use super::{MetaView, bounds};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RuleView {
    pub id: String,
    pub name: String,
    #[serde(flatten)]
    pub meta: MetaView,
    pub select: Vec<TermView>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub each: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub weight: Option<u16>,
    pub rule: RuleKindView,
    /// Current compliance with the rule. Always present when a single rule is fetched, and in a
    /// list only if requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<RuleStatusView>,
}

/// Current compliance with a rule.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RuleStatusView {
    /// Number of placed container VMs and reservations that the rule applies to.
    pub subjects: u64,
    pub kept: bool,
    /// The first 100 violations.
    pub broken: Vec<BreachView>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BreachView {
    /// The host, domain, cluster or datastore of the violation. Absent if the violating VMs are on
    /// hosts without such a domain.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<String>,
    /// The value of the rule's `each` label that the violating VMs share.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub each: Option<String>,
    /// Ids of the first 100 container VMs and reservations in this violation.
    pub who: Vec<String>,
}

/// The body of `POST /v1/rules`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RuleRequest {
    /// The rule's name, unique in its endpoint.
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
    pub name: String,
    /// Endpoint whose container VMs the rule applies to. All endpoints if absent or `system`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
    pub endpoint: Option<String>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "bounds::labels")]
    pub labels: BTreeMap<String, String>,
    /// Label selector for container VMs. All terms must match. An empty selector matches all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = bounds::TERMS_MAX))]
    pub select: Vec<TermView>,
    /// Apply the rule separately to each set of container VMs that share a value of this label.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::LABEL_MAX), regex(pattern = bounds::LABEL))]
    pub each: Option<String>,
    /// Makes the rule a preference, with this cost per violation. If absent, the rule is required.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 1000))]
    pub weight: Option<u16>,
    pub rule: RuleKindView,
}

/// The body of `PUT /v1/rules/{rule}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RulePut {
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = bounds::TERMS_MAX))]
    pub select: Vec<TermView>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::LABEL_MAX), regex(pattern = bounds::LABEL))]
    pub each: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 1000))]
    pub weight: Option<u16>,
    pub rule: RuleKindView,
}

/// One term of a label selector.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "op", rename_all = "kebab-case", deny_unknown_fields)]
pub enum TermView {
    Exists {
        #[schemars(length(min = 1, max = bounds::LABEL_MAX), regex(pattern = bounds::LABEL))]
        label: String,
    },
    Absent {
        #[schemars(length(min = 1, max = bounds::LABEL_MAX), regex(pattern = bounds::LABEL))]
        label: String,
    },
    In {
        #[schemars(length(min = 1, max = bounds::LABEL_MAX), regex(pattern = bounds::LABEL))]
        label: String,
        #[schemars(schema_with = "bounds::values")]
        values: Vec<String>,
    },
    /// Also matches if the label is absent.
    NotIn {
        #[schemars(length(min = 1, max = bounds::LABEL_MAX), regex(pattern = bounds::LABEL))]
        label: String,
        #[schemars(schema_with = "bounds::values")]
        values: Vec<String>,
    },
}

/// The constraint of a rule. `scope` names the unit: a host, fault domain, cluster or datastore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "kind", rename_all = "kebab-case", deny_unknown_fields)]
pub enum RuleKindView {
    /// All selected container VMs are in the same unit of `scope`.
    Together {
        #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::SCOPE))]
        scope: String,
    },
    /// No two selected container VMs share a unit of `scope`, unless they have the same value of
    /// the label `unless_same`.
    Apart {
        #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::SCOPE))]
        scope: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        #[schemars(length(min = 1, max = bounds::LABEL_MAX), regex(pattern = bounds::LABEL))]
        unless_same: Option<String>,
    },
    /// At most `count` selected container VMs are in one unit of `scope`.
    AtMost {
        #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::SCOPE))]
        scope: String,
        #[schemars(range(min = 1, max = bounds::COUNT_MAX))]
        count: u32,
    },
    /// The fullest unit of `scope` has at most `max_skew` more selected container VMs than the
    /// emptiest.
    Spread {
        #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::SCOPE))]
        scope: String,
        #[schemars(range(min = 1, max = bounds::COUNT_MAX))]
        max_skew: u32,
    },
    /// The selected container VMs run only in a unit of `scope` that has a container VM matching
    /// `with`.
    Near {
        #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::SCOPE))]
        scope: String,
        #[schemars(length(max = bounds::TERMS_MAX))]
        with: Vec<TermView>,
    },
    /// The selected container VMs run only in a unit of `scope` that has no container VM matching
    /// `from`.
    Away {
        #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::SCOPE))]
        scope: String,
        #[schemars(length(max = bounds::TERMS_MAX))]
        from: Vec<TermView>,
    },
    /// The selected container VMs run only on these hosts or, with `not`, only on other hosts.
    Hosts {
        /// Host names. An empty list matches all.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        #[schemars(schema_with = "bounds::any_names")]
        names: Vec<String>,
        /// Cluster names. An empty list matches all.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        #[schemars(schema_with = "bounds::any_names")]
        clusters: Vec<String>,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        #[schemars(length(max = bounds::TERMS_MAX))]
        labels: Vec<TermView>,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        not: bool,
    },
    /// The disks of the selected container VMs are stored only on these datastores or, with `not`,
    /// only on other datastores.
    Datastores {
        /// Datastore names or ids. An empty list matches all.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        #[schemars(schema_with = "bounds::any_names")]
        names: Vec<String>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        #[schemars(length(min = 1, max = bounds::TERM_VALUE_MAX))]
        class: Option<String>,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        #[schemars(length(max = bounds::TERMS_MAX))]
        labels: Vec<TermView>,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        not: bool,
    },
}

impl RuleKindView {
    /// Returns the name of the placement rule's type, as shown in tables.
    pub const fn kind(&self) -> &'static str {
        match self {
            RuleKindView::Together { .. } => "together",
            RuleKindView::Apart { .. } => "apart",
            RuleKindView::AtMost { .. } => "at-most",
            RuleKindView::Spread { .. } => "spread",
            RuleKindView::Near { .. } => "near",
            RuleKindView::Away { .. } => "away",
            RuleKindView::Hosts { .. } => "hosts",
            RuleKindView::Datastores { .. } => "datastores",
        }
    }
}
