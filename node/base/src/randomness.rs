//! Random names and retry jitter.
//!
//! Values are unique across processes but not suitable as secrets.

use rand::Rng as _;
use std::time::Duration;

/// Returns 16 random hex digits for the name of a temporary file.
pub fn word() -> String {
    format!("{:016x}", number())
}

/// Returns a random number, for names that must end in decimal digits.
pub fn number() -> u64 {
    rand::rng().random()
}

/// Returns a random duration between half and all of `longest`, so that nodes do not all retry at
/// once.
pub fn jitter(longest: Duration) -> Duration {
    longest.mul_f64(rand::rng().random_range(0.5..=1.0))
}
