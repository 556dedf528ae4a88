//! Container VMs. This file has the client commands create, start, stop and remove.
//!
//! They record only intent. The placement arrives later as `Place` (`place`), and the result as
//! `Observe` (`observe`). A command of one endpoint never sees another endpoint's container VMs.
//!
//! `update` has the other client commands. `relocate`, `restarts`, `migrations`, `removal` and
//! `departed` cover the rest of the lifecycle. `images` has the image records, and `docker_events` the event log.
//! `system_vms` orders file servers and their clients.

mod deltas;
pub(super) mod departed;
pub(super) mod docker_events;
pub(super) mod images;
pub(super) mod labels;
pub(super) mod migrations;
mod observe;
pub(super) mod place;
pub(super) mod relocate;
pub(super) mod removal;
pub(super) mod restarts;
mod system_vms;
pub(super) mod update;

use super::cell::bootstrap::id_taken;
use super::extensions::check_fit;
use super::names::check_name;
use super::{ApplyContext, Fleet};
use berth_model::availability::HaPolicy;
use berth_model::change::{Answer, Change};
use berth_model::command::NewContainer;
use berth_model::container::{BOOT_LABEL, COLD_BOOT, FinishedRun, StopOrder};
use berth_model::rejection::NameKind;
use berth_model::shared_volume::storage_links;
use berth_model::{
    Bytes, ContainerId, ContainerVm, Demand, Endpoint, EndpointId, Epoch, Extension, FeatureLevel,
    NumaNodes, Record, Rejection, Restarts, Usage, VmState, Volume,
};
use berth_wire::planted::{self, Bug};
use std::sync::Arc;

/// Docker's default stop timeout, used if neither the request nor the container sets a timeout.
const STOP_GRACE_SECONDS: u32 = 10;

impl Fleet {
    pub(super) fn create_container(
        &mut self,
        at: ApplyContext,
        mut new: NewContainer,
        extension: Extension,
    ) -> Answer {
        check_fit(&Record::ContainerVm(new.id), extension.kinds())?;
        // Admission derives the required host labels from the device entry. `add_container` removes
        // the entry again.
        if extension.privileged() {
            new.spec.add_privileged_entry();
        }
        // Reject a client's request for a file server VM, or for a NIC on a shared volume's
        // network. Only the fleet itself creates those.
        if self.feature_level >= FeatureLevel::SHARED_VOLUMES {
            if new.spec.is_file_server() {
                return Err(Rejection::NoSuchImage(new.spec.image));
            }
            if let Some(volume) = storage_links(&new.spec.volumes).into_keys().next() {
                return Err(Rejection::NoSuchVolume(volume));
            }
        }
        let id = new.id;
        self.admit_container(at, new, extension).inspect(|_| self.follow_addresses(id))
    }

    pub(super) fn admit_container(
        &mut self,
        at: ApplyContext,
        new: NewContainer,
        extension: Extension,
    ) -> Answer {
        let endpoint = at.endpoint;
        if endpoint != EndpointId::SYSTEM && !self.endpoints.contains_key(&endpoint) {
            return Err(Rejection::NoSuchEndpoint);
        }
        check_name(NameKind::Container, &new.name)?;
        if let Some(holder) = self.names.containers.get(&(endpoint, new.name.clone())) {
            let holder = Some(*holder);
            return Err(Rejection::NameTaken { kind: NameKind::Container, name: new.name, holder });
        }
        if self.containers.contains_key(&new.id) || self.departed.get(new.id).is_some() {
            return Err(id_taken("container id", &new.id));
        }
        let is_file_server =
            self.feature_level >= FeatureLevel::SHARED_VOLUMES && new.spec.is_file_server();
        if !is_file_server && self.image(endpoint, new.spec.image).is_none_or(|image| image.removed)
        {
            return Err(Rejection::NoSuchImage(new.spec.image));
        }
        self.check_container_demand(&new.spec.demand)?;
        if self.feature_level >= FeatureLevel::AVAILABILITY {
            HaPolicy::read(&new.spec)?;
        }
        let mut spec = new.spec;
        self.require_delay_unit_support(&mut spec)?;
        self.route_binds(endpoint, &mut spec);
        if self.endpoint(endpoint).is_some_and(Endpoint::boots_cold) {
            spec.labels.insert(BOOT_LABEL.to_owned(), COLD_BOOT.to_owned());
        }
        let ceiling = self.endpoint(endpoint).map(|endpoint| endpoint.extension.disk_limits());
        if let Some(ceiling) = ceiling.filter(|ceiling| !ceiling.is_empty()) {
            spec.limit_disks(ceiling);
        }
        let more = Usage { disk: spec.demand.disk_total(), containers: 1, ..Usage::default() };
        match new.reservation {
            None if planted::is(Bug::QuotaUnchecked) => {}
            None => self.check_quota(endpoint, more)?,
            Some(id) => {
                // The endpoint's quota already counts the reservation, and will count the VM in its
                // place. The VM may not demand more than was reserved.
                let reservation = self.claimable(endpoint, id, &spec.demand)?;
                if reservation.place.delta.is_none()
                    && self.feature_level >= FeatureLevel::UNPINNED_RESERVATIONS
                {
                    self.check_quota(endpoint, Usage { containers: 0, ..more })?;
                }
                if self.feature_level < FeatureLevel::UNPINNED_RESERVATIONS
                    || planted::is(Bug::ReservationPins)
                {
                    spec.demand.host = Some(reservation.place.host);
                    spec.demand.datastore = reservation.place.delta;
                }
            }
        }
        if spec.mounted().into_keys().any(|id| self.volume(id).is_some_and(Volume::is_shared)) {
            self.atomically(|fleet| {
                fleet.attach(new.id, endpoint, &mut spec)?;
                fleet.link_shared_volumes(at, endpoint, &mut spec)?;
                fleet.add_volume_demand(endpoint, &mut spec)
            })?;
        } else {
            self.add_volume_demand(endpoint, &mut spec)?;
            self.attach(new.id, endpoint, &mut spec)?;
        }
        self.names.containers.insert((endpoint, new.name.clone()), new.id);
        let vm = ContainerVm {
            id: new.id,
            name: new.name,
            spec: Arc::new(spec),
            state: VmState::Pending { refused: None },
            epoch: Epoch(0),
            datastore: None,
            last_host: None,
            numa: NumaNodes::NONE,
            reservation: new.reservation,
            displaced: false,
            paused: None,
            restarts: Restarts::default(),
            visited: false,
            health: None,
            comes_back: false,
            ended_before: None,
            failed_on: Box::default(),
            relocated_from: None,
            extension,
            meta: at.meta(endpoint, new.labels),
        };
        self.add_container(at, vm);
        self.label_pod_volume(at, new.id);
        Ok(Change::ContainerCreated { container: new.id })
    }

    /// Validates a container VM's demand, which has stricter limits than a general placement
    /// request.
    fn check_container_demand(&self, demand: &Demand) -> Result<(), Rejection> {
        if demand.disk == Bytes::ZERO {
            return Err(Rejection::Invalid {
                what: "disk demand".to_owned(),
                value: "0".to_owned(),
                rule: "must be greater than zero".to_owned(),
            });
        }
        if !demand.disks.is_empty() {
            return Err(Rejection::Invalid {
                what: "number of disks".to_owned(),
                value: demand.disks.len().to_string(),
                rule: "a container VM has no disks other than its delta disk; use volumes"
                    .to_owned(),
            });
        }
        self.check_demand(demand)
    }

    pub(super) fn start_container(&mut self, at: ApplyContext, id: ContainerId) -> Answer {
        let vm = self.touchable(at, id)?;
        Self::check_in_slot(vm)?;
        let ended = match &vm.state {
            VmState::Pending { .. } => return Err(Rejection::NotPlaced(id)),
            VmState::Waiting { .. } => return Ok(Change::Nothing),
            VmState::Starting { .. } | VmState::Running { .. } => {
                return Err(Rejection::AlreadyRunning(id));
            }
            VmState::Removing { .. } => return Err(Rejection::BeingRemoved(id)),
            VmState::Created => None,
            VmState::Exited { exit, started_at, finished_at } => Some(FinishedRun {
                exit: exit.clone(),
                started_at: *started_at,
                finished_at: *finished_at,
            }),
        };
        self.check_volumes(vm)?;
        if vm.spec.shared_volumes().next().is_none() {
            self.take_ports(at, id)?;
        } else {
            self.atomically(|fleet| {
                fleet.attach_file_disks(at, id);
                let shared = fleet.container(id).map(|vm| vm.spec.shared_volumes());
                for volume in shared.into_iter().flatten() {
                    fleet.start_file_server(at, volume)?;
                }
                fleet.take_ports(at, id)
            })?;
        }
        self.change_container(at, id, |vm| {
            vm.state = VmState::Waiting { refused: None, ended };
            vm.restarts = Restarts::default();
            vm.failed_on = Box::default();
        });
        self.confirm_run(at, id);
        self.cancel_copy_for_start(at, id);
        Ok(Change::ContainerChanged { container: id })
    }

    pub(super) fn stop_container(
        &mut self,
        at: ApplyContext,
        id: ContainerId,
        order: Option<StopOrder>,
    ) -> Answer {
        let vm = self.touchable(at, id)?;
        let order = order.unwrap_or_else(|| own_stop(vm));
        check_signal(order.signal)?;
        if self.has_safeguards() && Fleet::failed_restart(vm).is_some() {
            // The client accepts that it is down.
            self.change_container(at, id, |vm| vm.restarts.pause_ms = 0);
        }
        self.unfreeze(id);
        let vm = self.touchable(at, id)?;
        let will_restart = vm.displaced || vm.comes_back;
        let mut state = vm.state.clone();
        match &mut state {
            // The VM has already exited, but a restart is scheduled. Continue, so that the code
            // below cancels that restart.
            VmState::Exited { .. } if vm.restarts.due.is_some() => {}
            VmState::Pending { .. } | VmState::Created | VmState::Exited { .. } => {
                return Ok(Change::Nothing);
            }
            VmState::Removing { .. } => return Err(Rejection::BeingRemoved(id)),
            VmState::Waiting { ended, .. } => {
                state = match ended.take() {
                    None => VmState::Created,
                    Some(FinishedRun { exit, started_at, finished_at }) => {
                        VmState::Exited { exit, started_at, finished_at }
                    }
                };
            }
            VmState::Starting { stop, .. } | VmState::Running { stop, .. } => {
                let joined = stop.map_or(order, |earlier| join_orders(earlier, order));
                if *stop == Some(joined) && !will_restart {
                    return Ok(Change::Nothing);
                }
                *stop = Some(joined);
            }
        }
        // A stop also cancels any later start that a preemption, a restart command or the restart
        // policy has scheduled for the container VM.
        self.change_container(at, id, |vm| {
            vm.state = state;
            vm.displaced = false;
            vm.comes_back = false;
            vm.restarts.due = None;
        });
        Ok(Change::ContainerChanged { container: id })
    }

    /// Stops a running container VM and queues it for placement after it exits, even with
    /// auto-remove. Starts a VM that is not running.
    pub(super) fn restart_container(
        &mut self,
        at: ApplyContext,
        id: ContainerId,
        order: Option<StopOrder>,
    ) -> Answer {
        let vm = self.touchable(at, id)?;
        let order = order.unwrap_or_else(|| own_stop(vm));
        check_signal(order.signal)?;
        Self::check_in_slot(vm)?;
        let mut state = vm.state.clone();
        match &mut state {
            VmState::Starting { stop, .. } | VmState::Running { stop, .. } => {
                *stop = Some(stop.map_or(order, |earlier| join_orders(earlier, order)));
            }
            VmState::Pending { .. }
            | VmState::Created
            | VmState::Waiting { .. }
            | VmState::Exited { .. }
            | VmState::Removing { .. } => return self.start_container(at, id),
        }
        self.change_container(at, id, |vm| {
            vm.state = state;
            vm.comes_back = true;
        });
        Ok(Change::ContainerChanged { container: id })
    }

    /// Returns the container VM if the command may modify it. Another endpoint's VM is reported as
    /// not found.
    pub(super) fn touchable(
        &self,
        at: ApplyContext,
        id: ContainerId,
    ) -> Result<&ContainerVm, Rejection> {
        self.container(id)
            .filter(|vm| at.may_touch(vm.endpoint()))
            .ok_or(Rejection::NoSuchContainer(id))
    }
}

/// Returns the container VM's default stop signal and grace period.
pub(super) fn own_stop(vm: &ContainerVm) -> StopOrder {
    StopOrder {
        signal: vm.spec.stop_signal,
        grace_seconds: Some(vm.spec.stop_timeout_seconds.unwrap_or(STOP_GRACE_SECONDS)),
    }
}

fn check_signal(signal: u8) -> Result<(), Rejection> {
    if (1..=64).contains(&signal) {
        return Ok(());
    }
    Err(Rejection::Invalid {
        what: "signal".to_owned(),
        value: signal.to_string(),
        rule: "1 to 64".to_owned(),
    })
}

/// Merges two stop orders for the same run. The result has the signal of the later order and the
/// shorter of the two grace periods.
fn join_orders(earlier: StopOrder, later: StopOrder) -> StopOrder {
    let grace_seconds = match (earlier.grace_seconds, later.grace_seconds) {
        (Some(a), Some(b)) => Some(a.min(b)),
        (one, other) => one.or(other),
    };
    StopOrder { signal: later.signal, grace_seconds }
}
