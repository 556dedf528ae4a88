//! Tests that in every order of events a run ends and produces one terminal fact.

mod moving;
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

    fn told(&self) -> Vec<&RunOutcome> {
        let told = self.actions.iter().filter_map(|action| match action {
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
        told.collect()
    }
}

fn gone() -> LifecycleEvent {
    LifecycleEvent::Machine(HypervisorEvent::Gone { last_words: "Kernel panic".to_owned() })
}

#[test]
fn an_ordinary_run_tells_start_and_exit() {
    let mut run = Run::running();
    run.on(LifecycleEvent::Agent(GuestAgentEvent::ProcessExited(exit(7))));
    assert_eq!(run.actions.last(), Some(&LifecycleAction::PowerOff));
    run.on(gone());
    run.on(LifecycleEvent::Chore(TaskEvent::Recorded));
    run.on(LifecycleEvent::Chore(TaskEvent::Told));
    run.on(LifecycleEvent::Chore(TaskEvent::Cleaned));
    assert!(run.state.is_done());
    assert!(run.actions.contains(&LifecycleAction::TellStarted(Timestamp(1006))));
    let expected =
        RunOutcome { kind: RunOutcomeKind::Exited, exit: exit(7), finished_at: Timestamp(1007) };
    assert_eq!(run.told(), [&expected]);
}

#[test]
fn a_stop_goes_from_signal_over_sigkill_to_the_power() {
    let mut run = Run::running();
    let asked = run.on(LifecycleEvent::Order(OrderEvent::Stop(STOP)));
    let grace = Duration::from_secs(10);
    assert_eq!(asked, [LifecycleAction::Signal(15), LifecycleAction::Arm(Timer::Grace, grace)]);
    assert_eq!(
        run.on(LifecycleEvent::Order(OrderEvent::Stop(STOP))),
        [],
        "the same order again is no news"
    );
    let killed = run.on(LifecycleEvent::Expired(Timer::Grace));
    assert_eq!(killed[0], LifecycleAction::Signal(9));
    assert_eq!(run.on(LifecycleEvent::Expired(Timer::End)), [LifecycleAction::LookForEnd]);
    let cut = run.on(LifecycleEvent::Machine(HypervisorEvent::EndLogged(false)));
    assert_eq!(cut.last(), Some(&LifecycleAction::PowerOff));
    run.on(gone());
    run.on(LifecycleEvent::Sought(None));
    run.on(LifecycleEvent::Chore(TaskEvent::Recorded));
    assert_eq!(run.told()[0].exit.code, 137);
    assert!(run.told()[0].exit.may_have_lost_writes());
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
fn a_guest_that_still_writes_its_disk_keeps_its_power() {
    let mut run = settling();
    assert_eq!(run.on(LifecycleEvent::Order(OrderEvent::Stop(STOP))), []);
    let actions = run.on(LifecycleEvent::Agent(GuestAgentEvent::ProcessExited(exit(137))));
    assert_eq!(actions.last(), Some(&LifecycleAction::PowerOff));
    run.on(gone());
    run.on(LifecycleEvent::Chore(TaskEvent::Recorded));
    assert_eq!(run.told()[0].exit, exit(137));
}

#[test]
fn a_disk_that_never_comes_to_rest_is_told_of() {
    let mut run = settling();
    let actions = run.on(LifecycleEvent::Expired(Timer::End));
    assert_eq!(actions.last(), Some(&LifecycleAction::PowerOff));
    run.on(gone());
    run.on(LifecycleEvent::Sought(Some((exit(137), Timestamp(5)))));
    run.on(LifecycleEvent::Chore(TaskEvent::Recorded));
    let told = &run.told()[0].exit;
    assert!(told.code == 137 && told.error.contains("may be lost"), "{told:?}");
}

#[test]
fn output_that_is_lost_is_told_with_the_end() {
    let mut run = Run::running();
    run.on(LifecycleEvent::Agent(GuestAgentEvent::ProcessExited(exit(0))));
    run.on(LifecycleEvent::Machine(HypervisorEvent::OutputLost));
    run.on(gone());
    run.on(LifecycleEvent::Chore(TaskEvent::Recorded));
    let told = &run.told()[0].exit;
    assert!(told.code == 0 && told.error.contains("datastore"), "{told:?}");
}

#[test]
fn a_stop_without_grace_waits_for_ever() {
    let mut run = Run::running();
    let patient = StopOrder { signal: 15, grace_seconds: None };
    let asked = run.on(LifecycleEvent::Order(OrderEvent::Stop(patient)));
    assert_eq!(asked, [LifecycleAction::Signal(15), LifecycleAction::Disarm(Timer::Grace)]);
    let hurried = StopOrder { signal: 15, grace_seconds: Some(0) };
    let asked = run.on(LifecycleEvent::Order(OrderEvent::Stop(hurried)));
    assert_eq!(asked[1], LifecycleAction::Arm(Timer::Grace, Duration::ZERO));
}

#[test]
fn a_stop_during_setup_asks_the_process_as_soon_as_it_runs() {
    let mut run = Run::after([
        LifecycleEvent::Begin,
        LifecycleEvent::Machine(HypervisorEvent::Prepared),
        LifecycleEvent::Machine(HypervisorEvent::SlotTaken),
        LifecycleEvent::Machine(HypervisorEvent::Launched),
        LifecycleEvent::Agent(GuestAgentEvent::Idle),
        LifecycleEvent::Order(OrderEvent::Stop(STOP)),
    ]);
    let actions = run.on(LifecycleEvent::Agent(GuestAgentEvent::ProcessStarted));
    let told = actions.iter().position(|action| matches!(action, LifecycleAction::TellStarted(_)));
    let asked = actions.iter().position(|action| *action == LifecycleAction::Signal(15));
    assert!(told.is_some() && told < asked, "{actions:?}");
}

#[test]
fn a_stop_before_the_boot_is_over_starts_nothing() {
    let mut run =
        Run::after([LifecycleEvent::Begin, LifecycleEvent::Order(OrderEvent::Stop(STOP))]);
    let actions = run.on(LifecycleEvent::Machine(HypervisorEvent::Prepared));
    let [LifecycleAction::Record(verdict)] = &actions[..] else { panic!("{actions:?}") };
    assert_eq!((verdict.kind, verdict.exit.code), (RunOutcomeKind::StartFailed, 143));
}

#[test]
fn a_kill_while_others_boot_ends_the_run_at_once() {
    let mut run =
        Run::after([LifecycleEvent::Begin, LifecycleEvent::Machine(HypervisorEvent::Prepared)]);
    assert_eq!(run.actions.last(), Some(&LifecycleAction::Queue));
    let actions = run.on(LifecycleEvent::Order(OrderEvent::Kill));
    assert!(matches!(&actions[..], [LifecycleAction::Record(_)]), "{actions:?}");
    assert_eq!(
        run.on(LifecycleEvent::Machine(HypervisorEvent::SlotTaken)),
        [],
        "its turn means nothing any more"
    );
}

#[test]
fn a_guest_that_panics_is_quoted() {
    let mut run = Run::running();
    run.on(gone());
    let actions = run.on(LifecycleEvent::Sought(None));
    let [LifecycleAction::Record(verdict)] = &actions[..] else { panic!("{actions:?}") };
    assert_eq!(verdict.exit.code, 255);
    assert!(verdict.exit.error.ends_with("last output: Kernel panic"), "{verdict:?}");
}

#[test]
fn an_end_that_only_the_log_tells_is_told() {
    let mut run = Run::after([
        LifecycleEvent::Adopt,
        LifecycleEvent::Left(PreviousState::Nothing { launched: true }),
    ]);
    assert_eq!(run.actions.last(), Some(&LifecycleAction::SeekEnd));
    run.on(LifecycleEvent::Sought(Some((exit(3), Timestamp(5)))));
    run.on(LifecycleEvent::Chore(TaskEvent::Recorded));
    let expected =
        RunOutcome { kind: RunOutcomeKind::Exited, exit: exit(3), finished_at: Timestamp(5) };
    assert_eq!(run.told(), [&expected]);
}

#[test]
fn a_silent_agent_is_ended_only_if_its_machine_executes() {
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
fn an_adopted_run_tells_its_start_again() {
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
fn an_adopted_run_whose_start_was_missed_is_stopped_through_its_agent() {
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
fn sigkill_interrupts_a_setup() {
    let mut run = Run::after([
        LifecycleEvent::Adopt,
        LifecycleEvent::Left(PreviousState::Machine { started_at: None }),
        LifecycleEvent::Agent(GuestAgentEvent::Starting),
    ]);
    let kill = StopOrder { signal: 9, grace_seconds: Some(0) };
    let actions = run.on(LifecycleEvent::Order(OrderEvent::Stop(kill)));
    assert!(actions.contains(&LifecycleAction::Signal(9)), "{actions:?}");
    run.on(LifecycleEvent::Agent(GuestAgentEvent::StartFailed(exit(128))));
    run.on(gone());
    run.on(LifecycleEvent::Sought(None));
    run.on(LifecycleEvent::Chore(TaskEvent::Recorded));
    assert_eq!(run.told()[0].exit.code, 137);
}

#[test]
fn a_run_that_was_ordered_but_never_launched_starts_when_adopted() {
    let run = Run::after([
        LifecycleEvent::Adopt,
        LifecycleEvent::Left(PreviousState::Nothing { launched: false }),
    ]);
    assert_eq!(run.actions, [LifecycleAction::FindWhatIsLeft, LifecycleAction::Prepare]);
}
