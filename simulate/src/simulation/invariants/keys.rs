//! One idempotency key has one effect: a retry gets the same response as the first attempt.

use super::Step;
use berth_model::{Change, IdempotencyKey};
use std::collections::BTreeMap;

/// The first result recorded for each idempotency key. These keys never expire within one
/// simulation.
pub type Memory = BTreeMap<IdempotencyKey, Change>;

pub fn check(step: &Step<'_>, memory: &mut Memory) -> Option<String> {
    let key = step.command.key?;
    match (memory.get(&key), step.answer) {
        (Some(first), Ok(again)) if first == again => None,
        (Some(first), again) => {
            Some(format!("an idempotency key returned {first:?} first and {again:?} on retry"))
        }
        (None, Ok(change)) => {
            memory.insert(key, change.clone());
            None
        }
        (None, Err(_)) => None,
    }
}
