//! Tests of services in the fabric: ARP, routes, listeners and trust levels.

use super::*;
use crate::fabric::packet_filter::{PacketFilter, ROWS};
use crate::fabric::tests::{
    address, arp_request, directory_network, fabric, frame, host, network, nic, nic_socket,
};
use crate::fabric::{DropReason, Fabric, FrameRoute, framed, tagged};
use berth_model::network::{GATEWAY_MAC, Network, Protocol, mac_of};
use berth_model::service::{Backend, Frontend, ServiceDirectory, VirtualAddress};
use std::sync::Arc;
use std::time::Duration;

const SERVICE: ServiceId = ServiceId::from_bytes([5; 32]);
pub const VIRTUAL_IP: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 100);
const PORT: HostPort =
    HostPort { protocol: Protocol::Tcp, port: 8080, address: Ipv4Addr::UNSPECIFIED };

/// The task `last`, which has 10.0.0.`last` on network 1 and runs on host `at`.
pub fn backend(last: u8, at: u8) -> (ContainerId, Backend) {
    let Network { id, subnet, gateway, .. } = directory_network(1, None);
    let address = address(last);
    let nic = BackendNic { network: id, subnet, gateway, address, mac: mac_of(address) };
    let backend = Backend { at: host(at), nics: vec![nic], is_suspect: false };
    (ContainerId::from_bytes([last; 32]), backend)
}

/// The service `api` on network 1, with a virtual IP and port 80 published as 8080.
pub fn directory(backends: impl IntoIterator<Item = (ContainerId, Backend)>) -> ServiceDirectory {
    let names = vec!["api".to_owned()];
    let presence = VirtualAddress { network: network(1), address: Some(VIRTUAL_IP), names };
    let frontend = Frontend { addresses: vec![presence], ports: vec![(PORT, 80)], alone: false };
    let backends = backends.into_iter().map(|(task, backend)| ((SERVICE, task), backend));
    ServiceDirectory { frontends: [(SERVICE, frontend)].into(), backends: backends.collect() }
}

/// Builds the fabric of host 1.
fn with_services(state: NetworkState, services: ServiceDirectory) -> Fabric {
    Fabric::new(Arc::new(NetworkState { services: Arc::new(services), ..state }), Some(host(1)))
}

#[test]
fn virtual_ip_has_gateway_mac_in_any_slot_but_only_on_its_network() {
    let mut state = NetworkState::clone(fabric().state());
    for (on, slot) in [(1, 0), (1, 3), (2, 0)] {
        state.cables.insert("a".into(), nic_socket(vec![nic(on, 2, slot)]));
        let request = tagged(&arp_request(address(2), VIRTUAL_IP), slot);
        let accepted = with_services(state.clone(), directory([])).forward_from_vm("a", request);
        if on != 1 {
            assert_eq!(accepted, Err(DropReason::Receiver));
            continue;
        }
        let routes = accepted.unwrap().routes;
        let [FrameRoute::Reply(reply)] = routes.as_slice() else { panic!("{routes:?}") };
        assert_eq!((&reply[6..12], crate::fabric::slot(reply)), (&GATEWAY_MAC[..], slot));
    }
}

#[test]
fn host_without_the_network_reaches_backend_and_can_keep_its_route() {
    let guest = (network(1), address(6));
    let is_connected = |fabric: &Fabric| {
        let reply = fabric.forward_from_host(&host(2), [1; 16], frame(6, GATEWAY_MAC));
        assert_eq!(reply.is_ok(), fabric.hosts().contains(&host(2)));
        reply.is_ok_and(|reply| reply.routes == [FrameRoute::Gateway])
    };
    let before = with_services(NetworkState::default(), directory([backend(6, 2)]));
    assert!(is_connected(&before));
    let mut withdrawn = with_services(NetworkState::default(), directory([]));
    assert!(!is_connected(&withdrawn));
    withdrawn.keep_routes(&before, [guest].into());
    assert!(is_connected(&withdrawn));

    // A host that has the network knows that the backend has stopped.
    let mut state = NetworkState::default();
    state.directory.networks.insert(network(1), directory_network(1, None));
    let mut stopped = with_services(state, directory([]));
    stopped.keep_routes(&before, [guest].into());
    assert!(!is_connected(&stopped));
}

#[test]
fn host_local_port_is_served_only_beside_a_backend() {
    for (alone, at, is_served) in [(false, 2, true), (true, 2, false), (true, 1, true)] {
        let mut services = directory([backend(6, at)]);
        services.frontends.values_mut().for_each(|frontend| frontend.alone = alone);
        let fabric = with_services(NetworkState::default(), services);
        assert_eq!(fabric.services().served_ports().count(), usize::from(is_served));
        assert_eq!(fabric.services().port(&PORT).map(|target| target.port), Some(80));
    }
}

#[test]
fn trust_levels_treat_virtual_ip_as_peer_and_published_port_as_outside() {
    let syn = |from: Ipv4Addr, to: Ipv4Addr, port: u16| {
        let header = [0x45, 0, 0, 40, 0, 0, 0, 0, 64, 6, 0, 0];
        let mut packet = [&header[..], &from.octets(), &to.octets()].concat();
        packet.extend([4000, port].map(u16::to_be_bytes).concat());
        packet.resize(40, 0);
        packet[33] = 0x02;
        packet
    };
    let (own, outside) = (address(2), Ipv4Addr::new(192, 0, 2, 7));
    for row in ROWS {
        let (task, entry) = backend(2, 1);
        let mut state = NetworkState::default();
        let network = Network { trust: row.trust, ..directory_network(1, None) };
        state.directory.networks.insert(network.id, network);
        let mut vm = nic_socket(vec![nic(1, 2, 0)]);
        vm.container = task;
        state.cables.insert("a".into(), vm);
        let fabric = with_services(state, directory([(task, entry)]));
        let policy = fabric.nic_policy("a", 0).unwrap();
        let enters = |from: Ipv4Addr, port: u16| {
            let mut frame = framed(&syn(from, own, port), GATEWAY_MAC, mac_of(own));
            PacketFilter::default().filter_ingress(policy, &mut frame, Duration::ZERO)
        };
        assert_eq!(enters(VIRTUAL_IP, 81), row.peer, "{row:?}");
        assert_eq!(enters(VIRTUAL_IP, 80), row.peer_at_port, "{row:?}");
        assert_eq!(enters(outside, 80), row.outside_at_port, "{row:?}");
        assert_eq!(enters(address(1), 80), row.outside_at_port, "{row:?}");
        let mut frame = framed(&syn(own, VIRTUAL_IP, 80), mac_of(own), GATEWAY_MAC);
        let leaves = PacketFilter::default().filter_egress(policy, &mut frame, Duration::ZERO);
        assert_eq!(leaves, row.peer_at_port, "{row:?}");
    }
}

#[test]
fn published_port_leads_to_the_port_of_each_backends_template() {
    let ((old, of_old), new) = (backend(6, 2), backend(7, 2).0);
    let (entry, dropped) = (SERVICE.of_template(1), HostPort { port: 9090, ..PORT });
    let mut services = directory([backend(6, 2), backend(7, 2)]);
    services
        .frontends
        .insert(entry, Frontend { ports: vec![(PORT, 79), (dropped, 90)], ..Frontend::default() });
    services.backends.insert((entry, old), of_old);
    let fabric = with_services(NetworkState::default(), services);
    for (published, ports) in [(PORT, [Some(79), Some(80)]), (dropped, [Some(90), None])] {
        let target = fabric.services().port(&published).unwrap();
        assert_eq!(target.service, SERVICE);
        assert_eq!([old, new].map(|task| fabric.services().port_of(&target, task)), ports);
    }
}
