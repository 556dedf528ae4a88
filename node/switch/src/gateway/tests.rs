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

mod kernel;
mod moving;
mod ports;
mod rows;

const NETWORK: NetworkId = NetworkId::from_bytes([1; 32]);
const CABLE: &str = "00000000000000aa";
const SUBNET: Subnet = Subnet { address: Ipv4Addr::new(172, 18, 0, 0), prefix: 16 };
/// `fd00:1::/64`.
const SUBNET6: Subnet6 =
    Subnet6 { address: Ipv6Addr::new(0xfd00, 1, 0, 0, 0, 0, 0, 0), prefix: 64 };
const GATEWAY: Ipv4Addr = Ipv4Addr::new(172, 18, 0, 1);
const GUEST: Ipv4Addr = Ipv4Addr::new(172, 18, 0, 2);
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Polling interval for conditions that have no notification.
const PAUSE: Duration = Duration::from_millis(50);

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
    let cable = NicSocketSpec { container, nics: vec![nic], dns: vec![], ports: vec![] };
    let cables = [(CABLE.to_owned(), cable)].into();
    NetworkState { cables, directory, way_out: true, ..NetworkState::default() }
}

fn gateway(state: NetworkState, own: SwitchAddress) -> (Arc<Gateway>, Packets) {
    serving(state, own, PublishOptions::default())
}

fn serving(
    state: NetworkState,
    own: SwitchAddress,
    publishing: PublishOptions,
) -> (Arc<Gateway>, Packets) {
    let (wires, packets) = Datapath::loose(Fabric::new(Arc::new(state), Some(own)));
    let gateway = Gateway::with(Arc::clone(&wires), DnsServer::new(), publishing, true);
    gateway.follow(&wires.fabric());
    (gateway, packets)
}

/// A simulated guest: a TCP stack with one socket.
struct Guest {
    interface: Interface,
    sockets: SocketSet<'static>,
    socket: SocketHandle,
    wire: Wire,
    packets: Packets,
    began: Instant,
}

struct Wire {
    gateway: Arc<Gateway>,
    heard: VecDeque<Vec<u8>>,
}

struct Heard(Vec<u8>);

struct Saying<'a>(&'a Gateway);

impl phy::Device for Wire {
    type RxToken<'a> = Heard;
    type TxToken<'a> = Saying<'a>;

    fn receive(&mut self, _: Moment) -> Option<(Heard, Saying<'_>)> {
        let packet = self.heard.pop_front()?;
        Some((Heard(packet), Saying(&self.gateway)))
    }

    fn transmit(&mut self, _: Moment) -> Option<Saying<'_>> {
        Some(Saying(&self.gateway))
    }

    fn capabilities(&self) -> DeviceCapabilities {
        let mut capabilities = DeviceCapabilities::default();
        capabilities.medium = Medium::Ip;
        capabilities.max_transmission_unit = usize::from(MTU);
        capabilities
    }
}

impl phy::RxToken for Heard {
    fn consume<R, F: FnOnce(&[u8]) -> R>(self, take: F) -> R {
        take(&self.0)
    }
}

impl phy::TxToken for Saying<'_> {
    fn consume<R, F: FnOnce(&mut [u8]) -> R>(self, length: usize, fill: F) -> R {
        let mut packet = vec![0; length];
        let filled = fill(&mut packet);
        self.0.take(Origin::Cable(CABLE.into()), NETWORK, &packet);
        filled
    }
}

impl Guest {
    fn new(gateway: Arc<Gateway>, packets: Packets) -> Guest {
        let mut wire = Wire { gateway, heard: VecDeque::new() };
        let config = Config::new(HardwareAddress::Ip);
        let mut interface = Interface::new(config, &mut wire, Moment::ZERO);
        interface.update_ip_addrs(|addresses| {
            addresses.push(IpCidr::new(IpAddress::Ipv4(GUEST), 16)).unwrap();
            addresses.push(IpCidr::new(IpAddress::Ipv6(SUBNET6.of(GUEST)), 64)).unwrap();
        });
        let buffer = || SocketBuffer::new(vec![0; 64 << 10]);
        let mut sockets = SocketSet::new(Vec::new());
        let socket = sockets.add(Socket::new(buffer(), buffer()));
        Guest { interface, sockets, socket, wire, packets, began: Instant::now() }
    }

    fn alone() -> Guest {
        let (gateway, packets) = gateway(state(), host(1));
        Guest::new(gateway, packets)
    }

    fn call(&mut self, to: impl Into<SocketAddr>) {
        let to = to.into();
        let socket = self.sockets.get_mut::<Socket>(self.socket);
        socket.connect(self.interface.context(), to, guest_beside(to)).unwrap();
    }

    fn listen(&mut self, port: u16) {
        self.sockets.get_mut::<Socket>(self.socket).listen(port).unwrap();
    }

    /// Runs the guest's TCP stack until `check` returns a value. `check` is called after every
    /// event.
    async fn until<T>(&mut self, mut look: impl FnMut(&mut Socket<'static>) -> Option<T>) -> T {
        let living = async {
            loop {
                let now = Moment::from_micros(self.began.elapsed().as_micros() as i64);
                let Guest { interface, sockets, wire, .. } = self;
                while interface.poll(now, wire, sockets) == PollResult::SocketStateChanged {}
                let found = look(sockets.get_mut(self.socket));
                // Send the packets that `check` queued.
                while interface.poll(now, wire, sockets) == PollResult::SocketStateChanged {}
                if let Some(found) = found {
                    return found;
                }
                let pause = interface.poll_delay(now, sockets).map_or(PAUSE, Duration::from);
                tokio::select! {
                    Some((_, _, packet)) = self.packets.recv() => {
                        self.wire.heard.push_back(packet);
                        while let Ok((_, _, packet)) = self.packets.try_recv() {
                            self.wire.heard.push_back(packet);
                        }
                    }
                    () = sleep(pause.clamp(Duration::from_millis(1), PAUSE)) => {}
                }
            }
        };
        timeout(WAIT_TIMEOUT, living).await.expect("it never came")
    }
}

/// The guest's local endpoint, in the address family of `other`.
fn guest_beside(other: SocketAddr) -> SocketAddr {
    let address: IpAddr = if other.is_ipv4() { GUEST.into() } else { SUBNET6.of(GUEST).into() };
    SocketAddr::new(address, 40_000)
}

/// The test pattern's byte at `offset`. The period of 251 does not divide any buffer size.
fn byte(place: usize) -> u8 {
    (place % 251) as u8
}

async fn server() -> (TcpListener, SocketAddrV4) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    (listener, SocketAddrV4::new(Ipv4Addr::LOCALHOST, port))
}

/// Returns a guest with an open connection, and the host socket at the other end.
async fn connected() -> (Guest, TcpStream) {
    let (listener, address) = server().await;
    let mut guest = Guest::alone();
    kernel::choose_stack(&guest.wire.gateway).await;
    guest.call(address);
    guest.until(|socket| socket.may_send().then_some(())).await;
    let (peer, _) = listener.accept().await.unwrap();
    (guest, peer)
}

#[actix_rt::test]
async fn sixteen_mebibytes_go_there_and_back() {
    const ALL: usize = 16 << 20;
    let (mut guest, mut peer) = connected().await;
    let echo = actix_rt::spawn(async move {
        let (mut from, mut to) = peer.split();
        tokio::io::copy(&mut from, &mut to).await.unwrap();
        to.shutdown().await.unwrap();
    });
    let (mut sent, mut received) = (0, 0);
    guest
        .until(|socket| {
            while sent < ALL && socket.can_send() {
                let said = socket.send(|room| {
                    let length = room.len().min(ALL - sent);
                    for (place, there) in room[..length].iter_mut().enumerate() {
                        *there = byte(sent + place);
                    }
                    (length, length)
                });
                sent += said.unwrap();
                if sent == ALL {
                    socket.close();
                }
            }
            while socket.can_recv() {
                let heard = socket.recv(|bytes| {
                    let right =
                        (received..).zip(&*bytes).all(|(place, found)| byte(place) == *found);
                    assert!(right, "damaged after {received} bytes");
                    (bytes.len(), bytes.len())
                });
                received += heard.unwrap();
            }
            (socket.recv(|_| (0, ())) == Err(RecvError::Finished)).then_some(())
        })
        .await;
    assert_eq!((sent, received), (ALL, ALL));
    echo.await.unwrap();
}

#[actix_rt::test]
async fn a_call_that_is_refused_is_refused() {
    let (_reserved, address) = berth_node_base::testing::reserved_port();
    let mut guest = Guest::alone();
    guest.call(address);
    guest.until(|socket| (socket.state() == State::Closed).then_some(())).await;
}

#[actix_rt::test]
async fn a_reset_reaches_the_other_end() {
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
async fn one_direction_ends_and_the_other_goes_on() {
    let (mut guest, mut peer) = connected().await;
    peer.write_all(b"all").await.unwrap();
    peer.shutdown().await.unwrap();
    let mut heard = Vec::new();
    guest
        .until(|socket| {
            let said = socket.recv(|bytes| {
                heard.extend_from_slice(bytes);
                (bytes.len(), ())
            });
            (said == Err(RecvError::Finished)).then_some(())
        })
        .await;
    assert_eq!(heard, b"all");
    let mut said = String::new();
    guest
        .until(|socket| {
            socket.send_slice(b"still here").unwrap();
            socket.close();
            Some(())
        })
        .await;
    tokio::select! {
        read = peer.read_to_string(&mut said) => assert_eq!(read.unwrap(), 10),
        () = guest.until(|_| None) => {}
    }
    assert_eq!(said, "still here");
    // The guest's FIN must be acknowledged, well before it would be reset as an unknown flow.
    let closed = guest.until(|socket| (socket.state() == State::Closed).then_some(()));
    timeout(RECALL / 2, closed).await.expect("the guest's end was not heard");
}

#[actix_rt::test]
async fn a_slow_reader_holds_the_writer() {
    const ALL: usize = 64 << 20;
    let (mut guest, mut peer) = connected().await;
    let (mut sent, mut rounds) = (0, 0);
    let chunk = vec![7_u8; 64 << 10];
    guest
        .until(|socket| {
            let said = socket.send_slice(&chunk).unwrap();
            sent += said;
            rounds = if said == 0 { rounds + 1 } else { 0 };
            (rounds == 20 || sent >= ALL).then_some(())
        })
        .await;
    assert!(sent < ALL, "nobody read, and all was taken");
    let reading = actix_rt::spawn(async move {
        let mut heard = Vec::new();
        peer.read_to_end(&mut heard).await.unwrap();
        heard.len()
    });
    guest
        .until(|socket| {
            socket.close();
            (!socket.is_active()).then_some(())
        })
        .await;
    assert_eq!(reading.await.unwrap(), sent);
}
