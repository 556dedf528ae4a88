//! Migrations between whole switches. VM 2 moves from the source to the target. The source, the
//! target and a third host also run the VMs 11, 12 and 13.

mod hosts;

use super::*;
use crate::kernel::tests::{address, network};
use berth_model::Protocol;
use berth_model::network::{HostPort, PortTarget, mac_of};
use berth_node_base::testing::{DEADLINE, is_alone};
use hosts::{Host, NETWORK, Vm};
use std::net::Ipv4Addr;
use tokio::net::UdpSocket;

const MOVING: u8 = 2;
const SOURCE: usize = 0;
const TARGET: usize = 1;
const THIRD: usize = 2;
/// With so long a pause, the last two frames that the source's VM read are always mirrored.
const PAUSE: Duration = Duration::from_secs(3600);

struct Cell {
    hosts: Vec<Host>,
    /// The other VM of each host.
    peers: Vec<Vm>,
    /// The migrating VM on the source.
    old: Option<Vm>,
    /// The migrating VM on the target.
    new: Vm,
}

impl Cell {
    /// Starts the hosts, of which `with_taps` uses the kernel driver.
    async fn start(with_taps: Option<usize>) -> Cell {
        let up = std::process::Command::new("ip").args(["link", "set", "lo", "up"]).status();
        assert!(up.unwrap().success());
        let mut hosts = Vec::new();
        for number in 0..3 {
            hosts.push(Host::start(number + 1, with_taps == Some(number.into())).await);
        }
        let all: Vec<_> = hosts.iter().map(|host| (host.id, host.at)).collect();
        let peers: Vec<Vm> = hosts.iter().zip(11..).map(|(host, vm)| host.launch(vm)).collect();
        let (old, new) = (hosts[SOURCE].launch(MOVING), hosts[TARGET].launch(MOVING));
        hosts[SOURCE].plug(&old);
        for (host, peer) in hosts.iter_mut().zip(&peers) {
            host.state.directory.hosts.extend(all.clone());
            all.iter().zip(11..).for_each(|((_, at), vm)| host.place(vm, *at));
            host.place(MOVING, all[SOURCE].1);
            host.plug(peer);
            host.apply().await;
        }
        Cell { hosts, peers, old: Some(old), new }
    }

    fn old(&self) -> &Vm {
        self.old.as_ref().unwrap()
    }

    async fn begin(&self) -> (MigrationLink, MigrationLink) {
        let (target, id) = (self.hosts[TARGET].run_directory(), self.new.socket_id.clone());
        let arrival = MigrationLink::expect(target, id, self.new.spec(), self.hosts[SOURCE].id);
        let arrival = arrival.await.unwrap();
        (self.depart().await, arrival)
    }

    async fn depart(&self) -> MigrationLink {
        let (source, id) = (self.hosts[SOURCE].run_directory(), self.old().socket_id.clone());
        MigrationLink::depart(source, id, self.hosts[TARGET].id).await.unwrap()
    }

    /// Powers off the source's VM, and plugs in the target's.
    async fn replug(&mut self) {
        let old = self.old.take().unwrap();
        self.hosts[SOURCE].state.cables.remove(&old.socket_id);
        drop(old);
        self.hosts[SOURCE].apply().await;
        self.hosts[TARGET].plug(&self.new);
        self.hosts[TARGET].apply().await;
    }

    async fn update_directory(&mut self, host: usize) {
        let at = self.hosts[TARGET].at;
        self.hosts[host].place(MOVING, at);
        self.hosts[host].apply().await;
    }

    /// Checks that the VM on the target and each other VM reach each other.
    async fn check_connected(&self, number: u8) {
        for (peer, vm) in self.peers.iter().zip(11..) {
            self.new.send(vm, [number]).await;
            peer.expect([number]).await;
            peer.send(MOVING, [number]).await;
            self.new.expect([number]).await;
        }
    }
}

/// Migrates the VM, updates the directories in the given order, and checks traffic at every step.
async fn check_migration(with_taps: Option<usize>, order: [usize; 3]) {
    let mut cell = Cell::start(with_taps).await;
    let (mut departure, arrival) = cell.begin().await;
    for peer in &cell.peers {
        peer.send(MOVING, 1..=3).await;
        cell.old().expect(1..=3).await;
    }
    // The VM has paused, which its switch does not know yet. The last frame shows that the others
    // have reached the source.
    cell.peers[THIRD].send(MOVING, 4..=40).await;
    cell.peers[THIRD].send(11, [0]).await;
    cell.peers[SOURCE].expect([0]).await;
    departure.paused(PAUSE).await.unwrap();
    cell.peers[THIRD].send(MOVING, 41..=50).await;
    arrival.resumed().await.unwrap();
    cell.new.expect(2..=50).await;
    cell.check_connected(51).await;
    departure.left().await.unwrap();
    cell.check_connected(52).await;
    cell.replug().await;
    cell.check_connected(53).await;
    for (host, number) in order.into_iter().zip(54..) {
        cell.update_directory(host).await;
        cell.check_connected(number).await;
    }
}

#[actix_rt::test]
async fn no_frame_is_lost_between_sockets() {
    if is_alone(module_path!(), "no_frame_is_lost_between_sockets") {
        check_migration(None, [THIRD, SOURCE, TARGET]).await;
    }
}

#[actix_rt::test]
async fn no_frame_is_lost_from_a_tap() {
    if is_alone(module_path!(), "no_frame_is_lost_from_a_tap") {
        check_migration(Some(SOURCE), [TARGET, THIRD, SOURCE]).await;
    }
}

#[actix_rt::test]
async fn no_frame_is_lost_to_a_tap() {
    if is_alone(module_path!(), "no_frame_is_lost_to_a_tap") {
        check_migration(Some(TARGET), [THIRD, TARGET, SOURCE]).await;
    }
}

#[actix_rt::test]
async fn replies_reach_the_clients_of_published_ports_on_every_host() {
    if !is_alone(module_path!(), "replies_reach_the_clients_of_published_ports_on_every_host") {
        return;
    }
    let mut cell = Cell::start(None).await;
    let (network, at) = (network(NETWORK, None), cell.hosts[SOURCE].at);
    let mut clients = Vec::new();
    for (host, port) in cell.hosts.iter_mut().zip(8001..) {
        let target = PortTarget {
            network: network.id,
            subnet: network.subnet,
            gateway: network.gateway,
            address: address(MOVING),
            port,
            mac: mac_of(address(MOVING)),
            at,
            alone: false,
        };
        let published = HostPort { protocol: Protocol::Udp, port, address: Ipv4Addr::LOCALHOST };
        host.state.directory.ports.insert(published, target);
        host.apply().await;
        let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        client.connect((Ipv4Addr::LOCALHOST, port)).await.unwrap();
        clients.push(client);
    }
    let request = async |client: &UdpSocket, vm: &Vm| {
        client.send(b"echo").await.unwrap();
        vm.read().await
    };
    let reply = async |client: &UdpSocket, vm: &Vm, mut frame: Vec<u8>| {
        // Swap the MACs, addresses and ports, which leaves the checksums valid.
        for (start, length) in [(0, 6), (26, 4), (34, 2)] {
            frame[start..start + 2 * length].rotate_left(length);
        }
        vm.write(&frame).await;
        let received = tokio::time::timeout(DEADLINE, client.recv(&mut [0; 16])).await;
        assert_eq!(received.expect("the reply arrives").unwrap(), 4);
    };
    let requests = async |vm: &Vm| {
        let mut frames = Vec::new();
        for client in &clients {
            frames.push(request(client, vm).await);
        }
        frames
    };
    let replies = async |vm: &Vm, frames: Vec<Vec<u8>>| {
        for (client, frame) in clients.iter().zip(frames) {
            reply(client, vm, frame).await;
        }
    };
    // Each step happens between the requests and their replies. On the way back, the target still
    // has return paths from the start.
    for _ in 0..2 {
        let frames = requests(cell.old()).await;
        let (mut departure, arrival) = cell.begin().await;
        departure.paused(PAUSE).await.unwrap();
        arrival.resumed().await.unwrap();
        replies(&cell.new, frames).await;
        let frames = requests(&cell.new).await;
        departure.left().await.unwrap();
        cell.replug().await;
        replies(&cell.new, frames).await;
        for host in [TARGET, SOURCE, THIRD] {
            let frames = requests(&cell.new).await;
            cell.update_directory(host).await;
            replies(&cell.new, frames).await;
        }
        cell.hosts.swap(SOURCE, TARGET);
        cell.old = Some(std::mem::replace(&mut cell.new, cell.hosts[TARGET].launch(MOVING)));
    }
}

#[actix_rt::test]
async fn aborted_migration_leaves_every_frame_with_the_source() {
    if !is_alone(module_path!(), "aborted_migration_leaves_every_frame_with_the_source") {
        return;
    }
    let mut cell = Cell::start(None).await;
    let (mut departure, _arrival) = cell.begin().await;
    departure.paused(PAUSE).await.unwrap();
    cell.peers[THIRD].send(MOVING, 1..=20).await;
    drop(departure);
    cell.old().expect(1..=20).await;
    // The source no longer accepts the VM's frames from the target.
    cell.hosts[SOURCE].until_dropped("mac", async || cell.new.send(13, [21]).await).await;
    for peer in &cell.peers {
        peer.send(MOVING, [22]).await;
        cell.old().expect([22]).await;
    }
}

#[actix_rt::test]
async fn third_host_cannot_send_as_the_migrating_vm() {
    if !is_alone(module_path!(), "third_host_cannot_send_as_the_migrating_vm") {
        return;
    }
    let mut cell = Cell::start(None).await;
    let (mut departure, arrival) = cell.begin().await;
    departure.paused(PAUSE).await.unwrap();
    arrival.resumed().await.unwrap();
    departure.left().await.unwrap();
    let duplicate = cell.hosts[THIRD].launch(MOVING);
    cell.hosts[THIRD].plug(&duplicate);
    cell.hosts[THIRD].apply().await;
    for (host, vm) in [(SOURCE, 11), (TARGET, 12)] {
        cell.hosts[host].until_dropped("mac", async || duplicate.send(vm, [1]).await).await;
        cell.new.send(vm, [2]).await;
        cell.peers[host].expect([2]).await;
    }
}

#[actix_rt::test]
async fn source_forwards_for_a_limited_time_after_its_directory_drops_the_network() {
    let name = "source_forwards_for_a_limited_time_after_its_directory_drops_the_network";
    if !is_alone(module_path!(), name) {
        return;
    }
    let mut cell = Cell::start(None).await;
    let (mut departure, arrival) = cell.begin().await;
    departure.paused(PAUSE).await.unwrap();
    arrival.resumed().await.unwrap();
    departure.left().await.unwrap();
    cell.replug().await;
    // Keep the third host as a tunnel peer, so that its frames are counted when they are dropped.
    let third = (cell.hosts[THIRD].id, cell.hosts[THIRD].at);
    cell.hosts[SOURCE].state = NetworkState::default();
    cell.hosts[SOURCE].state.directory.hosts.extend([third]);
    cell.hosts[SOURCE].apply().await;
    let peer = &cell.peers[THIRD];
    peer.send(MOVING, [1]).await;
    cell.new.expect([1]).await;
    cell.new.send(13, [2]).await;
    peer.expect([2]).await;
    cell.hosts[SOURCE].until_dropped("receiver", async || peer.send(MOVING, [3]).await).await;
}

#[actix_rt::test]
async fn source_follows_its_directory_if_the_target_does_not_accept() {
    if !is_alone(module_path!(), "source_follows_its_directory_if_the_target_does_not_accept") {
        return;
    }
    let mut cell = Cell::start(None).await;
    let mut departure = cell.depart().await;
    departure.paused(PAUSE).await.unwrap();
    departure.left().await.unwrap();
    cell.replug().await;
    for host in [SOURCE, TARGET, THIRD] {
        cell.update_directory(host).await;
    }
    cell.check_connected(1).await;
}

#[tokio::test(start_paused = true)]
async fn previous_host_may_send_only_during_the_grace_period() {
    let at = |host: u8| SwitchAddress { address: ([192, 0, 2, host], 1).into(), key: [host; 32] };
    let (id, mac) = (network(NETWORK, None).id, mac_of(address(MOVING)));
    let placing = |container: u8, host: u8| {
        let container = berth_model::ContainerId::from_bytes([container; 32]);
        let member =
            berth_model::network::Neighbour { container, mac, names: vec![], at: at(host) };
        let mut state = NetworkState::default();
        state.directory.neighbours.insert((id, address(MOVING)), member);
        Fabric::new(Arc::new(state), None)
    };
    let frame = crate::kernel::tests::frame(MOVING, mac_of(address(13)), 0);
    let sender = |hosts: &PreviousHosts, host| hosts.current(at(host), [NETWORK; 16], &frame);
    let mut hosts = PreviousHosts::default();
    hosts.record(&placing(1, 1), &placing(2, 2));
    assert!(hosts.is_empty(), "another container has the address");
    hosts.record(&placing(1, 1), &placing(1, 2));
    assert_eq!([1, 3].map(|host| sender(&hosts, host)), [at(2), at(3)]);
    assert_eq!(hosts.current(at(1), [NETWORK + 1; 16], &frame), at(1));
    tokio::time::advance(Duration::from_secs(5)).await;
    assert!(hosts.expire());
    assert_eq!(sender(&hosts, 1), at(1));
}
