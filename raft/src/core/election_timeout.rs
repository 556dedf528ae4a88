//! The randomized election timeout: how long a follower waits for its leader before it campaigns.
//!
//! Guarantees: the same seed gives the same sequence. The random source of raft-rs cannot be seeded,
//! so this value replaces its timeout before it is used.

/// Generates randomized election timeouts in ticks, uniformly between one and two times the
/// configured election timeout.
pub(crate) struct ElectionTimeout {
    state: u64,
}

impl ElectionTimeout {
    pub(crate) fn new(seed: u64) -> Self {
        Self { state: seed }
    }

    /// Returns the next randomized election timeout in ticks. The generator is SplitMix64, by
    /// Steele, Lea and Flood.
    pub(crate) fn next_timeout(&mut self, election_ticks: usize) -> usize {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.state;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^= mixed >> 31;
        election_ticks + (mixed % election_ticks.max(1) as u64) as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_cover_range_and_are_reproducible_by_seed() {
        let series = |seed| {
            let mut timeouts = ElectionTimeout::new(seed);
            (0..400).map(|_| timeouts.next_timeout(14)).collect::<Vec<_>>()
        };
        assert_eq!(series(7), series(7));
        assert_ne!(series(7), series(8));
        assert!((14..28).all(|ticks| series(7).contains(&ticks)));
        assert!(series(7).iter().all(|ticks| (14..28).contains(ticks)));
    }
}
