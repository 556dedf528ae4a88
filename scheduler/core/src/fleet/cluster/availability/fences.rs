//! Fences and orphaned disks.
//!
//! Runs on a host that is unresponsive or has lost their datastore are ordered to end, and count as
//! ended once there is a proof. A delta disk that was replaced or copied is tracked as orphaned
//! until a host has deleted it, or set it aside as a replaced disk.

use super::eligibility::wants_to_run;
use super::incidents::note;
use super::put;
use super::recovery::RESTART_WAIT_MS;
use crate::fleet::admit::invalid;
use crate::fleet::container::restarts::PAUSE_MIN_MS;
use crate::fleet::indexes::assigned_host;
use crate::fleet::volume::mounts::datastores_of_vm;
use crate::fleet::{ApplyContext, Fleet};
use berth_model::availability::witness::{Fence, FencedRun};
use berth_model::availability::{
    AffectedVm, FenceNumber, Finding, HaPolicy, Incident, Milestone, Promise, Proof, RecoveryState,
};
use berth_model::change::{Answer, Change};
use berth_model::container::StopOrder;
use berth_model::event::{FleetEventKind, Subject};
use berth_model::{
    ContainerId, ContainerVm, DatastoreId, Epoch, Exit, FeatureLevel, HostId, Timestamp, VmState,
};

/// The exit code of a run whose VM ended without reporting one.
const UNKNOWN_EXIT_CODE: i32 = 255;
const SIGKILL: u8 = 9;

impl Fleet {
    /// Returns the runs that `FenceHost` would add to the incident's fence, each with its grace
    /// period in seconds.
    pub fn to_fence<'a>(
        &'a self,
        incident: &'a Incident,
    ) -> impl Iterator<Item = (&'a ContainerVm, u32)> {
        let cluster = incident.cluster;
        let is_allowed = incident.off == Some(Proof::Operator)
            || self.availability_policy(cluster).armed && !self.is_braked(cluster);
        let is_allowed = is_allowed && self.roll_call.is_none();
        let runs = is_allowed.then(|| self.placed_on(incident.host)).into_iter().flatten();
        runs.filter(|vm| !incident.casualties.contains_key(&vm.id))
            .filter_map(|vm| Some((vm, self.rescue(incident, vm).ok()?)))
    }

    /// Returns the fence that witness hosts must write to the datastores for this incident, or
    /// `None` if no fenced run can still be running.
    pub fn fence_of(&self, incident: &Incident) -> Option<Fence> {
        let fenced =
            incident.casualties.iter().filter(|(_, one)| one.fate == RecoveryState::Fenced);
        let runs = fenced.map(|(container, one)| FencedRun {
            container: *container,
            epoch: one.epoch,
            grace_seconds: one.grace_seconds,
        });
        let runs: Vec<FencedRun> = runs.collect();
        incident.fence.filter(|_| !runs.is_empty()).map(|number| Fence { number, runs })
    }

    /// Returns the incident's fenced runs that may count as stopped on the strength of `proof`,
    /// given each run's HA guarantee.
    pub fn proved_by<'a>(
        &'a self,
        incident: &'a Incident,
        proof: Proof,
    ) -> impl Iterator<Item = &'a ContainerVm> {
        let fenced =
            incident.casualties.iter().filter(|(_, one)| one.fate == RecoveryState::Fenced);
        let runs = fenced.filter_map(|(id, one)| {
            self.container(*id).filter(|vm| vm.epoch == one.epoch && vm.state.charged().is_some())
        });
        runs.filter(move |vm| match proof {
            Proof::Obeyed | Proof::Command | Proof::Operator => true,
            Proof::LeaseEnded(datastore) if datastores_of_vm(vm).contains(&datastore) => true,
            Proof::LeaseEnded(_) | Proof::Timer => {
                HaPolicy::of(&vm.spec).promise == Promise::AtLeastOne
            }
            // A `Reported` proof is a node's report that one particular run has ended, so it never
            // applies to all runs of a fence.
            Proof::Reported => false,
        })
    }

    /// Returns the stop order that a fenced run gets in its node's assignment. The node may receive
    /// the assignment before the host's keeper reads the fence from a datastore.
    pub fn fence_order(&self, vm: &ContainerVm) -> Option<StopOrder> {
        let (_, casualty) = self.casualty(vm.id).filter(|_| self.is_fenced(vm))?;
        let signal = if casualty.grace_seconds == 0 { SIGKILL } else { vm.spec.stop_signal };
        Some(StopOrder { signal, grace_seconds: Some(casualty.grace_seconds) })
    }

    /// Returns the orphaned delta disks that `host` must delete, with their datastores.
    pub fn leftovers_on(&self, host: HostId) -> impl Iterator<Item = (ContainerId, DatastoreId)> {
        let first = (host, ContainerId::from_bytes([0; 32]));
        let from = self.availability.stored.leftovers.range(first..);
        from.take_while(move |((of, _), _)| *of == host)
            .map(|((_, id), datastore)| (*id, *datastore))
    }

    pub(in crate::fleet) fn fence_host(&mut self, at: ApplyContext, number: u64) -> Answer {
        let incident = self.active_incident(number)?;
        let (host, off) = (incident.host, incident.off);
        let newly_fenced =
            self.to_fence(incident).map(|(vm, grace)| (vm.id, fenced(vm, grace, at.time)));
        let newly_fenced: Vec<(ContainerId, AffectedVm)> = newly_fenced.collect();
        if newly_fenced.is_empty() {
            return Ok(Change::Nothing);
        }
        for (id, _) in &newly_fenced {
            // If the VM is still recovering from an earlier incident, end that recovery. The
            // current incident tracks the VM from here on.
            self.set_fate(at, *id, RecoveryState::Ended);
            self.cancel_migration_of(at, *id);
        }
        self.availability.stored.fences_ordered += 1;
        let count = self.availability.stored.fences_ordered;
        let fence = FenceNumber { incarnation: self.incarnation, count };
        self.change_incident(at, number, |incident| {
            note(incident, at.time, Milestone::Fenced { runs: count_of(newly_fenced.len()) });
            incident.fence = Some(fence);
            incident.casualties.extend(newly_fenced);
        });
        self.mark_host(host, at.index);
        self.emit_cell_event(at, Subject::Host(host), FleetEventKind::HostFenced);
        if let Some(proof) = off {
            self.prove(at, number, proof);
        }
        Ok(Change::HostChanged { host })
    }

    pub(in crate::fleet) fn confirm_fence(
        &mut self,
        at: ApplyContext,
        number: u64,
        fence: FenceNumber,
        proof: Proof,
    ) -> Answer {
        let incident = self.active_incident(number)?;
        let host = incident.host;
        // Accept the proof only if it is for the incident's current fence. A newer fence may list
        // runs that the proof does not show to be stopped.
        let proved = incident.fence == Some(fence) && self.prove(at, number, proof);
        Ok(if proved { Change::HostChanged { host } } else { Change::Nothing })
    }

    pub(in crate::fleet) fn declare_dead(
        &mut self,
        at: ApplyContext,
        number: u64,
        proof: Proof,
    ) -> Answer {
        let incident = self.active_incident(number)?;
        if !matches!(proof, Proof::Command | Proof::Operator) {
            return Err(invalid(
                "proof that a host is off",
                proof.name(),
                "must be command or operator",
            ));
        }
        if incident.finding == Finding::DatastoreLost {
            return Err(invalid("incident", &number.to_string(), "its host must be unresponsive"));
        }
        let host = incident.host;
        if [Some(proof), Some(Proof::Operator)].contains(&incident.off) {
            return Ok(Change::Nothing);
        }
        self.change_incident(at, number, |incident| incident.off = Some(proof));
        self.set_diagnosis(at, number, Finding::Dead);
        self.prove(at, number, proof);
        self.fence_host(at, number)?;
        Ok(Change::HostChanged { host })
    }

    /// Marks as ended each fenced run of the incident whose HA guarantee `proof` satisfies. Returns
    /// whether there was such a run.
    fn prove(&mut self, at: ApplyContext, number: u64, proof: Proof) -> bool {
        let Some(incident) = self.incident(number) else { return false };
        let (host, name) = (incident.host, incident.host_name.clone());
        let is_datastore_loss = incident.finding == Finding::DatastoreLost;
        let cause = if is_datastore_loss { "lost a datastore" } else { "was lost" };
        let proved: Vec<ContainerId> = self.proved_by(incident, proof).map(|vm| vm.id).collect();
        if proved.is_empty() {
            return false;
        }
        let milestone = Milestone::Proved { proof, runs: count_of(proved.len()) };
        self.change_incident(at, number, |incident| note(incident, at.time, milestone));
        for id in proved {
            self.end_lost_run(at, host, id, proof, lost_exit(&name, cause, number));
        }
        self.evict_removals(at, host);
        true
    }

    /// Records that a fenced run has ended, and queues its container VM for a restart if it should
    /// still run.
    pub(in crate::fleet) fn end_lost_run(
        &mut self,
        at: ApplyContext,
        host: HostId,
        id: ContainerId,
        proof: Proof,
        exit: Exit,
    ) {
        self.abandon_migration_of(at, id);
        let Some(vm) = self.containers.get(&id).cloned() else { return };
        let is_doubtful = wants_to_run(&vm) && !self.may_resume(&vm);
        let restarts = wants_to_run(&vm) && !is_doubtful;
        // When a fence powers a VM off, the node reports the exit code of SIGKILL. Such an exit
        // gets a note that the guest did not flush its writes.
        let is_killed = exit.code == 128 + i32::from(SIGKILL) && exit.error.is_empty();
        let exit = match is_killed && self.feature_level >= FeatureLevel::FLUSH_EVENTS {
            true => exit.not_flushed("the VM was fenced"),
            false => exit,
        };
        self.emit(at, vm.endpoint(), Subject::ContainerVm(id), FleetEventKind::Lost);
        let started_at = if let VmState::Running { started_at, .. } = vm.state {
            Some(started_at)
        } else {
            None
        };
        if matches!(vm.state, VmState::Removing { .. }) {
            let exit = Some(exit);
            self.leave_host(at, id, VmState::Removing { host: Some(host), charge: None, exit });
        } else if self.removes_at_exit(&vm) && !restarts {
            self.remove_exited(at, id, host, exit);
        } else {
            self.leave_host(at, id, VmState::Exited { exit, started_at, finished_at: at.time });
        }
        // A host that reports the exit itself is connected again. It can reuse the delta disk
        // unless it has lost one of the VM's datastores.
        let is_back = proof == Proof::Reported && self.lost_datastores_of(host, &vm).is_empty();
        let fresh_delta = restarts && !is_back && self.replace_delta(at, host, &vm);
        if restarts {
            let due = Timestamp(at.time.0.saturating_add(RESTART_WAIT_MS));
            // The pause marks the next start as berth's own; see `ContainerVm::is_returning`.
            let marks = self.has_safeguards() && vm.restarts.pause_ms == 0;
            self.change_container(at, id, |vm| {
                vm.restarts.due = Some(due);
                if marks {
                    vm.restarts.pause_ms = PAUSE_MIN_MS;
                }
            });
        } else if is_doubtful {
            self.hold_stopped(at, id);
        }
        self.change_affected_vm(at, id, |casualty| {
            casualty.fate = if restarts { RecoveryState::Queued } else { RecoveryState::Ended };
            casualty.since = at.time;
            casualty.proof = Some((proof, at.time));
            casualty.fresh_delta = fresh_delta;
        });
    }

    /// Assigns the VM a new, empty delta disk if no host that could restart the VM reaches the old
    /// disk. Returns whether the disk was replaced.
    fn replace_delta(&mut self, at: ApplyContext, host: HostId, vm: &ContainerVm) -> bool {
        let next = self.next_datastore(vm, &HaPolicy::of(&vm.spec), host).ok();
        let (Some(lost), Some(next)) = (vm.datastore, next) else { return false };
        if lost == next {
            return false;
        }
        let tracks_use = self.feature_level >= FeatureLevel::UNUSED_DELTAS;
        self.change_container(at, vm.id, |vm| {
            vm.datastore = Some(next);
            // Clear `visited`: the files that an inspection of the stopped container created are on
            // the old datastore, not on the new one.
            vm.visited &= !tracks_use;
        });
        self.put_leftover(at, host, vm.id, Some(lost));
        self.set_leftover_kept(at, host, vm.id, true);
        self.change_delta_history(at, vm.id, |it| {
            (it.is_blank, it.found, it.is_chosen) = (true, None, false);
        });
        self.replace_lost_copies(at, vm.id);
        self.emit(at, vm.endpoint(), Subject::ContainerVm(vm.id), FleetEventKind::DeltaReplaced);
        true
    }

    pub(crate) fn leftovers(&self) -> impl Iterator<Item = (HostId, ContainerId, DatastoreId)> {
        self.availability.stored.leftovers.iter().map(|((host, id), on)| (*host, *id, *on))
    }

    pub(in crate::fleet) fn has_leftover(&self, host: HostId, id: ContainerId) -> bool {
        self.availability.stored.leftovers.contains_key(&(host, id))
    }

    /// Returns whether any host must still delete an orphaned delta disk of the VM on `store`. A
    /// host that cannot reach the datastore counts too, because it deletes the VM's disk there once
    /// it can.
    pub(in crate::fleet) fn has_leftover_on(&self, store: DatastoreId, id: ContainerId) -> bool {
        self.leftovers_of(id).any(|on| on == store)
    }

    /// The datastores on which an earlier delta disk of the container VM awaits deletion.
    pub(crate) fn leftovers_of(&self, id: ContainerId) -> impl Iterator<Item = DatastoreId> {
        let all = self.availability.stored.leftovers.iter();
        all.filter(move |((_, of), _)| *of == id).map(|(_, datastore)| *datastore)
    }

    /// Returns whether the set of orphaned delta disks that await deletion may differ between this
    /// fleet and `older`.
    pub(crate) fn has_other_leftovers(&self, older: &Fleet) -> bool {
        !self.availability.stored.leftovers.ptr_eq(&older.availability.stored.leftovers)
    }

    /// Processes a host's report that it has discarded a VM's files. Returns whether they were an
    /// orphaned delta disk.
    pub(in crate::fleet) fn leftover_discarded(
        &mut self,
        at: ApplyContext,
        host: HostId,
        id: ContainerId,
    ) -> bool {
        let was_ordered =
            self.container(id).is_none_or(|vm| assigned_host(&vm.state) != Some(host));
        let was_leftover = was_ordered && self.has_leftover(host, id);
        if was_leftover {
            self.put_leftover(at, host, id, None);
            // Possibly no other host can discard the container VM's current disk.
            if self.feature_level >= FeatureLevel::HOST_GROUPS
                && self.indexes.unassigned_removals.contains(&id)
            {
                self.assign_removals(at);
            }
        }
        was_leftover
    }

    /// Drops the orphaned disk records of a host that was removed.
    pub(in crate::fleet) fn forget_leftovers(&mut self, at: ApplyContext, host: HostId) {
        let left: Vec<ContainerId> = self.leftovers_on(host).map(|(id, _)| id).collect();
        left.into_iter().for_each(|id| self.put_leftover(at, host, id, None));
    }

    pub(in crate::fleet) fn put_leftover(
        &mut self,
        at: ApplyContext,
        host: HostId,
        id: ContainerId,
        on: Option<DatastoreId>,
    ) {
        if self.availability.stored.leftovers.get(&(host, id)) != on.as_ref() {
            self.set_leftover_kept(at, host, id, false);
        }
        let availability = &mut self.availability;
        put(&mut availability.stored.leftovers, &mut availability.derived.hash, (host, id), on);
        self.mark_host(host, at.index);
    }

    /// Processes the exit of a run that a failover has replaced. If the old run outlived the proof
    /// that it had stopped, records in its incident that the two runs may have overlapped, and
    /// returns true.
    pub(in crate::fleet) fn note_overlap(
        &mut self,
        at: ApplyContext,
        host: HostId,
        (id, epoch): (ContainerId, Epoch),
        exit: &Exit,
        finished_at: Timestamp,
    ) -> bool {
        // Also accept the exit report from the target host of a migration: a run that was declared
        // lost while migrating may have continued there.
        let was_migration_target = || {
            self.ended_migrations()
                .any(|one| (one.container, one.epoch, one.to) == (id, epoch, host))
        };
        let overlaps = |incident: &&Incident| {
            let casualty = incident
                .casualties
                .get(&id)
                .filter(|_| incident.host == host || was_migration_target());
            casualty.is_some_and(|one| {
                let outlived_proof = one.proof.is_some_and(|(_, when)| when < finished_at);
                one.epoch == epoch && outlived_proof && one.overlapped_until.is_none()
            })
        };
        // Two runs of an exactly-one VM never overlap: a surviving old run was either paused by its
        // keeper or still held the disk locks, which blocked the new run.
        if self
            .container(id)
            .is_some_and(|vm| HaPolicy::of(&vm.spec).promise == Promise::ExactlyOne)
        {
            return false;
        }
        // Record no overlap for an unknown exit code. In that case the node found the VM already
        // dead when it restarted, so `finished_at` is not the real exit time.
        let found =
            self.incidents().rev().find(overlaps).filter(|_| exit.code != UNKNOWN_EXIT_CODE);
        let Some(number) = found.map(|incident| incident.number) else { return false };
        self.change_incident(at, number, |incident| {
            if let Some(casualty) = incident.casualties.get_mut(&id) {
                casualty.overlapped_until = Some(finished_at);
            }
        });
        true
    }
}

/// Creates the entry for a newly fenced run in its incident's list of affected VMs.
pub(super) fn fenced(vm: &ContainerVm, grace_seconds: u32, time: Timestamp) -> AffectedVm {
    AffectedVm {
        name: vm.name.clone(),
        epoch: vm.epoch,
        grace_seconds,
        fate: RecoveryState::Fenced,
        since: time,
        proof: None,
        fresh_delta: false,
        overlapped_until: None,
        decided: time,
        is_locked_out: false,
    }
}

pub(super) fn lost_exit(host: &str, cause: &str, incident: u64) -> Exit {
    let error = format!("its host {host} {cause}; see `berth incident show {incident}`");
    Exit { code: UNKNOWN_EXIT_CODE, oom_killed: false, error }
}

fn count_of(runs: usize) -> u32 {
    u32::try_from(runs).unwrap_or(u32::MAX)
}
