//! A simulated host: VMs that follow assignments, with the production keeper and witness.
//!
//! The datastore is reached over the network, so a host without a network renews no lease and sees
//! no fence. Only its keeper then prevents duplicate runs.
//!
//! Does not: model the latency of writes or messages.

use berth_model::availability::Promise;
use berth_model::availability::witness::{Fence, HostConnectivity, LeaseObservation, LeaseWatch};
use berth_model::{Assignment, DatastoreId, Exit, Fact, HostFacts, HostId, Timestamp, Want};
use berth_node::keeper::decide::{
    self, Activity, Keeper, KeeperPolicy, KeeperStep, RunId, RunSurvey,
};
use berth_node::witness::judge::{LeaseJudge, LeaseReading};
use berth_node_base::clock::Millis;
use std::collections::BTreeMap;

/// The datastore that all hosts share.
pub const DATASTORE: DatastoreId = DatastoreId::from_bytes([1; 16]);
const START_MS: Millis = 1000;
const STOP_MS: Millis = 1000;
const KEEPER: KeeperPolicy =
    KeeperPolicy { lease_ms: 10_000, slow_after_ms: 3000, node_silent_after_ms: 5000 };
/// The exit code of a run whose VM ended without reporting one.
const UNKNOWN_EXIT_CODE: i32 = 255;

/// Contents of the shared datastore: each host's lease and fences.
#[derive(Debug, Default)]
pub struct Datastore {
    leases: BTreeMap<HostId, LeaseReading>,
    fences: BTreeMap<HostId, Vec<Fence>>,
}

#[derive(Debug)]
pub struct Host {
    pub id: HostId,
    pub facts: HostFacts,
    pub network: bool,
    pub reaches_datastore: bool,
    pub in_session: bool,
    /// Node events (facts) not yet reported to the leader.
    pub outbox: Vec<Fact>,
    pub runs: BTreeMap<RunId, Run>,
    pub watch: LeaseWatch,
    /// `None` while the host is powered off.
    keeper: Option<Keeper>,
    judges: BTreeMap<HostId, LeaseJudge>,
}

#[derive(Clone, Copy, Debug)]
pub struct Run {
    stage: Stage,
    frozen: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Starting {
        until: Millis,
    },
    Up,
    /// The container's process exits immediately after starting.
    Failing,
    Stopping {
        until: Millis,
    },
    Over,
}

/// A state change of a VM that an outside observer would see.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ObservedAction {
    Started,
    Failed,
    Stopped,
}

/// The start, migration and stop failures injected into one service.
#[derive(Clone, Debug, Default)]
pub struct Misbehaviour {
    /// Injected failures, indexed by [`Attempt`] (start or migration). Each pair is the number of
    /// consecutive attempts that should fail and the number that have failed so far.
    failures: [(u32, u32); 2],
    ignores_stop: bool,
    only_on: Option<String>,
}

#[derive(Clone, Copy, Debug)]
pub enum Attempt {
    Start,
    Migration,
}

/// The injected failures of all services.
pub type Misbehaviours = BTreeMap<berth_model::ContainerId, Misbehaviour>;

impl Misbehaviour {
    pub fn new(failures: [u32; 2], ignores_stop: bool, only_on: Option<String>) -> Misbehaviour {
        Misbehaviour { failures: failures.map(|limit| (limit, 0)), ignores_stop, only_on }
    }

    pub fn fails(&mut self, attempt: Attempt, host: &str) -> bool {
        let (limit, failed) = &mut self.failures[attempt as usize];
        let fails = *failed < *limit && self.only_on.as_ref().is_none_or(|only| only == host);
        *failed = if fails { *failed + 1 } else { 0 };
        fails
    }
}

impl Run {
    pub fn executes(&self) -> bool {
        self.stage != Stage::Over && !self.frozen
    }

    pub fn serves(&self) -> bool {
        self.stage == Stage::Up && !self.frozen
    }
}

impl Host {
    /// Creates a host that is powered off.
    pub fn new(id: HostId, facts: HostFacts) -> Host {
        Host {
            id,
            facts,
            network: false,
            reaches_datastore: true,
            in_session: false,
            outbox: Vec::new(),
            runs: BTreeMap::new(),
            watch: LeaseWatch::default(),
            keeper: None,
            judges: BTreeMap::new(),
        }
    }

    pub fn is_reachable(&self) -> bool {
        self.keeper.is_some() && self.network
    }

    /// Powers the host on or off. The network link follows the power state, as in the reference HA
    /// manager's own tests.
    pub fn set_power(&mut self, on: bool, now: Millis) {
        self.network = on;
        if !on {
            self.keeper = None;
            let all: Vec<RunId> = self.runs.keys().copied().collect();
            all.into_iter().for_each(|id| self.end(id, Exit::lost_with_host(), now));
            self.end_session();
        } else if self.keeper.is_none() {
            self.keeper = Some(Keeper::new(KEEPER, 1, now));
            self.facts.boot_id = now.to_string();
        }
    }

    pub fn end_session(&mut self) {
        self.in_session = false;
        self.watch.watched.clear();
    }

    /// Starts or stops VMs as the leader's assignment requires. `ScenarioWorld` handles migrations,
    /// because they involve two hosts.
    pub fn apply_assignment(
        &mut self,
        assignment: &Assignment,
        misbehaviours: &Misbehaviours,
        now: Millis,
    ) {
        self.runs.retain(|id, _| {
            assignment.vms.get(&id.container).is_some_and(|order| order.epoch == id.epoch)
        });
        for (container, order) in &assignment.vms {
            let id = RunId { container: *container, epoch: order.epoch };
            let starting = Run { stage: Stage::Starting { until: now + START_MS }, frozen: false };
            let grace_ms = match &order.want {
                Want::Run(_) | Want::Pause(_) => {
                    self.runs.entry(id).or_insert(starting);
                    continue;
                }
                Want::Send { .. } | Want::Receive { .. } => continue,
                Want::Stop { order, .. } => {
                    order.grace_seconds.map_or(Millis::MAX, |s| Millis::from(s) * 1000)
                }
                Want::Discard => 0,
            };
            let ignores = misbehaviours
                .get(container)
                .is_some_and(|misbehaviours| misbehaviours.ignores_stop);
            let until = now.saturating_add(if ignores { grace_ms } else { grace_ms.min(STOP_MS) });
            let run = self.runs.entry(id).or_insert(starting);
            if matches!(run.stage, Stage::Starting { .. } | Stage::Up) {
                run.stage = Stage::Stopping { until };
            }
        }
    }

    /// Advances the simulated lifecycle of each VM that the keeper has not paused. Returns the
    /// state changes that an outside observer would see.
    pub fn run(
        &mut self,
        misbehaviours: &mut Misbehaviours,
        now: Millis,
    ) -> Vec<(RunId, ObservedAction)> {
        let mut actions = Vec::new();
        for (id, run) in self.runs.iter_mut().filter(|(_, run)| !run.frozen) {
            match run.stage {
                Stage::Starting { until } if until <= now => {
                    let (container, epoch, started_at) = (id.container, id.epoch, Timestamp(now));
                    self.outbox.push(Fact::VmStarted { container, epoch, started_at });
                    let misbehaviours = misbehaviours.entry(container).or_default();
                    if misbehaviours.fails(Attempt::Start, &self.facts.name) {
                        run.stage = Stage::Failing;
                    } else {
                        run.stage = Stage::Up;
                        actions.push((*id, ObservedAction::Started));
                    }
                }
                Stage::Failing => actions.push((*id, ObservedAction::Failed)),
                Stage::Stopping { until } if until <= now => {
                    actions.push((*id, ObservedAction::Stopped))
                }
                Stage::Starting { .. } | Stage::Up | Stage::Stopping { .. } | Stage::Over => {}
            }
        }
        for (id, action) in actions.iter().filter(|(_, action)| *action != ObservedAction::Started)
        {
            self.end(*id, exit(i32::from(*action == ObservedAction::Failed)), now);
        }
        actions
    }

    /// Runs one iteration of the host's keeper.
    pub fn run_keeper(&mut self, datastore: &mut Datastore, now: Millis) {
        let Some(keeper) = &mut self.keeper else { return };
        let connectivity =
            if self.network { HostConnectivity::Connected } else { HostConnectivity::Isolated };
        let lease_ms = Some(Millis::from(self.watch.lease_seconds) * 1000).filter(|ms| *ms > 0);
        keeper.record_heartbeat(connectivity, lease_ms, now);
        for renewal in keeper.renewals(now) {
            let Some(lease_ms) =
                renewal.lease_ms.filter(|_| self.network && self.reaches_datastore)
            else {
                keeper.renewed(renewal.datastore, None, now);
                continue;
            };
            let reading = LeaseReading {
                counter: now,
                lease_ms,
                standing: renewal.standing,
                obeyed: renewal.obeyed,
            };
            datastore.leases.insert(self.id, reading);
            let fences = datastore.fences.entry(self.id).or_default();
            fences.retain(|fence| !renewal.spent.contains(&fence.number));
            keeper.renewed(renewal.datastore, Some(fences), now);
        }
        let surveyed = |(id, run): (&RunId, &Run)| {
            let activity = match (run.stage == Stage::Over, run.frozen) {
                (true, _) => Activity::Absent,
                (false, true) => Activity::Frozen,
                (false, false) => Activity::Executing,
            };
            decide::SurveyedRun {
                id: *id,
                promise: Promise::ExactlyOne,
                datastores: vec![0],
                activity,
            }
        };
        let survey = RunSurvey { began: now, runs: self.runs.iter().map(surveyed).collect() };
        for (id, step) in keeper.decide(&survey, now).steps {
            match (step, self.runs.get_mut(&id)) {
                (KeeperStep::Kill, _) => self.end(id, exit(UNKNOWN_EXIT_CODE), now),
                (KeeperStep::Freeze | KeeperStep::Thaw, Some(run)) => {
                    run.frozen = step == KeeperStep::Freeze
                }
                (KeeperStep::Freeze | KeeperStep::Thaw, None) => {}
            }
        }
    }

    /// Runs one iteration of the host's witness.
    pub fn witness(&mut self, datastore: &mut Datastore, now: Millis) -> Vec<LeaseObservation> {
        let watched = &self.watch.watched;
        self.judges.retain(|host, _| watched.iter().any(|one| one.host == *host));
        let mut observations = Vec::new();
        for one in watched {
            let fence = one.fence.as_ref().filter(|_| self.reaches_datastore);
            let fences = datastore.fences.entry(one.host).or_default();
            let unwritten = fence.filter(|fence| !fences.contains(fence));
            fences.extend(unwritten.cloned());
            let reading =
                datastore.leases.get(&one.host).filter(|_| self.reaches_datastore).cloned();
            let judge = self.judges.entry(one.host).or_default();
            judge.read(now, now, fence.map(|fence| fence.number), reading);
            observations.extend(judge.sighting(one.host, one.datastore, now));
        }
        observations
    }

    fn end(&mut self, id: RunId, exit: Exit, now: Millis) {
        let Some(run) = self.runs.get_mut(&id).filter(|run| run.stage != Stage::Over) else {
            return;
        };
        run.stage = Stage::Over;
        let RunId { container, epoch } = id;
        self.outbox.push(Fact::VmExited { container, epoch, exit, finished_at: Timestamp(now) });
    }
}

fn exit(code: i32) -> Exit {
    Exit { code, oom_killed: false, error: String::new() }
}
