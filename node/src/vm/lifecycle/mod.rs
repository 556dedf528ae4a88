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
    /// A restarted node is determining the run's previous state.
    Adopting {
        wish: DeferredOrder,
    },
    /// The delta disk is being created.
    Preparing {
        wish: DeferredOrder,
    },
    /// The run waits for a boot slot. Slots limit concurrent boots, because all of them would time
    /// out if a host booted too many VMs at once.
    Queued,
    /// The hypervisor is starting.
    Launching {
        wish: DeferredOrder,
    },
    /// The VM is running, but its guest agent has not responded yet.
    Booting,
    /// The guest agent has been sent the container's spec.
    SettingUp {
        stop: Option<StopOrder>,
    },
    Running {
        started_at: Timestamp,
        stopping: Stopping,
    },
    /// A migration is in progress. Events that would end the run wait in `held` until its outcome
    /// is known.
    Sending {
        started_at: Timestamp,
        held: Vec<LifecycleEvent>,
    },
    /// The run has migrated to another host, so this host reports no exit for it.
    Leaving,
    Elsewhere,
    /// The VM is being powered off.
    Ending {
        cause: PowerOffCause,
    },
    /// The VM has stopped, and the log is being searched for the process's exit status.
    Seeking {
        cause: PowerOffCause,
        last_words: String,
    },
    Recording {
        verdict: RunOutcome,
    },
    /// The run's outcome is being reported.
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

/// The order (run, stop or kill) to carry out once the run leaves a state in which it cannot act on
/// orders.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeferredOrder {
    Run,
    Stop(StopOrder),
    Kill,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stopping {
    No,
    /// The stop signal was sent, and the grace period, if any, is running.
    Asked(StopOrder),
    /// SIGKILL was sent.
    Killing,
    /// The log shows that the process has exited, and the guest is flushing its disks.
    Settling,
}

/// The result of one transition: the next state and its actions.
type LifecycleStep = (LifecycleState, Vec<LifecycleAction>);

/// Returns the next state and its actions for `event`, which happened at `now` by the host's clock.
/// The function is total: an event that is irrelevant in a state changes nothing.
pub fn step(
    state: LifecycleState,
    event: LifecycleEvent,
    now: Timestamp,
    deadlines: &Deadlines,
) -> LifecycleStep {
    match state {
        LifecycleState::New => starting::new(event),
        LifecycleState::Adopting { wish: deferred } => {
            starting::adopting(deferred, event, now, deadlines)
        }
        LifecycleState::Preparing { wish: deferred } => {
            starting::preparing(deferred, event, now, deadlines)
        }
        LifecycleState::Queued => starting::queued(event, now, deadlines),
        LifecycleState::Launching { wish: deferred } => {
            starting::launching(deferred, event, now, deadlines)
        }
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
    /// Returns whether the run has reached a final state.
    pub fn is_done(&self) -> bool {
        matches!(self, LifecycleState::Done { .. } | LifecycleState::Elsewhere)
    }
}

#[cfg(test)]
mod tests;
