//! The network state that the switch receives, and the protocol between node and switch.

use berth_model::guest::GuestLease;
use berth_model::network::{Directory, DirectoryUpdate, Nic, PublishedPort, Subnet, SwitchAddress};
use berth_model::{ContainerId, Generation};
use berth_wire::hello::Hello;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

/// Everything that the switch needs to know.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkState {
    /// By their words, which are drawn for each machine.
    pub cables: BTreeMap<String, NicSocketSpec>,
    pub directory: Directory,
    /// Guests reach none of these: schedulers, and what the operator closes.
    pub closed: BTreeSet<IpAddr>,
    /// `guest_egress` of the node.
    pub way_out: bool,
    /// The node listens there, and must find them free when it starts again.
    pub own_ports: BTreeSet<u16>,
    /// As `closed`, whole subnets.
    pub closed_subnets: BTreeSet<Subnet>,
}

/// One VM's connection to the switch, with all of its NICs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NicSocketSpec {
    pub container: ContainerId,
    pub nics: Vec<Nic>,
    /// Whom to ask for names of the outside; empty for the host's own.
    pub dns: Vec<IpAddr>,
    /// Of the container, for trust levels, and for addresses on container networks.
    pub ports: Vec<PublishedPort>,
}

/// A state and its number, which rises with each change.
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
    pub cables: Vec<(String, Option<NicSocketSpec>)>,
    pub directory: DirectoryUpdate,
    /// The rest is small, and whole each time.
    pub closed: BTreeSet<IpAddr>,
    pub way_out: bool,
    pub own_ports: BTreeSet<u16>,
    pub closed_subnets: BTreeSet<Subnet>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ToSwitch {
    /// What do you hold? Answered with `Told`, as often as it takes, and `Holds`.
    Tell,
    /// How much was there to do?
    Count,
    /// Who are you?
    Introduce,
    /// `Refused` if the switch does not hold `since`, else `Kept`.
    Change(Box<NetworkStateChange>),
    /// Requests the address that an external DHCP server has leased to a VM's NIC. The switch
    /// responds immediately with `Leased` or `Refused`. The first request starts the DHCP exchange,
    /// and the caller must repeat it.
    Lease { word: String, slot: u8 },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FromSwitch {
    /// A part of what it holds, as a change of a state with nothing in it.
    Told(Box<NetworkStateChange>),
    /// That was all of it.
    Holds(Generation),
    /// It is in use, and within a second it is on disk.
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
}

/// The details of a switch that its node reports to the cell.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SwitchInfo {
    /// Where other switches reach it. `None`: none does, and the host has no networks.
    pub switch: Option<SwitchAddress>,
    /// Where the host's kernel takes frames by vxlan, if it does.
    pub vxlan: Option<SocketAddr>,
    /// Ports that it serves for nobody, beside those that the node told it.
    pub own_ports: BTreeSet<u16>,
    /// The file of the network namespace where it serves published ports, if that is another than
    /// its own: addresses there are the host's as well.
    pub publish_namespace: Option<PathBuf>,
}

/// Frames since the switch began, and what is open now.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts {
    /// By one of [`berth_metrics::node::SWITCH_WAYS`].
    pub frames: BTreeMap<String, u64>,
    /// By one of [`berth_metrics::node::SWITCH_LOSSES`].
    pub dropped: BTreeMap<String, u64>,
    /// Of guests with the outside, and of clients with published ports.
    pub connections: u64,
    /// Published ports that this host cannot listen on.
    pub ports_unserved: u64,
    /// Networks that the kernel carries.
    pub kernel_networks: u64,
    /// The number of leases that external DHCP servers have granted to local container VMs.
    pub leases: u64,
}

/// Version 1 of the protocol was that of switches without networks.
pub fn hello() -> Hello {
    Hello { protocol_min: 2, protocol_max: 2, ..crate::control::hello() }
}
