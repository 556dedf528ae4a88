//! Transitions from the order to a running process, including start-up failures.

use super::migration::leave;
use super::running::{SIGKILL, begin_stop};
use super::{
    DeferredOrder, GuestAgentEvent, HypervisorEvent, LifecycleAction, LifecycleEvent,
    LifecycleState, LifecycleStep, OrderEvent, PowerOffCause, PreviousState, Stopping, Timer,
    exited, power_off, record, reporting, seek, start_failed,
};
use berth_model::Timestamp;
use berth_model::container::StopOrder;
use berth_node_hypervisor::Deadlines;

pub(super) fn new(event: LifecycleEvent) -> LifecycleStep {
    match event {
        LifecycleEvent::Begin => {
            (LifecycleState::Preparing { wish: DeferredOrder::Run }, vec![LifecycleAction::Prepare])
        }
        LifecycleEvent::Adopt => (
            LifecycleState::Adopting { wish: DeferredOrder::Run },
            vec![LifecycleAction::FindWhatIsLeft],
        ),
        LifecycleEvent::Order(_)
        | LifecycleEvent::Left(_)
        | LifecycleEvent::Machine(_)
        | LifecycleEvent::Agent(_)
        | LifecycleEvent::Sought(_)
        | LifecycleEvent::Expired(_)
        | LifecycleEvent::Migrating(_)
        | LifecycleEvent::Chore(_) => (LifecycleState::New, vec![]),
    }
}

pub(super) fn adopting(
    deferred: DeferredOrder,
    event: LifecycleEvent,
    now: Timestamp,
    deadlines: &Deadlines,
) -> LifecycleStep {
    match event {
        LifecycleEvent::Order(order) => {
            (LifecycleState::Adopting { wish: deferred.after(&order) }, vec![])
        }
        LifecycleEvent::Left(PreviousState::Recorded(verdict)) => reporting(verdict),
        LifecycleEvent::Left(PreviousState::Elsewhere) => leave(),
        LifecycleEvent::Left(PreviousState::Nothing { launched: false }) => match deferred {
            DeferredOrder::Run => {
                (LifecycleState::Preparing { wish: deferred }, vec![LifecycleAction::Prepare])
            }
            DeferredOrder::Stop(_) | DeferredOrder::Kill => never_started(deferred, now, deadlines),
        },
        LifecycleEvent::Left(PreviousState::Nothing { launched: true }) => {
            // The run's VM was launched but is gone, so search the log for the process's exit
            // status. Without one, the run is reported as lost, which is safer than assuming that
            // the process never ran.
            seek(PowerOffCause::LostWithHost, String::new())
        }
        LifecycleEvent::Left(PreviousState::Machine { started_at }) => match (deferred, started_at)
        {
            (DeferredOrder::Kill, _) => {
                power_off(PowerOffCause::Ordered { code: 137, started: started_at.is_some() })
            }
            // No start is recorded, but the process may have started while no node was running.
            // Resume in `SettingUp`, where a stop goes through the guest agent instead of cutting
            // the power.
            (DeferredOrder::Run, None) => {
                (LifecycleState::SettingUp { stop: None }, boot(deadlines).1)
            }
            (DeferredOrder::Stop(order), None) => {
                (LifecycleState::SettingUp { stop: Some(order) }, boot(deadlines).1)
            }
            (DeferredOrder::Run, Some(started_at)) => {
                let actions =
                    vec![LifecycleAction::TellStarted(started_at), LifecycleAction::Connect];
                (LifecycleState::Running { started_at, stopping: Stopping::No }, actions)
            }
            (DeferredOrder::Stop(order), Some(started_at)) => {
                let (stopping, mut actions) = begin_stop(order, deadlines);
                actions.splice(
                    0..0,
                    [LifecycleAction::TellStarted(started_at), LifecycleAction::Connect],
                );
                (LifecycleState::Running { started_at, stopping }, actions)
            }
        },
        LifecycleEvent::Begin
        | LifecycleEvent::Adopt
        | LifecycleEvent::Machine(_)
        | LifecycleEvent::Agent(_)
        | LifecycleEvent::Sought(_)
        | LifecycleEvent::Expired(_)
        | LifecycleEvent::Migrating(_)
        | LifecycleEvent::Chore(_) => (LifecycleState::Adopting { wish: deferred }, vec![]),
    }
}

pub(super) fn preparing(
    deferred: DeferredOrder,
    event: LifecycleEvent,
    now: Timestamp,
    deadlines: &Deadlines,
) -> LifecycleStep {
    match event {
        LifecycleEvent::Order(order) => {
            (LifecycleState::Preparing { wish: deferred.after(&order) }, vec![])
        }
        LifecycleEvent::Machine(HypervisorEvent::Prepared) => match deferred {
            DeferredOrder::Run => (LifecycleState::Queued, vec![LifecycleAction::Queue]),
            DeferredOrder::Stop(_) | DeferredOrder::Kill => never_started(deferred, now, deadlines),
        },
        LifecycleEvent::Machine(HypervisorEvent::PrepareFailed(exit)) => {
            record(start_failed(exit, now))
        }
        LifecycleEvent::Begin
        | LifecycleEvent::Adopt
        | LifecycleEvent::Left(_)
        | LifecycleEvent::Machine(_)
        | LifecycleEvent::Agent(_)
        | LifecycleEvent::Sought(_)
        | LifecycleEvent::Expired(_)
        | LifecycleEvent::Migrating(_)
        | LifecycleEvent::Chore(_) => (LifecycleState::Preparing { wish: deferred }, vec![]),
    }
}

pub(super) fn queued(
    event: LifecycleEvent,
    now: Timestamp,
    deadlines: &Deadlines,
) -> LifecycleStep {
    match event {
        LifecycleEvent::Order(order) => {
            never_started(DeferredOrder::Run.after(&order), now, deadlines)
        }
        LifecycleEvent::Machine(HypervisorEvent::SlotTaken) => {
            (LifecycleState::Launching { wish: DeferredOrder::Run }, vec![LifecycleAction::Launch])
        }
        LifecycleEvent::Begin
        | LifecycleEvent::Adopt
        | LifecycleEvent::Left(_)
        | LifecycleEvent::Machine(_)
        | LifecycleEvent::Agent(_)
        | LifecycleEvent::Sought(_)
        | LifecycleEvent::Expired(_)
        | LifecycleEvent::Migrating(_)
        | LifecycleEvent::Chore(_) => (LifecycleState::Queued, vec![]),
    }
}

pub(super) fn launching(
    deferred: DeferredOrder,
    event: LifecycleEvent,
    now: Timestamp,
    deadlines: &Deadlines,
) -> LifecycleStep {
    match event {
        LifecycleEvent::Order(order) => {
            (LifecycleState::Launching { wish: deferred.after(&order) }, vec![])
        }
        LifecycleEvent::Machine(HypervisorEvent::Launched) => match deferred {
            DeferredOrder::Run => boot(deadlines),
            DeferredOrder::Stop(_) | DeferredOrder::Kill => power_off(deferred.cause()),
        },
        LifecycleEvent::Machine(HypervisorEvent::LaunchFailed(exit)) => {
            record(start_failed(exit, now))
        }
        LifecycleEvent::Begin
        | LifecycleEvent::Adopt
        | LifecycleEvent::Left(_)
        | LifecycleEvent::Machine(_)
        | LifecycleEvent::Agent(_)
        | LifecycleEvent::Sought(_)
        | LifecycleEvent::Expired(_)
        | LifecycleEvent::Migrating(_)
        | LifecycleEvent::Chore(_) => (LifecycleState::Launching { wish: deferred }, vec![]),
    }
}

pub(super) fn booting(
    event: LifecycleEvent,
    now: Timestamp,
    deadlines: &Deadlines,
) -> LifecycleStep {
    match event {
        LifecycleEvent::Order(OrderEvent::Stop(order)) => power_off(stopped_early(order)),
        LifecycleEvent::Order(OrderEvent::Kill) => {
            power_off(PowerOffCause::Ordered { code: 137, started: false })
        }
        LifecycleEvent::Expired(Timer::Boot) => power_off(PowerOffCause::BootTimeout),
        LifecycleEvent::Machine(HypervisorEvent::Gone { last_words }) => {
            seek(PowerOffCause::Vanished { started: false }, last_words)
        }
        LifecycleEvent::Agent(GuestAgentEvent::Idle) => set_up(deadlines),
        LifecycleEvent::Agent(GuestAgentEvent::Starting) => {
            (LifecycleState::SettingUp { stop: None }, await_setup(deadlines))
        }
        LifecycleEvent::Agent(agent_event) => {
            early_agent_event(LifecycleState::Booting, None, agent_event, now, deadlines)
        }
        LifecycleEvent::Machine(HypervisorEvent::LogOverflow) => {
            power_off(PowerOffCause::LogOverflow)
        }
        LifecycleEvent::Begin
        | LifecycleEvent::Adopt
        | LifecycleEvent::Left(_)
        | LifecycleEvent::Machine(_)
        | LifecycleEvent::Sought(_)
        | LifecycleEvent::Expired(_)
        | LifecycleEvent::Migrating(_)
        | LifecycleEvent::Chore(_) => (LifecycleState::Booting, vec![]),
    }
}

pub(super) fn setting_up(
    stop: Option<StopOrder>,
    event: LifecycleEvent,
    now: Timestamp,
    deadlines: &Deadlines,
) -> LifecycleStep {
    match event {
        // The process may start at any moment. Send SIGKILL at once, but defer any other stop
        // signal until the process has started.
        LifecycleEvent::Order(OrderEvent::Stop(order)) => {
            let actions = match order.signal {
                SIGKILL => begin_stop(order, deadlines).1,
                _ => vec![],
            };
            (LifecycleState::SettingUp { stop: Some(order) }, actions)
        }
        LifecycleEvent::Expired(Timer::End)
        | LifecycleEvent::Agent(GuestAgentEvent::StartFailed(_))
            if stop.is_some_and(|order| order.signal == SIGKILL) =>
        {
            power_off(PowerOffCause::Ordered { code: 137, started: false })
        }
        LifecycleEvent::Expired(Timer::Boot) => power_off(PowerOffCause::BootTimeout),
        LifecycleEvent::Agent(GuestAgentEvent::Starting) => {
            (LifecycleState::SettingUp { stop }, await_setup(deadlines))
        }
        LifecycleEvent::Order(OrderEvent::Kill) => {
            power_off(PowerOffCause::Ordered { code: 137, started: false })
        }
        LifecycleEvent::Expired(Timer::Setup) => power_off(PowerOffCause::SetupTimeout),
        LifecycleEvent::Machine(HypervisorEvent::Gone { last_words }) => {
            seek(PowerOffCause::Vanished { started: false }, last_words)
        }
        LifecycleEvent::Machine(HypervisorEvent::LogOverflow) => {
            power_off(PowerOffCause::LogOverflow)
        }
        // The guest agent is still waiting for the container's spec, so the previous node process
        // never delivered the setup message.
        LifecycleEvent::Agent(GuestAgentEvent::Idle) => match stop {
            None => set_up(deadlines),
            Some(order) => power_off(stopped_early(order)),
        },
        LifecycleEvent::Agent(agent_event) => {
            early_agent_event(LifecycleState::SettingUp { stop }, stop, agent_event, now, deadlines)
        }
        LifecycleEvent::Begin
        | LifecycleEvent::Adopt
        | LifecycleEvent::Left(_)
        | LifecycleEvent::Machine(_)
        | LifecycleEvent::Sought(_)
        | LifecycleEvent::Expired(_)
        | LifecycleEvent::Migrating(_)
        | LifecycleEvent::Chore(_) => (LifecycleState::SettingUp { stop }, vec![]),
    }
}

/// Handles a guest agent event that arrives before the process is known to be running.
fn early_agent_event(
    unchanged: LifecycleState,
    stop: Option<StopOrder>,
    agent_event: GuestAgentEvent,
    now: Timestamp,
    deadlines: &Deadlines,
) -> LifecycleStep {
    match agent_event {
        GuestAgentEvent::ProcessStarted => {
            let mut actions = vec![
                LifecycleAction::Disarm(Timer::Boot),
                LifecycleAction::Disarm(Timer::Setup),
                LifecycleAction::TellStarted(now),
            ];
            let stopping = match stop {
                None => Stopping::No,
                Some(order) => {
                    let (stopping, more) = begin_stop(order, deadlines);
                    actions.extend(more);
                    stopping
                }
            };
            (LifecycleState::Running { started_at: now, stopping }, actions)
        }
        GuestAgentEvent::StartFailed(exit) => {
            power_off(PowerOffCause::Known(start_failed(exit, now)))
        }
        GuestAgentEvent::ProcessExited(exit) => power_off(PowerOffCause::Known(exited(exit, now))),
        GuestAgentEvent::Broken(text) => power_off(PowerOffCause::Broken(text)),
        // Ignore these events: the boot or setup timer is already running, and fails the start if
        // the guest makes no progress.
        GuestAgentEvent::Idle | GuestAgentEvent::Starting | GuestAgentEvent::Silent => {
            (unchanged, vec![])
        }
    }
}

fn boot(deadlines: &Deadlines) -> LifecycleStep {
    (
        LifecycleState::Booting,
        vec![LifecycleAction::Connect, LifecycleAction::Arm(Timer::Boot, deadlines.boot)],
    )
}

fn await_setup(deadlines: &Deadlines) -> Vec<LifecycleAction> {
    vec![LifecycleAction::Disarm(Timer::Boot), LifecycleAction::Arm(Timer::Setup, deadlines.setup)]
}

fn set_up(deadlines: &Deadlines) -> LifecycleStep {
    let actions = vec![
        LifecycleAction::Disarm(Timer::Boot),
        LifecycleAction::SetUp,
        LifecycleAction::Arm(Timer::Setup, deadlines.setup),
    ];
    (LifecycleState::SettingUp { stop: None }, actions)
}

fn never_started(deferred: DeferredOrder, now: Timestamp, deadlines: &Deadlines) -> LifecycleStep {
    record(deferred.cause().verdict("", now, deadlines))
}

/// Returns the power-off cause for a stop that arrives before the container's process has started.
/// There is no process to signal, so the exit code is set to 128 plus the signal number.
fn stopped_early(order: StopOrder) -> PowerOffCause {
    PowerOffCause::Ordered { code: 128 + i32::from(order.signal), started: false }
}

impl DeferredOrder {
    /// Returns the order to defer after the new `order` has arrived. A kill is never replaced by a
    /// stop.
    fn after(self, order: &OrderEvent) -> DeferredOrder {
        match (self, order) {
            (DeferredOrder::Kill, _) | (_, OrderEvent::Kill) => DeferredOrder::Kill,
            (DeferredOrder::Run | DeferredOrder::Stop(_), OrderEvent::Stop(order)) => {
                DeferredOrder::Stop(*order)
            }
        }
    }

    fn cause(self) -> PowerOffCause {
        match self {
            DeferredOrder::Stop(order) => stopped_early(order),
            DeferredOrder::Run | DeferredOrder::Kill => {
                PowerOffCause::Ordered { code: 137, started: false }
            }
        }
    }
}
