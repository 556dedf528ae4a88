//! One side of a live migration. The production state machine chooses one action per tick, and each
//! action may fail.

use super::faults::Fault;
use super::host::{Body, Reach};
use super::run::{Machine, Run};
use super::world::Around;
use super::{Flaw, TICK_MS};
use berth_node::vm::migration::course::{Action, Event, State, step};
use berth_node::vm::migration::{Decision, Outcome, Part, Side};
use berth_node_base::clock::Millis;

/// A side that has not heard the other for so long gives up.
const SILENCE_MS: Millis = 10_000;

/// One side of a simulated live migration.
pub struct Passage {
    pub part: Part,
    state: State,
    action: Action,
    began: Millis,
    heard: Millis,
    /// An earlier node had begun it.
    is_found: bool,
}

/// The link between the two nodes.
#[derive(Default)]
pub struct Conduit {
    /// When source and target last spoke.
    spoke: [Millis; 2],
    said: Said,
}

/// The last message on the link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Said {
    #[default]
    Nothing,
    Offer,
    /// The target has a machine, and memory is copied until then.
    Ready(Millis),
    Whole,
    WentOn,
    GivenUp,
}

impl Passage {
    pub fn begin(part: Part, around: &Around) -> Passage {
        Passage::new(part, Event::Begin, around.now)
    }

    pub fn find(part: Part, around: &Around) -> Passage {
        Passage::new(part, Event::Trouble("a node was started again".to_owned()), around.now)
    }

    /// Whether its node has the machine in hand, and can cut its power.
    pub fn is_sending(&self) -> bool {
        self.part.side == Side::Source && !self.is_found
    }

    /// Answers the outcome, once it is to be told.
    pub fn turn(
        &mut self,
        run: &mut Run,
        is_wanted: bool,
        body: &Body,
        around: &mut Around,
    ) -> Option<Outcome> {
        let (side, number) = (self.part.side, self.part.order.number);
        let reach = body.reach(&run.datastores[..1]);
        let event = match self.action.clone() {
            Action::Tell(outcome) => return Some(outcome),
            Action::Look | Action::Propose(_) if reach == Reach::Hangs => return None,
            Action::Look if reach == Reach::Fails || around.mishap(20) => {
                Event::Trouble("the datastore failed".to_owned())
            }
            Action::Look => around
                .store
                .decisions
                .get(&number)
                .map_or(Event::Undecided, |it| Event::Decided(*it)),
            Action::Copy => match self.copy(run, is_wanted, body, around) {
                Ok(false) => return None,
                Ok(true) => Event::Copied,
                Err(reason) => {
                    self.say(Said::GivenUp, body, around);
                    Event::Trouble(reason.to_owned())
                }
            },
            Action::Propose(_) if reach == Reach::Fails || around.mishap(100) => Event::Undecided,
            Action::Propose(Decision::Moved) if around.flaw == Some(Flaw::TargetRunsUndecided) => {
                Event::Decided(Decision::Moved)
            }
            Action::Propose(_) if around.store.discarded.contains(&run.id.container) => {
                Event::Decided(side.loses_by())
            }
            Action::Propose(decision) => {
                let decided = *around.store.decisions.entry(number).or_insert(decision);
                // It was written, and the answer is lost.
                if around.mishap(100) { Event::Undecided } else { Event::Decided(decided) }
            }
            Action::GoOn => {
                if run.machine == Machine::Halted {
                    run.machine = Machine::Running;
                    around.store.lock(body.id, run.id.container, run.datastores[0], around.now);
                }
                if side == Side::Target {
                    self.say(Said::WentOn, body, around);
                }
                Event::Acted
            }
            Action::LetGo => {
                run.machine = Machine::None;
                Event::Acted
            }
        };
        if event != Event::Undecided {
            around.note("course", || format!("{number} {side:?} {:?}: {event:?}", self.action));
        }
        (self.state, self.action) = step(side, self.state.clone(), event);
        None
    }

    fn new(part: Part, event: Event, now: Millis) -> Passage {
        let is_found = event != Event::Begin;
        let (state, action) = step(part.side, State::New, event);
        Passage { part, state, action, began: now, heard: now, is_found }
    }

    /// Whether it is done; an error is why it is given up.
    fn copy(
        &mut self,
        run: &mut Run,
        is_wanted: bool,
        body: &Body,
        around: &mut Around,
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
        if side == Side::Target && around.mishap(5) {
            run.machine = Machine::None;
        }
        if body.has(Fault::Cut) {
            return Ok(false);
        }
        let conduit = around.conduits.entry(self.part.order.number).or_default();
        let own = usize::from(side == Side::Target);
        conduit.spoke[own] = now;
        if conduit.spoke[1 - own] + TICK_MS >= now {
            self.heard = now;
        }
        let next = match (side, conduit.said) {
            (_, Said::GivenUp) => return Err("the other host gave it up"),
            (Side::Source, Said::WentOn) => return Ok(true),
            (Side::Target, Said::Nothing) => return Ok(false),
            (Side::Target, Said::Offer) => {
                if body.reach(&run.datastores) != Reach::Answers || body.is_fenced(run, around) {
                    return Err("the target's machine did not start");
                }
                run.machine = Machine::Halted;
                Said::Ready(now + around.dice.within(0..3_000))
            }
            _ if run.machine == Machine::None => return Err("its machine ended"),
            _ if run.is_frozen => return Ok(false),
            (Side::Source, Said::Nothing) => Said::Offer,
            (Side::Source, Said::Ready(until)) if until <= now && self.heard == now => {
                run.machine = Machine::Halted;
                Said::Whole
            }
            (Side::Target, Said::Whole) => return Ok(true),
            (_, Said::Offer | Said::Ready(_) | Said::Whole | Said::WentOn) => return Ok(false),
        };
        self.say(next, body, around);
        Ok(false)
    }

    fn say(&self, said: Said, body: &Body, around: &mut Around) {
        if !body.has(Fault::Cut) {
            around.conduits.entry(self.part.order.number).or_default().said = said;
        }
    }
}
