//! Relays guest UDP flows to a host socket or another guest.
//!
//! Guarantees:
//! - Only the endpoint that the guest sent to can reply.
//! - A flow closes after one idle minute.
//! - A flow to a service stays with one backend, until that is withdrawn or becomes suspect.

use super::balancer::Balancer;
use super::flows::FlowHandle;
use super::handover::Handover;
use super::packets::{self, Flow, FlowProtocol, PACKET_MAX};
use super::{DnsQueries, RemoteEnd, flow_notices, published};
use crate::fabric::services::{Member, ServiceTarget};
use futures_util::StreamExt as _;
use futures_util::future::OptionFuture;
use futures_util::stream::FuturesUnordered;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::UdpSocket;
use tokio::task::coop::consume_budget;
use tokio::time::{Instant, sleep, sleep_until};

pub const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of pending DNS queries per guest port.
const QUERIES_MAX: usize = 64;

/// A flow that the gateway has opened to a guest, for a client of a published port or a service.
pub struct Callee {
    handle: FlowHandle,
    balanced: Option<Balanced>,
}

/// The backend that a flow to a service uses, and the means to choose another.
struct Balanced {
    balancer: Arc<Balancer>,
    target: ServiceTarget,
    member: Member,
    client: Option<SocketAddr>,
}

impl Callee {
    pub fn guest(handle: FlowHandle) -> Callee {
        Callee { handle, balanced: None }
    }

    /// Opens a flow to a backend. `client` is the address of an outside client.
    pub fn backend(
        balancer: Arc<Balancer>,
        target: ServiceTarget,
        client: Option<SocketAddr>,
    ) -> Option<Callee> {
        let member = balancer.pick(&target, &[], &[])?;
        let handle = balancer.open(FlowProtocol::Udp, &target, &member, client)?;
        Some(Callee { handle, balanced: Some(Balanced { balancer, target, member, client }) })
    }

    pub fn send(&mut self, content: &[u8]) {
        self.replace_backend();
        if let Some(packet) = packets::udp(&self.handle.flow, content) {
            self.handle.send_to_guest(&packet);
        }
    }

    /// Waits for the guest's next packet. Returns `None` if the flow was closed, and no other
    /// backend takes it over.
    pub async fn receive(&mut self) -> Option<Vec<u8>> {
        loop {
            let received = self.handle.receive().await;
            if received.is_some() || !self.replace_backend() {
                return received;
            }
        }
    }

    /// Directs the guest's replies to this host.
    fn announce(&self) {
        let FlowHandle { flow, guest_host, .. } = &self.handle;
        if let Some(host) = *guest_host.borrow() {
            flow_notices::announce(self.handle.flows().datapath(), &host, flow.network, &[*flow]);
        }
    }

    /// Moves the flow if its backend is withdrawn or suspect. Returns whether the flow has moved.
    fn replace_backend(&mut self) -> bool {
        if let Some(Balanced { balancer, target, member, client }) = &mut self.balanced
            && let Some(next) = balancer.replacement(target, member)
            && let Some(handle) = balancer.open(FlowProtocol::Udp, target, &next, *client)
        {
            *member = next;
            self.handle = handle;
            return true;
        }
        false
    }
}

/// Relays a UDP flow that the guest opened.
pub async fn serve(handle: FlowHandle, remote: RemoteEnd) {
    match remote {
        RemoteEnd::Outside => {
            if let Ok(socket) = connect(handle.flow.remote).await {
                exchange(handle, &socket, packets::datagram, packets::udp).await;
            }
        }
        RemoteEnd::Published(target) => {
            let kind = handle.flow.kind;
            let callee = published::connect_to_guest(handle.flows(), kind, &target, None);
            if let Some(callee) = callee {
                relay_between_guests(handle, Callee::guest(callee), false).await;
            }
        }
        RemoteEnd::Service(balancer, target) => {
            if let Some(callee) = Callee::backend(balancer, target, None) {
                relay_between_guests(handle, callee, false).await;
            }
        }
        RemoteEnd::Dns(queries) => resolve(handle, &queries).await,
    }
}

/// Relays datagrams between the guest and `socket`. `content` extracts the payload of a guest's
/// packet, and `packet` builds the packet for a reply.
pub async fn exchange(
    mut handle: FlowHandle,
    socket: &UdpSocket,
    content: fn(&[u8]) -> Option<&[u8]>,
    packet: fn(&Flow, &[u8]) -> Option<Vec<u8>>,
) {
    loop {
        tokio::select! {
            received = handle.receive() => {
                let Some(received) = received else { return };
                if let Some(content) = content(&received) {
                    let _lost = socket.send(content).await;
                }
            }
            ready = socket.readable() => {
                if ready.and_then(|()| receive(&handle, socket, packet)).is_err() {
                    return;
                }
                // Yield, so that a flood of datagrams cannot starve other tasks.
                consume_budget().await;
            }
            () = sleep(IDLE_TIMEOUT) => return,
        }
    }
}

/// Forwards one datagram from `socket` to the guest. The buffer exists only during the read,
/// because many flows are idle.
fn receive(
    handle: &FlowHandle,
    socket: &UdpSocket,
    packet: fn(&Flow, &[u8]) -> Option<Vec<u8>>,
) -> io::Result<()> {
    let mut buffer = [0; PACKET_MAX];
    match socket.try_recv(&mut buffer) {
        Ok(length) => {
            if let Some(packet) = packet(&handle.flow, &buffer[..length]) {
                handle.send_to_guest(&packet);
            }
            Ok(())
        }
        // The remote port was unreachable for the previous datagram. Keep the flow open, because
        // the next datagram may find a listener.
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(()),
        Err(error) => Err(error),
    }
}

async fn connect(remote: SocketAddr) -> io::Result<UdpSocket> {
    let any: IpAddr = match remote {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(remote).await?;
    Ok(socket)
}

/// Continues a flow through a virtual IP that another gateway has offered.
pub async fn resume(balancer: Arc<Balancer>, client: FlowHandle, backend: FlowHandle) {
    let (fabric, flow) = (client.flows().datapath().fabric(), client.flow);
    let IpAddr::V4(address) = flow.remote.ip() else { return };
    let Some(target) = fabric.services().target(flow.network, address, flow.remote.port()) else {
        return;
    };
    let pool = fabric.services().pool(&target.pool());
    let mut members = pool.into_iter().flat_map(|pool| pool.ready.iter().chain(&pool.suspect));
    let member = members.find(|it| it.nic.address == backend.flow.guest_ipv4()).copied();
    drop(fabric);
    let balanced = member.map(|member| Balanced {
        balancer: Arc::clone(&balancer),
        target,
        member,
        client: None,
    });
    let callee = match balanced {
        Some(_) => Some(Callee { handle: backend, balanced }),
        None => Callee::backend(balancer, target, None),
    };
    if let Some(callee) = callee {
        relay_between_guests(client, callee, true).await;
    }
}

/// Relays datagrams between two guests.
async fn relay_between_guests(mut caller: FlowHandle, mut callee: Callee, is_resumed: bool) {
    let virtual_ip = callee.balanced.as_ref().filter(|it| it.target.virtual_ip.is_some());
    let mut handover = virtual_ip.map(|it| Handover::new(Arc::clone(&it.balancer), &caller));
    handover.iter_mut().filter(|_| is_resumed).for_each(Handover::restart);
    let mut used_at = Instant::now();
    loop {
        tokio::select! {
            received = caller.receive() => {
                let Some(received) = received else { return };
                if let Some(content) = packets::datagram(&received) {
                    callee.send(content);
                }
            }
            reply = callee.receive() => {
                let Some(reply) = reply else { return };
                let content = packets::datagram(&reply);
                if let Some(packet) = content.and_then(|it| packets::udp(&caller.flow, it)) {
                    caller.send_to_guest(&packet);
                }
            }
            Some(()) = OptionFuture::from(handover.as_mut().map(Handover::tick)) => {
                handover.iter().for_each(|it| it.offer(&caller, &callee.handle, None));
                if is_resumed && caller.guest_host.borrow().is_none() {
                    callee.announce();
                }
                continue;
            }
            () = sleep_until(used_at + IDLE_TIMEOUT) => return,
        }
        used_at = Instant::now();
    }
}

/// Resolves a flow's DNS queries concurrently, and sends each response when it is ready.
async fn resolve(mut handle: FlowHandle, queries: &DnsQueries) {
    let mut pending = FuturesUnordered::new();
    loop {
        tokio::select! {
            received = handle.receive(), if pending.len() < QUERIES_MAX => {
                let Some(received) = received else { return };
                pending.push(async move {
                    queries.resolve(packets::datagram(&received)?, false).await
                });
            }
            Some(answer) = pending.next() => {
                let packet = answer.and_then(|answer| packets::udp(&handle.flow, &answer));
                if let Some(packet) = packet {
                    handle.send_to_guest(&packet);
                }
            }
            () = sleep(IDLE_TIMEOUT) => return,
        }
    }
}
