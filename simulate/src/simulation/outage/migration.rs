//! One side of a live migration. The production state machine chooses one action per tick, and each
//! action may fail.

use super::faults::Fault;
use super::host::{HostHardware, Reach};
use super::run::{Machine, Run};
use super::world::OutageContext;
use super::{Flaw, TICK_MS};
use berth_node::vm::migration::state_machine::{
    MigrationAction, MigrationInput, MigrationMachineState, step,
};
use berth_node::vm::migration::{MigrationDecision, MigrationResult, MigrationRole, MigrationSide};
use berth_node_base::clock::Millis;

/// A side aborts the migration if it receives nothing from the other side for this long.
const SILENCE_MS: Millis = 10_000;

/// One side of a simulated live migration.
pub struct SimulatedMigration {
    pub part: MigrationRole,
    state: MigrationMachineState,
    action: MigrationAction,
    began: Millis,
    heard: Millis,
    /// Whether the migration was started by an earlier node process and adopted after a restart.
    is_found: bool,
}

/// The link between the two nodes.
#[derive(Default)]
pub struct SimulatedMigrationLink {
    /// The times at which the source and the target last sent a message.
    spoke: [Millis; 2],
    said: LastMessage,
}

/// The last message on the link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum LastMessage {
    #[default]
    Nothing,
    Offer,
    /// The target has created its VM, and memory is copied until this time.
    Ready(Millis),
    Whole,
    WentOn,
    GivenUp,
}

impl SimulatedMigration {
    pub fn begin(part: MigrationRole, around: &OutageContext) -> SimulatedMigration {
        SimulatedMigration::new(part, MigrationInput::Begin, around.now)
    }

    pub fn find(part: MigrationRole, around: &OutageContext) -> SimulatedMigration {
        SimulatedMigration::new(
            part,
            MigrationInput::Trouble("a node was started again".to_owned()),
            around.now,
        )
    }

    /// Returns whether this node is the source and controls the VM, so that it can kill it.
    pub fn is_sending(&self) -> bool {
        self.part.side == MigrationSide::Source && !self.is_found
    }

    /// Performs one action of the state machine. Returns the outcome once it is ready to be
    /// reported.
    pub fn turn(
        &mut self,
        run: &mut Run,
        is_wanted: bool,
        body: &HostHardware,
        around: &mut OutageContext,
    ) -> Option<MigrationResult> {
        let (side, number) = (self.part.side, self.part.order.number);
        let reach = body.reach(&run.datastores[..1]);
        let event = match self.action.clone() {
            MigrationAction::Tell(outcome) => return Some(outcome),
            MigrationAction::Look | MigrationAction::Propose(_) if reach == Reach::Hangs => {
                return None;
            }
            MigrationAction::Look if reach == Reach::Fails || around.mishap(20) => {
                MigrationInput::Trouble("the datastore failed".to_owned())
            }
            MigrationAction::Look => around
                .store
                .decisions
                .get(&number)
                .map_or(MigrationInput::Undecided, |it| MigrationInput::Decided(*it)),
            MigrationAction::Copy => match self.copy(run, is_wanted, body, around) {
                Ok(false) => return None,
                Ok(true) => MigrationInput::Copied,
                Err(reason) => {
                    self.say(LastMessage::GivenUp, body, around);
                    MigrationInput::Trouble(reason.to_owned())
                }
            },
            MigrationAction::Propose(_) if reach == Reach::Fails || around.mishap(100) => {
                MigrationInput::Undecided
            }
            MigrationAction::Propose(MigrationDecision::Moved)
                if around.flaw == Some(Flaw::TargetRunsUndecided) =>
            {
                MigrationInput::Decided(MigrationDecision::Moved)
            }
            MigrationAction::Propose(_) if around.store.discarded.contains(&run.id.container) => {
                MigrationInput::Decided(side.loses_by())
            }
            MigrationAction::Propose(decision) => {
                let decided = *around.store.decisions.entry(number).or_insert(decision);
                // The decision was written, but the response is lost.
                if around.mishap(100) {
                    MigrationInput::Undecided
                } else {
                    MigrationInput::Decided(decided)
                }
            }
            MigrationAction::GoOn => {
                if run.machine == Machine::Halted {
                    run.machine = Machine::Running;
                    around.store.lock(body.id, run.id.container, run.datastores[0], around.now);
                }
                if side == MigrationSide::Target {
                    self.say(LastMessage::WentOn, body, around);
                }
                MigrationInput::Acted
            }
            MigrationAction::LetGo => {
                run.machine = Machine::None;
                MigrationInput::Acted
            }
        };
        if event != MigrationInput::Undecided {
            around.note("course", || format!("{number} {side:?} {:?}: {event:?}", self.action));
        }
        (self.state, self.action) = step(side, self.state.clone(), event);
        None
    }

    fn new(part: MigrationRole, event: MigrationInput, now: Millis) -> SimulatedMigration {
        let is_found = event != MigrationInput::Begin;
        let (state, action) = step(part.side, MigrationMachineState::New, event);
        SimulatedMigration { part, state, action, began: now, heard: now, is_found }
    }

    /// Advances the memory copy. Returns whether it is complete, or the reason for aborting the
    /// migration.
    fn copy(
        &mut self,
        run: &mut Run,
        is_wanted: bool,
        body: &HostHardware,
        around: &mut OutageContext,
    ) -> Result<bool, &'static str> {
        let (side, now) = (self.part.side, around.now);
        run.part = Some(self.part.clone());
        if !is_wanted {
            return Err("it is not wanted any more");
        }
        if now > self.began + Millis::from(self.part.order.seconds) * 1000
            || now > self.heard + SILENCE_MS
        {
            return Err("it took too long");
        }
        if around.mishap(5) {
            return Err("the link broke");
        }
        if side == MigrationSide::Target && around.mishap(5) {
            run.machine = Machine::None;
        }
        if body.has(Fault::Cut) {
            return Ok(false);
        }
        let conduit = around.conduits.entry(self.part.order.number).or_default();
        let own = usize::from(side == MigrationSide::Target);
        conduit.spoke[own] = now;
        if conduit.spoke[1 - own] + TICK_MS >= now {
            self.heard = now;
        }
        let next = match (side, conduit.said) {
            (_, LastMessage::GivenUp) => return Err("the other host gave it up"),
            (MigrationSide::Source, LastMessage::WentOn) => return Ok(true),
            (MigrationSide::Target, LastMessage::Nothing) => return Ok(false),
            (MigrationSide::Target, LastMessage::Offer) => {
                if body.reach(&run.datastores) != Reach::Answers || body.is_fenced(run, around) {
                    return Err("the target's machine did not start");
                }
                run.machine = Machine::Halted;
                LastMessage::Ready(now + around.dice.within(0..3_000))
            }
            _ if run.machine == Machine::None => return Err("its machine ended"),
            _ if run.is_frozen => return Ok(false),
            (MigrationSide::Source, LastMessage::Nothing) => LastMessage::Offer,
            (MigrationSide::Source, LastMessage::Ready(until))
                if until <= now && self.heard == now =>
            {
                run.machine = Machine::Halted;
                LastMessage::Whole
            }
            (MigrationSide::Target, LastMessage::Whole) => return Ok(true),
            (
                _,
                LastMessage::Offer
                | LastMessage::Ready(_)
                | LastMessage::Whole
                | LastMessage::WentOn,
            ) => return Ok(false),
        };
        self.say(next, body, around);
        Ok(false)
    }

    fn say(&self, said: LastMessage, body: &HostHardware, around: &mut OutageContext) {
        if !body.has(Fault::Cut) {
            around.conduits.entry(self.part.order.number).or_default().said = said;
        }
    }
}
