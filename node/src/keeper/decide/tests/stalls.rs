//! Simulates a keeper and a witness that share one datastore, with arbitrary delays in every
//! operation.

use super::*;
use crate::witness::judge::{LeaseJudge, LeaseReading};
use berth_model::availability::witness::LeaseStatus;
use berth_model::{DatastoreId, HostId};
use proptest::prelude::*;

const TICK: Millis = 100;

/// The I/O speeds and faults that apply for a number of ticks.
#[derive(Clone, Copy, Debug)]
struct Phase {
    ticks: u64,
    /// Number of steps of a lease renewal that the keeper completes per tick. The steps are: write
    /// the lease, read the fences, return the result.
    keeper_io: u8,
    /// Witness steps completed per tick. The steps are: write the fence, read the lease, return the
    /// result.
    witness_io: u8,
    /// Renewals report a failure even though the lease was written.
    fails: bool,
    /// The datastore is full, so the lease is withdrawn instead of renewed.
    full: bool,
    /// The leader asks the witness to write the fence.
    fences: bool,
    lease_ms: Millis,
    restarts: bool,
    leaves: bool,
    /// The keeper process gets no CPU time. This fault and `ignores_signals` are simulated only on
    /// a host with a watchdog.
    stalled: bool,
    ignores_signals: bool,
}

fn phase() -> impl Strategy<Value = Phase> {
    let io = || prop_oneof![2 => Just(0_u8), 1 => Just(1), 3 => Just(3)];
    let rare = || proptest::bool::weighted(0.15);
    let lease = prop::sample::select(vec![5_000_u64, 10_000, 10_000, 30_000]);
    let faults = (rare(), rare(), rare(), proptest::bool::weighted(0.03), rare(), rare());
    (prop_oneof![1_u64..4, 1_u64..200], io(), io(), any::<bool>(), lease, faults).prop_map(
        |(ticks, keeper_io, witness_io, fences, lease_ms, faults)| {
            let (fails, full, restarts, leaves, stalled, ignores_signals) = faults;
            Phase {
                ticks,
                keeper_io,
                witness_io,
                fails,
                full,
                fences,
                lease_ms,
                restarts,
                leaves,
                stalled,
                ignores_signals,
            }
        },
    )
}

enum Writer {
    Idle,
    Writes(Renewal),
    ReadsFences,
    Answers(Vec<Fence>),
}

enum Reader {
    Idle,
    Reads { started_at: Millis, fence: Option<FenceNumber> },
    Answers { started_at: Millis, fence: Option<FenceNumber>, reading: Option<LeaseReading> },
}

struct World {
    now: Millis,
    /// `None` after the keeper has exited or the host was reset.
    keeper: Option<Keeper>,
    writer: Writer,
    activity: Activity,
    /// Time at which the watchdog resets the host. `None` without a watchdog.
    reset_at: Option<Millis>,
    lease: Option<LeaseReading>,
    counter: u64,
    grace_seconds: u32,
    fenced: bool,
    judge: LeaseJudge,
    reader: Reader,
    /// The witness has reported proof that the run has stopped.
    proved: bool,
}

impl World {
    fn new(watchdog: bool, grace_seconds: u32) -> World {
        World {
            now: 0,
            keeper: Some(Keeper::new(POLICY, 1, 0)),
            writer: Writer::Idle,
            activity: Activity::Executing,
            reset_at: watchdog.then_some(3_000),
            lease: None,
            counter: 0,
            grace_seconds,
            fenced: false,
            judge: LeaseJudge::default(),
            reader: Reader::Idle,
            proved: false,
        }
    }

    fn simulate(&mut self, phase: Phase) {
        if let Some(keeper) = &mut self.keeper {
            if phase.restarts {
                (*keeper, self.writer) = (Keeper::new(POLICY, 1, self.now), Writer::Idle);
                self.reset_at = self.reset_at.map(|at| at.min(self.now + 3_000));
            }
            if phase.leaves {
                keeper.leave(self.now);
            }
        }
        let has_watchdog = self.reset_at.is_some();
        for _ in 0..phase.ticks {
            self.now += TICK;
            if self.reset_at.is_some_and(|at| at <= self.now) {
                (self.keeper, self.activity) = (None, Activity::Absent);
            }
            if !(has_watchdog && phase.stalled) {
                (0..phase.keeper_io).for_each(|_| self.write(phase));
                self.step_keeper(phase.lease_ms, has_watchdog && phase.ignores_signals);
            }
            (0..phase.witness_io).for_each(|_| self.witness(phase));
            let (host, datastore) = (HostId::from_bytes([1; 16]), DatastoreId::from_bytes([2; 16]));
            if let Some(seen) = self.judge.sighting(host, datastore, self.witness_now()) {
                self.proved |=
                    seen.fence.is_some() && (seen.lease == LeaseStatus::Ended || seen.obeyed);
            }
            assert!(!self.proved || self.activity != Activity::Executing, "at {}", self.now);
        }
    }

    fn step_keeper(&mut self, lease_ms: Millis, ignores_signals: bool) {
        let Some(keeper) = &mut self.keeper else { return };
        keeper.record_heartbeat(HostConnectivity::Connected, Some(lease_ms), self.now);
        if let Some(renewal) = keeper.renewals(self.now).pop() {
            self.writer = Writer::Writes(renewal);
        }
        let (promise, activity) = (Promise::ExactlyOne, self.activity);
        let runs = vec![SurveyedRun { id: RUN, promise, datastores: vec![0], activity }];
        let decision = keeper.decide(&RunSurvey { began: self.now, runs }, self.now);
        for (_, step) in decision.steps {
            self.activity = match step {
                KeeperStep::Thaw => Activity::Executing,
                KeeperStep::Freeze | KeeperStep::Kill if ignores_signals => self.activity,
                KeeperStep::Freeze => Activity::Frozen,
                KeeperStep::Kill => Activity::Absent,
            };
        }
        if let Some(at) = self.reset_at.as_mut().filter(|_| decision.reset_at > self.now) {
            *at = decision.reset_at;
        }
        // An exiting keeper disarms the watchdog. Delay that exit while the run ignores signals,
        // because a real SIGKILL eventually takes effect.
        if decision.over && !ignores_signals {
            assert_ne!(self.activity, Activity::Frozen, "the run was left frozen");
            (self.keeper, self.reset_at) = (None, None);
        }
    }

    fn write(&mut self, phase: Phase) {
        let Some(keeper) = &mut self.keeper else { return };
        self.writer = match std::mem::replace(&mut self.writer, Writer::Idle) {
            Writer::Idle => Writer::Idle,
            Writer::Writes(Renewal { lease_ms, standing, obeyed, .. }) => {
                self.counter += 1;
                let reading =
                    |lease_ms| LeaseReading { counter: self.counter, lease_ms, standing, obeyed };
                self.lease = lease_ms.filter(|_| !phase.full).map(reading);
                Writer::ReadsFences
            }
            Writer::ReadsFences => {
                Writer::Answers(Vec::from_iter(self.fenced.then(|| fence(self.grace_seconds))))
            }
            Writer::Answers(fences) => {
                keeper.renewed(0, (!phase.fails).then_some(&fences[..]), self.now);
                Writer::Idle
            }
        };
    }

    fn witness(&mut self, phase: Phase) {
        let now = self.witness_now();
        self.reader = match std::mem::replace(&mut self.reader, Reader::Idle) {
            Reader::Idle => {
                self.fenced |= phase.fences;
                Reader::Reads { started_at: now, fence: self.fenced.then_some(NUMBER) }
            }
            Reader::Reads { started_at, fence } => {
                Reader::Answers { started_at, fence, reading: self.lease.clone() }
            }
            Reader::Answers { started_at, fence, reading } => {
                self.judge.read(started_at, now, fence, reading);
                Reader::Idle
            }
        };
    }

    /// The witness's clock, which runs fast by the maximum tolerated drift.
    fn witness_now(&self) -> Millis {
        77_000 + self.now * 102 / 100
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1500))]

    #[test]
    fn fenced_run_never_executes_after_witness_reports_proof(
        watchdog: bool,
        grace_seconds in prop::sample::select(vec![0_u32, 5, 600]),
        phases in prop::collection::vec(phase(), 1..12),
    ) {
        let mut world = World::new(watchdog, grace_seconds);
        for phase in phases {
            world.simulate(phase);
        }
    }
}

#[test]
fn run_survives_full_datastore_but_is_provably_fenced_after_datastore_loss() {
    let healthy = Phase {
        ticks: 600,
        keeper_io: 3,
        witness_io: 3,
        fails: false,
        full: false,
        fences: false,
        lease_ms: 10_000,
        restarts: false,
        leaves: false,
        stalled: false,
        ignores_signals: false,
    };
    let mut world = World::new(true, 600);
    world.simulate(healthy);
    world.simulate(Phase { full: true, ..healthy });
    assert_eq!(world.activity, Activity::Executing);
    world.simulate(healthy);
    world.simulate(Phase { ticks: 105, keeper_io: 0, fences: true, ..healthy });
    assert_eq!((world.proved, world.activity), (true, Activity::Frozen));
    world.simulate(healthy);
    assert_eq!(world.activity, Activity::Absent);
    assert!(world.keeper.is_some(), "the host was not reset");
}
