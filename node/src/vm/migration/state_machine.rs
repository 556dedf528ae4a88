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
pub enum MigrationSide {
    Source,
    Target,
}

/// Whether the run moved or stayed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MigrationDecision {
    Moved,
    Stayed,
}

/// The decision and the reason for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MigrationResult {
    pub decision: MigrationDecision,
    /// Why it stayed, if it did.
    pub reason: String,
}

/// The state of one side.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MigrationMachineState {
    New,
    /// The other may have given it up already, or a node of this host before its boot may have seen it through.
    Looking,
    Copying,
    Proposing {
        reason: String,
    },
    Acting(MigrationResult),
}

/// An input to the state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MigrationInput {
    Begin,
    /// The target has all of the machine; the source has heard that it went on.
    Copied,
    /// Why it is given up.
    Trouble(String),
    Decided(MigrationDecision),
    /// There is no decision, or it cannot be had now.
    Undecided,
    Acted,
}

/// An operation for the caller to execute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MigrationAction {
    /// Read the decision, if there is one.
    Look,
    Copy,
    /// Make this the decision unless there is one, and read it.
    Propose(MigrationDecision),
    /// The run is this host's: its machine runs.
    GoOn,
    /// It is the other's: the machine here ends.
    LetGo,
    Tell(MigrationResult),
}

const BY_THE_OTHER: &str = "the other host aborted the migration";

/// What follows from `event`. One that is out of turn gives the migration up.
pub fn step(
    side: MigrationSide,
    state: MigrationMachineState,
    event: MigrationInput,
) -> (MigrationMachineState, MigrationAction) {
    let propose = |decision, reason| {
        (MigrationMachineState::Proposing { reason }, MigrationAction::Propose(decision))
    };
    let act = |decision, reason| {
        let action =
            if side.keeps(decision) { MigrationAction::GoOn } else { MigrationAction::LetGo };
        (MigrationMachineState::Acting(MigrationResult { decision, reason }), action)
    };
    match (state, event) {
        (MigrationMachineState::Acting(outcome), _) => {
            (MigrationMachineState::Acting(outcome.clone()), MigrationAction::Tell(outcome))
        }
        (MigrationMachineState::Proposing { reason }, MigrationInput::Decided(decision)) => {
            act(decision, reason)
        }
        // If "moved" was written after all, it is read then.
        (MigrationMachineState::Proposing { reason }, _) => {
            propose(MigrationDecision::Stayed, reason)
        }
        (MigrationMachineState::New, MigrationInput::Begin) => {
            (MigrationMachineState::Looking, MigrationAction::Look)
        }
        (MigrationMachineState::Looking, MigrationInput::Undecided) => {
            (MigrationMachineState::Copying, MigrationAction::Copy)
        }
        (MigrationMachineState::Looking, MigrationInput::Decided(decision)) => {
            act(decision, BY_THE_OTHER.to_owned())
        }
        (MigrationMachineState::Copying, MigrationInput::Copied)
            if side == MigrationSide::Target =>
        {
            propose(
                MigrationDecision::Moved,
                "the target could not commit the migration in time".to_owned(),
            )
        }
        (
            MigrationMachineState::New
            | MigrationMachineState::Looking
            | MigrationMachineState::Copying,
            MigrationInput::Trouble(reason),
        ) => propose(MigrationDecision::Stayed, reason),
        // Also the word of a target that it went on counts only on the datastore.
        (
            MigrationMachineState::New
            | MigrationMachineState::Looking
            | MigrationMachineState::Copying,
            _,
        ) => propose(MigrationDecision::Stayed, BY_THE_OTHER.to_owned()),
    }
}

impl MigrationSide {
    /// Whether the run is this side's.
    pub fn keeps(self, decision: MigrationDecision) -> bool {
        decision != self.loses_by()
    }

    pub const fn loses_by(self) -> MigrationDecision {
        match self {
            MigrationSide::Source => MigrationDecision::Moved,
            MigrationSide::Target => MigrationDecision::Stayed,
        }
    }

    /// As metrics and logs name it.
    pub const fn name(self) -> &'static str {
        match self {
            MigrationSide::Source => "source",
            MigrationSide::Target => "target",
        }
    }
}

impl MigrationDecision {
    /// As it is kept, and as metrics name it.
    pub const fn word(self) -> &'static str {
        match self {
            MigrationDecision::Moved => "moved",
            MigrationDecision::Stayed => "stayed",
        }
    }
}

impl MigrationResult {
    pub fn fact(
        self,
        container: ContainerId,
        number: MigrationNumber,
        cost: MigrationCost,
    ) -> Fact {
        match self.decision {
            MigrationDecision::Moved => Fact::VmMoved { container, number, cost },
            MigrationDecision::Stayed => Fact::VmStayed { container, number, reason: self.reason },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// One node, and what it is doing.
    struct Node {
        side: MigrationSide,
        state: MigrationMachineState,
        action: MigrationAction,
        goes_on: bool,
        has_let_go: bool,
    }

    impl Node {
        fn new(side: MigrationSide) -> Node {
            let (state, action) = step(side, MigrationMachineState::New, MigrationInput::Begin);
            Node { side, state, action, goes_on: false, has_let_go: false }
        }

        fn restart(&mut self) {
            (self.state, self.action) =
                step(self.side, MigrationMachineState::New, MigrationInput::Trouble("new".into()));
        }

        /// With a `luck` of 0 things fail; with 1 a proposal is written and seems to fail.
        fn act(&mut self, kept: &mut Option<MigrationDecision>, luck: u8) {
            let event = match (&self.action, luck) {
                (MigrationAction::Tell(_), _) => return,
                (MigrationAction::Look | MigrationAction::Copy, 0) => {
                    MigrationInput::Trouble("bad luck".into())
                }
                (MigrationAction::Look, _) => {
                    kept.map_or(MigrationInput::Undecided, MigrationInput::Decided)
                }
                (MigrationAction::Copy, _) => MigrationInput::Copied,
                (MigrationAction::Propose(_), 0) => MigrationInput::Undecided,
                (MigrationAction::Propose(decision), _) => {
                    assert!(
                        *decision == MigrationDecision::Stayed
                            || self.side == MigrationSide::Target
                    );
                    let decided = *kept.get_or_insert(*decision);
                    if luck == 1 {
                        MigrationInput::Undecided
                    } else {
                        MigrationInput::Decided(decided)
                    }
                }
                (MigrationAction::GoOn, _) => {
                    self.goes_on = true;
                    MigrationInput::Acted
                }
                (MigrationAction::LetGo, _) => {
                    self.has_let_go = true;
                    MigrationInput::Acted
                }
            };
            let is_whole = event == MigrationInput::Copied;
            (self.state, self.action) = step(self.side, self.state.clone(), event);
            assert!(is_whole || self.action != MigrationAction::Propose(MigrationDecision::Moved));
        }
    }

    #[test]
    fn without_trouble_the_run_moves() {
        let mut kept = None;
        let mut nodes = [MigrationSide::Target, MigrationSide::Source].map(Node::new);
        for _ in 0..4 {
            nodes.iter_mut().for_each(|node| node.act(&mut kept, 2));
        }
        assert_eq!(kept, Some(MigrationDecision::Moved));
        assert!(nodes[0].goes_on && nodes[1].has_let_go);
    }

    proptest! {
        #[test]
        fn whatever_fails_and_whoever_restarts_one_goes_on_and_both_tell_the_same(
            script in prop::collection::vec((0..2_usize, 0..8_u8), 0..30),
        ) {
            let mut kept = None;
            let mut nodes = [MigrationSide::Source, MigrationSide::Target].map(Node::new);
            let calm = (0..10).map(|turn| (turn % 2, 2));
            for (who, luck) in script.into_iter().chain(calm) {
                if luck == 7 { nodes[who].restart() } else { nodes[who].act(&mut kept, luck) }
                prop_assert!(!(nodes[0].goes_on && nodes[1].goes_on));
            }
            for node in nodes {
                let MigrationAction::Tell(outcome) = node.action else { panic!("{:?}", node.state) };
                prop_assert_eq!(Some(outcome.decision), kept);
                let keeps = node.side.keeps(outcome.decision);
                prop_assert_eq!((node.goes_on, node.has_let_go), (keeps, !keeps));
            }
        }
    }
}
