//! The restart planner, and the admission control that keeps its plans feasible.
//!
//! [`Cluster::restart_plan`] assigns the VMs of lost hosts to new hosts, and high availability
//! executes the plan. [`Failover`] checks a placement in advance: with this VM on this host, would
//! the plan still place everything after the loss of any one host (or any two)? The result is
//! exact, because [`Failover`] caches the actual plans and recomputes every plan that a change can
//! affect. [`Percentage`], [`SlotPolicy`] and [`Dedicated`] are cheaper, coarser policies. All of
//! them refuse with a [`Shortfall`].
//!
//! The check is cheap because the plan is first fit on a ring (`plan`, `ring`), and first fit is
//! local: a VM's target depends only on that host and on the hosts skipped before it. A change on
//! host `s` therefore affects only these plans (`changes`):
//!
//! - A VM on `s` was added or removed: the plan for the loss of `s`, about 20 steps.
//! - `s` has less free capacity: plans that use `s` and whose load there does not fit any more.
//!   Other plans skip `s` or never reach it, as before.
//! - `s` has more free capacity, or starts accepting restarts: plans with a step that skipped `s`
//!   and now fits there, in addition to the plan's earlier steps.
//! - A group has one more member in a bucket: plans that put a member into this bucket, if the
//!   limit is now exceeded. One member fewer: plans with a member that skipped a host of the bucket
//!   that had capacity for it.
//! - A class, a group limit, or a host's `counted` flag has changed: every plan that contains an
//!   affected VM.
//!
//! The list is complete. Take the first step of a plan that differs. The plan's own loads and
//! counts are the same up to that step. Either the old target now refuses the VM (for lack of
//! capacity, a full bucket, the class, or because it accepts no restarts), or a host in the skipped
//! range now accepts it. Each case is listed above. After random operations, the tests compare
//! every plan with a plan computed from scratch.
//!
//! The loss of two hosts (`pairs`) is treated as one loss, with the VMs merged into one order. The
//! merged plan is exactly the union of the two single-host plans if neither plan uses the other
//! host, shared targets have capacity for both loads, and no group makes them conflict. Nothing is
//! computed or stored for such a pair. The remaining pairs have their own cached plans and follow
//! the same rules.
//!
//! The loss of a fault domain ([`Failover::with_domains`]) is also one loss. The domain's first host
//! in the ring holds the plan for all of its hosts, and the same rules apply.
//!
//! Guarantees: `would_hold` succeeds exactly when every plan, computed from scratch after the
//! placement, places everything.
//!
//! Does not: check whether the VM fits on its own host, or know host names. It uses slots and
//! handles: numbers from 0 that the caller keeps dense.
//!
//! Sources: the check is that of Ganeti's N+1 check, which covers only memory and starts from
//! scratch, and of admission control in vSphere, which approximates it with slots or percentages.
//! First fit decreasing: Johnson, "Near-optimal bin packing algorithms", 1973. Stabbing queries by
//! canonical nodes: Bentley, "Solutions to Klee's rectangle problems", 1977.

mod amounts;
mod capacity;
mod changes;
mod cluster;
mod comparison;
mod dedicated;
mod group;
mod pairs;
mod percentage;
mod plan;
mod plan_cache;
mod ring;
mod shortfall;
mod slots;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

pub use capacity::CpuMemory;
pub use cluster::{ANY_HOST, Cluster, Host, Vm};
pub use comparison::Stranded;
pub use dedicated::Dedicated;
pub use percentage::Percentage;
pub use shortfall::{Dimension, Shortfall};
pub use slots::{SlotPolicy, SlotSize};

use plan::{RestartStep, Scratch};
use plan_cache::{LostHosts, PlanCache, StepChange};
use ring::NOWHERE;

/// Dense index of a host.
pub type Slot = u32;
/// Dense index of a VM. It may be reused after the VM is removed.
pub type Handle = u32;

/// The number of simultaneous host failures to tolerate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tolerance {
    One,
    /// Any two hosts may fail. This takes more computation: about a tenth of all host pairs need
    /// their own restart plan.
    Two,
}

/// A VM placement that was applied tentatively to check the failover capacity. It is then kept or
/// rolled back.
#[derive(Clone, Debug)]
struct TrialPlacement {
    handle: Handle,
    slot: Slot,
    undo: Vec<Undo>,
}

#[derive(Clone, Debug)]
enum Undo {
    Replaced { plan: u32, steps: Vec<RestartStep> },
    Added { lost: LostHosts },
    Discarded { lost: LostHosts, steps: Vec<RestartStep> },
}

/// Up-to-date restart plans for every tolerated host failure.
#[derive(Clone, Debug)]
pub struct Failover {
    cluster: Cluster,
    tolerance: Tolerance,
    plan_cache: PlanCache,
    /// For each ring position, the plan that covers the loss of its host.
    plan_of: Vec<u32>,
    /// The ring positions of each fault domain's hosts, by the domain's plan. Other plans have no entry.
    domains: BTreeMap<u32, Vec<u32>>,
    /// Cache indexes of the restart plans for losing two hosts. Indexed by one host's ring
    /// position, and keyed by the other's.
    partners: Vec<BTreeMap<u32, u32>>,
    scratch: Scratch,
    /// Reused output buffers for computing a restart plan for two lost hosts. `merged` holds the
    /// plan's steps. `diverted` holds the hosts that VMs use in their single-host plan but not in
    /// this plan.
    merged: Vec<RestartStep>,
    diverted: Vec<u32>,
    /// Indexes of the restart plans that were marked for recomputation since the last call of
    /// `replan_dirty`.
    marked: Vec<u32>,
    /// Hosts, by ring position, whose free capacity has decreased since the last call of
    /// `replan_dirty`.
    squeezed: Vec<u32>,
    trial: Option<TrialPlacement>,
    plans_made: u64,
    /// The loss for which [`Failover::admits`] refused its last VM.
    last_short: Option<LostHosts>,
}

impl Failover {
    /// Creates a restart planner for `hosts`, indexed by slot. Next define the sets of allowed
    /// hosts (classes), the anti-affinity scopes and groups, and then add the VMs. Plans are
    /// computed at the first query, so adding all VMs costs only one round of planning.
    #[must_use]
    pub fn new(hosts: &[Host], tolerance: Tolerance) -> Self {
        Self::of(Cluster::new(hosts), tolerance)
    }

    /// Like [`Failover::new`], but tolerates the loss of any one of the disjoint `domains`, and of any
    /// one host outside them.
    #[must_use]
    pub fn with_domains(hosts: &[Host], domains: impl IntoIterator<Item = Vec<Slot>>) -> Self {
        let mut failover = Self::new(hosts, Tolerance::One);
        for slots in domains {
            let ring = &failover.cluster.ring;
            let mut positions: Vec<u32> = slots.iter().map(|slot| ring.position(*slot)).collect();
            positions.sort_unstable();
            let Some(&plan) = positions.first() else { continue };
            positions.iter().for_each(|position| failover.plan_of[*position as usize] = plan);
            failover.domains.insert(plan, positions);
        }
        failover
    }

    /// Creates a planner for an existing cluster and its VMs.
    #[must_use]
    pub fn of(cluster: Cluster, tolerance: Tolerance) -> Self {
        let hosts = cluster.hosts();
        let mut failover = Self {
            cluster,
            tolerance,
            plan_cache: PlanCache::new(hosts),
            plan_of: (0..hosts).collect(),
            domains: BTreeMap::new(),
            partners: vec![BTreeMap::new(); hosts as usize],
            scratch: Scratch::default(),
            merged: Vec::new(),
            diverted: Vec::new(),
            marked: Vec::new(),
            squeezed: Vec::new(),
            trial: None,
            plans_made: 0,
            last_short: None,
        };
        (0..hosts).for_each(|position| failover.mark(position));
        failover
    }

    /// Discards all plans until the next query. Many changes in a row cost less without them.
    pub fn forget_plans(&mut self) {
        self.roll_back_trial();
        let hosts = self.cluster.hosts();
        self.plan_cache = PlanCache::new(hosts);
        self.partners.iter_mut().for_each(BTreeMap::clear);
        self.marked.clear();
        (0..hosts).for_each(|position| self.mark(position));
    }

    /// Returns the hosts and VMs, after rolling back any VM that [`Failover::would_hold`] placed
    /// tentatively.
    pub fn cluster(&mut self) -> &Cluster {
        self.roll_back_trial();
        &self.cluster
    }

    /// Checks whether every tolerated host failure would be covered with `vm` on host `slot`.
    ///
    /// The result is kept as a trial placement. A following [`Failover::place`] of the same VM on
    /// the same host is free, and any other call rolls the trial back.
    ///
    /// # Errors
    /// Returns the first uncovered failure that was found, in ring order.
    ///
    /// # Panics
    /// See [`Cluster::place`].
    pub fn would_hold(&mut self, handle: Handle, vm: &Vm, slot: Slot) -> Result<(), Shortfall> {
        self.roll_back_trial();
        self.replan_dirty(false);
        self.trial = Some(TrialPlacement { handle, slot, undo: Vec::new() });
        self.add_vm(handle, vm.clone(), slot);
        let already_uncovered =
            self.plan_cache.uncovered().iter().find(|lost| !self.may_be_stale(lost)).copied();
        let found = already_uncovered.or_else(|| self.replan_dirty(true));
        let Some(lost) = found else { return Ok(()) };
        let shortfall = self.shortfall(lost);
        self.roll_back_trial();
        Err(shortfall)
    }

    /// Records that a VM runs on a host, without an admission check.
    ///
    /// # Panics
    /// See [`Cluster::place`].
    pub fn place(&mut self, handle: Handle, vm: Vm, slot: Slot) {
        if let Some(trial) =
            self.trial.take_if(|trial| trial.handle == handle && trial.slot == slot)
        {
            if self.cluster.expect_placed(handle).vm == vm {
                return;
            }
            self.trial = Some(trial);
        }
        self.roll_back_trial();
        self.add_vm(handle, vm, slot);
    }

    /// Removes a VM and returns it with its host. Returns `None` if the handle is not in use.
    pub fn remove(&mut self, handle: Handle) -> Option<(Vm, Slot)> {
        self.roll_back_trial();
        let (vm, slot) = self.cluster.remove(handle)?;
        let home = self.cluster.ring.position(slot);
        self.mark(home);
        self.capacity_increased(home);
        for group in &vm.groups {
            self.member_removed(*group, home);
        }
        Some((vm, slot))
    }

    /// Updates a host's capacity and flags.
    ///
    /// # Panics
    /// If the slot does not exist, or the host's `standby` flag changes.
    pub fn set_host(&mut self, slot: Slot, host: Host) {
        self.roll_back_trial();
        let position = self.cluster.ring.position(slot);
        let (old_host, before) = (self.cluster.host(slot), self.cluster.free(position));
        self.cluster.set_host(slot, host);
        if old_host.counted != host.counted {
            self.mark_with_pairs(position);
        }
        match (before, self.cluster.free(position)) {
            (None, None) => {}
            (None, Some(_)) => self.capacity_increased(position),
            (Some(_), None) => self.capacity_decreased(position),
            (Some(before), Some(after)) => {
                if !after.covers(before) {
                    self.capacity_decreased(position);
                }
                if !before.covers(after) {
                    self.capacity_increased(position);
                }
            }
        }
    }

    /// See [`Cluster::set_class`].
    pub fn set_class(&mut self, class: u32, allowed: impl Fn(Slot) -> bool) {
        self.roll_back_trial();
        self.cluster.set_class(class, allowed);
        self.mark_homes(|vm| vm.class == class);
    }

    /// See [`Cluster::set_scope`].
    ///
    /// # Panics
    /// If the scope is already set.
    pub fn set_scope(&mut self, scope: u32, bucket: impl Fn(Slot) -> Option<u32>) {
        self.roll_back_trial();
        self.cluster.set_scope(scope, bucket);
    }

    /// See [`Cluster::set_group`].
    ///
    /// # Panics
    /// In the same cases as [`Cluster::set_group`].
    pub fn set_group(&mut self, group: u32, scope: u32, limit: u32) {
        self.roll_back_trial();
        let exists = self.cluster.has_group(group);
        self.cluster.set_group(group, scope, limit);
        if exists {
            self.mark_homes(|vm| vm.groups.contains(&group));
        }
    }

    /// Checks whether all affected VMs could currently be restarted after any tolerated host
    /// failure.
    ///
    /// # Errors
    /// Returns the first host failure, in ring order, that would leave a VM without a host.
    pub fn holds(&mut self) -> Result<(), Shortfall> {
        self.roll_back_trial();
        self.replan_dirty(false);
        match self.plan_cache.uncovered().first() {
            None => Ok(()),
            Some(lost) => Err(self.shortfall(*lost)),
        }
    }

    /// Calls [`Cluster::restart_plan`] after rolling back any VM that [`Failover::would_hold`]
    /// placed tentatively.
    pub fn restart_plan(&mut self, lost: &[Slot]) -> Vec<(Handle, Option<Slot>)> {
        self.cluster().restart_plan(lost)
    }

    /// Returns work counters: restart plans computed, two-host plans cached, and entries in the
    /// plan cache's reverse indexes.
    #[must_use]
    pub fn effort(&self) -> PlanningEffort {
        PlanningEffort {
            plans_made: self.plans_made,
            pairs_kept: self.plan_cache.pairs(),
            entries: self.plan_cache.entries(),
        }
    }

    fn add_vm(&mut self, handle: Handle, vm: Vm, slot: Slot) {
        let home = self.cluster.ring.position(slot);
        let groups = vm.groups.clone();
        self.cluster.place(handle, vm, slot);
        self.mark(home);
        self.capacity_decreased(home);
        for group in &groups {
            self.member_added(*group, home);
        }
    }

    /// Recomputes the restart plans that are marked dirty. With `stop_early`, stops at the first
    /// plan that cannot place a VM, and returns the hosts whose loss that plan covers. The
    /// remaining plans then stay dirty, and the caller must roll back the tentatively placed VM.
    fn replan_dirty(&mut self, stop_early: bool) -> Option<LostHosts> {
        let mut singles = std::mem::take(&mut self.marked);
        let hosts = self.cluster.hosts();
        // Split off the dirty restart plans for two lost hosts, whose indexes start at `hosts`.
        // `find_pairs` later adds the two-host plans that are affected by changed single-host
        // plans.
        let mut pairs: Vec<u32> = singles.extract_if(.., |plan| *plan >= hosts).collect();
        singles.sort_unstable();
        let mut found = None;
        let mut changed = Vec::new();
        for plan in &singles {
            let lost = LostHosts::one(*plan);
            changed.push((*plan, self.replan_single(lost, *plan)));
            found = self.plan_cache.uncovered().get(&lost).copied().filter(|_| stop_early);
            if found.is_some() {
                break;
            }
        }
        if found.is_none() && self.tolerance == Tolerance::Two {
            self.find_pairs(&changed, &mut pairs);
            for plan in &pairs {
                found = self.replan_pair(*plan).filter(|_| stop_early);
                if found.is_some() {
                    break;
                }
            }
        }
        if found.is_some() {
            self.marked = singles;
            self.marked.append(&mut pairs);
        }
        self.squeezed.clear();
        found
    }

    /// Recomputes the restart plan for the loss of one host. Returns the steps that changed if two
    /// host failures are tolerated, so that the two-host plans can be updated.
    fn replan_single(&mut self, lost: LostHosts, position: u32) -> Vec<StepChange> {
        let positions = self.positions_of(lost);
        let is_held = self.plan_of[position as usize] == position;
        let steps = if is_held && positions.iter().any(|it| self.cluster.counted(*it)) {
            self.plans_made += 1;
            self.cluster.steps(&positions, &mut self.scratch)
        } else {
            Vec::new()
        };
        let before = self.plan_cache.replace(&self.cluster.ring, position, &steps);
        let Some(before) = before else { return Vec::new() };
        let changes = match self.tolerance {
            Tolerance::One => Vec::new(),
            Tolerance::Two => plan_cache::changes(&before, &steps),
        };
        if let Some(trial) = &mut self.trial {
            trial.undo.push(Undo::Replaced { plan: position, steps: before });
        }
        changes
    }

    /// Returns the ring positions of the hosts whose loss a plan covers.
    fn positions_of(&self, lost: LostHosts) -> Vec<u32> {
        match self.domains.get(&lost.positions()[0]) {
            Some(all) => all.iter().copied().filter(|it| self.cluster.counted(*it)).collect(),
            None => lost.positions().to_vec(),
        }
    }

    fn store_plan(&mut self, plan: u32, steps: &[RestartStep]) {
        let before = self.plan_cache.replace(&self.cluster.ring, plan, steps);
        if let (Some(trial), Some(steps)) = (&mut self.trial, before) {
            trial.undo.push(Undo::Replaced { plan, steps });
        }
    }

    /// Removes the VM that [`Failover::would_hold`] placed tentatively, if there is one.
    fn roll_back_trial(&mut self) {
        let Some(trial) = self.trial.take() else { return };
        self.cluster.remove(trial.handle);
        for undo in trial.undo.into_iter().rev() {
            match undo {
                Undo::Replaced { plan, steps } => self.store_plan(plan, &steps),
                Undo::Added { lost } => self.discard_pair(lost),
                Undo::Discarded { lost, steps } => {
                    let plan = self.add_pair(lost);
                    self.store_plan(plan, &steps);
                }
            }
        }
        for plan in std::mem::take(&mut self.marked) {
            self.plan_cache.unmark(plan);
        }
        self.squeezed.clear();
    }

    /// Reports the VMs that cannot be restarted after losing the hosts `lost`. Recomputes the
    /// restart plan, because the cache stores only part of a plan for two lost hosts.
    fn shortfall(&mut self, lost: LostHosts) -> Shortfall {
        let positions = self.positions_of(lost);
        let steps = self.cluster.steps(&positions, &mut self.scratch);
        let unplaced: Vec<Handle> =
            steps.iter().filter(|step| step.target == NOWHERE).map(|step| step.vm).collect();
        self.shortfall_of(&positions, &unplaced)
    }

    fn shortfall_of(&self, positions: &[u32], unplaced: &[Handle]) -> Shortfall {
        let first = *unplaced.first().expect("an uncovered loss has an unplaced VM");
        let needs = |vm: Handle| self.cluster.expect_placed(vm).vm.demand;
        let slot = |position: &u32| self.cluster.ring.slot(*position);
        Shortfall::Loss {
            lost: positions.iter().map(slot).collect(),
            vms: unplaced.len() as u32,
            missing: unplaced.iter().fold(CpuMemory::NONE, |sum, vm| sum.plus(needs(*vm))),
            vm: first,
            needs: needs(first),
        }
    }
}

/// Counters of the work and memory spent on restart plans so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlanningEffort {
    /// Number of restart plans computed.
    pub plans_made: u64,
    /// Number of cached plans for the loss of two hosts.
    pub pairs_kept: usize,
    pub entries: usize,
}
