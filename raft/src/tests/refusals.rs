//! A replica must not start on the wrong files, continue with a broken disk, or accept non-members.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use berth_metrics::Registry;
use berth_metrics::raft::RaftMetrics;
use berth_wire::hello::Hello;
use berth_wire::tls::Role as Peer;

use super::group::{Group, WAIT_TIMEOUT};
use crate::log::{EngineLog, LogError, LogStore, SimulatedDisk};
use crate::{ProposeError, Replica, ReplicaId, StartError, Urgency};

#[tokio::test]
async fn start_fails_with_certificate_of_other_replica_or_role() {
    let mut group = Group::new(3, |_| {});
    for tls in [group.tls(Peer::Scheduler, "2"), group.tls(Peer::Node, "1")] {
        let (options, journal) = (group.options(1), group.journal(1));
        let metrics = RaftMetrics::register(&Registry::new()).unwrap();
        let refused = Replica::start(options, tls, journal, metrics).await.err();
        assert!(matches!(refused, Some(StartError::Identity { .. })), "{refused:?}");
    }
}

#[tokio::test]
async fn start_fails_with_directory_of_other_replica() {
    let mut group = Group::started(3, |_| {}).await;
    group.crash_all().await;
    group.tune = |options| options.directory.set_file_name("replica-2");
    let refused = group.try_start(1).await;
    assert!(matches!(refused, Err(StartError::ForeignLog { .. })), "{refused:?}");
}

#[tokio::test]
async fn start_fails_with_damaged_snapshot() {
    let mut group = Group::started(1, |options| options.snapshot_every = 5).await;
    for number in 0..20 {
        group.propose(1, &number.to_string()).await;
    }
    group.replicas.remove(&1).unwrap().shutdown().await;
    let snapshots = group.options(1).directory.join("snapshots");
    for file in std::fs::read_dir(snapshots).unwrap() {
        let path = file.unwrap().path();
        let mut bytes = std::fs::read(&path).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        std::fs::write(&path, bytes).unwrap();
    }
    let refused = group.try_start(1).await;
    assert!(matches!(refused, Err(StartError::Snapshot(_))), "{refused:?}");
}

#[tokio::test]
async fn raft_listener_rejects_node_certificate() {
    let group = Group::started(1, |_| {}).await;
    let node = group.tls(Peer::Node, "n1");
    let address = group.options(1).listen;
    let hello = Hello { protocol_min: 1, protocol_max: 1, build: "test".into(), features: vec![] };
    // In TLS 1.3, the client learns that its certificate was rejected only after its own side of
    // the handshake has finished, so also exchange Hello.
    let handshake = async {
        let (mut link, _) = node.connect(address, Peer::Scheduler).await?;
        link.hello(&hello).await
    };
    assert!(handshake.await.is_err());
    group.propose(1, "the group goes on").await;
}

#[tokio::test]
async fn corrupt_synced_log_is_rejected_and_left_unchanged() {
    let mut group = Group::started(1, |_| {}).await;
    for number in 0..20 {
        group.propose(1, &number.to_string()).await;
    }
    group.crash_all().await;
    let path = group.options(1).directory.join("log/0000000000000001.raftlog");
    let mut bytes = std::fs::read(&path).unwrap();
    let end = bytes.iter().rposition(|byte| *byte != 0).unwrap();
    bytes[end / 2] ^= 1;
    std::fs::write(&path, &bytes).unwrap();
    // Start the replica twice: the second start must also reject the corrupt log.
    for _ in 0..2 {
        let refused = group.try_start(1).await.unwrap_err();
        assert!(matches!(refused, StartError::Log(LogError::Damaged(_))), "{refused:?}");
        let text = refused.to_string();
        for part in [&*path.to_string_lossy(), "docs/replicas.md"] {
            assert!(text.contains(part), "{text}");
        }
        assert!(std::fs::read(&path).unwrap() == bytes, "the file was changed");
    }
}

#[tokio::test]
async fn failed_sync_is_fatal_and_command_is_not_acknowledged() {
    let mut group = Group::new(1, |_| {});
    let (disk, log_directory) = (SimulatedDisk::new(1), tempfile::tempdir().unwrap());
    let (options, tls) = (group.options(1), group.tls(Peer::Scheduler, "1"));
    let journal = group.journal(1);
    let metrics = RaftMetrics::register(&Registry::new()).unwrap();
    let fatal_messages = Arc::new(Mutex::new(Vec::new()));
    let fatal = {
        let fatal_messages = fatal_messages.clone();
        Arc::new(move |message: &str| fatal_messages.lock().unwrap().push(message.to_owned()))
    };
    let log = EngineLog::open_on(Arc::new(disk.files()), log_directory.path(), &options).unwrap();
    let store: Arc<dyn LogStore> = Arc::new(log);
    let started = Replica::start_with(options, tls, journal, metrics, Some(store), fatal);
    let handle = started.await.unwrap();
    handle.propose(b"whole".to_vec(), WAIT_TIMEOUT).await.unwrap();
    disk.fail_sync();
    let outcome = handle.propose(b"broken".to_vec(), Duration::from_secs(3)).await;
    assert_eq!(outcome, Err(ProposeError::Unknown));
    assert_eq!(group.applied_commands(1), ["whole"]);
    let fatal_messages = fatal_messages.lock().unwrap().clone();
    assert!(
        fatal_messages.len() == 1 && fatal_messages[0].contains("input/output error"),
        "{fatal_messages:?}"
    );
}

/// If the leader kept accepting these commands, the followers would stop once their disks were
/// full, and the leader would lose its quorum.
#[tokio::test]
async fn deferrable_commands_are_refused_while_followers_are_low_on_space() {
    let group = Group::started(3, |_| {}).await;
    let leader = group.leader().await;
    let handle = group.handle(leader);
    let propose_deferrable = || handle.propose_as(Urgency::Wish, b"wish".to_vec(), WAIT_TIMEOUT);
    let others: Vec<ReplicaId> = (1..=3).filter(|id| *id != leader).collect();
    for low in [true, false] {
        others.iter().for_each(|id| group.handle(*id).set_low_space(low));
        let is_propagated = async {
            while (propose_deferrable().await == Err(ProposeError::LowSpace)) != low {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(WAIT_TIMEOUT, is_propagated)
            .await
            .expect("the leader receives the disk space reports");
        assert!(handle.propose_as(Urgency::Need, b"need".to_vec(), WAIT_TIMEOUT).await.is_ok());
    }
}
