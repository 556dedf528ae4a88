//! The only source of random numbers in this crate, apart from ids.
//!
//! Values are unique across processes but not suitable as secrets.

use rand::Rng as _;
use std::time::Duration;

/// Sixteen hex digits for the name of a file in the making.
pub fn word() -> String {
    format!("{:016x}", number())
}

/// The same, for names that have to end in decimal digits.
pub fn number() -> u64 {
    rand::rng().random()
}

/// Between half and all of `longest`, so that many nodes do not come back in one beat.
pub fn jitter(longest: Duration) -> Duration {
    longest.mul_f64(rand::rng().random_range(0.5..=1.0))
}
