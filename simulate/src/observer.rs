//! Observes placements while a benchmark fills and empties a fleet.

use crate::engine::HeldPlacement;
use berth_model::{PlacementSpec, ReservationId};

/// Receives a call, in order, when each placement is reserved and when it ends.
pub trait PlacementObserver {
    /// Called when a placement is reserved.
    fn held(&mut self, spec: &PlacementSpec, held: &HeldPlacement);
    fn ended(&mut self, id: ReservationId);
}

/// The no-op observer.
impl PlacementObserver for () {
    fn held(&mut self, _: &PlacementSpec, _: &HeldPlacement) {}
    fn ended(&mut self, _: ReservationId) {}
}
