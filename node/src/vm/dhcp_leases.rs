//! Tracks which NICs of a run need a DHCP lease on an external network, and the leases they got.
//! Pure.
//!
//! A guest is never given an address that is invalid for its network. The switch requests the
//! leases, and guests renew them.

use berth_model::guest::GuestLease;
use berth_model::{Attachments, NetworkId, Nic};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;

/// Leases by network and MAC. A NIC that rejoins a network with another MAC is a new DHCP client.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NicLeases(BTreeMap<(NetworkId, [u8; 6]), NicLease>);

/// The lease of one NIC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct NicLease {
    address: Ipv4Addr,
    lease: GuestLease,
}

impl NicLeases {
    /// Builds the leases of a guest that an earlier node process set up. That guest has been
    /// renewing its addresses itself.
    pub fn of_running(attachments: &Attachments) -> NicLeases {
        let known = attachments.nics.iter().filter(|nic| is_leased(nic) && has_address(nic));
        let lease = GuestLease { server: Ipv4Addr::UNSPECIFIED, seconds: 0 };
        NicLeases(known.map(|nic| (key(nic), NicLease { address: nic.address, lease })).collect())
    }

    /// Removes the leases that belong to none of these NICs.
    pub fn keep(&mut self, attachments: &Attachments) {
        self.0.retain(|known, _| attachments.nics.iter().any(|nic| key(nic) == *known));
    }

    /// Returns the NICs that still need a DHCP lease.
    pub fn missing<'a>(&self, attachments: &'a Attachments) -> Vec<&'a Nic> {
        attachments.nics.iter().filter(|nic| self.lacks(nic)).collect()
    }

    /// Returns whether the NIC still needs a DHCP lease, without which the guest cannot use it.
    pub fn lacks(&self, nic: &Nic) -> bool {
        is_leased(nic) && !self.0.contains_key(&key(nic))
    }

    /// Stores a lease for the NIC. Returns `false` if the address is not valid for its network.
    pub fn add(&mut self, nic: &Nic, address: Ipv4Addr, lease: GuestLease) -> bool {
        let is_valid = nic.found.as_deref().is_some_and(|network| {
            network.subnet.addresses().contains(&address.to_bits()) && address != network.gateway
        });
        if is_valid {
            self.0.insert(key(nic), NicLease { address, lease });
        }
        is_valid
    }

    /// Returns the NIC's lease, or `None` if its address is static.
    pub fn of(&self, nic: &Nic) -> Option<GuestLease> {
        self.0.get(&key(nic)).map(|entry| entry.lease)
    }

    /// Returns a copy of `attachments` with the leased addresses filled in.
    pub fn fill(&self, attachments: &Attachments) -> Attachments {
        let mut filled = attachments.clone();
        for nic in &mut filled.nics {
            if let Some(entry) = self.0.get(&key(nic)) {
                nic.address = entry.address;
            }
        }
        filled
    }
}

/// Returns whether the NIC is on an external network that uses DHCP.
fn is_leased(nic: &Nic) -> bool {
    let external = nic.found.as_deref().and_then(|network| network.outer.as_ref());
    external.is_some_and(|external| external.dhcp)
}

fn has_address(nic: &Nic) -> bool {
    !nic.address.is_unspecified()
}

fn key(nic: &Nic) -> (NetworkId, [u8; 6]) {
    (nic.network, nic.mac)
}
