//! Searches for a linearization of one key's operations.
//!
//! ```text
//!  state: the linearized operations, and the resulting value of the key
//!     │  apply every matching read immediately: a read changes nothing, so earlier is never worse
//!     ▼
//!  choices ──► apply a step that may come next ──► state ──► … ──► all answered steps are done
//!     ▲                                              │
//!     └──────────── no choice left: backtrack ◄──────┘
//! ```
//!
//! The algorithm is the depth-first search of Wing and Gong ("Testing and verifying concurrent
//! objects", 1993): an operation may come next if no remaining operation was answered before its
//! call. As in Lowe ("Testing for linearizability", 2017), visited states are cached so that none
//! is searched twice. Register semantics allow further pruning:
//!
//! - A value is not overwritten if it must still be read and no remaining operation writes it
//!   again.
//! - If two operations are identical, only the operation answered first is tried, since both orders
//!   are equivalent.
//! - An unanswered operation is applied only if the next operation observes its result. Otherwise
//!   it is assumed never to take effect.
//! - In a history of only reads and unconditional writes, the search does not backtrack over a
//!   write whose readers could all follow immediately (after Gibbons and Korach, "Testing shared
//!   memories", 1997). If each value is written once, the search never backtracks more than one
//!   step.
//!
//! `tests::search_agrees_with_brute_force` compares the search with the definition of
//! linearizability.

use std::collections::BTreeSet;

/// The value number of an empty key.
pub const NOTHING: usize = 0;

/// Maximum number of states visited before the search gives up. They take about 50 MB.
const POSITIONS_MAX: usize = 1 << 18;

/// An operation on a key whose values are numbered from 1.
#[derive(Clone, Copy, Debug)]
pub struct SearchStep {
    pub called: u64,
    pub answered: Option<u64>,
    pub sight: ObservedValue,
    /// The value that the operation writes, or `None` for a read-only operation.
    pub leaves: Option<usize>,
}

/// The value that an operation observed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ObservedValue {
    Unseen,
    Is(usize),
    IsNot(usize),
}

/// The outcome of a search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SearchOutcome {
    Linearizable,
    Broken,
    Undecided,
}

impl ObservedValue {
    fn fits(self, value: usize) -> bool {
        match self {
            ObservedValue::Unseen => true,
            ObservedValue::Is(seen) => seen == value,
            ObservedValue::IsNot(other) => other != value,
        }
    }
}

/// Searches for a linearization of `steps`, starting from an empty key.
pub fn search(steps: &[SearchStep]) -> SearchOutcome {
    let mut at = SearchState::new(steps);
    if at.has_value_from_nowhere() {
        return SearchOutcome::Broken;
    }
    let mut seen = BTreeSet::new();
    // The backtracking stack. Each entry has the trail length before a step, and the untried
    // alternatives to that step.
    let mut forks: Vec<(usize, Vec<usize>)> = Vec::new();
    loop {
        let open = at.look();
        if at.to_come == 0 {
            return SearchOutcome::Linearizable;
        }
        if at.is_settled()
            && let Some((_, others)) = forks.last_mut()
        {
            others.clear();
        }
        let choices = if seen.insert(at.fingerprint()) { at.choices(&open) } else { Vec::new() };
        if seen.len() > POSITIONS_MAX {
            return SearchOutcome::Undecided;
        }
        forks.push((at.trail.len(), choices));
        loop {
            let Some((length, choices)) = forks.last_mut() else { return SearchOutcome::Broken };
            at.go_back(*length);
            if let Some(step) = choices.pop() {
                at.take(step);
                break;
            }
            forks.pop();
        }
    }
}

/// A search state: the operations linearized so far and the resulting value of the key.
struct SearchState {
    /// Answered steps followed by unanswered steps, each sorted by call time.
    steps: Vec<SearchStep>,
    /// Number of answered steps.
    answered: usize,
    /// Bitmap of the steps that are linearized.
    done: Vec<u64>,
    /// Index of the first answered step that is not yet linearized.
    first: usize,
    /// Number of answered steps that are not yet linearized.
    to_come: u32,
    value: usize,
    /// Whether the last applied step was unanswered, so that the next step must observe its result.
    is_owed: bool,
    /// Indexed by value. `readers` counts the remaining answered steps that must observe the value,
    /// and `writers` the remaining steps that write it.
    readers: Vec<u32>,
    writers: Vec<u32>,
    /// Whether the history has only reads of an exact value and unconditional writes.
    is_plain: bool,
    trail: Vec<UndoStep>,
}

/// The data needed to undo one step.
struct UndoStep {
    step: usize,
    first: usize,
    value: usize,
    is_owed: bool,
}

/// The answered steps that may be linearized next, and the earliest response time among the
/// remaining steps.
struct Frontier {
    steps: Vec<usize>,
    until: u64,
}

impl SearchState {
    fn new(steps: &[SearchStep]) -> Self {
        let mut steps = steps.to_vec();
        // Drop unanswered reads: their result is unknown.
        steps.retain(|step| step.answered.is_some() || step.leaves.is_some());
        steps.sort_by_key(|step| (step.answered.is_none(), step.called));
        let answered = steps.iter().filter(|step| step.answered.is_some()).count();
        let values = steps.iter().map(|step| step.values()).max().unwrap_or_default() + 1;
        let (mut readers, mut writers) = (vec![0; values], vec![0; values]);
        for step in &steps {
            if let (ObservedValue::Is(value), Some(_)) = (step.sight, step.answered) {
                readers[value] += 1;
            }
            if let Some(value) = step.leaves {
                writers[value] += 1;
            }
        }
        let is_plain = steps.iter().all(|step| match step.sight {
            ObservedValue::Unseen => step.leaves.is_some(),
            ObservedValue::Is(_) => step.leaves.is_none(),
            ObservedValue::IsNot(_) => false,
        });
        Self {
            done: vec![0; steps.len().div_ceil(64)],
            to_come: steps.iter().map(|step| u32::from(step.answered.is_some())).sum(),
            steps,
            answered,
            first: 0,
            value: NOTHING,
            is_owed: false,
            readers,
            writers,
            is_plain,
            trail: Vec::new(),
        }
    }

    fn has_value_from_nowhere(&self) -> bool {
        let mut values = self.readers.iter().zip(&self.writers).skip(NOTHING + 1);
        values.any(|(readers, writers)| *readers > 0 && *writers == 0)
    }

    fn is_done(&self, step: usize) -> bool {
        self.done[step / 64] & (1 << (step % 64)) != 0
    }

    /// Applies every read that matches the current value, and returns the resulting frontier.
    fn look(&mut self) -> Frontier {
        loop {
            let open = self.open();
            let before = self.trail.len();
            for at in &open.steps {
                let step = self.steps[*at];
                if step.leaves.is_none() && step.sight.fits(self.value) {
                    self.take(*at);
                }
            }
            if self.trail.len() == before {
                return open;
            }
        }
    }

    fn open(&self) -> Frontier {
        let mut open = Frontier { steps: Vec::new(), until: u64::MAX };
        for at in self.first..self.answered {
            if self.is_done(at) {
                continue;
            }
            let step = &self.steps[at];
            if step.called > open.until {
                break;
            }
            open.until = open.until.min(step.answered.unwrap_or(u64::MAX));
            open.steps.push(at);
        }
        open
    }

    /// Returns the writing steps that may come next, with the most promising step last.
    fn choices(&self, open: &Frontier) -> Vec<usize> {
        let mut choices: Vec<usize> = Vec::new();
        let mut answered = open.steps.clone();
        answered.sort_by_key(|at| self.steps[*at].answered);
        let without = (self.answered..self.steps.len())
            .filter(|at| !self.is_done(*at))
            .take_while(|at| self.steps[*at].called <= open.until)
            .filter(|at| self.steps[*at].leaves != Some(self.value));
        for at in answered.into_iter().chain(without) {
            let step = self.steps[at];
            let does_same = |other: &usize| {
                let other = self.steps[*other];
                (other.sight, other.leaves) == (step.sight, step.leaves)
            };
            if self.may_follow(step) && !choices.iter().any(does_same) {
                choices.push(at);
            }
        }
        choices.reverse();
        choices
    }

    fn may_follow(&self, step: SearchStep) -> bool {
        let Some(left) = step.leaves else { return false };
        let keeps_readers =
            left == self.value || self.readers_left(step) == 0 || self.writers[self.value] > 0;
        step.sight.fits(self.value)
            && !(self.is_owed && step.sight == ObservedValue::Unseen)
            && keeps_readers
    }

    /// Returns the number of steps other than `step` that must still observe the current value.
    fn readers_left(&self, step: SearchStep) -> u32 {
        let itself = step.answered.is_some() && step.sight == ObservedValue::Is(self.value);
        self.readers[self.value] - u32::from(itself)
    }

    /// Returns whether the last write needs no backtracking, because all its readers have been
    /// applied.
    fn is_settled(&self) -> bool {
        self.is_plain && !self.is_owed && self.readers[self.value] == 0
    }

    fn take(&mut self, at: usize) {
        let (step, first) = (self.steps[at], self.first);
        self.trail.push(UndoStep { step: at, first, value: self.value, is_owed: self.is_owed });
        self.done[at / 64] |= 1 << (at % 64);
        self.count(step, |count| count - 1);
        self.is_owed = step.answered.is_none();
        self.value = step.leaves.unwrap_or(self.value);
        while self.first < self.answered && self.is_done(self.first) {
            self.first += 1;
        }
    }

    /// Undoes steps until the trail has `length` entries.
    fn go_back(&mut self, length: usize) {
        while self.trail.len() > length {
            let Some(taken) = self.trail.pop() else { return };
            self.done[taken.step / 64] &= !(1 << (taken.step % 64));
            self.count(self.steps[taken.step], |count| count + 1);
            (self.first, self.value, self.is_owed) = (taken.first, taken.value, taken.is_owed);
        }
    }

    fn count(&mut self, step: SearchStep, change: fn(u32) -> u32) {
        if step.answered.is_some() {
            self.to_come = change(self.to_come);
            if let ObservedValue::Is(value) = step.sight {
                self.readers[value] = change(self.readers[value]);
            }
        }
        if let Some(value) = step.leaves {
            self.writers[value] = change(self.writers[value]);
        }
    }

    /// Returns the cache key of this state. States with equal keys have identical continuations.
    fn fingerprint(&self) -> (usize, Vec<u64>, usize, bool) {
        let word = self.first / 64;
        (word, self.done[word..].to_vec(), self.value, self.is_owed)
    }
}

impl SearchStep {
    /// Returns the highest value number that this step reads or writes.
    fn values(&self) -> usize {
        let seen = match self.sight {
            ObservedValue::Unseen => NOTHING,
            ObservedValue::Is(value) | ObservedValue::IsNot(value) => value,
        };
        seen.max(self.leaves.unwrap_or_default())
    }
}
