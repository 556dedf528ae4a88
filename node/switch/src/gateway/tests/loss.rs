//! Tests of TCP under packet loss and long pauses, in simulated time. The guest connects to itself
//! through a published port, so the gateway both accepts and opens a connection, or through a virtual IP.

use super::services::{VIRTUAL_IP, with_service};
use super::*;
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;

const PORT: SocketAddrV4 = SocketAddrV4::new(GATEWAY, 8080);
const SERVICE: SocketAddrV4 = SocketAddrV4::new(VIRTUAL_IP, 80);

/// One end of a connection, which sends the test pattern and checks the pattern that it receives.
#[derive(Clone, Copy, Default)]
struct End {
    length: usize,
    /// Sends only after the other end has closed its direction.
    waits: bool,
    reads_after: Duration,
    sent: usize,
    received: usize,
    has_read_all: bool,
}

impl End {
    fn sending(length: usize) -> End {
        End { length, ..End::default() }
    }

    fn answering(length: usize) -> End {
        End { waits: true, ..End::sending(length) }
    }

    fn step(&mut self, socket: &mut Socket<'static>, elapsed: Duration) {
        while socket.can_recv() && elapsed >= self.reads_after {
            let mut buffer = [0; 4096];
            let length = socket.recv_slice(&mut buffer).unwrap();
            assert!((self.received..).zip(&buffer[..length]).all(|(at, found)| byte(at) == *found));
            self.received += length;
        }
        self.has_read_all |= socket.recv(|_| (0, ())) == Err(RecvError::Finished);
        while socket.can_send() && (self.has_read_all || !self.waits) {
            let data: Vec<u8> = (self.sent..self.length).take(4096).map(byte).collect();
            self.sent += socket.send_slice(&data).unwrap();
            if self.sent == self.length {
                socket.close();
            }
        }
    }
}

/// Runs a client and a server until both have all data and the gateway has closed their flows.
/// Returns the time until they had all data, and the TCP states that they were in.
async fn exchange(
    (to, mut ends): (SocketAddrV4, [End; 2]),
    loses: Loss,
    case: &str,
) -> (Duration, BTreeSet<String>) {
    let mut state = with_service(state(), &[2]);
    let port = HostPort { protocol: Protocol::Tcp, port: PORT.port(), address: GATEWAY };
    let frontends = Arc::make_mut(&mut state.services).frontends.values_mut();
    frontends.for_each(|frontend| frontend.ports.push((port, 80)));
    // Only the guest uses the port, so the host must not listen on it.
    let publishing = PublishOptions { own_ports: [PORT.port()].into(), ..Default::default() };
    let (gateway, packets) = gateway_with_options(state, host(1), publishing, Limits::default());
    let mut guest = Guest::new(Arc::clone(&gateway), packets);
    guest.device.loses = loses;
    let buffer = || SocketBuffer::new(vec![0; 64 << 10]);
    let handles = [guest.socket, guest.sockets.add(Socket::new(buffer(), buffer()))];
    guest.sockets.get_mut::<Socket>(handles[1]).listen(80).unwrap();
    guest.connect(to);
    let (started, mut states) = (Instant::now(), BTreeSet::new());
    let step = |sockets: &mut SocketSet<'static>| {
        for (end, handle) in ends.iter_mut().zip(handles) {
            let socket = sockets.get_mut::<Socket>(handle);
            let before = socket.state();
            end.step(socket, started.elapsed());
            states.extend([before, socket.state()].map(|state| state.to_string()));
        }
        ends.iter().all(|end| end.has_read_all).then(|| started.elapsed())
    };
    let took = guest.run(10 * WAIT_TIMEOUT, step).await;
    let [client, server] = ends;
    assert_eq!([client.received, server.received], [server.length, client.length], "{case}");
    let open = &gateway.flows.datapath().connections;
    let closed =
        guest.run(10 * WAIT_TIMEOUT, |_| (open.load(Ordering::Relaxed) == 0).then_some(()));
    assert!(closed.await.is_some(), "{case}: a flow stays open");
    (took.unwrap_or_else(|| panic!("{case}: a stream does not end")), states)
}

/// On both paths, the client closes first, the server closes first, and both close at once.
fn close_orders() -> Vec<(SocketAddrV4, [End; 2])> {
    let (first, second) = (End::sending(9000), End::answering(9000));
    let orders = [[first, second], [second, first], [first, first]];
    [PORT, SERVICE].into_iter().flat_map(|to| orders.map(|ends| (to, ends))).collect()
}

fn is_from_guest(packet: &[u8]) -> bool {
    Ipv4Packet::new_unchecked(packet).src_addr() == GUEST
}

/// Returns the number of packets of an exchange without loss.
async fn packet_count(ends: (SocketAddrV4, [End; 2])) -> usize {
    let count = Rc::new(Cell::new(0));
    let counted = Rc::clone(&count);
    exchange(ends, Box::new(move |_| counted.replace(counted.get() + 1) == usize::MAX), "").await;
    count.get()
}

#[actix_rt::test]
async fn loss_of_any_one_packet_delays_a_connection_by_seconds_at_most() {
    tokio::time::pause();
    let mut states = BTreeSet::new();
    for (order, ends) in close_orders().into_iter().enumerate() {
        for lost in 0..packet_count(ends).await {
            let (mut numbers, case) = (0.., format!("order {order}, packet {lost}"));
            let loses = Box::new(move |_: &[u8]| numbers.next() == Some(lost));
            let (took, seen) = exchange(ends, loses, &case).await;
            assert!(took < Duration::from_secs(5), "{case}: {took:?}");
            states.extend(seen);
        }
    }
    for state in ["FIN-WAIT-1", "FIN-WAIT-2", "CLOSE-WAIT", "LAST-ACK", "TIME-WAIT"] {
        assert!(states.contains(state), "{state} is not in {states:?}");
    }
}

#[actix_rt::test]
async fn established_connection_survives_a_long_pause_at_any_packet() {
    const HANDSHAKES: usize = 6;
    const PAUSE: Duration = Duration::from_secs(100);
    tokio::time::pause();
    for (order, ends) in close_orders().into_iter().enumerate() {
        for first in 0..packet_count(ends).await - HANDSHAKES {
            let (mut numbers, mut paused_at, mut is_established) = (0.., None, false);
            let loses = Box::new(move |packet: &[u8]| {
                // The client's first ACK completes the second handshake.
                let segment = packets::segment(packet).unwrap();
                let is_ack = segment.src_port() == 40_000 && segment.ack() && is_from_guest(packet);
                let was_established = is_established;
                is_established |= is_ack;
                if was_established && numbers.next() == Some(first) {
                    paused_at = Some(Instant::now());
                }
                paused_at.is_some_and(|at| at.elapsed() < PAUSE)
            });
            exchange(ends, loses, &format!("order {order}, packet {first}")).await;
        }
    }
}

#[actix_rt::test]
async fn half_closed_download_is_intact_despite_random_loss() {
    tokio::time::pause();
    for seed in 0..20 {
        let mut rng = StdRng::seed_from_u64(seed);
        let loses = Box::new(move |_: &[u8]| rng.random_ratio(1, 20));
        exchange(
            (PORT, [End::sending(20), End::answering(200_000)]),
            loses,
            &format!("seed {seed}"),
        )
        .await;
    }
}

#[actix_rt::test]
async fn download_through_a_rate_limit_that_drops_packets_gets_a_third_of_the_rate() {
    const RATE: f64 = 200_000.0;
    tokio::time::pause();
    let (mut tokens, mut filled_at) = (0.0, Instant::now());
    let loses = Box::new(move |packet: &[u8]| {
        let is_to_client =
            packets::segment(packet).unwrap().dst_port() == 40_000 && !is_from_guest(packet);
        let elapsed = std::mem::replace(&mut filled_at, Instant::now()).elapsed();
        tokens = f64::min(tokens + RATE * elapsed.as_secs_f64(), RATE / 4.0);
        let length = if is_to_client { packet.len() as f64 } else { 0.0 };
        let is_lost = tokens < length;
        tokens -= if is_lost { 0.0 } else { length };
        is_lost
    });
    let (took, _) =
        exchange((PORT, [End::sending(20), End::answering(1_000_000)]), loses, "").await;
    assert!(took < Duration::from_secs(15), "{took:?}");
}

#[actix_rt::test]
async fn reader_that_returns_after_minutes_gets_its_data_despite_a_lost_window_update() {
    const PAUSE: Duration = Duration::from_secs(200);
    tokio::time::pause();
    let client = End { reads_after: PAUSE, ..End::sending(20) };
    let (started, lost) = (Instant::now(), PAUSE..PAUSE + Duration::from_secs(1));
    let loses = Box::new(move |_: &[u8]| lost.contains(&started.elapsed()));
    let (took, _) = exchange((PORT, [client, End::answering(300_000)]), loses, "").await;
    assert!(took < PAUSE + Duration::from_secs(15), "{took:?}");
}
