//! All forwarding decisions: which frames a NIC may send, and where they go.
//!
//! Guarantees:
//! - A frame stays on its network and reaches only its addressees.
//! - A frame is forwarded only if the sender owns its source MAC and IP address.
//! - Nothing is learned from frames. The network state is the only source.
//!
//! [`super::datapath`] handles sockets and time, and [`packet_filter`] enforces trust levels.

mod frames;
mod headers;
mod kept_routes;
mod migrating;
mod neighbours;
mod nic_policy;
pub mod packet_filter;
pub mod rate;
pub mod services;

pub use frames::{framed, packet, slot, tagged, untag};
pub use migrating::MigrationRole;
pub use nic_policy::NicPolicy;

use super::state::{NetworkState, NicSocketSpec};
use berth_model::NetworkId;
use berth_model::network::{GATEWAY_MAC, Network, Nic, SwitchAddress};
use services::Services;
use smoltcp::wire::{EthernetFrame, EthernetProtocol};
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

/// A network state and the forwarding tables derived from it.
pub struct Fabric {
    state: Arc<NetworkState>,
    own: Option<SwitchAddress>,
    ports: BTreeMap<(NetworkId, Ipv4Addr), FabricPort>,
    /// The IPv4 address of each NIC, keyed by the NIC's network and MAC.
    addresses: BTreeMap<(NetworkId, [u8; 6]), Ipv4Addr>,
    /// The broadcast destinations of each network: local NICs and other hosts.
    members: BTreeMap<NetworkId, BTreeSet<FrameRoute>>,
    /// The local NICs on external networks, by uplink and MAC.
    external_nics: BTreeMap<String, BTreeMap<[u8; 6], (NetworkId, FrameRoute)>>,
    /// The policies of local NICs, by NIC socket and slot.
    policies: BTreeMap<String, BTreeMap<u8, NicPolicy>>,
    /// Lookup table for [`Fabric::find_vm`]. Maps the number of a VM's first network, and the slot
    /// and MAC of one of its NICs, to the VM's NIC socket id. The value is `None` if two VMs have
    /// the same key.
    vms_by_nic: BTreeMap<(u32, u8, [u8; 6]), Option<String>>,
    /// The roles of migrating VMs, by NIC socket id.
    roles: BTreeMap<String, MigrationRole>,
    /// The NICs of standby and departed VMs, by network and MAC. They are in no other table of
    /// receivers.
    migrating_nics: BTreeMap<(NetworkId, [u8; 6]), (FrameRoute, MigrationRole)>,
    services: Arc<Services>,
    kept_routes: BTreeMap<(NetworkId, Ipv4Addr), SwitchAddress>,
}

/// The route to one local or remote NIC, and that NIC's MAC.
struct FabricPort {
    route: FrameRoute,
    mac: [u8; 6],
}

/// A frame that passed the source and destination checks, with the routes on which to forward it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AcceptedFrame {
    pub network: NetworkId,
    /// The frame, without a VLAN tag.
    pub frame: Vec<u8>,
    pub routes: Vec<FrameRoute>,
}

/// One destination of a frame.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FrameRoute {
    NicSocket {
        socket_id: String,
        slot: u8,
    },
    Host(SwitchAddress),
    /// To this host's gateway.
    Gateway,
    /// Back to the sender: an ARP reply, tagged for the sender's NIC.
    Reply(Vec<u8>),
    /// To an external network, identified by its configured name.
    Uplink(String),
}

/// The reason a frame is dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DropReason {
    /// The VM's NIC socket is not listed in the network state.
    Unplugged,
    /// The frame's VLAN tag selects none of the sending VM's NICs.
    Tag,
    Malformed,
    /// The source MAC does not belong to the sender.
    Mac,
    /// The source IP address does not belong to the sender.
    Address,
    /// The frame has no reachable receiver.
    Receiver,
    /// The sending VM exceeded its broadcast rate limit. Reported by [`super::datapath::Datapath`],
    /// which has a clock.
    TooMany,
    /// The trust level of the sending or receiving NIC forbids the frame.
    Trust,
    /// The frame is a fragment of an incomplete datagram, or exceeds the reassembly limit.
    Fragment,
    /// The receiver's queue is full.
    Full,
    /// The VM runs as another user, and this process lacks permission to send to it.
    Refused,
    /// The VM may open no more flows through the gateway.
    ConnectionLimit,
    /// The VM's connections through the gateway have no buffer memory left.
    BufferLimit,
}

impl Fabric {
    /// `own` is the address at which other hosts reach this switch.
    pub fn new(state: Arc<NetworkState>, own: Option<SwitchAddress>) -> Fabric {
        Fabric::with_migrations(state, own, BTreeMap::new())
    }

    /// `roles` lists the NIC sockets in `state` whose VMs are migrating.
    pub fn with_migrations(
        state: Arc<NetworkState>,
        own: Option<SwitchAddress>,
        roles: BTreeMap<String, MigrationRole>,
    ) -> Fabric {
        let (mut ports, mut migrating_nics) = (BTreeMap::new(), BTreeMap::new());
        let mut members: BTreeMap<NetworkId, BTreeSet<FrameRoute>> = BTreeMap::new();
        // Take only VMs on other hosts from the cell's network directory. A VM that the directory
        // places on this host is either added below from its NIC socket, or has not arrived yet.
        let elsewhere = |at: &SwitchAddress| Some(*at) != own;
        for target in state.directory.ports.values().filter(|target| elsewhere(&target.at)) {
            let port = FabricPort { route: FrameRoute::Host(target.at), mac: target.mac };
            ports.insert((target.network, target.address), port);
        }
        for backend in state.services.backends.values().filter(|it| elsewhere(&it.at)) {
            for nic in &backend.nics {
                let port = FabricPort { route: FrameRoute::Host(backend.at), mac: nic.mac };
                ports.insert((nic.network, nic.address), port);
            }
        }
        let services = Arc::new(Services::new(&state, own));
        let known = &state.directory.networks;
        // Remote containers on external networks are reached through the uplink, not through the
        // tunnel to their hosts.
        let is_overlay =
            |id: &NetworkId| known.get(id).is_none_or(|network| network.outer.is_none());
        let neighbours = state.directory.neighbours.iter();
        let neighbours = neighbours.filter(|((id, _), each)| elsewhere(&each.at) && is_overlay(id));
        for (&(network, address), neighbour) in neighbours {
            let route = FrameRoute::Host(neighbour.at);
            members.entry(network).or_default().insert(route.clone());
            ports.insert((network, address), FabricPort { route, mac: neighbour.mac });
        }
        let (mut policies, mut vms_by_nic) = (BTreeMap::new(), BTreeMap::new());
        let mut external_nics: BTreeMap<String, BTreeMap<_, _>> = BTreeMap::new();
        for (socket_id, nic_socket) in &state.cables {
            let mut socket_policies = NicPolicy::all(nic_socket, |nic| network_of(&state, nic));
            let service = services.of_local_task(nic_socket.container);
            if let Some(frontend) = service.and_then(|id| state.services.frontends.get(&id)) {
                socket_policies.values_mut().for_each(|policy| policy.add_service_ports(frontend));
            }
            let number = home(&state, nic_socket).map_or(0, |network| network.number);
            for nic in &nic_socket.nics {
                let route = FrameRoute::NicSocket { socket_id: socket_id.clone(), slot: nic.slot };
                let entry = vms_by_nic.entry((number, nic.slot, nic.mac));
                entry.and_modify(|other| *other = None).or_insert_with(|| Some(socket_id.clone()));
                if let Some(role) = roles.get(socket_id).filter(|it| **it != MigrationRole::Arrived)
                {
                    migrating_nics.insert((nic.network, nic.mac), (route, *role));
                    continue;
                }
                if let Some(uplink) =
                    socket_policies.get(&nic.slot).and_then(|it| it.uplink.clone())
                {
                    let destination = (nic.network, route.clone());
                    external_nics.entry(uplink).or_default().insert(nic.mac, destination);
                }
                members.entry(nic.network).or_default().insert(route.clone());
                // A NIC that is waiting for a DHCP lease has no address yet.
                if !nic.address.is_unspecified() {
                    ports.insert((nic.network, nic.address), FabricPort { route, mac: nic.mac });
                }
            }
            policies.insert(socket_id.clone(), socket_policies);
        }
        let addresses = ports
            .iter()
            .map(|(&(network, address), port)| ((network, port.mac), address))
            .collect();
        Fabric {
            state,
            own,
            ports,
            addresses,
            members,
            external_nics,
            policies,
            vms_by_nic,
            roles,
            migrating_nics,
            services,
            kept_routes: BTreeMap::new(),
        }
    }

    pub fn services(&self) -> &Arc<Services> {
        &self.services
    }

    pub fn state(&self) -> &Arc<NetworkState> {
        &self.state
    }

    /// The address at which other hosts reach this switch.
    pub fn own(&self) -> Option<SwitchAddress> {
        self.own
    }

    /// Whether `at` is this switch's address.
    pub fn is_own(&self, at: &SwitchAddress) -> bool {
        self.own.as_ref() == Some(at)
    }

    /// Returns the hosts that this switch exchanges frames with: all other hosts in the cluster,
    /// because every host serves every published port, all hosts that share a network with this
    /// host, and the hosts of backends and of kept routes.
    pub fn hosts(&self) -> BTreeSet<SwitchAddress> {
        let directory = &self.state.directory;
        let neighbours = directory.neighbours.values().map(|neighbour| neighbour.at);
        let backends = self.state.services.backends.values().map(|backend| backend.at);
        let listed = directory.hosts.values().chain(self.kept_routes.values()).copied();
        let others = listed.chain(neighbours).chain(backends);
        others.filter(|at| Some(*at) != self.own).collect()
    }

    /// Validates and routes a frame from a local VM.
    pub fn forward_from_vm(
        &self,
        socket_id: &str,
        mut frame: Vec<u8>,
    ) -> Result<AcceptedFrame, DropReason> {
        let nics = &self.state.cables.get(socket_id).ok_or(DropReason::Unplugged)?.nics;
        let tag = frames::untag(&mut frame)?;
        let nic = nics.iter().find(|nic| u16::from(nic.slot) == tag).ok_or(DropReason::Tag)?;
        let header =
            EthernetFrame::new_checked(frame.as_slice()).map_err(|_| DropReason::Malformed)?;
        if header.src_addr().0 != nic.mac {
            return Err(DropReason::Mac);
        }
        let network = self.network_of(nic);
        if let Some(external) = network.and_then(|network| network.outer.as_ref()) {
            let routes = self.to_external(nic, &external.uplink, &header)?;
            return accepted_frame(nic.network, frame, routes);
        }
        let sender = match header.ethertype() {
            EthernetProtocol::Arp => {
                let answer = self.resolve(nic, header.payload())?;
                return accepted_frame(nic.network, frame, vec![FrameRoute::Reply(answer)]);
            }
            EthernetProtocol::Ipv4 => frames::source(header.payload())?,
            EthernetProtocol::Ipv6 => {
                let network = network.ok_or(DropReason::Receiver)?;
                if neighbours::is_discovery(header.payload()) {
                    let mac_of = |wanted| self.mac_of(nic, wanted);
                    let answer =
                        neighbours::answer_solicitation(nic, network, header.payload(), mac_of)?;
                    return accepted_frame(nic.network, frame, vec![FrameRoute::Reply(answer)]);
                }
                if is_group(header.dst_addr().0) {
                    return Err(DropReason::Receiver);
                }
                neighbours::source6(network, header.payload())?
            }
            EthernetProtocol::Unknown(_) => return Err(DropReason::Receiver),
        };
        if sender != nic.address {
            return Err(DropReason::Address);
        }
        let mut routes = if header.dst_addr().0 == GATEWAY_MAC {
            vec![FrameRoute::Gateway]
        } else {
            self.receivers(nic.network, header.dst_addr().0)
        };
        routes.retain(|route| !route.is_to(socket_id, nic.slot));
        accepted_frame(nic.network, frame, routes)
    }

    /// Routes a frame on an external network: directly to local NICs, otherwise through the uplink.
    /// VMs on such a network answer ARP requests themselves.
    fn to_external(
        &self,
        nic: &Nic,
        uplink: &str,
        header: &EthernetFrame<&[u8]>,
    ) -> Result<Vec<FrameRoute>, DropReason> {
        match header.ethertype() {
            EthernetProtocol::Arp => {
                frames::parse_arp(nic, header.payload())?;
            }
            EthernetProtocol::Ipv4 => {
                if frames::source(header.payload())? != nic.address {
                    return Err(DropReason::Address);
                }
            }
            EthernetProtocol::Ipv6 | EthernetProtocol::Unknown(_) => {
                return Err(DropReason::Receiver);
            }
        }
        let to = header.dst_addr().0;
        let local_nics = self.external_nics.get(uplink);
        let uplink_route = || FrameRoute::Uplink(uplink.to_owned());
        if is_group(to) {
            let others = local_nics.into_iter().flatten().filter(|(mac, _)| **mac != nic.mac);
            return Ok(others
                .map(|(_, (_, route))| route.clone())
                .chain([uplink_route()])
                .collect());
        }
        if to == GATEWAY_MAC || to == nic.mac {
            return Err(DropReason::Receiver);
        }
        let local_nics = local_nics.and_then(|local_nics| local_nics.get(&to));
        Ok(vec![local_nics.map_or_else(uplink_route, |(_, route)| route.clone())])
    }

    /// Validates and routes a frame from another host. `network` is the first half of the network
    /// id. The frame is never forwarded to a third host.
    pub fn forward_from_host(
        &self,
        host: &SwitchAddress,
        network: [u8; 16],
        frame: Vec<u8>,
    ) -> Result<AcceptedFrame, DropReason> {
        let network = self.network(network).ok_or(DropReason::Receiver)?;
        let known = self.state.directory.networks.get(&network);
        if known.is_some_and(|known| known.outer.is_some()) {
            return Err(DropReason::Receiver);
        }
        let header =
            EthernetFrame::new_checked(frame.as_slice()).map_err(|_| DropReason::Malformed)?;
        // Extract the source IP address for the spoofing check. Packets from another host's gateway
        // are exempt, because they keep the address of their original sender.
        let source = match header.ethertype() {
            EthernetProtocol::Ipv4 => Some(frames::source(header.payload())?),
            EthernetProtocol::Ipv6 if header.src_addr().0 == GATEWAY_MAC => None,
            EthernetProtocol::Ipv6 => {
                Some(neighbours::source6(known.ok_or(DropReason::Receiver)?, header.payload())?)
            }
            EthernetProtocol::Arp | EthernetProtocol::Unknown(_) => {
                return Err(DropReason::Receiver);
            }
        };
        let (from, to) = (header.src_addr().0, header.dst_addr().0);
        let receivers = || match self.migrating_nic(network, to) {
            Some((route, _)) => vec![route.clone()],
            None => self.receivers(network, to),
        };
        let mut routes = if from == GATEWAY_MAC {
            receivers()
        } else {
            let address = *self.addresses.get(&(network, from)).ok_or(DropReason::Mac)?;
            let sender = self.ports.get(&(network, address)).ok_or(DropReason::Mac)?;
            if sender.route != FrameRoute::Host(*host) {
                return Err(DropReason::Mac);
            }
            if source != Some(address) {
                return Err(DropReason::Address);
            }
            if to == GATEWAY_MAC { vec![FrameRoute::Gateway] } else { receivers() }
        };
        routes.retain(|route| !matches!(route, FrameRoute::Host(_)));
        accepted_frame(network, frame, routes)
    }

    /// Routes a frame from an external network. It reaches only the local NICs on that network.
    pub fn forward_from_uplink(
        &self,
        uplink: &str,
        mut frame: Vec<u8>,
    ) -> Result<AcceptedFrame, DropReason> {
        if frames::untag(&mut frame)? != 0 {
            return Err(DropReason::Tag);
        }
        let header =
            EthernetFrame::new_checked(frame.as_slice()).map_err(|_| DropReason::Malformed)?;
        let (from, to) = (header.src_addr().0, header.dst_addr().0);
        // Drop frames that spoof the gateway's MAC, which NICs trust. berth has no gateway on an
        // external network.
        if from == GATEWAY_MAC {
            return Err(DropReason::Mac);
        }
        match header.ethertype() {
            EthernetProtocol::Arp | EthernetProtocol::Ipv4 => {}
            EthernetProtocol::Ipv6 | EthernetProtocol::Unknown(_) => {
                return Err(DropReason::Receiver);
            }
        }
        let local_nics = self.external_nics.get(uplink).into_iter().flatten();
        let destinations = local_nics.filter(|(mac, _)| is_group(to) || **mac == to);
        let (mut network, mut routes) = (None, Vec::new());
        for (_, (id, route)) in destinations {
            network = network.or(Some(*id));
            routes.push(route.clone());
        }
        accepted_frame(network.ok_or(DropReason::Receiver)?, frame, routes)
    }

    /// Parses a control message with EtherType `kind` from another host's gateway, and returns its
    /// network and payload. Returns `None` for any other frame, or if this switch knows no member
    /// of the network.
    pub fn parse_notice<'a>(
        &self,
        kind: u16,
        network: [u8; 16],
        frame: &'a [u8],
    ) -> Option<(NetworkId, &'a [u8])> {
        let notice = frames::payload_if_matches(kind.into(), GATEWAY_MAC, frame)?;
        Some((self.network(network)?, notice))
    }

    /// Returns the policy of a local NIC.
    pub fn nic_policy(&self, socket_id: &str, slot: u8) -> Option<&NicPolicy> {
        self.policies.get(socket_id)?.get(&slot)
    }

    /// Returns the IPv4 address of the guest that sent an IPv4 or IPv6 packet.
    pub fn sender(&self, network: NetworkId, packet: &[u8]) -> Result<Ipv4Addr, DropReason> {
        if packet.first().is_none_or(|first| first >> 4 != 6) {
            return frames::source(packet);
        }
        let network = self.state.directory.networks.get(&network).ok_or(DropReason::Receiver)?;
        neighbours::source6(network, packet)
    }

    /// Returns the NIC socket id of the VM whose first network ([`Fabric::home`]) has this
    /// `number`, and that has a NIC with this slot and MAC.
    pub fn find_vm(&self, number: u32, slot: u8, mac: [u8; 6]) -> Option<&str> {
        self.vms_by_nic.get(&(number, slot, mac))?.as_deref()
    }

    /// Returns a VM's home network: the network of the NIC in its lowest slot. Tenants do not share
    /// networks, so VMs of different tenants never have the same home network.
    pub fn home<'a>(&'a self, nic_socket: &'a NicSocketSpec) -> Option<&'a Network> {
        home(&self.state, nic_socket)
    }

    /// Returns the NIC's network from the cell's network directory. Until the directory lists that
    /// network, uses the copy in the node's assignment.
    pub fn network_of<'a>(&'a self, nic: &'a Nic) -> Option<&'a Network> {
        network_of(&self.state, nic)
    }

    /// Returns the route and MAC for the IP address `to`. Local NICs take precedence, even if the
    /// cell's network directory does not list them yet. Remote members of the network come next,
    /// then remote backends and containers behind published ports.
    pub fn route_to(&self, network: NetworkId, to: Ipv4Addr) -> Option<(FrameRoute, [u8; 6])> {
        self.ports.get(&(network, to)).map(|port| (port.route.clone(), port.mac))
    }

    /// Returns the route to a unicast MAC, or the routes to all members for a group MAC.
    fn receivers(&self, network: NetworkId, to: [u8; 6]) -> Vec<FrameRoute> {
        if is_group(to) {
            return self.members.get(&network).into_iter().flatten().cloned().collect();
        }
        if let Some((route, MigrationRole::Departed)) = self.migrating_nic(network, to) {
            return vec![route.clone()];
        }
        let address = self.addresses.get(&(network, to));
        let port = address.and_then(|address| self.ports.get(&(network, *address)));
        port.map(|port| port.route.clone()).into_iter().collect()
    }

    /// Builds the reply to a NIC's ARP request.
    fn resolve(&self, nic: &Nic, packet: &[u8]) -> Result<Vec<u8>, DropReason> {
        let wanted = frames::arp_request_target(nic, packet)?;
        let of_service = || self.services.at(nic.network, wanted).map(|_| GATEWAY_MAC);
        let mac = self.mac_of(nic, wanted).or_else(of_service).ok_or(DropReason::Receiver)?;
        Ok(frames::arp_reply(nic, wanted, mac))
    }

    /// The MAC for an address on the NIC's network.
    fn mac_of(&self, nic: &Nic, wanted: Ipv4Addr) -> Option<[u8; 6]> {
        if self.network_of(nic).is_some_and(|network| network.gateway == wanted) {
            return Some(GATEWAY_MAC);
        }
        self.ports.get(&(nic.network, wanted)).map(|port| port.mac)
    }

    /// Finds a network with local or remote members by the first half of its id.
    fn network(&self, half: [u8; 16]) -> Option<NetworkId> {
        let mut first = [0; 32];
        first[..16].copy_from_slice(&half);
        let from = (NetworkId::from_bytes(first), Ipv4Addr::UNSPECIFIED);
        let ((network, _), _) = self.ports.range(from..).next()?;
        network.as_bytes().starts_with(&half).then_some(*network)
    }
}

impl FrameRoute {
    fn is_to(&self, other_id: &str, nic: u8) -> bool {
        matches!(self, FrameRoute::NicSocket { socket_id: word, slot } if word == other_id && *slot == nic)
    }
}

impl AcceptedFrame {
    /// Whether the frame is forwarded as a broadcast or multicast.
    pub fn is_broadcast(&self) -> bool {
        let answered = self.routes.iter().any(|route| matches!(route, FrameRoute::Reply(_)));
        !answered && self.frame.first_chunk::<6>().is_some_and(|to| is_group(*to))
    }

    /// Whether the gateway of any host sent the frame.
    pub fn is_from_gateway(&self) -> bool {
        self.frame.get(6..12) == Some(GATEWAY_MAC.as_slice())
    }
}

impl DropReason {
    /// The metric label of this reason, from [`berth_metrics::node::SWITCH_LOSSES`].
    pub fn name(self) -> &'static str {
        match self {
            DropReason::Unplugged => "unplugged",
            DropReason::Tag => "tag",
            DropReason::Malformed => "malformed",
            DropReason::Mac => "mac",
            DropReason::Address => "address",
            DropReason::Receiver => "receiver",
            DropReason::TooMany => "too_many",
            DropReason::Trust => "trust",
            DropReason::Fragment => "fragment",
            DropReason::Full => "full",
            DropReason::Refused => "refused",
            DropReason::ConnectionLimit => "connection_limit",
            DropReason::BufferLimit => "buffer_limit",
        }
    }
}

fn network_of<'a>(state: &'a NetworkState, nic: &'a Nic) -> Option<&'a Network> {
    state.directory.networks.get(&nic.network).or(nic.found.as_deref())
}

fn home<'a>(state: &'a NetworkState, nic_socket: &'a NicSocketSpec) -> Option<&'a Network> {
    network_of(state, nic_socket.nics.iter().min_by_key(|nic| nic.slot)?)
}

fn accepted_frame(
    network: NetworkId,
    frame: Vec<u8>,
    routes: Vec<FrameRoute>,
) -> Result<AcceptedFrame, DropReason> {
    if routes.is_empty() {
        Err(DropReason::Receiver)
    } else {
        Ok(AcceptedFrame { network, frame, routes })
    }
}

/// Whether `mac` is a broadcast or multicast address.
fn is_group(mac: [u8; 6]) -> bool {
    mac[0] & 1 == 1
}

#[cfg(test)]
pub mod tests;
