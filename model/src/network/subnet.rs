//! IPv4 and IPv6 subnets, and their text form. Pure.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;
use std::str::FromStr;

/// An IPv4 subnet such as `172.18.0.0/16`. Parsing requires zero host bits and a prefix length from
/// 8 to 30.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Subnet {
    pub address: Ipv4Addr,
    pub prefix: u8,
}

/// An IPv6 subnet such as `fd00:1::/64`. A member's IPv6 address ends with its IPv4 address, so
/// either determines the other. Parsing requires zero host bits and a prefix length from 48 to 96.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Subnet6 {
    pub address: Ipv6Addr,
    pub prefix: u8,
}

/// Error for a string that is not a valid subnet or switch address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{text}` is not {kind}: expected {expected}")]
pub struct ParseError {
    kind: &'static str,
    expected: String,
    text: String,
}

impl ParseError {
    pub(super) fn new(kind: &'static str, expected: impl Into<String>, text: &str) -> ParseError {
        ParseError { kind, expected: expected.into(), text: text.chars().take(120).collect() }
    }
}

impl Subnet {
    pub fn contains(&self, address: Ipv4Addr) -> bool {
        address & self.mask() == self.address & self.mask()
    }

    pub fn overlaps(&self, other: &Subnet) -> bool {
        self.contains(other.address) || other.contains(self.address)
    }

    pub fn mask(&self) -> Ipv4Addr {
        let host_bits = u32::MAX.checked_shr(self.prefix.into()).unwrap_or(0);
        Ipv4Addr::from_bits(!host_bits)
    }

    /// Returns the usable host addresses, which exclude the network and broadcast addresses.
    pub fn addresses(&self) -> RangeInclusive<u32> {
        let first = (self.address & self.mask()).to_bits();
        let last = (self.address | !self.mask()).to_bits();
        first.saturating_add(1)..=last.saturating_sub(1)
    }
}

impl fmt::Display for Subnet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address, self.prefix)
    }
}

impl FromStr for Subnet {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Subnet, ParseError> {
        let invalid = |expected: &str| ParseError::new("a subnet", expected, text);
        let read = || {
            let (address, prefix) = text.split_once('/')?;
            Some(Subnet { address: address.parse().ok()?, prefix: prefix.parse().ok()? })
        };
        let subnet = read().ok_or_else(|| invalid("an IPv4 one such as 172.18.0.0/16"))?;
        if !(8..=30).contains(&subnet.prefix) {
            return Err(invalid("a prefix from 8 to 30"));
        }
        let masked = Subnet { address: subnet.address & subnet.mask(), ..subnet };
        if masked != subnet {
            return Err(invalid(&masked.to_string()));
        }
        Ok(subnet)
    }
}

impl Subnet6 {
    pub fn contains(&self, address: Ipv6Addr) -> bool {
        (self.address.to_bits() ^ address.to_bits()).leading_zeros() >= u32::from(self.prefix)
    }

    /// The IPv6 address of the member that has this IPv4 address on the same network.
    pub fn of(&self, address: Ipv4Addr) -> Ipv6Addr {
        Ipv6Addr::from_bits(self.address.to_bits() | u128::from(address.to_bits()))
    }

    /// Returns the IPv4 address embedded in `address`, if it is a member address of this subnet.
    pub fn embedded_ipv4(&self, address: Ipv6Addr) -> Option<Ipv4Addr> {
        let last = u32::try_from(address.to_bits() & u128::from(u32::MAX)).ok()?;
        Some(Ipv4Addr::from_bits(last)).filter(|found| self.of(*found) == address)
    }
}

impl fmt::Display for Subnet6 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address, self.prefix)
    }
}

impl FromStr for Subnet6 {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Subnet6, ParseError> {
        let invalid = |expected: &str| ParseError::new("a subnet", expected, text);
        let read = || {
            let (address, prefix) = text.split_once('/')?;
            Some(Subnet6 { address: address.parse().ok()?, prefix: prefix.parse().ok()? })
        };
        let subnet = read().ok_or_else(|| invalid("an IPv6 one such as fd00:1::/64"))?;
        if !(48..=96).contains(&subnet.prefix) {
            return Err(invalid("a prefix from 48 to 96"));
        }
        let address = subnet.address.to_bits() & !(u128::MAX >> subnet.prefix);
        let masked = Subnet6 { address: Ipv6Addr::from_bits(address), ..subnet };
        if masked != subnet {
            return Err(invalid(&masked.to_string()));
        }
        Ok(subnet)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn subnet(text: &str) -> Subnet {
        text.parse().expect("the subnet is valid")
    }

    #[test]
    fn subnet_bounds_follow_prefix_length() {
        let small = subnet("10.1.2.4/30");
        assert_eq!(small.mask(), Ipv4Addr::new(255, 255, 255, 252));
        let hosts: Vec<Ipv4Addr> = small.addresses().map(Ipv4Addr::from_bits).collect();
        assert_eq!(hosts, [Ipv4Addr::new(10, 1, 2, 5), Ipv4Addr::new(10, 1, 2, 6)]);
        for (last, inside) in [(3, false), (4, true), (7, true), (8, false)] {
            assert_eq!(small.contains(Ipv4Addr::new(10, 1, 2, last)), inside, "{last}");
        }
        assert_eq!(subnet("255.0.0.0/8").addresses(), 0xff00_0001..=0xffff_fffe);
    }

    #[test]
    fn subnets_overlap_if_either_contains_the_other() {
        let large = subnet("172.16.0.0/12");
        for (other, shared) in
            [("172.16.0.0/16", true), ("172.31.255.252/30", true), ("172.32.0.0/16", false)]
        {
            let other = subnet(other);
            assert_eq!((large.overlaps(&other), other.overlaps(&large)), (shared, shared));
        }
    }

    #[test]
    fn subnet_parse_error_describes_expected_form() {
        for (text, expected) in [
            ("172.18.0.0", "an IPv4 one such as 172.18.0.0/16"),
            ("fd00::/64", "an IPv4 one such as 172.18.0.0/16"),
            ("172.18.0.0/31", "a prefix from 8 to 30"),
            ("0.0.0.0/7", "a prefix from 8 to 30"),
            ("172.18.0.1/16", "172.18.0.0/16"),
        ] {
            let error = text.parse::<Subnet>().unwrap_err().to_string();
            assert_eq!(error, format!("`{text}` is not a subnet: expected {expected}"));
        }
        assert_eq!(subnet("172.18.0.0/16").to_string(), "172.18.0.0/16");
    }

    #[test]
    fn ipv6_address_embeds_ipv4_address() {
        let subnet: Subnet6 = "fd00:1::/64".parse().unwrap();
        assert_eq!(subnet.to_string(), "fd00:1::/64");
        let (own, other) = (Ipv4Addr::new(172, 18, 0, 2), "fd00:2::ac12:2".parse().unwrap());
        let address = subnet.of(own);
        assert_eq!(address.to_string(), "fd00:1::ac12:2");
        assert_eq!((subnet.embedded_ipv4(address), subnet.embedded_ipv4(other)), (Some(own), None));
        for (text, expected) in [
            ("172.18.0.0/16", "an IPv6 one such as fd00:1::/64"),
            ("fd00::/40", "a prefix from 48 to 96"),
            ("fd00::/112", "a prefix from 48 to 96"),
            ("fd00:1::1/64", "fd00:1::/64"),
        ] {
            let error = text.parse::<Subnet6>().unwrap_err().to_string();
            assert_eq!(error, format!("`{text}` is not a subnet: expected {expected}"));
        }
    }
}
