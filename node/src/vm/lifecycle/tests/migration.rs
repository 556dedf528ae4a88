//! Lifecycle tests of outgoing and incoming migrations.

use super::*;

fn sending() -> Run {
    let mut run = Run::running();
    assert_eq!(run.on(LifecycleEvent::Migrating(MigrationEvent::Ordered)), [LifecycleAction::Send]);
    run
}

fn assert_finishes_without_exit(mut run: Run) {
    assert_eq!(run.on(LifecycleEvent::Chore(TaskEvent::Told)), [LifecycleAction::Clean]);
    assert_eq!(run.on(LifecycleEvent::Chore(TaskEvent::Cleaned)), [LifecycleAction::Finish]);
    assert!(run.state.is_done() && run.reported_outcomes().is_empty());
    assert!(!run.actions.iter().any(|action| matches!(action, LifecycleAction::Record(_))));
}

#[test]
fn migrated_run_reports_no_exit_despite_exit_or_kill_during_migration() {
    let mut run = sending();
    assert_eq!(
        run.on(LifecycleEvent::Agent(GuestAgentEvent::ProcessExited(exit(3)))),
        [LifecycleAction::GiveUp]
    );
    assert_eq!(
        run.on(LifecycleEvent::Order(OrderEvent::Kill)),
        [LifecycleAction::GiveUp, LifecycleAction::PowerOff]
    );
    run.on(vm_gone());
    assert_eq!(run.on(LifecycleEvent::Migrating(MigrationEvent::Moved)), [LifecycleAction::Leave]);
    assert_finishes_without_exit(run);
}

#[test]
fn aborted_incoming_migration_reports_no_exit() {
    let run = Run::after([
        LifecycleEvent::Adopt,
        LifecycleEvent::Order(OrderEvent::Kill),
        LifecycleEvent::Left(PreviousState::Elsewhere),
    ]);
    assert_finishes_without_exit(run);
}

#[test]
fn exit_during_aborted_migration_is_reported() {
    let mut run = sending();
    run.on(LifecycleEvent::Agent(GuestAgentEvent::ProcessExited(exit(3))));
    run.on(vm_gone());
    run.on(LifecycleEvent::Migrating(MigrationEvent::Stayed));
    run.on(LifecycleEvent::Chore(TaskEvent::Recorded));
    assert_eq!(run.reported_outcomes()[0].exit.code, 3);
}

#[test]
fn aborted_migration_restores_running_state() {
    let mut run = sending();
    assert_eq!(run.on(LifecycleEvent::Agent(GuestAgentEvent::Silent)), []);
    assert_eq!(run.on(LifecycleEvent::Agent(GuestAgentEvent::ProcessStarted)), []);
    assert_eq!(run.on(LifecycleEvent::Migrating(MigrationEvent::Stayed)), []);
    assert_eq!(run.state, Run::running().state);
}
