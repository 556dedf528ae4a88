//! One run on one host: its machine, which outlives a node, and its actor, which does not.
//!
//! Promises, as the real ones': a run that has left anything is not started again; one that a fence names is not
//! launched; whatever would end a run waits while it is open whose it is.

use super::Flaw;
use super::host::{HostHardware, Reach};
use super::layout::position;
use super::migration::SimulatedMigration;
use super::world::OutageContext;
use berth_model::availability::{DISK_IS_LOCKED, HaPolicy, Promise};
use berth_model::migration::{MigrationCost, MigrationNumber};
use berth_model::volume::Mount;
use berth_model::{ContainerId, DatastoreId, Epoch, Exit, Fact, RunOrder, Timestamp, VolumeId};
use berth_node::keeper::decide::{self, Activity, RunId};
use berth_node::vm::migration::{MigrationRole, MigrationSide};
use berth_node_base::clock::Millis;

const NOT_STARTED: i32 = 128;
const KILLED: i32 = 137;
/// Of a machine that ended, and not by its node's hand.
const UNKNOWN_EXIT_CODE: i32 = 255;

/// What its host has of it.
pub struct Run {
    pub id: RunId,
    pub name: String,
    pub promise: Promise,
    /// Positions of those of its disks; the delta's is first.
    pub datastores: Vec<usize>,
    pub writes: Vec<VolumeId>,
    pub machine: Machine,
    /// By the keeper.
    pub is_frozen: bool,
    pub started_at: Option<Timestamp>,
    /// In its last migration.
    pub part: Option<MigrationRole>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Machine {
    None,
    /// For a migration.
    Halted,
    Running,
}

pub struct Actor {
    pub epoch: Epoch,
    /// Its part in the migration that is ordered.
    pub wish: Option<MigrationRole>,
    pub is_stopped: bool,
    pub is_killed: bool,
    /// What it tells of a machine that is not there.
    exit_if_gone: Exit,
    migrated: Option<MigrationNumber>,
    phase: Phase,
}

enum Phase {
    Starting { until: Millis },
    Running,
    Stopping { until: Millis },
    Moving(Box<SimulatedMigration>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ended {
    /// A fact says how.
    Told,
    /// It never was, or is another host's.
    Untold,
}

impl Run {
    pub fn new(id: RunId, delta: DatastoreId, order: &RunOrder) -> Run {
        let mut datastores = vec![position(delta)];
        for mount in order.spec.mounts() {
            if let Mount::Volume(mount) = mount {
                datastores.extend(mount.found.and_then(|volume| volume.datastore()).map(position));
            }
        }
        let written = order.spec.mounted().into_iter().filter(|(_, writes)| *writes);
        Run {
            id,
            name: format!("{} {}", order.name, id.epoch),
            promise: HaPolicy::of(&order.spec).promise,
            datastores,
            writes: written.map(|(volume, _)| volume).collect(),
            machine: Machine::None,
            is_frozen: false,
            started_at: None,
            part: None,
        }
    }

    /// What says that it has started, if it has here.
    pub fn start(&self) -> Option<Fact> {
        let RunId { container, epoch } = self.id;
        self.started_at.map(|started_at| Fact::VmStarted { container, epoch, started_at })
    }

    /// As the keeper of a host with these datastores sees it.
    pub fn surveyed(&self, mounts: &[usize]) -> decide::SurveyedRun {
        let activity = match (self.machine, self.is_frozen) {
            (Machine::None, _) => Activity::Absent,
            (Machine::Halted | Machine::Running, true) => Activity::Frozen,
            (Machine::Halted | Machine::Running, false) => Activity::Executing,
        };
        let index = |one| mounts.iter().position(|mount| mount == one);
        decide::SurveyedRun {
            id: self.id,
            promise: self.promise,
            datastores: self.datastores.iter().filter_map(index).collect(),
            activity,
        }
    }

    pub fn is_spared(&self, around: &OutageContext) -> bool {
        around.flaw == Some(Flaw::StrayIsSpared) && self.promise == Promise::AtLeastOne
    }
}

impl Actor {
    pub fn starting(epoch: Epoch, around: &mut OutageContext) -> Actor {
        Actor::new(
            epoch,
            None,
            Phase::Starting { until: around.now + around.dice.within(0..2_000) },
        )
    }

    pub fn receiving(epoch: Epoch, part: MigrationRole, around: &OutageContext) -> Actor {
        let phase = Phase::Moving(Box::new(SimulatedMigration::begin(part.clone(), around)));
        Actor { wish: Some(part.clone()), ..Actor::new(epoch, Some(part.order.number), phase) }
    }

    /// Its last migration is settled again first.
    pub fn adopting(run: &Run, around: &OutageContext) -> Actor {
        let found = |part| Phase::Moving(Box::new(SimulatedMigration::find(part, around)));
        let phase = run.part.clone().map_or(Phase::Running, found);
        let migrated = run.part.as_ref().map(|part| part.order.number);
        let mut actor = Actor::new(run.id.epoch, migrated, phase);
        if run.machine == Machine::None {
            actor.find_machine_gone(around);
        }
        actor
    }

    fn find_machine_gone(&mut self, around: &OutageContext) {
        if around.flaw != Some(Flaw::RebootUnreported) {
            self.exit_if_gone = Exit::lost_with_host();
        }
    }

    /// Whether it can end its machine now; an adopted one has none until its last migration is settled.
    pub fn has_machine(&self) -> bool {
        !matches!(&self.phase, Phase::Moving(passage) if !passage.is_sending())
    }

    /// One tick. Nothing of a run that has ended is left on the host.
    pub fn turn(
        &mut self,
        id: ContainerId,
        facts: &mut Vec<Fact>,
        body: &mut HostHardware,
        around: &mut OutageContext,
    ) -> Option<Ended> {
        let mut run = body.runs.remove(&id)?;
        let ended = self.go_on(&mut run, facts, body, around);
        match ended {
            Some(_) => around.note("gone", || format!("{} from {}", run.name, body.facts.name)),
            None => drop(body.runs.insert(id, run)),
        }
        ended
    }

    fn new(epoch: Epoch, migrated: Option<MigrationNumber>, phase: Phase) -> Actor {
        Actor {
            epoch,
            wish: None,
            is_stopped: false,
            is_killed: false,
            exit_if_gone: exit(UNKNOWN_EXIT_CODE),
            migrated,
            phase,
        }
    }

    fn go_on(
        &mut self,
        run: &mut Run,
        facts: &mut Vec<Fact>,
        body: &HostHardware,
        around: &mut OutageContext,
    ) -> Option<Ended> {
        let (now, is_killed) = (around.now, self.is_killed && !run.is_spared(around));
        let exit = match &mut self.phase {
            Phase::Starting { .. } if is_killed => return Some(Ended::Untold),
            Phase::Starting { until } if now < *until => return None,
            Phase::Starting { .. } => return self.launch(run, facts, body, around),
            Phase::Moving(passage) => {
                let number = passage.part.order.number;
                let wish = self.wish.as_ref().filter(|wish| wish.order.number == number);
                let is_wanted = wish.is_some_and(|wish| !wish.order.cancelled);
                if is_killed && passage.is_sending() && run.machine != Machine::None {
                    (run.machine, self.exit_if_gone) = (Machine::None, exit(KILLED));
                }
                let goes_on = is_wanted && !is_killed && !self.is_stopped;
                let outcome = passage.turn(run, goes_on, body, around)?;
                let keeps = passage.part.side.keeps(outcome.decision);
                facts.push(outcome.fact(run.id.container, number, MigrationCost::default()));
                // A target that rebooted after the decision has the run, and never had its machine.
                if passage.part.side == MigrationSide::Target && run.part.is_none() {
                    self.find_machine_gone(around);
                }
                self.phase = Phase::Running;
                return (!keeps).then_some(Ended::Untold);
            }
            Phase::Running | Phase::Stopping { .. } if run.machine == Machine::None => {
                self.exit_if_gone.clone()
            }
            Phase::Running | Phase::Stopping { .. } if is_killed => exit(KILLED),
            Phase::Stopping { until } if now < *until => return None,
            Phase::Stopping { .. } => exit(0),
            Phase::Running if now.is_multiple_of(2_000) && !run.is_frozen && around.mishap(2) => {
                exit(1)
            }
            Phase::Running => {
                let is_new = |part: &&MigrationRole| {
                    part.side == MigrationSide::Source && self.migrated < Some(part.order.number)
                };
                if self.is_stopped && !run.is_spared(around) {
                    self.phase = Phase::Stopping { until: now + around.dice.within(0..3_000) };
                } else if let Some(part) = self.wish.as_ref().filter(is_new).cloned() {
                    self.migrated = Some(part.order.number);
                    self.phase = Phase::Moving(Box::new(SimulatedMigration::begin(part, around)));
                }
                return None;
            }
        };
        let RunId { container, epoch } = run.id;
        facts.push(Fact::VmExited { container, epoch, exit, finished_at: Timestamp(now) });
        Some(Ended::Told)
    }

    fn launch(
        &mut self,
        run: &mut Run,
        facts: &mut Vec<Fact>,
        body: &HostHardware,
        around: &mut OutageContext,
    ) -> Option<Ended> {
        let (RunId { container, epoch }, now) = (run.id, around.now);
        let error = match body.reach(&run.datastores) {
            _ if run.datastores.iter().any(|one| body.gone.contains(one)) => "a datastore is gone",
            Reach::Hangs => return None,
            Reach::Fails => "a datastore failed",
            // It is adopted, and its machine is gone.
            Reach::Answers if !around.store.traces.insert(run.id) => {
                around.note("lost-in-reboot", || run.name.clone());
                self.find_machine_gone(around);
                self.phase = Phase::Running;
                return None;
            }
            Reach::Answers if body.is_fenced(run, around) => "it is fenced",
            Reach::Answers if around.store.is_locked_against(body.id, container, now) => {
                around.note("locked", || run.name.clone());
                DISK_IS_LOCKED
            }
            Reach::Answers => {
                around.note("started", || format!("{} on {}", run.name, body.facts.name));
                around.store.lock(body.id, container, run.datastores[0], now);
                (run.machine, run.started_at) = (Machine::Running, Some(Timestamp(now)));
                facts.extend(run.start());
                self.phase = Phase::Running;
                return None;
            }
        };
        let exit = Exit { code: NOT_STARTED, oom_killed: false, error: error.to_owned() };
        facts.push(Fact::VmStartFailed { container, epoch, exit, finished_at: Timestamp(now) });
        Some(Ended::Told)
    }
}

fn exit(code: i32) -> Exit {
    Exit { code, oom_killed: false, error: String::new() }
}
