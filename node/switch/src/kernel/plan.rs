//! Computes the desired kernel network state from the switch's state. Pure.
//!
//! ```text
//!  berth network                external network
//!  b0… ┐     ┌ bx7 vxlan        b0… ┐     ┌ bp9 ═ bq9 ─ the host's bridge
//!  b0… ┼ bn7 ┤                  b0… ┼ bn9 ┤
//!      └─────┴ bg7 trunk            └─────┴ bg9 trunk, if a VM has more NICs
//! ```
//!
//! A VM's tap joins the bridge of its first NIC's network, or of the next NIC's network if the VM
//! has left the first. Frames of its other NICs are tagged, and only the trunk receives them.

use super::filter::{FilterSpec, NicFilterSpec};
use crate::fabric::{Fabric, FrameRoute, MigrationRole, NicPolicy};
use crate::state::NicSocketSpec;
use berth_model::network::{GATEWAY_MAC, Network, Nic, SwitchAddress};
use berth_model::{NetworkId, Rates, Trust};
use berth_node_base::nic::tap_name;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};

/// The desired kernel network state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KernelPlan {
    /// Bridges by name.
    pub bridges: BTreeMap<String, Bridge>,
    pub filter: FilterSpec,
    /// The VMs that have taps, by NIC socket id.
    pub vms: BTreeMap<String, TapBridge>,
}

/// The bridge of network `number`. Bridge 0 holds the VMs that have no network.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Bridge {
    pub number: u32,
    /// Ports by interface name.
    pub ports: BTreeMap<String, Port>,
    /// The forwarding database: the destination of each MAC.
    pub fdb: BTreeMap<[u8; 6], PortBacking>,
    /// Neighbour entries from which the bridge answers ARP requests.
    pub neighbours: BTreeMap<Ipv4Addr, [u8; 6]>,
    /// The network and host of each MAC whose frames may arrive over VXLAN.
    pub remote_senders: BTreeMap<[u8; 6], (NetworkId, SwitchAddress)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Port {
    Vm {
        /// If true, the VM's broadcasts are flooded to all ports. Otherwise they go only to the
        /// trunk, and the bridge answers the VM's ARP requests.
        floods: bool,
    },
    Trunk,
    Vxlan {
        id: u32,
        port: u16,
        /// The source address of this host's VXLAN packets. Other hosts drop VXLAN packets from
        /// this host's other addresses.
        from: Option<Ipv4Addr>,
    },
    /// One end of a veth pair, whose other end is a port of the host's bridge `bridge`.
    Uplink {
        bridge: String,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PortBacking {
    /// The local bridge port with this name.
    Port(String),
    /// The remote host at this address, reached through the bridge's VXLAN device.
    Vxlan(SocketAddrV4),
}

/// The bridge that a VM's tap is attached to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TapBridge {
    pub tap: String,
    /// The network number of the tap's bridge.
    pub number: u32,
    pub first: FirstNicNetwork,
}

/// How a VM's bridge relates to the network of the VM's first NIC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FirstNicNetwork {
    Overlay,
    /// The VM's first NIC is on an external network, which the bridge reaches without the switch
    /// process.
    External,
    /// The VM was disconnected from its first NIC's network, or that network is external and is
    /// reachable only through the switch process.
    Elsewhere,
}

/// Computes the desired kernel network state. `taps` holds the taps of existing VMs. `vxlan` is
/// this host's VXLAN port. `uplinks` holds the host's bridges by external network name.
pub fn plan(
    fabric: &Fabric,
    taps: &BTreeSet<String>,
    vxlan: Option<u16>,
    uplinks: &BTreeMap<String, String>,
) -> KernelPlan {
    let mut plan = KernelPlan::default();
    for (socket_id, nic_socket) in &fabric.state().cables {
        let tap = tap_name(socket_id);
        if taps.contains(&tap) {
            plan.connect(fabric, socket_id, tap, nic_socket, uplinks);
        }
    }
    let vxlan_peers = vxlan.map(|_| vxlan_peers(fabric)).unwrap_or_default();
    if let Some(port) = vxlan {
        let from = fabric.own().and_then(|own| match own.address.ip() {
            IpAddr::V4(address) => Some(address),
            IpAddr::V6(_) => None,
        });
        // Add a VXLAN device for the berth networks of all local VMs, even VMs without a tap: other
        // hosts do not know which VMs have taps, and send to all of them over VXLAN.
        let nics = fabric.state().cables.values().flat_map(|nic_socket| &nic_socket.nics);
        for network in nics.filter_map(|nic| fabric.network_of(nic)).filter(|it| is_overlay(it)) {
            let bridge = plan.bridge(network.number);
            bridge.ports.insert(trunk_name(network.number), Port::Trunk);
            let vxlan = Port::Vxlan { id: network.number, port, from };
            bridge.ports.insert(vxlan_name(network.number), vxlan);
        }
        let hosts = vxlan_peers.values().map(|at| IpAddr::V4(*at.ip())).collect();
        plan.filter.vxlan = Some((port, hosts));
    }
    plan.add_local_vms(fabric);
    plan.add_remote_vms(fabric, &vxlan_peers);
    plan.add_virtual_ips(fabric);
    let mut answers_arp = BTreeMap::new();
    for tap in plan.vms.values() {
        *answers_arp.entry(tap.number).or_insert(true) &= tap.first == FirstNicNetwork::Overlay;
    }
    for bridge in plan.bridges.values_mut() {
        // A bridge's ARP replies have no VLAN tag, so they reach only a VM's first NIC. If any VM
        // on the bridge has no first NIC on the bridge's network (a file server, or a VM that left
        // its first network), clear the neighbour entries, so that the switch answers ARP for the
        // whole bridge.
        if answers_arp.get(&bridge.number) != Some(&true) {
            bridge.neighbours.clear();
        }
        let trunk = trunk_name(bridge.number);
        if bridge.ports.contains_key(&trunk) {
            plan.filter.trunks.insert(trunk);
        }
        // The host answers ARP on all its interfaces, so block guest traffic from reaching the host
        // through the bridge's ports and its veth pair.
        let ports = bridge.ports.keys().cloned();
        plan.filter.sealed.extend(ports.chain([far_name(bridge.number)]));
    }
    plan
}

impl KernelPlan {
    fn bridge(&mut self, number: u32) -> &mut Bridge {
        let new = || Bridge { number, ..Bridge::default() };
        self.bridges.entry(bridge_name(number)).or_insert_with(new)
    }

    /// Adds a VM's tap to its bridge.
    fn connect(
        &mut self,
        fabric: &Fabric,
        socket_id: &str,
        tap: String,
        nic_socket: &NicSocketSpec,
        uplinks: &BTreeMap<String, String>,
    ) {
        let first = nic_socket.nics.iter().find(|nic| nic.slot == 0);
        let first = first.and_then(|nic| Some((nic, fabric.network_of(nic)?)));
        let network = first.map(|(_, network)| network);
        let number = fabric.home(nic_socket).map_or(0, |network| network.number);
        let external = network.and_then(|network| network.outer.as_ref());
        let uplink = external.and_then(|external| uplinks.get(&external.uplink));
        let first_network = match (network, uplink) {
            (_, Some(_)) => FirstNicNetwork::External,
            (Some(network), None) if is_overlay(network) => FirstNicNetwork::Overlay,
            (Some(_) | None, None) => FirstNicNetwork::Elsewhere,
        };
        let bridge = self.bridge(number);
        let floods = uplink.is_some();
        // Broadcasts would fill the tap of a VM that waits for a migration.
        let is_standby = fabric.migration_role(socket_id) == Some(MigrationRole::Standby);
        bridge.ports.insert(tap.clone(), Port::Vm { floods: floods && !is_standby });
        if let Some(uplink) = uplink {
            let port = Port::Uplink { bridge: uplink.clone() };
            bridge.ports.insert(near_name(number), port);
        }
        // Add the trunk tap to the switch only if the VM needs it. On an external network, the
        // trunk would receive every broadcast.
        if uplink.is_none() || nic_socket.nics.len() > 1 {
            bridge.ports.insert(trunk_name(number), Port::Trunk);
        }
        let filter_spec = NicFilterSpec {
            floods,
            ..filter_spec(nic_socket, first, fabric.nic_policy(socket_id, 0))
        };
        self.filter.vms.insert(tap.clone(), filter_spec);
        self.vms.insert(socket_id.to_owned(), TapBridge { tap, number, first: first_network });
    }

    /// Adds forwarding and ARP entries for local NICs, with or without a tap, to the planned
    /// bridges.
    fn add_local_vms(&mut self, fabric: &Fabric) {
        for (socket_id, nic_socket) in &fabric.state().cables {
            for nic in &nic_socket.nics {
                let Some(network) = fabric.network_of(nic) else { continue };
                // The switch routes the frames for a migrating VM. A tap on an external network may
                // have no trunk, so it receives frames for as long as it exists on the source.
                let uses_tap = match fabric.migration_role(socket_id) {
                    None | Some(MigrationRole::Arrived) => true,
                    Some(MigrationRole::Departed) => !is_overlay(network),
                    Some(MigrationRole::Standby) => false,
                };
                let home = self.vms.get(socket_id).filter(|_| nic.slot == 0 && uses_tap);
                let Some(bridge) = self.bridges.get_mut(&bridge_name(network.number)) else {
                    continue;
                };
                // On an external network, only the first NIC of a VM with a tap needs a forwarding
                // entry. All other members are found by ARP.
                if home.is_none() && !is_overlay(network) {
                    continue;
                }
                let port = home.map_or_else(|| trunk_name(network.number), |it| it.tap.clone());
                bridge.fdb.insert(nic.mac, PortBacking::Port(port));
                if is_overlay(network) {
                    bridge.neighbours.insert(nic.address, nic.mac);
                    bridge.add_gateway(network);
                }
            }
        }
    }

    /// Adds forwarding and ARP entries for VMs on other hosts to the planned bridges. `vxlan_peers`
    /// lists the hosts that are reachable over VXLAN.
    fn add_remote_vms(
        &mut self,
        fabric: &Fabric,
        vxlan_peers: &BTreeMap<SwitchAddress, SocketAddrV4>,
    ) {
        let directory = &fabric.state().directory;
        for &(id, address) in directory.neighbours.keys() {
            let network = directory.networks.get(&id).filter(|network| is_overlay(network));
            let bridge =
                network.and_then(|network| self.bridges.get_mut(&bridge_name(network.number)));
            let Some(bridge) = bridge else { continue };
            // Skip VMs on this host, whose entries `add_local_vms` adds.
            let Some((FrameRoute::Host(at), mac)) = fabric.route_to(id, address) else { continue };
            let backing = match vxlan_peers.get(&at) {
                Some(host) => {
                    bridge.remote_senders.insert(mac, (id, at));
                    PortBacking::Vxlan(*host)
                }
                None => PortBacking::Port(trunk_name(bridge.number)),
            };
            if fabric.migrating_nic(id, mac).is_none() {
                bridge.fdb.insert(mac, backing);
            }
            bridge.neighbours.insert(address, mac);
        }
    }

    /// Adds ARP entries that lead the virtual IPs of services to the gateway.
    fn add_virtual_ips(&mut self, fabric: &Fabric) {
        for (id, address) in fabric.services().virtual_ips() {
            let Some(network) = fabric.state().directory.networks.get(&id) else { continue };
            if let Some(bridge) = self.bridges.get_mut(&bridge_name(network.number)) {
                bridge.neighbours.entry(address).or_insert(GATEWAY_MAC);
            }
        }
    }
}

impl Bridge {
    fn add_gateway(&mut self, network: &Network) {
        self.fdb.insert(GATEWAY_MAC, PortBacking::Port(trunk_name(self.number)));
        self.neighbours.insert(network.gateway, GATEWAY_MAC);
    }
}

/// Builds a VM's filter configuration from the policy of its first NIC. The caller sets `floods`.
fn filter_spec(
    nic_socket: &NicSocketSpec,
    first: Option<(&Nic, &Network)>,
    policy: Option<&NicPolicy>,
) -> NicFilterSpec {
    let macs = nic_socket.nics.iter().map(|nic| nic.mac).collect();
    let (Some((nic, network)), Some(policy)) = (first, policy) else {
        return NicFilterSpec {
            macs,
            sender: None,
            trust: Trust::Closed,
            ports: BTreeMap::new(),
            peer_subnet: None,
            uses_dhcp: false,
            floods: false,
            rates: Rates::default(),
        };
    };
    let address6 = network.subnet6.map(|subnet| subnet.of(nic.address));
    NicFilterSpec {
        macs,
        sender: Some((nic.mac, nic.address, address6)),
        trust: policy.trust,
        ports: policy.published_ports.clone(),
        peer_subnet: match policy.trust {
            Trust::Peers => Some(network.subnet),
            Trust::Outbound => is_overlay(network).then_some(network.subnet),
            Trust::Closed | Trust::Published | Trust::Open => None,
        },
        uses_dhcp: policy.uses_dhcp,
        floods: false,
        rates: policy.rates,
    }
}

/// Returns the VXLAN endpoints of other hosts. berth's VXLAN devices use only IPv4, so hosts
/// without an IPv4 endpoint are reached through the tunnel.
fn vxlan_peers(fabric: &Fabric) -> BTreeMap<SwitchAddress, SocketAddrV4> {
    let directory = &fabric.state().directory;
    let hosts = directory.hosts.iter().filter_map(|(id, at)| {
        let SocketAddr::V4(vxlan) = directory.addresses.get(id)?.vxlan? else { return None };
        Some((*at, vxlan))
    });
    let others = fabric.hosts();
    hosts.filter(|(at, _)| others.contains(at)).collect()
}

/// Whether `network` is a berth network rather than an external network.
fn is_overlay(network: &Network) -> bool {
    network.outer.is_none()
}

pub fn bridge_name(number: u32) -> String {
    format!("bn{number}")
}

pub fn trunk_name(number: u32) -> String {
    format!("bg{number}")
}

pub fn vxlan_name(number: u32) -> String {
    format!("bx{number}")
}

/// The name of the veth end on berth's bridge for an external network. The other end is on the
/// host's bridge.
pub fn near_name(number: u32) -> String {
    format!("bp{number}")
}

/// The name of the veth end on the host's bridge. The other end is on berth's bridge for the
/// external network.
pub fn far_name(number: u32) -> String {
    format!("bq{number}")
}

#[cfg(test)]
mod tests;
