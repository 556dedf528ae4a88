//! Tests the full lifecycle of a container VM: request, placement, assignment, report and removal.

use super::cell::*;
use super::node::FakeNode;
use crate::{Consistency, Request, SubmitError};
use berth_model::command::CommandBody;
use berth_model::{Bytes, Change, Demand, Filter, IdempotencyKey, MilliCpus, Rejection, VmState};
use berth_scheduler_core::fleet::testing::*;
use berth_scheduler_core::placement::{LoadBasis, PlacementQuery};

#[actix_rt::test]
async fn container_lifecycle_works_through_follower() {
    let cell = TestCell::started(3).await;
    let node = FakeNode::start(&cell, host_id(1), facts(1, "main", &[100]));
    let follower = cell.follower().await;
    with_image(follower).await;
    run(follower, 1).await;
    submit(follower, CommandBody::StopContainer { id: vm_id(1), order: None }).await;
    let fleet = wait_for_state(follower, vm_id(1), "exited").await;
    let VmState::Exited { exit, started_at, .. } = &fleet.container(vm_id(1)).unwrap().state else {
        unreachable!("the state was just checked");
    };
    assert_eq!((exit.code, started_at.is_some()), (128 + 15, true));
    submit(follower, CommandBody::RemoveContainer { id: vm_id(1), force: false }).await;
    let fleet = wait_for_state(follower, vm_id(1), "gone").await;
    assert_eq!(fleet.departed(vm_id(1)).unwrap().exit.as_ref().unwrap().code, 128 + 15);
    assert_eq!(fleet.load_of_host(fleet.host(host_id(1)).unwrap()).placed, 0);
    eventually("an empty assignment", || {
        node.with_host(|machine| machine.assignment.vms.is_empty()).then_some(())
    })
    .await;
    for scheduler in cell.schedulers.values() {
        let fleet = linearizable(scheduler).await;
        assert_eq!(fleet.containers().len(), 0);
        assert_eq!(fleet.check_invariants(), Ok(()));
    }
}

#[actix_rt::test]
async fn auto_removed_container_keeps_exit_code() {
    let cell = TestCell::started(1).await;
    let node = FakeNode::start(&cell, host_id(1), facts(1, "main", &[100]));
    node.with_host(|machine| machine.exit_code = Some(7));
    with_image(cell.any()).await;
    let mut spec = spec(demand());
    spec.auto_remove = true;
    run_spec(cell.any(), 1, spec).await;
    let fleet = wait_for_state(cell.any(), vm_id(1), "gone").await;
    assert_eq!(fleet.departed(vm_id(1)).unwrap().exit.as_ref().unwrap().code, 7);
}

#[actix_rt::test]
async fn containers_spread_over_hosts_as_dry_run_predicts() {
    let cell = TestCell::started(1).await;
    let nodes: Vec<FakeNode> =
        (1..=3).map(|n| FakeNode::start(&cell, host_id(n), facts(n, "main", &[100]))).collect();
    let scheduler = cell.any();
    with_image(scheduler).await;
    wait_for(scheduler, |fleet| fleet.hosts().len() == 3).await;
    for n in 1..=6 {
        let fleet = linearizable(scheduler).await;
        let system = berth_model::EndpointId::SYSTEM;
        let image = fleet.image(system, IMAGE).map(|image| &image.datastores);
        let (demand, labels) = (demand(), Default::default());
        let query = PlacementQuery {
            load: LoadBasis::Now,
            ..PlacementQuery::create(system, &demand, &labels, image)
        };
        let planned = scheduler.explain(&fleet, &query, 4).unwrap();
        run(scheduler, n).await;
        let fleet = linearizable(scheduler).await;
        assert_eq!(fleet.container(vm_id(n)).unwrap().last_host, Some(planned.host));
    }
    for node in &nodes {
        assert_eq!(node.with_host(|machine| machine.runs.len()), 2);
    }
}

#[actix_rt::test]
async fn container_without_capacity_reports_reason_and_starts_later() {
    let cell = TestCell::started(1).await;
    let node = FakeNode::start(&cell, host_id(1), facts(1, "main", &[100]));
    let scheduler = cell.any();
    with_image(scheduler).await;
    let half = Demand { memory: Bytes::mib(1900), cpu: MilliCpus::whole(1), ..demand() };
    for n in [1, 2] {
        run_spec(scheduler, n, spec(half.clone())).await;
        wait_for_state(scheduler, vm_id(n), "running").await;
    }
    run_spec(scheduler, 3, spec(half)).await;
    let fleet = wait_for(scheduler, |fleet| {
        let state = &fleet.container(vm_id(3)).unwrap().state;
        matches!(state, VmState::Waiting { refused: Some(_), .. })
    })
    .await;
    let VmState::Waiting { refused: Some(why), .. } = &fleet.container(vm_id(3)).unwrap().state
    else {
        unreachable!("the state was just checked");
    };
    assert_eq!(why.refused.get(&Filter::Capacity), Some(&1));
    node.end(vm_id(1), 0);
    wait_for_state(scheduler, vm_id(3), "running").await;
    let refusals = cell.metric(1, "berth_scheduler_refusals_total{filter=\"capacity\"}");
    assert!(refusals >= 1.0);
    assert!(cell.metric(1, "berth_scheduler_placements_total{outcome=\"host\"}") >= 3.0);
}

#[actix_rt::test]
async fn request_with_same_idempotency_key_on_different_replicas_is_applied_once() {
    let cell = TestCell::started(3).await;
    let _node = FakeNode::start(&cell, host_id(1), facts(1, "main", &[100]));
    with_image(cell.any()).await;
    let key = IdempotencyKey::from_bytes([5; 16]);
    let mut answers = Vec::new();
    for scheduler in cell.schedulers.values() {
        let body = new_container(1, spec(demand()));
        answers.push(try_submit(scheduler, key, body).await.unwrap().change);
    }
    assert_eq!(answers, vec![Change::ContainerCreated { container: vm_id(1) }; 3]);
    let other = try_submit(cell.any(), key, new_container(2, spec(demand()))).await;
    assert!(matches!(other, Err(SubmitError::Rejected(Rejection::KeyReused))));
}

#[actix_rt::test]
async fn state_machine_rejection_is_returned_to_client_unchanged() {
    let cell = TestCell::started(1).await;
    let start = CommandBody::StartContainer { id: vm_id(1) };
    let refused = cell.any().submit(request(start)).await;
    let expected = Rejection::NoSuchContainer(vm_id(1));
    assert!(matches!(refused, Err(SubmitError::Rejected(rejection)) if rejection == expected));
    let mut late = request(new_container(1, spec(demand())));
    late.deadline = std::time::Duration::ZERO;
    assert!(cell.any().submit(late).await.is_err());
}

#[actix_rt::test]
async fn linearizable_read_on_any_replica_sees_acknowledged_writes() {
    let cell = TestCell::started(3).await;
    let _node = FakeNode::start(&cell, host_id(1), facts(1, "main", &[100]));
    with_image(cell.any()).await;
    for (n, writer) in (1..=9).zip(cell.schedulers.values().cycle()) {
        let accepted = submit(writer, new_container(n, spec(demand()))).await;
        // The replica that accepted the write shows the write immediately, even in a stale read.
        let own = writer.read(Consistency::Stale).await.unwrap();
        assert!(own.index >= accepted.revision.index);
        assert!(own.fleet.container(vm_id(n)).is_some());
        for reader in cell.schedulers.values() {
            let reading = reader.read(Consistency::Linearizable).await.unwrap();
            assert!(reading.fleet.container(vm_id(n)).is_some());
        }
    }
}

#[actix_rt::test]
async fn host_receives_networks_before_vm_assignment() {
    let cell = TestCell::started(1).await;
    let start = |n| FakeNode::start(&cell, host_id(n), switched(n, facts(n, "main", &[100])));
    let nodes = [start(1), start(2)];
    let scheduler = cell.any();
    let fleet = wait_for(scheduler, |fleet| fleet.hosts().len() == 2).await;
    assert!(fleet.knows_networks());
    let endpoint = fleet.endpoints().next().unwrap().id;
    let submit_as_tenant = async |body| {
        scheduler.submit(Request { endpoint, ..request(body) }).await.unwrap();
    };
    submit_as_tenant(new_image(&["busybox:latest"], 100)).await;
    submit_as_tenant(CommandBody::CreateNetwork(Box::new(new_network(1)))).await;
    for n in 1..=2 {
        let mut spec = attached(vec![nic(1)], vec![port(80, 81)]);
        spec.demand.host = Some(host_id(n));
        submit_as_tenant(new_container(n, spec)).await;
        wait_for_state(scheduler, vm_id(n), "created").await;
        submit_as_tenant(CommandBody::StartContainer { id: vm_id(n) }).await;
        wait_for_state(scheduler, vm_id(n), "running").await;
    }
    for (node, n) in nodes.iter().zip(1..) {
        assert_eq!(node.with_host(|machine| machine.known_before_start.clone()), [vm_id(n)]);
        eventually("both neighbours and their ports", || {
            let count = |machine: &mut super::node::FakeHost| {
                (machine.directory.neighbours.len(), machine.directory.ports.len())
            };
            (node.with_host(count) == (2, 2)).then_some(())
        })
        .await;
    }
}
