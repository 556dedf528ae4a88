//! Tests that acknowledged writes survive leader crashes and whole-cell restarts, and that lagging
//! or isolated replicas do not present stale state as current.

use super::cell::*;
use super::node::FakeNode;
use crate::actor::machine::SchedulerMachine;
use crate::actor::reader::FleetReader;
use crate::actor::{backups, clock};
use crate::backup::schedule::BackupOptions;
use crate::{Consistency, Request, SubmitError};
use berth_metrics::Registry;
use berth_metrics::backup::BackupMetrics;
use berth_metrics::scheduler::SchedulerMetrics;
use berth_model::HostState;
use berth_model::command::CommandBody;
use berth_raft::StateMachine as _;
use berth_scheduler_core::fleet::testing::*;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::sync::watch;

/// Asserts that no container started twice in one epoch, and that every container recorded as
/// running was started on a node.
fn check_runs(fleet: &crate::Fleet, nodes: &[FakeNode]) {
    let mut seen = BTreeSet::new();
    for node in nodes {
        for run in node.with_host(|machine| machine.runs.clone()) {
            assert!(seen.insert(run), "{run:?} started twice");
        }
    }
    for vm in fleet.containers().filter(|vm| vm.state.name() == "running") {
        assert!(seen.contains(&(vm.id, vm.epoch)));
    }
}

#[actix_rt::test]
async fn leader_crash_loses_no_container_and_starts_none_twice() {
    let mut cell = TestCell::started(3).await;
    let nodes: Vec<FakeNode> =
        (1..=2).map(|n| FakeNode::start(&cell, host_id(n), facts(n, "main", &[100]))).collect();
    with_image(cell.any()).await;
    for round in 0..3_u8 {
        let leader = cell.leader().await;
        let (_, survivor) = cell.schedulers.iter().find(|(id, _)| **id != leader).unwrap();
        let survivor = survivor.clone();
        let writing = async {
            for n in 1..=2 {
                run(&survivor, round * 2 + n).await;
            }
        };
        let crashing = async {
            let scheduler = cell.schedulers[&leader].clone();
            // Crash the leader while the first of this loop iteration's two containers is being
            // created and started.
            wait_for(&scheduler, |fleet| fleet.container(vm_id(round * 2 + 1)).is_some()).await;
            scheduler.crash().await;
        };
        tokio::join!(writing, crashing);
        cell.schedulers.remove(&leader);
        cell.start(leader).await;
    }
    cell.start_all().await;
    for scheduler in cell.schedulers.values() {
        let fleet = linearizable(scheduler).await;
        let running = fleet.containers().filter(|vm| vm.state.name() == "running").count();
        assert_eq!(running, 6);
        assert_eq!(fleet.check_invariants(), Ok(()));
        check_runs(&fleet, &nodes);
        for host in fleet.hosts() {
            assert!(matches!(host.state, HostState::Connected { .. }), "{}", host.facts.name);
        }
    }
}

#[actix_rt::test]
async fn cell_recovers_all_state_after_all_replicas_crash() {
    let mut cell = TestCell::started(3).await;
    let nodes = vec![FakeNode::start(&cell, host_id(1), facts(1, "main", &[100]))];
    with_image(cell.any()).await;
    run(cell.any(), 1).await;
    submit(cell.any(), new_container(2, spec(demand()))).await;
    let before = linearizable(cell.any()).await;
    cell.crash_all().await;
    nodes[0].end(vm_id(1), 9);
    cell.start_all().await;
    for scheduler in cell.schedulers.values() {
        wait_for_state(scheduler, vm_id(1), "exited").await;
        let fleet = wait_for_state(scheduler, vm_id(2), "created").await;
        assert_eq!(fleet.cell(), before.cell());
        assert_eq!(fleet.clusters().len(), 1);
        assert!(fleet.index() >= before.index());
        check_runs(&fleet, &nodes);
    }
}

#[actix_rt::test]
async fn host_that_does_not_reconnect_after_election_is_marked_unresponsive() {
    let mut cell = TestCell::with_timer(3, Duration::from_secs(1)).await;
    let mut nodes: Vec<FakeNode> =
        (1..=2).map(|n| FakeNode::start(&cell, host_id(n), facts(n, "main", &[100]))).collect();
    wait_for(cell.any(), |fleet| fleet.hosts().len() == 2).await;
    let leader = cell.leader().await;
    cell.crash(leader).await;
    nodes[0].kill();
    wait_for(cell.any(), |fleet| {
        let [gone, back] = [1, 2].map(|n| fleet.host(host_id(n)).map(|host| &host.state));
        matches!(gone, Some(HostState::Silent { .. }))
            && matches!(back, Some(HostState::Connected { .. }))
    })
    .await;
}

#[actix_rt::test]
async fn leader_shutdown_transfers_leadership_and_nodes_reconnect() {
    let mut cell = TestCell::started(3).await;
    let node = FakeNode::start(&cell, host_id(1), facts(1, "main", &[100]));
    with_image(cell.any()).await;
    let leader = cell.leader().await;
    let leaving = cell.schedulers.remove(&leader).unwrap();
    let old_address = leaving.nodes_address();
    leaving.shutdown().await;
    assert_ne!(cell.leader().await, leader);
    run(cell.any(), 1).await;
    let last = node.with_host(|machine| machine.welcomes.last().copied());
    assert_ne!(last, Some(old_address));
    let fleet = linearizable(cell.any()).await;
    assert!(matches!(fleet.host(host_id(1)).unwrap().state, HostState::Connected { .. }));
    let stopped = leaving.submit(request(CommandBody::StartContainer { id: vm_id(1) })).await;
    assert!(stopped.is_err());
}

#[actix_rt::test]
async fn command_not_applied_locally_by_deadline_has_unknown_outcome() {
    let cell = TestCell::started(1).await;
    let (_last, applied) = watch::channel(0);
    let behind = cell.any().with_applied_index(applied);
    let deadline = Duration::from_secs(1);
    let answer = behind.submit(Request { deadline, ..request(endpoint(1)) }).await;
    assert!(matches!(answer, Err(SubmitError::Unknown)), "{answer:?}");
    wait_for(cell.any(), |fleet| fleet.endpoints().any(|endpoint| endpoint.name == "e1")).await;
}

fn endpoint(n: u8) -> CommandBody {
    let id = berth_model::EndpointId::from_bytes([n; 16]);
    CommandBody::CreateEndpoint { id, name: format!("e{n}"), defaults: Default::default() }
}

/// The staleness that a stale read reports counts from the replica's last confirmation that it was
/// up to date. Neither the time of the last write nor the wall clock affects it.
#[actix_rt::test]
async fn stale_read_age_counts_from_last_freshness_confirmation() {
    let cell = TestCell::started(3).await;
    let follower = cell.follower().await;
    let is_done = |fleet: &crate::Fleet| {
        fleet.published_replicas().count() == 3 && fleet.next_level(&[1, 2, 3]).is_none()
    };
    wait_for(follower, is_done).await;
    let written = clock::now();
    let age_resets = async {
        let margin = Duration::from_millis(200);
        while follower.read(Consistency::Stale).await.unwrap().age + margin > written.elapsed() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, age_resets)
        .await
        .expect("the idle cell confirms that the state is current");
}

/// Simulates a replica that was offline for days. The replica knows the leader again, but has not
/// received the newer state yet.
#[actix_rt::test]
async fn replica_with_possibly_stale_state_writes_no_backup() {
    let mut cell = TestCell::started(1).await;
    let fleet = linearizable(cell.any()).await;
    let raft = cell.any().raft().clone();
    cell.crash(1).await;
    let registry = Registry::new();
    let metrics = BackupMetrics::register(&registry).unwrap();
    metrics.age_seconds.set(0);
    let (mut machine, published) =
        SchedulerMachine::new(SchedulerMetrics::register(&registry).unwrap());
    machine.restore(fleet.index(), &fleet.encode()).unwrap();
    let directory = tempfile::tempdir().unwrap();
    let options = BackupOptions {
        directory: directory.path().join("backups"),
        every: Duration::from_secs(3600),
        keep: 2,
        keep_for: Duration::ZERO,
    };
    let (members, reader) = (raft.members(), FleetReader::new(raft, published));
    let id = fleet.cell().unwrap();
    let mount = berth_wire::mounts::MountRecord(directory.path().join("mount"));
    let writing =
        tokio::spawn(backups::run(options, mount, id, 1, members, reader, metrics.clone()));
    eventually("a look", || (metrics.age_seconds.get() == -1).then_some(())).await;
    writing.abort();
    assert_eq!(metrics.written.get(), 0);
}
