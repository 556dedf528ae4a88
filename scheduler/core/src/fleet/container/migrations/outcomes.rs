//! Ends migrations, on a node's report, a state change of the container VM, or a restore.
//!
//! Guarantees: duplicate facts, late facts and facts from an uninvolved host are harmless. A
//! migration's reservation is released however the migration ends.

use crate::fleet::admit::invalid;
use crate::fleet::stored_text::stored_text;
use crate::fleet::{ApplyContext, Fleet};
use berth_model::change::{Answer, Change};

use berth_model::event::{FleetEventKind, Subject};
use berth_model::migration::{MigrationCost, MigrationNumber, Progress};
use berth_model::mobility::{Cause, Migration, MigrationMode, MigrationOutcome, MigrationReason};
use berth_model::{
    ChangedPart, ContainerId, ContainerVm, EndpointId, FeatureLevel, FoundVm, HostId, Reservation,
    ReservationId, VmState,
};
use std::sync::Arc;

impl Fleet {
    /// Cancels a migration. If a cold migration has already stopped the container VM, the stop is
    /// not undone: the VM starts again on a host chosen by ordinary placement.
    pub(in crate::fleet) fn cancel_migration(
        &mut self,
        at: ApplyContext,
        id: ContainerId,
    ) -> Answer {
        let vm = self.touchable(at, id)?;
        if self.migration_of(id).is_none() {
            return Err(invalid("container VM", &vm.name, "one that is being moved"));
        }
        let changed = self.mark_migration_cancelled(at, id, "it was cancelled");
        Ok(if changed { Change::ContainerChanged { container: id } } else { Change::Nothing })
    }

    /// Cancels the VM's migration because its run is being fenced.
    pub(in crate::fleet) fn cancel_migration_of(&mut self, at: ApplyContext, id: ContainerId) {
        self.mark_migration_cancelled(at, id, "its run is fenced");
    }

    /// Marks the VM's migration as failed because failover has declared the run ended, whether the
    /// run was on the source or on the target host.
    pub(in crate::fleet) fn abandon_migration_of(&mut self, at: ApplyContext, id: ContainerId) {
        if let Some((migration, _)) = self.take_open(at, id) {
            self.record_outcome(
                at,
                migration,
                MigrationOutcome::Failed { why: "its run was lost".to_owned() },
            );
        }
    }

    /// Cancels all migrations from and to a host that has become unresponsive.
    pub(in crate::fleet) fn cancel_migrations_at(&mut self, at: ApplyContext, host: HostId) {
        let open = self.migrations().filter(|one| one.from == host || one.to == host);
        let open: Vec<_> = open.map(|one| (one.container, one.from == host)).collect();
        for (id, leaves) in open {
            self.mark_migration_cancelled(
                at,
                id,
                if leaves { "its source is silent" } else { "its target is silent" },
            );
        }
    }

    /// Marks the VM's migration as cancelled. Returns false if there is none, or if it was already
    /// cancelled.
    pub(super) fn mark_migration_cancelled(
        &mut self,
        at: ApplyContext,
        id: ContainerId,
        why: &str,
    ) -> bool {
        let open = self.migration_of(id).filter(|one| one.cancelled.is_none());
        let Some(open) = open else { return false };
        let cancelled = Migration { cancelled: Some(why.to_owned()), ..open.clone() };
        let Migration { from, to, manner: mode, endpoint, .. } = cancelled;
        self.migrations.put_open(id, Some(Arc::new(cancelled)));
        match mode {
            MigrationMode::Live => {
                self.mark_host(from, at.index);
                self.mark_host(to, at.index);
                self.emit_change(
                    at,
                    endpoint,
                    Subject::ContainerVm(id),
                    ChangedPart::MigrationCancelled,
                );
            }
            MigrationMode::Cold if self.offline_copy_of(id).is_some() => {
                self.end_on_source_and_drop_copies(at, id, why);
            }
            MigrationMode::Cold => self.end_on_source(at, id, why),
        }
        true
    }

    pub(in crate::fleet) fn vm_moved(
        &mut self,
        at: ApplyContext,
        host: HostId,
        (id, number): (ContainerId, MigrationNumber),
        cost: MigrationCost,
    ) -> bool {
        if !self.may_report_outcome(host, id, number) {
            return false;
        }
        let Some((migration, Some(reservation))) = self.take_open(at, id) else { return false };
        self.switch_to_copies(at, (id, migration.from), &migration.copies);
        self.repin(at, id, migration.cluster);
        self.move_run_to(at, id, &reservation);
        self.record_outcome(at, migration, MigrationOutcome::Moved(cost));
        self.apply_shutdown_policy(at, id);
        true
    }

    pub(in crate::fleet) fn vm_stayed(
        &mut self,
        at: ApplyContext,
        host: HostId,
        (id, number): (ContainerId, MigrationNumber),
        why: &str,
    ) -> bool {
        let may_report_outcome = self.may_report_outcome(host, id, number);
        if may_report_outcome {
            self.end_on_source_and_drop_copies(at, id, why);
        }
        may_report_outcome
    }

    pub(in crate::fleet) fn vm_moving(
        &mut self,
        host: HostId,
        (id, number): (ContainerId, MigrationNumber),
        progress: Progress,
    ) -> bool {
        let open = self.migration_of(id).filter(|open| (open.number, open.from) == (number, host));
        let Some(open) = open.filter(|open| open.progress != Some(progress)) else { return false };
        let updated = Migration { progress: Some(progress), ..open.clone() };
        self.migrations.put_open(id, Some(Arc::new(updated)));
        true
    }

    fn may_report_outcome(&self, host: HostId, id: ContainerId, number: MigrationNumber) -> bool {
        self.migration_of(id).is_some_and(|open| {
            open.number == number
                && open.manner == MigrationMode::Live
                && [open.from, open.to].contains(&host)
        })
    }

    /// Records that the run is now on the migration's target host, without otherwise changing the
    /// VM's state. Pending orders, such as a stop, then apply on that host.
    pub(super) fn move_run_to(
        &mut self,
        at: ApplyContext,
        id: ContainerId,
        reservation: &Reservation,
    ) {
        let to = reservation.place.host;
        self.change_container(at, id, |vm| {
            match &mut vm.state {
                VmState::Starting { host, charge, .. } | VmState::Running { host, charge, .. } => {
                    (*host, *charge) = (to, reservation.charge);
                }
                VmState::Removing { host, charge, .. } => {
                    (*host, *charge) = (Some(to), Some(reservation.charge));
                }
                VmState::Pending { .. }
                | VmState::Created
                | VmState::Waiting { .. }
                | VmState::Exited { .. } => return,
            }
            vm.last_host = Some(to);
            vm.numa = reservation.place.numa;
        });
    }

    /// Updates a container VM's migration state. Called after every change of the VM, and after its
    /// removal.
    pub(in crate::fleet) fn follow_container(&mut self, at: ApplyContext, id: ContainerId) {
        self.prune_return_state(id);
        let Some(&Migration { from, to, epoch, manner: mode, .. }) = self.migration_of(id) else {
            return;
        };
        let vm = self.container(id).filter(|vm| vm.epoch == epoch);
        if vm.is_some() && self.offline_copy_of(id).is_some() {
            return;
        }
        let waits = vm.is_some_and(|vm| matches!(vm.state, VmState::Waiting { .. }));
        let on_source = vm.filter(|vm| vm.state.charged().is_some_and(|(host, _)| host == from));
        let can_continue = on_source.map(|vm| match mode {
            MigrationMode::Live => matches!(vm.state, VmState::Running { stop: None, .. }),
            MigrationMode::Cold => vm.comes_back,
        });
        match can_continue {
            Some(true) => self.mark_host(to, at.index),
            Some(false) => {
                self.mark_migration_cancelled(at, id, "its container VM is being stopped");
            }
            None if waits && mode == MigrationMode::Cold => {
                self.migrations.due.insert(id);
            }
            None if self.migration_of(id).is_some_and(|open| self.copies_offline(open)) => {
                self.end_on_source_and_drop_copies(at, id, "its container VM was removed");
            }
            None => self.end_on_source_and_drop_copies(at, id, "its run ended on the source"),
        }
    }

    /// Starts the VMs that were stopped for a cold migration or a host shutdown. Called after every
    /// command.
    pub(in crate::fleet) fn start_due(&mut self, at: ApplyContext) {
        let at = ApplyContext { endpoint: EndpointId::SYSTEM, ..at };
        while let Some(id) = self.migrations.due.get_min().copied() {
            self.arrive_cold(at, id);
            self.thaw(at, id);
            self.migrations.due.remove(&id);
        }
    }

    /// Completes a cold migration by starting the stopped VM on the target host. If that host
    /// refuses the VM, ordinary placement chooses another.
    fn arrive_cold(&mut self, at: ApplyContext, id: ContainerId) {
        if !self.container(id).is_some_and(|vm| matches!(vm.state, VmState::Waiting { .. })) {
            return;
        }
        let Some((migration, _)) = self.take_open(at, id) else { return };
        let total_ms = at.time.0.saturating_sub(migration.since.0);
        // Work on a copy of the fleet, so that the VM stays pinned to its old cluster if the target
        // refuses the VM.
        let mut arrived = self.clone();
        arrived.repin(at, id, migration.cluster);
        let outcome = match arrived.start_on(at, id, migration.to, true) {
            Ok(()) => {
                *self = arrived;
                MigrationOutcome::Moved(MigrationCost { total_ms, ..MigrationCost::default() })
            }
            Err(refused) => MigrationOutcome::Failed { why: stored_text(&refused) },
        };
        self.record_outcome(at, migration, outcome);
    }

    /// Ends a migration whose VM is known never to have resumed on the target, and discards the
    /// disk copies.
    pub(super) fn end_on_source_and_drop_copies(
        &mut self,
        at: ApplyContext,
        id: ContainerId,
        why: &str,
    ) {
        if let Some(open) = self.migrations.open.get(&id).cloned() {
            self.end_on_source(at, id, why);
            self.drop_copies(at, &open);
        }
    }

    fn end_on_source(&mut self, at: ApplyContext, id: ContainerId, why: &str) {
        let Some((migration, _)) = self.take_open(at, id) else { return };
        let outcome = match migration.cancelled.clone() {
            Some(why) => MigrationOutcome::Cancelled { why },
            None => MigrationOutcome::Failed {
                why: why.chars().take(MigrationReason::TEXT_MAX).collect(),
            },
        };
        self.record_outcome(at, migration, outcome);
    }

    /// Removes the open migration and releases its reservation. The caller must record the outcome.
    pub(super) fn take_open(
        &mut self,
        at: ApplyContext,
        id: ContainerId,
    ) -> Option<(Migration, Option<Reservation>)> {
        let migration = Arc::unwrap_or_clone(self.migrations.put_open(id, None)?);
        let reservation = ReservationId::of_migration(migration.number.count);
        let reservation = self.reservations.get(&reservation).cloned();
        if let Some(reservation) = &reservation {
            self.remove_reservation(reservation);
        }
        self.note_opportunity(at.index);
        self.mark_host(migration.from, at.index);
        self.mark_host(migration.to, at.index);
        Some((migration, reservation.map(|reservation| Reservation::clone(&reservation))))
    }

    pub(super) fn record_outcome(
        &mut self,
        at: ApplyContext,
        migration: Migration,
        outcome: MigrationOutcome,
    ) {
        let kind = match outcome {
            MigrationOutcome::Moved(_) => {
                self.note_home(&migration);
                FleetEventKind::Migrated
            }
            MigrationOutcome::Failed { .. } | MigrationOutcome::Cancelled { .. } => {
                FleetEventKind::MigrationFailed
            }
        };
        self.emit(at, migration.endpoint, Subject::ContainerVm(migration.container), kind);
        let ended = Some((at.time, outcome));
        self.migrations.push_ended(Arc::new(Migration { ended, ..migration }));
    }

    /// Closes the migrations that a restored backup records as in progress. They ended long ago,
    /// and the hosts' reports of their running VMs reveal each outcome.
    pub(in crate::fleet) fn forget_migrations(&mut self) {
        let at = ApplyContext { index: self.index, time: self.time, endpoint: EndpointId::SYSTEM };
        let open: Vec<ContainerId> = self.migrations.open.keys().copied().collect();
        open.into_iter().for_each(|id| self.end_on_source(at, id, "the cell was restored"));
    }

    /// Whether the run that `host` reports migrated there after the restored backup was taken, so
    /// that the fleet has no record of the migration.
    pub(in crate::fleet) fn has_moved(
        &self,
        vm: &ContainerVm,
        host: HostId,
        found: &FoundVm,
    ) -> bool {
        // Ignore a report from a host that the run is known to have migrated away from. The source
        // host may have sent it before the handover, and it may arrive after the target's report.
        let has_left = |one: &Migration| {
            (one.container, one.epoch, one.from) == (vm.id, vm.epoch, host)
                && one.number.incarnation == self.incarnation
                && matches!(one.outcome(), Some(MigrationOutcome::Moved(_)))
        };
        self.feature_level >= FeatureLevel::AVAILABILITY
            && found.epoch == vm.epoch
            && found.epoch < self.incarnation.first_epoch()
            && found.started_at.is_some()
            && vm.last_host.is_some_and(|last| last != host)
            && self.migration_of(vm.id).is_none()
            && !self.ended_migrations().any(has_left)
    }

    /// Records a migration to the host `to` that happened after the restored backup was taken.
    /// Called before the VM's record is updated to that host.
    pub(in crate::fleet) fn note_moved(&mut self, at: ApplyContext, id: ContainerId, to: HostId) {
        let Some(vm) = self.containers.get(&id).cloned() else { return };
        let Some(from) = vm.last_host else { return };
        let reason =
            MigrationReason::new(Cause::Found, "it moved after the backup that was restored");
        let migration = self.new_record(at, &vm, [from, to], MigrationMode::Live, reason);
        self.record_outcome(at, migration, MigrationOutcome::Moved(MigrationCost::default()));
    }
}
