//! Tests of tunnels over loopback, including one through an intermediary.

use super::*;
use tokio::net::UdpSocket;

const NETWORK: NetworkId = NetworkId::from_bytes([7; 32]);
const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

async fn open(directory: &Path) -> Arc<Tunnel> {
    Tunnel::open(([127, 0, 0, 1], 0).into(), directory).await.unwrap()
}

/// Sends a frame, and returns the next frame that `to` receives, with its sender.
async fn deliver(from: &Tunnel, to: &Tunnel, frame: &[u8]) -> (SwitchAddress, Vec<u8>) {
    from.send(&to.own(), NETWORK, frame);
    let receiving = async {
        tokio::select! {
            (host, network, frame) = to.receive() => {
                assert_eq!(network, [7; 16]);
                (host, frame)
            }
            received = from.receive() => panic!("unexpected frame: {received:?}"),
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, receiving).await.expect("the frame arrives")
}

#[actix_rt::test]
async fn full_size_frames_pass_both_ways_before_and_after_restart() {
    let directories = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let (one, other) = (open(directories[0].path()).await, open(directories[1].path()).await);
    one.set_peers([one.own(), other.own()].into());
    other.set_peers([one.own(), other.own()].into());
    let frame: Vec<u8> = (0..1414).map(|position| position as u8).collect();
    assert_eq!(deliver(&one, &other, &frame).await, (one.own(), frame.clone()));
    assert_eq!(deliver(&other, &one, &frame).await, (other.own(), frame.clone()));

    let before = other.own();
    drop(other);
    let other = Tunnel::open(before.address, directories[1].path()).await.unwrap();
    assert_eq!(other.own(), before);
    other.set_peers([one.own()].into());
    assert_eq!(deliver(&other, &one, &frame).await, (before, frame.clone()));
    assert_eq!(deliver(&one, &other, &frame).await, (one.own(), frame));
}

#[actix_rt::test]
async fn timers_retry_unanswered_handshake() {
    let directory = tempfile::tempdir().unwrap();
    let tunnel = open(directory.path()).await;
    let silent = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let peer = SwitchAddress { address: silent.local_addr().unwrap(), key: [9; 32] };
    tunnel.set_peers([peer].into());
    let mut datagram = [0; BUFFER_SIZE];
    // Send only one frame. Each send may start a handshake, and this test must show that the
    // tunnel's timers retry the handshake.
    tunnel.send(&peer, NETWORK, b"once");
    for _ in 0..3 {
        let received = tokio::time::timeout(WAIT_TIMEOUT, silent.recv(&mut datagram));
        received.await.expect("the handshake is sent again").unwrap();
    }
}

#[actix_rt::test]
async fn peer_with_stale_session_reaches_restarted_switch() {
    let directories = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let (one, other) = (open(directories[0].path()).await, open(directories[1].path()).await);
    one.set_peers([other.own()].into());
    other.set_peers([one.own()].into());
    deliver(&one, &other, b"before").await;
    let address = other.own().address;
    drop(other);
    let other = Tunnel::open(address, directories[1].path()).await.unwrap();
    other.set_peers([one.own()].into());
    let receiving = async {
        loop {
            one.send(&other.own(), NETWORK, b"after");
            tokio::select! {
                (_, _, frame) = other.receive() => return frame,
                received = one.receive() => panic!("unexpected frame: {received:?}"),
                () = tokio::time::sleep(TIMER_PERIOD) => {}
            }
        }
    };
    // Keep this timeout below fifteen seconds, after which the WireGuard library would start a new
    // handshake by itself.
    let received = tokio::time::timeout(HANDSHAKE_COOLDOWN, receiving)
        .await
        .expect("the restarted switch starts a handshake with the sender");
    assert_eq!(received, b"after");
}

#[actix_rt::test]
async fn sessions_are_created_only_for_peers_with_traffic() {
    let directory = tempfile::tempdir().unwrap();
    let host = open(directory.path()).await;
    let silent = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = silent.local_addr().unwrap();
    let others: Vec<SwitchAddress> =
        (1..200).map(|number| SwitchAddress { address, key: [number; 32] }).collect();
    host.set_peers(others.iter().copied().collect());
    assert_eq!(host.peers().all().count(), 0);
    host.send(&others[7], NETWORK, b"frame");
    assert_eq!(host.peers().all().count(), 1);
    // The datagram is a handshake initiation (148 bytes). The frame is still queued.
    let received = tokio::time::timeout(WAIT_TIMEOUT, silent.recv(&mut [0; BUFFER_SIZE])).await;
    assert_eq!(received.unwrap().unwrap(), 148);
}

#[actix_rt::test]
async fn removed_peer_can_neither_send_nor_receive() {
    let directories = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let host = open(directories[0].path()).await;
    let removed = open(directories[1].path()).await;
    let remaining = open(directories[2].path()).await;
    host.set_peers([removed.own(), remaining.own()].into());
    removed.set_peers([host.own()].into());
    remaining.set_peers([host.own()].into());
    assert_eq!(deliver(&removed, &host, b"first").await, (removed.own(), b"first".to_vec()));
    host.set_peers([remaining.own()].into());
    removed.send(&host.own(), NETWORK, b"not heard");
    assert_eq!(deliver(&remaining, &host, b"second").await, (remaining.own(), b"second".to_vec()));
    host.send(&removed.own(), NETWORK, b"not said");
    assert_eq!(deliver(&host, &remaining, b"third").await, (host.own(), b"third".to_vec()));
}

#[actix_rt::test]
async fn corrupted_and_replayed_datagrams_are_dropped() {
    let directories = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let (one, other) = (open(directories[0].path()).await, open(directories[1].path()).await);
    let proxy = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let proxied = SwitchAddress { address: proxy.local_addr().unwrap(), key: other.own().key };
    let target = other.own().address;
    let proxy_task = actix_rt::spawn(async move {
        let mut buffer = [0; BUFFER_SIZE];
        loop {
            let (length, _) = proxy.recv_from(&mut buffer).await.unwrap();
            let mut damaged = buffer[..length].to_vec();
            damaged[length - 1] ^= 1;
            for datagram in [&damaged[..], &buffer[..length], &buffer[..length]] {
                proxy.send_to(datagram, target).await.unwrap();
            }
        }
    });
    one.set_peers([proxied].into());
    other.set_peers([one.own()].into());
    for frame in [&b"first"[..], b"second", b"third"] {
        one.send(&proxied, NETWORK, frame);
        let receiving = async {
            tokio::select! {
                (host, _, received) = other.receive() => (host, received),
                received = one.receive() => panic!("unexpected frame: {received:?}"),
            }
        };
        let received =
            tokio::time::timeout(WAIT_TIMEOUT, receiving).await.expect("the frame arrives");
        assert_eq!(received, (one.own(), frame.to_vec()));
    }
    proxy_task.abort();
}

#[test]
fn oversized_frame_and_truncated_packet_are_rejected() {
    assert!(wrap(NETWORK, &[0; BUFFER_SIZE]).is_none());
    assert!(unwrap(&[0x45; HEADER_SIZE - 1]).is_none());
}
