//! Applies the planner's decisions, after checking them again against the current fleet.
//!
//! Guarantees: each item is applied atomically, and a refusal affects no other item. An applied
//! item passes all filters at its log index, and each start gets the next epoch. A reservation that
//! a container VM claims is released in the step that uses it: the disk space when the delta disk
//! is placed, and the rest when the run is placed.

use super::own_stop;
use crate::fleet::admit::AdmissionRequest;
use crate::fleet::rules::MatchedRules;
use crate::fleet::{ApplyContext, Fleet};
use berth_model::command::{Decision, PlaceItem, Planned};
use berth_model::event::{FleetEventKind, Subject};
use berth_model::{
    ContainerId, ContainerVm, DatastoreId, Epoch, Explanation, FeatureLevel, HostId, NumaNodes,
    PlacementRefusal, Rejection, Victim, VmState,
};
use berth_wire::planted::{self, Bug};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The host, epoch and NUMA nodes of a start.
struct RunPlacement {
    host: HostId,
    epoch: Epoch,
    numa: Option<NumaNodes>,
    /// Whether this start completes a cold migration. In that case the host already passed the
    /// placement filters before the container VM stopped.
    is_arrival: bool,
}

impl Fleet {
    /// Applies one placement decision, or returns the reason why the current fleet rejects it.
    pub(crate) fn place_at(
        &mut self,
        index: u64,
        item: PlaceItem,
    ) -> Result<ContainerId, Rejection> {
        let at = ApplyContext { index, time: self.time, endpoint: berth_model::EndpointId::SYSTEM };
        let planned = Planned { at: index, by: 0 };
        self.place(at, planned, item)
    }

    pub(in crate::fleet) fn place(
        &mut self,
        at: ApplyContext,
        planned: Planned,
        item: PlaceItem,
    ) -> Result<ContainerId, Rejection> {
        let PlaceItem { container, decision } = item;
        match decision {
            Decision::Datastore(datastore) => {
                self.on_reservation(container, |fleet| fleet.place_delta(at, container, datastore))
            }
            Decision::Host { host, epoch } => self.on_reservation(container, |fleet| {
                fleet.place_run(
                    at,
                    planned,
                    container,
                    RunPlacement { host, epoch, numa: None, is_arrival: false },
                )
            }),
            Decision::Bound { host, epoch, numa } => self.on_reservation(container, |fleet| {
                fleet.place_run(
                    at,
                    planned,
                    container,
                    RunPlacement { host, epoch, numa: Some(numa), is_arrival: false },
                )
            }),
            Decision::Displace { host, victims } => self.displace(at, container, host, &victims),
            Decision::Nowhere(_) if self.may_have_relocated(container, planned.at) => {
                Err(Rejection::NotWaiting(container))
            }
            Decision::Nowhere(explanation) => self.refuse(at, container, explanation),
        }
    }

    /// Places a waiting container VM on a host that was chosen for it earlier.
    pub(in crate::fleet) fn start_on(
        &mut self,
        at: ApplyContext,
        id: ContainerId,
        host: HostId,
        is_arrival: bool,
    ) -> Result<(), Rejection> {
        let vm = self.container(id).ok_or(Rejection::NoSuchContainer(id))?;
        let epoch = self.incarnation.epoch_after(vm.epoch);
        let is_arrival = is_arrival && self.feature_level >= FeatureLevel::VIOLATED_RULES;
        let (planned, run) =
            (Planned { at: at.index, by: 0 }, RunPlacement { host, epoch, numa: None, is_arrival });
        self.on_reservation(id, |fleet| fleet.place_run(at, planned, id, run)).map(drop)
    }

    /// Runs `step`. If the VM claims a reservation, runs `step` atomically, so that a rejection
    /// also restores the reservation that `step` released.
    fn on_reservation(
        &mut self,
        id: ContainerId,
        step: impl FnOnce(&mut Fleet) -> Result<ContainerId, Rejection>,
    ) -> Result<ContainerId, Rejection> {
        if self.container(id).is_none_or(|vm| self.claimed(vm).is_none()) {
            return step(self);
        }
        self.atomically(step)
    }

    fn place_delta(
        &mut self,
        at: ApplyContext,
        id: ContainerId,
        datastore: DatastoreId,
    ) -> Result<ContainerId, Rejection> {
        let vm = self.container(id).ok_or(Rejection::NoSuchContainer(id))?;
        if self.has_unused_delta(vm) {
            return self.move_delta(at, id, datastore).map(|()| id);
        }
        if !matches!(vm.state, VmState::Pending { .. }) {
            return Err(Rejection::NotWaiting(id));
        }
        if self.datastore(datastore).is_none() {
            return Err(Rejection::NoSuchDatastore(datastore));
        }
        if vm.spec.demand.datastore.is_some_and(|wanted| wanted != datastore) {
            let refusal = PlacementRefusal::DatastoreUnreachable { datastore };
            return Err(Rejection::DatastoreRefuses(refusal));
        }
        if let Some(held) = self.claimed(vm).map(|held| held.id) {
            self.change_reservation(at, held, |held| held.place.delta = None);
        }
        let vm = self.container(id).ok_or(Rejection::NoSuchContainer(id))?;
        let store = self.datastore(datastore).ok_or(Rejection::NoSuchDatastore(datastore))?;
        let matched = self.matched(vm.endpoint(), vm.labels());
        let request = AdmissionRequest::create(&vm.spec.demand, self.image_datastores(vm))
            .by(vm.endpoint(), &matched);
        self.admit_delta(store, &request).map_err(Rejection::DatastoreRefuses)?;
        self.change_container(at, id, |vm| {
            vm.datastore = Some(datastore);
            vm.state = VmState::Created;
        });
        if self.container(id).is_some_and(|vm| vm.spec.is_file_server()) {
            // Start the file server at once. If a job on its volume blocks the start, the leader's
            // controller starts the file server later.
            let _ = self.start_container(at, id);
        }
        Ok(id)
    }

    fn place_run(
        &mut self,
        at: ApplyContext,
        planned: Planned,
        id: ContainerId,
        run: RunPlacement,
    ) -> Result<ContainerId, Rejection> {
        let RunPlacement { host, epoch, numa, is_arrival } = run;
        let vm = self.container(id).ok_or(Rejection::NoSuchContainer(id))?;
        let (VmState::Waiting { ended, .. }, Some(datastore)) = (&vm.state, vm.datastore) else {
            return Err(Rejection::NotWaiting(id));
        };
        if self.offline_copy_of(id).is_some() {
            self.check_not_migrating(vm, "start")?;
        }
        // Keep the end time of the previous run. A failed start does not count as a run.
        let ended = ended.as_ref().filter(|ended| ended.started_at.is_some());
        let ended_before = ended.map(|ended| ended.finished_at).or(vm.ended_before);
        let ended_before = ended_before.filter(|_| self.feature_level >= FeatureLevel::SNAPSHOT_5);
        if epoch != self.incarnation.epoch_after(vm.epoch) {
            return Err(Rejection::StaleEpoch { held: vm.epoch, offered: epoch });
        }
        let matched = self.matched(vm.endpoint(), vm.labels());
        let matched = self.with_failover_scope(matched, self.lost_in(id));
        let (held, recovers) = (self.claimed(vm), self.is_admitted(vm));
        let takeover =
            held.filter(|held| held.place.host == host && self.is_takeover(held, &vm.spec.demand));
        let (matched, is_allocated) = match takeover {
            Some(held) => (self.rules_for_takeover(held, &matched), true),
            None if is_arrival => (MatchedRules::default(), true),
            None => (matched, false),
        };
        if let Some(held) = held.map(|held| held.id) {
            self.end_reservation(at, held, FleetEventKind::Removed);
        }
        let vm = self.container(id).ok_or(Rejection::NoSuchContainer(id))?;
        let target = self.host(host).ok_or(Rejection::NoSuchHost)?;
        let demand = &vm.spec.demand;
        let payer = if vm.extension.quota_claim().is_some() {
            berth_model::EndpointId::SYSTEM
        } else {
            vm.endpoint()
        };
        let request = AdmissionRequest {
            numa,
            recovers,
            anchor: self.anchor_of(vm),
            ..AdmissionRequest::start(demand, self.image_datastores(vm), datastore)
                .by(payer, &matched)
        };
        let request = if is_allocated { request.already_allocated() } else { request };
        let refuses = |refusal| Rejection::HostRefuses { host, refusal };
        if !planted::is(Bug::CapacityUnchecked) {
            self.admit(target, &request).map_err(refuses)?;
        }
        let charge = demand.charge(target.facts.vm_overhead);
        // If the planner named no NUMA nodes, choose them here. The choice is identical on all
        // replicas.
        let width = demand.numa.unwrap_or(0);
        let numa = match demand.numa {
            None => NumaNodes::NONE,
            Some(_) => numa.or_else(|| self.choose_numa(target, demand)).ok_or_else(|| {
                refuses(PlacementRefusal::NumaShort { needed: width, fitting: 0 })
            })?,
        };
        let spec = Arc::clone(&vm.spec);
        self.record_placement(planned, host)?;
        self.open_volumes(at, &spec);
        self.confirm_run(at, id);
        self.change_container(at, id, |vm| {
            vm.epoch = epoch;
            vm.last_host = Some(host);
            vm.numa = numa;
            vm.reservation = None;
            vm.ended_before = ended_before;
            vm.state = VmState::Starting { host, charge, stop: None };
        });
        Ok(id)
    }

    /// Preempts VMs and reservations on `host` for the waiting container VM `id`, which keeps
    /// waiting.
    fn displace(
        &mut self,
        at: ApplyContext,
        id: ContainerId,
        host: HostId,
        victims: &[Victim],
    ) -> Result<ContainerId, Rejection> {
        let vm = self.container(id).ok_or(Rejection::NoSuchContainer(id))?;
        if !matches!(vm.state, VmState::Waiting { .. }) {
            return Err(Rejection::NotWaiting(id));
        }
        if self.host(host).is_none() {
            return Err(Rejection::NoSuchHost);
        }
        let priority = vm.spec.demand.priority;
        let before = self.clone();
        for victim in victims {
            let displaced = match victim {
                Victim::ContainerVm(victim) => self.displace_vm(at, host, priority, *victim),
                Victim::Reservation(reservation) => {
                    self.displace_reservation(at, host, priority, *reservation)
                }
            };
            if let Err(rejection) = displaced {
                *self = before;
                return Err(rejection);
            }
        }
        Ok(id)
    }

    fn displace_vm(
        &mut self,
        at: ApplyContext,
        host: HostId,
        priority: i16,
        id: ContainerId,
    ) -> Result<(), Rejection> {
        let not_displaceable = || Rejection::NotDisplaceable(format!("container VM {id}"));
        let vm = self.container(id).ok_or_else(not_displaceable)?;
        let is_needed = self.feature_level >= FeatureLevel::SYSTEM_VMS && self.is_needed(vm);
        let is_spare = !is_needed && self.check_minimum(vm).is_ok();
        let may_preempt = self.preempts(host) && vm.spec.demand.priority < priority && is_spare;
        let order = own_stop(vm);
        let mut state = vm.state.clone();
        match &mut state {
            // A VM that is already stopping cannot be preempted, because it frees its capacity
            // anyway.
            VmState::Starting { host: on, stop, .. } | VmState::Running { host: on, stop, .. }
                if may_preempt && *on == host && stop.is_none() =>
            {
                *stop = Some(order);
            }
            VmState::Starting { .. }
            | VmState::Running { .. }
            | VmState::Pending { .. }
            | VmState::Created
            | VmState::Waiting { .. }
            | VmState::Exited { .. }
            | VmState::Removing { .. } => return Err(not_displaceable()),
        }
        self.change_container(at, id, |vm| {
            vm.state = state;
            vm.displaced = true;
        });
        Ok(())
    }

    fn refuse(
        &mut self,
        at: ApplyContext,
        id: ContainerId,
        explanation: Explanation,
    ) -> Result<ContainerId, Rejection> {
        if self.detach_file_disks(at, id) {
            return Ok(id);
        }
        let vm = self.container(id).ok_or(Rejection::NoSuchContainer(id))?;
        let owner = vm.endpoint();
        let mut state = vm.state.clone();
        match &mut state {
            VmState::Pending { refused } | VmState::Waiting { refused, .. } => {
                if refused.as_ref() != Some(&explanation) {
                    *refused = Some(explanation);
                    self.set_state(at, id, state);
                    self.emit(at, owner, Subject::ContainerVm(id), FleetEventKind::Refused);
                }
                Ok(id)
            }
            VmState::Created
            | VmState::Starting { .. }
            | VmState::Running { .. }
            | VmState::Exited { .. }
            | VmState::Removing { .. } => Err(Rejection::NotWaiting(id)),
        }
    }

    /// Returns the datastores that hold the base disk of the VM's image. Returns `None` only if the
    /// image's record is gone.
    pub(crate) fn image_datastores(&self, vm: &ContainerVm) -> Option<&BTreeSet<DatastoreId>> {
        self.image(vm.endpoint(), vm.spec.image).map(|image| &image.datastores)
    }
}
