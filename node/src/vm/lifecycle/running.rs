//! Transitions while the process runs: stopping it, and detecting that it cannot be stopped.

use super::{
    GuestAgentEvent, HypervisorEvent, LifecycleAction, LifecycleEvent, LifecycleState,
    LifecycleStep, MigrationEvent, OrderEvent, PowerOffCause, Stopping, Timer, exited, power_off,
    seek,
};
use berth_model::Timestamp;
use berth_model::container::StopOrder;
use berth_node_hypervisor::Deadlines;
use std::time::Duration;

pub(super) const SIGKILL: u8 = 9;

pub(super) fn running(
    started_at: Timestamp,
    stopping: Stopping,
    event: LifecycleEvent,
    now: Timestamp,
    deadlines: &Deadlines,
) -> LifecycleStep {
    let unchanged = (LifecycleState::Running { started_at, stopping }, vec![]);
    match event {
        LifecycleEvent::Order(OrderEvent::Stop(order)) => match stopping {
            Stopping::Killing | Stopping::Settling => unchanged,
            Stopping::Asked(current) if current == order => unchanged,
            Stopping::No | Stopping::Asked(_) => {
                let (stopping, actions) = begin_stop(order, deadlines);
                (LifecycleState::Running { started_at, stopping }, actions)
            }
        },
        LifecycleEvent::Order(OrderEvent::Kill) => {
            power_off(PowerOffCause::Ordered { code: 137, started: true })
        }
        LifecycleEvent::Migrating(MigrationEvent::Ordered) if stopping == Stopping::No => {
            (LifecycleState::Sending { started_at, held: Vec::new() }, vec![LifecycleAction::Send])
        }
        LifecycleEvent::Expired(Timer::Grace) => match stopping {
            Stopping::Asked(_) => {
                let actions = vec![
                    LifecycleAction::Signal(SIGKILL),
                    LifecycleAction::Arm(Timer::End, deadlines.end),
                ];
                (LifecycleState::Running { started_at, stopping: Stopping::Killing }, actions)
            }
            Stopping::No | Stopping::Killing | Stopping::Settling => unchanged,
        },
        LifecycleEvent::Expired(Timer::End) => match stopping {
            Stopping::Killing => (
                LifecycleState::Running { started_at, stopping },
                vec![LifecycleAction::LookForEnd],
            ),
            Stopping::Settling => power_off(PowerOffCause::StopTimeout),
            Stopping::No | Stopping::Asked(_) => unchanged,
        },
        LifecycleEvent::Machine(HypervisorEvent::EndLogged(ended)) => match stopping {
            // The log shows that the killed process has exited. The guest agent reports that only
            // after flushing its disks, so allow more time.
            Stopping::Killing if ended => {
                let actions = vec![LifecycleAction::Arm(Timer::End, deadlines.silence)];
                (LifecycleState::Running { started_at, stopping: Stopping::Settling }, actions)
            }
            Stopping::Killing => power_off(PowerOffCause::StopTimeout),
            Stopping::No | Stopping::Asked(_) | Stopping::Settling => unchanged,
        },
        LifecycleEvent::Machine(HypervisorEvent::Gone { last_words }) => {
            seek(PowerOffCause::Vanished { started: true }, last_words)
        }
        LifecycleEvent::Machine(HypervisorEvent::Executing(true)) => {
            power_off(PowerOffCause::Silent)
        }
        LifecycleEvent::Machine(HypervisorEvent::LostDisk) => power_off(PowerOffCause::LostDisk),
        LifecycleEvent::Machine(HypervisorEvent::LogOverflow) => {
            power_off(PowerOffCause::LogOverflow)
        }
        LifecycleEvent::Agent(GuestAgentEvent::ProcessExited(exit)) => {
            power_off(PowerOffCause::Known(exited(exit, now)))
        }
        LifecycleEvent::Agent(GuestAgentEvent::Silent) => {
            (LifecycleState::Running { started_at, stopping }, vec![LifecycleAction::AskExecuting])
        }
        LifecycleEvent::Agent(GuestAgentEvent::Broken(text)) => {
            power_off(PowerOffCause::Broken(text))
        }
        LifecycleEvent::Agent(GuestAgentEvent::Idle | GuestAgentEvent::Starting) => {
            power_off(PowerOffCause::Broken("it lost track of its container".to_owned()))
        }
        LifecycleEvent::Agent(
            GuestAgentEvent::ProcessStarted | GuestAgentEvent::StartFailed(_),
        )
        | LifecycleEvent::Begin
        | LifecycleEvent::Adopt
        | LifecycleEvent::Left(_)
        | LifecycleEvent::Machine(_)
        | LifecycleEvent::Sought(_)
        | LifecycleEvent::Expired(_)
        | LifecycleEvent::Migrating(_)
        | LifecycleEvent::Chore(_) => unchanged,
    }
}

pub(super) fn begin_stop(
    order: StopOrder,
    deadlines: &Deadlines,
) -> (Stopping, Vec<LifecycleAction>) {
    if order.signal == SIGKILL {
        let actions = vec![
            LifecycleAction::Disarm(Timer::Grace),
            LifecycleAction::Signal(SIGKILL),
            LifecycleAction::Arm(Timer::End, deadlines.end),
        ];
        return (Stopping::Killing, actions);
    }
    let timer = match order.grace_seconds {
        Some(seconds) => LifecycleAction::Arm(Timer::Grace, Duration::from_secs(seconds.into())),
        None => LifecycleAction::Disarm(Timer::Grace),
    };
    (Stopping::Asked(order), vec![LifecycleAction::Signal(order.signal), timer])
}
