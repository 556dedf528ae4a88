//! Published ports. Either every host of a cluster listens on all of them and connects to the guest
//! wherever it runs, or each host listens only for its own guests.
//!
//! Guarantees:
//! - The guest sees the client's real address if replies to that address return through this
//!   gateway.
//! - Replies come from the address that the client connected to.
//! - A wildcard port also listens on IPv6. IPv6 clients appear with the gateway's address.
//! - A port that cannot be bound is retried every second. If several hosts share a machine, one
//!   serves the port and another takes over when it stops.
//! - Ports that the host itself needs are never bound, because their service could not get them
//!   back after a restart.

use super::flows::{FlowHandle, Flows};
use super::packets::{self, Flow, FlowProtocol, PACKET_MAX};
use super::pktinfo::{self, DatagramAddresses};
use super::{host_addresses, tcp, udp};
use crate::fabric::Fabric;
use berth_model::network::{HostPort, PortTarget, Protocol};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with, sockopt};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::io::Interest;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::coop::consume_budget;
use tokio::time::sleep;

/// Delay before retrying a failed bind, accept or read.
const RETRY: Duration = Duration::from_secs(1);
/// The listen backlog. The kernel may cap it at a lower value.
const BACKLOG: i32 = 4096;
/// Datagram queue capacity per client.
const QUEUE_CAPACITY: usize = 64;
/// When a published UDP port has this many entries in its client table, the entries of closed flows
/// are removed.
const CLIENTS_MAX: usize = 2048;

/// Options for serving published ports.
#[derive(Clone, Debug, Default)]
pub struct PublishOptions {
    /// Path of the network namespace to listen in. `None` selects the switch's own namespace.
    pub namespace: Option<PathBuf>,
    /// Ports reserved for the host and never published, in addition to the ports that the node
    /// reports.
    pub own_ports: BTreeSet<u16>,
}

/// This host's listeners for published ports. A listener stops when its entry is removed.
pub struct Published {
    flows: Arc<Flows>,
    options: Arc<PublishOptions>,
    served: Mutex<BTreeMap<HostPort, watch::Sender<PortTarget>>>,
}

impl Published {
    pub fn new(flows: Arc<Flows>, options: PublishOptions) -> Published {
        Published { flows, options: Arc::new(options), served: Mutex::default() }
    }

    /// Starts and stops listeners to match the published ports in the state. Open connections are
    /// unaffected.
    pub fn follow(&self, fabric: &Fabric) {
        let ports = &fabric.state().directory.ports;
        let is_here = |target: &PortTarget| !target.alone || fabric.is_own(&target.at);
        let mut served = self.served.lock().unwrap_or_else(PoisonError::into_inner);
        served.retain(|port, _| ports.get(port).is_some_and(is_here));
        for (port, target) in ports.iter().filter(|(_, target)| is_here(target)) {
            if let Some(known) = served.get(port) {
                known.send_if_modified(|known| {
                    // A guest that has only migrated keeps its clients' flows.
                    let is_new = *target != PortTarget { at: target.at, ..known.clone() };
                    known.clone_from(target);
                    is_new
                });
                continue;
            }
            let (sender, target) = watch::channel(target.clone());
            let wildcard6 = port.address.is_unspecified().then_some(Ipv6Addr::UNSPECIFIED.into());
            for address in [Some(IpAddr::V4(port.address)), wildcard6].into_iter().flatten() {
                let (address, protocol) = (SocketAddr::new(address, port.port), port.protocol);
                let (flows, options) = (Arc::clone(&self.flows), Arc::clone(&self.options));
                let target = target.clone();
                actix_rt::spawn(PortListener { address, protocol, target, flows, options }.serve());
            }
            served.insert(*port, sender);
        }
    }
}

/// Opens a flow to the guest behind a published port, with the client's address as the source.
///
/// The gateway's address is the source instead if the guest's replies to the client's address would
/// bypass the gateway, or if a flow with the same addresses is already open through another
/// published port. Pass `None` as `client` if the client is itself a guest: the two guests may
/// share another network, over which the replies would bypass the gateway.
pub fn connect_to_guest(
    flows: &Arc<Flows>,
    kind: FlowProtocol,
    target: &PortTarget,
    client: Option<SocketAddr>,
) -> Option<FlowHandle> {
    let replies_via_gateway = |address: IpAddr| match address {
        IpAddr::V4(near) => {
            !(near.is_loopback()
                || target.subnet.contains(near)
                || host_addresses::is_local(address))
        }
        // The guest behind a published port is always reached over IPv4, so an IPv6 client's
        // address cannot be the source.
        IpAddr::V6(_) => false,
    };
    let gateway = || SocketAddr::new(target.gateway.into(), rand::random_range(32_768..61_000));
    let sources = client.filter(|client| replies_via_gateway(client.ip())).into_iter();
    sources.chain(std::iter::repeat_with(gateway).take(16)).find_map(|remote| {
        let guest = SocketAddr::new(target.address.into(), target.port);
        flows.open(Flow { kind, network: target.network, guest, remote })
    })
}

/// The listener of one published port.
struct PortListener {
    address: SocketAddr,
    protocol: Protocol,
    /// The guest address that the published port currently leads to. The channel closes when the
    /// port is unpublished.
    target: watch::Receiver<PortTarget>,
    flows: Arc<Flows>,
    options: Arc<PublishOptions>,
}

impl PortListener {
    async fn serve(mut self) {
        match self.protocol {
            Protocol::Tcp => {
                if let Some(listener) = self.bind(listen, TcpListener::from_std).await {
                    self.accept(&listener).await;
                }
            }
            Protocol::Udp => {
                if let Some(socket) = self.bind(open, UdpSocket::from_std).await {
                    self.receive(&Arc::new(socket)).await;
                }
            }
        }
    }

    /// Retries until the port is bound. Returns `None` if the port is unpublished meanwhile, or if
    /// the host has no IPv6.
    async fn bind<S: Send + 'static, T>(
        &mut self,
        bind: fn(SocketAddr) -> io::Result<S>,
        adopt: fn(S) -> io::Result<T>,
    ) -> Option<T> {
        let address = self.address;
        let datapath = Arc::clone(self.flows.datapath());
        let mut is_counted = false;
        let socket = loop {
            let bind: fn(SocketAddr) -> io::Result<S> =
                if self.is_reserved_for_host() { refuse } else { bind };
            let namespace = self.options.namespace.as_deref();
            match bind_in(namespace, address, bind).await.and_then(adopt) {
                Ok(socket) => break Some(socket),
                // The port is published on an IP address that this host does not have, so retry
                // without a warning.
                Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => {}
                Err(error) if error.raw_os_error() == Some(libc::EAFNOSUPPORT) => break None,
                // Log and count a failure to listen only for the IPv4 socket, so that a port with
                // both an IPv4 and an IPv6 listener counts once.
                Err(error) if !is_counted && address.is_ipv4() => {
                    tracing::warn!(%error, %address,
                        "cannot listen on a published port; will retry");
                    datapath.ports_unserved.fetch_add(1, Ordering::Relaxed);
                    is_counted = true;
                }
                Err(_) => {}
            }
            tokio::select! {
                () = sleep(RETRY) => {}
                changed = self.target.changed() => if changed.is_err() { break None },
            }
        };
        if is_counted {
            datapath.ports_unserved.fetch_sub(1, Ordering::Relaxed);
        }
        socket
    }

    /// Whether the port is reserved for the host. Checked on every attempt, because the node may
    /// report its ports after the port was published.
    fn is_reserved_for_host(&self) -> bool {
        let port = &self.address.port();
        let fabric = self.flows.datapath().fabric();
        self.options.own_ports.contains(port) || fabric.state().own_ports.contains(port)
    }

    async fn accept(&mut self, listener: &TcpListener) {
        loop {
            tokio::select! {
                accepted = listener.accept() => match accepted {
                    Ok((stream, client)) => self.admit(stream, client),
                    // The usual cause is running out of file descriptors.
                    Err(_) => sleep(RETRY).await,
                },
                changed = self.target.changed() => if changed.is_err() { return },
            }
        }
    }

    fn admit(&self, stream: TcpStream, client: SocketAddr) {
        if let Some(guest_flow) =
            connect_to_guest(&self.flows, FlowProtocol::Tcp, &self.target.borrow(), Some(client))
        {
            actix_rt::spawn(tcp::relay_to_host_socket(guest_flow, tcp::Initiator::Remote, stream));
        } else {
            let _gone = stream.set_zero_linger();
        }
    }

    async fn receive(&mut self, socket: &Arc<UdpSocket>) {
        let mut clients = BTreeMap::new();
        loop {
            tokio::select! {
                ready = socket.readable() => match ready.and_then(|()| read(socket)) {
                    Ok((asked, datagram)) => {
                        self.dispatch(&mut clients, socket, asked, datagram);
                        // Yield, so that a flood of datagrams cannot starve other tasks.
                        consume_budget().await;
                    }
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                    Err(_) => sleep(RETRY).await,
                },
                changed = self.target.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    // The published port has a new target, so discard the clients' flows, which
                    // lead to the previous guest.
                    clients.clear();
                }
            }
        }
    }

    fn dispatch(
        &self,
        clients: &mut BTreeMap<DatagramAddresses, mpsc::Sender<Vec<u8>>>,
        socket: &Arc<UdpSocket>,
        addresses: DatagramAddresses,
        datagram: Vec<u8>,
    ) {
        if let Some(known) = clients.get(&addresses).filter(|known| !known.is_closed()) {
            let _lost = known.try_send(datagram);
            return;
        }
        if clients.len() >= CLIENTS_MAX {
            clients.retain(|_, known| !known.is_closed());
        }
        let guest_flow = connect_to_guest(
            &self.flows,
            FlowProtocol::Udp,
            &self.target.borrow(),
            Some(addresses.client),
        );
        let Some(guest_flow) = guest_flow else { return };
        let (sender, datagrams) = mpsc::channel(QUEUE_CAPACITY);
        let _fits = sender.try_send(datagram);
        clients.insert(addresses, sender);
        actix_rt::spawn(relay(guest_flow, Arc::clone(socket), addresses, datagrams));
    }
}

/// Relays datagrams between a client and the guest.
async fn relay(
    mut guest_flow: FlowHandle,
    socket: Arc<UdpSocket>,
    addresses: DatagramAddresses,
    mut datagrams: mpsc::Receiver<Vec<u8>>,
) {
    loop {
        tokio::select! {
            datagram = datagrams.recv() => {
                let Some(datagram) = datagram else { return };
                if let Some(packet) = packets::udp(&guest_flow.flow, &datagram) {
                    guest_flow.send_to_guest(&packet);
                }
            }
            reply = guest_flow.receive() => {
                let Some(reply) = reply else { return };
                if let Some(content) = packets::datagram(&reply) {
                    let _lost = pktinfo::send_reply(&*socket, content, addresses);
                }
            }
            () = sleep(udp::IDLE_TIMEOUT) => return,
        }
    }
}

/// Reads the next datagram without blocking.
fn read(socket: &UdpSocket) -> io::Result<(DatagramAddresses, Vec<u8>)> {
    let mut buffer = [0; PACKET_MAX];
    let (length, addresses) =
        socket.try_io(Interest::READABLE, || pktinfo::receive(socket, &mut buffer))?;
    Ok((addresses, buffer[..length].to_vec()))
}

fn listen(address: SocketAddr) -> io::Result<std::net::TcpListener> {
    let socket = bound(address, SocketType::STREAM)?;
    rustix::net::listen(&socket, BACKLOG)?;
    Ok(socket.into())
}

fn open(address: SocketAddr) -> io::Result<std::net::UdpSocket> {
    let socket = bound(address, SocketType::DGRAM)?;
    pktinfo::enable_pktinfo(&socket, address.ip())?;
    Ok(socket.into())
}

/// Creates a bound socket. An IPv6 socket is IPv6-only, because IPv4 has a separate listener.
fn bound(address: SocketAddr, kind: SocketType) -> io::Result<OwnedFd> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let socket = socket_with(family, kind, flags, None)?;
    if address.is_ipv6() {
        sockopt::set_ipv6_v6only(&socket, true)?;
    }
    if kind == SocketType::STREAM {
        // Allow the bind even while connections of a previous listener on this port are still
        // closing.
        sockopt::set_socket_reuseaddr(&socket, true)?;
    }
    rustix::net::bind(&socket, &address)?;
    Ok(socket)
}

fn refuse<S>(_: SocketAddr) -> io::Result<S> {
    Err(io::Error::other("the port is reserved for the host"))
}

/// Binds a socket in the network namespace `namespace`, if given. A socket stays in the namespace
/// where it was created.
async fn bind_in<S: Send + 'static>(
    namespace: Option<&Path>,
    address: SocketAddr,
    bind: fn(SocketAddr) -> io::Result<S>,
) -> io::Result<S> {
    let Some(namespace) = namespace else { return host_addresses::bind(address, bind) };
    let namespace = File::open(namespace)?;
    let (sender, bound) = oneshot::channel();
    // Bind on a temporary thread, because a thread that has entered another network namespace must
    // not run other work.
    std::thread::Builder::new().name("publish".into()).spawn(move || {
        let kind = Some(LinkNameSpaceType::Network);
        let entered = move_into_link_name_space(namespace.as_fd(), kind).map_err(io::Error::from);
        drop(sender.send(entered.and_then(|()| host_addresses::bind(address, bind))));
    })?;
    bound.await.map_err(io::Error::other)?
}
