//! Transitions during a migration. Any event that would end the run here waits for the migration's
//! outcome.

use super::running::running;
use super::{Action, Agent, Chore, Event, Migrating, Order, State, Step, Stopping, step};
use berth_model::Timestamp;
use berth_node_hypervisor::Deadlines;

pub(super) fn sending(
    started_at: Timestamp,
    mut held: Vec<Event>,
    event: Event,
    now: Timestamp,
    deadlines: &Deadlines,
) -> Step {
    let mut actions = Vec::new();
    if event == Event::Migrating(Migrating::Moved) {
        return leave();
    }
    if event == Event::Migrating(Migrating::Stayed) {
        let mut state = State::Running { started_at, stopping: Stopping::No };
        for event in held {
            let (next, more) = step(state, event, now, deadlines);
            state = next;
            actions.extend(more);
        }
        return (state, actions);
    }
    // An agent is silent while its machine is halted, and is asked again.
    let is_expected = matches!(event, Event::Agent(Agent::Silent) | Event::Migrating(_));
    let would = running(started_at, Stopping::No, event.clone(), now, deadlines).1;
    // A guest may say it as often as it likes.
    let is_word = |event: &Event| matches!(event, Event::Agent(_));
    let is_held = held.contains(&event) || (is_word(&event) && held.iter().any(is_word));
    if !is_expected && !would.is_empty() && !is_held {
        actions.push(Action::GiveUp);
        // Right whoever has the run, and not to wait for a datastore.
        actions.extend((event == Event::Order(Order::Kill)).then_some(Action::PowerOff));
        held.push(event);
    }
    (State::Sending { started_at, held }, actions)
}

/// The run is another host's, and no machine of it is here.
pub(super) fn leave() -> Step {
    (State::Leaving, vec![Action::Leave])
}

pub(super) fn leaving(event: &Event) -> Step {
    if *event == Event::Chore(Chore::Told) {
        (State::Leaving, vec![Action::Clean])
    } else if *event == Event::Chore(Chore::Cleaned) {
        (State::Elsewhere, vec![Action::Finish])
    } else {
        (State::Leaving, vec![])
    }
}
