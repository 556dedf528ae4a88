//! Computes each container VM's memory entitlement when the host is short of memory. Pure.
//!
//! The result is the weighted max-min fair share. Each VM gets memory in proportion to its weight,
//! but at least its reservation and at most its size. Memory that one VM cannot use is divided
//! among the others. This is the water-filling algorithm (Bertsekas and Gallager, "Data Networks",
//! §6.5.2).
//!
//! Guarantees:
//! - The sum does not exceed the available memory, unless the reservations alone do.
//! - If there is enough memory, each VM gets its full size.

use berth_model::{Bytes, Shares};
use serde::{Deserialize, Serialize};

/// Number of fractional bits in the fixed-point number for the bytes of memory that a VM gets per
/// unit of weight (the level in the water-filling algorithm).
const FRACTION_BITS: u32 = 16;
/// Default CPU and memory weight.
const DEFAULT_WEIGHT: u16 = 100;

/// One container VM's memory size, reservation and weights, which determine its share of the host's
/// memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MemoryClaim {
    /// Memory of the hypervisor process, including all guest memory.
    pub size: Bytes,
    /// Guaranteed memory, at most `size`.
    pub reservation: Bytes,
    /// CPU weight, from 1 to 10,000.
    pub cpu_weight: u16,
    /// Memory weight, from 1 to 10,000.
    pub memory_weight: u16,
}

impl MemoryClaim {
    pub fn new(size: Bytes, reservation: Bytes, shares: Shares) -> MemoryClaim {
        MemoryClaim {
            size,
            reservation: reservation.min(size),
            cpu_weight: shares.cpu.unwrap_or(DEFAULT_WEIGHT),
            memory_weight: shares.memory.unwrap_or(DEFAULT_WEIGHT),
        }
    }

    fn share_at_level(&self, level: u128) -> u128 {
        let share = (level * u128::from(self.memory_weight)) >> FRACTION_BITS;
        share.clamp(self.reservation.min(self.size).0.into(), self.size.0.into())
    }
}

/// Divides `memory` among `claims` and returns the entitlements in the same order.
pub fn entitlements(memory: Bytes, claims: &[MemoryClaim]) -> Vec<Bytes> {
    let total = |level: u128| claims.iter().map(|claim| claim.share_at_level(level)).sum::<u128>();
    // Choose the upper bound `high` of the search so that, at `high` bytes per unit of weight,
    // every VM gets its full size even with the lowest weight.
    let largest = claims.iter().map(|claim| claim.size.0).max().unwrap_or(0);
    let (mut low, mut high) = (0, (u128::from(largest) + 1) << FRACTION_BITS);
    let available = u128::from(memory.0);
    if total(high) <= available {
        low = high;
    }
    // Binary search for the highest number of bytes per unit of weight at which the sum of all VMs'
    // shares fits in `memory`. The sum grows monotonically with that number.
    while high - low > 1 {
        let middle = low + (high - low) / 2;
        if total(middle) <= available { low = middle } else { high = middle }
    }
    // A VM's share never exceeds its memory size, so the conversion to `u64` cannot fail.
    claims
        .iter()
        .map(|claim| Bytes(u64::try_from(claim.share_at_level(low)).unwrap_or(claim.size.0)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn claim(size: u64, memory_weight: u16, reservation: u64) -> MemoryClaim {
        let (size, reservation) = (Bytes::mib(size), Bytes::mib(reservation));
        MemoryClaim { size, reservation, cpu_weight: 100, memory_weight }
    }

    /// Computes entitlements, with `memory` and the results in MiB.
    fn check(memory: u64, claims: &[MemoryClaim]) -> Vec<u64> {
        let shares = entitlements(Bytes::mib(memory), claims);
        // Round to the nearest MiB, which hides the error of less than 1 MiB from the fixed-point
        // arithmetic in `entitlements`.
        shares.into_iter().map(|bytes| (bytes.0 + (1 << 19)) >> 20).collect()
    }

    #[test]
    fn every_vm_gets_full_size_when_memory_suffices() {
        assert_eq!(check(1000, &[claim(600, 1, 0), claim(400, 10_000, 0)]), [600, 400]);
        assert_eq!(check(1000, &[]), [0_u64; 0]);
    }

    #[test]
    fn scarce_memory_is_shared_by_weight() {
        assert_eq!(check(600, &[claim(600, 100, 0), claim(600, 200, 0)]), [200, 400]);
    }

    #[test]
    fn memory_share_unused_by_one_vm_is_divided_among_other_vms() {
        let claims = [claim(100, 10_000, 0), claim(900, 100, 0), claim(900, 100, 0)];
        assert_eq!(check(1000, &claims), [100, 450, 450]);
    }

    #[test]
    fn memory_reservation_is_honoured_regardless_of_weights() {
        assert_eq!(check(500, &[claim(500, 1, 400), claim(500, 10_000, 0)]), [400, 100]);
    }

    proptest! {
        #[test]
        fn memory_entitlements_fit_host_and_stay_between_reservation_and_vm_size(
            memory in 0_u64..10_000,
            claims in proptest::collection::vec((1_u64..4000, 1_u16..=10_000, 0_u64..4000), 0..12),
        ) {
            let claims: Vec<MemoryClaim> =
                claims.iter().map(|(size, weight, least)| claim(*size, *weight, *least)).collect();
            let shares = entitlements(Bytes::mib(memory), &claims);
            let mut least = Bytes::ZERO;
            for (claim, share) in claims.iter().zip(&shares) {
                let bottom = claim.reservation.min(claim.size);
                least += bottom;
                prop_assert!((bottom..=claim.size).contains(share));
            }
            let sum: Bytes = shares.iter().copied().sum();
            prop_assert!(sum <= Bytes::mib(memory).max(least));
        }
    }
}
