//! Observes placements while a benchmark fills and empties a fleet.

use crate::engine::HeldPlacement;
use berth_model::{PlacementSpec, ReservationId};

/// Is notified of each placement when it is reserved and when it ends, in order.
pub trait PlacementObserver {
    fn held(&mut self, wish: &PlacementSpec, held: &HeldPlacement);
    fn ended(&mut self, id: ReservationId);
}

/// Nobody.
impl PlacementObserver for () {
    fn held(&mut self, _: &PlacementSpec, _: &HeldPlacement) {}
    fn ended(&mut self, _: ReservationId) {}
}
