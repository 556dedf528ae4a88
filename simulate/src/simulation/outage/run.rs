//! One run on one host: its VM, which survives a node restart, and its actor, which does not.
//!
//! Guarantees, as for real runs: a run that has left files on the datastore is not started again. A
//! run that a fence names is not launched. Any action that would end a run waits while a migration
//! has not decided which host owns it.

use super::Flaw;
use super::host::{HostHardware, IoResult};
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
    /// The numbers of the datastores that hold the run's disks. The first holds the delta disk.
    pub datastores: Vec<usize>,
    pub writes: Vec<VolumeId>,
    pub machine: Machine,
    /// Whether the keeper has paused the VM.
    pub is_frozen: bool,
    pub started_at: Option<Timestamp>,
    /// Whether this host was the source or the target in the run's last migration.
    pub role: Option<MigrationRole>,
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
    /// This host's role, source or target, in the migration that the leader's assignment requests
    /// for the run.
    pub ordered_role: Option<MigrationRole>,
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
    /// The node reports the exit to the leader.
    Reported,
    /// No exit is reported to the leader: the run never started, or is owned by another host after
    /// a migration.
    Unreported,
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
            role: None,
        }
    }

    /// Returns the `VmStarted` report, if the run started on this host.
    pub fn started_fact(&self) -> Option<Fact> {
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

    pub fn is_spared(&self, context: &OutageContext) -> bool {
        context.flaw == Some(Flaw::StrayIsSpared) && self.promise == Promise::AtLeastOne
    }
}

impl Actor {
    pub fn starting(epoch: Epoch, context: &mut OutageContext) -> Actor {
        Actor::new(
            epoch,
            None,
            Phase::Starting { until: context.now + context.rng.within(0..2_000) },
        )
    }

    pub fn receiving(epoch: Epoch, role: MigrationRole, context: &OutageContext) -> Actor {
        let phase = Phase::Moving(Box::new(SimulatedMigration::begin(role.clone(), context)));
        Actor {
            ordered_role: Some(role.clone()),
            ..Actor::new(epoch, Some(role.order.number), phase)
        }
    }

    /// Creates the actor for a run that an earlier node process left behind. If the run took part
    /// in a migration, the actor first determines which host owns the run.
    pub fn adopting(run: &Run, context: &OutageContext) -> Actor {
        let adopted_phase =
            |role| Phase::Moving(Box::new(SimulatedMigration::adopt(role, context)));
        let phase = run.role.clone().map_or(Phase::Running, adopted_phase);
        let migrated = run.role.as_ref().map(|role| role.order.number);
        let mut actor = Actor::new(run.id.epoch, migrated, phase);
        if run.machine == Machine::None {
            actor.mark_lost_with_host(context);
        }
        actor
    }

    fn mark_lost_with_host(&mut self, context: &OutageContext) {
        if context.flaw != Some(Flaw::RebootUnreported) {
            self.exit_if_gone = Exit::lost_with_host();
        }
    }

    /// Returns whether the actor can kill its VM at this moment. After a node restart, it cannot
    /// until it has determined which host owns the run after its last migration.
    pub fn controls_vm(&self) -> bool {
        !matches!(&self.phase, Phase::Moving(migration) if !migration.is_sending())
    }

    /// Runs one tick. A run that ends is removed from the host.
    pub fn turn(
        &mut self,
        id: ContainerId,
        facts: &mut Vec<Fact>,
        hardware: &mut HostHardware,
        context: &mut OutageContext,
    ) -> Option<Ended> {
        let mut run = hardware.runs.remove(&id)?;
        let ended = self.advance(&mut run, facts, hardware, context);
        match ended {
            Some(_) => {
                context.record("gone", || format!("{} from {}", run.name, hardware.facts.name))
            }
            None => drop(hardware.runs.insert(id, run)),
        }
        ended
    }

    fn new(epoch: Epoch, migrated: Option<MigrationNumber>, phase: Phase) -> Actor {
        Actor {
            epoch,
            ordered_role: None,
            is_stopped: false,
            is_killed: false,
            exit_if_gone: exit(UNKNOWN_EXIT_CODE),
            migrated,
            phase,
        }
    }

    fn advance(
        &mut self,
        run: &mut Run,
        facts: &mut Vec<Fact>,
        hardware: &HostHardware,
        context: &mut OutageContext,
    ) -> Option<Ended> {
        let (now, is_killed) = (context.now, self.is_killed && !run.is_spared(context));
        let exit = match &mut self.phase {
            Phase::Starting { .. } if is_killed => return Some(Ended::Unreported),
            Phase::Starting { until } if now < *until => return None,
            Phase::Starting { .. } => return self.launch(run, facts, hardware, context),
            Phase::Moving(migration) => {
                let number = migration.role.order.number;
                let ordered_role = self
                    .ordered_role
                    .as_ref()
                    .filter(|ordered_role| ordered_role.order.number == number);
                let is_wanted =
                    ordered_role.is_some_and(|ordered_role| !ordered_role.order.cancelled);
                if is_killed && migration.is_sending() && run.machine != Machine::None {
                    (run.machine, self.exit_if_gone) = (Machine::None, exit(KILLED));
                }
                let should_continue = is_wanted && !is_killed && !self.is_stopped;
                let outcome = migration.turn(run, should_continue, hardware, context)?;
                let keeps = migration.role.side.keeps(outcome.decision);
                facts.push(outcome.fact(run.id.container, number, MigrationCost::default()));
                // If this host was the migration's target and rebooted after it became the run's
                // owner, the VM is gone, so treat the run as lost with the host.
                if migration.role.side == MigrationSide::Target && run.role.is_none() {
                    self.mark_lost_with_host(context);
                }
                self.phase = Phase::Running;
                return (!keeps).then_some(Ended::Unreported);
            }
            Phase::Running | Phase::Stopping { .. } if run.machine == Machine::None => {
                self.exit_if_gone.clone()
            }
            Phase::Running | Phase::Stopping { .. } if is_killed => exit(KILLED),
            Phase::Stopping { until } if now < *until => return None,
            Phase::Stopping { .. } => exit(0),
            Phase::Running
                if now.is_multiple_of(2_000) && !run.is_frozen && context.fault_chance(2) =>
            {
                exit(1)
            }
            Phase::Running => {
                let is_new = |role: &&MigrationRole| {
                    role.side == MigrationSide::Source && self.migrated < Some(role.order.number)
                };
                if self.is_stopped && !run.is_spared(context) {
                    self.phase = Phase::Stopping { until: now + context.rng.within(0..3_000) };
                } else if let Some(role) = self.ordered_role.as_ref().filter(is_new).cloned() {
                    self.migrated = Some(role.order.number);
                    self.phase = Phase::Moving(Box::new(SimulatedMigration::begin(role, context)));
                }
                return None;
            }
        };
        let RunId { container, epoch } = run.id;
        facts.push(Fact::VmExited { container, epoch, exit, finished_at: Timestamp(now) });
        Some(Ended::Reported)
    }

    fn launch(
        &mut self,
        run: &mut Run,
        facts: &mut Vec<Fact>,
        hardware: &HostHardware,
        context: &mut OutageContext,
    ) -> Option<Ended> {
        let (RunId { container, epoch }, now) = (run.id, context.now);
        let error = match hardware.access(&run.datastores) {
            _ if run.datastores.iter().any(|one| hardware.unreachable_datastores.contains(one)) => {
                "a datastore is gone"
            }
            IoResult::Hangs => return None,
            IoResult::Fails => "a datastore failed",
            // The run was launched before and its VM is gone, so treat the run as lost with the
            // host.
            IoResult::Succeeds if !context.store.launched.insert(run.id) => {
                context.record("lost-in-reboot", || run.name.clone());
                self.mark_lost_with_host(context);
                self.phase = Phase::Running;
                return None;
            }
            IoResult::Succeeds if hardware.is_fenced(run, context) => "it is fenced",
            IoResult::Succeeds if context.store.is_locked_against(hardware.id, container, now) => {
                context.record("locked", || run.name.clone());
                DISK_IS_LOCKED
            }
            IoResult::Succeeds => {
                context.record("started", || format!("{} on {}", run.name, hardware.facts.name));
                context.store.lock(hardware.id, container, run.datastores[0], now);
                context.store.discarded.remove(&(run.datastores[0], container));
                (run.machine, run.started_at) = (Machine::Running, Some(Timestamp(now)));
                facts.extend(run.started_fact());
                self.phase = Phase::Running;
                return None;
            }
        };
        let exit = Exit { code: NOT_STARTED, oom_killed: false, error: error.to_owned() };
        facts.push(Fact::VmStartFailed { container, epoch, exit, finished_at: Timestamp(now) });
        Some(Ended::Reported)
    }
}

fn exit(code: i32) -> Exit {
    Exit { code, oom_killed: false, error: String::new() }
}
