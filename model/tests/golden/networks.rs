//! Golden encodings of the network types sent to nodes, switches and guests.

use super::{CONTAINER, ENDPOINT, check};
use berth_model::network::{
    DirectoryUpdate, ExternalNetwork, HostAddresses, LinkTarget, Neighbour, PortTarget,
};
use berth_model::{
    Attachments, HostId, HostPort, Meta, Network, NetworkId, Nic, Protocol, PublishedPort, Rates,
    Subnet, SwitchAddress, Timestamp, Trust,
};
use expect_test::expect;
use std::net::Ipv4Addr;
use std::sync::Arc;

pub const NETWORK: NetworkId = NetworkId::from_bytes([0x30; 32]);
const SUBNET: Subnet = Subnet { address: Ipv4Addr::new(10, 0, 0, 0), prefix: 24 };
const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 1);
pub const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 2);

fn network() -> Network {
    Network {
        id: NETWORK,
        name: "n".to_owned(),
        subnet: SUBNET,
        gateway: GATEWAY,
        range: Subnet { prefix: 25, ..SUBNET },
        reserved: [("r".to_owned(), Ipv4Addr::new(10, 0, 0, 9))].into(),
        internal: true,
        mtu: 1400,
        planned: true,
        options: [("a".to_owned(), "b".to_owned())].into(),
        meta: Meta {
            endpoint: ENDPOINT,
            created: 3,
            modified: 4,
            created_at: Timestamp(5),
            labels: [].into(),
        },
        number: 7,
        trust: Trust::Peers,
        subnet6: Some("fd00:1::/64".parse().expect("a subnet")),
        outer: Some(ExternalNetwork {
            uplink: "lan".to_owned(),
            dhcp: true,
            dns: vec![Ipv4Addr::new(10, 0, 0, 53).into()],
        }),
    }
}

pub fn attachments() -> Attachments {
    let nic = Nic {
        network: NETWORK,
        address: ADDRESS,
        fixed: true,
        mac: [1; 6],
        slot: 2,
        aliases: vec!["a".to_owned()],
        links: vec![("b".to_owned(), LinkTarget::Container(CONTAINER))],
        priority: -1,
        found: Some(Arc::new(network())),
        rates: Rates { out: 1, into: 2 },
        trust: Some(Trust::Published),
    };
    let port = PublishedPort {
        protocol: Protocol::Udp,
        port: 53,
        address: Ipv4Addr::UNSPECIFIED,
        among: (54, 56),
        taken: 55,
    };
    Attachments { nics: vec![nic], ports: vec![port], uplinks: ["lan".to_owned()].into() }
}

pub fn update() -> DirectoryUpdate {
    let at = SwitchAddress { address: "192.0.2.1:7131".parse().expect("an address"), key: [4; 32] };
    let neighbour =
        Neighbour { container: CONTAINER, mac: [1; 6], names: vec!["web".to_owned()], at };
    let port = HostPort { protocol: Protocol::Tcp, port: 8080, address: Ipv4Addr::UNSPECIFIED };
    let target = PortTarget {
        network: NETWORK,
        subnet: SUBNET,
        gateway: GATEWAY,
        address: ADDRESS,
        port: 80,
        mac: [1; 6],
        at,
        alone: false,
    };
    let host = HostId::from_bytes([0x40; 16]);
    let addresses = HostAddresses {
        all: [at.address.ip()].into(),
        vxlan: Some("192.0.2.1:7151".parse().expect("an address")),
    };
    DirectoryUpdate {
        whole: true,
        networks: vec![(NETWORK, Some(Box::new(network())))],
        neighbours: vec![((NETWORK, ADDRESS), Some(neighbour))],
        ports: vec![(port, Some(target))],
        hosts: vec![(host, Some(at))],
        addresses: vec![(host, Some(addresses))],
    }
}

#[test]
fn port_protocol_encoding_is_stable() {
    check(
        &[Protocol::Tcp, Protocol::Udp],
        &expect![[r#"
        Tcp 00
        Udp 01
    "#]],
    );
}

#[test]
fn link_target_encoding_is_stable() {
    check(
        &[LinkTarget::Container(CONTAINER), LinkTarget::Named("db".to_owned())],
        &expect![[r#"
        Container 0020c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0
        Named 01026462
    "#]],
    );
}

#[test]
fn trust_level_encoding_is_stable() {
    check(
        &Trust::ALL,
        &expect![[r#"
        Closed 00
        Outbound 01
        Peers 02
        Published 03
        Open 04
    "#]],
    );
}
