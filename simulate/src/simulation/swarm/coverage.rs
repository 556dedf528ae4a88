//! Counts how often two features met in a failover, a drain or a migration, and how often each
//! property was checked.

use super::features::{Feature, Features};
use std::collections::BTreeMap;

/// What happened to a container VM, whether or not it could move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Occasion {
    /// Its host was declared dead.
    Failover,
    /// The drain of its host began.
    Drain,
    /// An operator asked to move it, or the leader moved it for a rule or for balance.
    Migration,
}

const OCCASIONS: [Occasion; 3] = [Occasion::Failover, Occasion::Drain, Occasion::Migration];
const FEATURES: usize = Feature::ALL.len();

/// The counts of one or more runs.
#[derive(Clone, Debug)]
pub struct Coverage {
    meetings: Vec<u64>,
    /// How often each check came to a verdict.
    pub checks: BTreeMap<&'static str, u64>,
}

impl Default for Coverage {
    fn default() -> Self {
        Self { meetings: vec![0; OCCASIONS.len() * FEATURES * FEATURES], checks: BTreeMap::new() }
    }
}

impl Coverage {
    pub fn add(&mut self, other: &Coverage) {
        self.meetings.iter_mut().zip(&other.meetings).for_each(|(sum, count)| *sum += count);
        for (check, count) in &other.checks {
            *self.checks.entry(check).or_default() += count;
        }
    }

    /// Each possible meeting and its count, the rarest first.
    pub fn meetings(&self) -> Vec<(u64, String)> {
        let mut all = Vec::new();
        for occasion in OCCASIONS {
            for (one, other) in pairs(Feature::ALL.iter().copied()) {
                // A cluster has one mode.
                if ![one, other].iter().all(|it| Feature::ADMISSION_MODES.contains(it)) {
                    let count = self.meetings[position(occasion, one, other)];
                    all.push((count, format!("{one:?} and {other:?} in a {occasion:?}")));
                }
            }
        }
        all.sort();
        all
    }

    pub(super) fn meet(&mut self, occasion: Occasion, features: Features) {
        for (one, other) in pairs(features.iter()) {
            self.meetings[position(occasion, one, other)] += 1;
        }
    }
}

fn pairs(all: impl Iterator<Item = Feature>) -> Vec<(Feature, Feature)> {
    let all: Vec<Feature> = all.collect();
    let with_later = |(at, one): (usize, &Feature)| std::iter::repeat(*one).zip(&all[at + 1..]);
    all.iter().enumerate().flat_map(with_later).map(|(one, other)| (one, *other)).collect()
}

fn position(occasion: Occasion, one: Feature, other: Feature) -> usize {
    (occasion as usize * FEATURES + one as usize) * FEATURES + other as usize
}
