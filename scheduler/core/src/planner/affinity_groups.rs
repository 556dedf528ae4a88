//! Affinity groups: waiting container VMs that required rules keep on the same host.
//!
//! The first member can go to any host, and the rule then binds the others to that host.
//!
//! Guarantees: the first member goes to a host that admits the whole group, with its sizes and its
//! other rules, if such a host exists.
//!
//! Does not: delay the first member if there is no such host, or consider members that are not
//! waiting yet.

use crate::fleet::Fleet;
use crate::fleet::rules::{GroupKey, MatchedRules};
use berth_model::command::{Decision, PlaceItem};
use berth_model::{ContainerId, ContainerVm, FeatureLevel, HostId, RuleKind, Scope, VmState};
use std::collections::BTreeMap;

/// Maximum number of unplaced container VMs that one plan scans to find affinity groups.
const SCAN_MAX: usize = 4096;
const AFFINITY_GROUP_MAX: usize = 64;

/// The waiting container VMs, by affinity group.
pub(super) struct AffinityGroups(BTreeMap<GroupKey, Vec<ContainerId>>);

impl AffinityGroups {
    pub fn of(fleet: &Fleet) -> AffinityGroups {
        let mut groups: BTreeMap<GroupKey, Vec<ContainerId>> = BTreeMap::new();
        let first = fleet.unplaced().take(SCAN_MAX);
        let waiting = first.filter(|vm| matches!(vm.state, VmState::Waiting { .. }));
        for vm in waiting.filter(|vm| !fleet.awaits_disks(vm.id)) {
            for key in together(&fleet.matched(vm.endpoint(), vm.labels())) {
                groups.entry(key).or_default().push(vm.id);
            }
        }
        AffinityGroups(groups)
    }

    /// Returns `vm`, followed by the waiting container VMs that must share its host, directly or
    /// transitively. Each group is returned only once per plan.
    pub fn take(&mut self, fleet: &Fleet, vm: &ContainerVm) -> Vec<ContainerId> {
        let (mut found, mut visited) = (vec![vm.id], 0);
        while let Some(one) = found.get(visited).and_then(|id| fleet.container(*id)) {
            visited += 1;
            let matched = fleet.matched(one.endpoint(), one.labels());
            for other in together(&matched).filter_map(|key| self.0.remove(&key)).flatten() {
                if found.len() < AFFINITY_GROUP_MAX && !found.contains(&other) {
                    found.push(other);
                }
            }
        }
        found
    }
}

/// Whether the container VM would be the first placed member of its affinity groups, so that the
/// others must follow it.
pub(super) fn is_first(fleet: &Fleet, matched: &MatchedRules) -> bool {
    let is_free = |key: GroupKey| fleet.group(&key).is_none_or(|group| group.occupied() == 0);
    together(matched).next().is_some()
        && together(matched).all(is_free)
        && fleet.feature_level() >= FeatureLevel::AVAILABILITY
}

/// Whether the state machine would accept placing all `members` on `host`.
pub(super) fn takes_all(fleet: &Fleet, host: HostId, members: &[ContainerId]) -> bool {
    let mut after = fleet.clone();
    members.iter().filter_map(|id| fleet.container(*id)).all(|vm| {
        let decision = Decision::Host { host, epoch: fleet.incarnation().epoch_after(vm.epoch) };
        after.place_at(fleet.index(), PlaceItem { container: vm.id, decision }).is_ok()
    })
}

fn together(matched: &MatchedRules) -> impl Iterator<Item = GroupKey> {
    let binding = matched.required.iter().filter(|rule_match| {
        rule_match.subject && matches!(rule_match.kind(), RuleKind::Together { scope: Scope::Host })
    });
    binding.map(|rule_match| rule_match.key())
}
