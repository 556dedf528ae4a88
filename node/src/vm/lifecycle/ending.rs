//! Transitions from power-off to the final report. The process's own exit status takes precedence.

use super::{
    GuestAgentEvent, HypervisorEvent, LifecycleEvent, LifecycleState, LifecycleStep, PowerOffCause,
    exited, record, seek,
};
use berth_model::Timestamp;
use berth_node_hypervisor::Deadlines;

pub(super) fn ending(cause: PowerOffCause, event: LifecycleEvent, now: Timestamp) -> LifecycleStep {
    match event {
        LifecycleEvent::Machine(HypervisorEvent::Gone { last_words }) => match cause {
            PowerOffCause::Known(verdict) => record(verdict),
            PowerOffCause::Ordered { .. }
            | PowerOffCause::BootTimeout
            | PowerOffCause::SetupTimeout
            | PowerOffCause::Silent
            | PowerOffCause::StopTimeout
            | PowerOffCause::LogOverflow
            | PowerOffCause::Broken(_)
            | PowerOffCause::Vanished { .. }
            | PowerOffCause::LostWithHost
            | PowerOffCause::LostDisk => seek(cause, last_words),
        },
        // The container's process exited by itself while the VM was being powered off.
        LifecycleEvent::Agent(GuestAgentEvent::ProcessExited(exit)) => {
            (LifecycleState::Ending { cause: PowerOffCause::Known(exited(exit, now)) }, vec![])
        }
        LifecycleEvent::Machine(HypervisorEvent::OutputLost) => {
            (LifecycleState::Ending { cause: cause.without_all_output() }, vec![])
        }
        LifecycleEvent::Begin
        | LifecycleEvent::Adopt
        | LifecycleEvent::Order(_)
        | LifecycleEvent::Left(_)
        | LifecycleEvent::Machine(_)
        | LifecycleEvent::Agent(_)
        | LifecycleEvent::Sought(_)
        | LifecycleEvent::Expired(_)
        | LifecycleEvent::Migrating(_)
        | LifecycleEvent::Chore(_) => (LifecycleState::Ending { cause }, vec![]),
    }
}

pub(super) fn seeking(
    cause: PowerOffCause,
    last_words: String,
    event: LifecycleEvent,
    now: Timestamp,
    deadlines: &Deadlines,
) -> LifecycleStep {
    match event {
        LifecycleEvent::Sought(Some((exit, at))) => record(exited(cause.qualify(exit), at)),
        LifecycleEvent::Sought(None) => record(cause.verdict(&last_words, now, deadlines)),
        LifecycleEvent::Begin
        | LifecycleEvent::Adopt
        | LifecycleEvent::Order(_)
        | LifecycleEvent::Left(_)
        | LifecycleEvent::Machine(_)
        | LifecycleEvent::Agent(_)
        | LifecycleEvent::Expired(_)
        | LifecycleEvent::Migrating(_)
        | LifecycleEvent::Chore(_) => (LifecycleState::Seeking { cause, last_words }, vec![]),
    }
}
