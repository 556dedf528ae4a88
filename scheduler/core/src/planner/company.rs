//! Those that wait and that required rules keep on one host with each other.
//!
//! Such a rule lets the first choose freely, and binds the others to that choice. Promises: the first goes to a
//! host that takes all of them, with their sizes and their other rules, if there is one. Does not: keep the first
//! waiting where there is none, nor count on any that does not wait yet.

use crate::fleet::Fleet;
use crate::fleet::rules::{GroupKey, Matched};
use berth_model::command::{Decision, PlaceItem};
use berth_model::{ContainerId, ContainerVm, FeatureLevel, HostId, RuleKind, Scope, VmState};
use std::collections::BTreeMap;

/// Of those that wait, so many are looked at for one plan.
const LOOKS_MAX: usize = 4096;
const COMPANY_MAX: usize = 64;

/// Who waits, by the groups that are to be together.
pub(super) struct Companies(BTreeMap<GroupKey, Vec<ContainerId>>);

impl Companies {
    pub fn of(fleet: &Fleet) -> Companies {
        let mut groups: BTreeMap<GroupKey, Vec<ContainerId>> = BTreeMap::new();
        let first = fleet.unplaced().take(LOOKS_MAX);
        for vm in first.filter(|vm| matches!(vm.state, VmState::Waiting { .. })) {
            for key in together(&fleet.matched(vm.endpoint(), vm.labels())) {
                groups.entry(key).or_default().push(vm.id);
            }
        }
        Companies(groups)
    }

    /// It first, then those that are to be with it or with one of those; each only once in a plan.
    pub fn take(&mut self, fleet: &Fleet, vm: &ContainerVm) -> Vec<ContainerId> {
        let (mut found, mut asked) = (vec![vm.id], 0);
        while let Some(one) = found.get(asked).and_then(|id| fleet.container(*id)) {
            asked += 1;
            let matched = fleet.matched(one.endpoint(), one.labels());
            for other in together(&matched).filter_map(|key| self.0.remove(&key)).flatten() {
                if found.len() < COMPANY_MAX && !found.contains(&other) {
                    found.push(other);
                }
            }
        }
        found
    }
}

/// Whether others will have to follow it, and none of them is placed.
pub(super) fn is_first(fleet: &Fleet, matched: &Matched) -> bool {
    let is_free = |key: GroupKey| fleet.group(&key).is_none_or(|group| group.occupied() == 0);
    together(matched).next().is_some()
        && together(matched).all(is_free)
        && fleet.feature_level() >= FeatureLevel::AVAILABILITY
}

/// Whether apply would take all of them there.
pub(super) fn takes_all(fleet: &Fleet, host: HostId, company: &[ContainerId]) -> bool {
    let mut after = fleet.clone();
    company.iter().filter_map(|id| fleet.container(*id)).all(|vm| {
        let decision = Decision::Host { host, epoch: fleet.incarnation().epoch_after(vm.epoch) };
        after.place_at(fleet.index(), PlaceItem { container: vm.id, decision }).is_ok()
    })
}

fn together(matched: &Matched) -> impl Iterator<Item = GroupKey> {
    let binding = matched.required.iter().filter(|spoken| {
        spoken.subject && matches!(spoken.kind(), RuleKind::Together { scope: Scope::Host })
    });
    binding.map(|spoken| spoken.key())
}
