//! The opaque form of a log index.

use berth_model::revision::OpaqueRevision;
use berth_scheduler::Fleet;

/// Returns the opaque revision of log index `index`. Empty before the cell is bootstrapped.
pub fn revision(fleet: &Fleet, index: u64) -> OpaqueRevision {
    OpaqueRevision(fleet.revision_at(index).map(|found| found.to_string()).unwrap_or_default())
}
