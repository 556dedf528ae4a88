//! The network state that the switch receives, and the protocol between node and switch.

use berth_model::guest::GuestLease;
use berth_model::network::{Directory, DirectoryUpdate, Nic, PublishedPort, Subnet, SwitchAddress};
use berth_model::service::{ServiceDirectory, ServiceDirectoryUpdate};
use berth_model::{ContainerId, Generation};
use berth_wire::hello::Hello;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

/// The first protocol version that has the messages for services.
pub const SERVICES_PROTOCOL: u16 = 3;
/// The first protocol version that has [`ToSwitch::Release`].
pub const RELEASE_PROTOCOL: u16 = 4;

/// The network configuration that the node sends to its switch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkState {
    /// The NIC sockets by socket id, which is generated for each VM.
    pub cables: BTreeMap<String, NicSocketSpec>,
    pub directory: Directory,
    /// Addresses that guests may not reach: the schedulers, and addresses that the operator blocks.
    pub closed: BTreeSet<IpAddr>,
    /// Whether guests may open outbound connections, from the node's `guest_egress` setting.
    pub way_out: bool,
    /// Ports on which the node listens. The switch never serves a published port on them, so that
    /// they are still free when the node restarts.
    pub own_ports: BTreeSet<u16>,
    /// Subnets that guests may not reach.
    pub closed_subnets: BTreeSet<Subnet>,
    /// Sent and stored separately, so that the encoding of the other fields stays as released.
    #[serde(skip)]
    pub services: Arc<ServiceDirectory>,
    /// Whether a drain has emptied the host. It stays in the node, which then repeats [`ToSwitch::Release`].
    #[serde(skip)]
    pub is_drained: bool,
}

/// One VM's connection to the switch, with all of its NICs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NicSocketSpec {
    pub container: ContainerId,
    pub nics: Vec<Nic>,
    /// Upstream DNS servers for external names. If empty, the host's resolvers are used.
    pub dns: Vec<IpAddr>,
    /// The container's published ports. The switch uses them to enforce trust levels, and to serve
    /// ports on the container's own address in an external network.
    pub ports: Vec<PublishedPort>,
}

/// A network state and its generation, which increases with each change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Configuration {
    pub generation: Generation,
    pub state: Arc<NetworkState>,
}

/// The changes since generation `since`. `None` marks a removal. See [`super::changes`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkStateChange {
    pub since: Generation,
    pub generation: Generation,
    /// Changed NIC sockets by socket id, with `None` for a removed socket.
    pub cables: Vec<(String, Option<NicSocketSpec>)>,
    pub directory: DirectoryUpdate,
    /// Addresses that guests may not reach. This and the following fields are small, so every
    /// change carries them in full.
    pub closed: BTreeSet<IpAddr>,
    /// Whether guests may open outbound connections, from the node's `guest_egress` setting.
    pub way_out: bool,
    pub own_ports: BTreeSet<u16>,
    pub closed_subnets: BTreeSet<Subnet>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ToSwitch {
    /// Requests the switch's full state. The response is any number of `Told` messages, followed by
    /// `Holds`.
    Tell,
    /// Requests the switch's traffic counters. The response is `Kept`.
    Count,
    /// Requests the switch's addresses and reserved ports. The response is `Reached`.
    Introduce,
    /// Applies a change. The response is `Kept`, or `Refused` if the switch is not at generation
    /// `since`.
    Change(Box<NetworkStateChange>),
    /// Requests the address that an external DHCP server has leased to a VM's NIC. The switch
    /// responds immediately with `Leased` or `Refused`. The first request starts the DHCP exchange,
    /// and the caller must repeat it.
    Lease { word: String, slot: u8 },
    /// Requests the switch's service directory. The response is any number of `Services` messages,
    /// followed by `Holds`. Requires protocol version 3.
    ListServices,
    /// Changes the service directory, and keeps the generation. The response is `Kept`. Requires
    /// protocol version 3.
    ChangeServices(Box<ServiceDirectoryUpdate>),
    /// Stops serving published ports, and closes the flows that cannot leave this host. The response
    /// is `Released`. Requires protocol version 4.
    Release,
    /// Serves published ports again. The response is `Kept`. Requires protocol version 4.
    Resume,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FromSwitch {
    /// One part of the response to a request for the switch's full network state. It is expressed
    /// as a change to an empty state.
    Told(Box<NetworkStateChange>),
    /// Ends the response to a request for the switch's full network state, and carries that state's
    /// generation.
    Holds(Generation),
    /// The switch has applied this generation of the network state, and will write it to disk
    /// within a second.
    Kept {
        generation: Generation,
        counts: Counts,
    },
    Refused {
        reason: String,
    },
    Reached(SwitchInfo),
    Leased {
        address: Ipv4Addr,
        lease: GuestLease,
    },
    /// One part of the switch's service directory, as a change to an empty directory.
    Services(Box<ServiceDirectoryUpdate>),
    /// `reset` TCP connections were reset. `moving` flows were kept, because they may still move or finish.
    Released {
        reset: u64,
        moving: u64,
    },
}

/// The details of a switch that its node reports to the cell.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SwitchInfo {
    /// The tunnel address for other switches. `None` if the switch has no tunnel; the host then has
    /// no networks.
    pub switch: Option<SwitchAddress>,
    /// The address at which the host's kernel receives VXLAN traffic, if VXLAN is enabled.
    pub vxlan: Option<SocketAddr>,
    /// Ports that the switch never publishes, in addition to [`NetworkState::own_ports`].
    pub own_ports: BTreeSet<u16>,
    /// Path of the network namespace in which the switch serves published ports, or `None` for the
    /// switch's own namespace. The addresses of that namespace also count as this host's addresses.
    pub publish_namespace: Option<PathBuf>,
    /// Whether the switch balances services. The node derives this from the protocol version.
    #[serde(skip)]
    pub has_services: bool,
    /// Whether the switch accepts [`ToSwitch::Release`], likewise.
    #[serde(skip)]
    pub resets_connections: bool,
}

/// Frame counters since the switch started, and current gauges.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts {
    /// Forwarded frames, keyed by a label from [`berth_metrics::node::SWITCH_WAYS`].
    pub frames: BTreeMap<String, u64>,
    /// Dropped frames, keyed by a reason from [`berth_metrics::node::SWITCH_LOSSES`].
    pub dropped: BTreeMap<String, u64>,
    /// Open connections: outbound from guests, and inbound to published ports.
    pub connections: u64,
    /// Published ports that this host cannot listen on.
    pub ports_unserved: u64,
    /// The number of networks that the kernel forwards.
    pub kernel_networks: u64,
    /// The number of leases that external DHCP servers have granted to local container VMs.
    pub leases: u64,
}

/// The handshake message. Protocol version 1 is not accepted, because it has no networks.
pub fn hello() -> Hello {
    Hello { protocol_min: 2, protocol_max: RELEASE_PROTOCOL, ..crate::control::hello() }
}
