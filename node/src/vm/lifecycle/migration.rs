//! Transitions during a migration. Any event that would end the run here waits for the migration's
//! outcome.

use super::running::running;
use super::{
    GuestAgentEvent, LifecycleAction, LifecycleEvent, LifecycleState, LifecycleStep,
    MigrationEvent, OrderEvent, Stopping, TaskEvent, step,
};
use berth_model::Timestamp;
use berth_node_hypervisor::Deadlines;

pub(super) fn sending(
    started_at: Timestamp,
    mut held: Vec<LifecycleEvent>,
    event: LifecycleEvent,
    now: Timestamp,
    deadlines: &Deadlines,
) -> LifecycleStep {
    let mut actions = Vec::new();
    if event == LifecycleEvent::Migrating(MigrationEvent::Moved) {
        return leave();
    }
    if event == LifecycleEvent::Migrating(MigrationEvent::Stayed) {
        let mut state = LifecycleState::Running { started_at, stopping: Stopping::No };
        for event in held {
            let (next, more) = step(state, event, now, deadlines);
            state = next;
            actions.extend(more);
        }
        return (state, actions);
    }
    // An unresponsive guest agent does not abort the migration, because the migration pauses the
    // VM. The agent is polled again later.
    let is_expected = matches!(
        event,
        LifecycleEvent::Agent(GuestAgentEvent::Silent) | LifecycleEvent::Migrating(_)
    );
    let would_act = running(started_at, Stopping::No, event.clone(), now, deadlines).1;
    // Defer at most one guest agent event until the migration ends, so that a guest cannot grow the
    // `held` list without limit.
    let is_agent_event = |event: &LifecycleEvent| matches!(event, LifecycleEvent::Agent(_));
    let is_held =
        held.contains(&event) || (is_agent_event(&event) && held.iter().any(is_agent_event));
    if !is_expected && !would_act.is_empty() && !is_held {
        actions.push(LifecycleAction::GiveUp);
        // Carry out a kill at once instead of waiting for the migration's outcome, which needs the
        // datastore. Powering off the local VM is correct whichever host owns the run.
        actions.extend(
            (event == LifecycleEvent::Order(OrderEvent::Kill)).then_some(LifecycleAction::PowerOff),
        );
        held.push(event);
    }
    (LifecycleState::Sending { started_at, held }, actions)
}

/// Transition for a run that belongs to another host and has no VM on this host.
pub(super) fn leave() -> LifecycleStep {
    (LifecycleState::Leaving, vec![LifecycleAction::Leave])
}

pub(super) fn leaving(event: &LifecycleEvent) -> LifecycleStep {
    if *event == LifecycleEvent::Chore(TaskEvent::Told) {
        (LifecycleState::Leaving, vec![LifecycleAction::Clean])
    } else if *event == LifecycleEvent::Chore(TaskEvent::Cleaned) {
        (LifecycleState::Elsewhere, vec![LifecycleAction::Finish])
    } else {
        (LifecycleState::Leaving, vec![])
    }
}
