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
    let hearing = async {
        tokio::select! {
            (host, network, frame) = to.receive() => {
                assert_eq!(network, [7; 16]);
                (host, frame)
            }
            heard = from.receive() => panic!("nobody sent this: {heard:?}"),
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, hearing).await.expect("the frame arrives")
}

#[actix_rt::test]
async fn frames_of_full_length_go_both_ways_and_on_after_a_restart() {
    let directories = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let (one, other) = (open(directories[0].path()).await, open(directories[1].path()).await);
    one.know([one.own(), other.own()].into());
    other.know([one.own(), other.own()].into());
    let frame: Vec<u8> = (0..1414).map(|position| position as u8).collect();
    assert_eq!(deliver(&one, &other, &frame).await, (one.own(), frame.clone()));
    assert_eq!(deliver(&other, &one, &frame).await, (other.own(), frame.clone()));

    let before = other.own();
    drop(other);
    let other = Tunnel::open(before.address, directories[1].path()).await.unwrap();
    assert_eq!(other.own(), before);
    other.know([one.own()].into());
    assert_eq!(deliver(&other, &one, &frame).await, (before, frame.clone()));
    assert_eq!(deliver(&one, &other, &frame).await, (one.own(), frame));
}

#[actix_rt::test]
async fn the_timers_repeat_a_handshake_that_gets_no_response() {
    let directory = tempfile::tempdir().unwrap();
    let tunnel = open(directory.path()).await;
    let silent = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let peer = SwitchAddress { address: silent.local_addr().unwrap(), key: [9; 32] };
    tunnel.know([peer].into());
    let mut datagram = [0; ROOM];
    // Each send may start a handshake, so the rest must come from the timers.
    tunnel.send(&peer, NETWORK, b"once");
    for _ in 0..3 {
        let received = tokio::time::timeout(WAIT_TIMEOUT, silent.recv(&mut datagram));
        received.await.expect("the handshake is sent again").unwrap();
    }
}

#[actix_rt::test]
async fn a_switch_that_lost_its_sessions_is_reached_by_those_who_did_not() {
    let directories = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let (one, other) = (open(directories[0].path()).await, open(directories[1].path()).await);
    one.know([other.own()].into());
    other.know([one.own()].into());
    deliver(&one, &other, b"before").await;
    let address = other.own().address;
    drop(other);
    let other = Tunnel::open(address, directories[1].path()).await.unwrap();
    other.know([one.own()].into());
    let hearing = async {
        loop {
            one.send(&other.own(), NETWORK, b"after");
            tokio::select! {
                (_, _, frame) = other.receive() => return frame,
                heard = one.receive() => panic!("nobody sent this: {heard:?}"),
                () = tokio::time::sleep(BEAT) => {}
            }
        }
    };
    // The WireGuard library would recover by itself, but only after fifteen seconds of silence.
    let heard = tokio::time::timeout(QUIET, hearing).await.expect("it greets who speaks to it");
    assert_eq!(heard, b"after");
}

#[actix_rt::test]
async fn there_are_sessions_only_with_those_to_whom_something_is_said() {
    let directory = tempfile::tempdir().unwrap();
    let host = open(directory.path()).await;
    let silent = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = silent.local_addr().unwrap();
    let others: Vec<SwitchAddress> =
        (1..200).map(|number| SwitchAddress { address, key: [number; 32] }).collect();
    host.know(others.iter().copied().collect());
    assert_eq!(host.peers().all().count(), 0);
    host.send(&others[7], NETWORK, b"frame");
    assert_eq!(host.peers().all().count(), 1);
    // The datagram is a handshake initiation (148 bytes). The frame is still queued.
    let heard = tokio::time::timeout(WAIT_TIMEOUT, silent.recv(&mut [0; ROOM])).await;
    assert_eq!(heard.unwrap().unwrap(), 148);
}

#[actix_rt::test]
async fn who_is_no_longer_known_is_not_heard() {
    let directories = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let host = open(directories[0].path()).await;
    let removed = open(directories[1].path()).await;
    let kept = open(directories[2].path()).await;
    host.know([removed.own(), kept.own()].into());
    removed.know([host.own()].into());
    kept.know([host.own()].into());
    assert_eq!(deliver(&removed, &host, b"first").await, (removed.own(), b"first".to_vec()));
    host.know([kept.own()].into());
    removed.send(&host.own(), NETWORK, b"not heard");
    assert_eq!(deliver(&kept, &host, b"second").await, (kept.own(), b"second".to_vec()));
    host.send(&removed.own(), NETWORK, b"not said");
    assert_eq!(deliver(&host, &kept, b"third").await, (host.own(), b"third".to_vec()));
}

#[actix_rt::test]
async fn damaged_and_repeated_messages_bring_nothing() {
    let directories = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let (one, other) = (open(directories[0].path()).await, open(directories[1].path()).await);
    let between = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let seen = SwitchAddress { address: between.local_addr().unwrap(), key: other.own().key };
    let target = other.own().address;
    let meddling = actix_rt::spawn(async move {
        let mut room = [0; ROOM];
        loop {
            let (length, _) = between.recv_from(&mut room).await.unwrap();
            let mut damaged = room[..length].to_vec();
            damaged[length - 1] ^= 1;
            for datagram in [&damaged[..], &room[..length], &room[..length]] {
                between.send_to(datagram, target).await.unwrap();
            }
        }
    });
    one.know([seen].into());
    other.know([one.own()].into());
    for frame in [&b"first"[..], b"second", b"third"] {
        one.send(&seen, NETWORK, frame);
        let hearing = async {
            tokio::select! {
                (host, _, heard) = other.receive() => (host, heard),
                heard = one.receive() => panic!("nobody sent this: {heard:?}"),
            }
        };
        let heard = tokio::time::timeout(WAIT_TIMEOUT, hearing).await.expect("the frame arrives");
        assert_eq!(heard, (one.own(), frame.to_vec()));
    }
    meddling.abort();
}

#[test]
fn a_frame_that_no_network_has_is_not_sent() {
    assert!(wrap(NETWORK, &[0; ROOM]).is_none());
    assert!(unwrap(&[0x45; HEAD - 1]).is_none());
}
