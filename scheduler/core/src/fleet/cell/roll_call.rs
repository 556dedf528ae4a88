//! The roll call: after a restore, the fleet is older than the running VMs, so it resyncs with
//! every host.
//!
//! ```text
//!  start_new_incarnation ─► all hosts awaited ── RollAnswered, GiveUpHost ─► none awaited ─► done
//!                             │ a host that is not in the backup connects: it is awaited too
//!                             │ VmFound: the running VM is adopted, known or not
//!                             └ nothing is created, started, stopped, removed or placed
//! ```
//!
//! Guarantees: a run that a node reports is never stopped because the cell has no record of it. It
//! is adopted under its owner, or as an orphan of the system endpoint if its endpoint is unknown
//! too. Epochs continue above any that earlier incarnations could have assigned. Runs that a
//! given-up host reports later are adopted in the same way, as are their volumes and networks. A
//! host's claim to a run that was never ordered is ignored.
//!
//! Does not: find disks, or decide what the backup may still start; `fleet::restore` does.

use crate::fleet::indexes::assigned_host;
use crate::fleet::names::check_name;
use crate::fleet::volume::mounts::without_volumes;
use crate::fleet::{ApplyContext, Fleet};
use berth_model::change::{Answer, Change};
use berth_model::container::NetworkMode;
use berth_model::event::FleetEventKind;
use berth_model::rejection::NameKind;
use berth_model::replaced_disk::HAS_DELTA_LABEL;
use berth_model::{
    CommandBody, ContainerId, ContainerSpec, ContainerVm, EndpointId, Epoch, Extension,
    FeatureLevel, FoundVm, Health, HostId, Incarnation, Nic, NumaNodes, Record, Rejection,
    Restarts, Setting, Timestamp, VmState,
};
use imbl::{OrdMap, OrdSet};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Label on an orphaned container VM. The value is the id of the VM's original endpoint, which the
/// cell does not know.
pub const ORPHAN_OF: &str = "berth.orphan-of";

/// The resync with all hosts after a restore, while it is in progress. `awaited` is the non-empty
/// set of hosts that have not yet reported their running VMs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RollCall {
    pub since: Timestamp,
    pub awaited: OrdSet<HostId>,
}

impl Fleet {
    /// Returns the roll call (the resync with all hosts after a restore) in progress. During a roll
    /// call nothing is started, stopped or deleted on any host.
    pub fn roll_call(&self) -> Option<&RollCall> {
        self.roll_call.as_ref()
    }

    /// Turns a fleet restored from a backup into the initial state of a new incarnation of the
    /// cell, at log index `index`. Starts the roll call, in which every host reports its running
    /// VMs.
    pub fn start_new_incarnation(&mut self, index: u64, incarnation: Incarnation) {
        self.index = self.index.max(index);
        self.incarnation = incarnation;
        // The restored cell runs on new replicas, so drop the old replicas' published feature
        // levels and addresses.
        self.replica_infos = OrdMap::new();
        self.api_addresses = OrdMap::new();
        self.prune_scheduler_reports();
        self.fail_overwriting_jobs();
        self.forget_migrations();
        self.stop_rolling_after_restore();
        self.distrust_backup();
        let awaited: OrdSet<HostId> = self.hosts.keys().copied().collect();
        self.roll_call = (!awaited.is_empty()).then_some(RollCall { since: self.time, awaited });
    }

    /// Rejects commands that must wait until every host has reported its running VMs after a
    /// restore (the roll call).
    pub(in crate::fleet) fn check_roll_call(&self, body: &CommandBody) -> Result<(), Rejection> {
        match body {
            CommandBody::CreateContainer(_)
            | CommandBody::CreateExtendedContainer { .. }
            | CommandBody::StartContainer { .. }
            | CommandBody::StopContainer { .. }
            | CommandBody::RemoveContainer { .. }
            | CommandBody::PauseContainer { .. }
            | CommandBody::RenameContainer { .. }
            | CommandBody::UpdateContainer { .. }
            | CommandBody::SetUpContainer { .. }
            | CommandBody::SignalContainer { .. }
            | CommandBody::VisitContainer { .. }
            | CommandBody::RestartContainer { .. }
            | CommandBody::Place { .. }
            | CommandBody::Reserve(_)
            | CommandBody::Migrate { .. }
            | CommandBody::MigrateDisks { .. }
            | CommandBody::ReportDiskCopy(_)
            | CommandBody::ShutDownHost { .. }
            | CommandBody::RollMaintenance { .. }
            | CommandBody::CreateVolume(_)
            | CommandBody::RemoveVolume { .. }
            | CommandBody::ResizeVolume { .. }
            | CommandBody::ShareVolume { .. }
            | CommandBody::ReconcileFileServer { .. }
            | CommandBody::StartVolumeJob { .. }
            | CommandBody::ForgetDatastore { .. }
            | CommandBody::CreateNetwork(_)
            | CommandBody::RemoveNetwork { .. }
            | CommandBody::ConnectContainer { .. }
            | CommandBody::FenceHost { .. }
            | CommandBody::ConfirmFence { .. }
            | CommandBody::DeclareDead { .. }
            | CommandBody::PurgeEndpoint { .. }
            | CommandBody::Service(_)
            | CommandBody::Relocate(_)
            | CommandBody::LabelContainer { .. }
            | CommandBody::InspectVolume { .. }
            | CommandBody::MountFilesLive { .. }
            | CommandBody::DisconnectContainer { .. } => self.check_no_roll_call(),
            CommandBody::Bootstrap(_)
            | CommandBody::FoundCell { .. }
            | CommandBody::Secret(_)
            | CommandBody::Recovery(_)
            | CommandBody::Protection(_)
            | CommandBody::Credential(_)
            | CommandBody::CreateCluster { .. }
            | CommandBody::CreateEndpoint { .. }
            | CommandBody::HostSeen { .. }
            | CommandBody::HostSilent { .. }
            | CommandBody::SetMaintenance { .. }
            | CommandBody::DrainHost { .. }
            | CommandBody::DrainHosts { .. }
            | CommandBody::ChangeHosts { .. }
            | CommandBody::CancelMigration { .. }
            | CommandBody::RecordImage(_)
            | CommandBody::Observe { .. }
            | CommandBody::SetPolicy { .. }
            | CommandBody::RemoveCluster { .. }
            | CommandBody::RemoveHost { .. }
            | CommandBody::ConfigureEndpoint { .. }
            | CommandBody::SetUpEndpoint { .. }
            | CommandBody::SetPlacementLabels { .. }
            | CommandBody::SetEndpointLabels { .. }
            | CommandBody::ChangeSettings { .. }
            | CommandBody::KeepInUse { .. }
            | CommandBody::UnpinContainer { .. }
            | CommandBody::SetEndpointPolicy { .. }
            | CommandBody::SetFailoverClusters { .. }
            | CommandBody::DrainCluster { .. }
            | CommandBody::UndrainCluster { .. }
            | CommandBody::RemoveEndpoint { .. }
            | CommandBody::CreateRule(_)
            | CommandBody::ReplaceRule { .. }
            | CommandBody::RemoveRule { .. }
            | CommandBody::Release { .. }
            | CommandBody::Extend { .. }
            | CommandBody::GiveUpHost { .. }
            | CommandBody::ReplicaSpeaks { .. }
            | CommandBody::AdvertiseApi { .. }
            | CommandBody::RaiseLevel { .. }
            | CommandBody::CreateToken(_)
            | CommandBody::RevokeToken { .. }
            | CommandBody::RevokeCertificates { .. }
            | CommandBody::SpendToken { .. }
            | CommandBody::ReplicaLeft { .. }
            | CommandBody::Tell { .. }
            | CommandBody::TagImage { .. }
            | CommandBody::RemoveImage(_)
            | CommandBody::VolumeGone { .. }
            | CommandBody::SetVolumeStore { .. }
            | CommandBody::SetDatastoreMaintenance { .. }
            | CommandBody::TellVolumeJob { .. }
            | CommandBody::SetVolumeSchedule { .. }
            | CommandBody::LabelVolume { .. }
            | CommandBody::SetAvailability { .. }
            | CommandBody::JudgeHost { .. }
            | CommandBody::ReleaseBrake { .. }
            | CommandBody::SetUpCluster { .. } => Ok(()),
        }
    }

    /// Fails while the states of container VMs are those of the backup.
    pub fn check_no_roll_call(&self) -> Result<(), Rejection> {
        let Some(roll_call) = &self.roll_call else { return Ok(()) };
        Err(Rejection::RollCall {
            awaited: u32::try_from(roll_call.awaited.len()).unwrap_or(u32::MAX),
        })
    }

    pub(in crate::fleet) fn give_up_host(&mut self, at: ApplyContext, host: HostId) -> Answer {
        if !self.hosts.contains_key(&host) {
            return Err(Rejection::NoSuchHost);
        }
        if self.has_safeguards()
            && self.roll_call.as_ref().is_some_and(|call| call.awaited.contains(&host))
        {
            self.change_extension(at, Record::Cell, |it| it.set(Setting::Unconfirmed));
        }
        let changed = self.roll_answered(at, host);
        Ok(if changed { Change::HostChanged { host } } else { Change::Nothing })
    }

    /// Makes the resync after a restore (the roll call) also wait for a newly joined host. That
    /// host may be running VMs that the backup records on other hosts.
    pub(in crate::fleet) fn await_new_host(&mut self, host: HostId) {
        if self.feature_level >= FeatureLevel::NEW_HOSTS_AWAITED
            && let Some(call) = &mut self.roll_call
        {
            call.awaited.insert(host);
        }
    }

    /// Stops waiting for `host` in the resync after a restore, because the host has reported all
    /// its VMs or a `GiveUpHost` command was applied. Returns whether the host was still awaited.
    pub(in crate::fleet) fn roll_answered(&mut self, at: ApplyContext, host: HostId) -> bool {
        let Some(call) = &mut self.roll_call else { return false };
        if call.awaited.remove(&host).is_none() {
            return false;
        }
        if call.awaited.is_empty() {
            self.roll_call = None;
            self.review_roll_call(at);
            self.wake_frozen(None);
            // The resync after the restore is complete: send every node its assignment and retry
            // waiting placements.
            let hosts: Vec<HostId> = self.hosts.keys().copied().collect();
            hosts.into_iter().for_each(|host| self.mark_host(host, at.index));
            self.note_opportunity(at.index);
        }
        true
    }

    /// Processes a host's report of a running VM, known to the cell or not. Returns whether the
    /// fleet changed.
    pub(in crate::fleet) fn vm_found(
        &mut self,
        at: ApplyContext,
        host: HostId,
        found: FoundVm,
    ) -> bool {
        let id = found.container;
        let Some(vm) = self.container(id) else {
            // The fleet has no record of the reported VM. Adopt the VM if it is only missing from
            // the backup. If it was removed after the restore, it must stop instead.
            let forgotten = found.epoch > Epoch(0)
                && self.departed(id).is_none()
                && self.datastore(found.datastore).is_some();
            if forgotten {
                self.adopt_forgotten_vm(at, host, found);
                self.run_found(at, id, true);
            }
            return forgotten;
        };
        if matches!(vm.state, VmState::Removing { .. }) || found.epoch < vm.epoch {
            return false;
        }
        let has_moved = self.has_moved(vm, host, &found);
        if found.epoch == vm.epoch && !has_moved {
            let is_here = assigned_host(&vm.state) == Some(host);
            // The VM may have joined other networks since the backup.
            if self.roll_call.is_some() && is_here {
                self.recall_nics(at, id, &found.run.spec);
            }
            if is_here {
                self.follow_found_delta(at, &found);
                self.run_found(at, id, false);
            }
            let started = found.started_at;
            return started.is_some_and(|ms| self.vm_started(at, host, id, found.epoch, ms));
        }
        // The fleet records every epoch assigned since the restore. The reported epoch is in that
        // range but does not match the record, so ignore the report. The exception is a restart by a second
        // cell, which the VM's host has followed by mistake. Its epochs count from its creation
        // time in milliseconds, at least a second later.
        if found.epoch >= self.incarnation.first_epoch() {
            let is_foreign = self.has_safeguards()
                && (vm.epoch.0.saturating_add(1000)..=at.time.0).contains(&found.epoch.0)
                && assigned_host(&vm.state) == Some(host)
                && self.migration_of(id).is_none();
            if !is_foreign {
                return false;
            }
            for volume in vm.spec.mounted().into_keys() {
                self.change_volume(at, volume, |it| it.epoch = it.epoch.max(Epoch(at.time.0)));
            }
            self.change_container(at, id, |vm| vm.epoch = found.epoch);
            return true;
        }
        if self.datastore(vm.datastore.unwrap_or(found.datastore)).is_none() {
            return false;
        }
        if let Some(reservation) = self.claimed(vm).map(|reservation| reservation.id) {
            self.end_reservation(at, reservation, FleetEventKind::Removed);
        }
        if has_moved {
            self.note_moved(at, id, host);
        }
        let state = self.state_of_found_vm(host, &found);
        let numa = self.reported_numa_nodes(host, &found);
        self.recover_volumes(at, &found.run.spec, found.started_at.is_some());
        self.recall_nics(at, id, &found.run.spec);
        self.follow_found_delta(at, &found);
        // Prefer the datastore that the host reports, because the VM's delta disk may have been
        // replaced since the backup.
        let trusts_report = self.feature_level >= FeatureLevel::AVAILABILITY
            && self.datastore(found.datastore).is_some();
        let has_safeguards = self.has_safeguards();
        self.change_container(at, id, |vm| {
            // A service would stop the newer run because of an earlier run's failed checks.
            if has_safeguards && vm.epoch < found.epoch && vm.health == Some(Health::Unhealthy) {
                vm.health = Some(Health::Starting);
            }
            vm.state = state;
            vm.epoch = found.epoch;
            vm.datastore = vm.datastore.filter(|_| !trusts_report).or(Some(found.datastore));
            vm.last_host = Some(host);
            vm.numa = numa;
            vm.reservation = None;
            vm.displaced = false;
            vm.comes_back = false;
        });
        self.run_found(at, id, true);
        true
    }

    /// Makes the record name the delta disk that a reported run has open, whichever copy a scan chose.
    fn follow_found_delta(&mut self, at: ApplyContext, found: &FoundVm) {
        let id = found.container;
        let Some(vm) = self.container(id).filter(|_| self.has_safeguards()) else { return };
        if vm.datastore == Some(found.datastore)
            || self.datastore(found.datastore).is_none()
            || self.migration_of(id).is_some()
        {
            return;
        }
        let other = vm
            .datastore
            .filter(|_| vm.extension.delta_history().is_some_and(|it| it.found.is_some()));
        self.point_to_delta(at, id, found.datastore);
        self.note_newer_placement(at);
        other.into_iter().for_each(|other| self.set_aside_delta(at, id, other));
    }

    /// Recreates the record of a container VM that was created after the backup.
    fn adopt_forgotten_vm(&mut self, at: ApplyContext, host: HostId, mut found: FoundVm) {
        if self.has_safeguards() {
            Arc::make_mut(&mut found.run.spec).labels.remove(HAS_DELTA_LABEL);
        }
        let state = self.state_of_found_vm(host, &found);
        let numa = self.reported_numa_nodes(host, &found);
        self.recover_volumes(at, &found.run.spec, found.started_at.is_some());
        let FoundVm { container: id, epoch, datastore, run, .. } = found;
        self.recover_storage_nics(at, id, &run.spec);
        let owner = run.endpoint;
        let known = owner == EndpointId::SYSTEM || self.endpoints.contains_key(&owner);
        let (endpoint, labels) = if known {
            (owner, BTreeMap::new())
        } else {
            let mut labels = run.spec.labels.clone();
            labels.insert(ORPHAN_OF.to_owned(), owner.to_string());
            (EndpointId::SYSTEM, labels)
        };
        let mut spec = without_volumes(&run.spec);
        if let Some(reported) = run.spec.network.attachments() {
            let attachments = self.recall_attachments(at, id, endpoint, reported);
            let is_storage = |nic: &Nic| nic.network.shared_volume().is_some();
            // The spec that the node reports includes the NICs for shared volumes, even for a
            // container VM without a network. A VM with only such NICs has `NetworkMode::None`.
            let network = match !reported.nics.is_empty() && reported.nics.iter().all(is_storage) {
                true => NetworkMode::None,
                false => NetworkMode::Attached(Box::new(attachments)),
            };
            spec = Arc::new(ContainerSpec { network, ..ContainerSpec::clone(&spec) });
        }
        self.vacate_container_name(at, endpoint, &run.name);
        let name = self.free_name_like(endpoint, run.name, id);
        self.names.containers.insert((endpoint, name.clone()), id);
        let vm = ContainerVm {
            id,
            name,
            spec,
            state,
            epoch,
            datastore: Some(datastore),
            last_host: Some(host),
            numa,
            reservation: None,
            displaced: false,
            paused: None,
            restarts: Restarts::default(),
            visited: false,
            health: None,
            comes_back: false,
            ended_before: None,
            failed_on: Box::default(),
            relocated_from: None,
            extension: Extension::EMPTY,
            meta: at.meta(endpoint, labels),
        };
        self.add_container(at, vm);
        self.recall_task(at, id);
    }

    /// Returns the state of a VM that a host has reported. The VM's full resources are allocated
    /// even beyond the host's capacity, because the VM is already running there.
    fn state_of_found_vm(&self, host: HostId, found: &FoundVm) -> VmState {
        let overhead = self.host(host).map(|host| host.facts.vm_overhead).unwrap_or_default();
        let charge = found.run.spec.demand.charge(overhead);
        match found.started_at {
            Some(started_at) => VmState::Running { host, charge, started_at, stop: None },
            None => VmState::Starting { host, charge, stop: None },
        }
    }

    fn reported_numa_nodes(&self, host: HostId, found: &FoundVm) -> NumaNodes {
        if found.run.spec.demand.numa.is_none() {
            return NumaNodes::NONE;
        }
        let nodes = self.host(host).map_or(&[][..], |host| &host.facts.supply.numa[..]);
        let is_bound = |position: &usize| found.run.numa.contains(&nodes[*position].id);
        let positions = 0..nodes.len().min(NumaNodes::MAX);
        NumaNodes::of(&positions.filter(is_bound).collect::<Vec<usize>>())
    }

    /// Returns the VM's original name, or `found-<id>` if that name is invalid or taken.
    fn free_name_like(&self, endpoint: EndpointId, name: String, id: ContainerId) -> String {
        let fits = check_name(NameKind::Container, &name).is_ok();
        if fits && !self.names.containers.contains_key(&(endpoint, name.clone())) {
            return name;
        }
        format!("found-{id}")
    }
}

#[cfg(test)]
mod tests;
