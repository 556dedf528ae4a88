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
    /// What a guest has that an earlier node set up: it has renewed its addresses itself.
    pub fn of_running(attachments: &Attachments) -> NicLeases {
        let known = attachments.nics.iter().filter(|nic| is_leased(nic) && has_address(nic));
        let lease = GuestLease { server: Ipv4Addr::UNSPECIFIED, seconds: 0 };
        NicLeases(known.map(|nic| (key(nic), NicLease { address: nic.address, lease })).collect())
    }

    /// Forgets what belongs to none of these NICs.
    pub fn keep(&mut self, attachments: &Attachments) {
        self.0.retain(|known, _| attachments.nics.iter().any(|nic| key(nic) == *known));
    }

    /// NICs that wait for a server to give them an address.
    pub fn missing<'a>(&self, attachments: &'a Attachments) -> Vec<&'a Nic> {
        attachments.nics.iter().filter(|nic| self.lacks(nic)).collect()
    }

    /// Whether its guest cannot use it yet.
    pub fn lacks(&self, nic: &Nic) -> bool {
        is_leased(nic) && !self.0.contains_key(&key(nic))
    }

    /// Takes what a server gave the NIC; `false` if its network cannot have that address.
    pub fn add(&mut self, nic: &Nic, address: Ipv4Addr, lease: GuestLease) -> bool {
        let can_be = nic.found.as_deref().is_some_and(|network| {
            network.subnet.addresses().contains(&address.to_bits()) && address != network.gateway
        });
        if can_be {
            self.0.insert(key(nic), NicLease { address, lease });
        }
        can_be
    }

    /// For how long the NIC has its address; `None` for ever.
    pub fn of(&self, nic: &Nic) -> Option<GuestLease> {
        self.0.get(&key(nic)).map(|lent| lent.lease)
    }

    /// The same NICs with the addresses that they have.
    pub fn fill(&self, attachments: &Attachments) -> Attachments {
        let mut filled = attachments.clone();
        for nic in &mut filled.nics {
            if let Some(lent) = self.0.get(&key(nic)) {
                nic.address = lent.address;
            }
        }
        filled
    }
}

/// Whether it is on a network whose servers give addresses.
fn is_leased(nic: &Nic) -> bool {
    let outer = nic.found.as_deref().and_then(|network| network.outer.as_ref());
    outer.is_some_and(|outer| outer.dhcp)
}

fn has_address(nic: &Nic) -> bool {
    !nic.address.is_unspecified()
}

fn key(nic: &Nic) -> (NetworkId, [u8; 6]) {
    (nic.network, nic.mac)
}
