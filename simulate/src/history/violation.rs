//! Explains a non-linearizable history by finding the first response that no order can produce.
//!
//! Every prefix of a linearizable history is linearizable if operations still in progress at its
//! end count as unanswered. So a binary search finds the shortest prefix that is not linearizable.

use super::search::{self, SearchOutcome};
use super::{Operation, RegisterAction, steps};
use std::fmt;

/// Maximum number of preceding write operations that a linearizability violation reports.
const CHANGES_SHOWN_MAX: usize = 8;

/// A response that no order of the preceding and concurrent operations can produce.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation<K, V> {
    pub key: K,
    pub answer: Operation<V>,
    /// The last write operations on the key that were called before the non-linearizable response,
    /// in call order.
    pub changes: Vec<Operation<V>>,
}

/// Returns the first violation in `operations`, which must not be linearizable.
pub fn first<K: Clone, V: Ord + Clone>(key: &K, operations: &[Operation<V>]) -> Violation<K, V> {
    let mut answered: Vec<&Operation<V>> =
        operations.iter().filter(|operation| operation.span.answered.is_some()).collect();
    answered.sort_by_key(|operation| operation.span.answered);
    let explained = answered.partition_point(|operation| {
        let end = operation.span.answered.unwrap_or_default();
        search::search(&steps(&prefix_until(operations, end))) != SearchOutcome::Broken
    });
    let answer = answered[explained.min(answered.len() - 1)].clone();
    let mut changes = prefix_until(operations, answer.span.answered.unwrap_or_default());
    changes.retain(|operation| operation.deed.is_change() && *operation != answer);
    changes.sort_by_key(|operation| operation.span.called);
    changes.drain(..changes.len().saturating_sub(CHANGES_SHOWN_MAX));
    Violation { key: key.clone(), answer, changes }
}

/// Returns the history as it was known at time `end`.
fn prefix_until<V: Clone>(operations: &[Operation<V>], end: u64) -> Vec<Operation<V>> {
    let mut known = operations.to_vec();
    known.retain(|operation| operation.span.called <= end);
    for operation in &mut known {
        operation.span.answered = operation.span.answered.filter(|at| *at <= end);
    }
    known
}

impl<V> RegisterAction<V> {
    fn is_change(&self) -> bool {
        match self {
            RegisterAction::Read(_) | RegisterAction::Occupied | RegisterAction::Differs(_) => {
                false
            }
            RegisterAction::Write(_)
            | RegisterAction::Create(_)
            | RegisterAction::Replace { .. }
            | RegisterAction::Remove => true,
        }
    }
}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Display for Violation<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "no order explains what {:?} answered: {}", self.key, self.answer)?;
        for change in &self.changes {
            write!(f, "\n  {change}")?;
        }
        Ok(())
    }
}

impl<V: fmt::Debug> fmt::Display for Operation<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}, called at {}, ", self.deed, self.span.called)?;
        match self.span.answered {
            Some(answered) => write!(f, "answered at {answered}"),
            None => write!(f, "not answered by then"),
        }
    }
}
