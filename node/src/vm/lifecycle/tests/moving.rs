//! Lifecycle tests of outgoing and incoming migrations.

use super::*;

fn sending() -> Run {
    let mut run = Run::running();
    assert_eq!(run.on(LifecycleEvent::Migrating(MigrationEvent::Ordered)), [LifecycleAction::Send]);
    run
}

fn check_that_it_leaves_without_an_end(mut run: Run) {
    assert_eq!(run.on(LifecycleEvent::Chore(TaskEvent::Told)), [LifecycleAction::Clean]);
    assert_eq!(run.on(LifecycleEvent::Chore(TaskEvent::Cleaned)), [LifecycleAction::Finish]);
    assert!(run.state.is_done() && run.told().is_empty());
    assert!(!run.actions.iter().any(|action| matches!(action, LifecycleAction::Record(_))));
}

#[test]
fn a_run_that_moved_has_no_end_here_whatever_happened_meanwhile() {
    let mut run = sending();
    assert_eq!(
        run.on(LifecycleEvent::Agent(GuestAgentEvent::ProcessExited(exit(3)))),
        [LifecycleAction::GiveUp]
    );
    assert_eq!(
        run.on(LifecycleEvent::Order(OrderEvent::Kill)),
        [LifecycleAction::GiveUp, LifecycleAction::PowerOff]
    );
    run.on(gone());
    assert_eq!(run.on(LifecycleEvent::Migrating(MigrationEvent::Moved)), [LifecycleAction::Leave]);
    check_that_it_leaves_without_an_end(run);
}

#[test]
fn nor_has_one_that_never_came() {
    let run = Run::after([
        LifecycleEvent::Adopt,
        LifecycleEvent::Order(OrderEvent::Kill),
        LifecycleEvent::Left(PreviousState::Elsewhere),
    ]);
    check_that_it_leaves_without_an_end(run);
}

#[test]
fn an_end_that_came_meanwhile_is_that_of_a_run_that_stayed() {
    let mut run = sending();
    run.on(LifecycleEvent::Agent(GuestAgentEvent::ProcessExited(exit(3))));
    run.on(gone());
    run.on(LifecycleEvent::Migrating(MigrationEvent::Stayed));
    run.on(LifecycleEvent::Chore(TaskEvent::Recorded));
    assert_eq!(run.told()[0].exit.code, 3);
}

#[test]
fn a_run_that_stayed_is_as_before() {
    let mut run = sending();
    assert_eq!(run.on(LifecycleEvent::Agent(GuestAgentEvent::Silent)), []);
    assert_eq!(run.on(LifecycleEvent::Agent(GuestAgentEvent::ProcessStarted)), []);
    assert_eq!(run.on(LifecycleEvent::Migrating(MigrationEvent::Stayed)), []);
    assert_eq!(run.state, Run::running().state);
}
