//! The messages between the two switches of a migration.
//!
//! The tunnel's network field carries 15 bytes of the container id and a NIC slot, so a mirrored
//! frame is no longer than any other. A payload of one byte is a control message. A switch of an
//! earlier release drops all of them as frames of an unknown network.

use crate::tunnel::Tunnel;
use berth_model::network::SwitchAddress;
use berth_model::{ContainerId, NetworkId};
use smoltcp::wire::ETHERNET_HEADER_LEN;

const TAG_BYTES: usize = 15;

/// The start of a migrating VM's container id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct VmTag([u8; TAG_BYTES]);

#[derive(Debug, PartialEq, Eq)]
pub enum Message {
    /// From the source: it can mirror and relay the VM's frames. Repeated until it is accepted.
    Offer,
    /// From the target, in response to `Offer`.
    Accept,
    /// From the source: its gateway has closed the flows of a NIC, because it no longer has a route
    /// to it.
    Released { slot: u8 },
    /// From the source: an untagged frame for a NIC.
    Frame { slot: u8, frame: Vec<u8> },
}

impl VmTag {
    pub fn of(container: ContainerId) -> VmTag {
        VmTag(std::array::from_fn(|at| container.as_bytes()[at]))
    }

    pub fn in_network_field([tag @ .., _]: [u8; 16]) -> VmTag {
        VmTag(tag)
    }
}

impl Message {
    /// Returns `None` for an unknown message, such as a newer switch may send.
    pub fn read([.., slot]: [u8; 16], payload: Vec<u8>) -> Option<Message> {
        match payload.as_slice() {
            [0] => Some(Message::Offer),
            [1] => Some(Message::Accept),
            [2] => Some(Message::Released { slot }),
            frame if frame.len() < ETHERNET_HEADER_LEN => None,
            _ => Some(Message::Frame { slot, frame: payload }),
        }
    }

    pub fn send(&self, tunnel: &Tunnel, to: &SwitchAddress, vm: VmTag) {
        let (slot, payload): (u8, &[u8]) = match self {
            Message::Offer => (0, &[0]),
            Message::Accept => (0, &[1]),
            Message::Released { slot } => (*slot, &[2]),
            Message::Frame { slot, frame } => (*slot, frame),
        };
        let mut field = [0; 32];
        field[..TAG_BYTES].copy_from_slice(&vm.0);
        field[TAG_BYTES] = slot;
        tunnel.send(to, NetworkId::from_bytes(field), payload);
    }
}
