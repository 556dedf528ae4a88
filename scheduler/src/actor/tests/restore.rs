//! Tests of restoring a cell that lost its schedulers while its hosts kept running.

use super::cell::*;
use super::node::FakeNode;
use crate::SubmitError;
use crate::backup::{self, restore};
use berth_model::command::CommandBody;
use berth_model::{ContainerId, Epoch, IdempotencyKey, Incarnation, Rejection, Timestamp};
use berth_scheduler_core::fleet::testing::*;
use std::net::SocketAddr;

const NOW: Timestamp = Timestamp(1_700_000_000_000);

/// Starts two hosts that run container VMs, and a third host that the test will lose.
async fn hosts(cell: &TestCell) -> (Vec<FakeNode>, FakeNode) {
    let start = |n| FakeNode::start(cell, host_id(n), facts(n, "main", &[100]));
    let (nodes, lost) = ([1, 2].map(start).into(), start(3));
    let scheduler = cell.any();
    wait_for(scheduler, |fleet| fleet.hosts().len() == 3).await;
    with_image(scheduler).await;
    let maintenance = CommandBody::SetMaintenance { host: host_id(3), maintenance: true };
    submit(scheduler, maintenance).await;
    run(scheduler, 1).await;
    (nodes, lost)
}

fn runs(nodes: &[FakeNode]) -> Vec<(ContainerId, Epoch)> {
    nodes.iter().flat_map(|node| node.with_host(|machine| machine.runs.clone())).collect()
}

/// Has the hosts report their VMs after a restore (the roll call), and checks that the new leader
/// changes nothing until it knows which VMs are running.
async fn complete_roll_call(cell: &TestCell, nodes: &[FakeNode]) {
    let before = runs(nodes);
    let scheduler = cell.any();
    cell.leader().await;
    let key = IdempotencyKey::from_bytes([1; 16]);
    let remove = CommandBody::RemoveContainer { id: vm_id(1), force: true };
    match try_submit(scheduler, key, remove).await {
        Err(SubmitError::Rejected(Rejection::RollCall { awaited: 3 })) => {}
        other => panic!("three hosts have yet to answer: {other:?}"),
    }
    nodes.iter().for_each(FakeNode::answer_roll_call);
    wait_for(scheduler, |fleet| fleet.roll_call().is_some_and(|call| call.awaited.len() == 1))
        .await;
    assert!(nodes.iter().all(|node| node.with_host(|machine| machine.assignment.vms.is_empty())));
    submit(scheduler, CommandBody::GiveUpHost { host: host_id(3) }).await;
    for n in [1, 2] {
        wait_for_state(scheduler, vm_id(n), "running").await;
    }
    eventually("assignments for the running VMs", || {
        let count = |node: &FakeNode| node.with_host(|machine| machine.assignment.vms.len());
        (nodes.iter().map(count).sum::<usize>() == 2).then_some(())
    })
    .await;
    assert_eq!(runs(nodes), before, "no VM was started twice");
    assert_eq!(linearizable(scheduler).await.check_invariants(), Ok(()));
    run(scheduler, 3).await;
}

#[actix_rt::test]
async fn restored_cell_waits_for_hosts_to_report_vms_before_any_change() {
    let mut cell = TestCell::started(3).await;
    let (nodes, mut lost) = hosts(&cell).await;
    let fleet = linearizable(cell.follower().await).await;
    let bytes: Vec<u8> = backup::write(&fleet).unwrap().flatten().collect();
    run(cell.any(), 2).await;
    lost.kill();
    cell.restart_as_sole_replica(1, |directory| {
        let backup = backup::read(&bytes[..]).unwrap();
        let first = (1, SocketAddr::from(([127, 0, 0, 1], 7121)));
        let result = restore::restore(backup.clone(), directory, first, NOW);
        assert!(result.is_err(), "the directory is in use");
        std::fs::remove_dir_all(directory).unwrap();
        restore::restore(backup, directory, first, NOW).unwrap();
    })
    .await;
    assert!(
        cell.any().watch().borrow().container(vm_id(2)).is_none(),
        "the backup predates this container"
    );
    complete_roll_call(&cell, &nodes).await;
}

#[actix_rt::test]
async fn surviving_replica_recovers_as_single_replica_group() {
    let mut cell = TestCell::started(3).await;
    let (nodes, mut lost) = hosts(&cell).await;
    run(cell.any(), 2).await;
    lost.kill();
    let survivor = cell.leader().await;
    cell.restart_as_sole_replica(survivor, |directory| {
        let recovered = restore::recover(directory, NOW).unwrap();
        assert_eq!((recovered.replica, recovered.container_vms, recovered.hosts), (survivor, 2, 3));
        let again = restore::recover(directory, NOW);
        assert!(matches!(again, Err(restore::RestoreError::Alone)), "{again:?}");
    })
    .await;
    complete_roll_call(&cell, &nodes).await;
}

/// The scheduler's data is lost and there is no backup. It starts normally on an empty directory,
/// and learns of the running VMs from the nodes.
#[actix_rt::test]
async fn cell_recreated_after_disk_loss_adopts_running_vms() {
    let mut cell = TestCell::started(1).await;
    let (mut nodes, _third) = hosts(&cell).await;
    let before = runs(&nodes);
    nodes.iter_mut().for_each(FakeNode::kill);
    cell.restart_as_sole_replica(1, |directory| std::fs::remove_dir_all(directory).unwrap()).await;
    for node in &mut nodes {
        node.answer_roll_call();
        node.resume();
    }
    let scheduler = cell.any();
    let fleet = wait_for_state(scheduler, vm_id(1), "running").await;
    assert!(
        fleet.incarnation() > Incarnation(0),
        "nodes need a new incarnation to detect the restore"
    );
    let is_assigned = |node: &FakeNode| {
        node.with_host(|machine| machine.assignment.vms.contains_key(&vm_id(1))).then_some(())
    };
    eventually("an assignment for the running VM", || nodes.iter().find_map(is_assigned)).await;
    assert_eq!(runs(&nodes), before, "no VM was started twice");
}
