//! Tests of how the gateway handles each kind of packet.

use super::*;
use crate::fabric::packet_filter::ROWS;
use berth_model::HostId;
use berth_model::network::HostAddresses;

const OWN: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);

fn flow(kind: FlowProtocol, to: &str) -> Flow {
    let remote = to.parse().unwrap();
    Flow { kind, network: NETWORK, guest: guest_endpoint_for(remote), remote }
}

/// The target of wildcard port 8080: a guest on another host.
fn target() -> PortTarget {
    let address = Ipv4Addr::new(10, 128, 0, 2);
    PortTarget {
        network: NetworkId::from_bytes([9; 32]),
        subnet: Subnet { address: Ipv4Addr::new(10, 128, 0, 0), prefix: 24 },
        gateway: Ipv4Addr::new(10, 128, 0, 1),
        address,
        port: 80,
        mac: mac_of(address),
        at: host(3),
        alone: false,
    }
}

fn verdict(change: impl FnOnce(&mut NetworkState), kind: FlowProtocol, to: &str) -> FlowVerdict {
    let mut state = state();
    let port = HostPort { protocol: Protocol::Tcp, port: 8080, address: Ipv4Addr::UNSPECIFIED };
    state.directory.ports.insert(port, target());
    state.closed.insert("198.51.100.7".parse().unwrap());
    state.closed_subnets.insert("198.51.100.64/28".parse().unwrap());
    // Host 2 is in this cluster, and host 9 is in another cluster.
    let hosts = [(2, "10.1.0.2"), (9, "10.1.0.9")].map(|(number, second)| {
        let first = host(number).address.ip();
        let all = [first, second.parse().unwrap()].into();
        (HostId::from_bytes([number; 16]), HostAddresses { all, vxlan: None })
    });
    state.directory.hosts = [(HostId::from_bytes([2; 16]), host(2))].into();
    state.directory.addresses = hosts.into();
    change(&mut state);
    let rules = GatewayRules::new(&Fabric::new(Arc::new(state), Some(host(1))), false);
    rules.decide(SOCKET_ID, &flow(kind, to), |address| address == OWN)
}

#[test]
fn flow_verdict_depends_on_destination_and_protocol() {
    let published = || FlowVerdict::Published(target());
    for (kind, to, expected) in [
        (FlowProtocol::Udp, "172.18.0.1:53", FlowVerdict::Dns),
        (FlowProtocol::Tcp, "172.18.0.1:53", FlowVerdict::Dns),
        (FlowProtocol::Echo, "172.18.0.1:0", FlowVerdict::Pong),
        (FlowProtocol::Tcp, "172.18.0.1:8080", published()),
        (FlowProtocol::Tcp, "192.0.2.1:8080", published()),
        (FlowProtocol::Tcp, "192.0.2.2:8080", published()),
        (FlowProtocol::Udp, "172.18.0.1:8080", FlowVerdict::Refused),
        (FlowProtocol::Tcp, "172.18.0.1:22", FlowVerdict::Refused),
        (FlowProtocol::Tcp, "192.0.2.1:22", FlowVerdict::Refused),
        (FlowProtocol::Udp, "192.0.2.2:7950", FlowVerdict::Refused),
        (FlowProtocol::Echo, "192.0.2.2:0", FlowVerdict::Refused),
        (FlowProtocol::Tcp, "10.1.0.2:8080", published()),
        (FlowProtocol::Tcp, "10.1.0.2:22", FlowVerdict::Refused),
        (FlowProtocol::Tcp, "10.1.0.9:8080", FlowVerdict::Refused),
        (FlowProtocol::Tcp, "192.0.2.9:22", FlowVerdict::Refused),
        (FlowProtocol::Tcp, "198.51.100.7:7900", FlowVerdict::Refused),
        (FlowProtocol::Tcp, "198.51.100.70:80", FlowVerdict::Refused),
        (FlowProtocol::Tcp, "0.1.2.3:80", FlowVerdict::Refused),
        (FlowProtocol::Tcp, "127.0.0.1:80", FlowVerdict::Refused),
        (FlowProtocol::Tcp, "169.254.169.254:80", FlowVerdict::Refused),
        (FlowProtocol::Tcp, "168.63.129.16:80", FlowVerdict::Refused),
        (FlowProtocol::Tcp, "100.100.100.200:80", FlowVerdict::Refused),
        (FlowProtocol::Tcp, "192.0.0.192:80", FlowVerdict::Refused),
        (FlowProtocol::Udp, "240.0.0.1:80", FlowVerdict::Refused),
        (FlowProtocol::Tcp, "203.0.113.9:443", FlowVerdict::Outside),
        (FlowProtocol::Udp, "203.0.113.9:443", FlowVerdict::Outside),
        (FlowProtocol::Echo, "203.0.113.9:0", FlowVerdict::Outside),
        (FlowProtocol::Udp, "[fd00:1::ac12:1]:53", FlowVerdict::Dns),
        (FlowProtocol::Echo, "[fd00:1::ac12:1]:0", FlowVerdict::Pong),
        (FlowProtocol::Tcp, "[fd00:1::ac12:1]:8080", published()),
        (FlowProtocol::Tcp, "[fd00:1::ac12:1]:22", FlowVerdict::Refused),
        (FlowProtocol::Tcp, "[::1]:80", FlowVerdict::Refused),
        (FlowProtocol::Tcp, "[::ffff:203.0.113.9]:80", FlowVerdict::Refused),
        (FlowProtocol::Tcp, "[fe80::1]:80", FlowVerdict::Refused),
        (FlowProtocol::Udp, "[ff02::1]:80", FlowVerdict::Refused),
        (FlowProtocol::Tcp, "[fd00:ec2::254]:80", FlowVerdict::Refused),
        (FlowProtocol::Tcp, "[64:ff9b::a9fe:a9fe]:80", FlowVerdict::Refused),
        (FlowProtocol::Tcp, "[64:ff9b::cb00:7109]:443", FlowVerdict::Outside),
        (FlowProtocol::Tcp, "[2001:db8::9]:443", FlowVerdict::Outside),
    ] {
        assert_eq!(verdict(|_| {}, kind, to), expected, "{kind:?} to {to}");
    }
}

#[test]
fn host_gateway_serves_only_ports_published_on_every_address() {
    let publish_on_one_address = |state: &mut NetworkState| {
        for (address, port) in [(Ipv4Addr::LOCALHOST, 8081), (OWN, 8082)] {
            let port = HostPort { protocol: Protocol::Tcp, port, address };
            state.directory.ports.insert(port, target());
        }
    };
    for (kind, port, expected) in [
        (FlowProtocol::Tcp, 8080, FlowVerdict::Published(target())),
        (FlowProtocol::Echo, 0, FlowVerdict::Pong),
        (FlowProtocol::Udp, 8080, FlowVerdict::Refused),
        (FlowProtocol::Udp, 53, FlowVerdict::Refused),
        (FlowProtocol::Tcp, 22, FlowVerdict::Refused),
        (FlowProtocol::Tcp, 8081, FlowVerdict::Refused),
        (FlowProtocol::Tcp, 8082, FlowVerdict::Refused),
    ] {
        let to = format!("169.254.1.2:{port}");
        assert_eq!(verdict(publish_on_one_address, kind, &to), expected, "{kind:?} to {to}");
    }
}

#[test]
fn internal_network_allows_only_dns() {
    let internal = |state: &mut NetworkState| {
        state.directory.networks.get_mut(&NETWORK).unwrap().internal = true;
    };
    assert_eq!(verdict(internal, FlowProtocol::Udp, "172.18.0.1:53"), FlowVerdict::Dns);
    assert_eq!(verdict(internal, FlowProtocol::Tcp, "172.18.0.1:8080"), FlowVerdict::Refused);
    assert_eq!(verdict(internal, FlowProtocol::Tcp, "169.254.1.2:8080"), FlowVerdict::Refused);
    assert_eq!(verdict(internal, FlowProtocol::Tcp, "203.0.113.9:443"), FlowVerdict::Refused);
}

#[test]
fn gateway_enforces_each_trust_level() {
    for row in ROWS {
        let set_trust = |state: &mut NetworkState| {
            state.directory.networks.get_mut(&NETWORK).unwrap().trust = row.trust;
        };
        let passes = |kind, to| verdict(set_trust, kind, to) != FlowVerdict::Refused;
        assert_eq!(passes(FlowProtocol::Tcp, "203.0.113.9:443"), row.out, "{row:?}");
        assert_eq!(passes(FlowProtocol::Tcp, "172.18.0.1:8080"), row.out, "{row:?}");
        assert_eq!(passes(FlowProtocol::Tcp, "169.254.1.2:8080"), row.out, "{row:?}");
        assert_eq!(
            passes(FlowProtocol::Udp, "172.18.0.1:53"),
            row.trust != Trust::Closed,
            "{row:?}"
        );
    }
}

#[test]
fn spoofed_ipv6_source_is_refused() {
    let state = Arc::new(state());
    let rules = GatewayRules::new(&Fabric::new(state, Some(host(1))), false);
    let mut flow = flow(FlowProtocol::Tcp, "[2001:db8::9]:443");
    assert_eq!(rules.decide(SOCKET_ID, &flow, |_| false), FlowVerdict::Outside);
    // A spoofed source address: the prefix is wrong, but the last four bytes are the guest's, so
    // replies would still reach the guest.
    flow.guest = "[fd00:2::ac12:2]:40000".parse().unwrap();
    assert_eq!(rules.decide(SOCKET_ID, &flow, |_| false), FlowVerdict::Refused);
}

#[test]
fn published_ports_stay_reachable_without_egress() {
    let closed = |state: &mut NetworkState| state.way_out = false;
    assert_eq!(verdict(closed, FlowProtocol::Tcp, "203.0.113.9:443"), FlowVerdict::Refused);
    assert_eq!(
        verdict(closed, FlowProtocol::Tcp, "172.18.0.1:8080"),
        FlowVerdict::Published(target())
    );
}

/// Sends a guest's packet to a new gateway and returns the reply.
async fn reply_to(packet: &[u8]) -> Vec<u8> {
    let (gateway, mut packets) = gateway(state(), host(1));
    gateway.receive(Origin::NicSocket(SOCKET_ID.into()), NETWORK, packet);
    timeout(WAIT_TIMEOUT, packets.recv()).await.expect("no answer").unwrap().2
}

/// Returns a flow with swapped endpoints, so that the packet builders produce packets from the
/// guest.
fn from_guest(kind: FlowProtocol, to: impl Into<SocketAddr>) -> Flow {
    let to = to.into();
    Flow { kind, network: NETWORK, guest: to, remote: guest_endpoint_for(to) }
}

#[actix_rt::test]
async fn dns_resolves_over_udp_and_tcp() {
    // A query with id 7 for the A record of `web`.
    let mut query = vec![0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    query.extend_from_slice(b"\x03web\0\0\x01\0\x01");
    let packet = from_guest(FlowProtocol::Udp, SocketAddrV4::new(GATEWAY, 53));
    let answer = reply_to(&packets::udp(&packet, &query).unwrap()).await;
    assert!(packets::datagram(&answer).unwrap().ends_with(&[172, 18, 0, 3]));

    let mut guest = Guest::with_own_gateway();
    guest.connect(SocketAddrV4::new(GATEWAY, 53));
    guest.until(|socket| socket.may_send().then_some(())).await;
    let mut received = Vec::new();
    let mut with_length = vec![0, u8::try_from(query.len()).unwrap()];
    with_length.extend(query);
    guest.until(|socket| socket.send_slice(&with_length).ok()).await;
    guest
        .until(|socket| {
            if socket.can_recv() {
                let taken = socket.recv(|bytes| {
                    received.extend_from_slice(bytes);
                    (bytes.len(), ())
                });
                taken.unwrap();
            }
            received.ends_with(&[172, 18, 0, 3]).then_some(())
        })
        .await;
}

#[actix_rt::test]
async fn gateway_answers_pings() {
    let packet = from_guest(FlowProtocol::Echo, SocketAddrV4::new(GATEWAY, 0));
    let ping = Icmpv4Repr::EchoRequest { ident: 9, seq_no: 4, data: b"data" };
    let checksums = phy::ChecksumCapabilities::default();
    let packet = packets::packet(&packet, IpProtocol::Icmp, ping.buffer_len(), |buffer| {
        ping.emit(&mut Icmpv4Packet::new_unchecked(buffer), &checksums);
    });
    let answer = reply_to(&packet.unwrap()).await;
    let answer = Ipv4Packet::new_checked(answer.as_slice()).unwrap();
    assert_eq!((answer.src_addr(), answer.dst_addr()), (GATEWAY, GUEST));
    let pong = Icmpv4Packet::new_checked(answer.payload()).unwrap();
    let expected = Icmpv4Repr::EchoReply { ident: 9, seq_no: 4, data: b"data" };
    assert_eq!(Icmpv4Repr::parse(&pong, &checksums).unwrap(), expected);
}

#[actix_rt::test]
async fn guest_reaches_outside_over_ipv6() {
    let listener = TcpListener::bind("[::1]:0").await.unwrap();
    let mut guest = Guest::with_own_gateway();
    guest.connect(listener.local_addr().unwrap());
    guest.until(|socket| socket.may_send().then_some(())).await;
    let (mut peer, _) = listener.accept().await.unwrap();
    peer.write_all(b"hello").await.unwrap();
    let mut received = [0; 5];
    guest.until(|socket| (socket.recv_slice(&mut received) == Ok(5)).then_some(())).await;
    assert_eq!(&received, b"hello");
}

/// Includes a datagram that needs fragmentation in both directions.
#[actix_rt::test]
async fn udp_datagrams_are_relayed_in_both_directions() {
    for (own, length) in [("127.0.0.1:0", 8), ("127.0.0.1:0", 40_000), ("[::1]:0", 1000)] {
        let peer = tokio::net::UdpSocket::bind(own).await.unwrap();
        let address = peer.local_addr().unwrap();
        let (gateway, mut packets) = gateway(state(), host(1));
        let content: Vec<u8> = (0..length).map(byte).collect();
        let question = packets::udp(&from_guest(FlowProtocol::Udp, address), &content).unwrap();
        let send =
            |part: &[u8]| gateway.receive(Origin::NicSocket(SOCKET_ID.into()), NETWORK, part);
        fragments::fragment(&question, send).unwrap();
        let mut buffer = vec![0; 65_535];
        let received = timeout(WAIT_TIMEOUT, peer.recv_from(&mut buffer)).await.unwrap();
        let (received_length, client) = received.unwrap();
        assert!(buffer[..received_length] == content, "{received_length} of {length} bytes");
        peer.send_to(&content, client).await.unwrap();
        let parts = Fragments::default();
        let answer = loop {
            let (_, to, part) = timeout(WAIT_TIMEOUT, packets.recv()).await.unwrap().unwrap();
            assert_eq!(to, GUEST);
            if let Some(complete) = parts.reassemble(NETWORK, &part).unwrap() {
                break complete.into_owned();
            }
        };
        let flow = Flow::received(NETWORK, &answer).unwrap();
        assert_eq!((flow.guest, flow.remote), (guest_endpoint_for(address), address));
        assert!(packets::datagram(&answer) == Some(content.as_slice()), "{length} bytes");
    }
}

#[actix_rt::test]
async fn guest_that_exhausts_flow_budget_does_not_affect_other_guests() {
    let (listener, address) = server().await;
    let (web, socket_id) = (Ipv4Addr::new(172, 18, 0, 4), "00000000000000bb");
    let mut state = state();
    let mut other = state.cables[SOCKET_ID].clone();
    (other.nics[0].address, other.nics[0].mac) = (web, mac_of(web));
    state.cables.insert(socket_id.to_owned(), other);
    let limits = Limits { connections: 100, ..Limits::default() };
    let (gateway, _packets) =
        gateway_with_options(state, host(1), PublishOptions::default(), limits);
    let open = |guest: Ipv4Addr, port: u16| {
        let guest = SocketAddr::new(guest.into(), port);
        gateway.flows.open(Flow {
            kind: FlowProtocol::Tcp,
            network: NETWORK,
            guest,
            remote: address.into(),
        })
    };
    let spent: Vec<_> = (1..u16::MAX).map_while(|port| open(GUEST, port)).collect();
    assert_eq!(spent.len(), 100);
    assert!(open(GUEST, u16::MAX).is_none());
    assert!(open(web, 1).is_some());
    drop((spent, listener));
    assert!(open(GUEST, u16::MAX).is_some());
}

#[actix_rt::test]
async fn removing_guest_resets_open_connections() {
    let (mut guest, mut peer) = connected().await;
    guest.device.gateway.follow(&Fabric::new(Arc::default(), Some(host(1))));
    let error = timeout(WAIT_TIMEOUT, peer.read_u8()).await.unwrap().unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
    let datapath = Arc::clone(guest.device.gateway.flows.datapath());
    guest.until(|_| (datapath.connections.load(Ordering::Relaxed) == 0).then_some(())).await;
}
