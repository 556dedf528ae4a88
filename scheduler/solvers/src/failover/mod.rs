//! The restart planner, and the admission control that keeps its plans feasible.
//!
//! [`Cluster::restart_plan`] computes where the VMs of lost hosts go, and high availability carries
//! the plan out. [`Failover`] checks a placement in advance: with this VM on this host, would the
//! plan still place everything after the loss of any one host (or any two)? The result is exact,
//! because it caches the plans themselves and recomputes those that a change can affect.
//! [`Percentage`], [`SlotPolicy`] and [`Dedicated`] are cheaper, coarser policies. All of them
//! refuse with a [`Shortfall`].
//!
//! The check is cheap because the plan is first fit on a ring (`plan`, `ring`), and first fit is
//! local: a VM's target depends only on that host and on the hosts skipped before it. A change on
//! host `s` therefore affects only these plans (`changes`):
//!
//! - A VM on `s` was added or removed: the plan for the loss of `s`, about 20 steps.
//! - `s` has less free capacity: plans that use `s` and whose load there does not fit any more.
//!   Other plans skip `s` or never reach it, as before.
//! - `s` has more free capacity, or starts accepting restarts: plans with a step that skipped `s`
//!   and now fits there, next to the plan's earlier steps.
//! - A group has one more member in a bucket: plans that put a member into this bucket, if the
//!   limit is now exceeded. One member fewer: plans with a member that skipped a host of the bucket
//!   that had capacity for it.
//! - A class, a group limit, or whether a host counts has changed: every plan that contains such a
//!   VM.
//!
//! The list is complete. Take the first step of a plan that differs. The plan's own loads and
//! counts are the same up to that step. Either the old target now refuses the VM (for lack of
//! capacity, a full bucket, the class, or because it accepts no restarts), or a host in the skipped
//! range now accepts it. Each case is listed above. The tests compare every plan with one computed
//! from scratch after random operations.
//!
//! The loss of two hosts (`pairs`) is treated as one loss, with the VMs merged into one order. The
//! merged plan is exactly the union of the two single plans if neither plan uses the other host,
//! shared targets have capacity for both loads, and no group makes them conflict. Nothing is
//! computed or stored for such a pair. The remaining pairs have their own cached plans and follow
//! the same rules.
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

mod capacity;
mod changes;
mod cluster;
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
pub use dedicated::Dedicated;
pub use percentage::Percentage;
pub use shortfall::{Dimension, Shortfall};
pub use slots::{SlotPolicy, SlotSize};

use plan::{RestartStep, Scratch};
use plan_cache::{LostHosts, PlanCache, StepChange};
use ring::NOWHERE;

/// A host, by its dense number.
pub type Slot = u32;
/// A VM, by its dense number; free again once the VM is removed.
pub type Handle = u32;

/// How many hosts may fail at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tolerance {
    One,
    /// Any two hosts. Costs more: about a tenth of all pairs of hosts are planned.
    Two,
}

/// A trial placement that can be kept or undone.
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

/// Restart plans for every loss that is tolerated, kept up to date.
#[derive(Clone, Debug)]
pub struct Failover {
    cluster: Cluster,
    tolerance: Tolerance,
    book: PlanCache,
    /// Per position, the other hosts of pairs that are planned, and their plans.
    partners: Vec<BTreeMap<u32, u32>>,
    scratch: Scratch,
    /// What `pairs` made last: the steps of a pair, and hosts that steps were diverted from.
    merged: Vec<RestartStep>,
    diverted: Vec<u32>,
    /// Plans marked since the last settling.
    marked: Vec<u32>,
    /// Positions that have less room since the last settling.
    squeezed: Vec<u32>,
    trial: Option<TrialPlacement>,
    plans_made: u64,
}

impl Failover {
    /// Hosts by slot, without VMs; classes, scopes, groups and then VMs follow. Plans are made at
    /// the first question, so filling costs no more than planning once.
    #[must_use]
    pub fn new(hosts: &[Host], tolerance: Tolerance) -> Self {
        Self::of(Cluster::new(hosts), tolerance)
    }

    /// Takes over a cluster with its VMs.
    #[must_use]
    pub fn of(cluster: Cluster, tolerance: Tolerance) -> Self {
        let hosts = cluster.hosts();
        let mut failover = Self {
            cluster,
            tolerance,
            book: PlanCache::new(hosts),
            partners: vec![BTreeMap::new(); hosts as usize],
            scratch: Scratch::default(),
            merged: Vec::new(),
            diverted: Vec::new(),
            marked: Vec::new(),
            squeezed: Vec::new(),
            trial: None,
            plans_made: 0,
        };
        for position in 0..hosts {
            failover.mark(position);
        }
        failover
    }

    /// The cluster as it stands, without a placement that was only asked about.
    pub fn cluster(&mut self) -> &Cluster {
        self.withdraw();
        &self.cluster
    }

    /// Whether every tolerated loss would be covered with this VM on this host.
    ///
    /// Keeps what it computed: [`Failover::place`] of the same VM on the same host is then free,
    /// and any other call takes it back.
    ///
    /// # Errors
    /// The first loss, by ring position, of those that were found not to be covered.
    ///
    /// # Panics
    /// As [`Cluster::place`].
    pub fn would_hold(&mut self, handle: Handle, vm: &Vm, slot: Slot) -> Result<(), Shortfall> {
        self.withdraw();
        self.settle(false);
        self.trial = Some(TrialPlacement { handle, slot, undo: Vec::new() });
        self.enter(handle, vm.clone(), slot);
        let standing = self.book.uncovered().iter().find(|lost| !self.in_doubt(lost)).copied();
        let found = standing.or_else(|| self.settle(true));
        let Some(lost) = found else { return Ok(()) };
        let shortfall = self.shortfall(lost);
        self.withdraw();
        Err(shortfall)
    }

    /// Records that a VM runs on a host, whether or not it should.
    ///
    /// # Panics
    /// As [`Cluster::place`].
    pub fn place(&mut self, handle: Handle, vm: Vm, slot: Slot) {
        if let Some(trial) =
            self.trial.take_if(|trial| trial.handle == handle && trial.slot == slot)
        {
            if self.cluster.known(handle).vm == vm {
                return;
            }
            self.trial = Some(trial);
        }
        self.withdraw();
        self.enter(handle, vm, slot);
    }

    /// Records that a VM is gone; says what it was and where. Nothing for a handle not in use.
    pub fn remove(&mut self, handle: Handle) -> Option<(Vm, Slot)> {
        self.withdraw();
        let (vm, slot) = self.cluster.remove(handle)?;
        let home = self.cluster.ring.position(slot);
        self.mark(home);
        self.room_rose(home);
        for group in &vm.groups {
            self.count_fell(*group, home);
        }
        Some((vm, slot))
    }

    /// Records what a host has and does now.
    ///
    /// # Panics
    /// When there is no such slot, or the host became or ceased to be standby.
    pub fn set_host(&mut self, slot: Slot, host: Host) {
        self.withdraw();
        let position = self.cluster.ring.position(slot);
        let (was, before) = (self.cluster.host(slot), self.cluster.free(position));
        self.cluster.set_host(slot, host);
        if was.counted != host.counted {
            self.mark_with_pairs(position);
        }
        match (before, self.cluster.free(position)) {
            (None, None) => {}
            (None, Some(_)) => self.room_rose(position),
            (Some(_), None) => self.room_fell(position),
            (Some(before), Some(after)) => {
                if !after.covers(before) {
                    self.room_fell(position);
                }
                if !before.covers(after) {
                    self.room_rose(position);
                }
            }
        }
    }

    /// See [`Cluster::set_class`].
    pub fn set_class(&mut self, class: u32, allowed: impl Fn(Slot) -> bool) {
        self.withdraw();
        self.cluster.set_class(class, allowed);
        self.mark_homes(|vm| vm.class == class);
    }

    /// See [`Cluster::set_scope`].
    ///
    /// # Panics
    /// When the scope is set already.
    pub fn set_scope(&mut self, scope: u32, bucket: impl Fn(Slot) -> Option<u32>) {
        self.withdraw();
        self.cluster.set_scope(scope, bucket);
    }

    /// See [`Cluster::set_group`].
    ///
    /// # Panics
    /// As there.
    pub fn set_group(&mut self, group: u32, scope: u32, limit: u32) {
        self.withdraw();
        let known = self.cluster.has_group(group);
        self.cluster.set_group(group, scope, limit);
        if known {
            self.mark_homes(|vm| vm.groups.contains(&group));
        }
    }

    /// Whether every tolerated loss is covered as things stand.
    ///
    /// # Errors
    /// The first loss, by ring position, that is not.
    pub fn holds(&mut self) -> Result<(), Shortfall> {
        self.withdraw();
        self.settle(false);
        match self.book.uncovered().first() {
            None => Ok(()),
            Some(lost) => Err(self.shortfall(*lost)),
        }
    }

    /// See [`Cluster::restart_plan`]; the state is the one that [`Failover::cluster`] shows.
    pub fn restart_plan(&mut self, lost: &[Slot]) -> Vec<(Handle, Option<Slot>)> {
        self.cluster().restart_plan(lost)
    }

    /// How many plans have been made so far, how many pairs are kept as plans, and how many
    /// entries the reverse indexes hold.
    #[must_use]
    pub fn effort(&self) -> PlanningEffort {
        PlanningEffort {
            plans_made: self.plans_made,
            pairs_kept: self.book.pairs(),
            entries: self.book.entries(),
        }
    }

    fn enter(&mut self, handle: Handle, vm: Vm, slot: Slot) {
        let home = self.cluster.ring.position(slot);
        let groups = vm.groups.clone();
        self.cluster.place(handle, vm, slot);
        self.mark(home);
        self.room_fell(home);
        for group in &groups {
            self.count_rose(*group, home);
        }
    }

    /// Makes the marked plans anew. With `early`, stops at the first that leaves a VM without a
    /// place and names it; the rest stay marked, and the trial must be withdrawn.
    fn settle(&mut self, early: bool) -> Option<LostHosts> {
        let mut singles = std::mem::take(&mut self.marked);
        let hosts = self.cluster.hosts();
        // Pairs that a change marked by itself; those of the singles come with them.
        let mut pairs: Vec<u32> = singles.extract_if(.., |plan| *plan >= hosts).collect();
        singles.sort_unstable();
        let mut found = None;
        let mut changed = Vec::new();
        for plan in &singles {
            let lost = LostHosts::one(*plan);
            changed.push((*plan, self.remake_single(lost, *plan)));
            found = self.book.uncovered().get(&lost).copied().filter(|_| early);
            if found.is_some() {
                break;
            }
        }
        if found.is_none() && self.tolerance == Tolerance::Two {
            self.find_pairs(&changed, &mut pairs);
            for plan in &pairs {
                found = self.remake_pair(*plan).filter(|_| early);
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

    /// Says what came out differently, where pairs want to know.
    fn remake_single(&mut self, lost: LostHosts, position: u32) -> Vec<StepChange> {
        let steps = if self.cluster.counted(position) {
            self.plans_made += 1;
            self.cluster.steps(lost.positions(), &mut self.scratch)
        } else {
            Vec::new()
        };
        let before = self.book.replace(&self.cluster.ring, position, &steps);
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

    fn keep(&mut self, plan: u32, steps: &[RestartStep]) {
        let before = self.book.replace(&self.cluster.ring, plan, steps);
        if let (Some(trial), Some(steps)) = (&mut self.trial, before) {
            trial.undo.push(Undo::Replaced { plan, steps });
        }
    }

    /// Takes back a placement that was only asked about.
    fn withdraw(&mut self) {
        let Some(trial) = self.trial.take() else { return };
        self.cluster.remove(trial.handle);
        for undo in trial.undo.into_iter().rev() {
            match undo {
                Undo::Replaced { plan, steps } => self.keep(plan, &steps),
                Undo::Added { lost } => self.discard_pair(lost),
                Undo::Discarded { lost, steps } => {
                    let plan = self.add_pair(lost);
                    self.keep(plan, &steps);
                }
            }
        }
        for plan in std::mem::take(&mut self.marked) {
            self.book.unmark(plan);
        }
        self.squeezed.clear();
    }

    /// Names what the loss leaves without a place. The plan is made again for it, because a pair
    /// keeps only a part of its own.
    fn shortfall(&mut self, lost: LostHosts) -> Shortfall {
        let steps = self.cluster.steps(lost.positions(), &mut self.scratch);
        let unplaced: Vec<Handle> =
            steps.iter().filter(|step| step.target == NOWHERE).map(|step| step.vm).collect();
        let first = *unplaced.first().expect("an uncovered loss has a VM without a place");
        let needs = |vm: Handle| self.cluster.known(vm).vm.demand;
        let slot = |position: &u32| self.cluster.ring.slot(*position);
        Shortfall::Loss {
            lost: lost.positions().iter().map(slot).collect(),
            vms: unplaced.len() as u32,
            missing: unplaced.iter().fold(CpuMemory::NONE, |sum, vm| sum.plus(needs(*vm))),
            vm: first,
            needs: needs(first),
        }
    }
}

/// The work spent on plans so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlanningEffort {
    pub plans_made: u64,
    pub pairs_kept: usize,
    pub entries: usize,
}
