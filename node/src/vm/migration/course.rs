//! The state machine for one side of a migration, from order to outcome. Pure: each event yields
//! one action, and each action ends in one event.
//!
//! ```text
//!  New ─Begin─► Looking ─Undecided─► Copying ─Copied, Trouble─► Proposing ─Decided─► Acting ─Acted─► Tell
//!   │              ├─────────────────Trouble──────────────────────▲  └─Undecided─┘      ▲
//!   │              └─────────────────Decided──────────────────────┼─────────────────────┘
//!   └─Trouble: the node restarted meanwhile───────────────────────┘
//! ```
//!
//! Guarantees:
//! - Only a target that has the complete VM proposes "moved", and only once.
//! - The recorded decision overrides any proposal.
//! - Exactly one of the two sides resumes its VM.
//!
//! Tests check these guarantees.

use berth_model::migration::{MigrationCost, MigrationNumber};
use berth_model::{ContainerId, Fact};
use serde::{Deserialize, Serialize};

/// Source or target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Side {
    Source,
    Target,
}

/// Whether the run moved or stayed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    Moved,
    Stayed,
}

/// The decision and the reason for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    pub decision: Decision,
    /// Why it stayed, if it did.
    pub reason: String,
}

/// The state of one side.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum State {
    New,
    /// The other may have given it up already, or a node of this host before its boot may have seen it through.
    Looking,
    Copying,
    Proposing {
        reason: String,
    },
    Acting(Outcome),
}

/// An input to the state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    Begin,
    /// The target has all of the machine; the source has heard that it went on.
    Copied,
    /// Why it is given up.
    Trouble(String),
    Decided(Decision),
    /// There is no decision, or it cannot be had now.
    Undecided,
    Acted,
}

/// An operation for the caller to execute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Read the decision, if there is one.
    Look,
    Copy,
    /// Make this the decision unless there is one, and read it.
    Propose(Decision),
    /// The run is this host's: its machine runs.
    GoOn,
    /// It is the other's: the machine here ends.
    LetGo,
    Tell(Outcome),
}

const BY_THE_OTHER: &str = "the other host aborted the migration";

/// What follows from `event`. One that is out of turn gives the migration up.
pub fn step(side: Side, state: State, event: Event) -> (State, Action) {
    let propose = |decision, reason| (State::Proposing { reason }, Action::Propose(decision));
    let act = |decision, reason| {
        let action = if side.keeps(decision) { Action::GoOn } else { Action::LetGo };
        (State::Acting(Outcome { decision, reason }), action)
    };
    match (state, event) {
        (State::Acting(outcome), _) => (State::Acting(outcome.clone()), Action::Tell(outcome)),
        (State::Proposing { reason }, Event::Decided(decision)) => act(decision, reason),
        // If "moved" was written after all, it is read then.
        (State::Proposing { reason }, _) => propose(Decision::Stayed, reason),
        (State::New, Event::Begin) => (State::Looking, Action::Look),
        (State::Looking, Event::Undecided) => (State::Copying, Action::Copy),
        (State::Looking, Event::Decided(decision)) => act(decision, BY_THE_OTHER.to_owned()),
        (State::Copying, Event::Copied) if side == Side::Target => {
            propose(Decision::Moved, "the target could not commit the migration in time".to_owned())
        }
        (State::New | State::Looking | State::Copying, Event::Trouble(reason)) => {
            propose(Decision::Stayed, reason)
        }
        // Also the word of a target that it went on counts only on the datastore.
        (State::New | State::Looking | State::Copying, _) => {
            propose(Decision::Stayed, BY_THE_OTHER.to_owned())
        }
    }
}

impl Side {
    /// Whether the run is this side's.
    pub fn keeps(self, decision: Decision) -> bool {
        decision != self.loses_by()
    }

    pub const fn loses_by(self) -> Decision {
        match self {
            Side::Source => Decision::Moved,
            Side::Target => Decision::Stayed,
        }
    }

    /// As metrics and logs name it.
    pub const fn name(self) -> &'static str {
        match self {
            Side::Source => "source",
            Side::Target => "target",
        }
    }
}

impl Decision {
    /// As it is kept, and as metrics name it.
    pub const fn word(self) -> &'static str {
        match self {
            Decision::Moved => "moved",
            Decision::Stayed => "stayed",
        }
    }
}

impl Outcome {
    pub fn fact(
        self,
        container: ContainerId,
        number: MigrationNumber,
        cost: MigrationCost,
    ) -> Fact {
        match self.decision {
            Decision::Moved => Fact::VmMoved { container, number, cost },
            Decision::Stayed => Fact::VmStayed { container, number, reason: self.reason },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// One node, and what it is doing.
    struct Node {
        side: Side,
        state: State,
        action: Action,
        goes_on: bool,
        has_let_go: bool,
    }

    impl Node {
        fn new(side: Side) -> Node {
            let (state, action) = step(side, State::New, Event::Begin);
            Node { side, state, action, goes_on: false, has_let_go: false }
        }

        fn restart(&mut self) {
            (self.state, self.action) = step(self.side, State::New, Event::Trouble("new".into()));
        }

        /// With a `luck` of 0 things fail; with 1 a proposal is written and seems to fail.
        fn act(&mut self, kept: &mut Option<Decision>, luck: u8) {
            let event = match (&self.action, luck) {
                (Action::Tell(_), _) => return,
                (Action::Look | Action::Copy, 0) => Event::Trouble("bad luck".into()),
                (Action::Look, _) => kept.map_or(Event::Undecided, Event::Decided),
                (Action::Copy, _) => Event::Copied,
                (Action::Propose(_), 0) => Event::Undecided,
                (Action::Propose(decision), _) => {
                    assert!(*decision == Decision::Stayed || self.side == Side::Target);
                    let decided = *kept.get_or_insert(*decision);
                    if luck == 1 { Event::Undecided } else { Event::Decided(decided) }
                }
                (Action::GoOn, _) => {
                    self.goes_on = true;
                    Event::Acted
                }
                (Action::LetGo, _) => {
                    self.has_let_go = true;
                    Event::Acted
                }
            };
            let is_whole = event == Event::Copied;
            (self.state, self.action) = step(self.side, self.state.clone(), event);
            assert!(is_whole || self.action != Action::Propose(Decision::Moved));
        }
    }

    #[test]
    fn without_trouble_the_run_moves() {
        let mut kept = None;
        let mut nodes = [Side::Target, Side::Source].map(Node::new);
        for _ in 0..4 {
            nodes.iter_mut().for_each(|node| node.act(&mut kept, 2));
        }
        assert_eq!(kept, Some(Decision::Moved));
        assert!(nodes[0].goes_on && nodes[1].has_let_go);
    }

    proptest! {
        #[test]
        fn whatever_fails_and_whoever_restarts_one_goes_on_and_both_tell_the_same(
            script in prop::collection::vec((0..2_usize, 0..8_u8), 0..30),
        ) {
            let mut kept = None;
            let mut nodes = [Side::Source, Side::Target].map(Node::new);
            let calm = (0..10).map(|turn| (turn % 2, 2));
            for (who, luck) in script.into_iter().chain(calm) {
                if luck == 7 { nodes[who].restart() } else { nodes[who].act(&mut kept, luck) }
                prop_assert!(!(nodes[0].goes_on && nodes[1].goes_on));
            }
            for node in nodes {
                let Action::Tell(outcome) = node.action else { panic!("{:?}", node.state) };
                prop_assert_eq!(Some(outcome.decision), kept);
                let keeps = node.side.keeps(outcome.decision);
                prop_assert_eq!((node.goes_on, node.has_let_go), (keeps, !keeps));
            }
        }
    }
}
