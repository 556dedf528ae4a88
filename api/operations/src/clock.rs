//! The only place in this crate that reads the wall clock.

use berth_model::Timestamp;

/// Returns the cell's time in milliseconds since 1970 UTC.
pub fn now() -> Timestamp {
    berth_scheduler::cell_time()
}
