//! Tests of kernel forwarding, with and without a running driver. Taps that the tests read stand in
//! for VMs.

use super::*;
use crate::state::{NetworkState, NicSocketSpec};
use berth_model::network::{ExternalNetwork, MTU, Network, Nic, Rates, Subnet, Trust, mac_of};
use berth_model::{ContainerId, EndpointId, Meta, NetworkId, Timestamp};
use berth_node_base::testing::{DEADLINE, is_alone};
use smoltcp::wire::{ArpOperation, ArpPacket, ArpRepr, EthernetAddress, Ipv4Packet};
use std::net::Ipv4Addr;

const SUBNET: Subnet = Subnet { address: Ipv4Addr::new(10, 0, 0, 0), prefix: 24 };
/// Offset of the payload byte that distinguishes one test frame from another.
const MARK: usize = 14 + 20;

/// All test networks use the same subnet.
pub fn address(last: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 0, 0, last)
}

/// Builds a network whose id is derived from `number`.
pub fn network(number: u8, uplink: Option<&str>) -> Network {
    Network {
        id: NetworkId::from_bytes([number; 32]),
        name: number.to_string(),
        subnet: SUBNET,
        gateway: address(1),
        range: SUBNET,
        reserved: BTreeMap::new(),
        internal: false,
        mtu: MTU,
        planned: false,
        options: BTreeMap::new(),
        meta: Meta {
            endpoint: EndpointId::SYSTEM,
            created: 1,
            modified: 1,
            created_at: Timestamp(1),
            labels: BTreeMap::new(),
        },
        number: number.into(),
        trust: Trust::Open,
        subnet6: None,
        outer: uplink.map(|uplink| ExternalNetwork {
            uplink: uplink.into(),
            dhcp: false,
            dns: vec![],
        }),
    }
}

pub fn nic(on: u8, last: u8, slot: u8) -> Nic {
    Nic {
        network: NetworkId::from_bytes([on; 32]),
        address: address(last),
        fixed: false,
        mac: mac_of(address(last)),
        slot,
        aliases: vec![],
        links: vec![],
        priority: 0,
        found: None,
        rates: Rates::default(),
        trust: None,
    }
}

pub fn nic_socket(nics: Vec<Nic>) -> NicSocketSpec {
    NicSocketSpec { container: ContainerId::from_bytes([0; 32]), nics, dns: vec![], ports: vec![] }
}

/// The NIC socket id of the test VM named `vm`.
pub fn socket_id(vm: char) -> String {
    format!("{vm}000000000000000")
}

pub fn tap(vm: char) -> String {
    tap_name(&socket_id(vm))
}

/// Builds a frame from 10.0.0.`from` with `mark` as its payload.
pub fn frame(from: u8, to: [u8; 6], mark: u8) -> Vec<u8> {
    let mut bytes = vec![mark; 24];
    let mut packet = Ipv4Packet::new_unchecked(bytes.as_mut_slice());
    packet.set_version(4);
    packet.set_header_len(20);
    packet.set_total_len(24);
    packet.set_hop_limit(64);
    packet.set_src_addr(address(from));
    packet.set_dst_addr(address(99));
    packet.fill_checksum();
    fabric::framed(&bytes, mac_of(address(from)), to)
}

/// Builds an ARP request from 10.0.0.`from` for 10.0.0.`wanted`.
fn arp_request(from: u8, wanted: u8) -> Vec<u8> {
    let question = ArpRepr::EthernetIpv4 {
        operation: ArpOperation::Request,
        source_hardware_addr: EthernetAddress(mac_of(address(from))),
        source_protocol_addr: address(from),
        target_hardware_addr: EthernetAddress([0; 6]),
        target_protocol_addr: address(wanted),
    };
    let mut packet = vec![0; question.buffer_len()];
    question.emit(&mut ArpPacket::new_unchecked(packet.as_mut_slice()));
    let mut frame = fabric::framed(&packet, mac_of(address(from)), [0xff; 6]);
    frame[12..14].copy_from_slice(&[0x08, 0x06]);
    frame
}

/// Returns the next frame that a VM receives, skipping the host's own IPv6 traffic.
pub async fn next(vm: &Trunk) -> Vec<u8> {
    let mut buffer = vec![0; crate::driver::FRAME_MAX];
    let next = async {
        loop {
            let length = vm.read(&mut buffer).await.unwrap();
            if buffer[12..14] != [0x86, 0xdd] {
                return buffer[..length].to_vec();
            }
        }
    };
    tokio::time::timeout(DEADLINE, next).await.expect("timed out waiting for a frame")
}

async fn mark(vm: &Trunk) -> u8 {
    next(vm).await[MARK]
}

pub async fn until(what: &str, condition: impl Fn() -> bool) {
    let wait = async {
        while !condition() {
            tokio::task::yield_now().await;
        }
    };
    assert!(tokio::time::timeout(DEADLINE, wait).await.is_ok(), "{what}");
}

/// VMs `a` and `b` are on network 7, and `c` and `d` on network 8. `a` has a second NIC on
/// network 8.
fn state() -> NetworkState {
    let mut state = NetworkState::default();
    for number in [7, 8] {
        let network = network(number, None);
        state.directory.networks.insert(network.id, network);
    }
    let (a, b) = (vec![nic(7, 2, 0), nic(8, 3, 1)], vec![nic(7, 4, 0)]);
    let nics = [a, b, vec![nic(8, 5, 0)], vec![nic(8, 6, 0)]];
    state.cables = "abcd".chars().map(socket_id).zip(nics.map(nic_socket)).collect();
    state
}

async fn started() -> (Arc<Datapath>, Arc<KernelDriver>) {
    let datapath = Arc::new(Datapath::new(Fabric::new(Arc::new(state()), None), None));
    let kernel = KernelDriver::open(&datapath, None, &BTreeMap::new()).unwrap();
    datapath.set_drivers(vec![Arc::clone(&kernel) as Arc<dyn Driver>]);
    let is_done = || {
        datapath.sync_drivers();
        lock(&kernel.desired).is_applied
    };
    until("the kernel driver did not apply the state", is_done).await;
    (datapath, kernel)
}

#[actix_rt::test]
async fn frames_stay_on_own_network() {
    if !is_alone(module_path!(), "frames_stay_on_own_network") {
        return;
    }
    let [a, b, c, d] = ['a', 'b', 'c', 'd'].map(|each| Trunk::open(&tap(each)).unwrap());
    let (datapath, _kernel) = started().await;
    assert_eq!(datapath.counts().kernel_networks, 2);
    let to = |last| mac_of(address(last));
    a.write(&frame(2, to(4), 1)).unwrap();
    assert_eq!(mark(&b).await, 1);

    // Invalid frames: to another network, with an unknown tag, and with a spoofed source.
    a.write(&frame(2, to(5), 2)).unwrap();
    a.write(&fabric::tagged(&frame(2, to(4), 3), 5)).unwrap();
    a.write(&frame(4, to(4), 4)).unwrap();
    let is_lost =
        |reason: &str| datapath.counts().dropped.get(reason).is_some_and(|count| *count > 0);
    until("not every invalid frame was dropped", || {
        ["receiver", "tag", "mac"].into_iter().all(is_lost)
    })
    .await;
    let tags = || datapath.counts().dropped.get("tag").copied().unwrap_or_default();
    let before = tags();
    a.write(&fabric::tagged(&frame(2, [0xff; 6], 3), 5)).unwrap();
    until("the wrongly tagged broadcast was not dropped", || tags() > before).await;

    // A broadcast goes through the switch and does not return to its sender.
    a.write(&frame(2, [0xff; 6], 5)).unwrap();
    assert_eq!(mark(&b).await, 5);
    b.write(&frame(4, to(2), 6)).unwrap();
    assert_eq!(mark(&a).await, 6);

    // The second NIC of `a` is on network 8 and uses a VLAN tag.
    a.write(&fabric::tagged(&frame(3, to(5), 7), 1)).unwrap();
    assert_eq!(mark(&c).await, 7);
    d.write(&frame(6, to(3), 8)).unwrap();
    assert_eq!(next(&a).await, fabric::tagged(&frame(6, to(3), 8), 1));
}

#[actix_rt::test]
async fn vms_resolve_and_reach_each_other_without_switch() {
    if !is_alone(module_path!(), "vms_resolve_and_reach_each_other_without_switch") {
        return;
    }
    let [a, b] = ['a', 'b'].map(|each| Trunk::open(&tap(each)).unwrap());
    drop(started().await);
    a.write(&arp_request(2, 4)).unwrap();
    assert_eq!(next(&a).await[6..12], mac_of(address(4)));
    a.write(&frame(2, mac_of(address(4)), 1)).unwrap();
    assert_eq!(mark(&b).await, 1);

    // A restarted switch adopts the existing kernel state.
    let (_datapath, _kernel) = started().await;
    b.write(&frame(4, mac_of(address(2)), 2)).unwrap();
    assert_eq!(mark(&a).await, 2);
}
