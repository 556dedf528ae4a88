//! Gateway tests with an in-memory guest. Real sockets on loopback act as the outside.

use super::*;
use crate::state::{NetworkState, NicSocketSpec};
use berth_model::network::{
    Directory, HostPort, MTU, Neighbour, Network, Nic, Protocol, Rates, Subnet, Subnet6, Trust,
    mac_of,
};
use berth_model::{ContainerId, EndpointId, Meta, Timestamp};
use smoltcp::iface::{Config, Interface, PollResult, SocketHandle, SocketSet};
use smoltcp::phy::{self, DeviceCapabilities, Medium};
use smoltcp::socket::tcp::{RecvError, Socket, SocketBuffer, State};
use smoltcp::time::Instant as Moment;
use smoltcp::wire::{
    HardwareAddress, Icmpv4Packet, Icmpv4Repr, IpAddress, IpCidr, IpProtocol, Ipv4Packet,
};
use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4};
use std::sync::atomic::Ordering;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc::{self, UnboundedReceiver};
use tokio::time::{sleep, timeout};

mod handover;
mod load;
mod loss;
mod migration;
mod ports;
mod services;
mod verdicts;

const NETWORK: NetworkId = NetworkId::from_bytes([1; 32]);
const SOCKET_ID: &str = "00000000000000aa";
const SUBNET: Subnet = Subnet { address: Ipv4Addr::new(172, 18, 0, 0), prefix: 16 };
/// `fd00:1::/64`.
const SUBNET6: Subnet6 =
    Subnet6 { address: Ipv6Addr::new(0xfd00, 1, 0, 0, 0, 0, 0, 0), prefix: 64 };
const GATEWAY: Ipv4Addr = Ipv4Addr::new(172, 18, 0, 1);
const GUEST: Ipv4Addr = Ipv4Addr::new(172, 18, 0, 2);
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Polling interval for conditions that have no notification.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

type Packets = UnboundedReceiver<(NetworkId, Ipv4Addr, Vec<u8>)>;

fn host(number: u8) -> SwitchAddress {
    SwitchAddress { address: ([192, 0, 2, number], 7950).into(), key: [number; 32] }
}

/// A network state with the guest on host 1 and a neighbour `web` on host 2.
fn state() -> NetworkState {
    let meta = Meta {
        endpoint: EndpointId::SYSTEM,
        created: 0,
        modified: 0,
        created_at: Timestamp(0),
        labels: BTreeMap::new(),
    };
    let network = Network {
        id: NETWORK,
        name: "front".into(),
        subnet: SUBNET,
        gateway: GATEWAY,
        range: SUBNET,
        reserved: BTreeMap::new(),
        internal: false,
        mtu: MTU,
        planned: false,
        options: BTreeMap::new(),
        meta,
        number: 1,
        trust: Trust::Open,
        subnet6: Some(SUBNET6),
        outer: None,
    };
    let nic = Nic {
        network: NETWORK,
        address: GUEST,
        fixed: false,
        mac: mac_of(GUEST),
        slot: 0,
        aliases: vec![],
        links: vec![],
        priority: 0,
        found: None,
        rates: Rates::default(),
        trust: None,
    };
    let web = Ipv4Addr::new(172, 18, 0, 3);
    let neighbour = Neighbour {
        container: ContainerId::from_bytes([3; 32]),
        mac: mac_of(web),
        names: vec!["web".into()],
        at: host(2),
    };
    let directory = Directory {
        networks: [(NETWORK, network)].into(),
        neighbours: [((NETWORK, web), neighbour)].into(),
        ..Directory::default()
    };
    let container = ContainerId::from_bytes([2; 32]);
    let nic_socket = NicSocketSpec { container, nics: vec![nic], dns: vec![], ports: vec![] };
    let nic_sockets = [(SOCKET_ID.to_owned(), nic_socket)].into();
    NetworkState { cables: nic_sockets, directory, way_out: true, ..NetworkState::default() }
}

fn gateway(state: NetworkState, own: SwitchAddress) -> (Arc<Gateway>, Packets) {
    gateway_with_options(state, own, PublishOptions::default(), Limits::default())
}

fn gateway_with_options(
    state: NetworkState,
    own: SwitchAddress,
    publishing: PublishOptions,
    limits: Limits,
) -> (Arc<Gateway>, Packets) {
    let (datapath, packets) = Datapath::test_sink(Fabric::new(Arc::new(state), Some(own)));
    let gateway = Gateway::with(Arc::clone(&datapath), DnsServer::new(), publishing, limits, true);
    gateway.follow(&datapath.fabric());
    (gateway, packets)
}

/// A simulated guest: a TCP stack with one socket.
struct Guest {
    interface: Interface,
    sockets: SocketSet<'static>,
    socket: SocketHandle,
    device: TestDevice,
    packets: Packets,
    started_at: Instant,
}

type Loss = Box<dyn FnMut(&[u8]) -> bool>;

struct TestDevice {
    gateway: Arc<Gateway>,
    received: VecDeque<Vec<u8>>,
    /// Decides whether the link loses a packet, in either direction.
    loses: Loss,
}

struct TestRxToken(Vec<u8>);

struct TestTxToken<'a>(&'a mut TestDevice);

impl phy::Device for TestDevice {
    type RxToken<'a> = TestRxToken;
    type TxToken<'a> = TestTxToken<'a>;

    fn receive(&mut self, _: Moment) -> Option<(TestRxToken, TestTxToken<'_>)> {
        let packet =
            std::iter::from_fn(|| self.received.pop_front()).find(|it| !(self.loses)(it))?;
        Some((TestRxToken(packet), TestTxToken(self)))
    }

    fn transmit(&mut self, _: Moment) -> Option<TestTxToken<'_>> {
        Some(TestTxToken(self))
    }

    fn capabilities(&self) -> DeviceCapabilities {
        let mut capabilities = DeviceCapabilities::default();
        capabilities.medium = Medium::Ip;
        capabilities.max_transmission_unit = usize::from(MTU);
        capabilities
    }
}

impl phy::RxToken for TestRxToken {
    fn consume<R, F: FnOnce(&[u8]) -> R>(self, take: F) -> R {
        take(&self.0)
    }
}

impl phy::TxToken for TestTxToken<'_> {
    fn consume<R, F: FnOnce(&mut [u8]) -> R>(self, length: usize, fill: F) -> R {
        let mut packet = vec![0; length];
        let filled = fill(&mut packet);
        if !(self.0.loses)(&packet) {
            self.0.gateway.receive(Origin::NicSocket(SOCKET_ID.into()), NETWORK, &packet);
        }
        filled
    }
}

impl Guest {
    fn new(gateway: Arc<Gateway>, packets: Packets) -> Guest {
        let mut device =
            TestDevice { gateway, received: VecDeque::new(), loses: Box::new(|_| false) };
        let config = Config::new(HardwareAddress::Ip);
        let mut interface = Interface::new(config, &mut device, Moment::ZERO);
        interface.update_ip_addrs(|addresses| {
            addresses.push(IpCidr::new(IpAddress::Ipv4(GUEST), 16)).unwrap();
            addresses.push(IpCidr::new(IpAddress::Ipv6(SUBNET6.of(GUEST)), 64)).unwrap();
        });
        let buffer = || SocketBuffer::new(vec![0; 64 << 10]);
        let mut sockets = SocketSet::new(Vec::new());
        let socket = sockets.add(Socket::new(buffer(), buffer()));
        Guest { interface, sockets, socket, device, packets, started_at: Instant::now() }
    }

    fn with_own_gateway() -> Guest {
        let (gateway, packets) = gateway(state(), host(1));
        Guest::new(gateway, packets)
    }

    fn connect(&mut self, to: impl Into<SocketAddr>) {
        let to = to.into();
        let socket = self.sockets.get_mut::<Socket>(self.socket);
        socket.connect(self.interface.context(), to, guest_endpoint_for(to)).unwrap();
    }

    fn listen(&mut self, port: u16) {
        self.sockets.get_mut::<Socket>(self.socket).listen(port).unwrap();
    }

    /// Runs the guest's TCP stack until `check` returns a value. `check` is called after every
    /// event.
    async fn until<T>(&mut self, mut check: impl FnMut(&mut Socket<'static>) -> Option<T>) -> T {
        let socket = self.socket;
        let found = self.run(WAIT_TIMEOUT, |sockets| check(sockets.get_mut(socket))).await;
        found.expect("timed out waiting for the socket condition")
    }

    /// Like `until`, for all sockets. Returns `None` after `limit`.
    async fn run<T>(
        &mut self,
        limit: Duration,
        mut check: impl FnMut(&mut SocketSet<'static>) -> Option<T>,
    ) -> Option<T> {
        let running = async {
            loop {
                let now = Moment::from_micros(self.started_at.elapsed().as_micros() as i64);
                let Guest { interface, sockets, device, .. } = self;
                while interface.poll(now, device, sockets) == PollResult::SocketStateChanged {}
                let found = check(sockets);
                // Send the packets that `check` queued.
                while interface.poll(now, device, sockets) == PollResult::SocketStateChanged {}
                if let Some(found) = found {
                    return found;
                }
                let pause =
                    interface.poll_delay(now, sockets).map_or(POLL_INTERVAL, Duration::from);
                tokio::select! {
                    Some((_, _, packet)) = self.packets.recv() => {
                        self.device.received.push_back(packet);
                        while let Ok((_, _, packet)) = self.packets.try_recv() {
                            self.device.received.push_back(packet);
                        }
                    }
                    () = sleep(pause.clamp(Duration::from_millis(1), POLL_INTERVAL)) => {}
                }
            }
        };
        timeout(limit, running).await.ok()
    }
}

/// The guest's own socket address, in the address family of `other`.
fn guest_endpoint_for(other: SocketAddr) -> SocketAddr {
    let address: IpAddr = if other.is_ipv4() { GUEST.into() } else { SUBNET6.of(GUEST).into() };
    SocketAddr::new(address, 40_000)
}

/// The test pattern's byte at `offset`. The period of 251 does not divide any buffer size.
fn byte(offset: usize) -> u8 {
    (offset % 251) as u8
}

async fn server() -> (TcpListener, SocketAddrV4) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    (listener, SocketAddrV4::new(Ipv4Addr::LOCALHOST, port))
}

/// Returns a guest with an open connection, and the host socket at the other end.
async fn connected() -> (Guest, TcpStream) {
    connected_from(Guest::with_own_gateway()).await
}

async fn connected_from(mut guest: Guest) -> (Guest, TcpStream) {
    let (listener, address) = server().await;
    guest.connect(address);
    guest.until(|socket| socket.may_send().then_some(())).await;
    let (peer, _) = listener.accept().await.unwrap();
    (guest, peer)
}

#[actix_rt::test]
async fn sixteen_mebibytes_are_echoed_intact_with_and_without_worker_threads() {
    for threads in [0, 2] {
        let limits = Limits { threads, ..Limits::default() };
        let (gateway, packets) =
            gateway_with_options(state(), host(1), PublishOptions::default(), limits);
        echo_sixteen_mebibytes(Guest::new(gateway, packets)).await;
    }
}

async fn echo_sixteen_mebibytes(guest: Guest) {
    const ALL: usize = 16 << 20;
    let (mut guest, mut peer) = connected_from(guest).await;
    let echo = actix_rt::spawn(async move {
        let (mut from, mut to) = peer.split();
        tokio::io::copy(&mut from, &mut to).await.unwrap();
        to.shutdown().await.unwrap();
    });
    let (mut sent, mut received) = (0, 0);
    guest
        .until(|socket| {
            while sent < ALL && socket.can_send() {
                let bytes_written = socket.send(|buffer| {
                    let length = buffer.len().min(ALL - sent);
                    for (offset, slot) in buffer[..length].iter_mut().enumerate() {
                        *slot = byte(sent + offset);
                    }
                    (length, length)
                });
                sent += bytes_written.unwrap();
                if sent == ALL {
                    socket.close();
                }
            }
            while socket.can_recv() {
                let bytes_read = socket.recv(|bytes| {
                    let is_intact =
                        (received..).zip(&*bytes).all(|(offset, found)| byte(offset) == *found);
                    assert!(is_intact, "data is corrupt after {received} bytes");
                    (bytes.len(), bytes.len())
                });
                received += bytes_read.unwrap();
            }
            (socket.recv(|_| (0, ())) == Err(RecvError::Finished)).then_some(())
        })
        .await;
    assert_eq!((sent, received), (ALL, ALL));
    echo.await.unwrap();
}

#[actix_rt::test]
async fn connection_to_closed_port_is_refused() {
    let (_reserved, address) = berth_node_base::testing::reserved_port();
    let mut guest = Guest::with_own_gateway();
    guest.connect(address);
    guest.until(|socket| (socket.state() == State::Closed).then_some(())).await;
}

#[actix_rt::test]
async fn reset_propagates_in_both_directions() {
    let (mut guest, peer) = connected().await;
    peer.set_zero_linger().unwrap();
    drop(peer);
    let state = guest.until(|socket| (!socket.is_active()).then(|| socket.state())).await;
    assert_eq!(state, State::Closed);

    let (mut guest, mut peer) = connected().await;
    guest
        .until(|socket| {
            socket.abort();
            Some(())
        })
        .await;
    let error = timeout(WAIT_TIMEOUT, peer.read_u8()).await.unwrap().unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
}

#[actix_rt::test]
async fn half_closed_connection_keeps_other_direction_open() {
    let (mut guest, mut peer) = connected().await;
    peer.write_all(b"all").await.unwrap();
    peer.shutdown().await.unwrap();
    let mut received = Vec::new();
    guest
        .until(|socket| {
            let output = socket.recv(|bytes| {
                received.extend_from_slice(bytes);
                (bytes.len(), ())
            });
            (output == Err(RecvError::Finished)).then_some(())
        })
        .await;
    assert_eq!(received, b"all");
    let mut output = String::new();
    guest
        .until(|socket| {
            socket.send_slice(b"still here").unwrap();
            socket.close();
            Some(())
        })
        .await;
    tokio::select! {
        read = peer.read_to_string(&mut output) => assert_eq!(read.unwrap(), 10),
        () = guest.until(|_| None) => {}
    }
    assert_eq!(output, "still here");
    // Wait only half the grace period, so that the test cannot pass because the gateway reset the
    // connection as unknown instead of acknowledging the guest's FIN.
    let closed = guest.until(|socket| (socket.state() == State::Closed).then_some(()));
    timeout(CLAIM_GRACE_PERIOD / 2, closed).await.expect("the guest's FIN was not acknowledged");
}

#[actix_rt::test]
async fn slow_reader_applies_backpressure_to_writer() {
    const ALL: usize = 64 << 20;
    let (mut guest, mut peer) = connected().await;
    let (mut sent, mut rounds) = (0, 0);
    let chunk = vec![7_u8; 64 << 10];
    guest
        .until(|socket| {
            let written = socket.send_slice(&chunk).unwrap();
            sent += written;
            rounds = if written == 0 { rounds + 1 } else { 0 };
            (rounds == 20 || sent >= ALL).then_some(())
        })
        .await;
    assert!(sent < ALL, "all data was accepted although the peer read nothing");
    let reading = actix_rt::spawn(async move {
        let mut received = Vec::new();
        peer.read_to_end(&mut received).await.unwrap();
        received.len()
    });
    guest
        .until(|socket| {
            socket.close();
            (!socket.is_active()).then_some(())
        })
        .await;
    assert_eq!(reading.await.unwrap(), sent);
}
