//! Bundles: the members on one host that a `together host` rule keeps together. The restart planner sees
//! each bundle as one VM.

use super::{ClusterTracker, MemberKey, MemberSlots};
use crate::fleet::rules::GroupKey;
use berth_scheduler_solvers::failover::{Handle, Slot, Vm};
use std::collections::BTreeMap;

/// The class and the groups of each member, sorted.
type Composition = Vec<(u32, Box<[u32]>)>;

#[derive(Debug, Default)]
pub(super) struct Bundles {
    handles: BTreeMap<(Slot, GroupKey), Handle>,
    members: BTreeMap<Handle, (GroupKey, BTreeMap<MemberKey, Vm>)>,
    pub classes: BTreeMap<Composition, u32>,
}

impl Bundles {
    pub fn find(&self, slot: Slot, group: Option<&GroupKey>) -> Option<Handle> {
        self.handles.get(&(slot, group?.clone())).copied()
    }
}

impl ClusterTracker {
    pub(super) fn join_bundle(&mut self, at: MemberSlots, group: GroupKey, key: MemberKey, vm: Vm) {
        self.bundles.handles.insert((at.slot, group.clone()), at.handle);
        self.bundles.members.entry(at.handle).or_insert((group, BTreeMap::new())).1.insert(key, vm);
        self.place_bundle(at);
    }

    /// Returns whether other members still use the handle.
    pub(super) fn leave_bundle(&mut self, at: MemberSlots, key: MemberKey) -> bool {
        let Some((group, mut members)) = self.bundles.members.remove(&at.handle) else {
            return false;
        };
        members.remove(&key);
        if members.is_empty() {
            self.bundles.handles.remove(&(at.slot, group));
            return false;
        }
        self.bundles.members.insert(at.handle, (group, members));
        self.place_bundle(at);
        true
    }

    fn place_bundle(&mut self, MemberSlots { handle, slot }: MemberSlots) {
        if let Some((vm, planner)) = self.bundle_with(handle, None).zip(self.model.planner()) {
            planner.remove(handle);
            planner.place(handle, vm, slot);
        }
    }

    /// Returns the VM that stands for the bundle's members and the `newcomer`.
    pub(super) fn bundle_with(&mut self, handle: Handle, newcomer: Option<&Vm>) -> Option<Vm> {
        let unused = self.next_class();
        let parts: Vec<&Vm> =
            self.bundles.members.get(&handle)?.1.values().chain(newcomer).collect();
        let mut composition: Composition =
            parts.iter().map(|it| (it.class, it.groups.clone())).collect();
        composition.sort_unstable();
        let class = *self.bundles.classes.entry(composition).or_insert(unused);
        Some(self.model.planner()?.combine(&parts, class))
    }
}
