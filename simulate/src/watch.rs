//! Observes placements while a benchmark fills and empties a fleet.

use crate::engine::Held;
use berth_model::{PlacementWish, ReservationId};

/// Is notified of each placement when it is reserved and when it ends, in order.
pub trait Watch {
    fn held(&mut self, wish: &PlacementWish, held: &Held);
    fn ended(&mut self, id: ReservationId);
}

/// Nobody.
impl Watch for () {
    fn held(&mut self, _: &PlacementWish, _: &Held) {}
    fn ended(&mut self, _: ReservationId) {}
}
