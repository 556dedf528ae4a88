//! The state machine of one run, from order to terminal fact. Pure:
//! `State x Event -> (State, Vec<Action>)`.
//!
//! ```text
//!  New ─Begin─► Preparing ─Prepared─► Queued ─SlotTaken─► Launching ─Launched─► Booting
//!   │               │ PrepareFailed     │ stop, kill          │ LaunchFailed       │ Idle
//!   │               │                   │                     │                    ▼
//!   │               │                   │                     │                SettingUp
//!   │               ▼                   ▼                     ▼                    │ ProcessStarted
//!   │           Recording ◄─────────────┴─────────────────────┘                    ▼
//!   │            │  ▲  ▲                                                        Running
//!   │   Recorded │  │  └─Sought── Seeking ◄─Gone─┐
//!   │            │  │                            Ending ◄─ from Booting, SettingUp and Running:
//!   │            │  └─── Gone, with the end known┘         the process's end, a kill, a deadline,
//!   │            ▼                                         or a stop before there is a process
//!   │         Telling ─Told─► Cleaning ─Cleaned─► Done
//!   │            ▲
//!   └─Adopt─► Adopting ─► SettingUp or Running (it lives), Seeking (it is gone),
//!                         Preparing (it never was), Telling (its end was recorded)
//! ```
//!
//! A VM that stops on its own moves the run from its current state to Seeking.
//!
//! ```text
//!  Running ─Ordered─► Sending ─Moved─► Leaving ─Told, Cleaned─► Elsewhere
//!     ▲─────Stayed───────┘                ▲── Adopting, also the first state of an incoming run
//! ```
//!
//! A stop signals the process, kills it after the grace period, and powers the VM off if that fails
//! too. Before the setup has begun, a stop powers the VM off at once. After the process has exited,
//! the guest gets time to flush its writes. A kill cuts the power, and is for fences and for runs
//! whose disks are all deleted.
//!
//! Guarantees:
//! - Every run that does not migrate away ends in exactly one terminal fact.
//! - That fact is reported only after the run's VM is gone and its exit is recorded.
//! - In any state, a kill ends the run as soon as the pending operations return.
//! - The process's own exit status is reported whenever it is known.
//!
//! Tests check these guarantees. The state machine does no I/O and knows time only from events.

mod ending;
mod event;
mod migration;
mod outcome;
mod running;
mod starting;

pub use event::{
    GuestAgentEvent, HypervisorEvent, LifecycleAction, LifecycleEvent, MigrationEvent, OrderEvent,
    PreviousState, TaskEvent, Timer,
};
pub use outcome::{PowerOffCause, RunOutcome, RunOutcomeKind};

use berth_model::container::StopOrder;
use berth_model::{Exit, Timestamp};
use berth_node_hypervisor::Deadlines;

#[doc(hidden)]
pub use crate::compat::in_vm_lifecycle::*;

/// The state of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LifecycleState {
    New,
    /// A node that was started again looks for what is left of the run.
    Adopting {
        wish: DeferredOrder,
    },
    /// The delta disk is made.
    Preparing {
        wish: DeferredOrder,
    },
    /// Others boot, and a host that boots too many at once boots none in time.
    Queued,
    /// The hypervisor starts.
    Launching {
        wish: DeferredOrder,
    },
    /// The machine runs, its agent has not been heard.
    Booting,
    /// The agent was told what to run.
    SettingUp {
        stop: Option<StopOrder>,
    },
    Running {
        started_at: Timestamp,
        stopping: Stopping,
    },
    /// It is open whether it goes on at another host; what would end it is `held` until that is known.
    Sending {
        started_at: Timestamp,
        held: Vec<LifecycleEvent>,
    },
    /// It is another host's, and has no end here.
    Leaving,
    Elsewhere,
    /// The power goes off.
    Ending {
        cause: PowerOffCause,
    },
    /// The machine is gone, and the log is searched for how its process ended.
    Seeking {
        cause: PowerOffCause,
        last_words: String,
    },
    Recording {
        verdict: RunOutcome,
    },
    Telling {
        verdict: RunOutcome,
    },
    Cleaning {
        verdict: RunOutcome,
    },
    Done {
        verdict: RunOutcome,
    },
}

/// An order that arrived when it could not be acted on yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeferredOrder {
    Run,
    Stop(StopOrder),
    Kill,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stopping {
    No,
    /// The signal was sent; the grace, if there is one, is counted.
    Asked(StopOrder),
    /// SIGKILL was sent.
    Killing,
    /// The log says that the process ended: the guest puts its disks to rest.
    Settling,
}

/// The result of one transition: the next state and its actions.
type LifecycleStep = (LifecycleState, Vec<LifecycleAction>);

/// What follows from `event`, which happened at `now` by the host's clock. Total: an event that means
/// nothing in a state changes nothing.
pub fn step(
    state: LifecycleState,
    event: LifecycleEvent,
    now: Timestamp,
    deadlines: &Deadlines,
) -> LifecycleStep {
    match state {
        LifecycleState::New => starting::new(event),
        LifecycleState::Adopting { wish } => starting::adopting(wish, event, now, deadlines),
        LifecycleState::Preparing { wish } => starting::preparing(wish, event, now, deadlines),
        LifecycleState::Queued => starting::queued(event, now, deadlines),
        LifecycleState::Launching { wish } => starting::launching(wish, event, now, deadlines),
        LifecycleState::Booting => starting::booting(event, now, deadlines),
        LifecycleState::SettingUp { stop } => starting::setting_up(stop, event, now, deadlines),
        LifecycleState::Running { started_at, stopping } => {
            running::running(started_at, stopping, event, now, deadlines)
        }
        LifecycleState::Sending { started_at, held } => {
            migration::sending(started_at, held, event, now, deadlines)
        }
        LifecycleState::Leaving => migration::leaving(&event),
        LifecycleState::Elsewhere => (LifecycleState::Elsewhere, vec![]),
        LifecycleState::Ending { cause } => ending::ending(cause, event, now),
        LifecycleState::Seeking { cause, last_words } => {
            ending::seeking(cause, last_words, event, now, deadlines)
        }
        LifecycleState::Recording { verdict } => {
            if event == LifecycleEvent::Chore(TaskEvent::Recorded) {
                reporting(verdict)
            } else {
                (LifecycleState::Recording { verdict }, vec![])
            }
        }
        LifecycleState::Telling { verdict } => {
            if event == LifecycleEvent::Chore(TaskEvent::Told) {
                (LifecycleState::Cleaning { verdict }, vec![LifecycleAction::Clean])
            } else {
                (LifecycleState::Telling { verdict }, vec![])
            }
        }
        LifecycleState::Cleaning { verdict } => {
            if event == LifecycleEvent::Chore(TaskEvent::Cleaned) {
                (LifecycleState::Done { verdict }, vec![LifecycleAction::Finish])
            } else {
                (LifecycleState::Cleaning { verdict }, vec![])
            }
        }
        LifecycleState::Done { verdict } => (LifecycleState::Done { verdict }, vec![]),
    }
}

fn power_off(cause: PowerOffCause) -> LifecycleStep {
    let mut actions: Vec<LifecycleAction> =
        Timer::ALL.into_iter().map(LifecycleAction::Disarm).collect();
    actions.push(LifecycleAction::PowerOff);
    (LifecycleState::Ending { cause }, actions)
}

fn seek(cause: PowerOffCause, last_words: String) -> LifecycleStep {
    let mut actions: Vec<LifecycleAction> =
        Timer::ALL.into_iter().map(LifecycleAction::Disarm).collect();
    actions.push(LifecycleAction::SeekEnd);
    (LifecycleState::Seeking { cause, last_words }, actions)
}

fn record(verdict: RunOutcome) -> LifecycleStep {
    (LifecycleState::Recording { verdict: verdict.clone() }, vec![LifecycleAction::Record(verdict)])
}

fn reporting(verdict: RunOutcome) -> LifecycleStep {
    (
        LifecycleState::Telling { verdict: verdict.clone() },
        vec![LifecycleAction::TellEnded(verdict)],
    )
}

fn start_failed(exit: Exit, now: Timestamp) -> RunOutcome {
    RunOutcome { kind: RunOutcomeKind::StartFailed, exit, finished_at: now }
}

fn exited(exit: Exit, at: Timestamp) -> RunOutcome {
    RunOutcome { kind: RunOutcomeKind::Exited, exit, finished_at: at }
}

impl LifecycleState {
    /// Whether nothing of the run is left to be done.
    pub fn is_done(&self) -> bool {
        matches!(self, LifecycleState::Done { .. } | LifecycleState::Elsewhere)
    }
}

#[cfg(test)]
mod tests;
