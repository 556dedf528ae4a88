//! Tests of two hosts, each a network namespace, whose kernels exchange frames over VXLAN.
//!
//! The link between the hosts is a tap in each namespace. The test copies every datagram from one
//! tap to the other, so it sees all traffic. The switches have no tunnel, so there is no other
//! path.

use super::tests::{address, frame, network, next, nic, nic_socket, socket_id, tap, until};
use super::*;
use crate::state::NetworkState;
use berth_model::network::{HostAddresses, MTU, Neighbour, Nic, SwitchAddress, mac_of};
use berth_model::{ContainerId, HostId};
use berth_node_base::testing::is_alone;
use rustix::thread::{UnshareFlags, move_into_link_name_space, unshare_unsafe};
use smoltcp::wire::{IpProtocol, Ipv4Packet, UdpPacket};
use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::AsFd as _;
use std::process::Command;

/// Header offsets in a VXLAN datagram on the link.
const IP: usize = 14;
const UDP: usize = IP + 20;
const VXLAN: usize = UDP + 8;
const INNER: usize = VXLAN + 8;

struct Host {
    number: u8,
    namespace: File,
    link: Trunk,
    vms: BTreeMap<char, Trunk>,
    /// `None` once the switch is stopped.
    switch: Option<(Arc<Datapath>, Arc<KernelDriver>)>,
}

impl Host {
    /// Starts a host in a new network namespace. The calling thread stays in that namespace.
    async fn start(number: u8) -> Host {
        // SAFETY: `unshare` is unsafe only for the file descriptor table, which stays shared.
        #[expect(unsafe_code, reason = "there is no safe call that creates a namespace")]
        unsafe { unshare_unsafe(UnshareFlags::NEWNET) }.unwrap();
        let namespace = File::open("/proc/thread-self/ns/net").unwrap();
        let (link, other) = (Trunk::open("wire").unwrap(), 3 - number);
        for arguments in [
            // Add a decoy address that no other host knows. The kernel would use this first address
            // as the source, unless the driver sets the source explicitly.
            format!("addr add 192.0.2.10{number}/24 dev wire"),
            format!("addr add 192.0.2.{number}/24 dev wire"),
            format!("link set wire address 02:00:00:00:00:0{number} up"),
            format!("neigh add 192.0.2.{other} lladdr 02:00:00:00:00:0{other} dev wire"),
        ] {
            assert!(Command::new("ip").args(arguments.split(' ')).status().unwrap().success());
        }
        let own = vms().into_iter().filter(|(_, host, _)| *host == number);
        let vms = own.map(|(each, ..)| (each, Trunk::open(&tap(each)).unwrap())).collect();
        let fabric = Fabric::new(Arc::new(state(number)), Some(switch(number)));
        let datapath = Arc::new(Datapath::new(fabric, None));
        let kernel =
            KernelDriver::open(&datapath, Some(vxlan(number).port()), &BTreeMap::new()).unwrap();
        datapath.set_drivers(vec![Arc::clone(&kernel) as Arc<dyn Driver>]);
        let is_done = || {
            datapath.sync_drivers();
            lock(&kernel.desired).is_applied
        };
        until("the kernel refuses; does it have vxlan?", is_done).await;
        Host { number, namespace, link, vms, switch: Some((datapath, kernel)) }
    }

    fn send(&self, vm: char, frame: &[u8]) {
        self.vms[&vm].write(frame).unwrap();
    }

    async fn receive(&self, vm: char) -> Vec<u8> {
        next(&self.vms[&vm]).await
    }

    /// Returns the next datagram on the link, and asserts that it is `frame` in a VXLAN header for
    /// `network`.
    async fn expect_encapsulated(&self, network: u8, frame: &[u8]) -> Vec<u8> {
        let sent = next(&self.link).await;
        let (packet, to) = (Ipv4Packet::new_checked(&sent[IP..]).unwrap(), vxlan(3 - self.number));
        assert_eq!(packet.next_header(), IpProtocol::Udp, "{sent:?}");
        assert_eq!(packet.src_addr(), vxlan(self.number).ip());
        let port = UdpPacket::new_checked(&sent[UDP..]).unwrap().dst_port();
        assert_eq!(SocketAddr::from((packet.dst_addr(), port)), to);
        assert_eq!(sent[VXLAN..INNER], [0x08, 0, 0, 0, 0, 0, network, 0]);
        assert_eq!(&sent[INNER..], frame);
        sent
    }

    /// Sends a frame from a local VM and forwards the resulting VXLAN datagram to the other host.
    async fn send_across(&self, vm: char, network: u8, frame: &[u8], other: &Host) {
        self.send(vm, frame);
        other.link.write(&self.expect_encapsulated(network, frame).await).unwrap();
    }

    async fn until_dropped(&self, reason: &str) {
        // The nftables drop counters can be read only from inside the simulated host's network
        // namespace.
        move_into_link_name_space(self.namespace.as_fd(), None).unwrap();
        let (datapath, _) = self.switch.as_ref().unwrap();
        let is_dropped = || datapath.counts().dropped.get(reason).is_some_and(|count| *count > 0);
        until(&format!("host {} drops nothing for {reason}", self.number), is_dropped).await;
    }
}

/// The name, host and NICs of each VM. Networks 7 and 8 use the same IP and MAC addresses.
fn vms() -> [(char, u8, Vec<Nic>); 5] {
    [
        ('a', 1, vec![nic(7, 2, 0)]),
        ('b', 2, vec![nic(7, 4, 0)]),
        ('c', 1, vec![nic(8, 2, 0)]),
        ('d', 2, vec![nic(8, 4, 0)]),
        ('e', 2, vec![nic(8, 6, 0), nic(7, 5, 1)]),
    ]
}

fn switch(host: u8) -> SwitchAddress {
    SwitchAddress { address: ([192, 0, 2, host], 7950).into(), key: [host; 32] }
}

/// The VXLAN endpoint of a host. Each host uses a different port.
fn vxlan(host: u8) -> SocketAddr {
    SocketAddr::new(switch(host).address.ip(), 7150 + u16::from(host))
}

fn state(own: u8) -> NetworkState {
    let mut state = NetworkState::default();
    let directory = &mut state.directory;
    directory.networks = [7, 8].map(|number| network(number, None)).map(|it| (it.id, it)).into();
    for host in [1, 2] {
        let id = HostId::from_bytes([host; 16]);
        directory.hosts.insert(id, switch(host));
        let addresses = HostAddresses { all: BTreeSet::new(), vxlan: Some(vxlan(host)) };
        directory.addresses.insert(id, addresses);
    }
    for (vm, host, nics) in vms() {
        for nic in &nics {
            let container = ContainerId::from_bytes([0; 32]);
            let neighbour = Neighbour { container, mac: nic.mac, names: vec![], at: switch(host) };
            directory.neighbours.insert((nic.network, nic.address), neighbour);
        }
        if host == own {
            state.cables.insert(socket_id(vm), nic_socket(nics));
        }
    }
    state
}

/// An MTU-sized frame from 10.0.0.`from` to 10.0.0.`to`.
fn full_frame(from: u8, to: u8, marker: u8) -> Vec<u8> {
    let mut frame = frame(from, mac_of(address(to)), marker);
    frame.resize(IP + usize::from(MTU), marker);
    let mut packet = Ipv4Packet::new_unchecked(&mut frame[IP..]);
    packet.set_total_len(MTU);
    packet.fill_checksum();
    frame
}

/// Each step uses a different marker byte, so a misdelivered frame fails the receiver's next
/// assertion.
#[actix_rt::test]
async fn vxlan_delivers_frames_only_within_their_network() {
    if !is_alone(module_path!(), "vxlan_delivers_frames_only_within_their_network") {
        return;
    }
    let (mut one, mut two) = (Host::start(1).await, Host::start(2).await);
    for (near, far, network, marker) in [('a', 'b', 7, 1), ('c', 'd', 8, 2), ('a', 'b', 7, 3)] {
        one.send_across(near, network, &full_frame(2, 4, marker), &two).await;
        assert_eq!(two.receive(far).await, full_frame(2, 4, marker));
        two.send_across(far, network, &full_frame(4, 2, marker), &one).await;
        assert_eq!(one.receive(near).await, full_frame(4, 2, marker));
    }

    // A frame for an address on the other network is dropped on the sender's host.
    one.send('a', &full_frame(2, 6, 4));
    one.until_dropped("receiver").await;
    one.send_across('c', 8, &full_frame(2, 6, 5), &two).await;
    assert_eq!(two.receive('e').await, full_frame(2, 6, 5));

    // The destination is the second NIC of VM `e`, which has no tap of its own, so the switch
    // process tags and delivers the frame.
    one.send_across('a', 7, &full_frame(2, 5, 6), &two).await;
    assert_eq!(two.receive('e').await, fabric::tagged(&full_frame(2, 5, 6), 1));

    // Datagrams from an address outside the cell are dropped.
    one.send('a', &full_frame(2, 4, 7));
    let mut forged = one.expect_encapsulated(7, &full_frame(2, 4, 7)).await;
    let mut packet = Ipv4Packet::new_unchecked(&mut forged[IP..]);
    packet.set_src_addr(Ipv4Addr::new(192, 0, 2, 66));
    packet.fill_checksum();
    UdpPacket::new_unchecked(&mut forged[UDP..]).set_checksum(0);
    two.link.write(&forged).unwrap();
    two.until_dropped("mac").await;

    // The kernel keeps forwarding after both switches have stopped.
    drop((one.switch.take(), two.switch.take()));
    for (near, far, network, marker) in [('a', 'b', 7, 8), ('c', 'd', 8, 9)] {
        one.send_across(near, network, &full_frame(2, 4, marker), &two).await;
        assert_eq!(two.receive(far).await, full_frame(2, 4, marker));
        two.send_across(far, network, &full_frame(4, 2, marker), &one).await;
        assert_eq!(one.receive(near).await, full_frame(4, 2, marker));
    }
}
