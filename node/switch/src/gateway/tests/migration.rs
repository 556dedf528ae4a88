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
pub(super) struct Host {
    pub tunnel: Arc<Tunnel>,
    pub datapath: Arc<Datapath>,
    pub gateway: Arc<Gateway>,
    _tunnel_task: Option<Task>,
    _directory: tempfile::TempDir,
}

/// A mock driver for the NIC sockets of all hosts.
struct MockDriver(UnboundedSender<(NetworkId, Ipv4Addr, Vec<u8>)>);

impl Driver for MockDriver {
    fn follow(&self, _: &Arc<Fabric>) {}

    fn serves(&self, _: &str) -> bool {
        true
    }

    fn deliver(&self, _: &str, frame: Vec<u8>) -> Result<(), DropReason> {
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
    pub async fn start(packets: UnboundedSender<(NetworkId, Ipv4Addr, Vec<u8>)>) -> Host {
        Host::with(packets, PublishOptions::default()).await
    }

    async fn with(
        packets: UnboundedSender<(NetworkId, Ipv4Addr, Vec<u8>)>,
        publishing: PublishOptions,
    ) -> Host {
        let directory = tempfile::tempdir().unwrap();
        let tunnel = Tunnel::open(([127, 0, 0, 1], 0).into(), directory.path()).await.unwrap();
        let empty = Fabric::new(Arc::default(), None);
        let datapath = Arc::new(Datapath::new(empty, Some(Arc::clone(&tunnel))));
        datapath.set_drivers(vec![Arc::new(MockDriver(packets))]);
        let gateway = Gateway::with(
            Arc::clone(&datapath),
            DnsServer::new(),
            publishing,
            Limits::default(),
            true,
        );
        datapath.set_gateway(&gateway);
        let tunnel_task = datapath.spawn_tunnel_receiver();
        Host { tunnel, datapath, gateway, _tunnel_task: tunnel_task, _directory: directory }
    }

    pub fn follow(&self, state: NetworkState) {
        let fabric = Fabric::new(Arc::new(state), Some(self.tunnel.own()));
        self.tunnel.set_peers(fabric.hosts());
        self.datapath.follow(fabric);
        self.gateway.follow(&self.datapath.fabric());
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
        Cell::with(PublishOptions::default()).await
    }

    async fn with(publishing: PublishOptions) -> Cell {
        let (sender, packets) = mpsc::unbounded_channel();
        let hosts = [Host::with(sender.clone(), publishing).await, Host::start(sender).await];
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
        // Apply the new state first on the host where the guest now runs.
        for index in [number, 1 - number] {
            let mut state = state();
            if index != number {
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
            if index == 0 {
                state.directory.ports.insert(port, target.clone());
            }
            self.hosts[index].follow(state);
        }
    }

    /// Migrates the guest. Its NIC socket is removed before either host learns the new location.
    fn migrate(&mut self) {
        let mut unplugged = NetworkState::clone(self.hosts[0].datapath.fabric().state());
        unplugged.cables.clear();
        self.hosts[0].follow(unplugged);
        self.place(1);
        self.guest.device.gateway = Arc::clone(&self.hosts[1].gateway);
    }
}

/// Sends `message` from the guest to `peer` and back, and checks both directions.
async fn round_trip(guest: &mut Guest, peer: &mut TcpStream, message: &[u8; 8]) {
    guest.until(|socket| socket.send_slice(message).ok().filter(|length| *length == 8)).await;
    let mut received = [0; 8];
    tokio::select! {
        read = peer.read_exact(&mut received) => assert_eq!(read.unwrap(), 8),
        () = guest.until(|_| None) => {}
    }
    assert_eq!(&received, message);
    peer.write_all(message).await.unwrap();
    received = [0; 8];
    guest.until(|socket| (socket.recv_slice(&mut received) == Ok(8)).then_some(())).await;
    assert_eq!(&received, message);
}

#[actix_rt::test]
async fn outbound_connection_survives_migration() {
    let mut cell = Cell::start().await;
    // Use 127.0.0.2, because 127.0.0.1 is the hosts' address and is blocked for guests.
    let listener = TcpListener::bind("127.0.0.2:0").await.unwrap();
    cell.guest.connect(listener.local_addr().unwrap());
    cell.guest.until(|socket| socket.may_send().then_some(())).await;
    let (mut peer, _) = listener.accept().await.unwrap();
    round_trip(&mut cell.guest, &mut peer, b"at first").await;
    cell.migrate();
    round_trip(&mut cell.guest, &mut peer, b"later on").await;
}

/// Connects an outside client to the guest through the first host's published port.
async fn connect_from_outside(cell: &mut Cell) -> TcpStream {
    cell.guest.listen(80);
    let port = cell.port;
    let connecting = actix_rt::spawn(async move {
        loop {
            match TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await {
                Ok(stream) => return stream,
                Err(_) => sleep(POLL_INTERVAL).await,
            }
        }
    });
    cell.guest.until(|socket| socket.may_send().then_some(())).await;
    let mut client = connecting.await.unwrap();
    round_trip(&mut cell.guest, &mut client, b"at first").await;
    client
}

#[actix_rt::test]
async fn published_port_connection_survives_migration_and_a_drain_that_keeps_the_ports() {
    let mut cell =
        Cell::with(PublishOptions { serves_when_drained: true, ..Default::default() }).await;
    let mut client = connect_from_outside(&mut cell).await;
    cell.migrate();
    assert_eq!(cell.hosts[0].gateway.release(), (0, 0));
    round_trip(&mut cell.guest, &mut client, b"later on").await;
    TcpStream::connect((Ipv4Addr::LOCALHOST, cell.port)).await.unwrap();
}

#[actix_rt::test]
async fn drained_host_closes_its_ports_and_resets_outside_clients_that_do_not_finish() {
    let mut cell = Cell::start().await;
    let mut client = connect_from_outside(&mut cell).await;
    cell.migrate();
    assert_eq!(cell.hosts[0].gateway.release(), (0, 1));
    cell.place(1);
    round_trip(&mut cell.guest, &mut client, b"later on").await;
    let refused = TcpStream::connect((Ipv4Addr::LOCALHOST, cell.port)).await.unwrap_err();
    assert_eq!(refused.kind(), std::io::ErrorKind::ConnectionRefused);

    tokio::time::pause();
    tokio::time::advance(crate::gateway::flows::HANDOVER_TIMEOUT).await;
    tokio::time::resume();
    assert_eq!([0, 0].map(|host| cell.hosts[host].gateway.release()), [(1, 0), (0, 0)]);
    cell.guest.until(|socket| (socket.state() == State::Closed).then_some(())).await;
    let error = timeout(WAIT_TIMEOUT, client.read_u8()).await.unwrap().unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);

    cell.hosts[0].gateway.resume();
    connect_from_outside(&mut cell).await;
}

#[actix_rt::test]
async fn udp_flow_keeps_source_address_after_migration_until_the_old_host_is_drained() {
    let mut cell = Cell::start().await;
    let peer = UdpSocket::bind("127.0.0.2:0").await.unwrap();
    let remote = peer.local_addr().unwrap();
    let flow = Flow {
        kind: FlowProtocol::Udp,
        network: NETWORK,
        guest: guest_endpoint_for(remote),
        remote,
    };
    let message = packets::udp(&Flow { guest: flow.remote, remote: flow.guest, ..flow }, b"said");
    let message = message.unwrap();
    let mut seen = Vec::new();
    for _ in 0..2 {
        cell.guest.device.gateway.receive(Origin::NicSocket(SOCKET_ID.into()), NETWORK, &message);
        let received = timeout(WAIT_TIMEOUT, peer.recv_from(&mut [0; 16])).await.unwrap();
        seen.push(received.unwrap().1);
        cell.migrate();
        // The flow is idle, so the new host can learn that the old gateway still owns it only from
        // that gateway's announcement.
        let announced = async {
            while cell.hosts[1].gateway.return_paths.host(&flow).is_none() {
                sleep(POLL_INTERVAL).await;
            }
        };
        timeout(WAIT_TIMEOUT, announced).await.expect("the first host announces its flows");
    }
    assert_eq!(seen[0], seen[1]);
    cell.hosts[0].gateway.release();
    let withdrawn = async {
        while cell.hosts[1].gateway.return_paths.holder(&flow).is_some() {
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(WAIT_TIMEOUT / 2, withdrawn).await.expect("the first host withdraws the flow");
    cell.guest.device.gateway.receive(Origin::NicSocket(SOCKET_ID.into()), NETWORK, &message);
    timeout(WAIT_TIMEOUT, peer.recv_from(&mut [0; 16])).await.unwrap().unwrap();
}

#[actix_rt::test]
async fn drained_host_resets_both_ends_of_an_outbound_connection_and_counts_it() {
    let mut cell = Cell::start().await;
    let listener = TcpListener::bind("127.0.0.2:0").await.unwrap();
    cell.guest.connect(listener.local_addr().unwrap());
    cell.guest.until(|socket| socket.may_send().then_some(())).await;
    let (mut peer, _) = listener.accept().await.unwrap();
    assert_eq!(cell.hosts[0].gateway.release(), (0, 0), "the guest is still there");
    cell.migrate();
    round_trip(&mut cell.guest, &mut peer, b"later on").await;
    assert_eq!([0, 0].map(|host| cell.hosts[host].gateway.release()), [(1, 0), (0, 0)]);
    cell.guest.until(|socket| (socket.state() == State::Closed).then_some(())).await;
    let error = timeout(WAIT_TIMEOUT, peer.read_u8()).await.unwrap().unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
}
