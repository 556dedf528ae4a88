//! One host's side of a live migration (see [`berth_model::migration`]).
//!
//! ```text
//!  source:  VM ─► sending ─► channel ═ streams ═ channel ─► receiving ─► VM  :target
//!                    └──────────────► decision ◄───────────────┘
//! ```
//!
//! | module | purpose |
//! |---|---|
//! | `course` | the state machine; pure |
//! | `decision` | the record on the datastore of which host owns the run |
//! | `leave` | the ownership protocol for hosts without a shared directory |
//! | `luggage`, `files`, `relay` | storage migration: disks and files |
//! | `sending`, `receiving` | the source and target halves of the protocol |
//! | `passage` | the channel to the other node, connected by streams |
//! | `patience` | the conditions that abort a migration |
//!
//! A VM paused for a migration resumes only on the host that the decision names. The other VM is
//! gone before any outcome is reported.
//!
//! The caller reports the outcome. A migration cannot finish without the datastore, because only
//! the decision stored there counts.

pub mod course;
mod decision;
mod files;
mod leave;
mod luggage;
mod passage;
mod patience;
mod receiving;
mod relay;
mod sending;

pub use course::{Decision, Outcome, Side};
pub use passage::{Conduit, Passage, Passages};
pub(super) use patience::Patience;
pub(super) use receiving::Receiving;
pub(super) use sending::Sending;

use super::handle::Wishes;
use super::records::off_thread;
use crate::vm_settings::VmSettings;
use crate::volumes::twins::Twin;
use berth_model::handover::AgentLink;
use berth_model::migration::{MigrationCost, MigrationNumber, MigrationOrder};
use berth_model::{ContainerId, Fact, HostId};
use berth_node_hypervisor::RunningVm;
use course::{Action, Event, State};
use serde::{Deserialize, Serialize};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Between attempts to reach the datastore.
const RETRY: Duration = Duration::from_millis(500);

/// This host's role in a particular migration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    pub side: Side,
    pub order: MigrationOrder,
}

/// The migration instructions given to a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Migration {
    pub part: Part,
    pub passages: Passages,
    /// Of the volumes that are copied.
    pub twins: Vec<Twin>,
}

/// The owner of a run, as far as this host knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Whereabouts {
    Here,
    /// A migration is not decided yet.
    Open,
    At(HostId),
}

/// This host's resources for a run while the migration is undecided.
pub(super) struct Party {
    pub settings: Arc<VmSettings>,
    pub part: Part,
    pub machine: Option<Arc<dyn RunningVm>>,
    pub cost: MigrationCost,
    /// What the source has said of it.
    pub link: Option<Box<AgentLink>>,
    pub log_credit: u64,
    /// The run is this host's, and its machine did not go on when it was told to.
    pub is_stuck: bool,
    conduit: Option<Conduit>,
    wished: watch::Receiver<Wishes>,
    /// What a target has found that its source decided.
    granted: Option<Decision>,
}

/// The copy work of this side.
pub(super) enum Work {
    Send(Sending),
    Receive(Receiving),
    /// An earlier node had begun it.
    Nothing,
}

/// For a host that has nothing of the run; `directory` is the container VM's.
pub async fn settle_without_run(
    directory: PathBuf,
    container: ContainerId,
    number: MigrationNumber,
    reason: String,
) -> io::Result<Fact> {
    let decided = off_thread(move || decision::propose(&directory, number, Decision::Stayed));
    let decision = decided.await?.unwrap_or(Decision::Stayed);
    Ok(Outcome { decision, reason }.fact(container, number, MigrationCost::default()))
}

impl Part {
    /// Where the run is after this.
    pub fn whereabouts(&self, decision: Decision) -> Whereabouts {
        match (self.side.keeps(decision), self.side) {
            (true, _) => Whereabouts::Here,
            (false, Side::Source) => Whereabouts::At(self.order.to),
            (false, Side::Target) => Whereabouts::At(self.order.from),
        }
    }
}

impl Party {
    pub fn new(
        settings: Arc<VmSettings>,
        part: Part,
        machine: Option<Arc<dyn RunningVm>>,
        wished: watch::Receiver<Wishes>,
    ) -> Party {
        let cost = MigrationCost::default();
        let (link, conduit) = (None, None);
        Party {
            settings,
            part,
            machine,
            cost,
            link,
            log_credit: 0,
            is_stuck: false,
            conduit,
            wished,
            granted: None,
        }
    }

    /// Carries out what the course says, to its end.
    pub async fn settle(&mut self, mut work: Work) -> Outcome {
        let mut state = State::New;
        let mut event = match work {
            Work::Send(_) | Work::Receive(_) => Event::Begin,
            Work::Nothing => Event::Trouble("a node restarted during the migration".to_owned()),
        };
        loop {
            let action;
            (state, action) = course::step(self.part.side, state, event);
            event = match action {
                Action::Look => self.look().await,
                Action::Copy => {
                    let copied = match &mut work {
                        Work::Send(sending) => sending.copy(self).await,
                        Work::Receive(receiving) => receiving.copy(self).await,
                        Work::Nothing => Err("there is nothing to copy".to_owned()),
                    };
                    copied.map_or_else(|reason| self.give_up(reason), |()| Event::Copied)
                }
                Action::Propose(decision) => self.propose(decision).await,
                Action::GoOn => self.go_on().await,
                Action::LetGo => self.let_go().await,
                Action::Tell(outcome) => {
                    if (self.part.side, outcome.decision) == (Side::Target, Decision::Moved) {
                        self.describe_copies().await;
                    }
                    return outcome;
                }
            };
        }
    }

    fn give_up(&mut self, reason: String) -> Event {
        if let Some(conduit) = self.conduit.take() {
            conduit.give_up(&reason);
        }
        Event::Trouble(reason)
    }

    async fn look(&self) -> Event {
        let (directory, number) = (self.settings.directory.clone(), self.part.order.number);
        match off_thread(move || decision::read(&directory, number)).await {
            Ok(Some(decision)) => Event::Decided(decision),
            Ok(None) => Event::Undecided,
            Err(error) => Event::Trouble(format!("the datastore failed: {error}")),
        }
    }

    async fn propose(&mut self, decision: Decision) -> Event {
        let decision = self.granted(decision).await;
        let (directory, number) = (self.settings.directory.clone(), self.part.order.number);
        match off_thread(move || decision::propose(&directory, number, decision)).await {
            Ok(Some(decision)) => Event::Decided(decision),
            // The container was removed, and nothing of it is to go on.
            Ok(None) => Event::Decided(self.part.side.loses_by()),
            Err(error) => {
                let container = self.settings.container;
                tracing::error!(%container, %number, %error,
                    "cannot record the migration decision; will retry");
                tokio::time::sleep(RETRY).await;
                Event::Undecided
            }
        }
    }

    async fn go_on(&mut self) -> Event {
        let Some(machine) = &self.machine else { return Event::Acted };
        let (went_on, conduit) = (machine.go_on().await, self.conduit.take());
        match (went_on, conduit) {
            (Ok(()), Some(conduit)) => receiving::take_leave(conduit, &mut self.cost).await,
            (Ok(()), None) => {}
            (Err(error), _) => {
                let (container, number) = (self.settings.container, self.part.order.number);
                tracing::error!(%container, %number, %error, "cannot resume the VM");
                self.is_stuck = true;
            }
        }
        Event::Acted
    }

    async fn let_go(&mut self) -> Event {
        if let Some(machine) = self.machine.take() {
            // The disks are not its own.
            machine.cut_power().await;
            machine.ended().await;
        }
        Event::Acted
    }
}
