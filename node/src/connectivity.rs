//! Determines this host's connectivity while it has no leader, by probing whether it can reach any
//! other address.
//!
//! Guarantees:
//! - Nothing is probed while there is a leader, or in the first seconds without one.
//! - A refused connection counts as a response.
//! - The host's own addresses do not count.
//! - A host with no address to probe never reports itself as isolated.
//!
//! The keeper writes the result into the leases, and the leader acts on it.

use crate::keeper::NodeHeartbeat;
use crate::session::LeaderContact;
use berth_metrics::fencing::FencingMetrics;
use berth_model::availability::witness::HostConnectivity;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::watch;

/// Time without a leader after which the host starts probing its connectivity. Longer than a leader
/// election.
const PROBE_DELAY: Duration = Duration::from_secs(2);
/// Probe timeout, long enough to retransmit a lost first packet.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between probe rounds.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// The result of probing one address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProbeReply {
    Answer,
    Silence,
    /// The address belongs to this host.
    Own,
}

/// Keeps the connectivity and lease duration in `heartbeat` up to date for as long as the session
/// runs.
pub async fn run(
    mut contact: watch::Receiver<LeaderContact>,
    heartbeat: watch::Sender<NodeHeartbeat>,
    metrics: FencingMetrics,
) {
    let set_connectivity = |standing| {
        if heartbeat.borrow().standing != standing {
            tracing::warn!(standing = name(standing), "host connectivity changed");
        }
        heartbeat.send_modify(|heartbeat| heartbeat.standing = standing);
        metrics.set_connectivity(name(standing));
    };
    loop {
        let now = contact.borrow_and_update().clone();
        let lease_seconds = now.terms.as_ref().map(|terms| terms.lease_seconds);
        heartbeat.send_modify(|heartbeat| {
            heartbeat.lease_seconds = lease_seconds.filter(|seconds| *seconds > 0)
        });
        if now.has_leader {
            set_connectivity(HostConnectivity::Connected);
        }
        let search = async {
            tokio::time::sleep(PROBE_DELAY).await;
            loop {
                set_connectivity(probe(&now).await);
                tokio::time::sleep(PROBE_INTERVAL).await;
            }
        };
        tokio::select! {
            changed = contact.changed() => {
                if changed.is_err() {
                    return;
                }
            }
            () = search, if !now.has_leader => {}
        }
    }
}

async fn probe(contact: &LeaderContact) -> HostConnectivity {
    let landmarks = contact.terms.iter().flat_map(|terms| terms.landmarks.iter().cloned());
    let schedulers = contact.schedulers.iter().map(SocketAddr::to_string);
    let all: BTreeSet<String> = schedulers.chain(landmarks).collect();
    let probe_with_timeout = |address: String| async move {
        tokio::time::timeout(PROBE_TIMEOUT, probe_peer(&address))
            .await
            .unwrap_or(ProbeReply::Silence)
    };
    let mut replies: FuturesUnordered<_> = all.into_iter().map(probe_with_timeout).collect();
    let mut standing = HostConnectivity::Partitioned;
    while let Some(reply) = replies.next().await {
        match reply {
            ProbeReply::Answer => return HostConnectivity::Partitioned,
            ProbeReply::Silence => standing = HostConnectivity::Isolated,
            ProbeReply::Own => {}
        }
    }
    standing
}

async fn probe_peer(address: &str) -> ProbeReply {
    let Ok(found) = tokio::net::lookup_host(address).await else { return ProbeReply::Silence };
    let others: Vec<SocketAddr> = found.filter(|address| !is_own(*address)).collect();
    if others.is_empty() {
        return ProbeReply::Own;
    }
    let mut dials: FuturesUnordered<_> = others.into_iter().map(TcpStream::connect).collect();
    while let Some(dialled) = dials.next().await {
        if dialled.err().is_none_or(|error| error.kind() == io::ErrorKind::ConnectionRefused) {
            return ProbeReply::Answer;
        }
    }
    ProbeReply::Silence
}

/// Whether `address` belongs to this host. Connects a UDP socket to it, which sends nothing, and
/// checks whether the kernel chose that same address as the source.
fn is_own(address: SocketAddr) -> bool {
    let any = match address {
        SocketAddr::V4(_) => IpAddr::from(Ipv4Addr::UNSPECIFIED),
        SocketAddr::V6(_) => IpAddr::from(Ipv6Addr::UNSPECIFIED),
    };
    let source = UdpSocket::bind((any, 0)).and_then(|socket| {
        socket.connect(address)?;
        socket.local_addr()
    });
    let ip = address.ip();
    ip == any || ip.to_canonical().is_loopback() || source.is_ok_and(|source| source.ip() == ip)
}

const fn name(standing: HostConnectivity) -> &'static str {
    match standing {
        HostConnectivity::Connected | HostConnectivity::AgentDown => "connected",
        HostConnectivity::Partitioned => "partitioned",
        HostConnectivity::Isolated => "isolated",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::session::WatchTerms;
    use berth_node_base::testing::{DEADLINE, is_alone};
    use std::process::{Command, Stdio};

    fn contact(landmarks: &[&str]) -> LeaderContact {
        let landmarks = landmarks.iter().map(|text| (*text).to_owned()).collect();
        let schedulers = vec![SocketAddr::from(([127, 0, 0, 1], 9))];
        LeaderContact {
            terms: Some(WatchTerms { lease_seconds: 7, landmarks }),
            schedulers,
            ..LeaderContact::default()
        }
    }

    #[actix_rt::test]
    async fn host_is_isolated_when_no_other_host_responds() {
        if !is_alone(module_path!(), "host_is_isolated_when_no_other_host_responds") {
            return;
        }
        // Simulates another host that refuses all connections. It exists until its stdin is closed.
        let other = "ip link add here netns $PPID type veth peer name there; \
            ip address add 192.0.2.2/24 dev there; ip link set there up; echo; read -r _";
        let mut other = Command::new("unshare")
            .args(["--net", "sh", "-ec", other])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        io::Read::read_exact(other.stdout.as_mut().unwrap(), &mut [0]).unwrap();
        let own = "ip link set lo up; ip address add 192.0.2.1/24 dev here; ip link set here up";
        assert!(Command::new("sh").args(["-ec", own]).status().unwrap().success());

        let (own, refuses, silent) = ("192.0.2.1:9", "192.0.2.2:9", "198.51.100.1:9");
        assert_eq!(
            probe(&contact(&[own])).await,
            HostConnectivity::Partitioned,
            "there is no other host to probe"
        );
        assert_eq!(probe(&contact(&[own, silent])).await, HostConnectivity::Isolated);
        assert_eq!(probe(&contact(&[silent, refuses])).await, HostConnectivity::Partitioned);
        other.wait().unwrap();
    }

    #[actix_rt::test]
    async fn heartbeat_reports_lease_duration_and_connectivity() {
        let (contacts, seen) = watch::channel(contact(&[]));
        let (heartbeat, mut heartbeats) = watch::channel(NodeHeartbeat::default());
        let metrics = FencingMetrics::register(&berth_metrics::Registry::new()).unwrap();
        actix_rt::spawn(run(seen, heartbeat, metrics));
        for standing in [HostConnectivity::Partitioned, HostConnectivity::Connected] {
            let expected = NodeHeartbeat { standing, lease_seconds: Some(7) };
            let reported = tokio::time::timeout(
                DEADLINE,
                heartbeats.wait_for(|heartbeat| *heartbeat == expected),
            );
            reported.await.unwrap().unwrap();
            contacts.send_modify(|contact| contact.has_leader = true);
        }
    }
}
