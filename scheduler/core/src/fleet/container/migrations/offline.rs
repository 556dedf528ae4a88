//! Cold migrations that copy disks, and moves of the disks of stopped container VMs.
//!
//! ```text
//!  running ─ stop ─┐                              ┌─ Copied ─► switch to the copies ─► start, if it ran
//!                  ├─► the leader copies the disks ┤
//!  stopped ────────┘                              └─ failed or cancelled ─► the copies are deleted
//! ```
//!
//! Guarantees: all disks switch in one command, or none does. The container VM is neither placed nor
//! inspected during the copy. Any other use of a copied volume cancels the migration first.
//!
//! Does not: copy anything; the leader's controller does.

use super::super::removal::is_connected;
use super::candidates::MigrationCandidate;
use crate::fleet::{ApplyContext, Fleet};
use berth_model::change::{Answer, Change};
use berth_model::disk_copy::{COPIES_DISKS_LABEL, DiskCopyReport};
use berth_model::migration::{MigrationCost, MigrationNumber};
use berth_model::mobility::{Migration, MigrationBlocker, MigrationMode, MigrationOutcome, Move};
use berth_model::{
    Bytes, ContainerId, ContainerVm, DatastoreId, Epoch, FeatureLevel, Host, JobReport, JobState,
    Resources, Timestamp, Usage, VmState, Volume, VolumeId, VolumeWork,
};
use std::sync::Arc;

impl Fleet {
    /// Returns the container VM's migration, if the VM has stopped and its disks are being copied.
    pub fn offline_copy_of(&self, id: ContainerId) -> Option<&Migration> {
        self.migration_of(id).filter(|open| self.is_copying_offline(open))
    }

    /// Whether the planner must wait with the container VM: its disks are being copied, or a host is deleting
    /// the delta disk that the copy has left. That host could not do so while it runs the VM.
    pub fn awaits_disks(&self, id: ContainerId) -> bool {
        // The current delta disk is never discarded, even if a restored cell records it as left over.
        let current = self.container(id).and_then(|vm| vm.datastore);
        let is_clearing = |last: &Migration| {
            [last.from, last.to].into_iter().filter_map(|host| self.host(host)).any(|host| {
                is_connected(&host.state)
                    && self.leftovers_on(host.id).any(|(own, on)| {
                        own == id && Some(on) != current && host.facts.datastores.contains_key(&on)
                    })
            })
        };
        self.offline_copy_of(id).is_some()
            || !self.is_recovering(id)
                && self.leftovers_of(id).next().is_some()
                && self
                    .last_delta_copy(id)
                    .is_some_and(|last| last.manner == MigrationMode::Cold && is_clearing(last))
    }

    /// Returns the container VM's latest ended migration that was to copy its delta disk.
    pub(crate) fn last_delta_copy(&self, id: ContainerId) -> Option<&Migration> {
        self.ended_migrations().rfind(|it| it.container == id && it.copies.delta.is_some())
    }

    /// Returns the migrations whose disks the leader must copy now.
    pub fn offline_copies(&self) -> impl Iterator<Item = &Migration> {
        self.migrations().filter(|open| self.is_copying_offline(open))
    }

    /// Returns the target of the volume's move, if no host reaches both datastores. The leader then
    /// relays the disk.
    pub fn relayed_move_of(&self, volume: &Volume) -> Option<DatastoreId> {
        let Some(VolumeWork::Move { to }) = volume.work() else { return None };
        let (from, target) = (self.datastore(volume.datastore()?)?, self.datastore(*to)?);
        let are_reached = !from.hosts.is_empty() && !target.hosts.is_empty();
        (self.feature_level >= FeatureLevel::HOST_GROUPS
            && are_reached
            && from.hosts.is_disjoint(&target.hosts))
        .then_some(*to)
    }

    /// Whether a cold migration is to copy the volume.
    pub fn is_copied_offline(&self, id: VolumeId) -> bool {
        self.cold_copies_of(id).next().is_some()
    }

    /// Returns the connected hosts that can send or receive a disk of the datastore.
    pub fn copying_hosts(&self, datastore: DatastoreId) -> impl Iterator<Item = &Host> {
        self.hosts_at(datastore).filter(|host| is_connected(&host.state) && copies_disks(host))
    }

    /// Whether the container VM has a delta disk and no run, so that its disks can be copied offline.
    pub fn is_at_rest(&self, vm: &ContainerVm) -> bool {
        self.feature_level >= FeatureLevel::HOST_GROUPS
            && matches!(
                vm.state,
                VmState::Created | VmState::Exited { .. } | VmState::Waiting { .. }
            )
    }

    /// Builds the candidate for a container VM that [is at rest](Self::is_at_rest). The source is its
    /// last host if that can send the delta disk, and otherwise the first host that can.
    pub(super) fn stopped_candidate(
        &self,
        vm: &ContainerVm,
    ) -> Result<MigrationCandidate, MigrationBlocker> {
        if self.migration_of(vm.id).is_some() {
            return Err(MigrationBlocker::Moving);
        }
        if self.is_recovering(vm.id) {
            return Err(MigrationBlocker::Recovering);
        }
        let delta = vm.datastore.ok_or(MigrationBlocker::NotRunning)?;
        let last = self.copying_hosts(delta).find(|host| Some(host.id) == vm.last_host);
        let source = last.or_else(|| self.copying_hosts(delta).next()).ok_or_else(|| {
            let why =
                "no connected host of this release reaches its delta disk; connect or upgrade one";
            MigrationBlocker::DiskCannotMove { why: why.to_owned() }
        })?;
        Ok(MigrationCandidate::at_rest(
            Arc::new(vm.clone()),
            (source.id, vm.spec.demand.cluster.unwrap_or(source.cluster)),
            self.matched(vm.endpoint(), vm.labels()),
            delta,
        ))
    }

    /// Builds the candidate for a cold move to the VM's own host, which moves only its disks. The VM then starts
    /// by ordinary placement, so it reserves no capacity.
    pub(super) fn candidate_in_place(
        &self,
        vm: &ContainerVm,
        one: Move,
    ) -> Option<MigrationCandidate> {
        let (host, _) = vm.state.charged().filter(|(host, _)| *host == one.to)?;
        let is_possible = self.feature_level >= FeatureLevel::HOST_GROUPS
            && one.manner == MigrationMode::Cold
            && matches!(self.may_leave(vm), Ok(()) | Err(MigrationBlocker::Pinned));
        let (source, delta) = (self.host(host).filter(|_| is_possible)?, vm.datastore?);
        let matched = self.matched(vm.endpoint(), vm.labels());
        Some(MigrationCandidate::at_rest(
            Arc::new(vm.clone()),
            (host, source.cluster),
            matched,
            delta,
        ))
    }

    pub(in crate::fleet) fn report_disk_copy(
        &mut self,
        at: ApplyContext,
        report: DiskCopyReport,
    ) -> Answer {
        let source = |fleet: &Fleet, id, number: MigrationNumber| {
            fleet.offline_copy_of(id).filter(|open| open.number == number).map(|open| open.from)
        };
        let container = match report {
            DiskCopyReport::VolumeCopied { id, since, epoch } => {
                return self.volume_copied(at, id, (since, epoch));
            }
            DiskCopyReport::Progress { container, number, progress } => {
                source(self, container, number)
                    .filter(|from| self.vm_moving(*from, (container, number), progress))
                    .map(|_| container)
            }
            DiskCopyReport::Copied { container, number, sent } => source(self, container, number)
                .map(|_| self.arrive_with_copies(at, container, sent)),
            DiskCopyReport::Failed { container, number, why } => source(self, container, number)
                .map(|_| {
                    self.end_on_source_and_drop_copies(at, container, &why);

                    container
                }),
        };
        Ok(container.map_or(Change::Nothing, |container| Change::ContainerChanged { container }))
    }

    /// Cancels the migrations that copy the volume, because another VM is about to open it.
    pub(in crate::fleet) fn cancel_copies_of(&mut self, at: ApplyContext, id: VolumeId) {
        let containers: Vec<_> = self.cold_copies_of(id).map(|open| open.container).collect();
        for container in containers {
            self.mark_migration_cancelled(
                at,
                container,
                "one of its volumes is needed where it is",
            );
        }
    }

    /// Cancels the move of a stopped container VM's disks, so that its start need not wait.
    pub(in crate::fleet) fn cancel_copy_for_start(&mut self, at: ApplyContext, id: ContainerId) {
        if self.offline_copy_of(id).is_some() {
            self.mark_migration_cancelled(at, id, "its container VM was started");
        }
    }

    /// Whether the migration has a phase in which its disks are copied offline.
    pub(super) fn copies_offline(&self, migration: &Migration) -> bool {
        migration.manner == MigrationMode::Cold
            && (!migration.copies.is_empty() || self.moves_only_disks(migration))
    }

    fn is_copying_offline(&self, migration: &Migration) -> bool {
        self.copies_offline(migration)
            && self.container(migration.container).is_some_and(|vm| self.is_at_rest(vm))
    }

    /// Whether the migration holds no capacity for a run.
    fn moves_only_disks(&self, migration: &Migration) -> bool {
        self.feature_level >= FeatureLevel::HOST_GROUPS
            && self.room_of(migration).is_some_and(|room| room.charge == Resources::default())
    }

    fn cold_copies_of(&self, id: VolumeId) -> impl Iterator<Item = &Migration> {
        self.migrations().filter(move |open| {
            open.manner == MigrationMode::Cold && open.copies.of_volume(id).is_some()
        })
    }

    /// Switches to the copies. A VM that the migration stopped starts on the target host, or by ordinary
    /// placement if that host refuses it.
    fn arrive_with_copies(
        &mut self,
        at: ApplyContext,
        id: ContainerId,
        sent: Bytes,
    ) -> ContainerId {
        let has_capacity = self.migration_of(id).is_some_and(|open| !self.moves_only_disks(open));
        let Some((migration, room)) = self.take_open(at, id) else { return id };
        self.switch_to_copies(at, (id, migration.from), &migration.copies);
        self.repin(at, id, migration.cluster);
        self.change_container(at, id, |vm| {
            if let VmState::Waiting { refused, .. } = &mut vm.state {
                *refused = None;
            }
        });
        // Below feature level 15, other VMs may have used the quota of the stopped VM.
        let has_claim = self.container(id).is_some_and(|vm| vm.extension.quota_claim().is_some());
        let Resources { cpu, memory } = room.map(|room| room.charge).unwrap_or_default();
        if has_capacity
            && (has_claim
                || self
                    .quota_short(migration.endpoint, Usage { cpu, memory, ..Usage::default() })
                    .is_none())
        {
            let _ = self.atomically(|fleet| fleet.start_on(at, id, migration.to, true));
        }
        let total_ms = at.time.0.saturating_sub(migration.since.0);
        let cost = MigrationCost { total_ms, sent, ..MigrationCost::default() };
        self.record_outcome(at, migration, MigrationOutcome::Moved(cost));
        id
    }

    /// Ends a relayed volume move. It fails if a VM may have opened the disk since the copy began.
    fn volume_copied(
        &mut self,
        at: ApplyContext,
        id: VolumeId,
        (since, epoch): (Timestamp, Epoch),
    ) -> Answer {
        let volume = self.touchable_volume(at, id)?;
        let Some(job) =
            volume.job.as_ref().filter(|job| matches!(job.work, VolumeWork::Move { .. }))
        else {
            return Ok(Change::Nothing);
        };
        let failed = |why: &str| JobState::Failed { why: why.to_owned() };
        let state = if job.state == JobState::Cancelled {
            failed("the job was cancelled")
        } else if volume.epoch != epoch || self.volume_holders(id).next().is_some() {
            failed("a container opened the volume during the move; move it again")
        } else {
            JobState::Done { note: String::new() }
        };
        self.report_volume_job(at, id, since, JobReport { state, snapshots: None })
    }
}

pub(super) fn copies_disks(host: &Host) -> bool {
    host.facts.labels.contains_key(COPIES_DISKS_LABEL)
}
