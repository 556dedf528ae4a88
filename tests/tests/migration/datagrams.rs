//! Numbered UDP datagrams that a container echoes. Nothing repeats a lost datagram, so they show
//! every frame that a migration loses, however long it takes.

use std::collections::BTreeSet;
use std::net::{SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex, MutexGuard};

use berth_tests::docker::Docker;
use berth_tests::wait;

use super::TIMEOUT;

pub const ECHO_PORT: u16 = 7;
/// Maximum number of unanswered datagrams, so that the server's socket never overflows.
const WINDOW: usize = 8;

/// A client that sends datagrams until it is dropped.
pub struct Datagrams(Arc<Mutex<Progress>>);

#[derive(Default)]
struct Progress {
    sent: u64,
    unanswered: BTreeSet<u64>,
}

pub fn start_echo_server(docker: &Docker, container: &str) {
    // AF_INET and SOCK_DGRAM are both 2. Loading Perl's `Socket` module takes seconds under TCG.
    let script = format!(
        "socket(S, 2, 2, 0); bind(S, pack('Snx12', 2, {ECHO_PORT})); \
         while ($peer = recv(S, $data, 64, 0)) {{ send(S, $data, 0, $peer) }}"
    );
    docker.ok(&["exec", "-d", container, "perl", "-e", &script]);
}

impl Datagrams {
    /// Starts the client once the server at `address` responds.
    pub fn start(address: SocketAddr) -> Datagrams {
        let socket = UdpSocket::bind("0.0.0.0:0").expect("a free port");
        socket.connect(address).and_then(|()| socket.set_nonblocking(true)).expect("a route");
        let mut echo = [0; 8];
        wait::until(TIMEOUT, "the echo server responds", || {
            let echoed = socket.send(&0_u64.to_be_bytes()).and_then(|_| socket.recv(&mut echo));
            echoed.map_err(|error| error.to_string())
        });
        let client = Datagrams(Arc::default());
        let shared = Arc::clone(&client.0);
        std::thread::spawn(move || {
            while Arc::strong_count(&shared) > 1 {
                let mut progress = locked(&shared);
                while socket.recv(&mut echo).is_ok() {
                    progress.unanswered.remove(&u64::from_be_bytes(echo));
                }
                if progress.unanswered.len() < WINDOW {
                    let number = progress.sent + 1;
                    progress.sent = number;
                    progress.unanswered.insert(number);
                    // A datagram that cannot be sent stays unanswered.
                    let _ = socket.send(&number.to_be_bytes());
                }
                drop(progress);
                wait::pause();
            }
        });
        client
    }

    /// Waits for the echo of every datagram sent so far, and of the next one.
    pub fn assert_none_lost(&self) {
        let last = locked(&self.0).sent + 1;
        wait::until(TIMEOUT, "every datagram is echoed", || {
            let progress = locked(&self.0);
            let missing: Vec<_> = progress.unanswered.range(..=last).collect();
            if progress.sent >= last && missing.is_empty() {
                return Ok(());
            }
            Err(format!("{missing:?} of {} are lost", progress.sent))
        });
    }
}

fn locked(progress: &Mutex<Progress>) -> MutexGuard<'_, Progress> {
    progress.lock().expect("no thread panics under this lock")
}
