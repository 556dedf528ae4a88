//! Marks the restart plans that a change can affect. The parent module explains why the cases are
//! complete.
//!
//! Guarantees: an unmarked plan equals the plan that would be computed from scratch. Each check is
//! exact or conservative: an unnecessary mark only costs a recomputation.
//!
//! Does not: compute plans.

use super::capacity::CpuMemory;
use super::cluster::{Cluster, Vm};
use super::plan::RestartStep;
use super::plan_cache::StepRef;
use super::ring::{RingRanges, ranges_contain};
use super::{Failover, NOWHERE, plan_cache};

impl Cluster {
    /// Returns the hosts, as ring positions, that the first-fit search for `step`'s VM passed over
    /// before it found a target host.
    pub(super) fn skipped(&self, step: &RestartStep) -> RingRanges {
        self.ring.skipped(step.entry, step.target)
    }
}

impl Failover {
    /// Marks a plan as dirty. A host's ring position stands for the plan that covers its loss.
    pub(super) fn mark(&mut self, plan: u32) {
        let plan = self.plan_of.get(plan as usize).copied().unwrap_or(plan);
        if self.plan_cache.mark(plan) {
            self.marked.push(plan);
        }
    }

    pub(super) fn mark_homes(&mut self, affected: impl Fn(&Vm) -> bool) {
        let placed = self.cluster.handles().filter(|(_, placed)| affected(&placed.vm));
        let homes: Vec<u32> = placed.map(|(_, placed)| placed.home).collect();
        for home in homes {
            self.mark_with_pairs(home);
        }
    }

    /// Marks as dirty the restart plan for losing host `home`, and every plan for losing it
    /// together with a second host. Used for changes whose effect on two-host plans is not tracked
    /// precisely.
    pub(super) fn mark_with_pairs(&mut self, home: u32) {
        self.mark(home);
        let pairs: Vec<u32> = self.partners[home as usize].values().copied().collect();
        for plan in pairs {
            self.mark(plan);
        }
    }

    /// Returns whether the restart plan for losing the hosts `lost` is dirty or depends on a dirty
    /// single-host plan.
    pub(super) fn may_be_stale(&self, lost: &plan_cache::LostHosts) -> bool {
        let marked = |plan: &u32| self.plan_cache.plan(*plan).dirty;
        match lost.positions() {
            [a, b] => {
                let own = self.partners[*a as usize].get(b);
                marked(a) || marked(b) || own.is_some_and(marked)
            }
            single => single.iter().any(marked),
        }
    }

    pub(super) fn capacity_decreased(&mut self, position: u32) {
        let free = self.cluster.free(position);
        let fits = |step: &RestartStep| free.is_some_and(|free| free.covers(step.after));
        let users = self.plan_cache.users(position).iter();
        let overflowing =
            users.filter(|step_ref| self.clean_step(step_ref).is_some_and(|step| !fits(step)));
        let plans: Vec<u32> = overflowing.map(|step_ref| step_ref.plan).collect();
        for plan in plans {
            self.mark(plan);
        }
        self.squeezed.push(position);
    }

    pub(super) fn capacity_increased(&mut self, position: u32) {
        let skipping_steps = self.plan_cache.steps_skipping(position);
        let movable = skipping_steps.filter(|step_ref| self.could_move(step_ref, position));
        let plans: Vec<u32> = movable.map(|step_ref| step_ref.plan).collect();
        for plan in plans {
            self.mark(plan);
        }
    }

    /// Marks as dirty the restart plans that would exceed the anti-affinity `group`'s limit after a
    /// member was added on host `home`.
    pub(super) fn member_added(&mut self, group: u32, home: u32) {
        let Some(bucket) = self.cluster.bucket(group, home) else { return };
        if self.plans_made == 0 {
            return;
        }
        let mut plans: Vec<u32> =
            self.plans_with_members(group).into_iter().map(|(plan, _)| plan).collect();
        plans.sort_unstable();
        plans.dedup();
        plans.retain(|plan| self.overfills(*plan, group, bucket));
        for plan in plans {
            self.mark(plan);
        }
    }

    /// Marks as dirty the restart plans that may change because a member of the anti-affinity
    /// `group` was removed from host `home`.
    pub(super) fn member_removed(&mut self, group: u32, home: u32) {
        let Some(bucket) = self.cluster.bucket(group, home) else { return };
        let mut plans = Vec::new();
        for (plan, member) in self.plans_with_members(group) {
            let cached = self.plan_cache.plan(plan);
            let found = cached.steps.iter().position(|cached| cached.step.vm == member);
            let Some(step) = found.filter(|_| !cached.dirty) else { continue };
            let skipped = self.cluster.skipped(&cached.steps[step].step);
            let step_ref = StepRef { plan, step: step as u32 };
            let mut hosts = self.cluster.scope(group).hosts(bucket).iter();
            if hosts
                .any(|host| ranges_contain(&skipped, *host) && self.could_move(&step_ref, *host))
            {
                plans.push(plan);
            }
        }
        for plan in plans {
            self.mark(plan);
        }
    }

    /// Returns a (restart plan, VM) pair for each cached plan that restarts a VM of the
    /// anti-affinity `group`.
    fn plans_with_members(&self, group: u32) -> Vec<(u32, u32)> {
        let mut plans = Vec::new();
        for member in self.cluster.group(group).members() {
            let home = self.cluster.expect_placed(*member).home;
            plans.push((self.plan_of[home as usize], *member));
            plans.extend(self.partners[home as usize].values().map(|plan| (*plan, *member)));
        }
        plans
    }

    /// Returns whether the cached restart `plan` would put more VMs of the anti-affinity `group`
    /// into `bucket` (such as a host or rack) than the group allows. False for a dirty plan.
    fn overfills(&self, plan: u32, group: u32, bucket: u32) -> bool {
        let plan = self.plan_cache.plan(plan);
        let (mut added, mut lost) = (0, 0);
        for cached in plan.steps.iter().filter(|_| !plan.dirty) {
            let Some(placed) = self.cluster.placed(cached.step.vm) else { continue };
            if !placed.vm.groups.contains(&group) {
                continue;
            }
            let scope = self.cluster.scope(group);
            let target = cached.step.target;
            let within = target != NOWHERE && scope.bucket(target) == Some(bucket);
            let amount = self.cluster.group(group).amount(placed.vm.class);
            added += amount * i64::from(within);
            lost += amount * i64::from(scope.bucket(placed.home) == Some(bucket));
        }
        let group = self.cluster.group(group);
        added > 0 && group.count(bucket) + added > group.limit_in(bucket) + lost
    }

    /// Returns whether the VM of a restart plan's step would fit on the host at `position`, which
    /// the step passed over. False for a dirty plan. Checks capacity and the VM's allowed hosts,
    /// but not anti-affinity groups. False positives are possible, because a plan for two lost
    /// hosts records only part of its load on that host.
    fn could_move(&self, step_ref: &StepRef, position: u32) -> bool {
        let Some(step) = self.clean_step(step_ref) else { return false };
        let Some(free) = self.cluster.free(position) else { return false };
        let Some(placed) = self.cluster.placed(step.vm) else { return false };
        if !free.covers(placed.vm.demand) {
            return false;
        }
        let plan = self.plan_cache.plan(step_ref.plan);
        let earlier = &plan.steps[..step_ref.step as usize];
        let load = earlier.iter().rev().find(|cached| cached.step.target == position);
        let load = load.map_or(CpuMemory::NONE, |cached| cached.step.after);
        free.covers(load.plus(placed.vm.demand))
            && !(plan.lost.positions().contains(&position) && self.cluster.counted(position))
            && self.cluster.allowed(placed.vm.class).is_none_or(|hosts| hosts.contains(position))
    }

    fn clean_step(&self, step_ref: &StepRef) -> Option<&RestartStep> {
        let plan = self.plan_cache.plan(step_ref.plan);
        if plan.dirty {
            return None;
        }
        plan.steps.get(step_ref.step as usize).map(|cached| &cached.step)
    }
}
