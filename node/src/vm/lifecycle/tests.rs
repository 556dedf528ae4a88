//! Tests that, for any sequence of events, a run ends and reports exactly one exit or start
//! failure.

mod migration;
mod random;

use super::*;
use std::time::Duration;

const STOP: StopOrder = StopOrder { signal: 15, grace_seconds: Some(10) };

fn exit(code: i32) -> Exit {
    Exit { code, oom_killed: false, error: String::new() }
}

/// Drives a lifecycle with events and records its actions.
#[derive(Debug)]
struct Run {
    state: LifecycleState,
    now: u64,
    actions: Vec<LifecycleAction>,
}

impl Run {
    fn new() -> Run {
        Run { state: LifecycleState::New, now: 1000, actions: vec![] }
    }

    fn after(events: impl IntoIterator<Item = LifecycleEvent>) -> Run {
        let mut run = Run::new();
        for event in events {
            run.on(event);
        }
        run
    }

    fn on(&mut self, event: LifecycleEvent) -> Vec<LifecycleAction> {
        self.now += 1;
        let state = std::mem::replace(&mut self.state, LifecycleState::New);
        let (state, actions) = step(state, event, Timestamp(self.now), &Deadlines::default());
        self.state = state;
        self.actions.extend(actions.clone());
        actions
    }

    fn running() -> Run {
        Run::after([
            LifecycleEvent::Begin,
            LifecycleEvent::Machine(HypervisorEvent::Prepared),
            LifecycleEvent::Machine(HypervisorEvent::SlotTaken),
            LifecycleEvent::Machine(HypervisorEvent::Launched),
            LifecycleEvent::Agent(GuestAgentEvent::Idle),
            LifecycleEvent::Agent(GuestAgentEvent::ProcessStarted),
        ])
    }

    fn reported_outcomes(&self) -> Vec<&RunOutcome> {
        let outcomes = self.actions.iter().filter_map(|action| match action {
            LifecycleAction::TellEnded(verdict) => Some(verdict),
            LifecycleAction::FindWhatIsLeft
            | LifecycleAction::Prepare
            | LifecycleAction::Queue
            | LifecycleAction::Launch
            | LifecycleAction::Connect
            | LifecycleAction::SetUp
            | LifecycleAction::Signal(_)
            | LifecycleAction::Arm(..)
            | LifecycleAction::Disarm(_)
            | LifecycleAction::AskExecuting
            | LifecycleAction::LookForEnd
            | LifecycleAction::PowerOff
            | LifecycleAction::SeekEnd
            | LifecycleAction::Record(_)
            | LifecycleAction::TellStarted(_)
            | LifecycleAction::Send
            | LifecycleAction::GiveUp
            | LifecycleAction::Leave
            | LifecycleAction::Clean
            | LifecycleAction::Finish => None,
        });
        outcomes.collect()
    }
}

fn vm_gone() -> LifecycleEvent {
    LifecycleEvent::Machine(HypervisorEvent::Gone { last_words: "Kernel panic".to_owned() })
}

#[test]
fn ordinary_run_reports_start_and_exit() {
    let mut run = Run::running();
    run.on(LifecycleEvent::Agent(GuestAgentEvent::ProcessExited(exit(7))));
    assert_eq!(run.actions.last(), Some(&LifecycleAction::PowerOff));
    run.on(vm_gone());
    run.on(LifecycleEvent::Chore(TaskEvent::Recorded));
    run.on(LifecycleEvent::Chore(TaskEvent::Told));
    run.on(LifecycleEvent::Chore(TaskEvent::Cleaned));
    assert!(run.state.is_done());
    assert!(run.actions.contains(&LifecycleAction::TellStarted(Timestamp(1006))));
    let expected =
        RunOutcome { kind: RunOutcomeKind::Exited, exit: exit(7), finished_at: Timestamp(1007) };
    assert_eq!(run.reported_outcomes(), [&expected]);
}

#[test]
fn stop_escalates_from_signal_to_sigkill_to_power_off() {
    let mut run = Run::running();
    let actions = run.on(LifecycleEvent::Order(OrderEvent::Stop(STOP)));
    let grace = Duration::from_secs(10);
    assert_eq!(actions, [LifecycleAction::Signal(15), LifecycleAction::Arm(Timer::Grace, grace)]);
    assert_eq!(
        run.on(LifecycleEvent::Order(OrderEvent::Stop(STOP))),
        [],
        "a repeated stop order has no effect"
    );
    let killed = run.on(LifecycleEvent::Expired(Timer::Grace));
    assert_eq!(killed[0], LifecycleAction::Signal(9));
    assert_eq!(run.on(LifecycleEvent::Expired(Timer::End)), [LifecycleAction::LookForEnd]);
    let cut = run.on(LifecycleEvent::Machine(HypervisorEvent::EndLogged(false)));
    assert_eq!(cut.last(), Some(&LifecycleAction::PowerOff));
    run.on(vm_gone());
    run.on(LifecycleEvent::Sought(None));
    run.on(LifecycleEvent::Chore(TaskEvent::Recorded));
    assert_eq!(run.reported_outcomes()[0].exit.code, 137);
    assert!(run.reported_outcomes()[0].exit.may_have_lost_writes());
}

/// Returns a run whose process was killed and whose guest is still flushing its disks.
fn settling() -> Run {
    let mut run = Run::running();
    run.on(LifecycleEvent::Order(OrderEvent::Stop(StopOrder { signal: 9, grace_seconds: None })));
    run.on(LifecycleEvent::Expired(Timer::End));
    let actions = run.on(LifecycleEvent::Machine(HypervisorEvent::EndLogged(true)));
    assert_eq!(actions, [LifecycleAction::Arm(Timer::End, Deadlines::default().silence)]);
    run
}

#[test]
fn flushing_guest_is_not_powered_off() {
    let mut run = settling();
    assert_eq!(run.on(LifecycleEvent::Order(OrderEvent::Stop(STOP))), []);
    let actions = run.on(LifecycleEvent::Agent(GuestAgentEvent::ProcessExited(exit(137))));
    assert_eq!(actions.last(), Some(&LifecycleAction::PowerOff));
    run.on(vm_gone());
    run.on(LifecycleEvent::Chore(TaskEvent::Recorded));
    assert_eq!(run.reported_outcomes()[0].exit, exit(137));
}

#[test]
fn flush_timeout_is_reported_as_possible_data_loss() {
    let mut run = settling();
    let actions = run.on(LifecycleEvent::Expired(Timer::End));
    assert_eq!(actions.last(), Some(&LifecycleAction::PowerOff));
    run.on(vm_gone());
    run.on(LifecycleEvent::Sought(Some((exit(137), Timestamp(5)))));
    run.on(LifecycleEvent::Chore(TaskEvent::Recorded));
    let exit_status = &run.reported_outcomes()[0].exit;
    assert!(
        exit_status.code == 137 && exit_status.error.contains("may be lost"),
        "{exit_status:?}"
    );
}

#[test]
fn lost_output_is_reported_with_exit() {
    let mut run = Run::running();
    run.on(LifecycleEvent::Agent(GuestAgentEvent::ProcessExited(exit(0))));
    run.on(LifecycleEvent::Machine(HypervisorEvent::OutputLost));
    run.on(vm_gone());
    run.on(LifecycleEvent::Chore(TaskEvent::Recorded));
    let exit_status = &run.reported_outcomes()[0].exit;
    assert!(exit_status.code == 0 && exit_status.error.contains("datastore"), "{exit_status:?}");
}

#[test]
fn stop_without_grace_period_waits_indefinitely() {
    let mut run = Run::running();
    let unlimited = StopOrder { signal: 15, grace_seconds: None };
    let actions = run.on(LifecycleEvent::Order(OrderEvent::Stop(unlimited)));
    assert_eq!(actions, [LifecycleAction::Signal(15), LifecycleAction::Disarm(Timer::Grace)]);
    let immediate = StopOrder { signal: 15, grace_seconds: Some(0) };
    let actions = run.on(LifecycleEvent::Order(OrderEvent::Stop(immediate)));
    assert_eq!(actions[1], LifecycleAction::Arm(Timer::Grace, Duration::ZERO));
}

#[test]
fn stop_during_setup_signals_process_after_start() {
    let mut run = Run::after([
        LifecycleEvent::Begin,
        LifecycleEvent::Machine(HypervisorEvent::Prepared),
        LifecycleEvent::Machine(HypervisorEvent::SlotTaken),
        LifecycleEvent::Machine(HypervisorEvent::Launched),
        LifecycleEvent::Agent(GuestAgentEvent::Idle),
        LifecycleEvent::Order(OrderEvent::Stop(STOP)),
    ]);
    let actions = run.on(LifecycleEvent::Agent(GuestAgentEvent::ProcessStarted));
    let reported_at =
        actions.iter().position(|action| matches!(action, LifecycleAction::TellStarted(_)));
    let signalled_at = actions.iter().position(|action| *action == LifecycleAction::Signal(15));
    assert!(reported_at.is_some() && reported_at < signalled_at, "{actions:?}");
}

#[test]
fn stop_before_launch_fails_start_without_launching() {
    let mut run =
        Run::after([LifecycleEvent::Begin, LifecycleEvent::Order(OrderEvent::Stop(STOP))]);
    let actions = run.on(LifecycleEvent::Machine(HypervisorEvent::Prepared));
    let [LifecycleAction::Record(verdict)] = &actions[..] else { panic!("{actions:?}") };
    assert_eq!((verdict.kind, verdict.exit.code), (RunOutcomeKind::StartFailed, 143));
}

#[test]
fn kill_while_queued_for_boot_ends_run_immediately() {
    let mut run =
        Run::after([LifecycleEvent::Begin, LifecycleEvent::Machine(HypervisorEvent::Prepared)]);
    assert_eq!(run.actions.last(), Some(&LifecycleAction::Queue));
    let actions = run.on(LifecycleEvent::Order(OrderEvent::Kill));
    assert!(matches!(&actions[..], [LifecycleAction::Record(_)]), "{actions:?}");
    assert_eq!(
        run.on(LifecycleEvent::Machine(HypervisorEvent::SlotTaken)),
        [],
        "a boot slot granted after the kill is ignored"
    );
}

#[test]
fn guest_panic_output_is_included_in_exit_error() {
    let mut run = Run::running();
    run.on(vm_gone());
    let actions = run.on(LifecycleEvent::Sought(None));
    let [LifecycleAction::Record(verdict)] = &actions[..] else { panic!("{actions:?}") };
    assert_eq!(verdict.exit.code, 255);
    assert!(verdict.exit.error.ends_with("last output: Kernel panic"), "{verdict:?}");
}

#[test]
fn adopted_run_reports_exit_found_in_log() {
    let mut run = Run::after([
        LifecycleEvent::Adopt,
        LifecycleEvent::Left(PreviousState::Nothing { launched: true }),
    ]);
    assert_eq!(run.actions.last(), Some(&LifecycleAction::SeekEnd));
    run.on(LifecycleEvent::Sought(Some((exit(3), Timestamp(5)))));
    run.on(LifecycleEvent::Chore(TaskEvent::Recorded));
    let expected =
        RunOutcome { kind: RunOutcomeKind::Exited, exit: exit(3), finished_at: Timestamp(5) };
    assert_eq!(run.reported_outcomes(), [&expected]);
}

#[test]
fn unresponsive_agent_causes_power_off_only_if_vm_is_not_paused() {
    let mut run = Run::running();
    assert_eq!(
        run.on(LifecycleEvent::Agent(GuestAgentEvent::Silent)),
        [LifecycleAction::AskExecuting]
    );
    assert_eq!(run.on(LifecycleEvent::Machine(HypervisorEvent::Executing(false))), []);
    let actions = run.on(LifecycleEvent::Machine(HypervisorEvent::Executing(true)));
    assert_eq!(actions.last(), Some(&LifecycleAction::PowerOff));
}

#[test]
fn adopted_run_reports_start_again() {
    let started_at = Some(Timestamp(9));
    let run = Run::after([
        LifecycleEvent::Adopt,
        LifecycleEvent::Left(PreviousState::Machine { started_at }),
    ]);
    let expected = [
        LifecycleAction::FindWhatIsLeft,
        LifecycleAction::TellStarted(Timestamp(9)),
        LifecycleAction::Connect,
    ];
    assert_eq!(run.actions, expected);
}

#[test]
fn adopted_run_whose_process_may_have_started_is_stopped_by_signal() {
    let found = LifecycleEvent::Left(PreviousState::Machine { started_at: None });
    let stop = LifecycleEvent::Order(OrderEvent::Stop(STOP));
    for [first, second] in [[found.clone(), stop.clone()], [stop, found]] {
        let started = LifecycleEvent::Agent(GuestAgentEvent::ProcessStarted);
        let run = Run::after([LifecycleEvent::Adopt, first, second, started]);
        assert!(run.actions.contains(&LifecycleAction::Signal(15)), "{:?}", run.actions);
        assert!(!run.actions.contains(&LifecycleAction::PowerOff), "{:?}", run.actions);
    }
}

#[test]
fn sigkill_interrupts_setup() {
    let mut run = Run::after([
        LifecycleEvent::Adopt,
        LifecycleEvent::Left(PreviousState::Machine { started_at: None }),
        LifecycleEvent::Agent(GuestAgentEvent::Starting),
    ]);
    let kill = StopOrder { signal: 9, grace_seconds: Some(0) };
    let actions = run.on(LifecycleEvent::Order(OrderEvent::Stop(kill)));
    assert!(actions.contains(&LifecycleAction::Signal(9)), "{actions:?}");
    run.on(LifecycleEvent::Agent(GuestAgentEvent::StartFailed(exit(128))));
    run.on(vm_gone());
    run.on(LifecycleEvent::Sought(None));
    run.on(LifecycleEvent::Chore(TaskEvent::Recorded));
    assert_eq!(run.reported_outcomes()[0].exit.code, 137);
}

#[test]
fn adopted_run_that_never_launched_is_started() {
    let run = Run::after([
        LifecycleEvent::Adopt,
        LifecycleEvent::Left(PreviousState::Nothing { launched: false }),
    ]);
    assert_eq!(run.actions, [LifecycleAction::FindWhatIsLeft, LifecycleAction::Prepare]);
}
