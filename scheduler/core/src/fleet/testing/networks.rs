//! Test helpers for networks, NICs and published ports.

use super::*;
use berth_model::command::NewNetwork;
use berth_model::network::{
    ADDRESSES_LABEL, EXTERNAL_MTU, ExternalNetwork, MTU, NETWORKS_LABEL, SWITCH_LABEL,
};
use berth_model::volume::KNOWN;
use berth_model::{
    Attachments, NetworkId, Nic, Protocol, PublishedPort, Rates, Subnet, SwitchAddress, Trust,
};
use std::net::Ipv4Addr;

pub fn network_id(n: u8) -> NetworkId {
    NetworkId::from_bytes([n; 32])
}

/// `net-n` at `10.n.0.0/29`, with room for five container VMs.
pub fn new_network(n: u8) -> NewNetwork {
    NewNetwork {
        id: network_id(n),
        name: format!("net-{n}"),
        subnet: Some(Subnet { address: Ipv4Addr::new(10, n, 0, 0), prefix: 29 }),
        gateway: None,
        range: None,
        reserved: BTreeMap::new(),
        internal: false,
        mtu: MTU,
        options: BTreeMap::new(),
        labels: BTreeMap::new(),
        trust: Trust::Open,
        subnet6: None,
        outer: None,
    }
}

/// The external network `net-n` on uplink `lan`, with addresses for five container VMs.
pub fn external_network(n: u8, dhcp: bool) -> NewNetwork {
    let outer = ExternalNetwork { uplink: "lan".to_owned(), dhcp, dns: Vec::new() };
    NewNetwork { mtu: EXTERNAL_MTU, outer: Some(outer), ..new_network(n) }
}

/// A NIC that requests no specific address.
pub fn nic(network: u8) -> Nic {
    Nic {
        network: network_id(network),
        address: Ipv4Addr::UNSPECIFIED,
        fixed: false,
        mac: [0; 6],
        slot: 0,
        aliases: Vec::new(),
        links: Vec::new(),
        priority: 0,
        found: None,
        rates: Rates::default(),
        trust: None,
    }
}

/// Publishes container port 80 on a host port from `first` to `last`, on all addresses.
pub fn port(first: u16, last: u16) -> PublishedPort {
    PublishedPort {
        protocol: Protocol::Tcp,
        port: 80,
        address: Ipv4Addr::UNSPECIFIED,
        among: (first, last),
        taken: 0,
    }
}

pub fn attached(nics: Vec<Nic>, ports: Vec<PublishedPort>) -> ContainerSpec {
    let attachments = Attachments { nics, ports, ..Attachments::default() };
    let network = NetworkMode::Attached(Box::new(attachments));
    ContainerSpec { network, ..spec(demand()) }
}

pub fn switch(n: u8) -> SwitchAddress {
    SwitchAddress { address: SocketAddr::from(([192, 0, 2, n], 7950)), key: [n; 32] }
}

/// Adds the labels of a switch and its address to a host's facts.
pub fn switched(n: u8, mut facts: HostFacts) -> HostFacts {
    facts.labels.insert(NETWORKS_LABEL.to_owned(), KNOWN.to_owned());
    facts.labels.insert(SWITCH_LABEL.to_owned(), switch(n).to_string());
    facts.labels.insert(ADDRESSES_LABEL.to_owned(), switch(n).address.ip().to_string());
    facts
}

impl Cell {
    /// Like [`Self::shared`], with a switch on each host, and networks 1 and 2.
    pub fn with_networks(hosts: u8) -> Cell {
        let mut cell = Cell::new();
        cell.raise_level(FeatureLevel::NETWORKS);
        for n in 1..=hosts {
            cell.host(n, switched(n, facts(n, "main", &[100])));
        }
        cell.apply(new_image(&["busybox:latest"], 100)).unwrap();
        for n in [1, 2] {
            cell.create_network(new_network(n)).unwrap();
        }
        cell
    }

    pub fn create_network(&mut self, new: NewNetwork) -> Answer {
        self.apply(CommandBody::CreateNetwork(Box::new(new)))
    }

    /// The NICs and published ports of container VM `n`.
    pub fn attachments(&self, n: u8) -> &Attachments {
        let vm = self.fleet.container(vm_id(n)).expect("container VM");
        vm.spec.network.attachments().expect("the container VM has network attachments")
    }
}
