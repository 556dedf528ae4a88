//! The only source of randomness in a simulation run. All values derive from the seed.

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use std::ops::Range;

/// The seeded random number generator.
pub struct SimRng(StdRng);

impl SimRng {
    pub fn new(seed: u64) -> Self {
        Self(StdRng::seed_from_u64(seed))
    }

    pub fn within(&mut self, range: Range<u64>) -> u64 {
        self.0.random_range(range)
    }

    /// Returns true with a probability of `permille` / 1000.
    pub fn permille(&mut self, permille: u32) -> bool {
        self.0.random_range(0..1000) < permille
    }

    pub fn pick<'a, T>(&mut self, from: &'a [T]) -> Option<&'a T> {
        (!from.is_empty()).then(|| &from[self.0.random_range(0..from.len())])
    }

    /// Returns the underlying generator, for generating IDs.
    pub fn source(&mut self) -> &mut StdRng {
        &mut self.0
    }
}
