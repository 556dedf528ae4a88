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

/// A port of loopback that stays free for this test while the socket lives.
pub(super) fn free_port() -> (tokio::net::TcpSocket, u16) {
    let (reserved, address) = berth_node_base::testing::reserved_port();
    (reserved, address.port())
}

async fn connect(port: u16) -> TcpStream {
    let tried = async {
        loop {
            match TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await {
                Ok(stream) => return stream,
                Err(_) => sleep(PAUSE).await,
            }
        }
    };
    timeout(WAIT_TIMEOUT, tried).await.expect("nobody serves the port")
}

/// Checks a request and response between a client and the guest through `port`.
async fn check(guest: &mut Guest, port: u16) {
    kernel::choose_stack(&guest.wire.gateway).await;
    guest.listen(80);
    let client = actix_rt::spawn(async move {
        let mut stream = connect(port).await;
        stream.write_all(b"question").await.unwrap();
        let mut answer = [0; 6];
        stream.read_exact(&mut answer).await.unwrap();
        answer
    });
    let mut heard = Vec::new();
    let caller = guest
        .until(|socket| {
            if socket.can_recv() {
                socket
                    .recv(|bytes| {
                        heard.extend_from_slice(bytes);
                        (bytes.len(), ())
                    })
                    .unwrap();
            }
            (heard.len() == 8).then(|| {
                socket.send_slice(b"answer").unwrap();
                socket.remote_endpoint().unwrap().addr
            })
        })
        .await;
    // The guest could not reply to a loopback client, so it sees the gateway's address.
    assert_eq!((caller, heard.as_slice()), (IpAddress::Ipv4(GATEWAY), b"question".as_slice()));
    assert_eq!(&client.await.unwrap(), b"answer");
}

#[actix_rt::test]
pub(super) async fn a_port_leads_to_the_guest() {
    let (_reserved, port) = free_port();
    let (gateway, packets) = gateway(published(state(), Protocol::Tcp, port), host(1));
    check(&mut Guest::new(gateway, packets), port).await;
}

#[actix_rt::test]
pub(super) async fn a_port_is_served_by_another_host() {
    let (_reserved, port) = free_port();
    let (own, mut to_others) = gateway(state(), host(1));
    let mut elsewhere = published(NetworkState::default(), Protocol::Tcp, port);
    elsewhere.way_out = true;
    let (serving, mut from_serving) = gateway(elsewhere, host(2));
    kernel::choose_stack(&serving).await;
    let (sender, packets) = mpsc::unbounded_channel();
    let guests = Arc::clone(&own);
    actix_rt::spawn(async move {
        loop {
            tokio::select! {
                Some((network, to, packet)) = from_serving.recv() => {
                    guests.passes(&host(2), network, &packet);
                    let _ended = sender.send((network, to, packet));
                }
                Some((network, _, packet)) = to_others.recv() => {
                    serving.take(Origin::Host, network, &packet);
                }
                else => return,
            }
        }
    });
    check(&mut Guest::new(own, packets), port).await;
}

#[actix_rt::test]
async fn a_port_that_is_taken_is_served_once_it_is_free() {
    let (holder, address) = server().await;
    let port = address.port();
    let (gateway, packets) = gateway(published(state(), Protocol::Tcp, port), host(1));
    let wires = Arc::clone(gateway.flows.wires());
    let mut guest = Guest::new(gateway, packets);
    let unserved = || wires.ports_unserved.load(Ordering::Relaxed);
    guest.until(|_| (unserved() == 1).then_some(())).await;
    drop(holder);
    guest.until(|_| (unserved() == 0).then_some(())).await;
    check(&mut guest, port).await;
}

#[actix_rt::test]
async fn a_port_that_the_host_needs_is_served_for_nobody() {
    let reserved = [free_port(), free_port(), free_port()];
    let [configured, told, free] = reserved.each_ref().map(|(_, port)| *port);
    let ports = [configured, told, free];
    let state =
        ports.into_iter().fold(state(), |state, port| published(state, Protocol::Tcp, port));
    let state = NetworkState { own_ports: [told].into(), ..state };
    let publishing = PublishOptions { own_ports: [configured].into(), ..Default::default() };
    let (gateway, packets) = serving(state, host(1), publishing);
    let wires = Arc::clone(gateway.flows.wires());
    let mut guest = Guest::new(gateway, packets);
    guest.until(|_| (wires.ports_unserved.load(Ordering::Relaxed) == 2).then_some(())).await;
    check(&mut guest, free).await;
    for port in [configured, told] {
        TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await.expect("whoever needs it has it");
    }
}

#[actix_rt::test]
async fn a_port_that_another_host_serves_alone_stays_free() {
    let reserved = [free_port(), free_port()];
    let [alone, every] = reserved.each_ref().map(|(_, port)| *port);
    let mut state = published(state(), Protocol::Tcp, every);
    let port = HostPort { protocol: Protocol::Tcp, port: alone, address: Ipv4Addr::LOCALHOST };
    state.directory.ports.insert(port, PortTarget { alone: true, ..target() });
    let at = |own| gateway(state.clone(), host(own));
    {
        let (elsewhere, packets) = at(2);
        check(&mut Guest::new(elsewhere, packets), every).await;
        TcpListener::bind((Ipv4Addr::LOCALHOST, alone)).await.expect("nobody serves it");
    }
    let (here, packets) = at(1);
    check(&mut Guest::new(here, packets), alone).await;
}

/// Whether the connection to `peer` has a keepalive timer, shown as timer type 02 in
/// `/proc/net/tcp`.
fn is_asked(peer: SocketAddr) -> bool {
    let SocketAddr::V4(peer) = peer else { panic!("the tests speak IPv4") };
    let peer = format!("{:08X}:{:04X}", u32::from_ne_bytes(peer.ip().octets()), peer.port());
    let connections = std::fs::read_to_string("/proc/net/tcp").unwrap();
    connections.lines().any(|connection| {
        let mut fields = connection.split_whitespace().skip(2);
        fields.next() == Some(peer.as_str())
            && fields.nth(2).is_some_and(|timer| timer.starts_with("02:"))
    })
}

#[actix_rt::test]
async fn a_far_end_that_is_silent_is_asked_whether_it_is_there() {
    let (mut guest, peer) = connected().await;
    let called = peer.local_addr().unwrap();
    guest.until(|_| is_asked(called).then_some(())).await;

    let (_reserved, port) = free_port();
    let (gateway, packets) = gateway(published(state(), Protocol::Tcp, port), host(1));
    let mut guest = Guest::new(gateway, packets);
    guest.listen(80);
    let client = connect(port).await;
    let caller = client.local_addr().unwrap();
    guest.until(|_| is_asked(caller).then_some(())).await;
}

/// The client's socket is connected, so it would ignore a reply from any other address.
#[actix_rt::test]
async fn datagrams_reach_the_guest_and_answers_come_from_whom_the_client_asked() {
    let holder = Holder::bind("0.0.0.0:0").unwrap();
    let port = holder.local_addr().unwrap().port();
    drop(holder);
    let mut state = state();
    let every = HostPort { protocol: Protocol::Udp, port, address: Ipv4Addr::UNSPECIFIED };
    state.directory.ports.insert(every, target());
    let (gateway, mut packets) = gateway(state, host(1));
    for asked in ["127.0.0.1", "127.0.0.2", "::1"] {
        let asked: IpAddr = asked.parse().unwrap();
        let own = if asked.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
        let client = tokio::net::UdpSocket::bind(own).await.unwrap();
        client.connect((asked, port)).await.unwrap();
        let packet = loop {
            // The listener may not be bound yet.
            let _refused = client.send(b"question").await;
            if let Ok(Some((_, _, packet))) = timeout(PAUSE, packets.recv()).await {
                break packet;
            }
        };
        assert_eq!(packets::datagram(&packet), Some(b"question".as_slice()));
        let flow = Flow::received(NETWORK, &packet).unwrap();
        let back = Flow { guest: flow.remote, remote: flow.guest, ..flow };
        let answer = packets::udp(&back, b"answer").unwrap();
        gateway.take(Origin::Cable(CABLE.into()), NETWORK, &answer);
        let mut heard = [0; 16];
        let length = loop {
            // The socket may still report ECONNREFUSED for the first datagrams.
            if let Ok(length) = timeout(WAIT_TIMEOUT, client.recv(&mut heard)).await.unwrap() {
                break length;
            }
        };
        assert_eq!(&heard[..length], b"answer", "{asked}");
        // Discard the duplicates that were sent if the listener started late.
        while packets.try_recv().is_ok() {}
    }
}

#[actix_rt::test]
async fn a_guest_sees_its_client_where_it_can_answer_it() {
    let (gateway, _packets) = gateway(state(), host(1));
    let speak = |client: &str| {
        let client = client.parse().unwrap();
        published::connect_to_guest(&gateway.flows, FlowProtocol::Tcp, &target(), Some(client))
            .unwrap()
    };
    let first = speak("203.0.113.9:4000");
    assert_eq!(first.flow.remote, "203.0.113.9:4000".parse().unwrap());
    // A second flow from this client endpoint, as through another published port of the guest.
    let second = speak("203.0.113.9:4000");
    assert_eq!(second.flow.remote.ip(), GATEWAY);
    for near in ["127.0.0.1:4000", "172.18.0.9:4000"] {
        assert_eq!(speak(near).flow.remote.ip(), GATEWAY, "{near}");
    }
    // A client that is a guest always appears with the gateway's address.
    let third =
        published::connect_to_guest(&gateway.flows, FlowProtocol::Tcp, &target(), None).unwrap();
    assert_eq!(third.flow.remote.ip(), GATEWAY);
    drop(first);
    assert_eq!(speak("203.0.113.9:4000").flow.remote.ip(), Ipv4Addr::new(203, 0, 113, 9));
}

#[actix_rt::test]
async fn a_client_is_answered_by_the_host_that_it_spoke_to_last() {
    let (gateway, mut packets) = gateway(state(), host(1));
    let client: SocketAddr = "203.0.113.9:4000".parse().unwrap();
    let here =
        published::connect_to_guest(&gateway.flows, FlowProtocol::Udp, &target(), Some(client));
    let mut here = here.unwrap();
    let flow = here.flow;
    gateway.passes(&host(2), NETWORK, &packets::udp(&flow, b"question").unwrap());
    assert_eq!(here.hear().await, None);
    let back = Flow { guest: flow.remote, remote: flow.guest, ..flow };
    let answer = packets::udp(&back, b"answer").unwrap();
    gateway.take(Origin::Cable(CABLE.into()), NETWORK, &answer);
    let passed = timeout(WAIT_TIMEOUT, packets.recv()).await.unwrap();
    assert_eq!(passed, Some((NETWORK, Ipv4Addr::new(203, 0, 113, 9), answer)));
}

#[actix_rt::test]
async fn a_reset_goes_through_a_port_that_a_guest_called() {
    let mut state = state();
    let port = HostPort { protocol: Protocol::Tcp, port: 8080, address: GATEWAY };
    state.directory.ports.insert(port, target());
    let (gateway, packets) = gateway(state, host(1));
    // The guest connects to its own published port.
    let mut guest = Guest::new(gateway, packets);
    let buffer = || SocketBuffer::new(vec![0; 4096]);
    let called = guest.sockets.add(Socket::new(buffer(), buffer()));
    guest.sockets.get_mut::<Socket>(called).listen(80).unwrap();
    guest.call(SocketAddrV4::new(GATEWAY, 8080));
    guest.until(|socket| socket.may_send().then_some(())).await;
    guest.sockets.get_mut::<Socket>(called).abort();
    guest.until(|socket| (socket.state() == State::Closed).then_some(())).await;
}
