//! Proptest strategies for network commands. Addresses and ports are scarce, so that container VMs
//! compete for them.

use super::*;
use berth_model::command::NewNetwork;
use berth_model::container::NetworkMode;
use berth_model::{Attachments, ContainerId, Nic, PublishedPort};
use std::net::Ipv4Addr;

/// Number of the external network, which may or may not use DHCP.
pub const EXTERNAL_NETWORK: u8 = 3;

fn number() -> std::ops::Range<u8> {
    1..4
}

pub fn network_commands() -> impl Strategy<Value = CommandBody> {
    prop_oneof![
        3 => (number(), any::<bool>(), any::<bool>()).prop_map(|(n, internal, planned)| {
            if n == EXTERNAL_NETWORK {
                return CommandBody::CreateNetwork(Box::new(external_network(n, planned)));
            }
            let new = new_network(n);
            let subnet = new.subnet.filter(|_| planned);
            CommandBody::CreateNetwork(Box::new(NewNetwork { internal, subnet, ..new }))
        }),
        1 => number().prop_map(|n| CommandBody::RemoveNetwork { id: network_id(n) }),
        3 => (vm(), nic()).prop_map(|(n, nic)| {
            CommandBody::ConnectContainer { id: vm_id(n), nic: Box::new(nic) }
        }),
        1 => (vm(), number()).prop_map(|(n, network)| {
            CommandBody::DisconnectContainer { id: vm_id(n), network: network_id(network) }
        }),
    ]
}

/// Generates the network mode of a new container VM.
pub fn network() -> impl Strategy<Value = NetworkMode> {
    let port = (80..83_u16, 0..2_u16, 0..2_u8).prop_map(|(first, more, address)| {
        let address = Ipv4Addr::new(127 * address, 0, 0, address);
        PublishedPort { address, ..port(first, first + more) }
    });
    let attachments = (prop::collection::vec(nic(), 0..3), prop::collection::vec(port, 0..3));
    let attached = attachments.prop_map(|(nics, ports)| {
        NetworkMode::Attached(Box::new(Attachments { nics, ports, ..Attachments::default() }))
    });
    prop_oneof![1 => Just(NetworkMode::Egress), 1 => attached]
}

fn nic() -> impl Strategy<Value = Nic> {
    let address = prop::option::weighted(0.3, 0..8_u8);
    (number(), address).prop_map(|(n, last)| {
        let address = last.map_or(Ipv4Addr::UNSPECIFIED, |last| Ipv4Addr::new(10, n, 0, last));
        Nic { address, fixed: last.is_some(), ..crate::fleet::testing::nic(n) }
    })
}

/// Returns the fact that a DHCP server leased the container VM an address from a small range.
pub fn leased(container: ContainerId, epoch: Epoch, last: u8) -> Fact {
    let address = Ipv4Addr::new(10, EXTERNAL_NETWORK, 0, 1 + last);
    Fact::NicLeased { container, epoch, network: network_id(EXTERNAL_NETWORK), address }
}
