//! Tests of the gateway's limits and memory, with a mock guest that has many connections.

use super::services::{reversed, segment};
use super::*;
use crate::gateway::budget::Account;
use crate::gateway::tcp::Connection;
use crate::gateway::tcp::buffer::{EXHAUSTED_SIZE, RETENTION};
use smoltcp::wire::{TcpPacket, TcpSeqNumber};
use tokio::io::{DuplexStream, duplex};

/// The guest's end of a connection. Its data starts at sequence number 1.
struct Mock {
    gateway: Arc<Gateway>,
    flow: Flow,
    acknowledged: TcpSeqNumber,
    account: Arc<Account>,
    /// The remote end. It buffers one byte.
    remote: DuplexStream,
}

impl Mock {
    async fn open((gateway, sent): &mut (Arc<Gateway>, Packets), port: u16) -> Option<Mock> {
        let (guest, remote) = ((GUEST, 80).into(), (GATEWAY, port).into());
        let flow = Flow { kind: FlowProtocol::Tcp, network: NETWORK, guest, remote };
        let handle = gateway.flows.open(flow)?;
        let account = Arc::clone(&handle.allowance.account);
        let syn = segment(&reversed(flow), |syn| syn.set_syn(true));
        gateway.flows.deliver(&flow, &syn);
        let mut connection = Connection::accept(handle);
        let (remote, mut relayed) = duplex(1);
        actix_rt::spawn(async move { connection.relay(&mut relayed).await.is_ok() });
        let acknowledged = loop {
            let (_, _, packet) = sent.recv().await.unwrap();
            if let Some(answer) = packets::segment(&packet).filter(TcpPacket::syn) {
                break answer.seq_number() + 1_usize;
            }
        };
        Some(Mock { gateway: Arc::clone(gateway), flow, acknowledged, account, remote })
    }

    /// Sends a part of the test pattern, and lets the gateway process it.
    async fn send(&self, part: std::ops::Range<usize>, is_fin: bool) {
        let packet =
            packets::packet(&reversed(self.flow), IpProtocol::Tcp, 20 + part.len(), |buffer| {
                let mut segment = TcpPacket::new_unchecked(buffer);
                segment.set_src_port(self.flow.guest.port());
                segment.set_dst_port(self.flow.remote.port());
                segment.set_header_len(20);
                segment.set_window_len(4096);
                segment.set_seq_number(TcpSeqNumber(1) + part.start);
                segment.set_ack_number(self.acknowledged);
                segment.set_ack(true);
                segment.set_fin(is_fin);
                segment.payload_mut().copy_from_slice(&part.clone().map(byte).collect::<Vec<_>>());
            });
        self.gateway.receive(Origin::NicSocket(SOCKET_ID.into()), NETWORK, &packet.unwrap());
        sleep(Duration::from_millis(1)).await;
    }

    /// Checks that the remote end gets exactly this part of the test pattern, and not the end.
    async fn expect(&mut self, part: std::ops::Range<usize>) {
        for at in part {
            assert_eq!(timeout(RETENTION, self.remote.read_u8()).await.unwrap().unwrap(), byte(at));
        }
        assert!(timeout(POLL_INTERVAL, self.remote.read_u8()).await.is_err());
    }
}

fn limited(limits: Limits) -> (Arc<Gateway>, Packets) {
    tokio::time::pause();
    gateway_with_options(state(), host(1), PublishOptions::default(), limits)
}

fn dropped(cell: &(Arc<Gateway>, Packets), reason: &str) -> u64 {
    cell.0.flows.datapath().counts().dropped[reason]
}

#[actix_rt::test]
async fn idle_connections_have_no_buffers_and_the_last_has_a_full_window() {
    let mut cell = limited(Limits { connections: 500, buffer_bytes: 1 << 20, threads: 0 });
    let mut open: Vec<Mock> = Vec::new();
    while let Some(mut mock) = Mock::open(&mut cell, 2000 + open.len() as u16).await {
        mock.send(0..10, false).await;
        mock.expect(0..10).await;
        open.push(mock);
    }
    assert_eq!((open.len(), dropped(&cell, "connection_limit")), (500, 1));
    sleep(2 * RETENTION).await;
    let last = open.last_mut().unwrap();
    assert_eq!(last.account.buffer_bytes(), 0);
    last.send(10..60_000, false).await;
    last.expect(10..60_000).await;
}

#[actix_rt::test]
async fn data_behind_a_hole_is_kept_while_the_connection_is_idle() {
    let mut cell = limited(Limits::default());
    let mut mock = Mock::open(&mut cell, 2000).await.unwrap();
    mock.send(0..100, false).await;
    mock.send(200..9000, false).await;
    mock.expect(0..100).await;
    sleep(10 * RETENTION).await;
    mock.send(100..200, false).await;
    mock.expect(100..9000).await;
    sleep(2 * RETENTION).await;
    assert_eq!(mock.account.buffer_bytes(), 0);
}

#[actix_rt::test]
async fn connections_without_buffer_memory_take_little_data_and_recover() {
    let mut cell = limited(Limits { buffer_bytes: 50_000, ..Limits::default() });
    let mut stalled = Mock::open(&mut cell, 2000).await.unwrap();
    let mut late = Mock::open(&mut cell, 2001).await.unwrap();
    stalled.send(0..60_000, false).await;
    late.send(0..60_000, true).await;
    late.expect(0..EXHAUSTED_SIZE).await;
    assert_eq!(dropped(&cell, "buffer_limit"), 1);
    stalled.expect(0..60_000).await;
    late.send(EXHAUSTED_SIZE..60_000, false).await;
    late.expect(EXHAUSTED_SIZE..60_000).await;
}

#[actix_rt::test]
async fn fin_behind_the_window_does_not_truncate_the_stream() {
    let mut cell = limited(Limits::default());
    let mut mock = Mock::open(&mut cell, 2000).await.unwrap();
    // The gateway's SYN has offered this window. It reads both packets before it offers more.
    let window = usize::from(u16::MAX);
    tokio::join!(mock.send(0..30_000, false), mock.send(30_000..window + 5, true));
    mock.expect(0..window).await;
    mock.send(window..window + 5, true).await;
    let mut rest = Vec::new();
    mock.remote.read_to_end(&mut rest).await.unwrap();
    assert_eq!(rest, (window..window + 5).map(byte).collect::<Vec<_>>());
}
