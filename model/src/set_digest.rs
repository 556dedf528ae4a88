//! A digest of a set, which follows a change at the cost of the changed entries. Pure.

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use std::ops::{Add, Sub};

/// The sum of the SHA-256 of each entry, in two halves of 128 bits. It detects accidents, and does
/// not authenticate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetDigest(pub [u8; 32]);

impl SetDigest {
    pub fn of_entry(encoded: &[u8]) -> SetDigest {
        SetDigest(Sha256::digest(encoded).into())
    }

    fn combine(mut self, other: SetDigest, operation: fn(u128, u128) -> u128) -> SetDigest {
        for (own, other) in self.0.as_chunks_mut().0.iter_mut().zip(other.0.as_chunks().0) {
            *own = operation(u128::from_le_bytes(*own), u128::from_le_bytes(*other)).to_le_bytes();
        }
        self
    }
}

impl Add for SetDigest {
    type Output = SetDigest;

    fn add(self, other: SetDigest) -> SetDigest {
        self.combine(other, u128::wrapping_add)
    }
}

impl Sub for SetDigest {
    type Output = SetDigest;

    fn sub(self, other: SetDigest) -> SetDigest {
        self.combine(other, u128::wrapping_sub)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digest_depends_on_the_entries_and_not_on_their_history() {
        let [a, b, c] = [b"a", b"b", b"c"].map(|entry| SetDigest::of_entry(entry));
        assert_eq!(a + b + c - b, c + a);
        assert_ne!(a + b, a + c);
        assert_eq!(a - a, SetDigest::default());
    }
}
