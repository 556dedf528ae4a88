//! A private network namespace whose TCP stack terminates the connections of guests.
//!
//! Tenants' addresses overlap, so each flow is translated to a local IPv4 address of its own. The
//! namespace has one tap and no other link, and a guest's segments reach only its flow's socket.

use crate::datapath::{Datapath, Task};
use crate::fabric;
use crate::gateway::packets::{self, Flow};
use crate::offload::{self, Coalesced};
use berth_model::network::{GATEWAY_MAC, MTU};
use berth_node_base::tap::Trunk;
use rtnetlink::LinkUnspec;
use rustix::net::netdevice::name_to_index;
use rustix::thread::{UnshareFlags, move_into_link_name_space, unshare_unsafe};
use smoltcp::wire::{IpProtocol, TcpPacket};
use std::collections::hash_map::{Entry, HashMap};
use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::AsFd as _;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use tokio::net::TcpSocket;

const CURRENT_NAMESPACE: &str = "/proc/thread-self/ns/net";
const TAP: &str = "guests";
const TAP_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 168, 0, 1);
/// The address to which every guest's address is translated in the gateway's private network
/// namespace.
pub const GUEST: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 168, 0, 2)), 1024);
/// First address of the /8 that is local to the gateway's private network namespace. Each flow's
/// socket is bound to one of the first [`ADDRESSES`] addresses, assigned round-robin.
const FIRST_LOCAL: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 1);
const ADDRESSES: u32 = 16_000_000;
/// The length of a TCP header without options.
const HEADER: usize = 20;

pub struct KernelStack {
    namespace: File,
    host_namespace: File,
    tap: Arc<Trunk>,
    datapath: Weak<Datapath>,
    table: Mutex<Table>,
    _reading: Task,
}

#[derive(Default)]
struct Table {
    next: u32,
    /// Flows by the address of their kernel socket, each with the last TCP header sent to the
    /// guest.
    flows: HashMap<IpAddr, (Flow, Option<[u8; HEADER]>)>,
}

/// Translates addresses between a guest's flow and the kernel socket that terminates it. After this
/// value is dropped, the socket's TCP segments no longer reach the guest.
pub struct Translation {
    stack: Arc<KernelStack>,
    /// The flow with its translated addresses, used to build packets for the kernel socket: `guest`
    /// holds the socket's address, and `remote` holds [`GUEST`].
    inward: Flow,
}

impl KernelStack {
    /// Creates the private network namespace and its tap device. Needs CAP_SYS_ADMIN and
    /// CAP_NET_ADMIN.
    pub async fn open(datapath: &Arc<Datapath>) -> io::Result<Arc<KernelStack>> {
        let host_namespace = File::open(CURRENT_NAMESPACE)?;
        // Before leaving the host's network namespace, check that `setns` can re-enter it. A
        // process in a user namespace may be able to leave but not to return.
        move_into_link_name_space(host_namespace.as_fd(), None)?;
        // SAFETY: `unshare` is unsafe only for the file descriptor table, which stays shared.
        #[expect(unsafe_code, reason = "rustix has no safe unshare")]
        unsafe {
            unshare_unsafe(UnshareFlags::NEWNET)?;
        }
        let (namespace, tap, socket, (connection, netlink, _)) =
            then_return(&host_namespace, || {
                // Retransmit for eight hours, so that a connection with unacknowledged data
                // survives while its VM is paused.
                std::fs::write("/proc/sys/net/ipv4/tcp_retries2", "255")?;
                let (namespace, tap) = (File::open(CURRENT_NAMESPACE)?, Trunk::with_offloads(TAP)?);
                Ok((namespace, Arc::new(tap), TcpSocket::new_v4()?, rtnetlink::new_connection()?))
            })?;
        let _netlink_task = Task::spawn(connection);
        for (name, address, prefix) in [("lo", FIRST_LOCAL, 8), (TAP, TAP_ADDRESS, 24)] {
            let index = name_to_index(&socket, name)?;
            let mut link = LinkUnspec::new_with_index(index).up();
            if name == TAP {
                link = link.arp(false).mtu(MTU.into()).address(GATEWAY_MAC.to_vec());
            }
            netlink.link().set(link.build()).execute().await.map_err(io::Error::other)?;
            let assigned = netlink.address().add(index, address.into(), prefix);
            assigned.execute().await.map_err(io::Error::other)?;
        }
        Ok(Arc::new_cyclic(|own| KernelStack {
            namespace,
            host_namespace,
            _reading: Task::spawn(read(Arc::clone(&tap), Weak::clone(own))),
            tap,
            datapath: Arc::downgrade(datapath),
            table: Mutex::default(),
        }))
    }

    /// Creates a TCP socket in the private network namespace, bound to an address that is allocated
    /// for `flow`.
    pub fn socket(self: &Arc<Self>, flow: Flow) -> io::Result<(TcpSocket, Translation)> {
        move_into_link_name_space(self.namespace.as_fd(), None)?;
        let socket = then_return(&self.host_namespace, TcpSocket::new_v4)?;
        let local = self.table().insert(flow);
        let inward = Flow { guest: local, remote: GUEST, ..flow };
        let translation = Translation { stack: Arc::clone(self), inward };
        socket.bind(local)?;
        Ok((socket, translation))
    }

    /// Sends a TCP frame that was read from the tap device to the guest of its flow. Returns the
    /// number of segments into which the frame was split.
    fn deliver(&self, read: &[u8]) -> Option<usize> {
        let (frame, segment_size) = offload::without_vnet_header(read)?;
        let packet = smoltcp::wire::Ipv4Packet::new_checked(fabric::packet(frame)?).ok()?;
        if packet.version() != 4 || packet.next_header() != IpProtocol::Tcp {
            return None;
        }
        let flow = {
            let mut table = self.table();
            let (flow, last) = table.flows.get_mut(&packet.src_addr().into())?;
            *last = packet.payload().first_chunk().copied();
            *flow
        };
        self.send_to_guest(&flow, packet.payload(), segment_size)
    }

    fn send_to_guest(&self, flow: &Flow, tcp: &[u8], size: Option<usize>) -> Option<usize> {
        let (frame, datapath) = (translated(flow, tcp)?, self.datapath.upgrade()?);
        let mut count = 0;
        let mut send = |frame: Vec<u8>| {
            count += 1;
            if let Some(packet) = fabric::packet(&frame) {
                datapath.to_guest(flow.network, flow.guest_ipv4(), packet);
            }
        };
        match size {
            Some(size) => offload::segment_tcp(&frame, size, send).ok()?,
            None => send(frame),
        }
        Some(count)
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Table {
    fn insert(&mut self, flow: Flow) -> SocketAddr {
        loop {
            self.next = (self.next + 1) % ADDRESSES;
            let address = Ipv4Addr::from_bits(FIRST_LOCAL.to_bits() + self.next).into();
            if let Entry::Vacant(vacant) = self.flows.entry(address) {
                vacant.insert((flow, None));
                // Give each socket a different port as well as a different address, because `bind`
                // is slow when many sockets share a port: it scans them all.
                return SocketAddr::new(address, self.next as u16 | 0x8000);
            }
        }
    }
}

impl Translation {
    /// Passes the guest's TCP packets to the kernel socket. Consecutive packets are merged, so that
    /// the kernel sends fewer acknowledgements.
    pub fn input(&self, packets: impl Iterator<Item = Vec<u8>>) {
        let mut frames =
            packets.filter_map(|it| translated(&self.inward, packets::content(&it)?)).peekable();
        while let Some(frame) = frames.next() {
            let mut merged = Coalesced::new(&frame);
            while frames.next_if(|next| merged.append(next)).is_some() {}
            let _retransmitted = self.stack.tap.write(merged.with_vnet_header());
        }
    }

    /// Sends the guest a keepalive probe: a segment with an old sequence number, which the guest
    /// answers with an acknowledgement or a reset. Unlike the kernel's keepalive, this also works
    /// while retransmissions are backing off.
    pub fn probe(&self) {
        let known = self.stack.table().flows.get(&self.inward.guest.ip()).copied();
        let Some((flow, Some(mut header))) = known else { return };
        let mut tcp = TcpPacket::new_unchecked(&mut header);
        if tcp.ack() {
            tcp.clear_flags();
            tcp.set_ack(true);
            tcp.set_header_len(HEADER as u8);
            tcp.set_seq_number(tcp.seq_number() - (1_usize << 24));
            self.stack.send_to_guest(&flow, &header, None);
        }
    }
}

impl Drop for Translation {
    fn drop(&mut self) {
        self.stack.table().flows.remove(&self.inward.guest.ip());
    }
}

/// Wraps a TCP segment in a frame from `flow.remote` to `flow.guest`, rewriting its ports and
/// checksum.
fn translated(flow: &Flow, segment: &[u8]) -> Option<Vec<u8>> {
    TcpPacket::new_checked(segment).ok()?;
    let packet = packets::packet(flow, IpProtocol::Tcp, segment.len(), |buffer| {
        buffer.copy_from_slice(segment);
        let mut tcp = TcpPacket::new_unchecked(buffer);
        tcp.set_src_port(flow.remote.port());
        tcp.set_dst_port(flow.guest.port());
    })?;
    let mut frame = fabric::framed(&packet, GATEWAY_MAC, GATEWAY_MAC);
    offload::fill_tcp_checksum(&mut frame);
    Some(frame)
}

/// Runs `work`, then moves this thread back to the network namespace `namespace`.
fn then_return<T>(namespace: &File, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let result = work();
    if let Err(error) = move_into_link_name_space(namespace.as_fd(), None) {
        // Abort: if this thread stayed in the gateway's private network namespace, a guest's
        // outbound connections would reach the sockets of other tenants.
        tracing::error!(%error, "cannot return to the host's network namespace");
        std::process::abort();
    }
    result
}

async fn read(tap: Arc<Trunk>, stack: Weak<KernelStack>) {
    let (mut buffer, mut frames) = (vec![0; offload::READ_MAX], 0);
    while let Ok(length) = tap.read(&mut buffer).await {
        frames += stack.upgrade().and_then(|it| it.deliver(&buffer[..length])).unwrap_or(1);
        if frames >= offload::FRAMES_PER_TURN {
            frames = 0;
            tokio::task::yield_now().await;
        }
    }
    tracing::error!("cannot read from the gateway's tap; restart the switch");
}
