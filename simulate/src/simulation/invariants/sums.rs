//! Invariant: after every command, the fleet's running totals and indexes match its objects. The
//! check rebuilds all totals and indexes, which is cheap because simulated fleets are small.

use super::Step;

pub fn check(step: &Step<'_>) -> Option<String> {
    step.after.check_invariants().err()
}
