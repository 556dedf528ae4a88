//! Relays guest UDP flows to a host socket or another guest.
//!
//! Guarantees:
//! - Only the endpoint that the guest sent to can reply.
//! - A flow closes after one idle minute.

use super::flows::FlowHandle;
use super::packets::{self, Flow, PACKET_MAX};
use super::{DnsQueries, RemoteEnd, published};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;
use tokio::net::UdpSocket;
use tokio::task::coop::consume_budget;
use tokio::time::sleep;

pub const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of pending DNS queries per guest port.
const QUERIES_MAX: usize = 64;

/// Relays a UDP flow that the guest opened.
pub async fn serve(conversation: FlowHandle, far: RemoteEnd) {
    match far {
        RemoteEnd::Outside => {
            if let Ok(socket) = connect(conversation.flow.remote).await {
                exchange(conversation, &socket, packets::datagram, packets::udp).await;
            }
        }
        RemoteEnd::Published(target) => {
            let kind = conversation.flow.kind;
            let called = published::connect_to_guest(conversation.flows(), kind, &target, None);
            if let Some(called) = called {
                pass(conversation, called).await;
            }
        }
        RemoteEnd::Names(questions) => resolve(conversation, &questions).await,
    }
}

/// Relays datagrams between the guest and `socket`. `content` extracts the payload of a guest's
/// packet, and `packet` builds the packet for a reply.
pub async fn exchange(
    mut conversation: FlowHandle,
    socket: &UdpSocket,
    content: fn(&[u8]) -> Option<&[u8]>,
    packet: fn(&Flow, &[u8]) -> Option<Vec<u8>>,
) {
    loop {
        tokio::select! {
            heard = conversation.hear() => {
                let Some(heard) = heard else { return };
                if let Some(content) = content(&heard) {
                    let _lost = socket.send(content).await;
                }
            }
            ready = socket.readable() => {
                if ready.and_then(|()| receive(&conversation, socket, packet)).is_err() {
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
    conversation: &FlowHandle,
    socket: &UdpSocket,
    packet: fn(&Flow, &[u8]) -> Option<Vec<u8>>,
) -> io::Result<()> {
    let mut room = [0; PACKET_MAX];
    match socket.try_recv(&mut room) {
        Ok(length) => {
            if let Some(packet) = packet(&conversation.flow, &room[..length]) {
                conversation.say(&packet);
            }
            Ok(())
        }
        // The previous datagram was refused, but the next one may find a listener.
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

/// Relays datagrams between two guests.
async fn pass(mut one: FlowHandle, mut other: FlowHandle) {
    loop {
        let (heard, to) = tokio::select! {
            heard = one.hear() => (heard, &other),
            heard = other.hear() => (heard, &one),
            () = sleep(IDLE_TIMEOUT) => return,
        };
        let Some(heard) = heard else { return };
        let content = packets::datagram(&heard);
        if let Some(packet) = content.and_then(|content| packets::udp(&to.flow, content)) {
            to.say(&packet);
        }
    }
}

/// Resolves a flow's DNS queries concurrently, and sends each response when it is ready.
async fn resolve(mut conversation: FlowHandle, questions: &DnsQueries) {
    let mut asked = FuturesUnordered::new();
    loop {
        tokio::select! {
            heard = conversation.hear(), if asked.len() < QUERIES_MAX => {
                let Some(heard) = heard else { return };
                asked.push(async move {
                    questions.ask(packets::datagram(&heard)?, false).await
                });
            }
            Some(answer) = asked.next() => {
                let packet = answer.and_then(|answer| packets::udp(&conversation.flow, &answer));
                if let Some(packet) = packet {
                    conversation.say(&packet);
                }
            }
            () = sleep(IDLE_TIMEOUT) => return,
        }
    }
}
