//! Checks a request against the required rules, using the fleet's counts.
//!
//! A start must satisfy every rule. A move may also go to a host on which a rule is violated no more
//! than at its source, apart from members that are leaving the source.

use super::evaluate::{self, PlacementBuckets};
use super::{Bucket, GroupCounts, RuleMatch};
use crate::fleet::Fleet;
use crate::fleet::admit::{AdmissionRequest, Anchor};
use crate::fleet::cluster::scope::is_scope;
use berth_model::{ContainerVm, Datastore, Host, PlacementRefusal, Rule, RuleKind, Scope, VmState};
use berth_wire::planted::{self, Bug};

impl Fleet {
    /// Returns the first required rule that a placement on `host` would violate, ignoring datastore
    /// rules. With `counting: false`, skips the rules that count other placements, because those
    /// counts may change at any time.
    pub fn rule_against_host(
        &self,
        host: &Host,
        request: &AdmissionRequest<'_>,
        counting: bool,
    ) -> Result<(), PlacementRefusal> {
        for rule_match in
            request.matched.required.iter().filter(|it| counting || it.scope().is_none())
        {
            if self.breaks_on(host, rule_match, request) == 0
                || self.is_no_worse(host, rule_match, request)
            {
                continue;
            }
            if is_scope(&rule_match.rule) {
                return Err(PlacementRefusal::OtherCluster);
            }
            let missing_level =
                rule_match.scope().filter(|scope| self.bucket(host, scope).is_none());
            return Err(refusal(&rule_match.rule, missing_level));
        }
        Ok(())
    }

    /// The number of violations of the rule that a placement on `host` would cause. Zero for
    /// datastore rules.
    pub(crate) fn breaks_on(
        &self,
        host: &Host,
        rule: &RuleMatch,
        request: &AdmissionRequest<'_>,
    ) -> u32 {
        match rule.scope() {
            None => {
                let cluster = self.cluster(host.cluster).map_or("", |it| it.name.as_str());
                evaluate::host_breaks(rule, host, cluster)
            }
            Some(Scope::Datastore) => 0,
            Some(scope) => {
                let bucket = self.bucket(host, scope);
                let place = bucket.as_ref().map(std::slice::from_ref);
                let place = place.map_or(PlacementBuckets::Nowhere, PlacementBuckets::In);
                let group = self.group_of(rule);
                // A higher minimum only lowers the number of violations.
                if evaluate::breaks(rule, group, place, 0) == 0 {
                    return 0;
                }
                // Computing a `spread` rule's least populated bucket may visit many hosts. Skip
                // that for a host that cannot reach the VM's disks, because the datastore filter
                // refuses such a host anyway.
                let reaches_disks =
                    || request.anchors().all(|id| host.facts.datastores.contains_key(&id));
                let least =
                    || if reaches_disks() { self.least(rule, group, request) } else { u32::MAX };
                let least = least_if_spread(rule, least);
                evaluate::breaks(rule, group, place, least)
            }
        }
    }

    /// Whether the request is a migration that violates `rule` no more on `host` than on its source
    /// host.
    fn is_no_worse(&self, host: &Host, rule: &RuleMatch, request: &AdmissionRequest<'_>) -> bool {
        let origin = request.origin.filter(|_| !planted::is(Bug::ViolationBlocksMoves));
        let Some((origin, source)) = origin.and_then(|it| Some((it, self.host(it.host)?))) else {
            return false;
        };
        if is_scope(&rule.rule) {
            return source.cluster == host.cluster;
        }
        if let Some(scope) = rule.scope() {
            let [from, to] = [source, host].map(|it| self.bucket(it, scope));
            let is_near = matches!(rule.kind(), RuleKind::Near { .. });
            if from == to || is_near && origin.brings_peers && to.is_some() {
                return true;
            }
            if from.is_none() || to.is_none() || rule.attracts() && !origin.stays_together {
                return false;
            }
        }
        let (after, before) = [host, source].map(|it| self.breaks_on(it, rule, request)).into();
        after <= before && after <= before.saturating_sub(self.transient_breaks(source, rule))
    }

    /// The number of violations of `rule` on a host that are about to end, because other VMs that
    /// the rule counts are migrating away or being removed. Such temporary violations on a source
    /// host must not justify a migration that causes a lasting violation on the target.
    fn transient_breaks(&self, host: &Host, rule: &RuleMatch) -> u32 {
        let Some(scope) = rule.scope().filter(|_| !rule.attracts()) else { return 0 };
        let Some(bucket) = self.bucket(host, scope) else { return 0 };
        let is_inside = |id| self.host(id).is_some_and(|it| self.bucket(it, scope) == Some(bucket));
        let is_removing = |vm: &&ContainerVm| matches!(vm.state, VmState::Removing { .. });
        let outbound = self.migrations().filter(|it| !is_inside(it.to));
        let migrating = outbound.filter_map(|it| self.container(it.container));
        let removing = self.placed_on(host.id).filter(is_removing);
        let mut leaving = GroupCounts::default();
        for vm in migrating.chain(removing.filter(|vm| self.migration_of(vm.id).is_none())) {
            let matched = self.matched(vm.endpoint(), vm.labels());
            if vm.state.charged().is_some_and(|(id, _)| is_inside(id))
                && let Some(member) = matched.required.iter().find(|it| it.key() == rule.key())
            {
                leaving.enter(member.counted(), &[bucket]);
            }
        }
        if matches!(rule.kind(), RuleKind::AtMost { .. } | RuleKind::Spread { .. }) {
            leaving.subjects_in(bucket)
        } else {
            evaluate::breaks(rule, Some(&leaving), PlacementBuckets::In(&[bucket]), 0)
        }
    }

    /// Returns the first required rule that a single disk on `datastore` would violate.
    /// [`Self::disks_together`] decides whether several disks may be on different datastores.
    /// Neither check applies to a request whose disks are already allocated and counted.
    pub fn rule_against_datastore(
        &self,
        datastore: &Datastore,
        request: &AdmissionRequest<'_>,
    ) -> Result<(), PlacementRefusal> {
        if !request.is_new() {
            return Ok(());
        }
        for rule_match in &request.matched.required {
            let is_satisfied = match rule_match.scope() {
                None => evaluate::datastore_breaks(rule_match, datastore) == 0,
                Some(Scope::Datastore) => {
                    let bucket = [Bucket::datastore(datastore.id)];
                    let group = self.group_of(rule_match);
                    let least = || self.least(rule_match, group, request);
                    let least = least_if_spread(rule_match, least);
                    evaluate::allows(rule_match, group, PlacementBuckets::In(&bucket), least)
                }
                Some(Scope::Host | Scope::Domain(_) | Scope::Cluster) => true,
            };
            if !is_satisfied {
                return Err(refusal(&rule_match.rule, None));
            }
        }
        Ok(())
    }

    /// Returns the required rule, if any, that forces all disks of a placement onto a single
    /// datastore but leaves open which one. That is a `together` rule with datastore scope whose
    /// group has no members yet.
    pub fn disks_together<'a>(&self, request: &AdmissionRequest<'a>) -> Option<&'a RuleMatch> {
        request.matched.required.iter().find(|rule_match| {
            request.is_new()
                && rule_match.subject
                && matches!(rule_match.kind(), RuleKind::Together { scope: Scope::Datastore })
                && self.group_of(rule_match).is_none_or(|group| group.occupied() == 0)
        })
    }

    /// Returns the fewest VMs and reservations that a `Spread` rule selects in any eligible bucket
    /// (such as a host or fault domain). The rule measures skew against this minimum. A bucket is
    /// eligible if one of its hosts accepts placements, matches the request's cluster, host,
    /// labels, networks and required host rules, and reaches the request's [`Anchor`] disks. Free
    /// capacity is ignored.
    pub fn least(
        &self,
        rule_match: &RuleMatch,
        group: Option<&GroupCounts>,
        request: &AdmissionRequest<'_>,
    ) -> u32 {
        let (Some(group), Some(scope)) = (group, rule_match.scope()) else { return 0 };
        let Some(level) = self.level(scope) else { return 0 };
        if let Scope::Datastore = scope {
            return self.least_of_datastores(
                group,
                &AdmissionRequest { anchor: Anchor::None, ..*request },
            );
        }
        let overall_min = evaluate::least(Some(group), level);
        if !self.limits_buckets(request) {
            return overall_min;
        }
        let mut least = None;
        for host in self.hosts_for(request) {
            let Some(bucket) = self.bucket(host, scope) else { continue };
            let subjects = group.subjects_in(bucket);
            if least.is_none_or(|least| subjects < least) && self.could_take(host, request) {
                if subjects <= overall_min {
                    return subjects;
                }
                least = Some(subjects);
            }
        }
        least.unwrap_or(0)
    }

    /// Whether the request's constraints or disks may exclude some host that accepts placements.
    pub(crate) fn limits_buckets(&self, request: &AdmissionRequest<'_>) -> bool {
        request.picks_hosts() || !request.anchors().all(|id| self.is_reached_by_all(id))
    }

    fn least_of_datastores(&self, group: &GroupCounts, request: &AdmissionRequest<'_>) -> u32 {
        let is_eligible = |datastore: &Datastore| {
            self.suits_any_disk(datastore, request)
                && datastore
                    .hosts
                    .iter()
                    .filter_map(|id| self.host(*id))
                    .any(|host| self.could_take(host, request))
        };
        let is_everywhere = group.occupied() as usize >= self.datastores.len();
        let floor = group.lowest().filter(|_| is_everywhere).unwrap_or(0);
        let mut least = None;
        // Placement breaks ties by the lowest ID, so the search usually ends at the last datastore.
        for datastore in self.datastores.values().rev().map(|it| &**it) {
            let subjects = group.subjects_in(Bucket::datastore(datastore.id));
            if least.is_none_or(|least| subjects < least) && is_eligible(datastore) {
                if subjects <= floor {
                    return subjects;
                }
                least = Some(subjects);
            }
        }
        least.unwrap_or(0)
    }

    /// Whether the host accepts placements and matches the request's constraints, regardless of the
    /// host's current load.
    pub fn could_take(&self, host: &Host, request: &AdmissionRequest<'_>) -> bool {
        self.host_position(host.id).is_some_and(|position| position.open)
            && request.is_demanded(host)
            && request.anchors().all(|id| host.facts.datastores.contains_key(&id))
            && (!request.has_host_rules() || {
                let strict = AdmissionRequest { origin: None, ..*request };
                self.rule_against_host(host, &strict, false).is_ok()
            })
    }

    /// Returns a superset of the hosts that the request may use, narrowed only by cheap checks.
    pub fn hosts_for<'a>(
        &'a self,
        request: &AdmissionRequest<'_>,
    ) -> Box<dyn Iterator<Item = &'a Host> + 'a> {
        self.hosts_in(self.constraint_bound(request))
    }
}

/// Builds the placement refusal for a violated rule. `missing_level` is the fault domain level that
/// the host lacks, if that is the reason for the refusal.
fn refusal(rule: &Rule, missing_level: Option<&Scope>) -> PlacementRefusal {
    let kind = rule.spec.kind.name();
    let kind = match missing_level {
        Some(Scope::Domain(level)) => format!("{kind}, and the host is in no {level}"),
        Some(Scope::Host | Scope::Cluster | Scope::Datastore) | None => kind.to_owned(),
    };
    PlacementRefusal::RuleBroken { rule: rule.id, name: rule.name.clone(), kind }
}

fn least_if_spread(rule_match: &RuleMatch, least: impl FnOnce() -> u32) -> u32 {
    match rule_match.kind() {
        RuleKind::Spread { .. } => least(),
        RuleKind::Together { .. }
        | RuleKind::Apart { .. }
        | RuleKind::AtMost { .. }
        | RuleKind::Near { .. }
        | RuleKind::Away { .. }
        | RuleKind::Hosts { .. }
        | RuleKind::Datastores { .. } => 0,
    }
}
