//! Sums and indexes equal what the objects give, after every command. All of them are made anew for
//! that, which is a small part of a storm: its fleets are small.

use super::Step;

pub fn check(step: &Step<'_>) -> Option<String> {
    step.after.check_invariants().err()
}
