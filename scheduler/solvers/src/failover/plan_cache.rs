//! The cache of restart plans, with indexes that find the plans which a capacity change can affect.
//!
//! There are two reverse indexes. `users` lists, per host, the steps that place a VM there. `skips`
//! lists, per range of the ring, the steps that skipped it. A range is stored at the nodes of a
//! segment tree, so a step costs O(log n) entries however many hosts it skipped. The steps that
//! skipped one host are on the path from its leaf to the root.
//!
//! Guarantees: every step of a cached plan is in both indexes. Stale entries of `skips` are
//! recognised by their stamp and removed when they outnumber the live ones. A stale entry that
//! appears live after the stamp has wrapped around costs an extra check, not an error.
//!
//! Does not: interpret a change (see `changes`) or depend on the cluster.

use std::collections::BTreeSet;

use super::plan::RestartStep;
use super::ring::{NOWHERE, Ring};

/// The hosts whose loss a restart plan covers, as one position in the ring of hosts or two in
/// ascending order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LostHosts([u32; 2]);

impl LostHosts {
    pub(super) fn one(position: u32) -> Self {
        Self([position, NOWHERE])
    }

    pub(super) fn two(a: u32, b: u32) -> Self {
        Self([a.min(b), a.max(b)])
    }

    pub(super) fn positions(&self) -> &[u32] {
        if self.0[1] == NOWHERE { &self.0[..1] } else { &self.0 }
    }
}

/// One VM's restart in a cached restart plan, with its bookkeeping for the cache's reverse indexes.
#[derive(Clone, Copy, Debug)]
pub(super) struct CachedStep {
    pub(super) step: RestartStep,
    /// Position of this step in `PlanCache::users`, the list of restart steps that use its target
    /// host. [`NOWHERE`] if the VM got no host.
    user_index: u32,
    /// Version number of this restart step. An entry in the `skips` index that has another version
    /// refers to a replaced step and is stale.
    stamp: u32,
}

/// One VM's step in a restart plan before and after the plan was recomputed. A field is `None` if
/// that version of the plan did not contain the VM.
#[derive(Clone, Copy, Debug)]
pub(super) struct StepChange {
    pub(super) before: Option<RestartStep>,
    pub(super) now: Option<RestartStep>,
}

/// Returns the steps that differ between two plans for the same lost hosts.
pub(super) fn changes(before: &[RestartStep], now: &[RestartStep]) -> Vec<StepChange> {
    let common_prefix = before.iter().zip(now).take_while(|(x, y)| x == y).count();
    let (before, now) = (&before[common_prefix..], &now[common_prefix..]);
    let mut changes = Vec::new();
    for old in before {
        let new = now.iter().find(|new| new.vm == old.vm);
        if new != Some(old) {
            changes.push(StepChange { before: Some(*old), now: new.copied() });
        }
    }
    let new = now.iter().filter(|new| !before.iter().any(|old| old.vm == new.vm));
    changes.extend(new.map(|new| StepChange { before: None, now: Some(*new) }));
    changes
}

/// A cached restart plan.
#[derive(Clone, Debug)]
pub(super) struct CachedPlan {
    pub(super) lost: LostHosts,
    /// The restart plan's steps, one per VM. A plan for two lost hosts stores only the steps that
    /// may differ from the plans for losing each host alone.
    pub(super) steps: Vec<CachedStep>,
    /// Whether an input of the plan may have changed since the plan was computed.
    pub(super) dirty: bool,
}

#[derive(Clone, Copy, Debug)]
struct Skip {
    plan: u32,
    step: u32,
    stamp: u32,
}

#[derive(Clone, Debug, Default)]
struct SkipList {
    entries: Vec<Skip>,
    /// Length of `entries` after stale entries were last removed from it.
    live_count: usize,
}

/// Identifies one VM's step in a cached restart plan, by plan index and step index.
#[derive(Clone, Copy, Debug)]
pub(super) struct StepRef {
    pub(super) plan: u32,
    pub(super) step: u32,
}

/// All cached restart plans, and the indexes from each host to the plan steps that use or skip it.
#[derive(Clone, Debug)]
pub(super) struct PlanCache {
    /// If `p` is less than the number of hosts, plan `p` covers the loss of the host at ring
    /// position `p`. The remaining plans cover the loss of two hosts.
    plans: Vec<CachedPlan>,
    vacant: Vec<u32>,
    users: Vec<Vec<StepRef>>,
    skips: Vec<SkipList>,
    width: u32,
    stamp: u32,
    /// The host failures whose restart plans leave a VM without a host.
    uncovered: BTreeSet<LostHosts>,
}

impl PlanCache {
    pub(super) fn new(hosts: u32) -> Self {
        let width = hosts.next_power_of_two().max(1);
        let empty = |position| CachedPlan {
            lost: LostHosts::one(position),
            steps: Vec::new(),
            dirty: false,
        };
        Self {
            plans: (0..hosts).map(empty).collect(),
            vacant: Vec::new(),
            users: vec![Vec::new(); hosts as usize],
            skips: vec![SkipList::default(); 2 * width as usize],
            width,
            stamp: 0,
            uncovered: BTreeSet::new(),
        }
    }

    pub(super) fn plan(&self, plan: u32) -> &CachedPlan {
        &self.plans[plan as usize]
    }

    pub(super) fn uncovered(&self) -> &BTreeSet<LostHosts> {
        &self.uncovered
    }

    /// Marks a restart plan as needing recomputation. Returns true if it was not marked before.
    pub(super) fn mark(&mut self, plan: u32) -> bool {
        !std::mem::replace(&mut self.plans[plan as usize].dirty, true)
    }

    pub(super) fn unmark(&mut self, plan: u32) {
        self.plans[plan as usize].dirty = false;
    }

    /// Allocates an empty plan for a pair of lost hosts, and returns its index.
    pub(super) fn add(&mut self, lost: LostHosts) -> u32 {
        if let Some(plan) = self.vacant.pop() {
            let entry = &mut self.plans[plan as usize];
            entry.lost = lost;
            entry.dirty = false;
            return plan;
        }
        self.plans.push(CachedPlan { lost, steps: Vec::new(), dirty: false });
        self.plans.len() as u32 - 1
    }

    /// Removes the restart plan for a pair of lost hosts, and frees its index for reuse.
    pub(super) fn discard(&mut self, plan: u32) {
        for step in 0..self.plans[plan as usize].steps.len() {
            self.unindex_step(plan, step);
        }
        let entry = &mut self.plans[plan as usize];
        entry.dirty = false;
        entry.steps.clear();
        self.uncovered.remove(&entry.lost);
        self.vacant.push(plan);
    }

    /// Replaces a plan's steps. Returns the old steps if they differ from the new steps.
    pub(super) fn replace(
        &mut self,
        ring: &Ring,
        plan: u32,
        steps: &[RestartStep],
    ) -> Option<Vec<RestartStep>> {
        let entry = &mut self.plans[plan as usize];
        entry.dirty = false;
        if entry.steps.iter().map(|cached| &cached.step).eq(steps) {
            return None;
        }
        let lost = entry.lost;
        let old: Vec<RestartStep> = entry.steps.iter().map(|cached| cached.step).collect();
        let differs = |nth: &usize| old.get(*nth) != steps.get(*nth);
        for nth in (0..old.len()).filter(differs) {
            self.unindex_step(plan, nth);
        }
        self.plans[plan as usize].steps.truncate(steps.len());
        for nth in (0..steps.len()).filter(differs) {
            self.index_step(ring, plan, nth, steps[nth]);
        }
        if steps.iter().any(|step| step.target == NOWHERE) {
            self.uncovered.insert(lost);
        } else {
            self.uncovered.remove(&lost);
        }
        Some(old)
    }

    /// Returns the steps of all cached restart plans that place a VM on the host at `position`.
    pub(super) fn users(&self, position: u32) -> &[StepRef] {
        &self.users[position as usize]
    }

    /// Iterates over the restart steps whose search for a host passed over the host at `position`.
    /// May include stale steps of plans that were since recomputed.
    pub(super) fn steps_skipping(&self, position: u32) -> impl Iterator<Item = StepRef> {
        let leaf = self.width + position;
        let path = (0..=self.width.ilog2()).map(move |level| leaf >> level);
        path.flat_map(|node| &self.skips[node as usize].entries)
            .filter(|skip| is_live(&self.plans, skip))
            .map(|skip| StepRef { plan: skip.plan, step: skip.step })
    }

    /// Returns the number of reverse index entries, for the `failover` benchmark example.
    pub(super) fn entries(&self) -> usize {
        let users: usize = self.users.iter().map(Vec::len).sum();
        let skips: usize = self.skips.iter().map(|skips| skips.entries.len()).sum();
        users + skips
    }

    pub(super) fn pairs(&self) -> usize {
        self.plans.len() - self.users.len() - self.vacant.len()
    }

    fn unindex_step(&mut self, plan: u32, step: usize) {
        let cached = self.plans[plan as usize].steps[step];
        if cached.user_index == NOWHERE {
            return;
        }
        let users = &mut self.users[cached.step.target as usize];
        users.swap_remove(cached.user_index as usize);
        if let Some(moved) = users.get(cached.user_index as usize) {
            self.plans[moved.plan as usize].steps[moved.step as usize].user_index =
                cached.user_index;
        }
    }

    /// Stores `step` at position `nth` of the restart plan, and adds it to the `users` and `skips`
    /// indexes. If it overwrites an old step, the caller must have removed that step from the
    /// indexes.
    fn index_step(&mut self, ring: &Ring, plan: u32, nth: usize, step: RestartStep) {
        self.stamp = self.stamp.wrapping_add(1);
        let (stamp, step_ref) = (self.stamp, StepRef { plan, step: nth as u32 });
        let mut cached = CachedStep { step, user_index: NOWHERE, stamp };
        if step.target != NOWHERE {
            let users = &mut self.users[step.target as usize];
            cached.user_index = users.len() as u32;
            users.push(step_ref);
        }
        let steps = &mut self.plans[plan as usize].steps;
        match steps.get_mut(nth) {
            Some(old) => *old = cached,
            None => steps.push(cached),
        }
        for (from, to) in ring.skipped(step.entry, step.target) {
            self.insert_range(from, to, Skip { plan, step: step_ref.step, stamp });
        }
    }

    fn insert_range(&mut self, from: u32, to: u32, skip: Skip) {
        let (mut low, mut high) = (self.width + from, self.width + to);
        while low < high {
            if low % 2 == 1 {
                self.push(low, skip);
                low += 1;
            }
            if high % 2 == 1 {
                high -= 1;
                self.push(high, skip);
            }
            low /= 2;
            high /= 2;
        }
    }

    fn push(&mut self, node: u32, skip: Skip) {
        let (skips, plans) = (&mut self.skips[node as usize], &self.plans);
        if skips.entries.len() >= 2 * skips.live_count + 8 {
            skips.entries.retain(|skip| is_live(plans, skip));
            skips.live_count = skips.entries.len();
        }
        skips.entries.push(skip);
    }
}

fn is_live(plans: &[CachedPlan], skip: &Skip) -> bool {
    let step = plans[skip.plan as usize].steps.get(skip.step as usize);
    step.is_some_and(|cached| cached.stamp == skip.stamp)
}
