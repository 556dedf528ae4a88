//! The handle through which the rest of the node controls a container VM.
//!
//! Orders (stop, kill) are desired state: the newest wins, none is lost, and repeating one is
//! harmless. Requests go to the guest link and wait while it is full. When the last handle is
//! dropped, the actor releases an unfinished run. Its VM keeps running and can be adopted.

use super::VmFacts;
use super::guest_link::{GuestLinkRequest, Stdin};
use super::migration::{MigrationDirective, RunOwner};
use crate::output::Readers;
use crate::vm_settings::VmSettings;
use berth_model::container::StopOrder;
use berth_model::guest::{HostToGuest, STDIN_DATA_MAX};
use berth_model::stream::Sample;
use berth_model::{Attachments, Fact, HealthReport, HostId, Limits, NetworkId, Shares, Timestamp};
use berth_node_hypervisor::{ProcessUsage, RunningVm, VolumeDisk};
use bytes::Bytes;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};

/// Timeout for a request to the guest agent. A healthy agent responds within milliseconds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The current phase of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VmPhase {
    /// The node is determining the state in which a previous node process left the run.
    Adopting,
    Preparing,
    Launching,
    Booting,
    SettingUp,
    Running {
        started_at: Timestamp,
    },
    /// The process has exited or will never start, and the VM is being shut down and cleaned up.
    Ending,
    /// The run's exit or start failure has been reported, and nothing of the run remains on the
    /// host.
    Ended,
}

impl VmPhase {
    /// Returns the phase's metric label, or `None` for an ended run.
    pub const fn name(self) -> Option<&'static str> {
        match self {
            VmPhase::Adopting => Some("adopting"),
            VmPhase::Preparing => Some("preparing"),
            VmPhase::Launching => Some("launching"),
            VmPhase::Booting => Some("booting"),
            VmPhase::SettingUp => Some("setting_up"),
            VmPhase::Running { .. } => Some("running"),
            VmPhase::Ending => Some("ending"),
            VmPhase::Ended => None,
        }
    }
}

/// A request that a container VM cannot serve.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum VmError {
    #[error("container VM has not started yet")]
    NotRunning,
    #[error("container VM has ended")]
    Ended,
    #[error("container VM has moved to another host; try again")]
    Moved,
    #[error("container VM was started without stdin")]
    NoStdin,
    #[error("guest agent did not respond in time")]
    Silent,
    #[error("guest cannot freeze the volume's file system")]
    NotFrozen,
    #[error(
        "guest did not flush the volume within a minute; check that its datastores have space \
         and respond, or try again when the container writes less"
    )]
    StillWrites,
}

/// The latest orders for a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct RunOrders {
    /// New resource limits, if they have changed since the start.
    pub limits: Option<Limits>,
    /// New CPU shares, if they have changed since the start.
    pub shares: Option<Shares>,
    /// Volumes with new sizes, if they have changed since the start.
    pub volumes: Option<Vec<VolumeDisk>>,
    /// New network attachments, if they have changed since the start.
    pub attachments: Option<Attachments>,
    /// Whether the container should be paused. `None` until the first such order.
    pub frozen: Option<bool>,
    pub migration: Option<MigrationDirective>,
    /// Whether the cell assigns the run to this host. `None` until an assignment from the leader
    /// has settled that.
    pub is_ours: Option<bool>,
    /// The run's secrets and configs. `None` until an assignment has provided them.
    pub secrets: Option<berth_model::secret::Deliveries>,
    pub stop: Option<StopOrder>,
    pub kill: bool,
}

#[derive(Clone)]
pub struct VmHandle {
    pub(super) settings: Arc<VmSettings>,
    pub(super) orders: Arc<watch::Sender<RunOrders>>,
    pub(super) requests: mpsc::Sender<GuestLinkRequest>,
    pub(super) stdin: mpsc::Sender<Stdin>,
    pub(super) phase: watch::Receiver<VmPhase>,
    pub(super) owner: watch::Receiver<RunOwner>,
    pub(super) frozen: watch::Receiver<bool>,
    pub(super) disk_error: watch::Receiver<bool>,
    /// Networks on which the guest has NICs. `None` until the guest reports them to this node.
    pub(super) attached: watch::Receiver<Option<BTreeSet<NetworkId>>>,
    /// Number of callers that currently keep the container's processes frozen while they read its
    /// files. See the `halt` module.
    pub(super) halts: Arc<AtomicUsize>,
    pub(super) health: watch::Receiver<HealthReport>,
    pub(super) machine: watch::Receiver<Option<Arc<dyn RunningVm>>>,
    pub(super) readers: Readers,
    /// Whether an earlier node process started the run.
    pub(super) adopted: bool,
    pub(super) facts: VmFacts,
}

impl std::fmt::Debug for VmHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let phase = *self.phase.borrow();
        f.debug_struct("VmHandle")
            .field("container", &self.settings.container)
            .field("epoch", &self.settings.epoch)
            .field("phase", &phase)
            .finish()
    }
}

impl VmHandle {
    /// Stops the run: sends the signal, then SIGKILL after the grace period, then powers off. See
    /// `lifecycle`.
    pub fn stop(&self, order: StopOrder) {
        self.orders.send_modify(|orders| orders.stop = Some(order));
    }

    /// Pauses or resumes the container's processes.
    pub fn freeze(&self, frozen: bool) {
        self.orders.send_modify(|orders| orders.frozen = Some(frozen));
    }

    /// Sets the container's resource limits. Idempotent.
    pub fn limit(&self, limits: Limits) {
        self.orders.send_if_modified(|orders| {
            // For an adopted run, do not compare with the limits in the run's settings: the
            // previous node process may have changed the limits since the start.
            let initial = (!self.adopted).then(|| self.settings.order.spec.limits());
            if orders.limits.as_ref().or(initial.as_ref()) == Some(&limits) {
                return false;
            }
            orders.limits = Some(limits);
            true
        });
    }

    /// Sets the VM's CPU shares. Idempotent.
    pub fn set_cpu_shares(&self, shares: Shares) {
        self.orders.send_if_modified(|orders| {
            let initial = (!self.adopted).then_some(self.settings.order.spec.demand.shares);
            if orders.shares.or(initial) == Some(shares) {
                return false;
            }
            orders.shares = Some(shares);
            true
        });
    }

    /// Sets the sizes of the run's volumes, which are their only property that can change during a
    /// run. Idempotent.
    pub fn grow(&self, volumes: Vec<VolumeDisk>) {
        let size = |disk: &VolumeDisk| disk.volume.size;
        self.orders.send_if_modified(|orders| {
            let initial = (!self.adopted).then_some(&self.settings.volumes);
            let known = orders.volumes.as_ref().or(initial);
            let same =
                |known: &Vec<VolumeDisk>| known.iter().map(size).eq(volumes.iter().map(size));
            if volumes.is_empty() || known.is_some_and(same) {
                return false;
            }
            orders.volumes = Some(volumes);
            true
        });
    }

    /// Sets the networks to which the container is attached. Idempotent.
    pub fn attach(&self, attachments: &Attachments) {
        self.orders.send_if_modified(|orders| {
            let ordered = self.settings.order.spec.network.attachments();
            let known = orders.attachments.as_ref().or(ordered.filter(|_| !self.adopted));
            if known == Some(attachments) {
                return false;
            }
            orders.attachments = Some(attachments.clone());
            true
        });
    }

    /// Sets the migration that the cell currently orders for this run, if any. Any other migration
    /// in progress is aborted, unless its outcome is already decided. Idempotent.
    pub fn migrate(&self, migration: Option<MigrationDirective>) {
        self.orders.send_if_modified(|orders| {
            std::mem::replace(&mut orders.migration, migration) != orders.migration
        });
    }

    /// Records whether the cell assigns the run to this host. `false` means that the cell no longer
    /// orders this host to receive the run by migration. Idempotent.
    pub fn set_is_ours(&self, is_ours: bool) {
        self.orders.send_if_modified(|orders| orders.is_ours.replace(is_ours) != Some(is_ours));
    }

    pub fn owner(&self) -> RunOwner {
        *self.owner.borrow()
    }

    /// Waits until the run has migrated, and returns its new host. May never complete.
    pub async fn moved(&self) -> HostId {
        match self.wait_for_owner(|owner| matches!(owner, RunOwner::At(_))).await {
            Some(to) => to,
            None => std::future::pending().await,
        }
    }

    /// Returns the run's new host if it has migrated. Waits while a migration's outcome is
    /// undecided. Call this after a request has failed because the VM is gone from this host.
    pub async fn migrated_to(&self) -> Option<HostId> {
        self.wait_for_owner(|owner| *owner != RunOwner::Open).await
    }

    async fn wait_for_owner(&self, is_known: impl FnMut(&RunOwner) -> bool) -> Option<HostId> {
        let mut owner = self.owner.clone();
        let known = *owner.wait_for(is_known).await.ok()?;
        match known {
            RunOwner::At(host) => Some(host),
            RunOwner::Here | RunOwner::Open => None,
        }
    }

    /// Reports a fact about the run to the cell.
    pub async fn report_fact(&self, fact: Fact) {
        if self.facts.send(fact).await.is_err() {
            tracing::debug!("dropped a fact because the agent has stopped");
        }
    }

    /// Whether the last periodic check found the VM paused, because a disk could not be written.
    pub(crate) fn has_disk_error(&self) -> bool {
        *self.disk_error.borrow() && self.machine.borrow().is_some()
    }

    /// Returns the results of the latest health checks.
    pub fn health(&self) -> HealthReport {
        self.health.borrow().clone()
    }

    /// Waits until the container's frozen state equals `wanted`.
    pub async fn await_frozen(&self, wanted: bool) -> Result<(), VmError> {
        let mut frozen = self.frozen.clone();
        let settled = frozen.wait_for(|frozen| *frozen == wanted);
        match tokio::time::timeout(RESPONSE_TIMEOUT, settled).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(VmError::Ended),
            Err(_) => Err(VmError::Silent),
        }
    }

    /// Waits until the guest has NICs on exactly these networks.
    pub async fn await_nics(&self, networks: &BTreeSet<NetworkId>) -> Result<(), VmError> {
        let mut attached = self.attached.clone();
        let settled = attached.wait_for(|attached| attached.as_ref() == Some(networks));
        match tokio::time::timeout(RESPONSE_TIMEOUT, settled).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(VmError::Ended),
            Err(_) => Err(VmError::Silent),
        }
    }

    /// Powers the VM off immediately.
    pub fn kill(&self) {
        self.orders.send_modify(|orders| orders.kill = true);
    }

    /// Sends a signal to the container's main process.
    pub async fn signal(&self, number: u8) -> Result<(), VmError> {
        self.check_running()?;
        self.request(GuestLinkRequest::Send(HostToGuest::Signal { number })).await?;
        if self.owner() != RunOwner::Here {
            // During a migration the signal may never reach the guest, so confirm delivery by
            // requesting a usage sample after it. Do that twice, because the first response may
            // answer a request from before the signal.
            self.sample().await?;
            self.sample().await?;
        }
        Ok(())
    }

    /// Sets the terminal size. Before the process starts, this sets its initial size.
    pub async fn resize(&self, rows: u16, columns: u16) -> Result<(), VmError> {
        self.request(GuestLinkRequest::Resize { rows, columns }).await
    }

    /// Writes to stdin. Returns once the bytes are queued for delivery and there is capacity for
    /// more.
    pub async fn write_stdin(&self, bytes: Bytes) -> Result<(), VmError> {
        if !self.settings.order.spec.open_stdin {
            return Err(VmError::NoStdin);
        }
        let mut rest = bytes;
        while !rest.is_empty() {
            let chunk = rest.split_to(rest.len().min(STDIN_DATA_MAX));
            let (taken, was_taken) = oneshot::channel();
            let stdin = Stdin::Data { bytes: chunk, taken };
            self.stdin.send(stdin).await.map_err(|_| VmError::Ended)?;
            was_taken.await.map_err(|_| VmError::Ended)?;
        }
        Ok(())
    }

    /// Closes the process's stdin.
    pub async fn close_stdin(&self) -> Result<(), VmError> {
        if !self.settings.order.spec.open_stdin {
            return Err(VmError::NoStdin);
        }
        self.stdin.send(Stdin::Eof).await.map_err(|_| VmError::Ended)
    }

    /// Returns the container's current resource usage.
    pub async fn sample(&self) -> Result<Sample, VmError> {
        self.check_running()?;
        self.ask(GuestLinkRequest::Sample).await
    }

    pub fn phase(&self) -> watch::Receiver<VmPhase> {
        self.phase.clone()
    }

    pub fn settings(&self) -> &VmSettings {
        &self.settings
    }

    /// Returns the hypervisor process's current resource usage, or `None` if there is no such
    /// process.
    pub fn usage(&self) -> Option<ProcessUsage> {
        let machine = self.machine.borrow().clone();
        machine?.usage()
    }

    /// Returns the table of clients that are attached to the run's output.
    pub fn readers(&self) -> &Readers {
        &self.readers
    }

    /// Returns the VM, or `None` if it is not running.
    pub fn machine(&self) -> Option<Arc<dyn RunningVm>> {
        self.machine.borrow().clone()
    }

    pub(super) fn check_running(&self) -> Result<(), VmError> {
        if matches!(self.owner(), RunOwner::At(_)) {
            return Err(VmError::Moved);
        }
        match *self.phase.borrow() {
            VmPhase::Running { .. } => Ok(()),
            VmPhase::Ending | VmPhase::Ended => Err(VmError::Ended),
            VmPhase::Adopting
            | VmPhase::Preparing
            | VmPhase::Launching
            | VmPhase::Booting
            | VmPhase::SettingUp => Err(VmError::NotRunning),
        }
    }

    /// Sends a request to the guest agent and waits for the response.
    pub(super) async fn ask<T>(
        &self,
        request: impl FnOnce(oneshot::Sender<T>) -> GuestLinkRequest,
    ) -> Result<T, VmError> {
        let (answer, answered) = oneshot::channel();
        self.request(request(answer)).await?;
        match tokio::time::timeout(RESPONSE_TIMEOUT, answered).await {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(_)) => Err(self.link_closed_error().await),
            Err(_) => Err(VmError::Silent),
        }
    }

    pub(super) async fn request(&self, request: GuestLinkRequest) -> Result<(), VmError> {
        match self.requests.send(request).await {
            Ok(()) => Ok(()),
            Err(_) => Err(self.link_closed_error().await),
        }
    }

    pub(super) async fn link_closed_error(&self) -> VmError {
        self.migrated_to().await.map_or(VmError::Ended, |_| VmError::Moved)
    }
}
