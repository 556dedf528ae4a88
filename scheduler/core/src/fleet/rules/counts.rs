//! Maintains and queries the fleet's rule counts.

use super::levels::{HostPosition, ScopeBuckets};
use super::{Bucket, GroupCounts, GroupKey, MatchedRules, RuleMatch};
use crate::fleet::Fleet;
use crate::fleet::volume::mounts::datastores_of_vm;
use berth_model::{ClusterId, DatastoreId, EndpointId, Host, HostId, Rule, Scope};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Whether a container VM or reservation is added to the counts or removed from them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in super::super) enum Way {
    In,
    Out,
}

impl Fleet {
    /// Returns the rules that match a container VM of `endpoint` with these labels.
    pub fn matched(&self, endpoint: EndpointId, labels: &BTreeMap<String, String>) -> MatchedRules {
        let mut matched = self.rules.matched(endpoint, labels);
        if let Some(scope) = self.indexes.endpoint_scopes.get(&endpoint) {
            matched.required.insert(0, scope.clone());
        }
        matched
    }

    /// The numbers of placed VMs and reservations that one rule counts for one value of its `each`
    /// label. `None` if there are no such placements.
    pub fn group(&self, key: &GroupKey) -> Option<&Arc<GroupCounts>> {
        self.groups.get(key)
    }

    /// The member counts of the rule group that the matched VM or reservation belongs to.
    pub fn group_of(&self, rule_match: &RuleMatch) -> Option<&GroupCounts> {
        if self.groups.is_empty() {
            None
        } else {
            self.groups.get(&rule_match.key()).map(AsRef::as_ref)
        }
    }

    /// Returns the host's cluster, fault domains and datastores, in which rules count placements.
    pub fn host_position(&self, host: HostId) -> Option<&Arc<HostPosition>> {
        self.levels.positions.get(&host)
    }

    /// The buckets (hosts, fault domains, clusters or datastores) of one rule scope. `None` for a
    /// fault domain level that no host names.
    pub fn level(&self, scope: &Scope) -> Option<&ScopeBuckets> {
        self.levels.level(scope)
    }

    pub fn hosts_of(&self, cluster: ClusterId) -> impl Iterator<Item = &Host> {
        self.levels.hosts_of(cluster).filter_map(|id| self.host(id))
    }

    /// Returns the bucket (host, fault domain or cluster) in which a rule with this `scope` counts
    /// a VM on `host`. `None` for the datastore scope, or if the host has no fault domain at that
    /// level.
    pub fn bucket(&self, host: &Host, scope: &Scope) -> Option<Bucket> {
        match scope {
            Scope::Host => Some(Bucket::host(host.id)),
            Scope::Cluster => Some(Bucket::cluster(host.cluster)),
            Scope::Domain(level) => self.host_position(host.id)?.domain(level),
            Scope::Datastore => None,
        }
    }

    /// Adds a VM or reservation on `host` to the member counts of the placement rules that match
    /// it, or subtracts it.
    pub(in super::super) fn count_on_host(
        &mut self,
        matched: &MatchedRules,
        host: HostId,
        direction: Way,
    ) {
        if matched.is_empty() {
            return;
        }
        let Some(position) = self.levels.positions.get(&host).cloned() else { return };
        for rule_match in matched.iter() {
            let bucket = match rule_match.scope() {
                Some(Scope::Host) => Some(Bucket::host(host)),
                Some(Scope::Cluster) => Some(Bucket::cluster(position.cluster)),
                Some(Scope::Domain(level)) => position.domain(level),
                Some(Scope::Datastore) | None => continue,
            };
            self.count(rule_match, bucket.as_slice(), direction);
        }
    }

    /// Adds a VM or reservation with disks on `datastores` to the member counts of the datastore
    /// rules that match it, or subtracts it. `datastores` must have no duplicates.
    pub(in super::super) fn count_on_datastores(
        &mut self,
        matched: &MatchedRules,
        datastores: &[DatastoreId],
        direction: Way,
    ) {
        if datastores.is_empty() {
            return;
        }
        let of_datastores =
            matched.iter().filter(|rule_match| rule_match.scope() == Some(&Scope::Datastore));
        let mut buckets = Vec::new();
        for rule_match in of_datastores {
            if buckets.is_empty() {
                buckets.extend(datastores.iter().copied().map(Bucket::datastore));
            }
            self.count(rule_match, &buckets, direction);
        }
    }

    fn count(&mut self, rule_match: &RuleMatch, buckets: &[Bucket], direction: Way) {
        let key = rule_match.key();
        match direction {
            Way::In => {
                let group = self.groups.entry(key).or_default();
                Arc::make_mut(group).enter(rule_match.counted(), buckets);
            }
            Way::Out => {
                let Some(group) = self.groups.get_mut(&key) else { return };
                let group = Arc::make_mut(group);
                group.leave(rule_match.counted(), buckets);
                if group.is_empty() {
                    self.groups.remove(&key);
                }
            }
        }
    }

    /// Recomputes the counts of one rule from scratch.
    pub(in super::super) fn recount(&mut self, rule: &Arc<Rule>) {
        self.forget_counts(rule.id);
        if rule.spec.kind.scope().is_some() {
            self.count_all(rule.meta.endpoint, |_, labels, owner| {
                let applies =
                    rule.meta.endpoint == EndpointId::SYSTEM || rule.meta.endpoint == owner;
                let rule_match = if applies { RuleMatch::of(rule, labels) } else { None };
                MatchedRules { required: rule_match.into_iter().collect(), preferred: Vec::new() }
            });
        }
    }

    pub(in super::super) fn forget_counts(&mut self, rule: berth_model::RuleId) {
        let first = GroupKey { rule, value: Arc::default() };
        let keys: Vec<GroupKey> = self
            .groups
            .range(first..)
            .map(|(key, _)| key.clone())
            .take_while(|key| key.rule == rule)
            .collect();
        for key in keys {
            self.groups.remove(&key);
        }
    }

    /// Recomputes the counts of all rules from scratch.
    pub(in super::super) fn recount_all(&mut self) {
        self.groups = imbl::OrdMap::new();
        if self.rules.rules.is_empty() {
            return;
        }
        self.count_all(EndpointId::SYSTEM, |fleet, labels, owner| fleet.matched(owner, labels));
    }

    /// Counts the container VMs under `endpoint`, and all reservations.
    fn count_all(
        &mut self,
        endpoint: EndpointId,
        matched: impl Fn(&Fleet, &BTreeMap<String, String>, EndpointId) -> MatchedRules,
    ) {
        let before = self.clone();
        for vm in before.containers_under(endpoint) {
            let matched = matched(self, vm.labels(), vm.endpoint());
            if let Some((host, _)) = vm.state.charged() {
                self.count_on_host(&matched, host, Way::In);
            }
            self.count_on_datastores(&matched, &datastores_of_vm(vm), Way::In);
        }
        for reservation in before.reservations() {
            let (labels, owner) = (&reservation.wish.labels, reservation.meta.endpoint);
            let matched = matched(self, labels, owner);
            self.count_on_host(&matched, reservation.place.host, Way::In);
            let datastores = super::super::reservations::datastores_of(&reservation.place);
            self.count_on_datastores(&matched, &datastores, Way::In);
        }
    }

    /// Updates the host's position in the topology, and moves the rule counts of its placements to
    /// the new cluster and fault domains.
    pub(in super::super) fn update_host_position(&mut self, id: HostId) {
        let Some(host) = self.host(id) else { return };
        let position = HostPosition::of(host, self.is_reserved_for_failover(host));
        let before = self.levels.positions.get(&id).cloned();
        if before.as_deref() == Some(&position) {
            return;
        }
        let moves = before.is_some_and(|before| !before.same_buckets(&position));
        let placed = if moves { self.matched_on(id) } else { Vec::new() };
        for matched in &placed {
            self.count_on_host(matched, id, Way::Out);
        }
        self.levels.put(id, position);
        for matched in &placed {
            self.count_on_host(matched, id, Way::In);
        }
        self.topology_changed();
    }

    fn matched_on(&self, host: HostId) -> Vec<MatchedRules> {
        if self.rules.rules.is_empty() {
            return Vec::new();
        }
        let of_vms = self.placed_on(host).map(|vm| self.matched(vm.endpoint(), vm.labels()));
        let of_reservations = self
            .reservations_on(host)
            .map(|held| self.matched(held.meta.endpoint, &held.wish.labels));
        of_vms.chain(of_reservations).collect()
    }
}
