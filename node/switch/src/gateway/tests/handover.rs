//! Tests that flows through a virtual IP move with their client, using switches and their tunnels.

use super::migration::Host;
use super::services::{VIRTUAL_IP, reversed, segment, with_service};
use super::*;
use berth_model::HostId;
use smoltcp::wire::TcpSeqNumber;

const BACKEND: Ipv4Addr = Ipv4Addr::new(172, 18, 0, 3);
const BACKEND_SOCKET_ID: &str = "00000000000000bb";

/// Three hosts, with a mock client and a mock backend that ignore sequence numbers.
struct Cell {
    hosts: Vec<Option<Host>>,
    packets: Packets,
    client_host: usize,
    backend_host: usize,
    client: Flow,
    backend: Flow,
}

impl Cell {
    /// Opens a flow from the client on host 0.
    async fn connect(kind: FlowProtocol, backend_host: usize) -> Cell {
        let (sender, packets) = mpsc::unbounded_channel();
        let mut hosts = Vec::new();
        for _ in 0..3 {
            hosts.push(Some(Host::start(sender.clone()).await));
        }
        let (guest, remote) = ((GUEST, 40_000).into(), (VIRTUAL_IP, 80).into());
        let client = Flow { kind, network: NETWORK, guest, remote };
        let mut cell =
            Cell { hosts, packets, client_host: 0, backend_host, client, backend: client };
        cell.place(0);
        cell.send(
            client,
            &match kind {
                FlowProtocol::Tcp => segment(&reversed(client), |it| it.set_syn(true)),
                FlowProtocol::Udp | FlowProtocol::Echo => message(client, "hello"),
            },
        );
        cell.backend = Flow::received(NETWORK, &cell.next().await).unwrap();
        assert_eq!(
            (cell.backend.guest, cell.backend.remote.ip()),
            ((BACKEND, 80).into(), remote.ip())
        );
        if kind == FlowProtocol::Tcp {
            let accept = segment(&reversed(cell.backend), |it| {
                it.set_syn(true);
                it.set_ack(true);
                it.set_ack_number(TcpSeqNumber(1));
            });
            cell.send(cell.backend, &accept);
            assert!(packets::segment(&cell.next().await).unwrap().syn());
        }
        cell.check_both_directions("at first").await;
        cell
    }

    /// Gives all hosts a state in which the client runs on host `number`.
    fn place(&mut self, number: usize) {
        self.client_host = number;
        let at = |index: usize| self.hosts[index].as_ref().unwrap().tunnel.own();
        let mut state = with_service(state(), &[3]);
        let mut vms = [state.cables[SOCKET_ID].clone(), state.cables[SOCKET_ID].clone()];
        vms[1].container = ContainerId::from_bytes([3; 32]);
        (vms[1].nics[0].address, vms[1].nics[0].mac) = (BACKEND, mac_of(BACKEND));
        let places = [(SOCKET_ID, number), (BACKEND_SOCKET_ID, self.backend_host)];
        for (vm, (_, host)) in vms.iter().zip(places) {
            let (container, nic) = (vm.container, &vm.nics[0]);
            let neighbour = Neighbour { container, mac: nic.mac, names: vec![], at: at(host) };
            state.directory.neighbours.insert((NETWORK, nic.address), neighbour);
        }
        let backends = Arc::make_mut(&mut state.services).backends.values_mut();
        backends.for_each(|backend| backend.at = at(self.backend_host));
        let live =
            || self.hosts.iter().zip(0..).filter_map(|(it, index)| Some((it.as_ref()?, index)));
        state.directory.hosts =
            live().map(|(it, index)| (HostId::from_bytes([index; 16]), it.tunnel.own())).collect();
        for (host, index) in live() {
            let local = vms.iter().zip(places).filter(|(_, (_, at))| *at == usize::from(index));
            let cables = local.map(|(vm, (id, _))| (id.to_owned(), vm.clone())).collect();
            host.follow(NetworkState { cables, ..state.clone() });
        }
    }

    /// Sends a packet from the guest of `flow`.
    fn send(&self, flow: Flow, packet: &[u8]) {
        let (host, socket_id) = match flow.guest_ipv4() {
            GUEST => (self.client_host, SOCKET_ID),
            _ => (self.backend_host, BACKEND_SOCKET_ID),
        };
        let gateway = &self.hosts[host].as_ref().unwrap().gateway;
        gateway.receive(Origin::NicSocket(socket_id.into()), NETWORK, packet);
    }

    async fn next(&mut self) -> Vec<u8> {
        timeout(WAIT_TIMEOUT, self.packets.recv()).await.unwrap().unwrap().2
    }

    /// Answers a probe, and returns the flow and data of any packet. No guest may be reset.
    fn handle(&self, packet: &[u8]) -> (Flow, Vec<u8>) {
        let flow = Flow::received(NETWORK, packet).unwrap();
        let Some(segment) = packets::segment(packet) else {
            return (flow, packets::datagram(packet).unwrap().to_vec());
        };
        assert!(!segment.rst(), "{flow:?} is reset");
        if segment.seq_number() == TcpSeqNumber(0) {
            self.send(flow, &message(flow, ""));
        }
        (flow, segment.payload().to_vec())
    }

    /// The backend sends first, so it cannot learn its path from the client's packet.
    async fn check_both_directions(&mut self, text: &str) {
        for (from, to) in [(self.backend, self.client), (self.client, self.backend)] {
            self.send(from, &message(from, text));
            let started = Instant::now();
            loop {
                assert!(started.elapsed() < WAIT_TIMEOUT, "{text:?} does not reach {to:?}");
                let packet = self.next().await;
                if self.handle(&packet) == (to, text.into()) {
                    break;
                }
            }
        }
    }

    fn flow_count(&self, host: usize) -> u64 {
        self.hosts[host].as_ref().unwrap().datapath.connections.load(Ordering::Relaxed)
    }

    /// Lets the guests answer probes until `is_done` returns true.
    async fn until(&mut self, is_done: impl Fn(&Cell) -> bool) {
        let started = Instant::now();
        while !is_done(self) {
            assert!(started.elapsed() < WAIT_TIMEOUT, "the condition does not become true");
            if let Ok(Some((_, _, packet))) = timeout(POLL_INTERVAL, self.packets.recv()).await {
                self.handle(&packet);
            }
        }
    }

    async fn migrate(&mut self, to: usize) {
        let (from, at) = (self.client_host, self.hosts[to].as_ref().unwrap().tunnel.own());
        self.place(to);
        self.until(|cell| {
            let paths = &cell.hosts[cell.backend_host].as_ref().unwrap().gateway.return_paths;
            (cell.flow_count(from), cell.flow_count(to)) == (0, 2)
                && (cell.backend_host == to || paths.holder(&cell.backend) == Some(at))
        })
        .await;
    }
}

/// Builds a packet from the guest of `flow`. A TCP segment follows a handshake with the number 0.
fn message(flow: Flow, text: &str) -> Vec<u8> {
    if flow.kind == FlowProtocol::Udp {
        return packets::udp(&reversed(flow), text.as_bytes()).unwrap();
    }
    let header = segment(&reversed(flow), |it| {
        it.set_ack(true);
        it.set_seq_number(TcpSeqNumber(1));
        it.set_ack_number(TcpSeqNumber(1));
    });
    let mut packet = [&header, text.as_bytes()].concat();
    let length = packet.len() as u16;
    Ipv4Packet::new_unchecked(&mut packet).set_total_len(length);
    packet
}

#[actix_rt::test]
async fn flow_survives_the_loss_of_its_clients_previous_host() {
    for kind in [FlowProtocol::Tcp, FlowProtocol::Udp] {
        for backend_host in [1, 2] {
            let mut cell = Cell::connect(kind, backend_host).await;
            cell.migrate(1).await;
            cell.hosts[0] = None;
            cell.check_both_directions("later on").await;
        }
    }
}

#[actix_rt::test]
async fn flow_follows_its_client_to_every_host_and_back() {
    for kind in [FlowProtocol::Tcp, FlowProtocol::Udp] {
        let mut cell = Cell::connect(kind, 0).await;
        for (to, text) in [(1, "one"), (2, "two"), (1, "three"), (0, "four")] {
            cell.migrate(to).await;
            cell.check_both_directions(text).await;
        }
    }
}

#[actix_rt::test]
async fn old_host_relays_while_the_new_host_cannot_take_the_connection() {
    let mut cell = Cell::connect(FlowProtocol::Tcp, 2).await;
    let blocker = cell.hosts[1].as_ref().unwrap().gateway.flows.open(cell.backend).unwrap();
    cell.place(1);
    cell.until(|cell| {
        cell.hosts[1].as_ref().unwrap().gateway.return_paths.holder(&cell.client).is_some()
    })
    .await;
    cell.check_both_directions("relayed").await;
    assert_eq!(cell.flow_count(0), 2);
    drop(blocker);
    cell.until(|cell| cell.flow_count(0) == 0).await;
    cell.check_both_directions("moved").await;
}

#[actix_rt::test]
async fn large_segment_arrives_in_pieces_with_valid_checksums() {
    let mut cell = Cell::connect(FlowProtocol::Tcp, 1).await;
    let text = "0123456789".repeat(2000);
    cell.send(cell.client, &message(cell.client, &text));
    let mut received = Vec::new();
    while received.len() < text.len() {
        let packet = cell.next().await;
        let segment = packets::segment(&packet).unwrap();
        assert!(
            packet.len() <= usize::from(MTU)
                && Ipv4Packet::new_unchecked(&packet).verify_checksum()
        );
        assert!(segment.verify_checksum(&VIRTUAL_IP.into(), &BACKEND.into()));
        assert_eq!(segment.seq_number(), TcpSeqNumber(1) + received.len());
        received.extend_from_slice(segment.payload());
    }
    assert!(received == text.as_bytes());
}

#[actix_rt::test]
async fn client_is_reset_when_its_backend_is_removed() {
    let mut cell = Cell::connect(FlowProtocol::Tcp, 1).await;
    let mut state = state();
    state.directory.neighbours.clear();
    cell.hosts[0].as_ref().unwrap().follow(state);
    let packet = cell.next().await;
    let segment = packets::segment(&packet).unwrap();
    assert_eq!(Flow::received(NETWORK, &packet), Some(cell.client));
    assert_eq!((segment.rst(), segment.seq_number()), (true, TcpSeqNumber(1)));
    assert_eq!(cell.flow_count(0), 0);
}

#[actix_rt::test]
async fn guest_that_keeps_sending_is_reset_after_the_gateway_of_its_connection_is_gone() {
    tokio::time::pause();
    let (gateway, mut sent) = gateway(state(), host(1));
    let remote = SocketAddr::from(([198, 51, 100, 1], 443));
    let guest = guest_endpoint_for(remote);
    let flow = Flow { kind: FlowProtocol::Tcp, network: NETWORK, guest, remote };
    gateway.record_return_path(&host(2), NETWORK, &message(reversed(flow), ""));
    let mut resets = Vec::new();
    for _ in 0..3 {
        tokio::time::advance(Duration::from_secs(25)).await;
        gateway.receive(Origin::NicSocket(SOCKET_ID.into()), NETWORK, &message(flow, "again"));
        resets.push(packets::segment(&sent.try_recv().unwrap().2).unwrap().rst());
    }
    assert_eq!(resets, [false, false, true]);
}

#[actix_rt::test]
async fn drained_host_waits_for_a_handover_and_then_resets_both_ends() {
    let mut cell = Cell::connect(FlowProtocol::Tcp, 2).await;
    let _blocker = cell.hosts[1].as_ref().unwrap().gateway.flows.open(cell.backend).unwrap();
    cell.place(1);
    let gateway = Arc::clone(&cell.hosts[0].as_ref().unwrap().gateway);
    assert_eq!(gateway.release(), (0, 1));
    tokio::time::pause();
    tokio::time::advance(crate::gateway::flows::HANDOVER_TIMEOUT).await;
    tokio::time::resume();
    assert_eq!(gateway.release(), (1, 0));
    let mut open = vec![cell.client, cell.backend];
    while !open.is_empty() {
        let packet = cell.next().await;
        if packets::segment(&packet).unwrap().rst() {
            open.retain(|flow| Some(*flow) != Flow::received(NETWORK, &packet));
        }
    }
}

#[actix_rt::test]
async fn backend_keeps_streaming_datagrams_to_a_silent_client_that_has_moved() {
    let mut cell = Cell::connect(FlowProtocol::Udp, 2).await;
    cell.migrate(1).await;
    for _ in 0..8 {
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(20)).await;
        tokio::time::resume();
        cell.send(cell.backend, &message(cell.backend, "news"));
        let packet = cell.next().await;
        assert_eq!(cell.handle(&packet), (cell.client, "news".into()));
    }
}

#[actix_rt::test]
async fn backend_answers_its_client_again_after_a_datagram_that_found_no_return_path() {
    let mut cell = Cell::connect(FlowProtocol::Udp, 2).await;
    cell.hosts[2].as_ref().unwrap().gateway.return_paths.remove(&cell.backend);
    cell.send(cell.backend, &message(cell.backend, "stray"));
    cell.next().await;
    cell.send(cell.client, &message(cell.client, "question"));
    cell.next().await;
    cell.check_both_directions("later on").await;
}
