//! The generation check: only the newest assignment from the cell's leader is applied. Pure. The
//! caller saves the [`GenerationFloor`] on disk.
//!
//! Guarantees:
//! - An update that does not match the current assignment changes nothing.
//! - Within one incarnation of a cell, a generation below one already applied is rejected, even
//!   after a node restart.
//! - A later incarnation, or another cell, does not know this host's runs. Its assignments are
//!   applied only after the roll call answer is in its log.
//! - Assignments from an earlier incarnation are rejected.
//! - A later incarnation is followed only if an operator recovered the cell.

use berth_model::assignment::{Assignment, AssignmentUpdate, HashedAssignment, UpdateError};
use berth_model::session::Lineage;
use berth_model::set_digest::SetDigest;
use berth_model::{CellId, Generation, Incarnation};
use berth_wire::codec;
use berth_wire::planted::{self, Bug};
use serde::{Deserialize, Serialize};

/// The highest assignment generation that this node has applied, and the cell and incarnation that
/// sent it. Older assignments are rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GenerationFloor {
    pub cell: CellId,
    pub incarnation: Incarnation,
    pub generation: Generation,
}

/// Checks each assignment's generation (sequence number), so that stale assignments are rejected.
#[derive(Debug, Default)]
pub struct GenerationCheck {
    floor: Option<GenerationFloor>,
    held: Option<HashedAssignment>,
    /// The incarnation that an operator has ordered this host to leave.
    pub(super) left: Option<Incarnation>,
    /// Whether this host's answer to the cell's roll call has yet to be committed to the Raft log.
    roll_call_pending: bool,
}

/// The result of checking a leader's welcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WelcomeOutcome {
    /// The leader's cell and incarnation already know this host's runs.
    Known,
    /// The leader's cell does not know this host's runs. The host must report them in a roll call
    /// before it applies any assignment.
    Anew,
    /// The leader belongs to an earlier incarnation of the cell (from before a restore or
    /// recovery), so its assignments must not be applied.
    Past,
}

/// The result of checking an assignment.
#[derive(Debug, PartialEq, Eq)]
pub enum AssignmentVerdict {
    /// The update is accepted. Holds the resulting assignment.
    Obey(Assignment),
    /// The assignment update has a lower generation than one already applied, so it came from a
    /// deposed leader.
    Older { floor: Generation },
    /// The incremental update does not apply to the assignment that this node holds, so the node
    /// must request the full assignment.
    WholeWanted { reason: String },
    /// The assignment is ignored, because this host's roll call answer has not been committed to
    /// the Raft log yet.
    Untold,
}

impl GenerationCheck {
    pub fn new(floor: Option<GenerationFloor>) -> GenerationCheck {
        GenerationCheck { floor, held: None, left: None, roll_call_pending: false }
    }

    pub fn held(&self) -> Option<Generation> {
        self.held.as_ref().map(|assignment| assignment.get().generation)
    }

    pub(super) fn held_digest(&self) -> Option<SetDigest> {
        self.held.as_ref().map(HashedAssignment::digest)
    }

    /// Returns the highest assignment generation applied, to be saved on disk. `None` until a
    /// pending roll call answer is committed to the Raft log.
    pub fn floor(&self) -> Option<GenerationFloor> {
        self.floor.filter(|_| !self.roll_call_pending)
    }

    /// Whether this host may follow a scheduler of this cell and lineage.
    pub(super) fn admits(&self, cell: CellId, lineage: Lineage) -> bool {
        self.floor.filter(|floor| floor.cell == cell).is_none_or(|floor| {
            lineage.incarnation == floor.incarnation
                || lineage.incarnation > floor.incarnation
                    && lineage.is_recovered
                    && Some(lineage.incarnation) != self.left
        })
    }

    /// Follows this incarnation on an operator's order, even if it is an earlier one.
    pub(super) fn rejoin(&mut self, cell: CellId, incarnation: Incarnation) {
        self.reset(cell, incarnation, true);
    }

    /// Compares the cell and incarnation in a leader's `Welcome` message with those of the last
    /// applied assignment. For a different cell or a later incarnation, assignment generations
    /// restart from 0.
    pub fn welcomed(&mut self, cell: CellId, incarnation: Incarnation) -> WelcomeOutcome {
        match self.floor {
            Some(floor) if floor.cell == cell && floor.incarnation > incarnation => {
                return WelcomeOutcome::Past;
            }
            Some(floor) if floor.cell == cell && floor.incarnation == incarnation => {}
            // Skip the roll call if this host has never applied an assignment and the cell is at
            // incarnation 0, as cells created by berth's first release are. A new host has no runs
            // to report.
            None if incarnation == Incarnation(0) => self.reset(cell, incarnation, false),
            Some(_) | None => self.reset(cell, incarnation, true),
        }
        if self.roll_call_pending { WelcomeOutcome::Anew } else { WelcomeOutcome::Known }
    }

    fn reset(&mut self, cell: CellId, incarnation: Incarnation, roll_call_pending: bool) {
        self.floor = Some(GenerationFloor { cell, incarnation, generation: Generation(0) });
        self.held = None;
        self.roll_call_pending = roll_call_pending;
    }

    /// Records that the roll call answer is in the cell's log.
    pub fn roll_call_committed(&mut self) {
        self.roll_call_pending = false;
    }

    pub fn update(&mut self, update: &AssignmentUpdate) -> AssignmentVerdict {
        if self.roll_call_pending {
            return AssignmentVerdict::Untold;
        }
        let floor = self.floor.map_or(Generation(0), |floor| floor.generation);
        if update.generation < floor {
            if !planted::is(Bug::OlderObeyed) {
                return AssignmentVerdict::Older { floor };
            }
            self.held = None;
        }
        let mut first = HashedAssignment::default();
        let held = self.held.as_mut().unwrap_or(&mut first);
        match held.apply(update, |id, order| codec::encode(&(id, order))) {
            Ok(()) => {
                let next = self.held.get_or_insert(first).get().clone();
                if let Some(floor) = &mut self.floor {
                    floor.generation = next.generation;
                }
                AssignmentVerdict::Obey(next)
            }
            Err(UpdateError::Older { held, .. }) => AssignmentVerdict::Older { floor: held },
            Err(error @ (UpdateError::OtherBase { .. } | UpdateError::Digest(_))) => {
                AssignmentVerdict::WholeWanted { reason: error.to_string() }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_model::assignment::{VmOrder, Want};
    use berth_model::{ContainerId, DatastoreId, Epoch};

    const CELL: CellId = CellId::from_bytes([1; 16]);

    fn assignment(generation: u64, containers: &[u8]) -> Assignment {
        let order = |number: &u8| {
            let datastore = DatastoreId::from_bytes([2; 16]);
            let order = VmOrder { epoch: Epoch(1), datastore, want: Want::Discard };
            (ContainerId::from_bytes([*number; 32]), order)
        };
        let vms = containers.iter().map(order).collect();
        Assignment { generation: Generation(generation), vms }
    }

    fn update(from: Option<&Assignment>, to: &Assignment) -> AssignmentUpdate {
        to.update_from(from, |id, order| codec::encode(&(id, order)))
    }

    fn welcomed() -> GenerationCheck {
        let mut check = GenerationCheck::default();
        check.welcomed(CELL, Incarnation(0));
        check
    }

    #[test]
    fn incremental_update_applies_to_current_assignment() {
        let (first, second) = (assignment(5, &[1, 2]), assignment(9, &[2, 3]));
        let mut check = welcomed();
        assert_eq!(check.update(&update(None, &first)), AssignmentVerdict::Obey(first.clone()));
        let step = update(Some(&first), &second);
        assert_eq!(step.set.len(), 1);
        assert_eq!(check.update(&step), AssignmentVerdict::Obey(second));
        assert_eq!(check.floor().unwrap().generation, Generation(9));
    }

    #[test]
    fn mismatched_update_changes_nothing_and_requests_full_assignment() {
        let (first, second) = (assignment(5, &[1]), assignment(9, &[1, 2]));
        let mut check = welcomed();
        let step = update(Some(&first), &second);
        assert!(matches!(check.update(&step), AssignmentVerdict::WholeWanted { .. }));
        check.update(&update(None, &first));
        let mut damaged = update(Some(&first), &second);
        damaged.set.clear();
        assert!(matches!(check.update(&damaged), AssignmentVerdict::WholeWanted { .. }));
        assert_eq!(check.held(), Some(Generation(5)));
        assert!(matches!(check.update(&step), AssignmentVerdict::Obey(_)));
    }

    #[test]
    fn older_generation_is_refused_even_after_restart() {
        let mut check = welcomed();
        check.update(&update(None, &assignment(9, &[1])));
        let older = update(None, &assignment(8, &[1, 2]));
        assert_eq!(check.update(&older), AssignmentVerdict::Older { floor: Generation(9) });
        let mut restarted = GenerationCheck::new(check.floor());
        restarted.welcomed(CELL, Incarnation(0));
        assert_eq!(restarted.update(&older), AssignmentVerdict::Older { floor: Generation(9) });
        let again = update(None, &assignment(9, &[1]));
        assert!(matches!(restarted.update(&again), AssignmentVerdict::Obey(_)));
    }

    #[test]
    fn new_incarnation_resets_generation_and_requires_roll_call() {
        let mut check = welcomed();
        check.update(&update(None, &assignment(9, &[1])));
        let before = check.floor();
        assert_eq!(check.welcomed(CELL, Incarnation(1)), WelcomeOutcome::Anew);
        assert_eq!((check.held(), check.floor()), (None, None));
        let first = update(None, &assignment(2, &[]));
        assert_eq!(check.update(&first), AssignmentVerdict::Untold);
        // A node that restarts before its roll call answer is committed loads its state from the
        // old incarnation, and so must answer the roll call again.
        let mut restarted = GenerationCheck::new(before);
        assert_eq!(restarted.welcomed(CELL, Incarnation(1)), WelcomeOutcome::Anew);
        check.roll_call_committed();
        assert!(matches!(check.update(&first), AssignmentVerdict::Obey(_)));
        assert_eq!(check.welcomed(CELL, Incarnation(1)), WelcomeOutcome::Known);
    }

    #[test]
    fn earlier_incarnation_is_rejected() {
        let mut check = GenerationCheck::default();
        assert_eq!(check.welcomed(CELL, Incarnation(5)), WelcomeOutcome::Anew);
        assert_eq!(check.welcomed(CELL, Incarnation(4)), WelcomeOutcome::Past);
        assert_eq!(check.welcomed(CELL, Incarnation(5)), WelcomeOutcome::Anew);
    }
}
