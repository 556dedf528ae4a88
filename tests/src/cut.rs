//! A proxy to a Docker endpoint that cuts each connection after a number of bytes.

use std::io::{self, Read as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use crate::docker::Docker;

pub struct CutConnections {
    /// A Docker client that connects through the proxy.
    pub docker: Docker,
    address: SocketAddr,
    is_closed: Arc<AtomicBool>,
}

impl CutConnections {
    /// Starts a proxy to `docker`'s endpoint that cuts a connection once either direction has
    /// carried `bytes`.
    pub fn after(bytes: u64, docker: &Docker) -> CutConnections {
        let endpoint = docker.host.trim_start_matches("tcp://").to_owned();
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("a bound socket");
        let is_closed = Arc::new(AtomicBool::new(false));
        let closed = Arc::clone(&is_closed);
        thread::spawn(move || {
            let clients = listener.incoming().map_while(Result::ok);
            for client in clients.take_while(|_| !closed.load(Ordering::Relaxed)) {
                let server = TcpStream::connect(&endpoint).expect("the endpoint listens");
                let (client, server) = (Arc::new(client), Arc::new(server));
                for (from, to) in [(Arc::clone(&client), Arc::clone(&server)), (server, client)] {
                    thread::spawn(move || forward(&from, &to, bytes));
                }
            }
        });
        let docker = Docker { host: format!("tcp://{address}"), ..docker.clone() };
        CutConnections { docker, address, is_closed }
    }
}

fn forward(from: &TcpStream, mut to: &TcpStream, bytes: u64) {
    let is_cut = io::copy(&mut from.take(bytes), &mut to).map_or(true, |count| count == bytes);
    // Ignore shutdown errors, because the client or the server may already have closed its
    // connection.
    drop(to.shutdown(if is_cut { Shutdown::Both } else { Shutdown::Write }));
    if is_cut {
        drop(from.shutdown(Shutdown::Both));
    }
}

impl Drop for CutConnections {
    fn drop(&mut self) {
        self.is_closed.store(true, Ordering::Relaxed);
        // Connect once, so that the thread that is blocked in `accept` sees `is_closed`.
        drop(TcpStream::connect(self.address));
    }
}
