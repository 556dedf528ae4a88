//! Property tests with arbitrary event orders, and with a simulated environment that injects
//! failures.

use super::*;
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

fn stop_order() -> impl Strategy<Value = StopOrder> {
    let grace = prop_oneof![Just(None), (0..30_u32).prop_map(Some)];
    (prop_oneof![Just(15_u8), Just(9), Just(2)], grace)
        .prop_map(|(signal, grace_seconds)| StopOrder { signal, grace_seconds })
}

/// Generates any event, whether or not it is plausible in the current state.
fn any_event() -> impl Strategy<Value = LifecycleEvent> {
    let verdict =
        RunOutcome { kind: RunOutcomeKind::Exited, exit: exit(1), finished_at: Timestamp(1) };
    let fixed = vec![
        LifecycleEvent::Begin,
        LifecycleEvent::Adopt,
        LifecycleEvent::Order(OrderEvent::Kill),
        LifecycleEvent::Left(PreviousState::Recorded(verdict)),
        LifecycleEvent::Left(PreviousState::Machine { started_at: None }),
        LifecycleEvent::Left(PreviousState::Machine { started_at: Some(Timestamp(3)) }),
        LifecycleEvent::Left(PreviousState::Nothing { launched: true }),
        LifecycleEvent::Left(PreviousState::Nothing { launched: false }),
        LifecycleEvent::Machine(HypervisorEvent::Prepared),
        LifecycleEvent::Machine(HypervisorEvent::PrepareFailed(exit(128))),
        LifecycleEvent::Machine(HypervisorEvent::SlotTaken),
        LifecycleEvent::Machine(HypervisorEvent::Launched),
        LifecycleEvent::Machine(HypervisorEvent::LaunchFailed(exit(128))),
        LifecycleEvent::Machine(HypervisorEvent::Executing(true)),
        LifecycleEvent::Machine(HypervisorEvent::Executing(false)),
        LifecycleEvent::Machine(HypervisorEvent::EndLogged(true)),
        LifecycleEvent::Machine(HypervisorEvent::EndLogged(false)),
        LifecycleEvent::Machine(HypervisorEvent::LogOverflow),
        LifecycleEvent::Machine(HypervisorEvent::OutputLost),
        LifecycleEvent::Machine(HypervisorEvent::LostDisk),
        vm_gone(),
        LifecycleEvent::Agent(GuestAgentEvent::Idle),
        LifecycleEvent::Agent(GuestAgentEvent::Starting),
        LifecycleEvent::Agent(GuestAgentEvent::ProcessStarted),
        LifecycleEvent::Agent(GuestAgentEvent::StartFailed(exit(127))),
        LifecycleEvent::Agent(GuestAgentEvent::ProcessExited(exit(0))),
        LifecycleEvent::Agent(GuestAgentEvent::Silent),
        LifecycleEvent::Agent(GuestAgentEvent::Broken("x".to_owned())),
        LifecycleEvent::Sought(None),
        LifecycleEvent::Sought(Some((exit(0), Timestamp(2)))),
        LifecycleEvent::Expired(Timer::Boot),
        LifecycleEvent::Expired(Timer::Setup),
        LifecycleEvent::Expired(Timer::Grace),
        LifecycleEvent::Expired(Timer::End),
        LifecycleEvent::Left(PreviousState::Elsewhere),
        LifecycleEvent::Migrating(MigrationEvent::Ordered),
        LifecycleEvent::Migrating(MigrationEvent::Stayed),
        LifecycleEvent::Migrating(MigrationEvent::Moved),
        LifecycleEvent::Chore(TaskEvent::Recorded),
        LifecycleEvent::Chore(TaskEvent::Told),
        LifecycleEvent::Chore(TaskEvent::Cleaned),
    ];
    prop_oneof![
        8 => prop::sample::select(fixed),
        1 => stop_order().prop_map(|order| LifecycleEvent::Order(OrderEvent::Stop(order))),
    ]
}

/// A model of the lifecycle's environment. It responds to each action, sometimes with a failure,
/// and tracks the true state.
#[derive(Debug, Default)]
struct World {
    machine: bool,
    process: bool,
    recorded: bool,
    was_launched: bool,
    /// Events with which the simulated environment responds to earlier actions, not yet delivered
    /// to the lifecycle.
    pending: VecDeque<LifecycleEvent>,
    timers: BTreeSet<Timer>,
    starts_reported: u32,
    exits_reported: u32,
    finished: bool,
}

impl World {
    fn execute(&mut self, action: LifecycleAction, roll: u8) {
        let succeeds = !roll.is_multiple_of(4);
        match action {
            LifecycleAction::FindWhatIsLeft => {
                let previous = if self.machine {
                    PreviousState::Machine { started_at: self.process.then_some(Timestamp(1)) }
                } else {
                    PreviousState::Nothing { launched: self.was_launched }
                };
                self.pending.push_back(LifecycleEvent::Left(previous));
            }
            LifecycleAction::Prepare => {
                self.pending.push_back(LifecycleEvent::Machine(if succeeds {
                    HypervisorEvent::Prepared
                } else {
                    HypervisorEvent::PrepareFailed(exit(128))
                }))
            }
            LifecycleAction::Queue => {
                self.pending.push_back(LifecycleEvent::Machine(HypervisorEvent::SlotTaken))
            }
            LifecycleAction::Launch => {
                assert!(!self.machine, "a second VM was launched for one run");
                self.machine = succeeds;
                self.pending.push_back(LifecycleEvent::Machine(if succeeds {
                    HypervisorEvent::Launched
                } else {
                    HypervisorEvent::LaunchFailed(exit(128))
                }));
            }
            LifecycleAction::Connect => {
                if succeeds {
                    self.pending.push_back(LifecycleEvent::Agent(if self.process {
                        GuestAgentEvent::ProcessStarted
                    } else {
                        GuestAgentEvent::Idle
                    }));
                }
            }
            LifecycleAction::SetUp => {
                self.process = succeeds;
                self.pending.push_back(LifecycleEvent::Agent(match roll % 3 {
                    0 => GuestAgentEvent::StartFailed(exit(127)),
                    1 => GuestAgentEvent::ProcessStarted,
                    _ => GuestAgentEvent::Broken("luck".to_owned()),
                }));
            }
            LifecycleAction::Signal(_) => {
                if succeeds && self.process {
                    self.process = false;
                    self.pending.push_back(LifecycleEvent::Agent(GuestAgentEvent::ProcessExited(
                        exit(143),
                    )));
                }
            }
            LifecycleAction::Arm(timer, _) => {
                self.timers.insert(timer);
            }
            LifecycleAction::Disarm(timer) => {
                self.timers.remove(&timer);
            }
            LifecycleAction::AskExecuting => {
                self.pending
                    .push_back(LifecycleEvent::Machine(HypervisorEvent::Executing(succeeds)));
            }
            LifecycleAction::LookForEnd => {
                self.pending
                    .push_back(LifecycleEvent::Machine(HypervisorEvent::EndLogged(succeeds)));
            }
            LifecycleAction::PowerOff => {
                self.machine = false;
                self.process = false;
                self.pending.push_back(vm_gone());
            }
            LifecycleAction::SeekEnd => {
                assert!(!self.machine, "the log is searched while the VM can still write to it");
                let found = (!succeeds).then_some((exit(0), Timestamp(4)));
                self.pending.push_back(LifecycleEvent::Sought(found));
            }
            LifecycleAction::Record(_) => {
                assert!(!self.machine, "the outcome is recorded while the VM is running");
                self.recorded = true;
                self.pending.push_back(LifecycleEvent::Chore(TaskEvent::Recorded));
            }
            LifecycleAction::TellStarted(_) => {
                assert_eq!(self.exits_reported, 0, "the start is reported after the exit");
                self.starts_reported += 1;
            }
            LifecycleAction::TellEnded(_) => {
                assert!(self.recorded, "the exit is reported before it is recorded");
                assert!(!self.machine, "the exit is reported while the VM is running");
                self.exits_reported += 1;
                self.pending.push_back(LifecycleEvent::Chore(TaskEvent::Told));
            }
            LifecycleAction::Clean => {
                self.pending.push_back(LifecycleEvent::Chore(TaskEvent::Cleaned))
            }
            LifecycleAction::Finish => self.finished = true,
            LifecycleAction::Send | LifecycleAction::GiveUp | LifecycleAction::Leave => {
                panic!("no migration was ordered")
            }
        }
    }
}

proptest! {
    /// For any sequence of events, the run reports at most one exit or start failure, and takes no
    /// action after its final state.
    #[test]
    fn no_event_order_reports_two_exits(
        events in prop::collection::vec(any_event(), 0..60),
    ) {
        let mut run = Run::new();
        for event in events {
            let done = run.state.is_done();
            let actions = run.on(event);
            prop_assert!(!done || actions.is_empty(), "{actions:?} after the run finished");
        }
        prop_assert!(run.reported_outcomes().len() <= 1);
        let started =
            run.actions.iter().filter(|action| matches!(action, LifecycleAction::TellStarted(_))).count();
        prop_assert!(started <= 1);
    }

    /// In any environment and at any moment, a kill ends the run with exactly one reported exit or
    /// start failure, and leaves no VM or timer.
    #[test]
    fn kill_always_ends_run(
        adopted in any::<bool>(),
        world in (any::<bool>(), any::<bool>(), any::<bool>()),
        script in prop::collection::vec((0..8_u8, any::<u8>(), stop_order()), 0..80),
        rolls in prop::collection::vec(any::<u8>(), 40),
    ) {
        let (machine, process, was_launched) = world;
        let mut world = World::default();
        if adopted {
            world.machine = machine;
            world.process = machine && process;
            world.was_launched = was_launched || machine;
        }
        let mut run = Run::new();
        let first = if adopted { LifecycleEvent::Adopt } else { LifecycleEvent::Begin };
        for action in run.on(first) {
            world.execute(action, 1);
        }
        // Run a random script of orders, timeouts and failures.
        for (choice, roll, order) in script {
            let event = match choice {
                0 => Some(LifecycleEvent::Order(OrderEvent::Stop(order))),
                1 => world.timers.pop_first().map(LifecycleEvent::Expired),
                2 if world.machine => Some(LifecycleEvent::Agent(GuestAgentEvent::Silent)),
                3 if world.process => {
                    world.process = false;
                    Some(LifecycleEvent::Agent(GuestAgentEvent::ProcessExited(exit(0))))
                }
                4 if world.machine => {
                    world.machine = false;
                    world.process = false;
                    Some(vm_gone())
                }
                _ => world.pending.pop_front(),
            };
            for action in event.map(|event| run.on(event)).unwrap_or_default() {
                world.execute(action, roll);
            }
        }
        // Send the kill, then deliver only the environment's responses.
        for action in run.on(LifecycleEvent::Order(OrderEvent::Kill)) {
            world.execute(action, 1);
        }
        for roll in rolls {
            let Some(event) = world.pending.pop_front() else { break };
            for action in run.on(event) {
                world.execute(action, roll);
            }
        }
        prop_assert!(run.state.is_done(), "stuck in {:?}", run.state);
        prop_assert!(world.finished);
        prop_assert_eq!(world.exits_reported, 1);
        prop_assert!(!world.machine);
        prop_assert!(world.timers.is_empty(), "timers left: {:?}", world.timers);
    }

    /// The timers alone make a stop with a grace period end every run, even if the process and the
    /// guest ignore all signals.
    #[test]
    fn stop_with_grace_period_always_ends_run(
        seconds in 0..100_u32,
        ignores_signals in any::<bool>(),
        writes_for_ever in any::<bool>(),
    ) {
        let mut run = Run::running();
        let order = StopOrder { signal: 15, grace_seconds: Some(seconds) };
        let mut timers = BTreeMap::new();
        let mut events = VecDeque::from([LifecycleEvent::Order(OrderEvent::Stop(order))]);
        let mut signals = vec![];
        while let Some(event) = events.pop_front() {
            for action in run.on(event) {
                match action {
                    LifecycleAction::Arm(timer, after) => drop(timers.insert(timer, after)),
                    LifecycleAction::Disarm(timer) => drop(timers.remove(&timer)),
                    LifecycleAction::Signal(number) => {
                        signals.push(number);
                        if !ignores_signals && number == 9 {
                            events.push_back(LifecycleEvent::Agent(GuestAgentEvent::ProcessExited(exit(137))));
                        }
                    }
                    LifecycleAction::LookForEnd => {
                        events.push_back(LifecycleEvent::Machine(HypervisorEvent::EndLogged(writes_for_ever)));
                    }
                    LifecycleAction::PowerOff => events.push_back(vm_gone()),
                    LifecycleAction::SeekEnd => events.push_back(LifecycleEvent::Sought(None)),
                    LifecycleAction::Record(_) => events.push_back(LifecycleEvent::Chore(TaskEvent::Recorded)),
                    LifecycleAction::TellEnded(_) => events.push_back(LifecycleEvent::Chore(TaskEvent::Told)),
                    LifecycleAction::Clean => events.push_back(LifecycleEvent::Chore(TaskEvent::Cleaned)),
                    LifecycleAction::FindWhatIsLeft
                    | LifecycleAction::Prepare
                    | LifecycleAction::Queue
                    | LifecycleAction::Launch
                    | LifecycleAction::Connect
                    | LifecycleAction::SetUp
                    | LifecycleAction::AskExecuting
                    | LifecycleAction::TellStarted(_)
                    | LifecycleAction::Send
                    | LifecycleAction::GiveUp
                    | LifecycleAction::Leave
                    | LifecycleAction::Finish => {}
                }
            }
            if events.is_empty() && let Some((timer, _)) = timers.pop_first() {
                events.push_back(LifecycleEvent::Expired(timer));
            }
        }
        prop_assert!(run.state.is_done());
        prop_assert_eq!(signals, [15, 9]);
        prop_assert_eq!(run.reported_outcomes()[0].exit.code, 137);
    }
}
