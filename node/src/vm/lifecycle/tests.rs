//! The lifecycle against every order of events: one terminal fact, and an end in any case.

mod moving;
mod random;

use super::*;
use std::time::Duration;

const STOP: StopOrder = StopOrder { signal: 15, grace_seconds: Some(10) };

fn exit(code: i32) -> Exit {
    Exit { code, oom_killed: false, error: String::new() }
}

/// Drives a run by events and keeps what it did.
#[derive(Debug)]
struct Run {
    state: State,
    now: u64,
    actions: Vec<Action>,
}

impl Run {
    fn new() -> Run {
        Run { state: State::New, now: 1000, actions: vec![] }
    }

    fn after(events: impl IntoIterator<Item = Event>) -> Run {
        let mut run = Run::new();
        for event in events {
            run.on(event);
        }
        run
    }

    fn on(&mut self, event: Event) -> Vec<Action> {
        self.now += 1;
        let state = std::mem::replace(&mut self.state, State::New);
        let (state, actions) = step(state, event, Timestamp(self.now), &Deadlines::default());
        self.state = state;
        self.actions.extend(actions.clone());
        actions
    }

    fn running() -> Run {
        Run::after([
            Event::Begin,
            Event::Machine(Machine::Prepared),
            Event::Machine(Machine::SlotTaken),
            Event::Machine(Machine::Launched),
            Event::Agent(Agent::Idle),
            Event::Agent(Agent::ProcessStarted),
        ])
    }

    fn told(&self) -> Vec<&Verdict> {
        let told = self.actions.iter().filter_map(|action| match action {
            Action::TellEnded(verdict) => Some(verdict),
            Action::FindWhatIsLeft
            | Action::Prepare
            | Action::Queue
            | Action::Launch
            | Action::Connect
            | Action::SetUp
            | Action::Signal(_)
            | Action::Arm(..)
            | Action::Disarm(_)
            | Action::AskExecuting
            | Action::LookForEnd
            | Action::PowerOff
            | Action::SeekEnd
            | Action::Record(_)
            | Action::TellStarted(_)
            | Action::Send
            | Action::GiveUp
            | Action::Leave
            | Action::Clean
            | Action::Finish => None,
        });
        told.collect()
    }
}

fn gone() -> Event {
    Event::Machine(Machine::Gone { last_words: "Kernel panic".to_owned() })
}

#[test]
fn an_ordinary_run_tells_start_and_exit() {
    let mut run = Run::running();
    run.on(Event::Agent(Agent::ProcessExited(exit(7))));
    assert_eq!(run.actions.last(), Some(&Action::PowerOff));
    run.on(gone());
    run.on(Event::Chore(Chore::Recorded));
    run.on(Event::Chore(Chore::Told));
    run.on(Event::Chore(Chore::Cleaned));
    assert!(run.state.is_done());
    assert!(run.actions.contains(&Action::TellStarted(Timestamp(1006))));
    let expected = Verdict { kind: Kind::Exited, exit: exit(7), finished_at: Timestamp(1007) };
    assert_eq!(run.told(), [&expected]);
}

#[test]
fn a_stop_goes_from_signal_over_sigkill_to_the_power() {
    let mut run = Run::running();
    let asked = run.on(Event::Order(Order::Stop(STOP)));
    let grace = Duration::from_secs(10);
    assert_eq!(asked, [Action::Signal(15), Action::Arm(Timer::Grace, grace)]);
    assert_eq!(run.on(Event::Order(Order::Stop(STOP))), [], "the same order again is no news");
    let killed = run.on(Event::Expired(Timer::Grace));
    assert_eq!(killed[0], Action::Signal(9));
    assert_eq!(run.on(Event::Expired(Timer::End)), [Action::LookForEnd]);
    let cut = run.on(Event::Machine(Machine::EndLogged(false)));
    assert_eq!(cut.last(), Some(&Action::PowerOff));
    run.on(gone());
    run.on(Event::Sought(None));
    run.on(Event::Chore(Chore::Recorded));
    assert_eq!(run.told()[0].exit.code, 137);
}

/// A process that was killed, and whose guest has much to write.
fn settling() -> Run {
    let mut run = Run::running();
    run.on(Event::Order(Order::Stop(StopOrder { signal: 9, grace_seconds: None })));
    run.on(Event::Expired(Timer::End));
    let actions = run.on(Event::Machine(Machine::EndLogged(true)));
    assert_eq!(actions, [Action::Arm(Timer::End, Deadlines::default().silence)]);
    run
}

#[test]
fn a_guest_that_still_writes_its_disk_keeps_its_power() {
    let mut run = settling();
    assert_eq!(run.on(Event::Order(Order::Stop(STOP))), []);
    let actions = run.on(Event::Agent(Agent::ProcessExited(exit(137))));
    assert_eq!(actions.last(), Some(&Action::PowerOff));
    run.on(gone());
    run.on(Event::Chore(Chore::Recorded));
    assert_eq!(run.told()[0].exit, exit(137));
}

#[test]
fn a_disk_that_never_comes_to_rest_is_told_of() {
    let mut run = settling();
    let actions = run.on(Event::Expired(Timer::End));
    assert_eq!(actions.last(), Some(&Action::PowerOff));
    run.on(gone());
    run.on(Event::Sought(Some((exit(137), Timestamp(5)))));
    run.on(Event::Chore(Chore::Recorded));
    let told = &run.told()[0].exit;
    assert!(told.code == 137 && told.error.contains("may be lost"), "{told:?}");
}

#[test]
fn output_that_is_lost_is_told_with_the_end() {
    let mut run = Run::running();
    run.on(Event::Agent(Agent::ProcessExited(exit(0))));
    run.on(Event::Machine(Machine::OutputLost));
    run.on(gone());
    run.on(Event::Chore(Chore::Recorded));
    let told = &run.told()[0].exit;
    assert!(told.code == 0 && told.error.contains("datastore"), "{told:?}");
}

#[test]
fn a_stop_without_grace_waits_for_ever() {
    let mut run = Run::running();
    let patient = StopOrder { signal: 15, grace_seconds: None };
    let asked = run.on(Event::Order(Order::Stop(patient)));
    assert_eq!(asked, [Action::Signal(15), Action::Disarm(Timer::Grace)]);
    let hurried = StopOrder { signal: 15, grace_seconds: Some(0) };
    let asked = run.on(Event::Order(Order::Stop(hurried)));
    assert_eq!(asked[1], Action::Arm(Timer::Grace, Duration::ZERO));
}

#[test]
fn a_stop_during_setup_asks_the_process_as_soon_as_it_runs() {
    let mut run = Run::after([
        Event::Begin,
        Event::Machine(Machine::Prepared),
        Event::Machine(Machine::SlotTaken),
        Event::Machine(Machine::Launched),
        Event::Agent(Agent::Idle),
        Event::Order(Order::Stop(STOP)),
    ]);
    let actions = run.on(Event::Agent(Agent::ProcessStarted));
    let told = actions.iter().position(|action| matches!(action, Action::TellStarted(_)));
    let asked = actions.iter().position(|action| *action == Action::Signal(15));
    assert!(told.is_some() && told < asked, "{actions:?}");
}

#[test]
fn a_stop_before_the_boot_is_over_starts_nothing() {
    let mut run = Run::after([Event::Begin, Event::Order(Order::Stop(STOP))]);
    let actions = run.on(Event::Machine(Machine::Prepared));
    let [Action::Record(verdict)] = &actions[..] else { panic!("{actions:?}") };
    assert_eq!((verdict.kind, verdict.exit.code), (Kind::StartFailed, 143));
}

#[test]
fn a_kill_while_others_boot_ends_the_run_at_once() {
    let mut run = Run::after([Event::Begin, Event::Machine(Machine::Prepared)]);
    assert_eq!(run.actions.last(), Some(&Action::Queue));
    let actions = run.on(Event::Order(Order::Kill));
    assert!(matches!(&actions[..], [Action::Record(_)]), "{actions:?}");
    assert_eq!(run.on(Event::Machine(Machine::SlotTaken)), [], "its turn means nothing any more");
}

#[test]
fn a_guest_that_panics_is_quoted() {
    let mut run = Run::running();
    run.on(gone());
    let actions = run.on(Event::Sought(None));
    let [Action::Record(verdict)] = &actions[..] else { panic!("{actions:?}") };
    assert_eq!(verdict.exit.code, 255);
    assert!(verdict.exit.error.ends_with("last output: Kernel panic"), "{verdict:?}");
}

#[test]
fn an_end_that_only_the_log_tells_is_told() {
    let mut run = Run::after([Event::Adopt, Event::Left(Left::Nothing { launched: true })]);
    assert_eq!(run.actions.last(), Some(&Action::SeekEnd));
    run.on(Event::Sought(Some((exit(3), Timestamp(5)))));
    run.on(Event::Chore(Chore::Recorded));
    let expected = Verdict { kind: Kind::Exited, exit: exit(3), finished_at: Timestamp(5) };
    assert_eq!(run.told(), [&expected]);
}

#[test]
fn a_silent_agent_is_ended_only_if_its_machine_executes() {
    let mut run = Run::running();
    assert_eq!(run.on(Event::Agent(Agent::Silent)), [Action::AskExecuting]);
    assert_eq!(run.on(Event::Machine(Machine::Executing(false))), []);
    let actions = run.on(Event::Machine(Machine::Executing(true)));
    assert_eq!(actions.last(), Some(&Action::PowerOff));
}

#[test]
fn an_adopted_run_tells_its_start_again() {
    let started_at = Some(Timestamp(9));
    let run = Run::after([Event::Adopt, Event::Left(Left::Machine { started_at })]);
    let expected = [Action::FindWhatIsLeft, Action::TellStarted(Timestamp(9)), Action::Connect];
    assert_eq!(run.actions, expected);
}

#[test]
fn a_run_that_was_ordered_but_never_launched_starts_when_adopted() {
    let run = Run::after([Event::Adopt, Event::Left(Left::Nothing { launched: false })]);
    assert_eq!(run.actions, [Action::FindWhatIsLeft, Action::Prepare]);
}
