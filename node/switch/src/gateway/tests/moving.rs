//! Tests that open flows survive a guest's migration, using two switches and a tunnel.

use super::*;
use crate::datapath::Task;
use crate::driver::Driver;
use crate::fabric::{self, DropReason};
use crate::tunnel::Tunnel;
use berth_model::HostId;
use tokio::net::UdpSocket;
use tokio::sync::mpsc::UnboundedSender;

/// A switch without NIC sockets.
struct Host {
    tunnel: Arc<Tunnel>,
    wires: Arc<Datapath>,
    gateway: Arc<Gateway>,
    _hearing: Option<Task>,
    _directory: tempfile::TempDir,
}

/// A mock driver that stands in for the guest's NIC socket on either host.
struct Plug(UnboundedSender<(NetworkId, Ipv4Addr, Vec<u8>)>);

impl Driver for Plug {
    fn follow(&self, _: &Arc<Fabric>) {}

    fn serves(&self, word: &str) -> bool {
        word == CABLE
    }

    fn give(&self, _: &str, frame: Vec<u8>) -> Result<(), DropReason> {
        let packet = fabric::packet(&frame).ok_or(DropReason::Malformed)?;
        self.0.send((NETWORK, GUEST, packet.to_vec())).map_err(|_| DropReason::Full)
    }

    fn has_carried(&self, _: &str, _: u8, _: &fabric::FrameRoute) -> bool {
        false
    }

    fn dropped(&self) -> BTreeMap<String, u64> {
        BTreeMap::new()
    }
}

impl Host {
    async fn start(packets: UnboundedSender<(NetworkId, Ipv4Addr, Vec<u8>)>) -> Host {
        let directory = tempfile::tempdir().unwrap();
        let tunnel = Tunnel::open(([127, 0, 0, 1], 0).into(), directory.path()).await.unwrap();
        let nothing = Fabric::new(Arc::default(), None);
        let wires = Arc::new(Datapath::new(nothing, Some(Arc::clone(&tunnel))));
        wires.drive(vec![Arc::new(Plug(packets))]);
        let publishing = PublishOptions::default();
        let gateway = Gateway::with(Arc::clone(&wires), DnsServer::new(), publishing, true);
        kernel::choose_stack(&gateway).await;
        wires.lead_to(&gateway);
        let hearing = wires.hear();
        Host { tunnel, wires, gateway, _hearing: hearing, _directory: directory }
    }

    fn follow(&self, state: NetworkState) {
        let fabric = Fabric::new(Arc::new(state), Some(self.tunnel.own()));
        self.tunnel.know(fabric.hosts());
        self.wires.follow(fabric);
        self.gateway.follow(&self.wires.fabric());
    }
}

/// Two hosts. The guest starts on the first host, with a published port on loopback.
struct Cell {
    hosts: [Host; 2],
    port: u16,
    _reserved: tokio::net::TcpSocket,
    guest: Guest,
}

impl Cell {
    async fn start() -> Cell {
        let (sender, packets) = mpsc::unbounded_channel();
        let hosts = [Host::start(sender.clone()).await, Host::start(sender).await];
        let guest = Guest::new(Arc::clone(&hosts[0].gateway), packets);
        let (_reserved, port) = super::ports::free_port();
        let cell = Cell { hosts, port, _reserved, guest };
        cell.place(0);
        cell
    }

    /// Updates both hosts with a state in which the guest runs on host `number`.
    fn place(&self, number: usize) {
        let at = self.hosts[number].tunnel.own();
        let port =
            HostPort { protocol: Protocol::Tcp, port: self.port, address: Ipv4Addr::LOCALHOST };
        let target = PortTarget {
            network: NETWORK,
            subnet: SUBNET,
            gateway: GATEWAY,
            address: GUEST,
            port: 80,
            mac: mac_of(GUEST),
            at,
            alone: false,
        };
        // The host that has the NIC socket is updated first.
        for place in [number, 1 - number] {
            let mut state = state();
            if place != number {
                state.cables.clear();
            }
            let neighbour = Neighbour {
                container: ContainerId::from_bytes([2; 32]),
                mac: mac_of(GUEST),
                names: Vec::new(),
                at,
            };
            state.directory.neighbours = [((NETWORK, GUEST), neighbour)].into();
            let hosts = self.hosts.iter().zip(1..);
            let hosts = hosts.map(|(it, id)| (HostId::from_bytes([id; 16]), it.tunnel.own()));
            state.directory.hosts = hosts.collect();
            // Both hosts share this machine, so only the first host listens on the port.
            if place == 0 {
                state.directory.ports.insert(port, target.clone());
            }
            self.hosts[place].follow(state);
        }
    }

    /// Migrates the guest. Its NIC socket is removed before either host learns the new location.
    fn move_on(&mut self) {
        let mut unplugged = NetworkState::clone(self.hosts[0].wires.fabric().state());
        unplugged.cables.clear();
        self.hosts[0].follow(unplugged);
        self.place(1);
        self.guest.wire.gateway = Arc::clone(&self.hosts[1].gateway);
    }
}

/// Sends `message` from the guest to `peer` and back, and checks both directions.
async fn speak(guest: &mut Guest, peer: &mut TcpStream, said: &[u8; 8]) {
    guest.until(|socket| socket.send_slice(said).ok().filter(|length| *length == 8)).await;
    let mut heard = [0; 8];
    tokio::select! {
        read = peer.read_exact(&mut heard) => assert_eq!(read.unwrap(), 8),
        () = guest.until(|_| None) => {}
    }
    assert_eq!(&heard, said);
    peer.write_all(said).await.unwrap();
    heard = [0; 8];
    guest.until(|socket| (socket.recv_slice(&mut heard) == Ok(8)).then_some(())).await;
    assert_eq!(&heard, said);
}

#[actix_rt::test]
pub(super) async fn a_connection_to_the_outside_goes_on() {
    let mut cell = Cell::start().await;
    // Use 127.0.0.2, because 127.0.0.1 is the hosts' address and is blocked for guests.
    let listener = TcpListener::bind("127.0.0.2:0").await.unwrap();
    cell.guest.call(listener.local_addr().unwrap());
    cell.guest.until(|socket| socket.may_send().then_some(())).await;
    let (mut peer, _) = listener.accept().await.unwrap();
    speak(&mut cell.guest, &mut peer, b"at first").await;
    cell.move_on();
    speak(&mut cell.guest, &mut peer, b"later on").await;
}

#[actix_rt::test]
pub(super) async fn a_connection_through_a_port_goes_on() {
    let mut cell = Cell::start().await;
    cell.guest.listen(80);
    let port = cell.port;
    let calling = actix_rt::spawn(async move {
        loop {
            match TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await {
                Ok(stream) => return stream,
                Err(_) => sleep(PAUSE).await,
            }
        }
    });
    cell.guest.until(|socket| socket.may_send().then_some(())).await;
    let mut client = calling.await.unwrap();
    speak(&mut cell.guest, &mut client, b"at first").await;
    cell.move_on();
    speak(&mut cell.guest, &mut client, b"later on").await;
}

#[actix_rt::test]
async fn datagrams_go_on_from_the_same_address() {
    let mut cell = Cell::start().await;
    let peer = UdpSocket::bind("127.0.0.2:0").await.unwrap();
    let remote = peer.local_addr().unwrap();
    let flow =
        Flow { kind: FlowProtocol::Udp, network: NETWORK, guest: guest_beside(remote), remote };
    let said = packets::udp(&Flow { guest: flow.remote, remote: flow.guest, ..flow }, b"said");
    let said = said.unwrap();
    let mut seen = Vec::new();
    for _ in 0..2 {
        cell.guest.wire.gateway.take(Origin::Cable(CABLE.into()), NETWORK, &said);
        let received = timeout(WAIT_TIMEOUT, peer.recv_from(&mut [0; 16])).await.unwrap();
        seen.push(received.unwrap().1);
        cell.move_on();
        // The flow is idle, so only a flow notice can create the return path.
        let told = async {
            while cell.hosts[1].gateway.passages.host(&flow).is_none() {
                sleep(PAUSE).await;
            }
        };
        timeout(WAIT_TIMEOUT, told).await.expect("the first host tells what is its own");
    }
    assert_eq!(seen[0], seen[1]);
}
