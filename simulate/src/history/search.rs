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

/// The value number that represents a key without a value.
pub const NOTHING: usize = 0;

/// Maximum number of states that the linearizability search visits before it reports the history as
/// undecided. This many cached states take about 50 MB.
const STATES_MAX: usize = 1 << 18;

/// An operation on a key whose values are numbered from 1.
#[derive(Clone, Copy, Debug)]
pub struct SearchStep {
    pub called: u64,
    pub answered: Option<u64>,
    pub observed: ObservedValue,
    /// The value that the operation writes, or `None` for a read-only operation.
    pub writes: Option<usize>,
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
    fn matches(self, value: usize) -> bool {
        match self {
            ObservedValue::Unseen => true,
            ObservedValue::Is(seen) => seen == value,
            ObservedValue::IsNot(other) => other != value,
        }
    }
}

/// Searches for a linearization of `steps`, starting from an empty key.
pub fn search(steps: &[SearchStep]) -> SearchOutcome {
    let mut state = SearchState::new(steps);
    if state.reads_unwritten_value() {
        return SearchOutcome::Broken;
    }
    let mut seen = BTreeSet::new();
    // The backtracking stack, with one entry per choice point. An entry holds the length of the
    // undo log (`trail`) at that point, and the operations not yet tried there.
    let mut forks: Vec<(usize, Vec<usize>)> = Vec::new();
    loop {
        let open = state.apply_reads();
        if state.remaining == 0 {
            return SearchOutcome::Linearizable;
        }
        if state.is_settled()
            && let Some((_, others)) = forks.last_mut()
        {
            others.clear();
        }
        let choices =
            if seen.insert(state.fingerprint()) { state.choices(&open) } else { Vec::new() };
        if seen.len() > STATES_MAX {
            return SearchOutcome::Undecided;
        }
        forks.push((state.trail.len(), choices));
        loop {
            let Some((length, choices)) = forks.last_mut() else { return SearchOutcome::Broken };
            state.backtrack(*length);
            if let Some(step) = choices.pop() {
                state.take(step);
                break;
            }
            forks.pop();
        }
    }
}

/// A search state: the operations linearized so far and the resulting value of the key.
struct SearchState {
    /// The operations on the key: first the operations that got a response, then the operations
    /// without one. Each part is sorted by call time.
    steps: Vec<SearchStep>,
    /// Number of operations in `steps` that got a response.
    answered: usize,
    /// Bitmap over `steps`, with a bit set for each operation that is already linearized.
    done: Vec<u64>,
    /// Index in `steps` of the first operation that got a response and is not yet linearized.
    first: usize,
    /// Number of operations that got a response and are not yet linearized.
    remaining: u32,
    value: usize,
    /// Whether the last linearized operation got no response. If so, the next operation must
    /// observe the value that it wrote.
    must_observe: bool,
    /// Both vectors are indexed by value number, and count operations that are not yet linearized.
    /// `readers` counts the answered operations that observed the value, and `writers` the
    /// operations that write it.
    readers: Vec<u32>,
    writers: Vec<u32>,
    /// Whether the history has only reads of an exact value and unconditional writes.
    is_plain: bool,
    trail: Vec<UndoStep>,
}

/// The search state to restore when backtracking over one linearized operation.
struct UndoStep {
    step: usize,
    first: usize,
    value: usize,
    must_observe: bool,
}

/// The answered operations that may be linearized next, and the earliest response time among the
/// operations not yet linearized.
struct Frontier {
    steps: Vec<usize>,
    until: u64,
}

impl SearchState {
    fn new(steps: &[SearchStep]) -> Self {
        let mut steps = steps.to_vec();
        // Drop reads that got no response: their result is unknown, so they constrain nothing.
        steps.retain(|step| step.answered.is_some() || step.writes.is_some());
        steps.sort_by_key(|step| (step.answered.is_none(), step.called));
        let answered = steps.iter().filter(|step| step.answered.is_some()).count();
        let values = steps.iter().map(|step| step.max_value()).max().unwrap_or_default() + 1;
        let (mut readers, mut writers) = (vec![0; values], vec![0; values]);
        for step in &steps {
            if let (ObservedValue::Is(value), Some(_)) = (step.observed, step.answered) {
                readers[value] += 1;
            }
            if let Some(value) = step.writes {
                writers[value] += 1;
            }
        }
        let is_plain = steps.iter().all(|step| match step.observed {
            ObservedValue::Unseen => step.writes.is_some(),
            ObservedValue::Is(_) => step.writes.is_none(),
            ObservedValue::IsNot(_) => false,
        });
        Self {
            done: vec![0; steps.len().div_ceil(64)],
            remaining: steps.iter().map(|step| u32::from(step.answered.is_some())).sum(),
            steps,
            answered,
            first: 0,
            value: NOTHING,
            must_observe: false,
            readers,
            writers,
            is_plain,
            trail: Vec::new(),
        }
    }

    fn reads_unwritten_value(&self) -> bool {
        let mut values = self.readers.iter().zip(&self.writers).skip(NOTHING + 1);
        values.any(|(readers, writers)| *readers > 0 && *writers == 0)
    }

    fn is_done(&self, step: usize) -> bool {
        self.done[step / 64] & (1 << (step % 64)) != 0
    }

    /// Linearizes every eligible read that observed the key's current value. Returns the operations
    /// that may be linearized next.
    fn apply_reads(&mut self) -> Frontier {
        loop {
            let open = self.open();
            let before = self.trail.len();
            for at in &open.steps {
                let step = self.steps[*at];
                if step.writes.is_none() && step.observed.matches(self.value) {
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

    /// Returns the indexes of the write operations that may be linearized next, with the most
    /// promising one last.
    fn choices(&self, open: &Frontier) -> Vec<usize> {
        let mut choices: Vec<usize> = Vec::new();
        let mut answered = open.steps.clone();
        answered.sort_by_key(|at| self.steps[*at].answered);
        let unanswered = (self.answered..self.steps.len())
            .filter(|at| !self.is_done(*at))
            .take_while(|at| self.steps[*at].called <= open.until)
            .filter(|at| self.steps[*at].writes != Some(self.value));
        for at in answered.into_iter().chain(unanswered) {
            let step = self.steps[at];
            let does_same = |other: &usize| {
                let other = self.steps[*other];
                (other.observed, other.writes) == (step.observed, step.writes)
            };
            if self.may_follow(step) && !choices.iter().any(does_same) {
                choices.push(at);
            }
        }
        choices.reverse();
        choices
    }

    fn may_follow(&self, step: SearchStep) -> bool {
        let Some(written) = step.writes else { return false };
        let keeps_readers =
            written == self.value || self.readers_left(step) == 0 || self.writers[self.value] > 0;
        step.observed.matches(self.value)
            && !(self.must_observe && step.observed == ObservedValue::Unseen)
            && keeps_readers
    }

    /// Returns how many operations, other than `step`, observed the key's current value and are not
    /// yet linearized.
    fn readers_left(&self, step: SearchStep) -> u32 {
        let itself = step.answered.is_some() && step.observed == ObservedValue::Is(self.value);
        self.readers[self.value] - u32::from(itself)
    }

    /// Returns whether the search can skip the alternatives to the last linearized write, because
    /// all reads of the written value are already linearized.
    fn is_settled(&self) -> bool {
        self.is_plain && !self.must_observe && self.readers[self.value] == 0
    }

    fn take(&mut self, at: usize) {
        let (step, first) = (self.steps[at], self.first);
        self.trail.push(UndoStep {
            step: at,
            first,
            value: self.value,
            must_observe: self.must_observe,
        });
        self.done[at / 64] |= 1 << (at % 64);
        self.count(step, |count| count - 1);
        self.must_observe = step.answered.is_none();
        self.value = step.writes.unwrap_or(self.value);
        while self.first < self.answered && self.is_done(self.first) {
            self.first += 1;
        }
    }

    /// Undoes steps until the undo log (`trail`) has `length` entries.
    fn backtrack(&mut self, length: usize) {
        while self.trail.len() > length {
            let Some(taken) = self.trail.pop() else { return };
            self.done[taken.step / 64] &= !(1 << (taken.step % 64));
            self.count(self.steps[taken.step], |count| count + 1);
            (self.first, self.value, self.must_observe) =
                (taken.first, taken.value, taken.must_observe);
        }
    }

    fn count(&mut self, step: SearchStep, change: fn(u32) -> u32) {
        if step.answered.is_some() {
            self.remaining = change(self.remaining);
            if let ObservedValue::Is(value) = step.observed {
                self.readers[value] = change(self.readers[value]);
            }
        }
        if let Some(value) = step.writes {
            self.writers[value] = change(self.writers[value]);
        }
    }

    /// Returns this state's key in the set of visited states. States with equal keys allow the same
    /// remaining linearizations, so only one of them is searched.
    fn fingerprint(&self) -> (usize, Vec<u64>, usize, bool) {
        let word = self.first / 64;
        (word, self.done[word..].to_vec(), self.value, self.must_observe)
    }
}

impl SearchStep {
    /// Returns the highest value number that this step reads or writes.
    fn max_value(&self) -> usize {
        let seen = match self.observed {
            ObservedValue::Unseen => NOTHING,
            ObservedValue::Is(value) | ObservedValue::IsNot(value) => value,
        };
        seen.max(self.writes.unwrap_or_default())
    }
}
