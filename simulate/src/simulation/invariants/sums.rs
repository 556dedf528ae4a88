//! Sums and indexes match the objects after every command. The check rebuilds all of them, which is
//! cheap because simulated fleets are small.

use super::Step;

pub fn check(step: &Step<'_>) -> Option<String> {
    step.after.check_invariants().err()
}
