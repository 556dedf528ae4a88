//! Quantities with their unit in the type. All are integers, because the replicated state machine
//! uses no floating point.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::iter::Sum;
use std::ops::{Add, AddAssign, Sub, SubAssign};

macro_rules! quantity {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(
            Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize,
            Deserialize,
        )]
        #[serde(transparent)]
        pub struct $name(pub u64);

        impl $name {
            pub const ZERO: $name = $name(0);

            /// Subtracts `other`, saturating at zero.
            pub fn saturating_sub(self, other: Self) -> Self {
                Self(self.0.saturating_sub(other.0))
            }

            /// Multiplies the quantity by `permille` / 1,000, rounding down.
            pub fn permille(self, permille: Permille) -> Self {
                // Fast path: the product nearly always fits in 64 bits, where division costs a
                // tenth as much.
                if let Some(scaled) = self.0.checked_mul(u64::from(permille.0)) {
                    return Self(scaled / 1000);
                }
                let scaled = u128::from(self.0) * u128::from(permille.0) / 1000;
                Self(u64::try_from(scaled).unwrap_or(u64::MAX))
            }
        }

        impl Add for $name {
            type Output = Self;
            fn add(self, other: Self) -> Self {
                Self(self.0.saturating_add(other.0))
            }
        }
        impl AddAssign for $name {
            fn add_assign(&mut self, other: Self) {
                *self = *self + other;
            }
        }
        impl Sub for $name {
            type Output = Self;
            /// Panics on underflow, which would mean that a cached total is inconsistent with its
            /// parts.
            fn sub(self, other: Self) -> Self {
                Self(self.0.checked_sub(other.0).expect("a sum is never below one of its parts"))
            }
        }
        impl SubAssign for $name {
            fn sub_assign(&mut self, other: Self) {
                *self = *self - other;
            }
        }
        impl Sum for $name {
            fn sum<I: Iterator<Item = Self>>(items: I) -> Self {
                items.fold(Self::ZERO, Add::add)
            }
        }
    };
}

quantity!(
    /// Bytes of memory or disk.
    Bytes
);
quantity!(
    /// Thousandths of a CPU. 1,000 is the full time of one hardware thread.
    MilliCpus
);

impl Bytes {
    pub const fn kib(n: u64) -> Bytes {
        Bytes(n << 10)
    }
    pub const fn mib(n: u64) -> Bytes {
        Bytes(n << 20)
    }
    pub const fn gib(n: u64) -> Bytes {
        Bytes(n << 30)
    }
    /// Whole mebibytes, rounded up.
    pub const fn as_mib(self) -> u64 {
        self.0.div_ceil(1 << 20)
    }

    /// Rounds up to the precision with which sizes are displayed: a tenth of the unit. Use this for
    /// the amounts in messages that say how much is required or how much to reduce, because display
    /// rounds down and would understate them.
    pub fn rounded_up(self) -> Bytes {
        let size = 1_u128 << (10 * self.unit());
        let tenths = (u128::from(self.0) * 10).div_ceil(size);
        u64::try_from(tenths * size / 10).map_or(self, Bytes)
    }

    /// Returns the index of the largest unit that does not exceed the value: 0 for bytes, 1 for
    /// KiB.
    const fn unit(self) -> usize {
        let mut unit = 0;
        while unit + 1 < UNITS.len() && self.0 >= 1 << (10 * (unit + 1)) {
            unit += 1;
        }
        unit
    }
}

const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];

impl fmt::Display for Bytes {
    /// Formats with binary units and at most one decimal: `1.5 GiB`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let unit = self.unit();
        let size = 1_u64 << (10 * unit);
        let whole = self.0 / size;
        // Compute the decimal digit, allowing the value to be less than one byte short of a tenth.
        // A tenth of a binary unit is not a whole number of bytes, so a parsed `1.1g` would
        // otherwise be displayed as `1 GiB`.
        let tenth = ((self.0 % size + 1) * 10 - 1) / size;
        if unit == 0 || tenth == 0 {
            write!(f, "{whole} {}", UNITS[unit])
        } else {
            write!(f, "{whole}.{tenth} {}", UNITS[unit])
        }
    }
}

impl MilliCpus {
    pub const fn whole(cpus: u64) -> MilliCpus {
        MilliCpus(cpus * 1000)
    }
    /// Returns the number of vCPUs needed for this amount, rounded up.
    pub const fn vcpus(self) -> u64 {
        self.0.div_ceil(1000)
    }
}

impl fmt::Display for MilliCpus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_multiple_of(1000) {
            write!(f, "{} cpu", self.0 / 1000)
        } else {
            write!(f, "{}.{:03} cpu", self.0 / 1000, self.0 % 1000)
        }
    }
}

/// A ratio in thousandths: 1,000 is 1.0, and 2,500 is 2.5.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Permille(pub u32);

/// Milliseconds since 1970 UTC. Timestamps in the fleet are set by the leader and never decrease.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct Timestamp(pub u64);

/// An amount of CPU and memory, as a host provides or a container VM uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resources {
    pub cpu: MilliCpus,
    pub memory: Bytes,
}

impl Add for Resources {
    type Output = Self;
    fn add(self, other: Self) -> Self {
        Self { cpu: self.cpu + other.cpu, memory: self.memory + other.memory }
    }
}

impl Sub for Resources {
    type Output = Self;
    fn sub(self, other: Self) -> Self {
        Self { cpu: self.cpu - other.cpu, memory: self.memory - other.memory }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_display_in_binary_units() {
        assert_eq!(Bytes(0).to_string(), "0 B");
        assert_eq!(Bytes(1023).to_string(), "1023 B");
        assert_eq!(Bytes::mib(512).to_string(), "512 MiB");
        assert_eq!(Bytes(3 << 29).to_string(), "1.5 GiB");
    }

    #[test]
    fn rounded_up_bytes_never_display_too_small() {
        for (bytes, expected) in [
            (Bytes::mib(6553), "6.4 GiB"),
            (Bytes::gib(2), "2 GiB"),
            (Bytes(Bytes::gib(1).0 - 1), "1 GiB"),
            (Bytes(1023), "1023 B"),
            (Bytes::ZERO, "0 B"),
        ] {
            assert_eq!(bytes.rounded_up().to_string(), expected);
        }
        for tenths in 10..100 {
            // The size that parsing a text such as `1.1g` yields: the exact value, rounded down to
            // whole bytes.
            let written = Bytes(Bytes::gib(tenths).0 / 10);
            let expected = match tenths % 10 {
                0 => format!("{} GiB", tenths / 10),
                tenth => format!("{}.{tenth} GiB", tenths / 10),
            };
            assert_eq!((written.to_string(), written.rounded_up()), (expected, written));
        }
        assert!(Bytes(u64::MAX).rounded_up() >= Bytes(u64::MAX));
    }

    #[test]
    fn fractional_cpu_rounds_up_to_whole_vcpu() {
        assert_eq!(MilliCpus(1).vcpus(), 1);
        assert_eq!(MilliCpus(1500).vcpus(), 2);
        assert_eq!(MilliCpus(1500).to_string(), "1.500 cpu");
    }
}
