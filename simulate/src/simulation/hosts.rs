//! Simulated hosts: a node process with the production policy code (generation check, assignment
//! diff, outbox of facts), and the running VMs, which survive the node but not the host.
//!
//! Guarantees: these are reported as violations: two concurrent runs of one container VM, an epoch
//! that repeats or decreases, and a disk that is deleted under a running container VM. `datastore`
//! checks volumes.

use super::datastore::{Datastore, Run, RunState};
use super::fixture;
use super::oracle::LogOracle;
use super::rng::SimRng;
use super::time::{MILLISECOND, Micros, SECOND};
use berth_model::report::Fact;
use berth_model::session::{FromNode, FromScheduler};
use berth_model::{
    Assignment, ContainerId, ContainerSpec, Epoch, Exit, HostFacts, HostId, Timestamp,
};
use berth_node::assignment_diff::{DiffStep, LocalVm, StopSent, diff};
use berth_node::session::{AssignmentVerdict, GenerationCheck, GenerationFloor, Outbox};
use std::collections::{BTreeMap, VecDeque};

/// Number of unanswered heartbeats after which a node tries another scheduler.
const TIMEOUT_BEATS: u64 = 3;
/// Number of recently sent node events (facts) that a host keeps for replay as false reports.
const SENT_FACTS_MAX: usize = 32;

/// A scheduled event of a run: its VM finishes booting or, if `ends` is set, exits with that exit
/// code.
#[derive(Clone, Copy, Debug)]
pub struct RunEvent {
    pub container: ContainerId,
    pub epoch: Epoch,
    pub ends: Option<i32>,
}

/// The messages that a node sends and the run events that it schedules.
#[derive(Default)]
pub struct NodeOutput {
    pub messages: Vec<FromNode>,
    pub later: Vec<(Micros, RunEvent)>,
}

/// A host and its node process.
pub struct Host {
    pub id: HostId,
    facts: HostFacts,
    /// The current session, as the scheduler's ID and the session number.
    pub session: Option<(u64, u64)>,
    welcomed: bool,
    silent_beats: u64,
    sequence: u64,
    /// ID of the scheduler to connect to next.
    pub next_scheduler: u64,
    floor: Option<GenerationFloor>,
    generation_check: GenerationCheck,
    /// Sequence number of the report that ends the host's list of its running VMs (its roll call
    /// answer), until the scheduler acknowledges that report.
    roll_call_fact: Option<u64>,
    outbox: Outbox,
    assignment: Option<Assignment>,
    is_first_assignment: bool,
    local: BTreeMap<ContainerId, LocalVm>,
    ends: BTreeMap<ContainerId, Fact>,
    /// Maximum extra delay of this host's messages and VM operations.
    pub slow: Micros,
    /// Whether the host sends false reports in addition to its true reports.
    pub sends_false_reports: bool,
    /// Recently reported node events (facts), including those of earlier sessions.
    pub sent_facts: VecDeque<Fact>,
    /// The host's previous session with a scheduler, on which a false report may still be sent.
    pub previous_session: Option<(u64, u64)>,
}

/// The parts of the simulation that a host interacts with.
pub struct HostEnvironment<'a> {
    pub datastore: &'a mut Datastore,
    pub oracle: &'a LogOracle,
    pub rng: &'a mut SimRng,
    pub now: Micros,
    pub calm: bool,
}

impl Host {
    pub fn new(id: HostId, facts: HostFacts) -> Self {
        Self {
            id,
            facts,
            session: None,
            welcomed: false,
            silent_beats: 0,
            sequence: 0,
            next_scheduler: 1,
            floor: None,
            generation_check: GenerationCheck::new(None),
            roll_call_fact: None,
            outbox: Outbox::default(),
            assignment: None,
            is_first_assignment: true,
            local: BTreeMap::new(),
            ends: BTreeMap::new(),
            slow: 0,
            sends_false_reports: false,
            sent_facts: VecDeque::new(),
            previous_session: None,
        }
    }

    /// Ends the host's delays and false reports.
    pub fn recover(&mut self) {
        (self.slow, self.sends_false_reports) = (0, false);
    }

    /// Restarts the node process. Running VMs survive, and the new process adopts them.
    pub fn restart_node(&mut self, datastore: &Datastore) {
        let fresh = Host::new(self.id, self.facts.clone());
        *self = Host {
            floor: self.floor,
            generation_check: GenerationCheck::new(self.floor),
            next_scheduler: self.next_scheduler,
            slow: self.slow,
            sends_false_reports: self.sends_false_reports,
            sent_facts: std::mem::take(&mut self.sent_facts),
            previous_session: self.session.or(self.previous_session),
            ..fresh
        };
        for (container, run) in &datastore.runs {
            let RunState::Live { host, started } = run.state else { continue };
            if host != self.id {
                continue;
            }
            let (container, epoch) = (*container, run.epoch);
            self.local.insert(container, LocalVm::Run { epoch, ending: StopSent::NotAsked });
            if started {
                let started_at = Timestamp(0);
                self.outbox.post([Fact::VmStarted { container, epoch, started_at }]);
            }
        }
    }

    /// Restarts the node with a different host capacity or labels.
    pub fn refit(&mut self, facts: HostFacts, datastore: &Datastore) {
        self.facts = facts;
        self.restart_node(datastore);
    }

    /// Cuts the host's power. Its VMs disappear without an exit status.
    pub fn lose_power(&mut self, datastore: &mut Datastore) {
        for run in datastore.runs.values_mut() {
            if matches!(run.state, RunState::Live { host, .. } if host == self.id) {
                run.state = RunState::Interrupted;
            }
        }
        self.restart_node(datastore);
    }

    /// Drops the current session, and connects to `scheduler` next.
    pub fn reconnect_to(&mut self, scheduler: u64) {
        self.lose_session();
        self.next_scheduler = scheduler;
    }

    /// Forgets the current session on the node's side.
    fn lose_session(&mut self) {
        self.previous_session = self.session.take();
        self.welcomed = false;
        self.assignment = None;
        self.next_scheduler += 1;
    }

    /// Sends a heartbeat or opens a session; called once per second. `dial` returns the new
    /// session's scheduler and number.
    pub fn heartbeat(&mut self, dial: impl FnOnce(u64) -> (u64, u64), output: &mut NodeOutput) {
        self.silent_beats += 1;
        if self.session.is_some() && self.silent_beats > TIMEOUT_BEATS {
            self.lose_session();
        }
        if self.session.is_none() {
            let session = dial(self.next_scheduler);
            (self.session, self.next_scheduler) = (Some(session), session.0);
            (self.silent_beats, self.is_first_assignment) = (0, true);
            self.outbox.rewind();
            let facts = Box::new(self.facts.clone());
            output.messages.push(FromNode::Register { facts, held: self.generation_check.held() });
        } else if self.welcomed {
            self.sequence += 1;
            output.messages.push(FromNode::Heartbeat { sequence: self.sequence });
            self.report(output);
        }
    }

    pub fn receive(
        &mut self,
        message: FromScheduler,
        env: &mut HostEnvironment<'_>,
        output: &mut NodeOutput,
    ) {
        self.silent_beats = 0;
        match message {
            FromScheduler::Welcome { cell, incarnation, .. } => {
                self.welcomed = true;
                self.generation_check.welcomed(cell, incarnation);
                if self.generation_check.floor().is_none() && self.roll_call_fact.is_none() {
                    // A node that never applied an assignment runs no VMs. It therefore answers the
                    // roll call, the scheduler's request to list running VMs, with an empty list.
                    self.roll_call_fact = Some(self.outbox.post([Fact::RollAnswered]));
                }
            }
            FromScheduler::Redirect { leader } => {
                self.lose_session();
                self.next_scheduler = leader.unwrap_or(self.next_scheduler);
            }
            FromScheduler::Refused { .. } => self.lose_session(),
            // Ignore these messages. For example, a simulated node needs no scheduler addresses,
            // and has no virtual switch that would use the network directory.
            FromScheduler::Heard { .. }
            | FromScheduler::Schedulers(_)
            | FromScheduler::Directory(_)
            | FromScheduler::HostRanges(_)
            | FromScheduler::Secrets(_)
            | FromScheduler::Time(_)
            | FromScheduler::Drained(_)
            | FromScheduler::Rows(_)
            | FromScheduler::Tables(_)
            | FromScheduler::Services(_)
            | FromScheduler::Watch(_) => {}
            FromScheduler::ReportKept { last } => {
                self.outbox.acknowledge(last);
                if self.roll_call_fact.take_if(|roll| *roll <= last).is_some() {
                    self.generation_check.roll_call_committed();
                    let reason = "the running VMs had to be reported first".to_owned();
                    output.messages.push(FromNode::WholeWanted { reason });
                }
            }
            FromScheduler::Assignment(update) => match self.generation_check.update(&update) {
                AssignmentVerdict::Obey(assignment) => {
                    self.apply_assignment(assignment, env, output)
                }
                AssignmentVerdict::Older { .. } => self.lose_session(),
                // Ignore the assignment until the node's list of running VMs (the roll call) is
                // acknowledged. The node then requests the assignment again.
                AssignmentVerdict::Untold => {}
                AssignmentVerdict::WholeWanted { reason } => {
                    output.messages.push(FromNode::WholeWanted { reason });
                }
            },
        }
        self.report(output);
    }

    fn apply_assignment(
        &mut self,
        assignment: Assignment,
        env: &mut HostEnvironment<'_>,
        output: &mut NodeOutput,
    ) {
        let (generation, floor) = (assignment.generation, self.generation_check.floor());
        if self.floor.is_some_and(|saved| generation < saved.generation) {
            let id = self.id;
            env.oracle
                .report_violation(|| format!("{id} applies {generation:?} after a newer one"));
        }
        self.floor = floor;
        if std::mem::take(&mut self.is_first_assignment) {
            // In a new session, report exited and discarded VMs again, because a new leader may
            // lack the reports that were sent to the old leader.
            for local in self.local.values_mut() {
                match local {
                    LocalVm::Ended { told: reported, .. }
                    | LocalVm::Discarded { told: reported } => *reported = false,
                    LocalVm::Run { .. } | LocalVm::Discarding => {}
                }
            }
        }
        self.assignment = Some(assignment);
        self.settle(env, output);
    }

    fn settle(&mut self, env: &mut HostEnvironment<'_>, output: &mut NodeOutput) {
        loop {
            let steps = diff(&self.local, self.assignment.as_ref());
            if steps.is_empty() {
                return;
            }
            for step in steps {
                self.execute(step, env, output);
            }
        }
    }

    fn execute(&mut self, step: DiffStep, env: &mut HostEnvironment<'_>, output: &mut NodeOutput) {
        match step {
            DiffStep::Start { container, epoch, order, .. } => {
                self.local.insert(container, LocalVm::Run { epoch, ending: StopSent::NotAsked });
                self.ends.remove(&container);
                self.start(container, epoch, &order.spec, env, output);
            }
            DiffStep::Stop { container, order } => {
                self.end(container, StopSent::Stopping(order), 143, env, output);
            }
            DiffStep::Freeze { container, frozen } => {
                if let Some(LocalVm::Run { ending, .. }) = self.local.get_mut(&container) {
                    *ending = if frozen { StopSent::Frozen } else { StopSent::NotAsked };
                }
            }
            DiffStep::Kill { container } => self.end(container, StopSent::Killed, 137, env, output),
            DiffStep::Discard { container, .. } => {
                let runs = env.datastore.runs.remove(&container);
                if let Some(Run { state: RunState::Live { host, .. }, .. }) = runs {
                    env.oracle.report_violation(|| {
                        format!("disk of {} was deleted while it ran on {host}", container.short())
                    });
                }
                self.local.insert(container, LocalVm::Discarded { told: true });
                self.ends.remove(&container);
                self.outbox.post([Fact::Discarded { container }]);
            }
            DiffStep::ReportExit { container, epoch } => {
                self.local.insert(container, LocalVm::Ended { epoch, told: true });
                self.outbox.post(self.ends.get(&container).cloned());
            }
            DiffStep::ReportDiscarded { container } => {
                self.local.insert(container, LocalVm::Discarded { told: true });
                self.outbox.post([Fact::Discarded { container }]);
            }
            DiffStep::Forget { container } => {
                self.local.remove(&container);
                self.ends.remove(&container);
            }
        }
    }

    /// Starts a run, unless the datastore shows that the run has already ended.
    fn start(
        &mut self,
        container: ContainerId,
        epoch: Epoch,
        spec: &ContainerSpec,
        env: &mut HostEnvironment<'_>,
        output: &mut NodeOutput,
    ) {
        // The assignment may be stale and name a run that has already ended, as an earlier node
        // process reported. Report the exit again instead of starting the run.
        if let Some(code) = env.datastore.earlier.get(&(container, epoch)).copied() {
            return self.ended(container, epoch, code, env.now);
        }
        let known = env.datastore.runs.get(&container).cloned();
        if let Some(Run { epoch: before, state, mounted }) = known {
            match state {
                RunState::Over { code } if before == epoch => {
                    return self.ended(container, epoch, code, env.now);
                }
                RunState::Interrupted if before == epoch => {
                    let state = RunState::Over { code: 255 };
                    env.datastore.runs.insert(container, Run { epoch, state, mounted });
                    return self.ended(container, epoch, 255, env.now);
                }
                RunState::Live { host, .. } => {
                    let id = self.id;
                    env.oracle.report_violation(|| {
                        let name = container.short();
                        format!(
                            "{name} runs on {host} under {before} and starts on {id} under {epoch}"
                        )
                    });
                }
                RunState::Over { .. } | RunState::Interrupted if before > epoch => {
                    env.oracle.report_violation(|| {
                        format!("{} starts under {epoch} after {before}", container.short())
                    });
                }
                RunState::Over { .. } | RunState::Interrupted => {}
            }
        }
        env.datastore.begin(container, epoch, self.id, spec, env.oracle);
        let nics = spec.network.attachments().into_iter().flat_map(|own| &own.nics);
        let leased = nics.filter_map(|nic| {
            let (network, address) = (nic.network, fixture::leased(nic)?);
            Some(Fact::NicLeased { container, epoch, network, address })
        });
        self.outbox.post(leased);
        let boots = env.now + env.rng.within(100 * MILLISECOND..3 * SECOND + self.slow);
        output.later.push((boots, RunEvent { container, epoch, ends: None }));
        // Schedule a spontaneous exit for only some VMs, and for none that starts after the faults
        // have ended.
        if !env.calm && env.rng.permille(300) {
            let ends = boots + env.rng.within(SECOND..20 * SECOND);
            output.later.push((ends, RunEvent { container, epoch, ends: Some(0) }));
        }
    }

    fn end(
        &mut self,
        container: ContainerId,
        stop_sent: StopSent,
        code: i32,
        env: &mut HostEnvironment<'_>,
        output: &mut NodeOutput,
    ) {
        let Some(LocalVm::Run { epoch, ending }) = self.local.get_mut(&container) else { return };
        *ending = stop_sent;
        let delay = env.rng.within(10 * MILLISECOND..2 * SECOND + self.slow);
        let event = RunEvent { container, epoch: *epoch, ends: Some(code) };
        output.later.push((env.now + delay, event));
    }

    /// Handles a run's scheduled boot or exit.
    pub fn on_run_event(
        &mut self,
        event: RunEvent,
        env: &mut HostEnvironment<'_>,
        output: &mut NodeOutput,
    ) {
        let RunEvent { container, epoch, ends } = event;
        let run = env.datastore.runs.get_mut(&container).filter(|run| run.epoch == epoch);
        let Some(run) = run else { return };
        if !matches!(run.state, RunState::Live { host, .. } if host == self.id) {
            return;
        }
        match ends {
            None => {
                run.state = RunState::Live { host: self.id, started: true };
                let started_at = Timestamp(env.now / 1000);
                self.outbox.post([Fact::VmStarted { container, epoch, started_at }]);
            }
            Some(code) => {
                run.state = RunState::Over { code };
                self.ended(container, epoch, code, env.now);
            }
        }
        self.settle(env, output);
        self.report(output);
    }

    fn ended(&mut self, container: ContainerId, epoch: Epoch, code: i32, now: Micros) {
        let exit = Exit { code, oom_killed: false, error: String::new() };
        let finished_at = Timestamp(now / 1000);
        let fact = Fact::VmExited { container, epoch, exit, finished_at };
        self.local.insert(container, LocalVm::Ended { epoch, told: true });
        self.ends.insert(container, fact.clone());
        self.outbox.post([fact]);
    }

    fn report(&mut self, output: &mut NodeOutput) {
        if self.welcomed {
            while let Some(report) = self.outbox.next_report() {
                self.sent_facts.extend(report.facts.iter().cloned());
                self.sent_facts.drain(..self.sent_facts.len().saturating_sub(SENT_FACTS_MAX));
                output.messages.push(FromNode::Report(report));
            }
        }
    }
}
