//! Reads the kernel's current interfaces, forwarding databases and neighbour entries.
//! [`super::links`] changes them.

use futures_util::TryStreamExt as _;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::link::{
    InfoBridgePort, InfoData, InfoPortData, InfoVxlan, LinkAttribute, LinkFlags, LinkInfo,
    LinkMessage,
};
use rtnetlink::packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use rtnetlink::{Error, Handle};
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::pin::pin;

/// A snapshot of the kernel's network state.
#[derive(Debug, Default)]
pub struct ObservedLinks {
    /// Interfaces by name.
    pub links: BTreeMap<String, ObservedLink>,
    /// The forwarding database: maps a bridge's interface index and a MAC to the interface index of
    /// the bridge port for that MAC.
    pub fdb: BTreeMap<(u32, [u8; 6]), u32>,
    /// Maps a VXLAN device's interface index and a MAC to the remote host's address and UDP port.
    /// If the port is `None`, the device's default port applies.
    pub vxlan_fdb: BTreeMap<(u32, [u8; 6]), (Ipv4Addr, Option<u16>)>,
    /// Permanent neighbour entries: the MAC by interface and IP address.
    pub neighbours: BTreeMap<(u32, Ipv4Addr), [u8; 6]>,
}

/// One interface in the snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObservedLink {
    pub index: u32,
    pub is_up: bool,
    pub mtu: u32,
    /// Index of the bridge that this interface is a port of.
    pub bridge: Option<u32>,
    /// The interface's bridge port options.
    pub options: Vec<InfoBridgePort>,
    /// The interface's VXLAN options, if it is a VXLAN device.
    pub vxlan: Vec<InfoVxlan>,
}

impl ObservedLinks {
    pub async fn read(handle: &Handle) -> Result<ObservedLinks, Error> {
        let mut observed = ObservedLinks::default();
        let mut links = pin!(handle.link().get().execute());
        while let Some(message) = links.try_next().await? {
            if let Some((name, link)) = link(message) {
                observed.links.insert(name, link);
            }
        }
        for family in [AddressFamily::Bridge, AddressFamily::Inet] {
            let all = handle.neighbours().get().set_address_family(family);
            let mut entries = pin!(all.execute());
            while let Some(message) = entries.try_next().await? {
                observed.add_entry(&message);
            }
        }
        Ok(observed)
    }

    /// Whether the VXLAN device `index` sends frames for `mac` to `at`.
    pub fn has_vxlan_entry(
        &self,
        index: u32,
        mac: [u8; 6],
        at: SocketAddrV4,
        own_port: u16,
    ) -> bool {
        let known = self.vxlan_fdb.get(&(index, mac));
        known.is_some_and(|(ip, port)| ip == at.ip() && port.unwrap_or(own_port) == at.port())
    }

    fn add_entry(&mut self, message: &NeighbourMessage) {
        let header = &message.header;
        let (mut mac, mut bridge, mut address, mut port) = (None, None, None, None);
        for attribute in &message.attributes {
            if let NeighbourAttribute::LinkLayerAddress(bytes) = attribute {
                mac = <[u8; 6]>::try_from(bytes.as_slice()).ok();
            } else if let NeighbourAttribute::Controller(index) = attribute {
                bridge = Some(*index);
            } else if let NeighbourAttribute::Destination(destination) = attribute {
                address = ipv4(destination);
            } else if let NeighbourAttribute::Port(number) = attribute {
                port = Some(*number);
            }
        }
        let (index, Some(mac)) = (header.ifindex, mac) else { return };
        let (is_static, is_permanent) =
            (header.state == NeighbourState::Noarp, header.state == NeighbourState::Permanent);
        if header.family == AddressFamily::Inet {
            if let Some(address) = address.filter(|_| is_permanent) {
                self.neighbours.insert((index, address), mac);
            }
        } else if let Some(bridge) = bridge {
            if is_static {
                self.fdb.insert((bridge, mac), index);
            }
        } else if let Some(address) = address
            && header.flags.contains(NeighbourFlags::Own)
        {
            self.vxlan_fdb.insert((index, mac), (address, port));
        }
    }
}

/// Parses a link message into the interface's name and state.
pub fn link(message: LinkMessage) -> Option<(String, ObservedLink)> {
    let is_up = message.header.flags.contains(LinkFlags::Up);
    let mut link = ObservedLink { index: message.header.index, is_up, ..ObservedLink::default() };
    let mut name = None;
    for attribute in message.attributes {
        if let LinkAttribute::IfName(text) = attribute {
            name = Some(text);
        } else if let LinkAttribute::Mtu(mtu) = attribute {
            link.mtu = mtu;
        } else if let LinkAttribute::Controller(bridge) = attribute {
            link.bridge = Some(bridge);
        } else if let LinkAttribute::LinkInfo(info) = attribute {
            for info in info {
                if let LinkInfo::PortData(InfoPortData::BridgePort(options)) = info {
                    link.options = options;
                } else if let LinkInfo::Data(InfoData::Vxlan(options)) = info {
                    link.vxlan = options;
                }
            }
        }
    }
    Some((name?, link))
}

/// Extracts an IPv4 address. netlink returns the remote host's address in a VXLAN forwarding entry
/// as raw bytes.
fn ipv4(address: &NeighbourAddress) -> Option<Ipv4Addr> {
    if let NeighbourAddress::Inet(address) = address {
        Some(*address)
    } else if let NeighbourAddress::Other(bytes) = address {
        <[u8; 4]>::try_from(bytes.as_slice()).ok().map(Ipv4Addr::from)
    } else {
        None
    }
}
