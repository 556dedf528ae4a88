//! A simulated node process: its session, and an agent that executes the steps of the production
//! diffs.
//!
//! Guarantees, as for the real node: it starts with no state except what is stored on its host. A
//! fact is resent in every session until it is acknowledged. Without a session, the node follows no
//! assignment.

use super::faults::Fault;
use super::host::{HostHardware, Reach};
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
const SILENCE_MS: Millis = 5_000;
/// Time without a leader after which the node determines whether it is partitioned or isolated.
const TIMEOUT_MS: Millis = 2_000;
/// Interval at which the node polls the keeper's stop requests.
const KEEPER_MS: Millis = 500;
/// Interval between checks of the host's datastores.
const SURVEY_MS: Millis = 5_000;

pub struct Node {
    pub since: Millis,
    pub link: Option<Link>,
    pub standing: HostConnectivity,
    pub lease_ms: Option<Millis>,
    /// The assignment received in the current session.
    pub assignment: Option<Assignment>,
    /// The last time at which the node had a session.
    led: Millis,
    outbox: Vec<Fact>,
    witness: Witness,
    local: BTreeMap<ContainerId, LocalVm>,
    known: BTreeMap<ContainerId, LocalMigration>,
    ends: BTreeMap<ContainerId, Fact>,
    outcomes: BTreeMap<ContainerId, Fact>,
    pub actors: BTreeMap<ContainerId, Actor>,
    /// Pending tasks, each waiting for the datastore at the given position.
    chores: Vec<(usize, ContainerId, NodeTask)>,
    /// Whether the state has changed since the diffs last ran.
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
    pub fn new(body: &mut HostHardware, around: &OutageContext) -> Node {
        body.runs.retain(|_, run| run.started_at.is_some() || run.part.is_some());
        let adopted = |run: &Run| LocalVm::Run { epoch: run.id.epoch, ending: StopSent::Adopted };
        Node {
            since: around.now,
            link: None,
            standing: HostConnectivity::Connected,
            lease_ms: None,
            assignment: None,
            led: around.now,
            outbox: body.runs.values().filter_map(Run::start).collect(),
            witness: Witness::default(),
            local: body.runs.iter().map(|(id, run)| (*id, adopted(run))).collect(),
            known: BTreeMap::new(),
            ends: BTreeMap::new(),
            outcomes: BTreeMap::new(),
            actors: body.runs.iter().map(|(id, run)| (*id, Actor::adopting(run, around))).collect(),
            chores: Vec::new(),
            is_unsettled: false,
        }
    }

    pub fn turn(
        &mut self,
        body: &mut HostHardware,
        leader: Option<&mut Leader>,
        fleet: &Fleet,
        around: &mut OutageContext,
    ) {
        let is_online = !body.has(Fault::Cut) && !body.has(Fault::Partition);
        // After a stall, the node reads its queued messages before it detects that the session has
        // ended.
        while is_online
            && let Some(message) = self.link.as_mut().and_then(|link| link.down.take(around.now))
        {
            self.take(message);
        }
        self.look_at_datastores(body, around);
        self.settle(body, around);
        self.work(body, around);
        self.settle(body, around);
        let sightings = self.witness.turn(body, around);
        if let Some(link) = &mut self.link {
            if let Some(sightings) = sightings {
                link.up.send(Up::Sightings(sightings), around);
            }
            if link.sent < self.outbox.len() {
                link.up.send(Up::Facts(self.outbox[link.sent..].to_vec()), around);
                link.sent = self.outbox.len();
            }
        }
        self.keep_session(body, leader.filter(|_| is_online), fleet, around);
    }

    fn look_at_datastores(&mut self, body: &mut HostHardware, around: &mut OutageContext) {
        if !(around.now - self.since).is_multiple_of(SURVEY_MS) {
            return;
        }
        let gone = body.mounts.iter().copied().filter(|one| body.reach(&[*one]) != Reach::Answers);
        let gone: Vec<usize> = gone.collect();
        if std::mem::replace(&mut body.gone, gone) != body.gone
            && let Some(link) = &mut self.link
        {
            link.up.send(Up::Greeting(Box::new(body.greeting())), around);
        }
    }

    fn keep_session(
        &mut self,
        body: &HostHardware,
        leader: Option<&mut Leader>,
        fleet: &Fleet,
        around: &mut OutageContext,
    ) {
        let now = around.now;
        let is_over = match (&mut self.link, leader) {
            (Some(link), Some(leader)) => {
                link.heard = now;
                !leader.attend(body, link, fleet, around) || around.mishap(2)
            }
            (Some(link), None) => now - link.heard > SILENCE_MS,
            (None, Some(leader)) => {
                // Skip some ticks, to model the pause between connection attempts.
                self.link = (!around.mishap(500)).then(|| leader.admit(body, around));
                false
            }
            (None, None) => false,
        };
        if is_over {
            (self.link, self.assignment) = (None, None);
            self.witness = Witness::default();
        }
        if self.link.is_some() {
            (self.led, self.standing) = (now, HostConnectivity::Connected);
        } else if now >= self.led + TIMEOUT_MS {
            self.standing = if body.has(Fault::Cut) {
                HostConnectivity::Isolated
            } else {
                HostConnectivity::Partitioned
            };
        }
    }

    fn take(&mut self, message: Down) {
        match message {
            Down::Assignment(assignment) => {
                if self.assignment.is_none() {
                    self.resend_facts();
                }
                for (id, actor) in &mut self.actors {
                    if let Some(order) =
                        assignment.vms.get(id).filter(|order| order.epoch == actor.epoch)
                    {
                        actor.wish = part_in(order);
                    }
                }
                (self.assignment, self.is_unsettled) = (Some(assignment), true);
            }
            Down::Watch(watch) => {
                self.lease_ms = Some(Millis::from(watch.lease_seconds) * 1000);
                self.witness.follow(watch.watched);
            }
            Down::Kept(facts) => {
                self.outbox.drain(..facts);
                self.link.iter_mut().for_each(|link| link.sent -= facts);
            }
        }
    }

    fn resend_facts(&mut self) {
        for local in self.local.values_mut() {
            if let LocalVm::Ended { told, .. } | LocalVm::Discarded { told } = local {
                *told = false;
            }
        }
        for known in
            self.known.values_mut().filter(|known| known.stage != LocalMigrationStage::Open)
        {
            known.stage = LocalMigrationStage::Settled { told: false };
        }
    }

    /// Advances the run actors and the pending tasks.
    fn work(&mut self, body: &mut HostHardware, around: &mut OutageContext) {
        for stop in body.stops.iter().filter(|_| around.now.is_multiple_of(KEEPER_MS)) {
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
            let ended = actor.turn(*id, &mut facts, body, around);
            gone.extend((ended == Some(Ended::Untold)).then_some(*id));
            ended.is_none()
        });
        for id in gone {
            self.local.remove(&id);
            self.is_unsettled = true;
        }
        for (datastore, container, chore) in std::mem::take(&mut self.chores) {
            match (body.reach(&[datastore]), chore) {
                (Reach::Fails | Reach::Hangs, _) => self.chores.push((datastore, container, chore)),
                (Reach::Answers, NodeTask::Discard) => {
                    around.store.discarded.insert(container);
                    self.local.insert(container, LocalVm::Discarded { told: true });
                    facts.push(Fact::Discarded { container });
                }
                (Reach::Answers, NodeTask::Settle(number)) => {
                    let decision =
                        *around.store.decisions.entry(number).or_insert(MigrationDecision::Stayed);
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

    /// Runs the migration diff and the assignment diff until neither returns a step.
    fn settle(&mut self, body: &mut HostHardware, around: &mut OutageContext) {
        let Some(assignment) = self.assignment.take() else { return };
        while std::mem::take(&mut self.is_unsettled) {
            for (id, step) in migrations::diff(&self.local, &self.known, Some(&assignment)) {
                self.migrate(id, step, assignment.vms.get(&id), body, around);
                self.is_unsettled = true;
            }
            if !self.is_unsettled {
                for step in diff(&self.local, Some(&assignment)) {
                    self.carry_out(step, body, around);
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
        body: &mut HostHardware,
        around: &OutageContext,
    ) {
        let Some((order, part)) = order.and_then(|order| Some((order, part_in(order)?))) else {
            self.known.remove(&id);
            self.outcomes.remove(&id);
            return;
        };
        let (number, epoch) = (part.order.number, order.epoch);
        let stage = match (step, &order.want) {
            (migrations::MigrationDiffStep::Receive, Want::Receive { run, .. }) => {
                body.runs
                    .insert(id, Run::new(RunId { container: id, epoch }, order.datastore, run));
                self.local.insert(id, LocalVm::Run { epoch, ending: StopSent::NotAsked });
                self.actors.insert(id, Actor::receiving(epoch, part, around));
                LocalMigrationStage::Open
            }
            (migrations::MigrationDiffStep::Receive | migrations::MigrationDiffStep::Settle, _) => {
                self.chores.push((position(order.datastore), id, NodeTask::Settle(number)));
                LocalMigrationStage::Open
            }
            (migrations::MigrationDiffStep::Report | migrations::MigrationDiffStep::Forget, _) => {
                self.outbox.extend(self.outcomes.get(&id).cloned());
                LocalMigrationStage::Settled { told: true }
            }
        };
        self.known.insert(id, LocalMigration { number, stage });
    }

    fn carry_out(&mut self, step: DiffStep, body: &mut HostHardware, around: &mut OutageContext) {
        match step {
            DiffStep::Start { container, epoch, datastore, order } => {
                body.runs
                    .insert(container, Run::new(RunId { container, epoch }, datastore, &order));
                self.local.insert(container, LocalVm::Run { epoch, ending: StopSent::NotAsked });
                self.actors.insert(container, Actor::starting(epoch, around));
            }
            DiffStep::Stop { container, order } => self.say(container, StopSent::Stopping(order)),
            DiffStep::Freeze { container, frozen } => {
                self.say(container, if frozen { StopSent::Frozen } else { StopSent::NotAsked });
            }
            DiffStep::Kill { container } => self.say(container, StopSent::Killed),
            DiffStep::Discard { container, datastore } => {
                self.local.insert(container, LocalVm::Discarding);
                self.chores.push((position(datastore), container, NodeTask::Discard));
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

    fn say(&mut self, container: ContainerId, said: StopSent) {
        if let Some(LocalVm::Run { ending, .. }) = self.local.get_mut(&container) {
            *ending = said;
        }
        if let Some(actor) = self.actors.get_mut(&container) {
            actor.is_stopped |= matches!(said, StopSent::Stopping(_));
            actor.is_killed |= said == StopSent::Killed;
        }
    }
}

fn part_in(order: &VmOrder) -> Option<MigrationRole> {
    let side = if matches!(order.want, Want::Receive { .. }) {
        MigrationSide::Target
    } else {
        MigrationSide::Source
    };
    Some(MigrationRole { side, order: migration_of(order)?.clone() })
}
