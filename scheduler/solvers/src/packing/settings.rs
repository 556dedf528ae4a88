//! The effort limits and cost weights of bin packing.
//!
//! Guarantees: with [`Settings::default`], a cell of up to 10,000 hosts and 32 shapes takes
//! milliseconds. [`Settings::validate`] reports which value is out of range.
//!
//! Does not: read configuration.

/// Settings of [`Guide::learn_with`](super::Guide::learn_with) and
/// [`plan_moves`](super::plan_moves).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Maximum number of distinct VM shapes, 1 to 64. Rarer shapes are merged into the most similar
    /// shape.
    pub shapes: u32,
    /// Maximum number of distinct host sizes, 1 to 16.
    pub host_kinds: u32,
    /// Maximum number of packing patterns (ways to fill one host) generated while computing the
    /// prices of VM sizes, 1 to 10,000.
    pub patterns: u32,
    /// Node limit of one knapsack search, 100 to 10,000,000.
    pub nodes: u32,
    /// Relative optimality gap at which the computation of VM prices stops, in millionths, 0 to
    /// 100,000.
    pub gap_millionths: u32,
    /// Number of entries in the lookup table that gives the value of each amount of free CPU and
    /// memory, at four bytes each, 1,024 to 4,194,304.
    pub cells: u32,
    /// Weight in the placement cost of the capacity that stays free on the host, relative to the
    /// capacity that the placement makes unusable. In 256ths, 0 to 1,000.
    pub stay_weight: u32,
    /// Factor by which the idle fraction of the hosts in use raises `stay_weight`, in 256ths, 0 to
    /// 1,000,000.
    pub stay_slope: u32,
    /// Upper limit on `stay_weight` after the increase from `stay_slope`, 0 to 1,000.
    pub stay_most: u32,
    /// Cost of placing the first VM on an empty host, in 256ths of the host's value, 0 to 1,000.
    pub opening_weight: u32,
    /// Factor by which the idle fraction of the hosts in use raises `opening_weight`, in 256ths, 0
    /// to 1,000,000.
    pub opening_slope: u32,
    /// Upper limit on `opening_weight` after the increase from `opening_slope`, 0 to 1,000.
    pub opening_most: u32,
    /// Number of hosts that are assumed to be filling up and do not count as idle, 0 to 1,000.
    pub open_hosts: u32,
    /// Consolidation stops after this many consecutive hosts could not be emptied, 1 to 100,000.
    pub tries: u32,
    /// Maximum length of a chain of VMs that displace each other during consolidation, 0 to 4.
    pub chain: u32,
    /// Number of hosts that consolidation scans for VMs to displace, per container VM that it
    /// moves, 0 to 10,000.
    pub neighbours: u32,
    /// Maximum number of displacement attempts per host that consolidation tries to empty, 0 to
    /// 1,000,000.
    pub looks: u32,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            shapes: 24,
            host_kinds: 6,
            patterns: 300,
            nodes: 20_000,
            gap_millionths: 500,
            cells: 1 << 17,
            stay_weight: 6,
            stay_slope: 100,
            stay_most: 64,
            opening_weight: 0,
            opening_slope: 1_000,
            opening_most: 32,
            open_hosts: 2,
            tries: 200,
            chain: 2,
            neighbours: 256,
            looks: 2_000,
        }
    }
}

/// Error for a packing setting that is out of range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("packing setting {name} is {value}; it must be between {least} and {most}")]
pub struct SettingsError {
    pub name: &'static str,
    pub value: u32,
    /// The minimum allowed value.
    pub least: u32,
    /// The maximum allowed value.
    pub most: u32,
}

impl Settings {
    /// Returns an error for the first setting that is out of range.
    pub fn validate(&self) -> Result<(), SettingsError> {
        let ranges = [
            ("shapes", self.shapes, 1, 64),
            ("host_kinds", self.host_kinds, 1, 16),
            ("patterns", self.patterns, 1, 10_000),
            ("nodes", self.nodes, 100, 10_000_000),
            ("gap_millionths", self.gap_millionths, 0, 100_000),
            ("cells", self.cells, 1 << 10, 1 << 22),
            ("stay_weight", self.stay_weight, 0, 1_000),
            ("stay_slope", self.stay_slope, 0, 1_000_000),
            ("stay_most", self.stay_most, 0, 1_000),
            ("opening_weight", self.opening_weight, 0, 1_000),
            ("opening_slope", self.opening_slope, 0, 1_000_000),
            ("opening_most", self.opening_most, 0, 1_000),
            ("open_hosts", self.open_hosts, 0, 1_000),
            ("tries", self.tries, 1, 100_000),
            ("chain", self.chain, 0, 4),
            ("neighbours", self.neighbours, 0, 10_000),
            ("looks", self.looks, 0, 1_000_000),
        ];
        for (name, value, least, most) in ranges {
            if !(least..=most).contains(&value) {
                return Err(SettingsError { name, value, least, most });
            }
        }
        Ok(())
    }
}
