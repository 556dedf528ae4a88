//! The thresholds at which balancing starts and stops, and the minimum gain of a move.
//!
//! Guarantees: [`Settings::validate`] reports which value is out of range.
//!
//! Does not: read configuration.
//!
//! Gains and costs are in *host-millionths*: imbalance in millionths times the number of hosts, so
//! that the gain of a move does not depend on the size of the cluster. Moving one host ten points
//! of CPU closer to all others gains about 100,000.

/// Settings of [`plan`](super::plan).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Imbalance above which balancing starts, in millionths, 0 to 2,000,000.
    pub threshold: u32,
    /// Load imbalance at which balancing stops adding moves, in millionths, at most `threshold`.
    /// The gap between the two values is hysteresis: it keeps small load changes from triggering
    /// balancing again.
    pub target: u32,
    /// Minimum reduction of the imbalance for any move, in millionths times the number of hosts, 1
    /// to 10,000,000.
    pub cost_per_move: u32,
    /// Additional reduction of the imbalance required per GiB of copied memory, in the unit of
    /// `cost_per_move`, 0 to 10,000,000.
    pub cost_per_gib: u32,
    /// Maximum number of moves in a plan, 0 to 1,000,000.
    pub moves: u32,
    /// Maximum number of passes that try to improve the moves of a balancing plan, 0 to 100.
    pub passes: u32,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            threshold: 100_000,
            target: 60_000,
            cost_per_move: 5_000,
            cost_per_gib: 500,
            moves: 10_000,
            passes: 8,
        }
    }
}

/// Error for a balancing setting that is out of range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("balancing setting {name} is {value}; it must be between {least} and {most}")]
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
            ("threshold", self.threshold, 0, 2_000_000),
            ("target", self.target, 0, self.threshold),
            ("cost_per_move", self.cost_per_move, 1, 10_000_000),
            ("cost_per_gib", self.cost_per_gib, 0, 10_000_000),
            ("moves", self.moves, 0, 1_000_000),
            ("passes", self.passes, 0, 100),
        ];
        for (name, value, least, most) in ranges {
            if !(least..=most).contains(&value) {
                return Err(SettingsError { name, value, least, most });
            }
        }
        Ok(())
    }
}
