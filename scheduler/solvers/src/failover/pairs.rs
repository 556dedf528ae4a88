//! Planning for two simultaneous host failures: decides which host pairs need their own plan.
//!
//! A pair is *independent*, and needs no plan, while its merged plan is exactly the union of the
//! two single-host plans. That holds under three conditions:
//!
//! 1. Neither plan uses the other lost host.
//! 2. Every shared target has capacity for the loads of both plans.
//! 3. No anti-affinity group with members on both hosts causes a conflict: no bucket receives
//!    members from both plans, and no member skipped a host in the other lost host's bucket, where
//!    the failure lowers the member count.
//!
//! By induction over the steps, a skipped host is then still skipped, because it has no more
//! capacity and no fewer members than before, and each target still accepts its VM.
//!
//! Two events can make a pair dependent, and both are checked: a recomputed single-host plan (for
//! all pairs with that host), and reduced capacity on a host that several plans use. More capacity
//! or fewer members cannot do so unless a single-host plan changes too. A cached pair plan is
//! discarded when the pair is found to be independent again.
//!
//! Guarantees: every pair without a cached plan is independent.
//!
//! Does not: consider three failures.

use std::collections::BTreeSet;

use super::capacity::CpuMemory;
use super::plan::RestartStep;
use super::plan_cache::{CachedStep, LostHosts, StepChange, StepRef};
use super::ring::{NOWHERE, ranges_contain};
use super::{Failover, Undo};

/// If more steps than this change in a host's restart plan, all two-host plans that include the
/// host are recomputed without further checks.
const CHANGES_MAX: usize = 8;

impl Failover {
    /// Appends to `pairs` the restart plans for two lost hosts that must be recomputed because the
    /// single-host plans in `changed` have changed.
    pub(super) fn find_pairs(&mut self, changed: &[(u32, Vec<StepChange>)], pairs: &mut Vec<u32>) {
        let mut conflicting: BTreeSet<LostHosts> = BTreeSet::new();
        let altered = |host: u32| {
            let found = changed.binary_search_by_key(&host, |(position, _)| *position);
            found.is_ok_and(|at| !changed[at].1.is_empty())
        };
        for (position, changes) in changed {
            let affected = |(other, plan): &(&u32, &u32)| {
                changes.len() > CHANGES_MAX
                    || altered(**other)
                    || self.affects_pair(*position, changes, **other, **plan)
            };
            let cached_pairs = self.partners[*position as usize].iter();
            let found: Vec<u32> = match changes.as_slice() {
                [] => Vec::new(),
                _ => cached_pairs.filter(affected).map(|(_, plan)| *plan).collect(),
            };
            for plan in found {
                if self.plan_cache.mark(plan) {
                    pairs.push(plan);
                }
            }
            let conflicts = self.conflicting_hosts(*position, changes).into_iter();
            conflicting.extend(conflicts.map(|other| LostHosts::two(*position, other)));
        }
        let mut squeezed = std::mem::take(&mut self.squeezed);
        squeezed.sort_unstable();
        squeezed.dedup();
        for position in squeezed {
            self.find_overcommitted_pairs(position, &mut conflicting);
        }
        for lost in conflicting {
            let [a, b] = lost.positions() else { continue };
            if !self.partners[*a as usize].contains_key(b) {
                let plan = self.add_pair(lost);
                if let Some(trial) = &mut self.trial {
                    trial.undo.push(Undo::Added { lost });
                }
                self.plan_cache.mark(plan);
                pairs.push(plan);
            }
        }
    }

    pub(super) fn replan_pair(&mut self, plan: u32) -> Option<LostHosts> {
        let lost = self.plan_cache.plan(plan).lost;
        self.plans_made += 1;
        if !self.merge(lost) {
            let steps = self.plan_cache.plan(plan).steps.iter().map(|cached| cached.step).collect();
            if let Some(trial) = &mut self.trial {
                trial.undo.push(Undo::Discarded { lost, steps });
            }
            self.discard_pair(lost);
            return None;
        }
        let steps = std::mem::take(&mut self.merged);
        self.store_plan(plan, &steps);
        self.merged = steps;
        self.plan_cache.uncovered().get(&lost).copied()
    }

    pub(super) fn add_pair(&mut self, lost: LostHosts) -> u32 {
        let plan = self.plan_cache.add(lost);
        if let [a, b] = *lost.positions() {
            self.partners[a as usize].insert(b, plan);
            self.partners[b as usize].insert(a, plan);
        }
        plan
    }

    pub(super) fn discard_pair(&mut self, lost: LostHosts) {
        let [a, b] = *lost.positions() else { return };
        if let Some(plan) = self.partners[a as usize].remove(&b) {
            self.partners[b as usize].remove(&a);
            self.plan_cache.discard(plan);
        }
    }

    /// Computes the restart plan for losing both hosts in `lost`, and stores the steps to cache in
    /// `merged`. Returns false if the two single-host plans do not interfere, so that the pair
    /// needs no plan of its own.
    ///
    /// Each step (one VM's restart) is copied from its single-host plan where possible. The ring of
    /// hosts is searched only if the step's target host is lost or full, the VM is in an
    /// anti-affinity group, or the step skipped a host from which an earlier VM was diverted, since
    /// that host may have more free capacity than in the single-host plan.
    ///
    /// Only the steps that differ, or could have differed, from the single-host plan in target host
    /// or target load are cached. Any change that affects the other steps also changes the
    /// single-host plan, which triggers a check of all host pairs that include its host.
    fn merge(&mut self, lost: LostHosts) -> bool {
        self.merged.clear();
        let [a, b] = *lost.positions() else { return false };
        if !self.cluster.counted(a) || !self.cluster.counted(b) {
            return false;
        }
        let Self { cluster, plan_cache: book, scratch, merged, diverted, .. } = self;
        scratch.clear(cluster.hosts());
        diverted.clear();
        let grouped = cluster.grouped(a) || cluster.grouped(b);
        let steps = |plan: u32| {
            let ranks = cluster.vms_of(plan).iter();
            ranks.zip(book.plan(plan).steps.iter().map(|cached| &cached.step)).peekable()
        };
        for (rank, _) in steps(a).chain(steps(b)).filter(|_| grouped) {
            let placed = cluster.expect_placed(rank.vm);
            scratch.adjust_group_counts(cluster, placed, placed.home, -1);
        }
        let (mut at_a, mut at_b) = (steps(a), steps(b));
        let mut same = true;
        loop {
            let from_b = match (at_a.peek(), at_b.peek()) {
                (Some((x, _)), Some((y, _))) => y < x,
                (head, _) => head.is_none(),
            };
            let next = if from_b { at_b.next() } else { at_a.next() };
            let Some((rank, single)) = next else { break };
            let demand = rank.demand();
            let in_group = grouped && !cluster.expect_placed(rank.vm).vm.groups.is_empty();
            let skipped_diverted_host = !diverted.is_empty() && {
                let skipped = cluster.skipped(single);
                diverted.iter().any(|position| ranges_contain(&skipped, *position))
            };
            let stays = single.target == NOWHERE
                || single.target != a && single.target != b && {
                    let load = scratch.load[single.target as usize].plus(demand);
                    cluster.free(single.target).is_some_and(|free| free.covers(load))
                };
            let mut step = *single;
            if !stays || skipped_diverted_host || in_group {
                let placed = cluster.expect_placed(rank.vm);
                step.target = cluster.find(placed, &[a, b], scratch).unwrap_or(NOWHERE);
                if step.target != NOWHERE && in_group {
                    scratch.adjust_group_counts(cluster, placed, step.target, 1);
                }
            }
            step.after = match step.target {
                NOWHERE => CpuMemory::NONE,
                target => scratch.charge(demand, target),
            };
            if step.target != single.target {
                same = false;
                if single.target != NOWHERE && single.target != a && single.target != b {
                    diverted.push(single.target);
                }
            }
            if step != *single || skipped_diverted_host || in_group {
                merged.push(step);
            }
        }
        !same || grouped && self.any_group_conflicts(a, b)
    }

    /// Returns whether the cached restart plan for losing both hosts `a` and `b` (the pair plan)
    /// may be affected by `changes` to the plan for losing only `a`, given that the plan for `b` is
    /// unchanged.
    ///
    /// The pair plan is unaffected if all of these conditions hold. A *changed target* is the old
    /// or new target host of a VM in `changes`.
    ///
    /// - No changed VM is in an anti-affinity group or has a step in the pair plan.
    /// - No changed target is `b`, or is used by the pair plan or the plan for `b`.
    /// - No step of the pair plan skipped a changed target, which may have gained capacity.
    /// - No host from which the pair plan diverted a VM is a changed target or was skipped by a
    ///   changed VM. Such a host has more capacity in the pair plan than in the plan for `a`.
    ///
    /// The pair plan's steps then see the same host loads as before, and the steps for the VMs of
    /// `a`, including the changed steps, see the same loads as in their single-host plan.
    fn affects_pair(&self, a: u32, changes: &[StepChange], b: u32, pair: u32) -> bool {
        let pair_steps = &self.plan_cache.plan(pair).steps;
        let at_b = &self.plan_cache.plan(b).steps;
        let touches = |host: u32| {
            host == b
                || at_b.iter().any(|cached| cached.step.target == host)
                || pair_steps.iter().any(|CachedStep { step, .. }| {
                    step.target == host || ranges_contain(&self.cluster.skipped(step), host)
                })
        };
        let both = |change: &StepChange| [change.before, change.now].into_iter().flatten();
        let grouped = |step: RestartStep| !self.cluster.expect_placed(step.vm).vm.groups.is_empty();
        let is_relevant = |change: &StepChange| {
            let new = change.now.is_some_and(grouped);
            new || both(change).any(|step| {
                pair_steps.iter().any(|cached| cached.step.vm == step.vm)
                    || step.target != NOWHERE && touches(step.target)
            })
        };
        changes.iter().any(is_relevant)
            || pair_steps.iter().any(|CachedStep { step, .. }| {
                let home = self.cluster.expect_placed(step.vm).home;
                let single = self.plan_cache.plan(if home == a { a } else { b }).steps.iter();
                let from = single.map(|cached| cached.step).find(|single| single.vm == step.vm);
                let Some(from) = from.map(|from| from.target) else { return true };
                from != step.target
                    && changes.iter().any(|change| {
                        both(change).any(|changed| changed.target == from)
                            || change.now.is_some_and(|now| {
                                ranges_contain(&self.cluster.skipped(&now), from)
                            })
                    })
            })
    }

    /// Returns the hosts whose restart plans may interfere with the changed restart plan of host
    /// `a`, if they fail together with `a`.
    fn conflicting_hosts(&self, a: u32, changes: &[StepChange]) -> BTreeSet<u32> {
        let mut conflicts = BTreeSet::new();
        if !self.cluster.counted(a) {
            return conflicts;
        }
        conflicts.extend(self.single_users(a).map(|(plan, _)| plan));
        let steps = &self.plan_cache.plan(a).steps;
        for step in changes.iter().filter_map(|change| change.now) {
            for group in &self.cluster.expect_placed(step.vm).vm.groups {
                for member in self.cluster.group(*group).members() {
                    let home = self.cluster.expect_placed(*member).home;
                    let new = home != a && !conflicts.contains(&home);
                    if new && self.cluster.counted(home) && self.group_conflicts(a, home, *group) {
                        conflicts.insert(home);
                    }
                }
            }
            if step.target == NOWHERE {
                continue;
            }
            if self.cluster.counted(step.target) {
                conflicts.insert(step.target);
            }
            let load = steps.iter().rev().find(|cached| cached.step.target == step.target);
            let load = load.map_or(step.after, |cached| cached.step.after);
            let spare =
                self.cluster.free(step.target).map_or(CpuMemory::NONE, |free| free.less(load));
            let others = self.single_users(step.target).filter(|(plan, _)| *plan != a);
            conflicts.extend(others.filter(|(_, load)| !spare.covers(*load)).map(|(plan, _)| plan));
        }
        conflicts
    }

    /// Adds to `conflicting` each pair of hosts whose restart plans together put more load on the
    /// host at `position` than it has free.
    fn find_overcommitted_pairs(&self, position: u32, conflicting: &mut BTreeSet<LostHosts>) {
        let free = self.cluster.free(position).unwrap_or(CpuMemory::NONE);
        let mut loads: Vec<(u32, CpuMemory)> = self.single_users(position).collect();
        loads.sort_unstable();
        // The loads are cumulative, so keep only each restart plan's largest entry, which is its
        // total load on this host.
        loads.reverse();
        loads.dedup_by_key(|(plan, _)| *plan);
        let largest = loads
            .iter()
            .fold(CpuMemory::NONE, |largest, (_, load)| largest.max_per_dimension(*load));
        loads.retain(|(_, load)| !free.covers(load.plus(largest)));
        for (nth, (a, load)) in loads.iter().enumerate() {
            let spare = free.less(*load);
            let others = loads[nth + 1..].iter().filter(|(_, load)| !spare.covers(*load));
            conflicting.extend(others.map(|(b, _)| LostHosts::two(*a, *b)));
        }
    }

    /// Iterates over the restarts that single-host failure plans assign to the host at `position`,
    /// as (plan, cumulative load on that host). A plan's largest entry is its total load there.
    fn single_users(&self, position: u32) -> impl Iterator<Item = (u32, CpuMemory)> {
        let hosts = self.cluster.hosts();
        let users =
            self.plan_cache.users(position).iter().filter(move |step_ref| step_ref.plan < hosts);
        users.map(|StepRef { plan, step }| {
            (*plan, self.plan_cache.plan(*plan).steps[*step as usize].step.after)
        })
    }

    fn any_group_conflicts(&self, a: u32, b: u32) -> bool {
        let mut groups: BTreeSet<u32> = BTreeSet::new();
        for cached in &self.plan_cache.plan(a).steps {
            groups.extend(&self.cluster.expect_placed(cached.step.vm).vm.groups);
        }
        groups.into_iter().any(|group| self.group_conflicts(a, b, group))
    }

    fn group_conflicts(&self, a: u32, b: u32, group: u32) -> bool {
        let scope = self.cluster.scope(group);
        let members = |plan: u32| -> Vec<&RestartStep> {
            let steps = self.plan_cache.plan(plan).steps.iter().map(|cached| &cached.step);
            let within = |step: &&RestartStep| {
                self.cluster.expect_placed(step.vm).vm.groups.contains(&group)
            };
            steps.filter(within).collect()
        };
        let (at_a, at_b) = (members(a), members(b));
        if at_a.is_empty() || at_b.is_empty() {
            return false;
        }
        // Losing a host lowers the number of the anti-affinity group's VMs in that host's bucket,
        // such as its rack. The group's VMs from the other lost host may then fit on hosts of that
        // bucket which their single-host plan skipped.
        let freed = |home: u32, steps: &[&RestartStep]| {
            let hosts = scope.bucket(home).map_or(&[][..], |bucket| scope.hosts(bucket));
            hosts.iter().filter(|host| **host != home).any(|host| {
                steps.iter().any(|step| ranges_contain(&self.cluster.skipped(step), *host))
            })
        };
        if freed(a, &at_b) || freed(b, &at_a) {
            return true;
        }
        let bucket =
            |step: &RestartStep| (step.target != NOWHERE).then(|| scope.bucket(step.target));
        at_a.iter().any(|x| {
            let target_bucket = bucket(x).flatten();
            target_bucket.is_some() && at_b.iter().any(|y| bucket(y).flatten() == target_bucket)
        })
    }
}
