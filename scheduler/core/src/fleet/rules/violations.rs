//! Finds the rules that current placements violate. A violation arises when a host changes its
//! position, a rule is added later, or a placement overrides a preferred rule.
//!
//! Computed on demand, rule by rule, from all placements.

use super::GroupKey;
use super::{Bucket, GroupCounts, PlacementBuckets, RuleMatch, ScopeBuckets, evaluate};
use crate::fleet::Fleet;
use crate::fleet::admit::AdmissionRequest;
use crate::fleet::query::all_or_own;
use crate::fleet::reservations::datastores_of;
use crate::fleet::volume::mounts::datastores_of_vm;
use berth_model::{
    ClusterId, ContainerId, DatastoreId, EndpointId, HostId, ReservationId, Rule, RuleId, RuleKind,
    Scope, Strength,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A container VM or reservation that is allocated on a host or datastore.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PlacedSubject {
    ContainerVm(ContainerId),
    Reservation(ReservationId),
}

/// A violation of a placement rule in one host, fault domain, cluster or datastore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Broken {
    pub rule: Arc<Rule>,
    /// The value of the rule's `each` label, or empty if the rule has no `each`.
    pub value: Arc<str>,
    /// The host, fault domain, cluster or datastore in which the rule is violated. `None` for VMs
    /// that are in no bucket of the rule's scope, and for rules that have no scope.
    pub bucket: Option<Bucket>,
    /// The container VMs and reservations that violate the rule in this bucket, sorted.
    pub who: Vec<PlacedSubject>,
}

/// The constraints that limit which hosts a VM or reservation may use: cluster and host pins, host
/// labels, networks and host rules.
type Eligibility<'a> = (
    Option<ClusterId>,
    Option<HostId>,
    &'a BTreeMap<String, String>,
    &'a BTreeSet<String>,
    Vec<RuleId>,
);

/// A container VM or reservation that a rule matches, with its host and datastores.
struct SubjectPosition {
    subject: PlacedSubject,
    rule_match: RuleMatch,
    host: Option<HostId>,
    buckets: Vec<Bucket>,
    datastores: Vec<DatastoreId>,
}

impl Fleet {
    /// Returns all violations of required and preferred rules, ordered by rule, value and bucket.
    pub fn broken_rules(&self) -> Vec<Broken> {
        self.rules().flat_map(|rule| self.broken(rule)).collect()
    }

    /// Returns the violated required rules of `owner`, each with the number of VMs and reservations
    /// that violate it. [`EndpointId::SYSTEM`] gets the rules of all endpoints. Individual
    /// placements are examined only for rules whose aggregate counts show a possible violation.
    pub fn violated_rules(&self, owner: EndpointId) -> Vec<(&Arc<Rule>, usize)> {
        let own =
            self.rules().filter(|rule| [EndpointId::SYSTEM, rule.meta.endpoint].contains(&owner));
        let required = own.filter(|rule| rule.spec.strength == Strength::Required);
        let counted = required.filter(|rule| self.may_be_broken(rule)).map(|rule| {
            let members: BTreeSet<_> =
                self.broken(rule).into_iter().flat_map(|it| it.who).collect();
            (rule, members.len())
        });
        counted.filter(|(_, members)| *members > 0).collect()
    }

    pub(crate) fn may_be_broken(&self, rule: &Rule) -> bool {
        let Some(scope) = rule.spec.kind.scope() else { return true };
        let groups = self.groups.range(GroupKey { rule: rule.id, value: Arc::default() }..);
        groups.take_while(|(key, _)| key.rule == rule.id).any(|(_, group)| {
            let fewest =
                || self.level(scope).map_or(0, |level| evaluate::least(Some(group), level));
            let in_buckets: u32 = group.buckets().map(|(_, counts)| counts.subjects).sum();
            in_buckets < group.subjects()
                || match rule.spec.kind {
                    RuleKind::Together { .. } => group.occupied() > 1,
                    RuleKind::Apart { .. } => group.highest() > 1,
                    RuleKind::AtMost { count, .. } => group.highest() > count,
                    RuleKind::Spread { max_skew, .. } => {
                        group.highest() > fewest().saturating_add(max_skew)
                    }
                    RuleKind::Near { .. }
                    | RuleKind::Away { .. }
                    | RuleKind::Hosts { .. }
                    | RuleKind::Datastores { .. } => true,
                }
        })
    }

    /// Returns the violations of one rule.
    pub fn broken(&self, rule: &Arc<Rule>) -> Vec<Broken> {
        let mut groups: BTreeMap<Arc<str>, Vec<SubjectPosition>> = BTreeMap::new();
        for positions in self.subject_positions(rule) {
            groups.entry(Arc::clone(&positions.rule_match.value)).or_default().push(positions);
        }
        let mut broken = Vec::new();
        for (value, positions) in groups {
            let mut found: BTreeMap<Option<Bucket>, Vec<PlacedSubject>> = BTreeMap::new();
            match rule.spec.kind.scope() {
                None => {
                    let misplaced = positions.iter().filter(|one| self.is_misplaced(one));
                    found.entry(None).or_default().extend(misplaced.map(|one| one.subject));
                }
                Some(scope) => self.collect_violations(scope, &positions, &mut found),
            }
            for (bucket, mut who) in found {
                who.sort_unstable();
                who.dedup();
                if !who.is_empty() {
                    let (rule, value) = (Arc::clone(rule), Arc::clone(&value));
                    broken.push(Broken { rule, value, bucket, who });
                }
            }
        }
        broken
    }

    fn subject_positions(&self, rule: &Arc<Rule>) -> Vec<SubjectPosition> {
        let owner = rule.meta.endpoint;
        let mut all = Vec::new();
        for vm in all_or_own(owner, || self.containers(), self.owned_containers(owner)) {
            let Some(rule_match) = RuleMatch::of(rule, vm.labels()) else { continue };
            let host = vm.state.charged().map(|(host, _)| host);
            let datastores = datastores_of_vm(vm);
            let subject = PlacedSubject::ContainerVm(vm.id);
            all.extend(self.subject_position(subject, rule_match, host, datastores));
        }
        for held in self.reservations_of(rule.meta.endpoint) {
            let Some(rule_match) = RuleMatch::of(rule, &held.wish.labels) else { continue };
            let (host, datastores) = (Some(held.place.host), datastores_of(&held.place));
            all.extend(self.subject_position(
                PlacedSubject::Reservation(held.id),
                rule_match,
                host,
                datastores,
            ));
        }
        all
    }

    /// Returns the host and datastores at which a rule counts a container VM or reservation, or
    /// `None` if it has no allocation in the rule's scope.
    fn subject_position(
        &self,
        subject: PlacedSubject,
        rule_match: RuleMatch,
        host: Option<HostId>,
        datastores: Vec<DatastoreId>,
    ) -> Option<SubjectPosition> {
        let buckets = match rule_match.scope() {
            None => Vec::new(),
            Some(Scope::Datastore) => datastores.iter().copied().map(Bucket::datastore).collect(),
            Some(scope @ (Scope::Host | Scope::Domain(_) | Scope::Cluster)) => {
                self.bucket(self.host(host?)?, scope).into_iter().collect()
            }
        };
        let is_allocated = host.is_some() || !datastores.is_empty();
        is_allocated.then_some(SubjectPosition { subject, rule_match, host, buckets, datastores })
    }

    fn is_misplaced(&self, one: &SubjectPosition) -> bool {
        let on_host = one.host.and_then(|id| self.host(id)).is_some_and(|host| {
            let cluster = self.cluster(host.cluster).map_or("", |c| c.name.as_str());
            evaluate::host_breaks(&one.rule_match, host, cluster) > 0
        });
        let stores = one.datastores.iter().filter_map(|id| self.datastore(*id));
        on_host || stores.into_iter().any(|id| evaluate::datastore_breaks(&one.rule_match, id) > 0)
    }

    /// Collects the VMs and reservations that violate the rule, by bucket (such as host or fault
    /// domain). A VM violates the rule if the rule would refuse it as a new placement in its
    /// current bucket. `Spread` and `Together` are judged per bucket instead: the fullest buckets
    /// violate `Spread`, and all but the fullest violate `Together`.
    fn collect_violations(
        &self,
        scope: &Scope,
        positions: &[SubjectPosition],
        found: &mut BTreeMap<Option<Bucket>, Vec<PlacedSubject>>,
    ) {
        let mut group = GroupCounts::default();
        for one in positions {
            group.enter(one.rule_match.counted(), &one.buckets);
        }
        let mut minimums = Vec::new();
        for one in positions {
            if one.buckets.is_empty() && *scope != Scope::Datastore {
                if evaluate::breaks(&one.rule_match, None, PlacementBuckets::Nowhere, 0) > 0 {
                    found.entry(None).or_default().push(one.subject);
                }
                continue;
            }
            for bucket in &one.buckets {
                if self.is_broken(&group, one, *bucket, scope, &mut minimums) {
                    found.entry(Some(*bucket)).or_default().push(one.subject);
                }
            }
        }
    }

    fn is_broken<'a>(
        &'a self,
        group: &GroupCounts,
        one: &SubjectPosition,
        bucket: Bucket,
        scope: &Scope,
        minimums: &mut Vec<(Eligibility<'a>, u32)>,
    ) -> bool {
        let subjects = group.subjects_in(bucket);
        match one.rule_match.kind() {
            RuleKind::Together { .. } => {
                one.rule_match.subject && is_outside_fullest_bucket(group, bucket)
            }
            RuleKind::Spread { max_skew, .. } => {
                let level = self.level(scope);
                let least =
                    level.map_or(0, |level: &ScopeBuckets| evaluate::least(Some(group), level));
                let exceeds = |fewest: u32| subjects > fewest.saturating_add(*max_skew);
                one.rule_match.subject
                    && exceeds(least)
                    && exceeds(self.least_for(one, group, minimums))
            }
            RuleKind::AtMost { count, .. } => one.rule_match.subject && subjects > *count,
            RuleKind::Apart { .. } | RuleKind::Near { .. } | RuleKind::Away { .. } => {
                let mut without = group.clone();
                without.leave(one.rule_match.counted(), &one.buckets);
                let place = PlacementBuckets::In(std::slice::from_ref(&bucket));
                evaluate::breaks(&one.rule_match, Some(&without), place, 0) > 0
            }
            RuleKind::Hosts { .. } | RuleKind::Datastores { .. } => false,
        }
    }

    /// For a `spread` rule, returns the fewest selected VMs and reservations in any bucket (such as
    /// a host or fault domain) in which this VM or reservation may be placed. `minimums` caches the
    /// results, because each computation visits many hosts.
    fn least_for<'a>(
        &'a self,
        one: &SubjectPosition,
        group: &GroupCounts,
        minimums: &mut Vec<(Eligibility<'a>, u32)>,
    ) -> u32 {
        let member = match one.subject {
            PlacedSubject::ContainerVm(id) => {
                self.container(id).map(|vm| (vm.endpoint(), vm.labels(), &vm.spec.demand))
            }
            PlacedSubject::Reservation(id) => {
                self.reservation(id).map(|it| (it.meta.endpoint, &it.wish.labels, &it.wish.demand))
            }
        };
        let Some((endpoint, labels, demand)) = member else { return 0 };
        let mut matched = self.matched(endpoint, labels);
        matched.required.retain(|rule| rule.scope().is_none());
        let rules = matched.required.iter().map(|it| it.rule.id).collect();
        let key = (demand.cluster, demand.host, &demand.host_labels, &demand.networks, rules);
        if let Some((_, least)) = minimums.iter().find(|(known, _)| *known == key) {
            return *least;
        }
        let request = AdmissionRequest::create(demand, None).by(endpoint, &matched);
        let least = self.least(&one.rule_match, Some(group), &request);
        minimums.push((key, least));
        least
    }
}

/// Whether `bucket` is not the bucket with the most VMs and reservations that the rule selects. On
/// a tie, the first bucket counts as the fullest.
fn is_outside_fullest_bucket(group: &GroupCounts, bucket: Bucket) -> bool {
    let fullest = group
        .buckets()
        .filter(|(_, tally)| tally.subjects > 0)
        .max_by_key(|(bucket, tally)| (tally.subjects, std::cmp::Reverse(*bucket)));
    fullest.is_some_and(|(fullest, _)| fullest != bucket)
}
