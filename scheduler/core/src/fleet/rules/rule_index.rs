//! The placement rules, indexed by the labels that they select.
//!
//! Guarantees: [`RuleIndex::matched`] returns exactly the rules that testing each rule would
//! return, in id order (a property test checks this). Its cost grows with the labels of the request
//! and the rules that share a label with it, not with the total number of rules.
//!
//! Each selector is indexed under one of its terms: the values of an `In`, otherwise the name of an
//! `Exists` (a rule's `each` counts as an `Exists`), otherwise in a list that is tested for every
//! request.

use super::group::Counted;
use super::{GroupKey, RuleId};
use berth_model::placement::rule::Term;
use berth_model::{EndpointId, Rule, RuleKind, Scope, Selector, Strength};
use imbl::{OrdMap, OrdSet};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

type Labels = BTreeMap<String, String>;

/// The rules that match one request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MatchedRules {
    /// The matching rules that are required rather than preferred. This list and the list of
    /// preferred rules are both ordered by rule id.
    pub required: Vec<RuleMatch>,
    pub preferred: Vec<RuleMatch>,
}

impl MatchedRules {
    /// The result for a request that no rule matches.
    pub const NONE: &'static MatchedRules =
        &MatchedRules { required: Vec::new(), preferred: Vec::new() };

    pub fn is_empty(&self) -> bool {
        self.required.is_empty() && self.preferred.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = &RuleMatch> {
        self.required.iter().chain(&self.preferred)
    }
}

/// One placement rule that matches a request, and whether the request is selected by the rule, is a
/// peer that the rule refers to, or both.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RuleMatch {
    pub rule: Arc<Rule>,
    /// The request's value of the rule's `each` label, or empty if the rule has no `each`.
    pub value: Arc<str>,
    /// Whether the rule's selector matches the request.
    pub subject: bool,
    /// Whether the request is a peer: a placement that a `near` or `away` rule keeps other
    /// placements near to or away from.
    pub peer: bool,
    /// The request's value of the rule's `unless_same` label.
    pub same: Option<Arc<str>>,
}

impl RuleMatch {
    pub fn kind(&self) -> &RuleKind {
        &self.rule.spec.kind
    }

    pub fn scope(&self) -> Option<&Scope> {
        self.rule.spec.kind.scope()
    }

    /// Whether this is an affinity rule, which keeps its VMs on the same host, fault domain,
    /// cluster or datastore.
    pub fn attracts(&self) -> bool {
        matches!(self.kind(), RuleKind::Together { .. } | RuleKind::Near { .. })
    }

    pub fn key(&self) -> GroupKey {
        GroupKey { rule: self.rule.id, value: Arc::clone(&self.value) }
    }

    pub fn counted(&self) -> Counted<'_> {
        Counted { subject: self.subject, peer: self.peer, same: self.same.as_deref() }
    }

    /// Matches a rule against a request's labels. Returns `None` if neither the rule's selector nor
    /// its peer selector matches.
    pub fn of(rule: &Arc<Rule>, labels: &Labels) -> Option<RuleMatch> {
        let spec = &rule.spec;
        let value = match &spec.each {
            Some(name) => Arc::from(labels.get(name)?.as_str()),
            None => Arc::default(),
        };
        let subject = spec.selector.matches(labels);
        let peer = peers_of(&spec.kind).is_some_and(|peers| peers.matches(labels));
        let same = match &spec.kind {
            RuleKind::Apart { unless_same: Some(name), .. } => {
                labels.get(name).map(|value| Arc::from(value.as_str()))
            }
            RuleKind::Apart { unless_same: None, .. }
            | RuleKind::Together { .. }
            | RuleKind::AtMost { .. }
            | RuleKind::Spread { .. }
            | RuleKind::Near { .. }
            | RuleKind::Away { .. }
            | RuleKind::Hosts { .. }
            | RuleKind::Datastores { .. } => None,
        };
        (subject || peer).then(|| RuleMatch { rule: Arc::clone(rule), value, subject, peer, same })
    }
}

fn peers_of(kind: &RuleKind) -> Option<&Selector> {
    match kind {
        RuleKind::Near { with, .. } => Some(with),
        RuleKind::Away { from, .. } => Some(from),
        RuleKind::Together { .. }
        | RuleKind::Apart { .. }
        | RuleKind::AtMost { .. }
        | RuleKind::Spread { .. }
        | RuleKind::Hosts { .. }
        | RuleKind::Datastores { .. } => None,
    }
}

/// All rules, indexed by label.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in super::super) struct RuleIndex {
    pub rules: OrdMap<RuleId, Arc<Rule>>,
    by_endpoint: OrdMap<EndpointId, EndpointRules>,
}

/// The rules of one endpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct EndpointRules {
    by_value: OrdMap<String, OrdMap<String, OrdSet<RuleId>>>,
    by_name: OrdMap<String, OrdSet<RuleId>>,
    rest: OrdSet<RuleId>,
}

/// The key under which the rule index files a label selector, derived from one of the selector's
/// terms.
enum SelectorSlot<'a> {
    Values(&'a str, &'a BTreeSet<String>),
    Name(&'a str),
    Rest,
}

fn selector_slot<'a>(selector: &'a Selector, each: Option<&'a str>) -> SelectorSlot<'a> {
    let value = selector.terms.iter().find_map(|term| match term {
        Term::In(name, values) => Some(SelectorSlot::Values(name, values)),
        Term::Exists(_) | Term::Absent(_) | Term::NotIn(..) => None,
    });
    let name = || {
        selector.terms.iter().find_map(|term| match term {
            Term::Exists(name) => Some(SelectorSlot::Name(name)),
            Term::In(..) | Term::Absent(_) | Term::NotIn(..) => None,
        })
    };
    value.or_else(name).or_else(|| each.map(SelectorSlot::Name)).unwrap_or(SelectorSlot::Rest)
}

impl RuleIndex {
    pub fn put(&mut self, rule: Arc<Rule>) {
        self.take(rule.id);
        let endpoint_rules = self.by_endpoint.entry(rule.meta.endpoint).or_default();
        let each = rule.spec.each.as_deref();
        let selectors = [Some(&rule.spec.selector), peers_of(&rule.spec.kind)];
        for selector in selectors.into_iter().flatten() {
            match selector_slot(selector, each) {
                SelectorSlot::Values(name, values) => {
                    let by_value = endpoint_rules.by_value.entry(name.to_owned()).or_default();
                    for value in values {
                        by_value.entry(value.clone()).or_default().insert(rule.id);
                    }
                }
                SelectorSlot::Name(name) => {
                    endpoint_rules.by_name.entry(name.to_owned()).or_default().insert(rule.id);
                }
                SelectorSlot::Rest => drop(endpoint_rules.rest.insert(rule.id)),
            }
        }
        self.rules.insert(rule.id, rule);
    }

    pub fn take(&mut self, id: RuleId) -> Option<Arc<Rule>> {
        let rule = self.rules.remove(&id)?;
        let endpoint_rules = self.by_endpoint.get_mut(&rule.meta.endpoint)?;
        let each = rule.spec.each.as_deref();
        let selectors = [Some(&rule.spec.selector), peers_of(&rule.spec.kind)];
        for selector in selectors.into_iter().flatten() {
            match selector_slot(selector, each) {
                SelectorSlot::Values(name, values) => {
                    let Some(by_value) = endpoint_rules.by_value.get_mut(name) else { continue };
                    for value in values {
                        take_from(by_value, value, id);
                    }
                    if by_value.is_empty() {
                        endpoint_rules.by_value.remove(name);
                    }
                }
                SelectorSlot::Name(name) => take_from(&mut endpoint_rules.by_name, name, id),
                SelectorSlot::Rest => drop(endpoint_rules.rest.remove(&id)),
            }
        }
        if *endpoint_rules == EndpointRules::default() {
            self.by_endpoint.remove(&rule.meta.endpoint);
        }
        Some(rule)
    }

    /// Returns the rules that match a container VM of `endpoint` with these labels.
    pub fn matched(&self, endpoint: EndpointId, labels: &Labels) -> MatchedRules {
        let mut matched = MatchedRules::default();
        if self.rules.is_empty() {
            return matched;
        }
        let mut candidates = Vec::new();
        self.gather(EndpointId::SYSTEM, labels, &mut candidates);
        if endpoint != EndpointId::SYSTEM {
            self.gather(endpoint, labels, &mut candidates);
        }
        candidates.sort_unstable();
        candidates.dedup();
        for rule in candidates.iter().filter_map(|id| self.rules.get(id)) {
            if let Some(rule_match) = RuleMatch::of(rule, labels) {
                match rule.spec.strength {
                    Strength::Required => matched.required.push(rule_match),
                    Strength::Preferred { .. } => matched.preferred.push(rule_match),
                }
            }
        }
        matched
    }

    fn gather(&self, endpoint: EndpointId, labels: &Labels, candidates: &mut Vec<RuleId>) {
        let Some(endpoint_rules) = self.by_endpoint.get(&endpoint) else { return };
        candidates.extend(&endpoint_rules.rest);
        if endpoint_rules.by_value.is_empty() && endpoint_rules.by_name.is_empty() {
            return;
        }
        for (name, value) in labels {
            if let Some(ids) =
                endpoint_rules.by_value.get(name).and_then(|values| values.get(value))
            {
                candidates.extend(ids);
            }
            if let Some(ids) = endpoint_rules.by_name.get(name) {
                candidates.extend(ids);
            }
        }
    }
}

fn take_from(map: &mut OrdMap<String, OrdSet<RuleId>>, key: &str, id: RuleId) {
    if let Some(ids) = map.get_mut(key) {
        ids.remove(&id);
        if ids.is_empty() {
            map.remove(key);
        }
    }
}
