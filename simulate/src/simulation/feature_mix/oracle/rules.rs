//! The oracle's model of required rules.
//!
//! A start must satisfy each rule. A move is checked by comparing a measure of the rule's total
//! violation before and after the move. The production code instead compares one VM's position on
//! its source and its target.

use super::{Oracle, Request, Verdict, matches_pins_and_labels};
use berth_model::{
    ClusterId, Datastore, EndpointId, Host, HostId, Rule, RuleId, RuleKind, Scope, Strength,
    Victim, VmState,
};
use std::collections::{BTreeMap, BTreeSet};

type Labels = BTreeMap<String, String>;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Bucket<'a> {
    Host(HostId),
    Cluster(ClusterId),
    Domain(&'a [(String, String)]),
}

/// A container VM or reservation that a rule counts.
#[derive(Clone, Copy)]
struct Member<'a> {
    id: Victim,
    is_subject: bool,
    is_peer: bool,
    labels: &'a Labels,
    /// The host, fault domain, cluster or datastore in which the rule counts this VM or
    /// reservation. `None` if the rule counts per fault domain, such as per rack, and the host
    /// belongs to no such domain.
    bucket: Option<Bucket<'a>>,
}

/// The severity of one rule's violation. One placement is no worse than another if its `amount` is
/// not larger and its `misplaced` set is a subset of the other's.
#[derive(Default)]
struct Measure {
    /// Size of the violation. It grows faster than linearly with the excess VMs in one host or
    /// fault domain, so that concentrating the excess counts as worse.
    amount: usize,
    /// The VMs and reservations that violate the rule individually: their host belongs to no fault
    /// domain of the rule's level, they lack a required nearby peer, or their host is not allowed.
    misplaced: BTreeSet<(Victim, bool)>,
}

impl<'a> Oracle<'a> {
    /// Returns the required rules that the request would violate on the host.
    pub fn broken_rules(&self, request: &Request<'a>, host: &'a Host) -> BTreeSet<RuleId> {
        let broken = self.rules_of(request).filter(|rule| !self.satisfies(rule, request, host));
        broken.map(|rule| rule.id).collect()
    }

    /// Checks a migration against the required rules. A migration that makes no rule's violation
    /// worse must be allowed.
    ///
    /// The verdict is `Either` in two cases: the VM satisfies a rule on its target but its
    /// departure harms other VMs on its source, or the migration is no worse only because the
    /// source still holds VMs that are being removed.
    pub(super) fn rules_for_move(
        &self,
        one: &Request<'a>,
        from: &'a Host,
        to: &'a Host,
    ) -> Verdict {
        let removed = self.fleet.containers().filter(
            |vm| matches!(vm.state, VmState::Removing { host: Some(host), .. } if host == from.id),
        );
        let removed: Vec<_> = removed.map(|vm| Victim::ContainerVm(vm.id)).collect();
        self.rules_of(one).fold(Verdict::Yes, |verdict, rule| {
            let is_no_worse = |oracle: &Oracle<'a>| {
                let [before, after] = [from, to].map(|host| oracle.measure(rule, one, host));
                after.amount <= before.amount && after.misplaced.is_subset(&before.misplaced)
            };
            verdict.and(|| {
                if is_no_worse(self) {
                    let is_lasting = removed.is_empty()
                        || is_affinity(rule)
                        || self.satisfies(rule, one, to)
                        || is_no_worse(&self.without(&removed));
                    if is_lasting { Verdict::Yes } else { Verdict::Either }
                } else if self.satisfies(rule, one, to) {
                    Verdict::Either
                } else {
                    Verdict::No("a rule")
                }
            })
        })
    }

    /// Checks the placement of a new delta disk on `store` against the rules. A rule that counts
    /// VMs per datastore is modelled only if it covers no other VM or reservation.
    pub(super) fn rules_for_disk(&self, request: &Request<'a>, store: &Datastore) -> Verdict {
        self.rules_of(request).fold(Verdict::Yes, |verdict, rule| {
            verdict.and(|| {
                let is_subject = rule.spec.selector.matches(request.labels);
                if let RuleKind::Datastores { within, not } = &rule.spec.kind {
                    let volumes = request.demand.disks.iter().filter_map(|disk| disk.datastore);
                    let mut all = volumes.filter_map(|id| self.fleet.datastore(id)).chain([store]);
                    let suits = |it: &Datastore| (within.class.as_ref() == Some(&it.class)) != *not;
                    Verdict::require(!is_subject || all.all(suits), "a rule")
                } else if rule.spec.kind.scope() == Some(&Scope::Datastore) {
                    self.counted_on_datastore(rule, request, store)
                } else {
                    Verdict::Yes
                }
            })
        })
    }

    /// Returns the container VMs and reservations that affinity rules bind to the request's VM, and
    /// that would be separated from that VM if it moved from `from` to `to`.
    pub fn partners(&self, request: &Request<'a>, from: &'a Host, to: &'a Host) -> Vec<Victim> {
        let binding = self.rules_of(request).filter(|rule| {
            is_affinity(rule) && bucket(rule, from).is_some_and(|own| Some(own) != bucket(rule, to))
        });
        let members = binding.flat_map(|rule| {
            let is_here = move |it: &Member<'_>| it.bucket == bucket(rule, from);
            self.members(rule, request).into_iter().filter(is_here)
        });
        members.map(|member| member.id).collect()
    }

    /// Returns whether a required `together` or `near` rule over hosts, fault domains or clusters
    /// applies to the request.
    pub fn has_affinity_rule(&self, request: &Request<'a>) -> bool {
        self.rules_of(request)
            .any(|rule| is_affinity(rule) && rule.spec.kind.scope() != Some(&Scope::Datastore))
    }

    pub(super) fn has_required_rule(&self, endpoint: EndpointId, labels: &Labels) -> bool {
        self.fleet.rules().any(|rule| applies(rule, endpoint, labels))
    }

    fn rules_of(&self, request: &Request<'a>) -> impl Iterator<Item = &'a Rule> + use<'a> {
        let (endpoint, labels) = (request.endpoint, request.labels);
        self.fleet.rules().map(AsRef::as_ref).filter(move |rule| applies(rule, endpoint, labels))
    }

    fn members(&self, rule: &Rule, request: &Request<'a>) -> Vec<Member<'a>> {
        let others = self.occupants.iter().filter(|it| {
            applies(rule, it.endpoint, it.labels) && is_same_group(rule, it.labels, request.labels)
        });
        others.map(|it| member(rule, it.id, it.labels, it.host)).collect()
    }

    fn satisfies(&self, rule: &Rule, request: &Request<'a>, host: &'a Host) -> bool {
        let own = member(rule, Victim::ContainerVm(request.id), request.labels, host);
        if !counts_on_hosts(rule) {
            return !own.is_subject || allows_host(rule, host);
        }
        if own.bucket.is_none() {
            return !needs_bucket(rule, &own);
        }
        let others = self.members(rule, request);
        let here = || others.iter().filter(|it| it.bucket == own.bucket);
        let subjects = here().filter(|it| it.is_subject).count();
        match &rule.spec.kind {
            RuleKind::Together { .. } => {
                subjects > 0 || others.iter().all(|it| it.bucket.is_none())
            }
            RuleKind::Apart { .. } | RuleKind::Away { .. } => {
                here().all(|other| conflicts(rule, &own, other) == 0)
            }
            RuleKind::AtMost { count, .. } => subjects < *count as usize,
            RuleKind::Spread { max_skew, .. } => {
                subjects < self.min_bucket_size(rule, request, &others) + *max_skew as usize
            }
            RuleKind::Near { .. } => !lacks_peer(&own, &others),
            RuleKind::Hosts { .. } | RuleKind::Datastores { .. } => true,
        }
    }

    /// Measures the rule's violation with the request placed on `host`.
    fn measure(&self, rule: &Rule, request: &Request<'a>, host: &'a Host) -> Measure {
        let own = member(rule, Victim::ContainerVm(request.id), request.labels, host);
        let mut measure = Measure::default();
        if !counts_on_hosts(rule) {
            measure.amount = usize::from(!self.satisfies(rule, request, host));
            return measure;
        }
        let mut all = self.members(rule, request);
        all.push(own);
        let mut buckets: BTreeMap<Bucket<'_>, Vec<&Member<'_>>> = BTreeMap::new();
        for member in &all {
            match member.bucket {
                Some(bucket) => buckets.entry(bucket).or_default().push(member),
                None if needs_bucket(rule, member) => {
                    measure.misplaced.insert((member.id, true));
                }
                None => {}
            }
        }
        let excess = |limit: usize| {
            let over = buckets.values().map(|members| members.len().saturating_sub(limit));
            over.map(|over| over * (over + 1) / 2).sum()
        };
        let pairs = |members: &Vec<&Member<'_>>| {
            let with_earlier = |(at, one): (usize, &&Member<'_>)| {
                members[..at].iter().map(|other| conflicts(rule, one, other)).sum::<usize>()
            };
            members.iter().enumerate().map(with_earlier).sum::<usize>()
        };
        measure.amount = match &rule.spec.kind {
            RuleKind::Together { .. } => buckets.len().saturating_sub(1),
            RuleKind::Apart { .. } | RuleKind::Away { .. } => buckets.values().map(pairs).sum(),
            RuleKind::AtMost { count, .. } => excess(*count as usize),
            RuleKind::Spread { max_skew, .. } => {
                excess(self.min_bucket_size(rule, request, &all) + *max_skew as usize)
            }
            RuleKind::Near { .. } => {
                let alone = all.iter().filter(|it| it.bucket.is_some() && lacks_peer(it, &all));
                measure.misplaced.extend(alone.map(|member| (member.id, false)));
                0
            }
            RuleKind::Hosts { .. } | RuleKind::Datastores { .. } => 0,
        };
        measure
    }

    /// Returns the smallest number of VMs and reservations that the rule counts in any host or
    /// fault domain eligible for the request.
    fn min_bucket_size(&self, rule: &Rule, request: &Request<'a>, members: &[Member<'a>]) -> usize {
        let is_eligible = |host: &&Host| {
            let is_selected = |it: &&Rule| it.spec.selector.matches(request.labels);
            self.is_open(host)
                && matches_pins_and_labels(request, host)
                && self.allows_cluster(request, host.cluster)
                && self.rules_of(request).filter(is_selected).all(|it| allows_host(it, host))
                && request.data.iter().all(|id| host.facts.datastores.contains_key(id))
        };
        let buckets = self.fleet.hosts().filter(is_eligible).filter_map(|host| bucket(rule, host));
        let count = |bucket| members.iter().filter(|it| it.bucket == Some(bucket)).count();
        buckets.map(count).min().unwrap_or(0)
    }

    fn counted_on_datastore(
        &self,
        rule: &Rule,
        request: &Request<'a>,
        store: &Datastore,
    ) -> Verdict {
        let is_member = |endpoint, labels: &Labels| {
            applies(rule, endpoint, labels) && is_same_group(rule, labels, request.labels)
        };
        let mut vms = self.fleet.containers().filter(|vm| vm.id != request.id);
        let mut reservations = self.fleet.reservations();
        let has_others = vms.any(|vm| is_member(vm.endpoint(), vm.labels()))
            || reservations.any(|held| is_member(held.meta.endpoint, &held.wish.labels));
        let has_one_store = request.demand.disks.iter().all(|it| it.datastore == Some(store.id));
        let needs_peer = matches!(rule.spec.kind, RuleKind::Near { .. });
        if has_others || needs_peer || !has_one_store { Verdict::Either } else { Verdict::Yes }
    }
}

fn is_affinity(rule: &Rule) -> bool {
    matches!(rule.spec.kind, RuleKind::Together { .. } | RuleKind::Near { .. })
}

/// Returns whether the rule is required and matches a VM with these labels, either as a VM that the
/// rule constrains or as a peer that the rule refers to.
fn applies(rule: &Rule, endpoint: EndpointId, labels: &Labels) -> bool {
    rule.spec.strength == Strength::Required
        && [EndpointId::SYSTEM, endpoint].contains(&rule.meta.endpoint)
        && rule.spec.each.as_ref().is_none_or(|each| labels.contains_key(each))
        && (rule.spec.selector.matches(labels) || is_peer(rule, labels))
}

fn is_peer(rule: &Rule, labels: &Labels) -> bool {
    let (RuleKind::Near { with: peers, .. } | RuleKind::Away { from: peers, .. }) = &rule.spec.kind
    else {
        return false;
    };
    peers.matches(labels)
}

fn is_same_group(rule: &Rule, one: &Labels, other: &Labels) -> bool {
    rule.spec.each.as_ref().is_none_or(|each| one.get(each) == other.get(each))
}

fn member<'a>(rule: &Rule, id: Victim, labels: &'a Labels, host: &'a Host) -> Member<'a> {
    let (is_subject, is_peer) = (rule.spec.selector.matches(labels), is_peer(rule, labels));
    Member { id, is_subject, is_peer, labels, bucket: bucket(rule, host) }
}

fn counts_on_hosts(rule: &Rule) -> bool {
    rule.spec.kind.scope().is_some_and(|scope| *scope != Scope::Datastore)
}

fn bucket<'a>(rule: &Rule, host: &'a Host) -> Option<Bucket<'a>> {
    match rule.spec.kind.scope()? {
        Scope::Host => Some(Bucket::Host(host.id)),
        Scope::Cluster => Some(Bucket::Cluster(host.cluster)),
        Scope::Domain(level) => {
            let path = &host.facts.supply.domain;
            Some(Bucket::Domain(&path[..=path.iter().position(|(name, _)| name == level)?]))
        }
        Scope::Datastore => None,
    }
}

/// Checks a `hosts` rule by labels only, because the simulation's host rules use no other selector.
fn allows_host(rule: &Rule, host: &Host) -> bool {
    let RuleKind::Hosts { within, not } = &rule.spec.kind else { return true };
    within.labels.matches(&host.facts.labels) != *not
}

fn needs_bucket(rule: &Rule, member: &Member<'_>) -> bool {
    member.is_subject || matches!(rule.spec.kind, RuleKind::Away { .. })
}

/// Counts the `apart` or `away` violations if the two members shared a host or fault domain. `away`
/// counts each direction separately.
fn conflicts(rule: &Rule, one: &Member<'_>, other: &Member<'_>) -> usize {
    if let RuleKind::Apart { unless_same, .. } = &rule.spec.kind {
        return usize::from(unless_same.as_ref().is_none_or(|label| {
            !one.labels.contains_key(label) || one.labels.get(label) != other.labels.get(label)
        }));
    }
    usize::from(one.is_subject && other.is_peer) + usize::from(one.is_peer && other.is_subject)
}

/// Returns whether a VM under a `near` rule has none of the rule's peers in its host or fault
/// domain. A VM that is itself the only peer needs no other peer.
fn lacks_peer(member: &Member<'_>, all: &[Member<'_>]) -> bool {
    let peers = || all.iter().filter(|it| it.id != member.id && it.is_peer && it.bucket.is_some());
    let is_only_peer = member.is_peer && peers().next().is_none();
    member.is_subject && !is_only_peer && !peers().any(|peer| peer.bucket == member.bucket)
}
