//! Counts how often each pair of features occurred together in a failover, a drain or a migration,
//! and how often each property was checked.

use super::features::{Feature, Features};
use std::collections::BTreeMap;

/// An event that requires a container VM to move, whether or not the move succeeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Occasion {
    /// The VM's host was declared dead.
    Failover,
    /// A drain of the VM's host started.
    Drain,
    /// An operator requested a migration, or the leader started one for a rule or for balancing.
    Migration,
}

const OCCASIONS: [Occasion; 3] = [Occasion::Failover, Occasion::Drain, Occasion::Migration];
const FEATURES: usize = Feature::ALL.len();

/// Coverage counts of one or more feature-mix simulations: the feature pairs exercised and the checks
/// evaluated.
#[derive(Clone, Debug)]
pub struct Coverage {
    meetings: Vec<u64>,
    /// Number of times that each property check was evaluated, whether it passed or failed.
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

    /// Returns the count of each possible combination of a feature pair with a failover, drain or
    /// migration, rarest first.
    pub fn meetings(&self) -> Vec<(u64, String)> {
        let mut all = Vec::new();
        for occasion in OCCASIONS {
            for (one, other) in pairs(Feature::ALL.iter().copied()) {
                // Skip a pair of two admission control modes. It can never occur, because a cluster
                // has only one mode.
                if ![one, other].iter().all(|it| Feature::ADMISSION_MODES.contains(it)) {
                    let count = self.meetings[position(occasion, one, other)];
                    all.push((count, format!("{one:?} and {other:?} in a {occasion:?}")));
                }
            }
        }
        all.sort();
        all
    }

    pub(super) fn record(&mut self, occasion: Occasion, features: Features) {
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
