//! Datastore loss: a host still has its session, but has lost a datastore that holds disks of its
//! runs.
//!
//! ```text
//!  HostSeen ─► incident ── JudgeHost: lease there expired ── FenceHost ── ConfirmFence ─► …
//! ```
//!
//! The host's report opens the incident but moves nothing. VMs move only after the host's lease on
//! that datastore has expired. A witness reports an expiry only after it has itself read the
//! datastore for a full lease period. So nothing moves while all hosts have lost the datastore, or
//! when it returns to one host slightly later than to the others.
//!
//! Guarantees: a host has an incident for a datastore loss or for being unresponsive, never both.
//! The incident lasts while a run on the host lacks a disk.
//!
//! Does not: count towards the brake, because the host responds and other hosts confirm that the
//! datastore works.

use super::incidents::note;
use crate::fleet::volume::mounts::datastores_of_vm;
use crate::fleet::{ApplyContext, Fleet};
use berth_model::availability::{FENCES_LABEL, Finding, Incident, Milestone};
use berth_model::event::{FleetEventKind, Subject};
use berth_model::{ContainerVm, DatastoreId, HostId};

#[cfg(test)]
mod tests;

impl Fleet {
    /// Returns the incident of a connected host that has lost a datastore needed by its runs.
    pub fn datastore_loss_of(&self, host: HostId) -> Option<&Incident> {
        self.incident(*self.availability.derived.datastore_losses.get(&host)?)
    }

    pub fn datastore_losses(&self) -> impl Iterator<Item = &Incident> {
        self.availability
            .derived
            .datastore_losses
            .values()
            .filter_map(|number| self.incident(*number))
    }

    /// Returns the datastores that are configured on `host` but unreachable from it. A datastore
    /// that was removed from the configuration does not count, because the keeper ignores its lease
    /// there.
    pub fn lost_by(&self, host: HostId) -> Vec<DatastoreId> {
        let Some(facts) = self.host(host).map(|host| &host.facts) else { return Vec::new() };
        let named = |(name, _): (&str, _)| self.names.datastores.get(name).copied();
        let failing = facts.datastore_faults().filter_map(named);
        failing.filter(|id| !facts.datastores.contains_key(id)).collect()
    }

    /// Returns the datastores that hold disks of `vm` and that `host` can no longer reach.
    pub(super) fn lost_datastores_of(&self, host: HostId, vm: &ContainerVm) -> Vec<DatastoreId> {
        let (mut lost, needed) = (self.lost_by(host), datastores_of_vm(vm));
        lost.retain(|id| needed.contains(id));
        lost
    }

    /// Opens or updates a datastore loss incident after a connected host has reported its
    /// datastores.
    pub(in crate::fleet) fn record_datastore_loss(&mut self, at: ApplyContext, host: HostId) {
        if !self.host(host).is_some_and(|host| host.facts.labels.contains_key(FENCES_LABEL)) {
            return;
        }
        let lost_in_use: Vec<DatastoreId> = self.lost_datastores_in_use(host).collect();
        if !lost_in_use.is_empty()
            && self.datastore_loss_of(host).is_none()
            && self.begin_incident(at, host, Finding::DatastoreLost, Vec::new()).is_some()
        {
            self.emit_cell_event(
                at,
                Subject::Host(host),
                FleetEventKind::HostFound(Finding::DatastoreLost),
            );
        }
        let Some(incident) = self.datastore_loss_of(host) else { return };
        let is_new = |lost: &Milestone| incident.timeline.iter().all(|(_, what)| what != lost);
        let new_milestones: Vec<Milestone> =
            lost_in_use.into_iter().map(Milestone::DatastoreLost).filter(is_new).collect();
        let number = incident.number;
        for lost in new_milestones {
            self.change_incident(at, number, |incident| note(incident, at.time, lost));
        }
    }

    /// Ends the incidents whose datastore is reachable again or is not needed by any run. Called
    /// after each command.
    pub(super) fn clear_datastore_losses(&mut self, at: ApplyContext) {
        let hosts = self.availability.derived.datastore_losses.keys().copied();
        let clear: Vec<HostId> =
            hosts.filter(|host| self.lost_datastores_in_use(*host).next().is_none()).collect();
        clear.into_iter().for_each(|host| self.end_datastore_loss(at, host, Milestone::Cleared));
    }

    /// Ends a host's datastore loss incident. Runs that are already fenced must still stop.
    pub(super) fn end_datastore_loss(
        &mut self,
        at: ApplyContext,
        host: HostId,
        milestone: Milestone,
    ) {
        let Some(number) = self.datastore_loss_of(host).map(|incident| incident.number) else {
            return;
        };
        self.change_incident(at, number, |incident| {
            incident.ended = Some(at.time);
            note(incident, at.time, milestone);
        });
    }

    /// Returns the datastores that are unreachable from `host` and hold a disk of a VM that runs on
    /// that host.
    fn lost_datastores_in_use(&self, host: HostId) -> impl Iterator<Item = DatastoreId> {
        let is_in_use = move |id: &DatastoreId| {
            self.placed_on(host).any(|vm| datastores_of_vm(vm).contains(id))
        };
        self.lost_by(host).into_iter().filter(is_in_use)
    }
}
