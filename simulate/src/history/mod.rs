//! A linearizability checker for client histories, key by key.
//!
//! ```text
//!  clients ── record(key, span, action) ─► History ─► per key: search for an order ─► check()
//!                                                       none: violation finds the first answer
//!                                                             that no order explains
//! ```
//!
//! A history is linearizable if every operation can be assigned an instant between its call and its
//! response, such that each response matches a single register. An operation without a response may
//! take effect at any time after its call, or never, but not twice. A history of many keys is
//! linearizable if the history of each key is (Herlihy and Wing, "Linearizability: a correctness
//! condition for concurrent objects", 1990), so each key is searched separately.
//!
//! Guarantees: the check is pure, deterministic and terminates. A search that exceeds its bound is
//! reported as undecided, never as a pass.
//!
//! Does not: read clocks. The caller timestamps calls and responses with one clock, in any unit.

mod search;
mod violation;

#[cfg(test)]
mod tests;

pub use violation::Violation;

use search::{NOTHING, ObservedValue, SearchOutcome, SearchStep};
use std::collections::BTreeMap;

#[doc(hidden)]
pub use crate::compat::in_history::*;

/// The operations that clients performed, grouped by key.
#[derive(Clone, Debug)]
pub struct History<K, V> {
    keys: BTreeMap<K, Vec<Operation<V>>>,
}

/// One client operation on one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation<V> {
    pub span: Span,
    /// The read or write that the operation performed on the key, which is modelled as a register.
    pub deed: RegisterAction<V>,
}

/// The time interval of an operation. Two operations are concurrent even if one ends at the instant
/// at which the other starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    pub called: u64,
    /// The time of the response, or `None` if no response arrived. Without a response, the
    /// operation may have taken effect at any time after its call, or never.
    pub answered: Option<u64>,
}

/// An operation and its result, or only the request if there was no response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RegisterAction<V> {
    /// The key held this value, or was empty. A removal that failed because the object did not
    /// exist is `Read(None)`.
    Read(Option<V>),
    /// A creation was refused because the key already held some value.
    Occupied,
    /// A compare-and-swap was refused because the key did not hold this expected value.
    Differs(V),
    /// The key was set to this value unconditionally.
    Write(V),
    /// The key was empty and was set to this value.
    Create(V),
    /// The key held `from` and was set to `to`.
    Replace { from: V, to: V },
    /// The key held some value, which was removed.
    Remove,
}

/// The reason why a history was not shown to be linearizable.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HistoryError<K: std::fmt::Debug, V: std::fmt::Debug> {
    #[error(transparent)]
    Violation(Box<Violation<K, V>>),
    /// The search for a linearization exceeded its limit on visited states. Use fewer operations
    /// per key, or less concurrency.
    #[error(
        "the history of {key:?} has too many possible orders to check: {operations} operations"
    )]
    Undecided { key: K, operations: usize },
}

impl<K, V> Default for History<K, V> {
    fn default() -> Self {
        Self { keys: BTreeMap::new() }
    }
}

impl<K, V> History<K, V>
where
    K: Ord + Clone + std::fmt::Debug,
    V: Ord + Clone + std::fmt::Debug,
{
    /// Adds one operation. Operations may be recorded in any order.
    pub fn record(&mut self, key: K, span: Span, action: RegisterAction<V>) {
        self.keys.entry(key).or_default().push(Operation { span, deed: action });
    }

    /// Merges another client's history into this history.
    pub fn extend(&mut self, other: Self) {
        for (key, operations) in other.keys {
            self.keys.entry(key).or_default().extend(operations);
        }
    }

    /// Returns the number of recorded operations.
    pub fn len(&self) -> usize {
        self.keys.values().map(Vec::len).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    pub fn keys(&self) -> impl Iterator<Item = &K> {
        self.keys.keys()
    }

    /// Checks that the history is linearizable, assuming that each key starts empty.
    pub fn check(&self) -> Result<(), HistoryError<K, V>> {
        for (key, operations) in &self.keys {
            match search::search(&steps(operations)) {
                SearchOutcome::Linearizable => {}
                SearchOutcome::Broken => {
                    let violation = violation::first(key, operations);
                    return Err(HistoryError::Violation(Box::new(violation)));
                }
                SearchOutcome::Undecided => {
                    let (key, operations) = (key.clone(), operations.len());
                    return Err(HistoryError::Undecided { key, operations });
                }
            }
        }
        Ok(())
    }
}

/// Converts operations to search steps, replacing each distinct value with a number.
fn steps<V: Ord>(operations: &[Operation<V>]) -> Vec<SearchStep> {
    let mut numbers = BTreeMap::new();
    let mut number = |value| {
        let next = numbers.len() + 1;
        *numbers.entry(value).or_insert(next)
    };
    let mut steps = Vec::with_capacity(operations.len());
    for Operation { span, deed: action } in operations {
        let (observed, writes) = match action {
            RegisterAction::Read(None) => (ObservedValue::Is(NOTHING), None),
            RegisterAction::Read(Some(value)) => (ObservedValue::Is(number(value)), None),
            RegisterAction::Occupied => (ObservedValue::IsNot(NOTHING), None),
            RegisterAction::Differs(value) => (ObservedValue::IsNot(number(value)), None),
            RegisterAction::Write(value) => (ObservedValue::Unseen, Some(number(value))),
            RegisterAction::Create(value) => (ObservedValue::Is(NOTHING), Some(number(value))),
            RegisterAction::Replace { from, to } => {
                (ObservedValue::Is(number(from)), Some(number(to)))
            }
            RegisterAction::Remove => (ObservedValue::IsNot(NOTHING), Some(NOTHING)),
        };
        steps.push(SearchStep { called: span.called, answered: span.answered, observed, writes });
    }
    steps
}
