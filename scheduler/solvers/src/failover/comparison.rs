//! Admission in a cluster whose restart plans are already incomplete: a change passes if it strands no
//! further VM.
//!
//! A VM is *stranded* by a loss if the plan has no host for it. It is *ruled out* if free capacity would not
//! help, such as one of three VMs that must be in different racks, in a cluster of three racks.

use super::cluster::PlacedVm;
use super::plan_cache::LostHosts;
use super::ring::NOWHERE;
use super::{Failover, Handle, Shortfall, Slot, Vm};
use std::collections::BTreeSet;

/// The stranded VMs at one time, each with its loss.
#[derive(Debug, Default)]
pub struct Stranded(BTreeSet<(LostHosts, Handle)>);

impl Stranded {
    pub fn vms(&self) -> BTreeSet<Handle> {
        self.0.iter().map(|(_, vm)| *vm).collect()
    }

    /// Whether the loss of one of two hosts already strands the VM.
    fn has_in_part(&self, lost: LostHosts, vm: Handle) -> bool {
        matches!(*lost.positions(), [a, b] if [a, b].iter().any(|it| self.0.contains(&(LostHosts::one(*it), vm))))
    }
}

impl Failover {
    /// Like [`Failover::would_hold`], but ignores VMs that are stranded already or ruled out. If `handle` is
    /// in use, `vm` takes the place of that VM.
    ///
    /// # Errors
    /// Returns a loss that would strand a further VM.
    pub fn would_not_worsen(
        &mut self,
        handle: Handle,
        vm: &Vm,
        slot: Slot,
    ) -> Result<(), Shortfall> {
        if self.cluster().placed(handle).is_none() {
            self.replan_dirty(false);
            if self.plan_cache.uncovered().is_empty() {
                let outcome = self.would_hold(handle, vm, slot);
                if outcome.is_ok() || vm.groups.is_empty() {
                    return outcome;
                }
            }
            // In an overfull cluster, this one plan refuses most hosts.
            if self.cluster.host(slot).counted {
                self.check_one_loss(self.loss_of(slot), handle, vm, slot)?;
            }
        }
        let (before, replaced) = (self.stranded(), self.remove(handle));
        self.place(handle, vm.clone(), slot);
        let outcome = self.compare(&before, |it| it == handle);
        self.remove(handle);
        if let Some((vm, slot)) = replaced {
            self.place(handle, vm, slot);
        }
        outcome
    }

    /// Whether [`Failover::would_not_worsen`] passes. In a full cluster, one loss refuses most hosts, so the
    /// loss that refused the previous host is checked first.
    pub fn admits(&mut self, handle: Handle, vm: &Vm, slot: Slot) -> bool {
        if let Some(lost) = self.last_short
            && self.cluster().placed(handle).is_none()
        {
            self.replan_dirty(false);
            if self.check_one_loss(lost, handle, vm, slot).is_err() {
                return false;
            }
        }
        let outcome = self.would_not_worsen(handle, vm, slot);
        self.last_short = match &outcome {
            Err(Shortfall::Loss { lost, .. }) => Some(self.loss_of(lost[0])),
            Ok(()) | Err(_) => None,
        };
        outcome.is_ok()
    }

    /// Checks that the changes since `before` strand no further VM, unless a rule alone does.
    ///
    /// # Errors
    /// Returns a loss that strands a further VM.
    pub fn is_no_worse(&mut self, before: &Stranded) -> Result<(), Shortfall> {
        self.compare(before, |_| false)
    }

    /// Like [`Failover::holds`], but ignores VMs that are ruled out.
    ///
    /// # Errors
    /// Returns a loss for which capacity is short.
    pub fn has_capacity(&mut self) -> Result<(), Shortfall> {
        self.compare(&Stranded::default(), |_| true)
    }

    pub fn stranded(&mut self) -> Stranded {
        self.roll_back_trial();
        self.replan_dirty(false);
        let losses = self.plan_cache.uncovered().iter();
        Stranded(losses.flat_map(|lost| self.stranded_by(*lost).map(|vm| (*lost, vm))).collect())
    }

    fn stranded_by(&self, lost: LostHosts) -> impl Iterator<Item = Handle> {
        let plan = match *lost.positions() {
            [a, b] => self.partners[a as usize][&b],
            _ => lost.positions()[0],
        };
        let steps = self.plan_cache.plan(plan).steps.iter().map(|cached| cached.step);
        steps.filter(|step| step.target == NOWHERE).map(|step| step.vm)
    }

    /// Returns the loss of the host, or of its fault domain.
    fn loss_of(&self, slot: Slot) -> LostHosts {
        LostHosts::one(self.plan_of[self.cluster.ring.position(slot) as usize])
    }

    /// Checks that a new VM strands no further VM in one loss. The plans must be current.
    fn check_one_loss(
        &mut self,
        lost: LostHosts,
        handle: Handle,
        vm: &Vm,
        slot: Slot,
    ) -> Result<(), Shortfall> {
        if !self.positions_of(lost).iter().any(|it| self.cluster.counted(*it)) {
            return Ok(());
        }
        let before: Vec<Handle> = self.stranded_by(lost).collect();
        self.cluster.place(handle, vm.clone(), slot);
        let outcome = self.check_loss(lost, |it| !before.contains(&it), |it| it == handle);
        self.cluster.remove(handle);
        outcome
    }

    fn compare(
        &mut self,
        before: &Stranded,
        is_new: impl Fn(Handle) -> bool,
    ) -> Result<(), Shortfall> {
        let after = self.stranded();
        let is_further = |(lost, vm): &&(LostHosts, Handle)| {
            !before.has_in_part(*lost, *vm) && !after.has_in_part(*lost, *vm)
        };
        let further: Vec<_> = after.0.difference(&before.0).filter(is_further).collect();
        further.chunk_by(|one, other| one.0 == other.0).try_for_each(|of_loss| {
            self.check_loss(of_loss[0].0, |vm| of_loss.iter().any(|it| it.1 == vm), &is_new)
        })
    }

    /// Fails if the loss strands a VM that `matters`, and that is not ruled out.
    fn check_loss(
        &mut self,
        lost: LostHosts,
        matters: impl Fn(Handle) -> bool,
        is_new: impl Fn(Handle) -> bool,
    ) -> Result<(), Shortfall> {
        let positions = self.positions_of(lost);
        let steps = self.cluster.steps(&positions, &mut self.scratch);
        let stranded = steps.iter().filter(|step| step.target == NOWHERE).map(|step| step.vm);
        let is_short = |vm: &Handle| {
            matters(*vm)
                && !self.is_ruled_out(self.cluster.expect_placed(*vm), &positions, is_new(*vm))
        };
        let short: Vec<Handle> = stranded.filter(is_short).collect();
        if short.is_empty() { Ok(()) } else { Err(self.shortfall_of(&positions, &short)) }
    }

    /// Reads the plan in `scratch`. A lack of hosts with a resource rules out only a new VM: an older one
    /// has lost that resource to the change.
    fn is_ruled_out(&self, placed: &PlacedVm, lost: &[u32], is_new: bool) -> bool {
        let (cluster, class) = (&self.cluster, placed.vm.class);
        let excludes = |number: u32, position: u32| match cluster.group(number) {
            rule if rule.supply.is_empty() => {
                !cluster.has_room_in(number, position, placed, &self.scratch)
            }
            resource => {
                let supply = cluster.bucket(number, position).map_or(0, |it| resource.limit_in(it));
                is_new && supply < resource.amount(class)
            }
        };
        let is_candidate = |position: &u32| {
            !lost.contains(position)
                && cluster.free(*position).is_some()
                && cluster.allowed(class).is_none_or(|hosts| hosts.contains(*position))
        };
        let mut hosts = (0..cluster.hosts()).filter(is_candidate).peekable();
        hosts.peek().is_some()
            && hosts.all(|at| placed.vm.groups.iter().any(|group| excludes(*group, at)))
    }
}
