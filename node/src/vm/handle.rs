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

/// An agent that lives answers within milliseconds.
const ANSWER_LIMIT: Duration = Duration::from_secs(10);

/// The current phase of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VmPhase {
    /// What an earlier node left is looked for.
    Adopting,
    Preparing,
    Launching,
    Booting,
    SettingUp,
    Running {
        started_at: Timestamp,
    },
    /// The process ended or never will have run; what is left is brought to its end.
    Ending,
    /// The terminal fact was told and nothing is left on the host.
    Ended,
}

impl VmPhase {
    /// As metrics name it; `None` once it is over.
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
        "guest did not flush the volume within a minute; try again when the container writes less"
    )]
    StillWrites,
}

/// The latest orders for a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct RunOrders {
    /// Others than it was started with.
    pub limits: Option<Limits>,
    /// As `limits`.
    pub shares: Option<Shares>,
    /// As `limits`.
    pub volumes: Option<Vec<VolumeDisk>>,
    /// As `limits`.
    pub attachments: Option<Attachments>,
    /// Nothing was said of it yet.
    pub frozen: Option<bool>,
    pub migration: Option<MigrationDirective>,
    /// Whether the cell has the run on this host, once that has said anything of it.
    pub is_ours: Option<bool>,
    pub stop: Option<StopOrder>,
    pub kill: bool,
}

#[derive(Clone)]
pub struct VmHandle {
    pub(super) settings: Arc<VmSettings>,
    pub(super) wishes: Arc<watch::Sender<RunOrders>>,
    pub(super) requests: mpsc::Sender<GuestLinkRequest>,
    pub(super) stdin: mpsc::Sender<Stdin>,
    pub(super) phase: watch::Receiver<VmPhase>,
    pub(super) whereabouts: watch::Receiver<RunOwner>,
    pub(super) frozen: watch::Receiver<bool>,
    /// Networks that its guest has NICs on; `None` until it says so to this node.
    pub(super) attached: watch::Receiver<Option<BTreeSet<NetworkId>>>,
    /// How many have its processes halted, see `halt`.
    pub(super) halts: Arc<AtomicUsize>,
    pub(super) health: watch::Receiver<HealthReport>,
    pub(super) machine: watch::Receiver<Option<Arc<dyn RunningVm>>>,
    pub(super) readers: Readers,
    /// An earlier node started it.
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
    /// Signal, grace, SIGKILL, power: see `lifecycle`.
    pub fn stop(&self, order: StopOrder) {
        self.wishes.send_modify(|wishes| wishes.stop = Some(order));
    }

    /// Halts the container's processes, or lets them go on.
    pub fn freeze(&self, frozen: bool) {
        self.wishes.send_modify(|wishes| wishes.frozen = Some(frozen));
    }

    /// The container may use so much from now on. Repeating it is harmless.
    pub fn limit(&self, limits: Limits) {
        self.wishes.send_if_modified(|wishes| {
            // What an earlier node told it last is not known.
            let first = (!self.adopted).then(|| self.settings.order.spec.limits());
            if wishes.limits.as_ref().or(first.as_ref()) == Some(&limits) {
                return false;
            }
            wishes.limits = Some(limits);
            true
        });
    }

    /// Its machine weighs so much among others from now on. Repeating it is harmless.
    pub fn weigh(&self, shares: Shares) {
        self.wishes.send_if_modified(|wishes| {
            let first = (!self.adopted).then_some(self.settings.order.spec.demand.shares);
            if wishes.shares.or(first) == Some(shares) {
                return false;
            }
            wishes.shares = Some(shares);
            true
        });
    }

    /// Its volumes are so large from now on; nothing else of them changes while it runs. Repeating it is
    /// harmless.
    pub fn grow(&self, volumes: Vec<VolumeDisk>) {
        let size = |disk: &VolumeDisk| disk.volume.size;
        self.wishes.send_if_modified(|wishes| {
            let first = (!self.adopted).then_some(&self.settings.volumes);
            let known = wishes.volumes.as_ref().or(first);
            let same =
                |known: &Vec<VolumeDisk>| known.iter().map(size).eq(volumes.iter().map(size));
            if volumes.is_empty() || known.is_some_and(same) {
                return false;
            }
            wishes.volumes = Some(volumes);
            true
        });
    }

    /// It is on these networks from now on. Repeating it is harmless.
    pub fn attach(&self, attachments: &Attachments) {
        self.wishes.send_if_modified(|wishes| {
            let ordered = self.settings.order.spec.network.attachments();
            let known = wishes.attachments.as_ref().or(ordered.filter(|_| !self.adopted));
            if known == Some(attachments) {
                return false;
            }
            wishes.attachments = Some(attachments.clone());
            true
        });
    }

    /// The migration that is ordered now; any other is given up unless it is decided. Repeating it is harmless.
    pub fn migrate(&self, migration: Option<MigrationDirective>) {
        self.wishes.send_if_modified(|wishes| {
            std::mem::replace(&mut wishes.migration, migration) != wishes.migration
        });
    }

    /// The cell has the run on this host, or has forgotten that it was to come. Repeating it is harmless.
    pub fn is_ours(&self, is_ours: bool) {
        self.wishes.send_if_modified(|wishes| wishes.is_ours.replace(is_ours) != Some(is_ours));
    }

    pub fn whereabouts(&self) -> RunOwner {
        *self.whereabouts.borrow()
    }

    /// Waits until it is another host's, which may be never.
    pub async fn moved(&self) -> HostId {
        match self.once(|whereabouts| matches!(whereabouts, RunOwner::At(_))).await {
            Some(to) => to,
            None => std::future::pending().await,
        }
    }

    /// For one who finds its machine gone: the host that has the run, if that is why.
    pub async fn went_to(&self) -> Option<HostId> {
        self.once(|whereabouts| *whereabouts != RunOwner::Open).await
    }

    async fn once(&self, is_known: impl FnMut(&RunOwner) -> bool) -> Option<HostId> {
        let mut whereabouts = self.whereabouts.clone();
        let known = *whereabouts.wait_for(is_known).await.ok()?;
        match known {
            RunOwner::At(host) => Some(host),
            RunOwner::Here | RunOwner::Open => None,
        }
    }

    /// Tells the cell something of it.
    pub async fn tell(&self, fact: Fact) {
        if self.facts.send(fact).await.is_err() {
            tracing::debug!("dropped a fact because the agent has stopped");
        }
    }

    /// What the last health checks said.
    pub fn health(&self) -> HealthReport {
        self.health.borrow().clone()
    }

    /// Waits until its processes are halted, or are not.
    pub async fn await_frozen(&self, wanted: bool) -> Result<(), VmError> {
        let mut frozen = self.frozen.clone();
        let settled = frozen.wait_for(|frozen| *frozen == wanted);
        match tokio::time::timeout(ANSWER_LIMIT, settled).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(VmError::Ended),
            Err(_) => Err(VmError::Silent),
        }
    }

    /// Waits until its guest has NICs on exactly these networks.
    pub async fn await_nics(&self, networks: &BTreeSet<NetworkId>) -> Result<(), VmError> {
        let mut attached = self.attached.clone();
        let settled = attached.wait_for(|attached| attached.as_ref() == Some(networks));
        match tokio::time::timeout(ANSWER_LIMIT, settled).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(VmError::Ended),
            Err(_) => Err(VmError::Silent),
        }
    }

    /// Cuts the power at once.
    pub fn kill(&self) {
        self.wishes.send_modify(|wishes| wishes.kill = true);
    }

    /// Sends a signal to the container's main process.
    pub async fn signal(&self, number: u8) -> Result<(), VmError> {
        self.runs()?;
        self.request(GuestLinkRequest::Say(HostToGuest::Signal { number })).await?;
        if self.whereabouts() != RunOwner::Here {
            // Its guest may never hear this host again. The first answer may be to an older question.
            self.sample().await?;
            self.sample().await?;
        }
        Ok(())
    }

    /// Size of the terminal; before the process runs, the size that it will find.
    pub async fn resize(&self, rows: u16, columns: u16) -> Result<(), VmError> {
        self.request(GuestLinkRequest::Resize { rows, columns }).await
    }

    /// Answers once the bytes are on their way and there is room for more.
    pub async fn write_stdin(&self, bytes: Bytes) -> Result<(), VmError> {
        if !self.settings.order.spec.open_stdin {
            return Err(VmError::NoStdin);
        }
        let mut rest = bytes;
        while !rest.is_empty() {
            let piece = rest.split_to(rest.len().min(STDIN_DATA_MAX));
            let (taken, was_taken) = oneshot::channel();
            let stdin = Stdin::Data { bytes: piece, taken };
            self.stdin.send(stdin).await.map_err(|_| VmError::Ended)?;
            was_taken.await.map_err(|_| VmError::Ended)?;
        }
        Ok(())
    }

    /// No more stdin will come.
    pub async fn close_stdin(&self) -> Result<(), VmError> {
        if !self.settings.order.spec.open_stdin {
            return Err(VmError::NoStdin);
        }
        self.stdin.send(Stdin::Eof).await.map_err(|_| VmError::Ended)
    }

    /// What the container uses now.
    pub async fn sample(&self) -> Result<Sample, VmError> {
        self.runs()?;
        self.ask(GuestLinkRequest::Sample).await
    }

    pub fn phase(&self) -> watch::Receiver<VmPhase> {
        self.phase.clone()
    }

    pub fn settings(&self) -> &VmSettings {
        &self.settings
    }

    /// What the hypervisor process costs now; `None` where there is none.
    pub fn usage(&self) -> Option<ProcessUsage> {
        let machine = self.machine.borrow().clone();
        machine?.usage()
    }

    /// Of its output, which is kept for those who are attached.
    pub fn readers(&self) -> &Readers {
        &self.readers
    }

    /// The machine itself, while there is one.
    pub fn machine(&self) -> Option<Arc<dyn RunningVm>> {
        self.machine.borrow().clone()
    }

    pub(super) fn runs(&self) -> Result<(), VmError> {
        if matches!(self.whereabouts(), RunOwner::At(_)) {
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

    /// What the agent answers.
    pub(super) async fn ask<T>(
        &self,
        request: impl FnOnce(oneshot::Sender<T>) -> GuestLinkRequest,
    ) -> Result<T, VmError> {
        let (answer, answered) = oneshot::channel();
        self.request(request(answer)).await?;
        match tokio::time::timeout(ANSWER_LIMIT, answered).await {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(_)) => Err(self.why_gone().await),
            Err(_) => Err(VmError::Silent),
        }
    }

    pub(super) async fn request(&self, request: GuestLinkRequest) -> Result<(), VmError> {
        match self.requests.send(request).await {
            Ok(()) => Ok(()),
            Err(_) => Err(self.why_gone().await),
        }
    }

    pub(super) async fn why_gone(&self) -> VmError {
        self.went_to().await.map_or(VmError::Ended, |_| VmError::Moved)
    }
}
