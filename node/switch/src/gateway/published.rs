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
//! - A service's listener stays open while its backends change.
//! - A drained host listens on no port, so that load balancers send their clients to other hosts.
//! - Ports that the host itself needs are never bound, because their service could not get them
//!   back after a restart.

use super::balancer::Balancer;
use super::flows::{FlowHandle, Flows};
use super::packets::{self, Flow, FlowProtocol, PACKET_MAX};
use super::pktinfo::{self, DatagramAddresses};
use super::udp::Callee;
use super::workers::Workers;
use super::{host_addresses, tcp, udp};
use crate::fabric::Fabric;
use crate::fabric::services::ServiceTarget;
use berth_model::network::{HostPort, PortTarget, Protocol, Subnet};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with, sockopt};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::io::Interest;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::coop::consume_budget;
use tokio::time::{Instant, sleep};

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
    /// Whether the host keeps its listeners and their connections when it is drained.
    pub serves_when_drained: bool,
}

/// This host's listeners for published ports. A listener stops when its entry is removed.
pub struct Published {
    flows: Arc<Flows>,
    balancer: Arc<Balancer>,
    workers: Arc<Workers>,
    options: Arc<PublishOptions>,
    served: Mutex<BTreeMap<HostPort, watch::Sender<Destination>>>,
    withdrawn_at: Mutex<Option<Instant>>,
}

/// The receiver of a published port's connections.
#[derive(Clone, PartialEq, Eq)]
enum Destination {
    Guest(PortTarget),
    Service(ServiceTarget),
}

impl Published {
    pub fn new(
        flows: Arc<Flows>,
        balancer: Arc<Balancer>,
        workers: Arc<Workers>,
        options: PublishOptions,
    ) -> Published {
        let (options, served, withdrawn_at) =
            (Arc::new(options), Mutex::default(), Mutex::default());
        Published { flows, balancer, workers, options, served, withdrawn_at }
    }

    /// Closes the listeners of a drained host. Returns the time since which they are closed, or
    /// `None` if the host keeps serving.
    pub fn withdraw(&self) -> Option<Instant> {
        if self.options.serves_when_drained {
            return None;
        }
        let since = *self.withdrawn_at().get_or_insert_with(Instant::now);
        self.served.lock().unwrap_or_else(PoisonError::into_inner).clear();
        Some(since)
    }

    /// Opens the listeners again after a drain.
    pub fn resume(&self, fabric: &Fabric) {
        let was_withdrawn = self.withdrawn_at().take().is_some();
        if was_withdrawn {
            self.follow(fabric);
        }
    }

    fn withdrawn_at(&self) -> MutexGuard<'_, Option<Instant>> {
        self.withdrawn_at.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts and stops listeners to match the published ports in the state. Open connections are
    /// unaffected.
    pub fn follow(&self, fabric: &Fabric) {
        if self.withdrawn_at().is_some() {
            return;
        }
        let guests = fabric.state().directory.ports.iter();
        let guests = guests.filter(|(_, target)| !target.alone || fabric.is_own(&target.at));
        let guests = guests.map(|(port, target)| (*port, Destination::Guest(target.clone())));
        let services = fabric.services().served_ports();
        let services = services.map(|(port, target)| (port, Destination::Service(target)));
        let ports: BTreeMap<HostPort, Destination> = services.chain(guests).collect();
        let mut served = self.served.lock().unwrap_or_else(PoisonError::into_inner);
        served.retain(|port, _| ports.contains_key(port));
        for (port, target) in &ports {
            if let Some(known) = served.get(port) {
                known.send_if_modified(|known| {
                    // A guest that has only migrated keeps its clients' flows.
                    if let (Destination::Guest(old), Destination::Guest(new)) =
                        (&mut *known, target)
                    {
                        old.at = new.at;
                    }
                    let is_new = *known != *target;
                    known.clone_from(target);
                    is_new
                });
                continue;
            }
            let (sender, target) = watch::channel(target.clone());
            let wildcard6 = port.address.is_unspecified().then_some(Ipv6Addr::UNSPECIFIED.into());
            for address in [Some(IpAddr::V4(port.address)), wildcard6].into_iter().flatten() {
                let listener = PortListener {
                    address: SocketAddr::new(address, port.port),
                    protocol: port.protocol,
                    target: target.clone(),
                    flows: Arc::clone(&self.flows),
                    balancer: Arc::clone(&self.balancer),
                    workers: Arc::clone(&self.workers),
                    options: Arc::clone(&self.options),
                };
                actix_rt::spawn(listener.serve());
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
    let guest = SocketAddr::new(target.address.into(), target.port);
    let sources = sources(target.subnet, target.gateway, client);
    flows.open_unused(sources.map(|remote| Flow { kind, network: target.network, guest, remote }))
}

/// Returns the source addresses to try for a flow to a guest in `subnet`: the client's address if
/// it is usable, and then `own` with random ports.
pub fn sources(
    subnet: Subnet,
    own: Ipv4Addr,
    client: Option<SocketAddr>,
) -> impl Iterator<Item = SocketAddr> {
    let replies_via_gateway = |address: IpAddr| match address {
        IpAddr::V4(near) => {
            !(near.is_loopback() || subnet.contains(near) || host_addresses::is_local(address))
        }
        // The guest behind a published port is always reached over IPv4, so an IPv6 client's
        // address cannot be the source.
        IpAddr::V6(_) => false,
    };
    let random = move || SocketAddr::new(own.into(), rand::random_range(1024..=u16::MAX));
    let client = client.filter(|client| replies_via_gateway(client.ip()));
    client.into_iter().chain(std::iter::repeat_with(random).take(256))
}

/// The listener of one published port.
struct PortListener {
    address: SocketAddr,
    protocol: Protocol,
    /// The guest or service that the published port currently leads to. The channel closes when
    /// the port is unpublished.
    target: watch::Receiver<Destination>,
    flows: Arc<Flows>,
    balancer: Arc<Balancer>,
    workers: Arc<Workers>,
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
                    Ok((stream, client)) => self.admit(stream, client).await,
                    // The usual cause is running out of file descriptors.
                    Err(_) => sleep(RETRY).await,
                },
                changed = self.target.changed() => if changed.is_err() { return },
            }
        }
    }

    async fn admit(&self, stream: TcpStream, client: SocketAddr) {
        let destination = self.target.borrow().clone();
        let guest_flow = match &destination {
            Destination::Guest(target) => {
                connect_to_guest(&self.flows, FlowProtocol::Tcp, target, Some(client))
            }
            Destination::Service(target) => {
                let (balancer, target) = (Arc::clone(&self.balancer), *target);
                let relay = move |stream| tcp::relay_to_service(balancer, target, stream, client);
                return self.workers.spawn_with(stream, relay).await;
            }
        };
        if let Some(guest_flow) = guest_flow {
            self.workers
                .spawn_with(stream, move |stream| {
                    tcp::relay_to_host_socket(tcp::Connection::connect(guest_flow), stream)
                })
                .await;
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
        let client = Some(addresses.client);
        let callee = match &*self.target.borrow() {
            Destination::Guest(target) => {
                connect_to_guest(&self.flows, FlowProtocol::Udp, target, client).map(Callee::guest)
            }
            Destination::Service(target) => {
                Callee::backend(Arc::clone(&self.balancer), *target, client)
            }
        };
        let Some(callee) = callee else { return };
        let (sender, datagrams) = mpsc::channel(QUEUE_CAPACITY);
        let _fits = sender.try_send(datagram);
        clients.insert(addresses, sender);
        actix_rt::spawn(relay(callee, Arc::clone(socket), addresses, datagrams));
    }
}

/// Relays datagrams between a client and the guest.
async fn relay(
    mut callee: Callee,
    socket: Arc<UdpSocket>,
    addresses: DatagramAddresses,
    mut datagrams: mpsc::Receiver<Vec<u8>>,
) {
    loop {
        tokio::select! {
            datagram = datagrams.recv() => {
                let Some(datagram) = datagram else { return };
                callee.send(&datagram);
            }
            reply = callee.receive() => {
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
