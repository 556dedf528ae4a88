//! A simulated node process: its session, and an agent that executes the steps of the production
//! diffs.
//!
//! Guarantees, as for the real node: it starts with no state except what is stored on its host. A
//! fact is resent in every session until it is acknowledged. Without a session, the node follows no
//! assignment.

use super::faults::Fault;
use super::host::{HostHardware, IoResult};
use super::layout::position;
use super::leader::Leader;
use super::link::{Down, Link, Up};
use super::run::{Actor, Ended, Run};
use super::witness::Witness;
use super::world::OutageContext;
use berth_model::availability::witness::HostConnectivity;
use berth_model::migration::{MigrationCost, MigrationNumber};
use berth_model::{Assignment, ContainerId, Fact, VmOrder, Want};
use berth_node::assignment_diff::migrations::{
    self, LocalMigration, LocalMigrationStage, migration_of,
};
use berth_node::assignment_diff::{DiffStep, LocalVm, StopSent, diff};
use berth_node::keeper::decide::RunId;
use berth_node::vm::migration::{MigrationDecision, MigrationResult, MigrationRole, MigrationSide};
use berth_node_base::clock::Millis;
use berth_scheduler::Fleet;
use std::collections::BTreeMap;

/// The node drops its session if the leader is silent for this long.
const SESSION_TIMEOUT_MS: Millis = 5_000;
/// After this long without a leader, the node checks whether it still reaches other hosts
/// (partitioned) or none (isolated).
const CONNECTIVITY_CHECK_MS: Millis = 2_000;
/// Interval at which the node polls the keeper's stop requests.
const KEEPER_MS: Millis = 500;
/// Interval between checks of the host's datastores.
const SURVEY_MS: Millis = 5_000;

pub struct Node {
    pub since: Millis,
    pub link: Option<Link>,
    pub connectivity: HostConnectivity,
    pub lease_ms: Option<Millis>,
    /// The assignment received in the current session.
    pub assignment: Option<Assignment>,
    /// The last time at which the node had a session.
    last_session_at: Millis,
    outbox: Vec<Fact>,
    witness: Witness,
    local: BTreeMap<ContainerId, LocalVm>,
    known: BTreeMap<ContainerId, LocalMigration>,
    ends: BTreeMap<ContainerId, Fact>,
    outcomes: BTreeMap<ContainerId, Fact>,
    pub actors: BTreeMap<ContainerId, Actor>,
    /// Tasks that wait for I/O on a datastore, each with that datastore's number and the container
    /// VM concerned.
    tasks: Vec<(usize, ContainerId, NodeTask)>,
    /// Whether the node's state has changed since it was last compared with the assignment.
    is_unsettled: bool,
}

/// A pending task of the node.
#[derive(Clone, Copy)]
enum NodeTask {
    Discard,
    Settle(MigrationNumber),
}

impl Node {
    /// Starts a node process, which adopts the runs left by the previous process.
    pub fn new(hardware: &mut HostHardware, context: &OutageContext) -> Node {
        hardware.runs.retain(|_, run| run.started_at.is_some() || run.role.is_some());
        let adopted = |run: &Run| LocalVm::Run { epoch: run.id.epoch, ending: StopSent::Adopted };
        Node {
            since: context.now,
            link: None,
            connectivity: HostConnectivity::Connected,
            lease_ms: None,
            assignment: None,
            last_session_at: context.now,
            outbox: hardware.runs.values().filter_map(Run::started_fact).collect(),
            witness: Witness::default(),
            local: hardware.runs.iter().map(|(id, run)| (*id, adopted(run))).collect(),
            known: BTreeMap::new(),
            ends: BTreeMap::new(),
            outcomes: BTreeMap::new(),
            actors: hardware
                .runs
                .iter()
                .map(|(id, run)| (*id, Actor::adopting(run, context)))
                .collect(),
            tasks: Vec::new(),
            is_unsettled: false,
        }
    }

    pub fn turn(
        &mut self,
        hardware: &mut HostHardware,
        leader: Option<&mut Leader>,
        fleet: &Fleet,
        context: &mut OutageContext,
    ) {
        let is_online = !hardware.has(Fault::Cut) && !hardware.has(Fault::Partition);
        // Receive queued messages first: after a host stall, the node reads messages from the
        // leader before it detects that the session has ended.
        while is_online
            && let Some(message) = self.link.as_mut().and_then(|link| link.down.take(context.now))
        {
            self.receive(message);
        }
        self.check_datastores(hardware, context);
        self.settle(hardware, context);
        self.work(hardware, context);
        self.settle(hardware, context);
        let observations = self.witness.turn(hardware, context);
        if let Some(link) = &mut self.link {
            if let Some(observations) = observations {
                link.up.send(Up::LeaseObservations(observations), context);
            }
            if link.sent < self.outbox.len() {
                link.up.send(Up::Facts(self.outbox[link.sent..].to_vec()), context);
                link.sent = self.outbox.len();
            }
        }
        self.keep_session(hardware, leader.filter(|_| is_online), fleet, context);
    }

    fn check_datastores(&mut self, hardware: &mut HostHardware, context: &mut OutageContext) {
        if !(context.now - self.since).is_multiple_of(SURVEY_MS) {
            return;
        }
        let gone = hardware
            .mounts
            .iter()
            .copied()
            .filter(|one| hardware.access(&[*one]) != IoResult::Succeeds);
        let gone: Vec<usize> = gone.collect();
        if std::mem::replace(&mut hardware.unreachable_datastores, gone)
            != hardware.unreachable_datastores
            && let Some(link) = &mut self.link
        {
            link.up.send(Up::HostSeen(Box::new(hardware.host_seen_command())), context);
        }
    }

    fn keep_session(
        &mut self,
        hardware: &HostHardware,
        leader: Option<&mut Leader>,
        fleet: &Fleet,
        context: &mut OutageContext,
    ) {
        let now = context.now;
        let is_over = match (&mut self.link, leader) {
            (Some(link), Some(leader)) => {
                link.last_contact = now;
                !leader.serve_session(hardware, link, fleet, context) || context.fault_chance(2)
            }
            (Some(link), None) => now - link.last_contact > SESSION_TIMEOUT_MS,
            (None, Some(leader)) => {
                // Try to reconnect to the leader only in some ticks, to model the pause between
                // connection attempts.
                self.link =
                    (!context.fault_chance(500)).then(|| leader.open_session(hardware, context));
                false
            }
            (None, None) => false,
        };
        if is_over {
            (self.link, self.assignment) = (None, None);
            self.witness = Witness::default();
        }
        if self.link.is_some() {
            (self.last_session_at, self.connectivity) = (now, HostConnectivity::Connected);
        } else if now >= self.last_session_at + CONNECTIVITY_CHECK_MS {
            self.connectivity = if hardware.has(Fault::Cut) {
                HostConnectivity::Isolated
            } else {
                HostConnectivity::Partitioned
            };
        }
    }

    fn receive(&mut self, message: Down) {
        match message {
            Down::Assignment(assignment) => {
                if self.assignment.is_none() {
                    self.resend_facts();
                }
                for (id, actor) in &mut self.actors {
                    if let Some(order) =
                        assignment.vms.get(id).filter(|order| order.epoch == actor.epoch)
                    {
                        actor.ordered_role = migration_role(order);
                    }
                }
                (self.assignment, self.is_unsettled) = (Some(assignment), true);
            }
            Down::Watch(watch) => {
                self.lease_ms = Some(Millis::from(watch.lease_seconds) * 1000);
                self.witness.set_watched(watch.watched);
            }
            Down::Committed(facts) => {
                self.outbox.drain(..facts);
                self.link.iter_mut().for_each(|link| link.sent -= facts);
            }
        }
    }

    fn resend_facts(&mut self) {
        for local in self.local.values_mut() {
            if let LocalVm::Ended { told: reported, .. } | LocalVm::Discarded { told: reported } =
                local
            {
                *reported = false;
            }
        }
        for known in
            self.known.values_mut().filter(|known| known.stage != LocalMigrationStage::Open)
        {
            known.stage = LocalMigrationStage::Settled { told: false };
        }
    }

    /// Runs one tick of each run's actor, and retries the tasks that wait for datastore I/O.
    fn work(&mut self, hardware: &mut HostHardware, context: &mut OutageContext) {
        for stop in hardware.stops.iter().filter(|_| context.now.is_multiple_of(KEEPER_MS)) {
            let RunId { container, epoch } = RunId::of(stop);
            if let Some(actor) =
                self.actors.get_mut(&container).filter(|actor| actor.epoch == epoch)
            {
                actor.is_stopped = true;
                actor.is_killed |= stop.grace_seconds == 0;
            }
        }
        let (mut facts, mut gone) = (Vec::new(), Vec::new());
        self.actors.retain(|id, actor| {
            let ended = actor.turn(*id, &mut facts, hardware, context);
            gone.extend((ended == Some(Ended::Unreported)).then_some(*id));
            ended.is_none()
        });
        for id in gone {
            self.local.remove(&id);
            self.is_unsettled = true;
        }
        for (datastore, container, task) in std::mem::take(&mut self.tasks) {
            match (hardware.access(&[datastore]), task) {
                (IoResult::Fails | IoResult::Hangs, _) => {
                    self.tasks.push((datastore, container, task))
                }
                (IoResult::Succeeds, NodeTask::Discard) => {
                    context.store.discarded.insert((datastore, container));
                    self.local.insert(container, LocalVm::Discarded { told: true });
                    facts.push(Fact::Discarded { container });
                }
                (IoResult::Succeeds, NodeTask::Settle(number)) => {
                    let decision =
                        *context.store.decisions.entry(number).or_insert(MigrationDecision::Stayed);
                    let outcome =
                        MigrationResult { decision, reason: "its run is not here".to_owned() };
                    facts.push(outcome.fact(container, number, MigrationCost::default()));
                }
            }
        }
        facts.into_iter().for_each(|fact| self.observed(fact));
    }

    fn observed(&mut self, fact: Fact) {
        if let Fact::VmMoved { container, number, .. } | Fact::VmStayed { container, number, .. } =
            fact
            && self.known.get(&container).is_none_or(|known| known.number <= number)
        {
            self.known.insert(
                container,
                LocalMigration { number, stage: LocalMigrationStage::Settled { told: true } },
            );
            self.outcomes.insert(container, fact.clone());
        }
        if let Fact::VmExited { container, epoch, .. }
        | Fact::VmStartFailed { container, epoch, .. } = fact
        {
            self.local.insert(container, LocalVm::Ended { epoch, told: true });
            self.ends.insert(container, fact.clone());
        }
        self.outbox.push(fact);
        self.is_unsettled = true;
    }

    /// Compares the assignment with the node's migrations and runs, and executes the resulting
    /// steps until none is left.
    fn settle(&mut self, hardware: &mut HostHardware, context: &mut OutageContext) {
        let Some(assignment) = self.assignment.take() else { return };
        while std::mem::take(&mut self.is_unsettled) {
            for (id, step) in migrations::diff(&self.local, &self.known, Some(&assignment)) {
                self.migrate(id, step, assignment.vms.get(&id), hardware, context);
                self.is_unsettled = true;
            }
            if !self.is_unsettled {
                for step in diff(&self.local, Some(&assignment)) {
                    self.execute(step, hardware, context);
                    self.is_unsettled = true;
                }
            }
        }
        self.assignment = Some(assignment);
    }

    fn migrate(
        &mut self,
        id: ContainerId,
        step: migrations::MigrationDiffStep,
        order: Option<&VmOrder>,
        hardware: &mut HostHardware,
        context: &OutageContext,
    ) {
        let Some((order, role)) = order.and_then(|order| Some((order, migration_role(order)?)))
        else {
            self.known.remove(&id);
            self.outcomes.remove(&id);
            return;
        };
        let (number, epoch) = (role.order.number, order.epoch);
        let stage = match (step, &order.want) {
            (migrations::MigrationDiffStep::Receive, Want::Receive { run, .. }) => {
                hardware
                    .runs
                    .insert(id, Run::new(RunId { container: id, epoch }, order.datastore, run));
                self.local.insert(id, LocalVm::Run { epoch, ending: StopSent::NotAsked });
                self.actors.insert(id, Actor::receiving(epoch, role, context));
                LocalMigrationStage::Open
            }
            (migrations::MigrationDiffStep::Receive | migrations::MigrationDiffStep::Settle, _) => {
                self.tasks.push((position(order.datastore), id, NodeTask::Settle(number)));
                LocalMigrationStage::Open
            }
            (migrations::MigrationDiffStep::Report | migrations::MigrationDiffStep::Forget, _) => {
                self.outbox.extend(self.outcomes.get(&id).cloned());
                LocalMigrationStage::Settled { told: true }
            }
        };
        self.known.insert(id, LocalMigration { number, stage });
    }

    fn execute(
        &mut self,
        step: DiffStep,
        hardware: &mut HostHardware,
        context: &mut OutageContext,
    ) {
        match step {
            DiffStep::Start { container, epoch, datastore, order } => {
                hardware
                    .runs
                    .insert(container, Run::new(RunId { container, epoch }, datastore, &order));
                self.local.insert(container, LocalVm::Run { epoch, ending: StopSent::NotAsked });
                self.actors.insert(container, Actor::starting(epoch, context));
            }
            DiffStep::Stop { container, order } => {
                self.request_stop(container, StopSent::Stopping(order))
            }
            DiffStep::Freeze { container, frozen } => {
                self.request_stop(
                    container,
                    if frozen { StopSent::Frozen } else { StopSent::NotAsked },
                );
            }
            DiffStep::Kill { container } => self.request_stop(container, StopSent::Killed),
            DiffStep::Discard { container, datastore } => {
                self.local.insert(container, LocalVm::Discarding);
                self.tasks.push((position(datastore), container, NodeTask::Discard));
            }
            DiffStep::ReportExit { container, epoch } => {
                self.local.insert(container, LocalVm::Ended { epoch, told: true });
                self.outbox.extend(self.ends.get(&container).cloned());
            }
            DiffStep::ReportDiscarded { container } => {
                self.local.insert(container, LocalVm::Discarded { told: true });
                self.outbox.push(Fact::Discarded { container });
            }
            DiffStep::Forget { container } => {
                self.local.remove(&container);
                self.ends.remove(&container);
            }
        }
    }

    fn request_stop(&mut self, container: ContainerId, stop_sent: StopSent) {
        if let Some(LocalVm::Run { ending, .. }) = self.local.get_mut(&container) {
            *ending = stop_sent;
        }
        if let Some(actor) = self.actors.get_mut(&container) {
            actor.is_stopped |= matches!(stop_sent, StopSent::Stopping(_));
            actor.is_killed |= stop_sent == StopSent::Killed;
        }
    }
}

fn migration_role(order: &VmOrder) -> Option<MigrationRole> {
    let side = if matches!(order.want, Want::Receive { .. }) {
        MigrationSide::Target
    } else {
        MigrationSide::Source
    };
    Some(MigrationRole { side, order: migration_of(order)?.clone() })
}
