//! Tests of services: the choice of backends, retries, withdrawal and published ports.

use super::*;
use crate::gateway::balancer::FAILURE_MEMORY;
use crate::gateway::flows::KEPT_ROUTE_TIMEOUT;
use crate::gateway::tcp::Connection;
use crate::gateway::tcp::race::{DELAY_MIN, connect_to_service};
use berth_model::ServiceId;
use berth_model::service::{Backend, BackendNic, Frontend, ServiceDirectory, VirtualAddress};
use smoltcp::wire::TcpPacket;
use std::io::ErrorKind;

const SERVICE: ServiceId = ServiceId::from_bytes([5; 32]);
pub(super) const VIRTUAL_IP: Ipv4Addr = Ipv4Addr::new(172, 18, 0, 100);
const TARGET: ServiceTarget = ServiceTarget {
    service: SERVICE,
    virtual_ip: Some((NETWORK, VIRTUAL_IP)),
    port: 80,
    published: None,
};
/// Backends from this number on are suspect.
const SUSPECT: u8 = 90;

/// Adds a service to `state`. Backend `n` has 172.18.0.`n`, so backend 2 is the guest on host 1.
/// Any other runs on host `n / 10 + 1`.
pub(super) fn with_service(state: NetworkState, backends: &[u8]) -> NetworkState {
    let backend = |last: &u8| {
        let address = Ipv4Addr::new(172, 18, 0, *last);
        let mac = mac_of(address);
        let nics =
            vec![BackendNic { network: NETWORK, subnet: SUBNET, gateway: GATEWAY, address, mac }];
        let backend = Backend { at: host(*last / 10 + 1), nics, is_suspect: *last >= SUSPECT };
        ((SERVICE, ContainerId::from_bytes([*last; 32])), backend)
    };
    let presence = VirtualAddress { network: NETWORK, address: Some(VIRTUAL_IP), names: vec![] };
    let frontend = Frontend { addresses: vec![presence], ..Frontend::default() };
    let backends = backends.iter().map(backend).collect();
    let services = ServiceDirectory { frontends: [(SERVICE, frontend)].into(), backends };
    NetworkState { services: Arc::new(services), ..state }
}

/// Publishes the service's port 80 at `port` on loopback.
fn with_port(mut state: NetworkState, port: u16) -> NetworkState {
    let port = HostPort { protocol: Protocol::Tcp, port, address: Ipv4Addr::LOCALHOST };
    Arc::make_mut(&mut state.services).frontends.get_mut(&SERVICE).unwrap().ports.push((port, 80));
    state
}

/// Applies a new state in the order in which the switch does.
fn follow(gateway: &Gateway, state: NetworkState) {
    let (datapath, mut fabric) =
        (gateway.flows.datapath(), Fabric::new(Arc::new(state), Some(host(1))));
    gateway.keep_routes(&mut fabric);
    datapath.follow(fabric);
    gateway.follow(&datapath.fabric());
}

/// Builds a TCP packet without data to the guest of `flow`.
pub(super) fn segment(flow: &Flow, set: impl FnOnce(&mut TcpPacket<&mut [u8]>)) -> Vec<u8> {
    let packet = packets::packet(flow, IpProtocol::Tcp, 20, |buffer| {
        let mut segment = TcpPacket::new_unchecked(buffer);
        segment.set_src_port(flow.remote.port());
        segment.set_dst_port(flow.guest.port());
        segment.set_header_len(20);
        segment.set_window_len(4096);
        set(&mut segment);
    });
    packet.unwrap()
}

pub(super) fn reversed(flow: Flow) -> Flow {
    Flow { guest: flow.remote, remote: flow.guest, ..flow }
}

/// Connects to mock backends, which accept (`true`), refuse (`false`) or ignore a SYN. Returns the
/// backends that received a SYN, in order, and the connection.
async fn connect(
    (gateway, sent): &mut (Arc<Gateway>, Packets),
    accepts: impl Fn(u8) -> Option<bool>,
) -> (Vec<u8>, Option<Connection>) {
    let mut attempts = Vec::new();
    let connecting = connect_to_service(&gateway.balancer, TARGET, None);
    tokio::pin!(connecting);
    loop {
        let (_, to, packet) = tokio::select! {
            connection = &mut connecting => return (attempts, connection),
            Some(packet) = sent.recv() => packet,
        };
        if !packets::is_syn(&packet) {
            continue;
        }
        attempts.push(to.octets()[3]);
        let Some(accepts) = accepts(to.octets()[3]) else { continue };
        let sequence = packets::segment(&packet).unwrap().seq_number();
        let reply = segment(&reversed(Flow::received(NETWORK, &packet).unwrap()), |reply| {
            reply.set_ack_number(sequence + 1_usize);
            reply.set_ack(true);
            reply.set_syn(accepts);
            reply.set_rst(!accepts);
        });
        gateway.receive(Origin::Host, NETWORK, &reply);
    }
}

/// Makes `count` successful connections, and returns the sorted backends that received a SYN.
async fn attempts(
    cell: &mut (Arc<Gateway>, Packets),
    count: usize,
    accepts: fn(u8) -> Option<bool>,
) -> Vec<u8> {
    let mut all = Vec::new();
    for _ in 0..count {
        let (tried, connection) = connect(cell, accepts).await;
        assert!(connection.is_some(), "{tried:?}");
        all.extend(tried);
    }
    all.sort_unstable();
    all
}

#[actix_rt::test]
async fn ready_backends_take_turns_and_suspect_backend_is_last_resort() {
    tokio::time::pause();
    let mut cell = gateway(with_service(state(), &[10, 11, 20, SUSPECT]), host(1));
    assert_eq!(attempts(&mut cell, 6, |_| Some(true)).await, [10, 10, 11, 11, 20, 20]);
    let (tried, connection) = connect(&mut cell, |last| Some(last == SUSPECT)).await;
    assert_eq!((tried.len(), tried.last(), connection.is_some()), (4, Some(&SUSPECT), true));
}

#[actix_rt::test]
async fn refused_connection_is_retried_at_once_and_backend_is_avoided_briefly() {
    tokio::time::pause();
    let mut cell = gateway(with_service(state(), &[10, 20]), host(1));
    for _ in 0..2 {
        let started = Instant::now();
        assert_eq!(attempts(&mut cell, 4, |last| Some(last == 20)).await, [10, 20, 20, 20, 20]);
        assert!(started.elapsed() < DELAY_MIN);
        tokio::time::advance(FAILURE_MEMORY).await;
    }
    let (tried, connection) = connect(&mut cell, |_| Some(false)).await;
    assert_eq!((tried.len(), connection.is_some()), (2, false));
}

#[actix_rt::test]
async fn unanswered_connection_is_retried_on_another_host_and_loser_is_reset() {
    tokio::time::pause();
    let mut cell = gateway(with_service(state(), &[10, 11, 12, 20]), host(1));
    let mut slow = 0;
    for _ in 0..12 {
        let started = Instant::now();
        let (tried, connection) = connect(&mut cell, |last| (last == 20).then_some(true)).await;
        assert!(connection.is_some() && tried.len() <= 2, "{tried:?}");
        assert!(started.elapsed() < 2 * DELAY_MIN);
        let resets = std::iter::from_fn(|| cell.1.try_recv().ok());
        let resets = resets.filter(|(_, _, packet)| packets::segment(packet).unwrap().rst());
        let resets: Vec<u8> = resets.map(|(_, to, _)| to.octets()[3]).collect();
        assert_eq!(resets, tried[..tried.len() - 1]);
        slow += resets.len();
    }
    assert_eq!(slow, 3, "each dead backend delays one connection");
}

#[actix_rt::test]
async fn route_to_withdrawn_backend_is_kept_until_it_stops_answering() {
    tokio::time::pause();
    let ingress = |backends: &[u8]| with_service(NetworkState::default(), backends);
    let mut cell = gateway(ingress(&[10]), host(1));
    let (_, _connection) = connect(&mut cell, |_| Some(true)).await;
    let gateway = &cell.0;
    let is_connected = || {
        follow(gateway, ingress(&[]));
        gateway.flows.datapath().fabric().hosts().contains(&host(2))
    };
    assert!(is_connected() && is_connected() && !gateway.has_unused_routes());
    tokio::time::advance(KEPT_ROUTE_TIMEOUT).await;
    assert!(gateway.has_unused_routes() && !is_connected());
}

/// Sends `data` from the guest's current socket, and closes that direction.
async fn send_all(guest: &mut Guest, mut data: &[u8]) {
    let send = |socket: &mut Socket<'static>| {
        data = &data[socket.send_slice(data).unwrap()..];
        data.is_empty().then(|| socket.close())
    };
    guest.until(send).await;
}

async fn read_to_end(guest: &mut Guest) -> Vec<u8> {
    let mut received = Vec::new();
    let read = |socket: &mut Socket<'static>| {
        while socket.can_recv() {
            let mut buffer = [0; 4096];
            let length = socket.recv_slice(&mut buffer).unwrap();
            received.extend_from_slice(&buffer[..length]);
        }
        (socket.recv(|_| (0, ())) == Err(RecvError::Finished)).then_some(())
    };
    guest.until(read).await;
    received
}

#[actix_rt::test]
async fn task_reaches_its_own_service_and_connection_survives_withdrawal() {
    let (gateway, packets) = gateway(with_service(state(), &[2]), host(1));
    let mut guest = Guest::new(Arc::clone(&gateway), packets);
    let buffer = || SocketBuffer::new(vec![0; 64 << 10]);
    let (client, server) = (guest.socket, guest.sockets.add(Socket::new(buffer(), buffer())));
    guest.sockets.get_mut::<Socket>(server).listen(80).unwrap();
    guest.connect((VIRTUAL_IP, 80));
    guest.until(|socket| socket.may_send().then_some(())).await;
    follow(&gateway, with_service(state(), &[]));

    let request: Vec<u8> = (0..100_000).map(byte).collect();
    send_all(&mut guest, &request).await;
    guest.socket = server;
    assert!(read_to_end(&mut guest).await == request);
    let source = guest.until(|socket| socket.remote_endpoint()).await;
    assert_eq!(source.addr, IpAddress::Ipv4(VIRTUAL_IP));
    send_all(&mut guest, b"answer").await;
    guest.socket = client;
    assert_eq!(read_to_end(&mut guest).await, b"answer");
    let open = &gateway.flows.datapath().connections;
    guest.until(|_| (open.load(Ordering::Relaxed) == 0).then_some(())).await;
}

#[actix_rt::test]
async fn connections_are_refused_without_backends_and_published_port_stays_open() {
    let (_reserved, port) = super::ports::free_port();
    let (gateway, packets) = gateway(with_port(with_service(state(), &[]), port), host(1));
    let refused = async {
        loop {
            match TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await {
                Ok(mut stream) => return stream.read_u8().await.unwrap_err().kind(),
                Err(error) if error.kind() == ErrorKind::ConnectionReset => return error.kind(),
                Err(_) => sleep(POLL_INTERVAL).await,
            }
        }
    };
    assert_eq!(timeout(WAIT_TIMEOUT, refused).await.unwrap(), ErrorKind::ConnectionReset);
    let mut guest = Guest::new(Arc::clone(&gateway), packets);
    guest.connect((VIRTUAL_IP, 80));
    guest.until(|socket| (socket.state() == State::Closed).then_some(())).await;
    follow(&gateway, with_port(with_service(state(), &[2]), port));
    super::ports::check(&mut guest, port).await;
}

#[actix_rt::test]
async fn udp_flow_stays_with_its_backend_until_withdrawal() {
    let (gateway, mut sent) = gateway(with_service(state(), &[10, 20]), host(1));
    let remote = SocketAddr::from((VIRTUAL_IP, 53));
    let guest = guest_endpoint_for(remote);
    let flow = Flow { kind: FlowProtocol::Udp, network: NETWORK, guest, remote };
    let mut backends = Vec::new();
    for round in 0..3 {
        let question = packets::udp(&reversed(flow), b"question").unwrap();
        gateway.receive(Origin::NicSocket(SOCKET_ID.into()), NETWORK, &question);
        let (_, to, packet) = timeout(WAIT_TIMEOUT, sent.recv()).await.unwrap().unwrap();
        let back = reversed(Flow::received(NETWORK, &packet).unwrap());
        gateway.receive(Origin::Host, NETWORK, &packets::udp(&back, b"answer").unwrap());
        let (_, _, answer) = timeout(WAIT_TIMEOUT, sent.recv()).await.unwrap().unwrap();
        assert_eq!(answer, packets::udp(&flow, b"answer").unwrap());
        backends.push(to.octets()[3]);
        if round == 1 {
            follow(&gateway, with_service(state(), &[30 - backends[0]]));
        }
    }
    assert_eq!(backends, [backends[0], backends[0], 30 - backends[0]]);
}

#[actix_rt::test]
async fn source_port_of_open_connection_is_not_taken_over_by_another_host() {
    let (gateway, _sent) = gateway(with_service(state(), &[2]), host(1));
    let (guest, remote) = (SocketAddr::from((GUEST, 80)), SocketAddr::from((VIRTUAL_IP, 40_000)));
    let flow = Flow { kind: FlowProtocol::Tcp, network: NETWORK, guest, remote };
    let syn = segment(&flow, |segment| segment.set_syn(true));
    let collisions = || [2, 3].map(|number| gateway.is_collision(&host(number), NETWORK, &syn));
    assert_eq!(collisions(), [false, false]);
    gateway.record_return_path(&host(2), NETWORK, &syn);
    gateway.record_return_path(&host(2), NETWORK, &segment(&flow, |it| it.set_fin(true)));
    assert_eq!(collisions(), [false, true]);
    let fin = segment(&reversed(flow), |segment| segment.set_fin(true));
    gateway.receive(Origin::NicSocket(SOCKET_ID.into()), NETWORK, &fin);
    assert_eq!(collisions(), [false, false]);
    let _local = gateway.flows.open(flow).unwrap();
    assert_eq!(collisions(), [true, true]);
}

#[test]
fn virtual_ip_is_open_to_peers_and_published_port_to_guests_with_outside_access() {
    let port = HostPort { protocol: Protocol::Tcp, port: 8080, address: Ipv4Addr::UNSPECIFIED };
    let through_port = ServiceTarget { virtual_ip: None, published: Some(port), ..TARGET };
    for (trust, internal, reaches_peers, reaches_port) in [
        (Trust::Open, false, true, true),
        (Trust::Open, true, true, false),
        (Trust::Published, false, true, true),
        (Trust::Peers, false, true, false),
        (Trust::Outbound, false, false, true),
        (Trust::Closed, false, false, false),
    ] {
        let mut state = with_service(state(), &[10]);
        let network = state.directory.networks.get_mut(&NETWORK).unwrap();
        (network.trust, network.internal) = (trust, internal);
        let frontends = &mut Arc::make_mut(&mut state.services).frontends;
        frontends.get_mut(&SERVICE).unwrap().ports.push((port, 80));
        let rules = GatewayRules::new(&Fabric::new(Arc::new(state), Some(host(1))), false);
        for (kind, remote, is_allowed, verdict) in [
            (FlowProtocol::Tcp, (VIRTUAL_IP, 80), reaches_peers, FlowVerdict::Service(TARGET)),
            (FlowProtocol::Udp, (VIRTUAL_IP, 80), reaches_peers, FlowVerdict::Service(TARGET)),
            (FlowProtocol::Echo, (VIRTUAL_IP, 0), reaches_peers, FlowVerdict::Pong),
            (FlowProtocol::Tcp, (GATEWAY, 8080), reaches_port, FlowVerdict::Service(through_port)),
        ] {
            let remote = SocketAddr::from(remote);
            let flow = Flow { kind, network: NETWORK, guest: guest_endpoint_for(remote), remote };
            let expected = if is_allowed { verdict } else { FlowVerdict::Refused };
            assert_eq!(rules.decide(SOCKET_ID, &flow, |_| false), expected, "{trust:?} {remote}");
        }
    }
}
