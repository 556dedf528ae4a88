//! One side of a live migration. The production state machine chooses one action per tick, and each
//! action may fail.

use super::faults::Fault;
use super::host::{HostHardware, IoResult};
use super::run::{Machine, Run};
use super::world::OutageContext;
use super::{Flaw, TICK_MS};
use berth_node::vm::migration::state_machine::{
    MigrationAction, MigrationInput, MigrationMachineState, step,
};
use berth_node::vm::migration::{MigrationDecision, MigrationResult, MigrationRole, MigrationSide};
use berth_node_base::clock::Millis;

/// The source or target node aborts a live migration if it receives nothing from the other node for
/// this long.
const PEER_TIMEOUT_MS: Millis = 10_000;

/// One side of a simulated live migration.
pub struct SimulatedMigration {
    pub role: MigrationRole,
    state: MigrationMachineState,
    action: MigrationAction,
    started_at: Millis,
    last_contact: Millis,
    /// Whether the migration was started by an earlier node process and adopted after a restart.
    is_adopted: bool,
}

/// The simulated connection between the source and target nodes of a live migration.
#[derive(Default)]
pub struct SimulatedMigrationLink {
    /// The times at which the source and the target last sent a message.
    last_sent: [Millis; 2],
    last_message: LastMessage,
}

/// The last message sent between the source and target nodes of a live migration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum LastMessage {
    #[default]
    Nothing,
    Offer,
    /// The target node has created the receiving VM. The value is the time at which the memory copy
    /// will finish.
    Ready(Millis),
    CopyComplete,
    Resumed,
    Aborted,
}

impl SimulatedMigration {
    pub fn begin(role: MigrationRole, context: &OutageContext) -> SimulatedMigration {
        SimulatedMigration::new(role, MigrationInput::Begin, context.now)
    }

    pub fn adopt(role: MigrationRole, context: &OutageContext) -> SimulatedMigration {
        SimulatedMigration::new(
            role,
            MigrationInput::Trouble("a node was started again".to_owned()),
            context.now,
        )
    }

    /// Returns whether this node is the migration's source and still controls the VM, so that the
    /// node can kill the VM.
    pub fn is_sending(&self) -> bool {
        self.role.side == MigrationSide::Source && !self.is_adopted
    }

    /// Performs one action of the state machine. Returns the outcome once it is ready to be
    /// reported.
    pub fn turn(
        &mut self,
        run: &mut Run,
        is_wanted: bool,
        hardware: &HostHardware,
        context: &mut OutageContext,
    ) -> Option<MigrationResult> {
        let (side, number) = (self.role.side, self.role.order.number);
        let reach = hardware.access(&run.datastores[..1]);
        let event = match self.action.clone() {
            MigrationAction::Tell(outcome) => return Some(outcome),
            MigrationAction::Look | MigrationAction::Propose(_) if reach == IoResult::Hangs => {
                return None;
            }
            MigrationAction::Look if reach == IoResult::Fails || context.fault_chance(20) => {
                MigrationInput::Trouble("the datastore failed".to_owned())
            }
            MigrationAction::Look => context
                .store
                .decisions
                .get(&number)
                .map_or(MigrationInput::Undecided, |it| MigrationInput::Decided(*it)),
            MigrationAction::Copy => match self.copy(run, is_wanted, hardware, context) {
                Ok(false) => return None,
                Ok(true) => MigrationInput::Copied,
                Err(reason) => {
                    self.send(LastMessage::Aborted, hardware, context);
                    MigrationInput::Trouble(reason.to_owned())
                }
            },
            MigrationAction::Propose(_)
                if reach == IoResult::Fails || context.fault_chance(100) =>
            {
                MigrationInput::Undecided
            }
            MigrationAction::Propose(MigrationDecision::Moved)
                if context.flaw == Some(Flaw::TargetRunsUndecided) =>
            {
                MigrationInput::Decided(MigrationDecision::Moved)
            }
            MigrationAction::Propose(_)
                if context.store.discarded.contains(&(run.datastores[0], run.id.container)) =>
            {
                MigrationInput::Decided(side.loses_by())
            }
            MigrationAction::Propose(decision) => {
                let decided = *context.store.decisions.entry(number).or_insert(decision);
                // Simulate a lost write response: the datastore has recorded which host owns the VM
                // after the migration, but this node does not learn the result.
                if context.fault_chance(100) {
                    MigrationInput::Undecided
                } else {
                    MigrationInput::Decided(decided)
                }
            }
            MigrationAction::GoOn => {
                if run.machine == Machine::Halted {
                    run.machine = Machine::Running;
                    context.store.lock(
                        hardware.id,
                        run.id.container,
                        run.datastores[0],
                        context.now,
                    );
                }
                if side == MigrationSide::Target {
                    self.send(LastMessage::Resumed, hardware, context);
                }
                MigrationInput::Acted
            }
            MigrationAction::LetGo => {
                run.machine = Machine::None;
                MigrationInput::Acted
            }
        };
        if event != MigrationInput::Undecided {
            context.record("course", || format!("{number} {side:?} {:?}: {event:?}", self.action));
        }
        (self.state, self.action) = step(side, self.state.clone(), event);
        None
    }

    fn new(role: MigrationRole, event: MigrationInput, now: Millis) -> SimulatedMigration {
        let is_adopted = event != MigrationInput::Begin;
        let (state, action) = step(role.side, MigrationMachineState::New, event);
        SimulatedMigration { role, state, action, started_at: now, last_contact: now, is_adopted }
    }

    /// Advances the memory copy. Returns whether it is complete, or the reason for aborting the
    /// migration.
    fn copy(
        &mut self,
        run: &mut Run,
        is_wanted: bool,
        hardware: &HostHardware,
        context: &mut OutageContext,
    ) -> Result<bool, &'static str> {
        let (side, now) = (self.role.side, context.now);
        run.role = Some(self.role.clone());
        if !is_wanted {
            return Err("it is not wanted any more");
        }
        if now > self.started_at + Millis::from(self.role.order.seconds) * 1000
            || now > self.last_contact + PEER_TIMEOUT_MS
        {
            return Err("it took too long");
        }
        if context.fault_chance(5) {
            return Err("the link broke");
        }
        if side == MigrationSide::Target && context.fault_chance(5) {
            run.machine = Machine::None;
        }
        if hardware.has(Fault::Cut) {
            return Ok(false);
        }
        let link = context.migration_links.entry(self.role.order.number).or_default();
        let own = usize::from(side == MigrationSide::Target);
        link.last_sent[own] = now;
        if link.last_sent[1 - own] + TICK_MS >= now {
            self.last_contact = now;
        }
        let next = match (side, link.last_message) {
            (_, LastMessage::Aborted) => return Err("the other host gave it up"),
            (MigrationSide::Source, LastMessage::Resumed) => return Ok(true),
            (MigrationSide::Target, LastMessage::Nothing) => return Ok(false),
            (MigrationSide::Target, LastMessage::Offer) => {
                if hardware.access(&run.datastores) != IoResult::Succeeds
                    || hardware.is_fenced(run, context)
                {
                    return Err("the target's machine did not start");
                }
                run.machine = Machine::Halted;
                LastMessage::Ready(now + context.rng.within(0..3_000))
            }
            _ if run.machine == Machine::None => return Err("its machine ended"),
            _ if run.is_frozen => return Ok(false),
            (MigrationSide::Source, LastMessage::Nothing) => LastMessage::Offer,
            (MigrationSide::Source, LastMessage::Ready(until))
                if until <= now && self.last_contact == now =>
            {
                run.machine = Machine::Halted;
                LastMessage::CopyComplete
            }
            (MigrationSide::Target, LastMessage::CopyComplete) => return Ok(true),
            (
                _,
                LastMessage::Offer
                | LastMessage::Ready(_)
                | LastMessage::CopyComplete
                | LastMessage::Resumed,
            ) => return Ok(false),
        };
        self.send(next, hardware, context);
        Ok(false)
    }

    fn send(&self, message: LastMessage, hardware: &HostHardware, context: &mut OutageContext) {
        if !hardware.has(Fault::Cut) {
            context.migration_links.entry(self.role.order.number).or_default().last_message =
                message;
        }
    }
}
