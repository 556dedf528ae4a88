//! One run on one host: its VM, which survives a node restart, and its actor, which does not.
//!
//! Guarantees, as for real runs: a run that has left files on the datastore is not started again. A
//! run that a fence names is not launched. Any action that would end a run waits while a migration
//! has not decided which host owns it.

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
/// Exit code of a VM that ended without its node stopping it.
const UNKNOWN_EXIT_CODE: i32 = 255;

/// The state of a run on its host.
pub struct Run {
    pub id: RunId,
    pub name: String,
    pub promise: Promise,
    /// Positions of the datastores that hold the run's disks, starting with the delta disk's.
    pub datastores: Vec<usize>,
    pub writes: Vec<VolumeId>,
    pub machine: Machine,
    /// Whether the keeper has frozen the VM.
    pub is_frozen: bool,
    pub started_at: Option<Timestamp>,
    /// The run's role in its last migration.
    pub part: Option<MigrationRole>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Machine {
    None,
    /// The VM is paused for a migration.
    Halted,
    Running,
}

pub struct Actor {
    pub epoch: Epoch,
    /// The run's role in the migration that the assignment orders.
    pub wish: Option<MigrationRole>,
    pub is_stopped: bool,
    pub is_killed: bool,
    /// The exit status to report if the VM has disappeared.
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
    /// The exit is reported with a fact.
    Told,
    /// No exit is reported: the run never started, or belongs to another host.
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

    /// Returns the `VmStarted` fact, if the run started on this host.
    pub fn start(&self) -> Option<Fact> {
        let RunId { container, epoch } = self.id;
        self.started_at.map(|started_at| Fact::VmStarted { container, epoch, started_at })
    }

    /// Returns the keeper's view of the run, on a host that mounts these datastores.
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

    /// Creates the actor of an adopted run. The actor first resolves the run's last migration
    /// again.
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

    /// Returns whether the actor can kill its VM now. For an adopted run, it cannot until the last
    /// migration is resolved.
    pub fn has_machine(&self) -> bool {
        !matches!(&self.phase, Phase::Moving(passage) if !passage.is_sending())
    }

    /// Runs one tick. A run that ends is removed from the host.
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
                // A target that rebooted after the decision owns the run but has no VM for it.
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
            // The run was launched before, so it is adopted with its VM gone.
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
