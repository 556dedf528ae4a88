//! Released paths of public items that have moved or were renamed. Each module `in_a_b` here is
//! re-exported, hidden, by the module `a::b` of this crate. New code uses the current paths.

use crate::clones::CloneMetrics;
use crate::fencing::FencingMetrics;
use crate::scheduler::AvailabilityMetrics;
use crate::vm::VmMetrics;

pub mod in_fencing {
    pub use crate::fencing::CONNECTIVITY_STATES as STANDINGS;
}

#[doc(hidden)]
impl CloneMetrics {
    pub fn began_cold(&self, reason: &str) {
        self.record_cold_boot(reason)
    }

    pub fn began(&self, boot: &str) {
        self.record_boot(boot)
    }
}

#[doc(hidden)]
impl FencingMetrics {
    pub fn standing_is(&self, standing: &str) {
        self.set_connectivity(standing)
    }
}

#[doc(hidden)]
impl AvailabilityMetrics {
    pub fn stands(&self, brakes: usize, recovering: usize) {
        self.set_brakes_and_recovering(brakes, recovering)
    }
}

#[doc(hidden)]
impl VmMetrics {
    pub fn began(&self, outcome: &str) {
        self.record_start(outcome)
    }
}
