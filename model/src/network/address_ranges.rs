//! The IPv4 addresses of a cell's hosts as ranges, which a node closes to its guests. Pure.
//!
//! Hosts usually have consecutive addresses, so this is much shorter than a list of all hosts.

use super::Subnet;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;

/// Disjoint ranges of addresses: the last address of each range, keyed by the first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AddressRanges(BTreeMap<Ipv4Addr, Ipv4Addr>);

/// Changes to [`AddressRanges`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressRangesUpdate {
    /// Whether the update replaces all ranges.
    pub whole: bool,
    /// The first and the last address of each changed range. `None` removes the range.
    pub ranges: Vec<(Ipv4Addr, Option<Ipv4Addr>)>,
}

impl AddressRanges {
    pub fn update(&mut self, update: AddressRangesUpdate) {
        if update.whole {
            self.0.clear();
        }
        for (first, last) in update.ranges {
            match last {
                Some(last) => self.0.insert(first, last),
                None => self.0.remove(&first),
            };
        }
    }

    /// Returns the fewest subnets that contain exactly the addresses of each range.
    pub fn subnets(&self) -> Vec<Subnet> {
        let mut subnets = Vec::new();
        for (first, last) in &self.0 {
            let mut next = Some(*first);
            while let Some(address) = next.filter(|next| next <= last) {
                let remaining = u64::from(last.to_bits() - address.to_bits()) + 1;
                let host_bits = address.to_bits().trailing_zeros().min(remaining.ilog2());
                let subnet = Subnet { address, prefix: 32 - host_bits as u8 };
                next = (address | !subnet.mask()).to_bits().checked_add(1).map(Ipv4Addr::from_bits);
                subnets.push(subnet);
            }
        }
        subnets
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn subnets(first: u32, last: u32) -> Vec<Subnet> {
        AddressRanges([(first.into(), last.into())].into()).subnets()
    }

    #[test]
    fn subnets_contain_exactly_the_addresses_of_a_range() {
        for base in [0, 0x0a00_00f0, u32::MAX - 39] {
            for (first, last) in (0..40).flat_map(|first| (first..40).map(move |it| (first, it))) {
                let subnets = subnets(base + first, base + last);
                for offset in 0..40 {
                    let found = subnets.iter().filter(|it| it.contains((base + offset).into()));
                    assert_eq!(found.count(), usize::from((first..=last).contains(&offset)));
                }
            }
        }
        assert_eq!(subnets(0, u32::MAX), [Subnet { address: Ipv4Addr::UNSPECIFIED, prefix: 0 }]);
    }
}
