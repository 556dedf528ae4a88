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

/// A host's side in a migration: source or target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MigrationSide {
    Source,
    Target,
}

/// The outcome of a migration: the run moved to the target host, or stayed on the source host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MigrationDecision {
    Moved,
    /// The run remains on the source host.
    Stayed,
}

/// A migration's outcome, with the reason if it was aborted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MigrationResult {
    pub decision: MigrationDecision,
    /// The reason why the migration was aborted, if the VM stayed on the source host.
    pub reason: String,
}

/// The state of one host's migration state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MigrationMachineState {
    New,
    /// Checking the datastore for an already recorded outcome. The other host may have aborted the
    /// migration, or this host may have completed it before a reboot.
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
    /// On the target, the complete VM has arrived. On the source, the target has reported that the
    /// VM resumed.
    Copied,
    /// The migration must be aborted, for this reason.
    Trouble(String),
    Decided(MigrationDecision),
    /// No outcome of the migration is recorded on the datastore, or the record cannot be read or
    /// written at the moment.
    Undecided,
    Acted,
}

/// An operation for the caller to execute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MigrationAction {
    /// Read the migration's outcome from the datastore, if one is recorded.
    Look,
    Copy,
    /// Record this outcome on the datastore unless one is already recorded, then read back the
    /// recorded outcome.
    Propose(MigrationDecision),
    /// This host owns the run, so resume its VM.
    GoOn,
    /// The other host owns the run, so power off this host's VM.
    LetGo,
    /// Report the result of the migration.
    Tell(MigrationResult),
}

const PEER_ABORTED: &str = "the other host aborted the migration";

/// Returns the next state and action for `event`. An unexpected event aborts the migration.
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
        // Recording the proposed outcome failed, so propose "stayed". If an earlier proposal of
        // "moved" was written after all, this attempt reads it back and it takes effect.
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
            act(decision, PEER_ABORTED.to_owned())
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
        // On any other event, propose "stayed", even on the target's report that it resumed the VM.
        // If the target really recorded "moved" on the datastore, the proposal reads that back.
        (
            MigrationMachineState::New
            | MigrationMachineState::Looking
            | MigrationMachineState::Copying,
            _,
        ) => propose(MigrationDecision::Stayed, PEER_ABORTED.to_owned()),
    }
}

impl MigrationSide {
    /// Returns whether this side owns the run if the migration ends with `decision`.
    pub fn keeps(self, decision: MigrationDecision) -> bool {
        decision != self.loses_by()
    }

    pub const fn loses_by(self) -> MigrationDecision {
        match self {
            MigrationSide::Source => MigrationDecision::Moved,
            MigrationSide::Target => MigrationDecision::Stayed,
        }
    }

    /// Returns the side's name in metrics and logs.
    pub const fn name(self) -> &'static str {
        match self {
            MigrationSide::Source => "source",
            MigrationSide::Target => "target",
        }
    }
}

impl MigrationDecision {
    /// Returns the decision's name on the datastore and in metrics.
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

    /// One simulated node and its pending action.
    struct Node {
        side: MigrationSide,
        state: MigrationMachineState,
        action: MigrationAction,
        has_resumed: bool,
        has_released: bool,
    }

    impl Node {
        fn new(side: MigrationSide) -> Node {
            let (state, action) = step(side, MigrationMachineState::New, MigrationInput::Begin);
            Node { side, state, action, has_resumed: false, has_released: false }
        }

        fn restart(&mut self) {
            (self.state, self.action) =
                step(self.side, MigrationMachineState::New, MigrationInput::Trouble("new".into()));
        }

        /// Executes the pending action. With a `fault` of 0 the action fails. With 1, a proposal is
        /// written but appears to fail.
        fn act(&mut self, stored: &mut Option<MigrationDecision>, fault: u8) {
            let event = match (&self.action, fault) {
                (MigrationAction::Tell(_), _) => return,
                (MigrationAction::Look | MigrationAction::Copy, 0) => {
                    MigrationInput::Trouble("bad luck".into())
                }
                (MigrationAction::Look, _) => {
                    stored.map_or(MigrationInput::Undecided, MigrationInput::Decided)
                }
                (MigrationAction::Copy, _) => MigrationInput::Copied,
                (MigrationAction::Propose(_), 0) => MigrationInput::Undecided,
                (MigrationAction::Propose(decision), _) => {
                    assert!(
                        *decision == MigrationDecision::Stayed
                            || self.side == MigrationSide::Target
                    );
                    let decided = *stored.get_or_insert(*decision);
                    if fault == 1 {
                        MigrationInput::Undecided
                    } else {
                        MigrationInput::Decided(decided)
                    }
                }
                (MigrationAction::GoOn, _) => {
                    self.has_resumed = true;
                    MigrationInput::Acted
                }
                (MigrationAction::LetGo, _) => {
                    self.has_released = true;
                    MigrationInput::Acted
                }
            };
            let is_copied = event == MigrationInput::Copied;
            (self.state, self.action) = step(self.side, self.state.clone(), event);
            assert!(is_copied || self.action != MigrationAction::Propose(MigrationDecision::Moved));
        }
    }

    #[test]
    fn run_moves_when_nothing_fails() {
        let mut stored = None;
        let mut nodes = [MigrationSide::Target, MigrationSide::Source].map(Node::new);
        for _ in 0..4 {
            nodes.iter_mut().for_each(|node| node.act(&mut stored, 2));
        }
        assert_eq!(stored, Some(MigrationDecision::Moved));
        assert!(nodes[0].has_resumed && nodes[1].has_released);
    }

    proptest! {
        #[test]
        fn exactly_one_side_resumes_and_both_agree_despite_faults_and_restarts(
            script in prop::collection::vec((0..2_usize, 0..8_u8), 0..30),
        ) {
            let mut stored = None;
            let mut nodes = [MigrationSide::Source, MigrationSide::Target].map(Node::new);
            let fault_free = (0..10).map(|turn| (turn % 2, 2));
            for (index, fault) in script.into_iter().chain(fault_free) {
                if fault == 7 { nodes[index].restart() } else { nodes[index].act(&mut stored, fault) }
                prop_assert!(!(nodes[0].has_resumed && nodes[1].has_resumed));
            }
            for node in nodes {
                let MigrationAction::Tell(outcome) = node.action else { panic!("{:?}", node.state) };
                prop_assert_eq!(Some(outcome.decision), stored);
                let keeps = node.side.keeps(outcome.decision);
                prop_assert_eq!((node.has_resumed, node.has_released), (keeps, !keeps));
            }
        }
    }
}
