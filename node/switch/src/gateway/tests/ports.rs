//! Tests of published ports.

use super::*;
use std::net::UdpSocket as Holder;

/// Publishes the guest's port 80 at `port` on loopback.
fn published(mut state: NetworkState, protocol: Protocol, port: u16) -> NetworkState {
    let port = HostPort { protocol, port, address: Ipv4Addr::LOCALHOST };
    state.directory.ports.insert(port, target());
    state
}

fn target() -> PortTarget {
    PortTarget {
        network: NETWORK,
        subnet: SUBNET,
        gateway: GATEWAY,
        address: GUEST,
        port: 80,
        mac: mac_of(GUEST),
        at: host(1),
        alone: false,
    }
}

/// Reserves a loopback port. Other tests cannot take the port while the returned socket lives.
pub(super) fn free_port() -> (tokio::net::TcpSocket, u16) {
    let (reserved, address) = berth_node_base::testing::reserved_port();
    (reserved, address.port())
}

async fn connect(port: u16) -> TcpStream {
    let connecting = async {
        loop {
            match TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await {
                Ok(stream) => return stream,
                Err(_) => sleep(POLL_INTERVAL).await,
            }
        }
    };
    timeout(WAIT_TIMEOUT, connecting).await.expect("the port never started listening")
}

/// Checks a request and response between a client and the guest through `port`.
pub(super) async fn check(guest: &mut Guest, port: u16) {
    guest.listen(80);
    let client = actix_rt::spawn(async move {
        let mut stream = connect(port).await;
        stream.write_all(b"question").await.unwrap();
        let mut answer = [0; 6];
        stream.read_exact(&mut answer).await.unwrap();
        answer
    });
    let mut received = Vec::new();
    let caller = guest
        .until(|socket| {
            if socket.can_recv() {
                socket
                    .recv(|bytes| {
                        received.extend_from_slice(bytes);
                        (bytes.len(), ())
                    })
                    .unwrap();
            }
            (received.len() == 8).then(|| {
                socket.send_slice(b"answer").unwrap();
                socket.remote_endpoint().unwrap().addr
            })
        })
        .await;
    // The guest could not reply to a loopback client, so it sees the gateway's address.
    assert_eq!((caller, received.as_slice()), (IpAddress::Ipv4(GATEWAY), b"question".as_slice()));
    assert_eq!(&client.await.unwrap(), b"answer");
}

#[actix_rt::test]
async fn published_port_reaches_guest() {
    let (_reserved, port) = free_port();
    let (gateway, packets) = gateway(published(state(), Protocol::Tcp, port), host(1));
    check(&mut Guest::new(gateway, packets), port).await;
}

#[actix_rt::test]
async fn published_port_on_another_host_reaches_guest() {
    let (_reserved, port) = free_port();
    let (own, mut to_others) = gateway(state(), host(1));
    let mut elsewhere = published(NetworkState::default(), Protocol::Tcp, port);
    elsewhere.way_out = true;
    let (serving, mut from_serving) = gateway(elsewhere, host(2));
    let (sender, packets) = mpsc::unbounded_channel();
    let guests = Arc::clone(&own);
    actix_rt::spawn(async move {
        loop {
            tokio::select! {
                Some((network, to, packet)) = from_serving.recv() => {
                    guests.record_return_path(&host(2), network, &packet);
                    let _ended = sender.send((network, to, packet));
                }
                Some((network, _, packet)) = to_others.recv() => {
                    serving.receive(Origin::Host, network, &packet);
                }
                else => return,
            }
        }
    });
    check(&mut Guest::new(own, packets), port).await;
}

#[actix_rt::test]
async fn occupied_host_port_is_served_once_released_by_other_listener() {
    let (occupant, address) = server().await;
    let port = address.port();
    let (gateway, packets) = gateway(published(state(), Protocol::Tcp, port), host(1));
    let datapath = Arc::clone(gateway.flows.datapath());
    let mut guest = Guest::new(gateway, packets);
    let unserved = || datapath.ports_unserved.load(Ordering::Relaxed);
    guest.until(|_| (unserved() == 1).then_some(())).await;
    drop(occupant);
    guest.until(|_| (unserved() == 0).then_some(())).await;
    check(&mut guest, port).await;
}

#[actix_rt::test]
async fn worker_thread_relays_a_connection_to_a_published_port() {
    let (_reserved, port) = free_port();
    let (state, limits) =
        (published(state(), Protocol::Tcp, port), Limits { threads: 1, ..Limits::default() });
    let (gateway, packets) =
        gateway_with_options(state, host(1), PublishOptions::default(), limits);
    check(&mut Guest::new(gateway, packets), port).await;
}

#[actix_rt::test]
async fn ports_reserved_for_host_are_never_bound() {
    let reserved = [free_port(), free_port(), free_port()];
    let [configured, reported, free] = reserved.each_ref().map(|(_, port)| *port);
    let ports = [configured, reported, free];
    let state =
        ports.into_iter().fold(state(), |state, port| published(state, Protocol::Tcp, port));
    let state = NetworkState { own_ports: [reported].into(), ..state };
    let publishing = PublishOptions { own_ports: [configured].into(), ..Default::default() };
    let (gateway, packets) = gateway_with_options(state, host(1), publishing, Limits::default());
    let datapath = Arc::clone(gateway.flows.datapath());
    let mut guest = Guest::new(gateway, packets);
    guest.until(|_| (datapath.ports_unserved.load(Ordering::Relaxed) == 2).then_some(())).await;
    check(&mut guest, free).await;
    for port in [configured, reported] {
        TcpListener::bind((Ipv4Addr::LOCALHOST, port))
            .await
            .expect("the reserved port is still free");
    }
}

#[actix_rt::test]
async fn host_local_port_is_bound_only_on_host_that_runs_guest() {
    let reserved = [free_port(), free_port()];
    let [alone, cluster_wide] = reserved.each_ref().map(|(_, port)| *port);
    let mut state = published(state(), Protocol::Tcp, cluster_wide);
    let port = HostPort { protocol: Protocol::Tcp, port: alone, address: Ipv4Addr::LOCALHOST };
    state.directory.ports.insert(port, PortTarget { alone: true, ..target() });
    let at = |own| gateway(state.clone(), host(own));
    {
        let (elsewhere, packets) = at(2);
        check(&mut Guest::new(elsewhere, packets), cluster_wide).await;
        TcpListener::bind((Ipv4Addr::LOCALHOST, alone))
            .await
            .expect("the other host has not bound the port");
    }
    let (here, packets) = at(1);
    check(&mut Guest::new(here, packets), alone).await;
}

/// Whether the connection to `peer` has a keepalive timer, shown as timer type 02 in
/// `/proc/net/tcp`.
fn has_keepalive_timer(peer: SocketAddr) -> bool {
    let SocketAddr::V4(peer) = peer else { panic!("the tests use only IPv4") };
    let peer = format!("{:08X}:{:04X}", u32::from_ne_bytes(peer.ip().octets()), peer.port());
    let connections = std::fs::read_to_string("/proc/net/tcp").unwrap();
    connections.lines().any(|connection| {
        let mut fields = connection.split_whitespace().skip(2);
        fields.next() == Some(peer.as_str())
            && fields.nth(2).is_some_and(|timer| timer.starts_with("02:"))
    })
}

#[actix_rt::test]
async fn tcp_keepalive_is_enabled_on_host_sockets() {
    let (mut guest, peer) = connected().await;
    let callee = peer.local_addr().unwrap();
    guest.until(|_| has_keepalive_timer(callee).then_some(())).await;

    let (_reserved, port) = free_port();
    let (gateway, packets) = gateway(published(state(), Protocol::Tcp, port), host(1));
    let mut guest = Guest::new(gateway, packets);
    guest.listen(80);
    let client = connect(port).await;
    let caller = client.local_addr().unwrap();
    guest.until(|_| has_keepalive_timer(caller).then_some(())).await;
}

/// The client's socket is connected, so it would ignore a reply from any other address.
#[actix_rt::test]
async fn udp_replies_come_from_address_that_client_used() {
    let occupant = Holder::bind("0.0.0.0:0").unwrap();
    let port = occupant.local_addr().unwrap().port();
    drop(occupant);
    let mut state = state();
    let wildcard = HostPort { protocol: Protocol::Udp, port, address: Ipv4Addr::UNSPECIFIED };
    state.directory.ports.insert(wildcard, target());
    let (gateway, mut packets) = gateway(state, host(1));
    for destination in ["127.0.0.1", "127.0.0.2", "::1"] {
        let destination: IpAddr = destination.parse().unwrap();
        let own = if destination.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
        let client = tokio::net::UdpSocket::bind(own).await.unwrap();
        client.connect((destination, port)).await.unwrap();
        let packet = loop {
            // Ignore send errors and retry, because the published port may not be bound yet.
            let _refused = client.send(b"question").await;
            if let Ok(Some((_, _, packet))) = timeout(POLL_INTERVAL, packets.recv()).await {
                break packet;
            }
        };
        assert_eq!(packets::datagram(&packet), Some(b"question".as_slice()));
        let flow = Flow::received(NETWORK, &packet).unwrap();
        let back = Flow { guest: flow.remote, remote: flow.guest, ..flow };
        let answer = packets::udp(&back, b"answer").unwrap();
        gateway.receive(Origin::NicSocket(SOCKET_ID.into()), NETWORK, &answer);
        let mut received = [0; 16];
        let length = loop {
            // Retry, because the socket may still report ECONNREFUSED for datagrams sent before the
            // published port was bound.
            if let Ok(length) = timeout(WAIT_TIMEOUT, client.recv(&mut received)).await.unwrap() {
                break length;
            }
        };
        assert_eq!(&received[..length], b"answer", "{destination}");
        // Discard the duplicates that were sent if the listener started late.
        while packets.try_recv().is_ok() {}
    }
}

#[actix_rt::test]
async fn guest_sees_client_address_when_replies_are_routable() {
    let (gateway, _packets) = gateway(state(), host(1));
    let open_flow = |client: &str| {
        let client = client.parse().unwrap();
        published::connect_to_guest(&gateway.flows, FlowProtocol::Tcp, &target(), Some(client))
            .unwrap()
    };
    let first = open_flow("203.0.113.9:4000");
    assert_eq!(first.flow.remote, "203.0.113.9:4000".parse().unwrap());
    // A second flow from the same client address and port, as if through another published port of
    // the guest, must use the gateway's address as its source.
    let second = open_flow("203.0.113.9:4000");
    assert_eq!(second.flow.remote.ip(), GATEWAY);
    for near in ["127.0.0.1:4000", "172.18.0.9:4000"] {
        assert_eq!(open_flow(near).flow.remote.ip(), GATEWAY, "{near}");
    }
    // A client that is a guest always appears with the gateway's address.
    let third =
        published::connect_to_guest(&gateway.flows, FlowProtocol::Tcp, &target(), None).unwrap();
    assert_eq!(third.flow.remote.ip(), GATEWAY);
    drop(first);
    assert_eq!(open_flow("203.0.113.9:4000").flow.remote.ip(), Ipv4Addr::new(203, 0, 113, 9));
}

#[actix_rt::test]
async fn reply_returns_through_host_that_client_used_last() {
    let (gateway, mut packets) = gateway(state(), host(1));
    let client: SocketAddr = "203.0.113.9:4000".parse().unwrap();
    let here =
        published::connect_to_guest(&gateway.flows, FlowProtocol::Udp, &target(), Some(client));
    let mut here = here.unwrap();
    let flow = here.flow;
    gateway.record_return_path(&host(2), NETWORK, &packets::udp(&flow, b"question").unwrap());
    assert_eq!(here.receive().await, None);
    let back = Flow { guest: flow.remote, remote: flow.guest, ..flow };
    let answer = packets::udp(&back, b"answer").unwrap();
    gateway.receive(Origin::NicSocket(SOCKET_ID.into()), NETWORK, &answer);
    let passed = timeout(WAIT_TIMEOUT, packets.recv()).await.unwrap();
    assert_eq!(passed, Some((NETWORK, Ipv4Addr::new(203, 0, 113, 9), answer)));
}

#[actix_rt::test]
async fn reset_propagates_between_guests_through_published_port() {
    let mut state = state();
    let port = HostPort { protocol: Protocol::Tcp, port: 8080, address: GATEWAY };
    state.directory.ports.insert(port, target());
    let (gateway, packets) = gateway(state, host(1));
    // The guest connects to its own published port.
    let mut guest = Guest::new(gateway, packets);
    let buffer = || SocketBuffer::new(vec![0; 4096]);
    let callee = guest.sockets.add(Socket::new(buffer(), buffer()));
    guest.sockets.get_mut::<Socket>(callee).listen(80).unwrap();
    guest.connect(SocketAddrV4::new(GATEWAY, 8080));
    guest.until(|socket| socket.may_send().then_some(())).await;
    guest.sockets.get_mut::<Socket>(callee).abort();
    guest.until(|socket| (socket.state() == State::Closed).then_some(())).await;
}
