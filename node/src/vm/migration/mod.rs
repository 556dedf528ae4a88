//! One host's side of a live migration (see [`berth_model::migration`]).
//!
//! ```text
//!  source:  VM ─► sending ─► channel ═ streams ═ channel ─► receiving ─► VM  :target
//!                    └──────────────► decision ◄───────────────┘
//! ```
//!
//! | module | purpose |
//! |---|---|
//! | `state_machine` | the state machine; pure |
//! | `decision` | the record on the datastore of which host owns the run |
//! | `ownership` | the ownership protocol for hosts without a shared directory |
//! | `storage`, `files`, `relay` | storage migration: disks and files |
//! | `sending`, `receiving` | the source and target halves of the protocol |
//! | `channel` | the channel to the other node, connected by streams |
//! | `network` | the steps that the host's switch is informed of |
//! | `abort` | the conditions that abort a migration |
//! | `error` | the failures that abort a migration |
//!
//! A VM paused for a migration resumes only on the host that the decision names. The other VM is
//! gone before any outcome is reported.
//!
//! The caller reports the outcome. A migration cannot finish without the datastore, because only
//! the decision stored there counts.

mod abort;
mod channel;
mod decision;
mod error;
pub(crate) mod files;
mod network;
mod ownership;
mod receiving;
mod relay;
mod sending;
pub mod state_machine;
mod storage;

pub(super) use abort::AbortConditions;
pub use channel::{ChannelEnd, MigrationChannel, MigrationChannels};
pub(super) use network::SwitchOver;
pub(super) use receiving::Receiving;
pub(super) use sending::Sending;
pub use state_machine::{MigrationDecision, MigrationResult, MigrationSide};

use super::handle::RunOrders;
use super::records::off_thread;
use crate::vm_settings::VmSettings;
use crate::volumes::mirror_copy::MirrorCopy;
use berth_model::handover::AgentLink;
use berth_model::migration::{MigrationCost, MigrationNumber, MigrationOrder};
use berth_model::{ContainerId, Fact, HostId};
use berth_node_hypervisor::RunningVm;
use error::MigrationError;
use serde::{Deserialize, Serialize};
use state_machine::{MigrationAction, MigrationInput, MigrationMachineState};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

#[doc(hidden)]
pub use crate::compat::in_vm_migration::*;

/// Delay between attempts to reach the datastore.
const RETRY: Duration = Duration::from_millis(500);

/// This host's role in a particular migration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationRole {
    pub side: MigrationSide,
    pub order: MigrationOrder,
}

/// The migration instructions given to a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MigrationDirective {
    /// This host's role in the migration.
    pub part: MigrationRole,
    /// Migration channels that wait for the stream thread to connect them.
    pub passages: MigrationChannels,
    /// For each volume that migrates with the run, its copy on the target datastore.
    pub twins: Vec<MirrorCopy>,
}

/// The host that owns a run, as far as this host knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunOwner {
    Here,
    /// A migration is in progress and its outcome is undecided.
    Open,
    At(HostId),
}

/// This host's VM, connection and other state for a migration whose outcome is undecided.
pub(super) struct MigrationParticipant {
    pub settings: Arc<VmSettings>,
    pub part: MigrationRole,
    pub machine: Option<Arc<dyn RunningVm>>,
    pub cost: MigrationCost,
    /// The state of the guest link, as received from the source.
    pub link: Option<Box<AgentLink>>,
    pub log_credit: u64,
    /// This host owns the run, but resuming its VM failed.
    pub is_stuck: bool,
    channel: Option<ChannelEnd>,
    switch_over: SwitchOver,
    orders_receiver: watch::Receiver<RunOrders>,
    /// On the target host of a migration that copies the delta disk, the source host's decision
    /// whether the run moved. `None` until it is known.
    granted: Option<MigrationDecision>,
}

/// The transfer that this host performs in a migration: sending, receiving or none.
pub(super) enum CopyWork {
    Send(Sending),
    Receive(Receiving),
    /// A previous node process started the migration, so only its outcome remains to be resolved.
    Nothing,
}

/// Aborts a migration unless its outcome is already recorded, and returns the outcome to report.
/// For a host that has no state for the run. `directory` is the container VM's directory.
pub async fn settle_without_run(
    directory: PathBuf,
    container: ContainerId,
    number: MigrationNumber,
    reason: String,
) -> io::Result<Fact> {
    let decided =
        off_thread(move || decision::propose(&directory, number, MigrationDecision::Stayed));
    let decision = decided.await?.unwrap_or(MigrationDecision::Stayed);
    Ok(MigrationResult { decision, reason }.fact(container, number, MigrationCost::default()))
}

impl MigrationRole {
    /// Returns the host that owns the run if the migration ends with `decision`.
    pub fn owner_after(&self, decision: MigrationDecision) -> RunOwner {
        match (self.side.keeps(decision), self.side) {
            (true, _) => RunOwner::Here,
            (false, MigrationSide::Source) => RunOwner::At(self.order.to),
            (false, MigrationSide::Target) => RunOwner::At(self.order.from),
        }
    }
}

impl MigrationParticipant {
    pub fn new(
        settings: Arc<VmSettings>,
        part: MigrationRole,
        machine: Option<Arc<dyn RunningVm>>,
        orders_receiver: watch::Receiver<RunOrders>,
        switch_over: SwitchOver,
    ) -> MigrationParticipant {
        let cost = MigrationCost::default();
        let (link, channel) = (None, None);
        MigrationParticipant {
            settings,
            part,
            machine,
            cost,
            link,
            log_credit: 0,
            is_stuck: false,
            channel,
            switch_over,
            orders_receiver,
            granted: None,
        }
    }

    /// Runs the migration state machine to completion, executing its actions.
    pub async fn settle(&mut self, mut work: CopyWork) -> MigrationResult {
        let mut state = MigrationMachineState::New;
        let mut event = match work {
            CopyWork::Send(_) | CopyWork::Receive(_) => MigrationInput::Begin,
            CopyWork::Nothing => {
                MigrationInput::Trouble("a node restarted during the migration".to_owned())
            }
        };
        loop {
            let action;
            (state, action) = state_machine::step(self.part.side, state, event);
            event = match action {
                MigrationAction::Look => self.read_decision().await,
                MigrationAction::Copy => {
                    let copied = match &mut work {
                        CopyWork::Send(sending) => sending.copy(self).await,
                        CopyWork::Receive(receiving) => receiving.copy(self).await,
                        CopyWork::Nothing => Err(MigrationError::NothingToCopy),
                    };
                    copied.map_or_else(|error| self.abort(&error), |()| MigrationInput::Copied)
                }
                MigrationAction::Propose(decision) => self.propose(decision).await,
                MigrationAction::GoOn => self.resume_vm().await,
                MigrationAction::LetGo => self.release_vm().await,
                MigrationAction::Tell(outcome) => {
                    if (self.part.side, outcome.decision)
                        == (MigrationSide::Target, MigrationDecision::Moved)
                    {
                        self.describe_copies().await;
                    }
                    return outcome;
                }
            };
        }
    }

    fn abort(&mut self, error: &MigrationError) -> MigrationInput {
        let reason = error.to_string();
        if let Some(channel) = self.channel.take() {
            channel.give_up(&reason);
        }
        MigrationInput::Trouble(reason)
    }

    async fn read_decision(&self) -> MigrationInput {
        let (directory, number) = (self.settings.directory.clone(), self.part.order.number);
        match off_thread(move || decision::read(&directory, number)).await {
            Ok(Some(decision)) => MigrationInput::Decided(decision),
            Ok(None) => MigrationInput::Undecided,
            Err(error) => MigrationInput::Trouble(format!("the datastore failed: {error}")),
        }
    }

    async fn propose(&mut self, decision: MigrationDecision) -> MigrationInput {
        let decision = self.granted(decision).await;
        let (directory, number) = (self.settings.directory.clone(), self.part.order.number);
        match off_thread(move || decision::propose(&directory, number, decision)).await {
            Ok(Some(decision)) => MigrationInput::Decided(decision),
            // The container was removed, so neither host may resume the run.
            Ok(None) => MigrationInput::Decided(self.part.side.loses_by()),
            Err(error) => {
                let container = self.settings.container;
                tracing::error!(%container, %number, %error,
                    "cannot record the migration decision; will retry");
                tokio::time::sleep(RETRY).await;
                MigrationInput::Undecided
            }
        }
    }

    async fn resume_vm(&mut self) -> MigrationInput {
        let Some(machine) = &self.machine else { return MigrationInput::Acted };
        let (resumed, channel) = (machine.go_on().await, self.channel.take());
        self.switch_over.resumed(self.part.side).await;
        match (resumed, channel) {
            (Ok(()), Some(channel)) => receiving::finish_handover(channel, &mut self.cost).await,
            (Ok(()), None) => {}
            (Err(error), _) => {
                let (container, number) = (self.settings.container, self.part.order.number);
                tracing::error!(%container, %number, %error, "cannot resume the VM");
                self.is_stuck = true;
            }
        }
        MigrationInput::Acted
    }

    async fn release_vm(&mut self) -> MigrationInput {
        self.switch_over.released(self.part.side).await;
        if let Some(machine) = self.machine.take() {
            // Power off this host's VM without an orderly hypervisor shutdown, because the other
            // host owns the disks.
            machine.cut_power().await;
            machine.ended().await;
        }
        MigrationInput::Acted
    }
}
