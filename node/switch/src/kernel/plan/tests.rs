//! Tests of the kernel plan: bridges, forwarding entries and filter configuration.

use super::super::tests::{address, network, nic, nic_socket, socket_id, tap};
use super::*;
use crate::state::NetworkState;
use berth_model::network::{HostAddresses, Neighbour, PublishedPort, mac_of};
use berth_model::{ContainerId, HostId, Protocol};
use std::sync::Arc;

const PORT: u16 = 7151;

fn host(number: u8) -> SwitchAddress {
    SwitchAddress { address: ([192, 0, 2, number], 7950).into(), key: [number; 32] }
}

fn vxlan(number: u8) -> SocketAddrV4 {
    SocketAddrV4::new([192, 0, 2, number].into(), PORT)
}

/// VM `a` is on networks 7 and 8, `b` on network 7 without a tap, `c` only on the external network
/// `lan` (number 9), and `d` on `lan` and network 8. On network 7, host 2 has 10.0.0.6 and host 3
/// has 10.0.0.7. Host 2 supports VXLAN.
fn fabric() -> Fabric {
    let mut state = NetworkState::default();
    for network in [network(7, None), network(8, None), network(9, Some("lan"))] {
        state.directory.networks.insert(network.id, network);
    }
    let mut published = nic_socket(vec![nic(9, 20, 0)]);
    published.ports.push(PublishedPort {
        protocol: Protocol::Tcp,
        port: 80,
        address: Ipv4Addr::UNSPECIFIED,
        among: (8080, 8080),
        taken: 8080,
    });
    let nic_sockets = [
        ('a', nic_socket(vec![nic(7, 2, 0), nic(8, 3, 1)])),
        ('b', nic_socket(vec![nic(7, 4, 0)])),
        ('c', published),
        ('d', nic_socket(vec![nic(9, 21, 0), nic(8, 5, 1)])),
    ];
    state.cables =
        nic_sockets.into_iter().map(|(each, nic_socket)| (socket_id(each), nic_socket)).collect();
    for (last, at) in [(2, 1), (6, 2), (7, 3)] {
        let container = ContainerId::from_bytes([last; 32]);
        let mac = mac_of(address(last));
        let neighbour = Neighbour { container, mac, names: vec![], at: host(at) };
        let network = NetworkId::from_bytes([7; 32]);
        state.directory.neighbours.insert((network, address(last)), neighbour);
    }
    for number in 1..=3 {
        let id = HostId::from_bytes([number; 16]);
        state.directory.hosts.insert(id, host(number));
        let vxlan = (number < 3).then(|| vxlan(number).into());
        let addresses = HostAddresses { all: BTreeSet::new(), vxlan };
        state.directory.addresses.insert(id, addresses);
    }
    Fabric::new(Arc::new(state), Some(host(1)))
}

fn planned(vxlan: Option<u16>, uplinks: &[(&str, &str)]) -> KernelPlan {
    let taps = ['a', 'c', 'd'].map(tap).into();
    let uplinks = uplinks.iter().map(|(name, bridge)| (name.to_string(), bridge.to_string()));
    plan(&fabric(), &taps, vxlan, &uplinks.collect())
}

fn fdb_entries(plan: &KernelPlan, bridge: &str) -> Vec<(u8, String)> {
    let entries = plan.bridges[bridge].fdb.iter().map(|(mac, backing)| {
        let destination = match backing {
            PortBacking::Port(port) => port.clone(),
            PortBacking::Vxlan(at) => at.to_string(),
        };
        (mac[5], destination)
    });
    entries.collect()
}

fn at(last: u8, destination: &str) -> (u8, String) {
    (last, destination.to_owned())
}

#[test]
fn bridge_has_forwarding_entries_for_all_network_members() {
    let plan = planned(None, &[]);
    let bridge = &plan.bridges["bn7"];
    let ports = [("bg7".to_owned(), Port::Trunk), (tap('a'), Port::Vm { floods: false })];
    assert_eq!(bridge.ports, ports.into());
    let (a, trunk) = (tap('a'), "bg7");
    let expected = [at(2, &a), at(4, trunk), at(6, trunk), at(7, trunk), at(0xff, trunk)];
    assert_eq!(fdb_entries(&plan, "bn7"), expected);
    let known = bridge.neighbours.keys().map(|address| address.octets()[3]);
    assert_eq!(known.collect::<Vec<_>>(), [1, 2, 4, 6, 7]);
    // No VM has its first NIC on network 8.
    assert!(!plan.bridges.contains_key("bn8"));
}

#[test]
fn vxlan_hosts_are_reached_through_kernel() {
    let plan = planned(Some(PORT), &[]);
    let far = vxlan(2).to_string();
    let (a, trunk) = (tap('a'), "bg7");
    let expected = [at(2, &a), at(4, trunk), at(6, &far), at(7, trunk), at(0xff, trunk)];
    assert_eq!(fdb_entries(&plan, "bn7"), expected);
    let network = NetworkId::from_bytes([7; 32]);
    assert_eq!(
        plan.bridges["bn7"].remote_senders,
        [(mac_of(address(6)), (network, host(2)))].into()
    );
    assert_eq!(plan.filter.vxlan, Some((PORT, [IpAddr::V4(*vxlan(2).ip())].into())));
    // Network 8 gets a bridge although no tap joins it, because other hosts may send to its local
    // members over VXLAN.
    let from = Some(*vxlan(1).ip());
    let ports = [("bg8", Port::Trunk), ("bx8", Port::Vxlan { id: 8, port: PORT, from })];
    assert_eq!(plan.bridges["bn8"].ports, ports.map(|(name, it)| (name.to_owned(), it)).into());
    // External networks are not carried over VXLAN.
    assert!(!plan.bridges["bn9"].ports.contains_key("bx9"));
}

#[test]
fn external_network_bypasses_switch_through_veth_pair() {
    let plan = planned(None, &[("lan", "br0")]);
    let uplink = Port::Uplink { bridge: "br0".to_owned() };
    let vm_port = Port::Vm { floods: true };
    // The bridge needs a trunk tap to the switch, because VM `d` has a second NIC.
    let ports = [
        ("bg9".to_owned(), Port::Trunk),
        ("bp9".to_owned(), uplink),
        (tap('c'), vm_port.clone()),
        (tap('d'), vm_port),
    ];
    assert_eq!(plan.bridges["bn9"].ports, ports.into());
    assert_eq!(fdb_entries(&plan, "bn9"), [at(20, &tap('c')), at(21, &tap('d'))]);
    assert!(plan.bridges["bn9"].neighbours.is_empty());
    assert_eq!(plan.vms[&socket_id('c')].first, FirstNicNetwork::External);

    let without = planned(None, &[]);
    let ports: Vec<String> = without.bridges["bn9"].ports.keys().cloned().collect();
    assert_eq!(ports, [tap('c'), tap('d'), "bg9".to_owned()]);
    assert_eq!(without.vms[&socket_id('c')].first, FirstNicNetwork::Elsewhere);
}

#[test]
fn each_tap_gets_filter_spec() {
    let plan = planned(None, &[("lan", "br0")]);
    let filter = &plan.filter;
    assert_eq!(filter.vms.keys().collect::<Vec<_>>(), [&tap('a'), &tap('c'), &tap('d')]);
    assert_eq!(filter.trunks, ["bg7", "bg9"].map(str::to_owned).into());
    let a = &filter.vms[&tap('a')];
    assert_eq!(a.macs, [2, 3].map(|last| mac_of(address(last))).into());
    assert_eq!(a.sender, Some((mac_of(address(2)), address(2), None)));
    // On an external network, the port is published on the container's own address.
    let c = &filter.vms[&tap('c')];
    assert_eq!(c.ports, [((Protocol::Tcp, 8080), 80)].into());
    assert_eq!([a.floods, c.floods], [false, true]);
}

#[test]
fn switch_answers_arp_for_bridge_with_vlan_tagged_nic() {
    let mut state = NetworkState::clone(fabric().state());
    state.cables.get_mut(&socket_id('a')).unwrap().nics[0].slot = 1;
    let fabric = Fabric::new(Arc::new(state), Some(host(1)));
    for vms in ["a", "ab"] {
        let plan = plan(&fabric, &vms.chars().map(tap).collect(), None, &BTreeMap::new());
        assert!(vms.chars().all(|vm| plan.vms[&socket_id(vm)].number == 7));
        assert!(plan.bridges["bn7"].neighbours.is_empty());
    }
}

#[test]
fn bridge_answers_arp_for_virtual_ip_with_gateway_mac() {
    use crate::fabric::services::tests::{VIRTUAL_IP, directory};
    let mut services = directory([]);
    for frontend in services.frontends.values_mut() {
        frontend.addresses[0].network = NetworkId::from_bytes([7; 32]);
    }
    let state =
        NetworkState { services: Arc::new(services), ..NetworkState::clone(fabric().state()) };
    let fabric = Fabric::new(Arc::new(state), Some(host(1)));
    let plan = plan(&fabric, &[tap('a')].into(), None, &BTreeMap::new());
    assert_eq!(plan.bridges["bn7"].neighbours[&VIRTUAL_IP], GATEWAY_MAC);
}
