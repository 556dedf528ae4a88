//! Seeds that tests try before they search, from the files in `simulate/seeds`.
//!
//! A seed that a change has outdated only costs time. `UPDATE_EXPECT=1` records its successor.

use super::tests::print_uncaptured;
use std::collections::BTreeMap;
use std::fmt::Debug;

pub(super) struct Recorded {
    file: String,
    seeds: BTreeMap<String, Vec<u64>>,
}

impl Recorded {
    /// Each line of the file has a name and its seeds.
    pub fn open(name: &str) -> Recorded {
        let file = format!("{}/seeds/{name}.txt", env!("CARGO_MANIFEST_DIR"));
        let row = |line: &str| {
            let (name, seeds) = line.split_once(' ').unwrap();
            (name.to_owned(), seeds.split(' ').map(|seed| seed.parse().unwrap()).collect())
        };
        let seeds = std::fs::read_to_string(&file).unwrap().lines().map(row).collect();
        Recorded { file, seeds }
    }

    pub fn all(&self) -> Vec<u64> {
        let distinct: std::collections::BTreeSet<_> =
            self.seeds.values().flatten().copied().collect();
        distinct.into_iter().collect()
    }

    /// Whether a seed from 1 to `last` detects the bug. `search` returns the lowest such seed in a range.
    pub fn detect(
        &mut self,
        bug: impl Debug,
        last: u64,
        search: impl Fn(std::ops::Range<u64>) -> Option<u64>,
    ) -> bool {
        let name = format!("{bug:?}");
        self.seeds.get(&name).into_iter().flatten().any(|&seed| search(seed..seed + 1).is_some())
            || search(1..last + 1).map(|seed| self.replace(&name, vec![seed])).is_some()
    }

    pub fn replace(&mut self, name: &str, seeds: Vec<u64>) {
        if std::env::var_os("UPDATE_EXPECT").is_none() {
            return print_uncaptured(&format!(
                "{name} in {} is outdated; run with UPDATE_EXPECT=1",
                self.file
            ));
        }
        self.seeds.insert(name.to_owned(), seeds);
        let line = |(name, seeds): (&String, &Vec<u64>)| {
            seeds.iter().fold(name.clone(), |line, seed| format!("{line} {seed}")) + "\n"
        };
        std::fs::write(&self.file, self.seeds.iter().map(line).collect::<String>()).unwrap();
    }
}
