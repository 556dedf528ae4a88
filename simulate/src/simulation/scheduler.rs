//! One scheduler process: a replica, and the production policy code that reads its fleet (planner,
//! placement worker, liveness, assignments). This module does the work of the actors, on one thread
//! and in a fixed order.

use super::oracle::{CheckedMachine, LogOracle};
use super::rng::SimRng;
use super::sessions::{Sessions, TICK_MS};
use super::time::{Clock, Micros};
use berth_metrics::raft::RaftMetrics;
use berth_metrics::scheduler::SchedulerMetrics;
use berth_model::change::{Answer as Applied, Change};
use berth_model::command::{Command, CommandBody, Planned, Principal};
use berth_model::session::FromScheduler;
use berth_model::{EndpointId, HostId, RequestId};
use berth_raft::stepped::{PendingAnswer, Stepped, SteppedDisk, SteppedExit};
use berth_raft::{Options, ProposeError, StartError, Urgency};
use berth_scheduler::Fleet;
use berth_scheduler::actor::machine::{Leadership, PublishedState, SchedulerMachine};
use berth_scheduler::actor::watchers::WatchGuard;
use berth_scheduler_core::fleet::format;
use berth_scheduler_core::planner::placing::{
    ExplainTask, Now, PlaceAnswer, PlaceFailure, PlacementWorker, ReserveOutcome as DeskOutcome,
    WorkerLimits,
};
use berth_scheduler_core::planner::{PlanOutcome, Planner, Share};
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of uncommitted plans per planner.
const OPEN_PLANS: usize = 4;
/// Timeout for the scheduler's own proposals.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Metrics that the production code requires but the simulation never reads. Registered once per
/// run.
#[derive(Clone)]
pub struct Metrics {
    pub raft: RaftMetrics,
    pub scheduler: SchedulerMetrics,
}

/// The scheduler component that proposed a command and waits for its result.
enum Purpose {
    Plan { number: u64 },
    Placement { number: u64 },
    Session { host: HostId, number: u64, last_fact: Option<u64> },
    Silence { host: HostId },
    Time,
    Operator,
}

/// The messages that one iteration of the scheduler produces.
#[derive(Default)]
pub struct Output {
    /// Messages to nodes, each with its host and session number.
    pub to_nodes: Vec<(HostId, u64, FromScheduler)>,
    /// Placement responses, each with the number of the requesting client.
    pub placed: Vec<(u64, Result<PlaceAnswer, PlaceFailure>)>,
}

/// A running scheduler process.
pub struct Scheduler {
    pub id: u64,
    pub replica: Stepped<CheckedMachine>,
    pub published: PublishedState,
    pub placement_worker: PlacementWorker<u64>,
    pub sessions: Sessions,
    planner: Planner,
    leadership: Leadership,
    waiting: Vec<(PendingAnswer<Result<berth_raft::Applied, ProposeError>>, Purpose)>,
    is_advancing_time: bool,
    /// Earliest time for the next no-op command that advances the cell's time.
    next_stamp_ms: u64,
    /// Keeps a fleet watcher registered. With a watcher, each new fleet state is published
    /// immediately, so publication does not depend on the real clock.
    _watching: WatchGuard,
}

impl Scheduler {
    pub fn start(
        options: Options,
        disk: &SteppedDisk,
        oracle: &LogOracle,
        metrics: &Metrics,
        seed: u64,
        (clock, now): (&Clock, Micros),
    ) -> Result<Self, StartError> {
        let (id, command_limit) = (options.id, options.command_limit);
        let (machine, published) = SchedulerMachine::new(metrics.scheduler.clone());
        let watching = published.watchers.enter();
        let machine = CheckedMachine::new(machine, oracle.clone(), id);
        let (raft, now) = (metrics.raft.clone(), clock.at(now));
        let replica = Stepped::start(options, "storm", disk, machine, raft, seed, now)?;
        Ok(Self {
            id,
            replica,
            published,
            placement_worker: PlacementWorker::new(WorkerLimits::new(id, command_limit, None)),
            sessions: Sessions::default(),
            planner: Planner::new(Share::WHOLE),
            leadership: Leadership::Other { leader: None },
            waiting: Vec::new(),
            is_advancing_time: false,
            next_stamp_ms: 0,
            _watching: watching,
        })
    }

    pub fn fleet(&self) -> Arc<Fleet> {
        Arc::clone(&self.published.fleet.borrow())
    }

    pub fn leads(&self) -> bool {
        self.leadership.is_ours()
    }

    /// Runs one iteration of the replica's Raft loop, and then the components that react to the
    /// published state.
    pub fn turn(
        &mut self,
        clock: &Clock,
        now: Micros,
        rng: &mut SimRng,
    ) -> Result<Output, SteppedExit> {
        let moment = clock.at(now);
        self.replica.turn(moment)?;
        let mut output = Output::default();
        let fleet = self.fleet();
        let ms = now / 1000;
        self.receive_outcomes(&fleet, ms, &mut output);
        let leadership = *self.published.reign.borrow();
        if leadership != self.leadership {
            self.leadership = leadership;
            self.planner = Planner::new(Share::WHOLE);
            self.sessions.on_leadership_change(
                self.leads(),
                &fleet,
                other_leader(leadership),
                &mut output,
            );
        }
        if self.leads() {
            self.plan(&fleet, ms, rng);
            self.sessions.refresh(&fleet, ms, &mut output);
            for (host, number, last_fact, body) in self.sessions.take_commands() {
                let principal = Principal::Node(host);
                self.propose(
                    principal,
                    body,
                    Urgency::Urgent,
                    Purpose::Session { host, number, last_fact },
                    rng,
                );
            }
            for host in self.sessions.tick(ms) {
                let body = CommandBody::HostSilent { host };
                let principal = Principal::Scheduler(self.id);
                self.propose(principal, body, Urgency::Urgent, Purpose::Silence { host }, rng);
            }
            let due = fleet.next_expiry().is_some_and(|until| self.sessions.is_due(until, ms));
            // Propose a no-op command, whose timestamp advances the cell's time and triggers the
            // due expiry. Do so at most once per tick: while the cell's time is ahead of the
            // replicas' clocks, the no-op has no effect.
            if due && !self.is_advancing_time && ms >= self.next_stamp_ms {
                self.is_advancing_time = true;
                self.next_stamp_ms = ms + TICK_MS;
                let stamp = CommandBody::Release { ids: Vec::new() };
                self.propose(
                    Principal::Scheduler(self.id),
                    stamp,
                    Urgency::Need,
                    Purpose::Time,
                    rng,
                );
            }
        }
        let leader = fleet.time().max(berth_model::Timestamp(moment.wall_ms));
        self.place(&fleet, Now { ms, leader }, &mut output);
        Ok(output)
    }

    /// Proposes an operator's command once and ignores the response. The fleet shows whether it
    /// took effect.
    pub fn operate(&mut self, body: CommandBody, rng: &mut SimRng) {
        self.propose(Principal::Local, body, Urgency::Need, Purpose::Operator, rng);
    }

    fn plan(&mut self, fleet: &Arc<Fleet>, ms: u64, rng: &mut SimRng) {
        while self.planner.open_plans() < OPEN_PLANS {
            let plan = self.planner.plan(fleet, ms);
            if plan.items.is_empty() {
                return;
            }
            let planned = Planned { at: plan.planned_at, by: self.id };
            let body = CommandBody::Place { planned, items: plan.items };
            let purpose = Purpose::Plan { number: plan.number };
            self.propose(Principal::Scheduler(self.id), body, Urgency::Need, purpose, rng);
        }
    }

    fn place(&mut self, fleet: &Arc<Fleet>, now: Now, output: &mut Output) {
        self.placement_worker.turn(fleet, now);
        for proposal in self.placement_worker.take_proposals() {
            let timeout = PROPOSE_TIMEOUT.min(Duration::from_millis(proposal.left.max(1)));
            let answer = self.replica.propose(proposal.bytes, timeout, Urgency::Wish);
            self.waiting.push((answer, Purpose::Placement { number: proposal.number }));
        }
        while let Some(task) = self.placement_worker.next_explanation() {
            self.placement_worker.explained(&ExplainTask::run(task));
        }
        output.placed.extend(self.placement_worker.take_done());
    }

    fn propose(
        &mut self,
        principal: Principal,
        body: CommandBody,
        urgency: Urgency,
        purpose: Purpose,
        rng: &mut SimRng,
    ) {
        let command =
            Command::new(principal, EndpointId::SYSTEM, RequestId::random(rng.source()), body);
        let bytes = format::encode_command(&command);
        self.waiting.push((self.replica.propose(bytes, PROPOSE_TIMEOUT, urgency), purpose));
    }

    fn receive_outcomes(&mut self, fleet: &Arc<Fleet>, ms: u64, output: &mut Output) {
        for (mut answer, purpose) in std::mem::take(&mut self.waiting) {
            match answer.try_recv() {
                Ok(outcome) => self.on_outcome(purpose, outcome, fleet, ms, output),
                Err(tokio::sync::oneshot::error::TryRecvError::Empty) => {
                    self.waiting.push((answer, purpose));
                }
                Err(tokio::sync::oneshot::error::TryRecvError::Closed) => {
                    self.on_outcome(purpose, Err(ProposeError::Unknown), fleet, ms, output);
                }
            }
        }
    }

    fn on_outcome(
        &mut self,
        purpose: Purpose,
        outcome: Result<berth_raft::Applied, ProposeError>,
        fleet: &Arc<Fleet>,
        ms: u64,
        output: &mut Output,
    ) {
        let decoded = outcome.map(|applied| (applied.index, decode(&applied.answer)));
        match purpose {
            Purpose::Plan { number } => {
                let outcome = match &decoded {
                    Ok((_, Ok(Change::Placed { items }))) => PlanOutcome::Applied(items),
                    Ok(_) | Err(_) => PlanOutcome::Lost,
                };
                self.planner.settle(number, &outcome, fleet, ms);
            }
            Purpose::Placement { number } => {
                let outcome = match decoded {
                    Ok((index, answer)) => DeskOutcome::Answered { index, answer },
                    Err(ProposeError::Unknown) => DeskOutcome::Unknown,
                    Err(ProposeError::Full) => DeskOutcome::Refused(PlaceFailure::Full),
                    Err(ProposeError::NoLeader) => DeskOutcome::Refused(PlaceFailure::NoLeader),
                    Err(ProposeError::TooLarge) => DeskOutcome::Refused(PlaceFailure::TooLarge),
                    Err(ProposeError::Stopped) => DeskOutcome::Refused(PlaceFailure::Stopped),
                    Err(ProposeError::LowSpace) => DeskOutcome::Refused(PlaceFailure::LowSpace),
                };
                let now = Now { ms, leader: fleet.time() };
                self.placement_worker.settle(number, outcome, fleet, now);
            }
            Purpose::Session { host, number, last_fact } => {
                let done = decoded.is_ok_and(|(_, answer)| answer.is_ok());
                self.sessions.committed(host, number, last_fact, done, fleet, output);
            }
            Purpose::Silence { host } => {
                if decoded.is_ok() {
                    self.sessions.silenced(host);
                }
            }
            Purpose::Time => self.is_advancing_time = false,
            Purpose::Operator => {}
        }
    }
}

fn other_leader(leadership: Leadership) -> Option<u64> {
    match leadership {
        Leadership::Ours { .. } => None,
        Leadership::Other { leader } => leader,
    }
}

pub fn decode(answer: &[u8]) -> Applied {
    berth_wire::codec::decode(answer, answer.len()).expect("the state machine encoded it")
}
