//! Runs that are sent to another host, or come from one.

use super::*;

fn sending() -> Run {
    let mut run = Run::running();
    assert_eq!(run.on(Event::Migrating(Migrating::Ordered)), [Action::Send]);
    run
}

fn check_that_it_leaves_without_an_end(mut run: Run) {
    assert_eq!(run.on(Event::Chore(Chore::Told)), [Action::Clean]);
    assert_eq!(run.on(Event::Chore(Chore::Cleaned)), [Action::Finish]);
    assert!(run.state.is_done() && run.told().is_empty());
    assert!(!run.actions.iter().any(|action| matches!(action, Action::Record(_))));
}

#[test]
fn a_run_that_moved_has_no_end_here_whatever_happened_meanwhile() {
    let mut run = sending();
    assert_eq!(run.on(Event::Agent(Agent::ProcessExited(exit(3)))), [Action::GiveUp]);
    assert_eq!(run.on(Event::Order(Order::Kill)), [Action::GiveUp, Action::PowerOff]);
    run.on(gone());
    assert_eq!(run.on(Event::Migrating(Migrating::Moved)), [Action::Leave]);
    check_that_it_leaves_without_an_end(run);
}

#[test]
fn nor_has_one_that_never_came() {
    let run = Run::after([Event::Adopt, Event::Order(Order::Kill), Event::Left(Left::Elsewhere)]);
    check_that_it_leaves_without_an_end(run);
}

#[test]
fn an_end_that_came_meanwhile_is_that_of_a_run_that_stayed() {
    let mut run = sending();
    run.on(Event::Agent(Agent::ProcessExited(exit(3))));
    run.on(gone());
    run.on(Event::Migrating(Migrating::Stayed));
    run.on(Event::Chore(Chore::Recorded));
    assert_eq!(run.told()[0].exit.code, 3);
}

#[test]
fn a_run_that_stayed_is_as_before() {
    let mut run = sending();
    assert_eq!(run.on(Event::Agent(Agent::Silent)), []);
    assert_eq!(run.on(Event::Agent(Agent::ProcessStarted)), []);
    assert_eq!(run.on(Event::Migrating(Migrating::Stayed)), []);
    assert_eq!(run.state, Run::running().state);
}
