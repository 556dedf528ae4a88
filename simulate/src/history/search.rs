//! The search for an order of one key's operations.
//!
//! ```text
//!  position: what is done, and what the key holds then
//!     │ look     every read that fits is done at once: it changes nothing, so earlier is as good
//!     ▼
//!  choices ──► take one that may come next ──► position ──► … ──► all answered ones are done
//!     ▲                                           │
//!     └──────────── none left: take it back ◄─────┘
//! ```
//!
//! The search is that of Wing and Gong ("Testing and verifying concurrent objects", 1993): what may
//! come next is what no other one was answered before, tried depth first. Lowe ("Testing for
//! linearizability", 2017) remembers positions, so that none is searched from twice. What a
//! register allows beyond that:
//!
//! - What must still be read, and what nobody will write again, is not written over.
//! - Of two that do the same, the one answered first goes first; either order is as good.
//! - An operation without an answer is only taken for the next one to see what it left. Where
//!   nothing sees it, never is as good.
//! - Where there are but reads and plain writes, a write all of whose readers could follow at once
//!   is not taken back (after Gibbons and Korach, "Testing shared memories", 1997). With values
//!   that are written once, the search never goes astray by more than a step.
//!
//! `tests::agrees_with_trying_every_order` holds all of it against the plain definition.

use std::collections::BTreeSet;

/// What a key holds that holds nothing.
pub const NOTHING: usize = 0;

/// Positions that are looked at before the search gives up: some 50 MB of memory.
const POSITIONS_MAX: usize = 1 << 18;

/// An operation on a key whose values are numbered from 1.
#[derive(Clone, Copy, Debug)]
pub struct SearchStep {
    pub called: u64,
    pub answered: Option<u64>,
    pub sight: ObservedValue,
    /// What the key holds afterwards, if that changes.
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

/// Whether there is an order. The key holds nothing at first.
pub fn search(steps: &[SearchStep]) -> SearchOutcome {
    let mut at = SearchState::new(steps);
    if at.has_value_from_nowhere() {
        return SearchOutcome::Broken;
    }
    let mut seen = BTreeSet::new();
    // For each step taken, how long the trail was before, and what else could have been taken.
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

/// The completed operations and the resulting value of the key.
struct SearchState {
    /// In the order of their calls; those that were answered first.
    steps: Vec<SearchStep>,
    /// How many were answered.
    answered: usize,
    /// A bit for each step.
    done: Vec<u64>,
    /// Every answered step before this one is done.
    first: usize,
    /// Answered steps that are not done.
    to_come: u32,
    value: usize,
    /// The last step has no answer: the next one must see what it left.
    is_owed: bool,
    /// By value: answered steps to come that must find it, and steps to come that leave it.
    readers: Vec<u32>,
    writers: Vec<u32>,
    /// Only reads that tell the value, and writes that do not look.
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

/// The completed steps that may come next, and the earliest response time of the remaining ones.
struct Frontier {
    steps: Vec<usize>,
    until: u64,
}

impl SearchState {
    fn new(steps: &[SearchStep]) -> Self {
        let mut steps = steps.to_vec();
        // Nobody knows what a read without an answer saw.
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

    /// Does every read that fits; answers what may come next then.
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

    /// Steps that change the value and may come next; the most promising one last.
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

    /// Who must still find the present value, once `step` has.
    fn readers_left(&self, step: SearchStep) -> u32 {
        let itself = step.answered.is_some() && step.sight == ObservedValue::Is(self.value);
        self.readers[self.value] - u32::from(itself)
    }

    /// Whether the last write is as well here as anywhere: all its readers have followed.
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

    /// Takes steps back until `length` are left.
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

    /// The same for two positions only if the search goes on alike from both.
    fn fingerprint(&self) -> (usize, Vec<u64>, usize, bool) {
        let word = self.first / 64;
        (word, self.done[word..].to_vec(), self.value, self.is_owed)
    }
}

impl SearchStep {
    /// The highest value that it speaks of.
    fn values(&self) -> usize {
        let seen = match self.sight {
            ObservedValue::Unseen => NOTHING,
            ObservedValue::Is(value) | ObservedValue::IsNot(value) => value,
        };
        seen.max(self.leaves.unwrap_or_default())
    }
}
