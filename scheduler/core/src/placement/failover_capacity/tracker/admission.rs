//! The checks of a cluster's failover capacity, and their refusals.

use super::{AdmissionModel, ClusterTracker, MemberKey, MemberSpec, TrackedMember};
use crate::fleet::Fleet;
use berth_model::{Bytes, Host, MilliCpus, PlacementRefusal, Victim};
use berth_scheduler_solvers::failover::{Failover, Handle, Shortfall, Slot, Vm};
use std::collections::BTreeSet;

/// The key of a member that is added only for a check.
const TRIAL: MemberKey = MemberKey::Ticket(u32::MAX);

impl ClusterTracker {
    pub fn admit(
        &mut self,
        fleet: &Fleet,
        host: &Host,
        newcomer: &MemberSpec<'_>,
    ) -> Result<(), PlacementRefusal> {
        let Some(slot) = self.slots.get(&host.id).copied() else { return Ok(()) };
        let outcome = self.check_without_plans(slot, newcomer).and_then(|()| {
            if newcomer.is_bound(fleet) {
                return self.try_bound(fleet, host, newcomer);
            }
            let (handle, vm) = self.trial_vm(fleet, slot, newcomer);
            self.model.planner().map_or(Ok(()), |it| it.would_not_worsen(handle, &vm, slot))
        });
        outcome.map_err(|shortfall| self.refusal(fleet, &shortfall))
    }

    /// Like [`Self::admit`], but finds no reason, which makes a refusal cheaper.
    pub fn admits(&mut self, fleet: &Fleet, host: &Host, newcomer: &MemberSpec<'_>) -> bool {
        let Some(slot) = self.slots.get(&host.id).copied() else { return true };
        if self.check_without_plans(slot, newcomer).is_err() {
            return false;
        }
        if newcomer.is_bound(fleet) {
            return self.try_bound(fleet, host, newcomer).is_ok();
        }
        let (handle, vm) = self.trial_vm(fleet, slot, newcomer);
        self.model.planner().is_none_or(|it| it.admits(handle, &vm, slot))
    }

    /// Like [`Self::admits`], but leaves the restart plans to [`Self::check_deferred`].
    pub fn admits_deferred(&mut self, host: &Host, newcomer: &MemberSpec<'_>) -> bool {
        if let Some(planner) = self.model.planner().filter(|_| self.before_deferral.is_none()) {
            self.before_deferral = Some(planner.stranded());
            planner.forget_plans();
        }
        let slot = self.slots.get(&host.id);
        slot.is_none_or(|slot| self.check_without_plans(*slot, newcomer).is_ok())
    }

    /// Whether the members added since the first [`Self::admits_deferred`] strand no further member.
    pub fn check_deferred(&mut self) -> bool {
        self.model.planner().zip(self.before_deferral.as_ref()).is_none_or(|(planner, before)| {
            let outcome = planner.is_no_worse(before);
            planner.forget_plans();
            outcome.is_ok()
        })
    }

    pub fn end_deferral(&mut self) {
        self.before_deferral = None;
    }

    fn check_without_plans(&self, slot: Slot, newcomer: &MemberSpec<'_>) -> Result<(), Shortfall> {
        match &self.model {
            AdmissionModel::Slots(policy) => policy.would_hold(newcomer.room()),
            AdmissionModel::Dedicated(dedicated) => dedicated.admits(slot),
            AdmissionModel::Failures(_) => Ok(()),
        }
    }

    /// A bound member needs no restart target, but leaves less room for other restarts.
    fn try_bound(
        &mut self,
        fleet: &Fleet,
        host: &Host,
        newcomer: &MemberSpec<'_>,
    ) -> Result<(), Shortfall> {
        let Some(before) = self.model.planner().map(Failover::stranded) else { return Ok(()) };
        self.take(fleet, host, TRIAL, newcomer);
        let outcome = self.model.planner().map_or(Ok(()), |it| it.is_no_worse(&before));
        self.leave(TRIAL);
        self.set_host(fleet, host);
        outcome
    }

    /// Returns the planner's VM for `newcomer`, with the members that must be on the same host.
    fn trial_vm(&mut self, fleet: &Fleet, slot: Slot, newcomer: &MemberSpec<'_>) -> (Handle, Vm) {
        let (vm, together) = self.vm(fleet, newcomer);
        match self.bundles.find(slot, together.as_ref()) {
            Some(handle) => (handle, self.bundle_with(handle, Some(&vm)).unwrap_or(vm)),
            None => (self.free.last().copied().unwrap_or(self.next), vm),
        }
    }

    /// Checks that there is capacity for every loss that the policy covers.
    pub fn check(&mut self, fleet: &Fleet) -> Result<(), PlacementRefusal> {
        self.check_with(fleet, Failover::has_capacity)
    }

    pub fn check_with(
        &mut self,
        fleet: &Fleet,
        check: fn(&mut Failover) -> Result<(), Shortfall>,
    ) -> Result<(), PlacementRefusal> {
        let outcome = match &mut self.model {
            AdmissionModel::Failures(failover) => check(failover),
            AdmissionModel::Dedicated(dedicated) => check(dedicated.failover()),
            AdmissionModel::Slots(policy) => policy.holds(),
        };
        outcome.map_err(|shortfall| self.refusal(fleet, &shortfall))
    }

    /// Returns the members that some restart plan has no host for, or `None` if there are no plans.
    pub fn stranded(&mut self) -> Option<BTreeSet<MemberKey>> {
        let handles = self.model.planner()?.stranded().vms();
        let is_stranded = |member: &TrackedMember| matches!(member, TrackedMember::Movable(it, _) if handles.contains(&it.handle));
        Some(self.members.iter().filter(|(_, it)| is_stranded(it)).map(|(key, _)| *key).collect())
    }

    /// Describes a container VM, reservation or pending decision for an error message.
    fn describe_member(&self, fleet: &Fleet, handle: Handle) -> String {
        let found = self.members.iter().find_map(|(key, member)| match member {
            TrackedMember::Movable(movable, _) if movable.handle == handle => Some(*key),
            TrackedMember::Movable(..) | TrackedMember::Bound(..) => None,
        });
        match found {
            Some(MemberKey::Placed(Victim::ContainerVm(id))) => {
                let name = fleet.container(id).map(|vm| vm.name.clone());
                format!("container VM {}", name.unwrap_or_else(|| id.short()))
            }
            Some(MemberKey::Placed(Victim::Reservation(id))) => format!("reservation {id}"),
            Some(MemberKey::Ticket(_)) => "a placement in progress".to_owned(),
            None => "the requested placement".to_owned(),
        }
    }

    /// Converts a lack of failover capacity to a refusal. The refusal names the hosts assumed lost
    /// and the VM or reservation that could not restart.
    fn refusal(&self, fleet: &Fleet, shortfall: &Shortfall) -> PlacementRefusal {
        let id = |slot: &Slot| self.hosts.get(*slot as usize).copied();
        let name = |slot: &Slot| {
            let host = id(slot).and_then(|id| fleet.host(id));
            host.map_or(String::new(), |host| host.facts.name.clone())
        };
        match shortfall {
            Shortfall::Loss { lost, vms, missing, vm, .. } => {
                let names = match (&self.failure_domain, &lost[..]) {
                    (Some(level), [first, _, ..]) => {
                        vec![format!("the {level} of {}", name(first))]
                    }
                    _ => lost.iter().map(name).collect(),
                };
                let (cpu, memory) = (MilliCpus(missing.cpu), Bytes(missing.memory));
                let kept = format!(
                    "capacity is reserved for the loss of {}: {vms} of the VMs there could not be \
                     restarted, for lack of capacity or because of a rule ({cpu}, {memory} of \
                     memory); the first is {}",
                    names.join(" and "),
                    self.describe_member(fleet, *vm)
                );
                PlacementRefusal::FailoverShort { lost: lost.iter().filter_map(id).collect(), kept }
            }
            Shortfall::Slots { hosts, kept, total, used, .. } => PlacementRefusal::FailoverShort {
                lost: Vec::new(),
                kept: format!(
                    "{kept} of {total} slots are reserved for the loss of the {hosts} largest \
                     hosts: {used} would be in use"
                ),
            },
            Shortfall::Percentage { kept_percent, .. } => PlacementRefusal::FailoverShort {
                lost: Vec::new(),
                kept: format!("{kept_percent} percent of the cluster is reserved for failover"),
            },
            Shortfall::Dedicated { .. } => PlacementRefusal::FailoverHost,
        }
    }
}
