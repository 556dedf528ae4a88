//! Tests of placement requests against a real cell. The replica that receives a request decides it,
//! and the reservation is committed through the Raft log.

use super::cell::*;
use super::node::FakeNode;
use crate::{
    PlaceAnswer, PlaceItemRequest, PlaceMode, PlaceRequest, Scheduler, SubmitError, WhatIfQuery,
};
use berth_model::cluster::ClusterPolicy;
use berth_model::command::{CommandBody, Principal};
use berth_model::{
    Bytes, Demand, EndpointId, Filter, GangId, MilliCpus, Permille, PlacementSpec, RequestId,
    ReservationId, VmState,
};
use berth_scheduler_core::fleet::testing::*;
use berth_scheduler_core::whatif;
use std::sync::Arc;
use std::time::Duration;

/// A demand for one CPU and 512 MiB of memory, without a disk.
fn small() -> Demand {
    Demand { disk: Bytes::ZERO, ..demand() }
}

/// A demand for all the memory of a host.
fn whole_host() -> Demand {
    Demand { machine_memory: Some(Bytes::gib(4)), ..small() }
}

fn place_request(items: usize, demand: Demand) -> PlaceRequest {
    let mut random = rand::rng();
    let items = (0..items).map(|_| PlaceItemRequest {
        wish: 0,
        endpoint: EndpointId::SYSTEM,
        id: ReservationId::random(&mut random),
    });
    PlaceRequest {
        principal: Principal::Local,
        items: items.collect(),
        request_id: RequestId::random(&mut rand::rng()),
        traceparent: None,
        deadline: WAIT_TIMEOUT,
        wishes: vec![Arc::new(PlacementSpec { demand, labels: Default::default() })],
        gang: None,
        mode: PlaceMode::Hold { hold_ms: None },
        wait: None,
        explain_hosts: 4,
    }
}

fn held(answer: &PlaceAnswer) -> usize {
    answer.items.iter().filter(|item| item.is_ok()).count()
}

/// Starts `count` hosts with 4 GiB each and no memory overcommit.
fn nodes(cell: &TestCell, count: u8) -> Vec<FakeNode> {
    (1..=count).map(|n| FakeNode::start(cell, host_id(n), facts(n, "main", &[100]))).collect()
}

async fn wait_for_hosts(scheduler: &Scheduler, count: usize) {
    wait_for(scheduler, |fleet| fleet.hosts().len() == count).await;
}

async fn wait_for_hosts_on_all(cell: &TestCell, count: usize) {
    for scheduler in cell.schedulers.values() {
        wait_for_hosts(scheduler, count).await;
    }
}

#[actix_rt::test]
async fn reservation_through_follower_reaches_every_replica() {
    let cell = TestCell::started(3).await;
    let _nodes = nodes(&cell, 2);
    let follower = cell.follower().await;
    wait_for_hosts(follower, 2).await;
    let request = place_request(1, small());
    let answer = follower.place(request.clone()).await.unwrap();
    let placed = answer.items[0].as_ref().unwrap();
    // The reservation is immediately visible on the replica that answered.
    let fleet = follower.watch().borrow().clone();
    assert!(fleet.index() >= answer.revision_index);
    assert_eq!(fleet.reservation(request.items[0].id).unwrap().place, placed.place);
    for scheduler in cell.schedulers.values() {
        let fleet = linearizable(scheduler).await;
        assert_eq!(fleet.reservations().len(), 1);
        assert_eq!(fleet.check_invariants(), Ok(()));
    }
    // Retrying the request through another replica returns the same placement.
    let again = cell.any().place(request).await.unwrap();
    assert_eq!(again.items[0].as_ref().unwrap().place, placed.place);
    assert_eq!(linearizable(cell.any()).await.reservations().len(), 1);
}

#[actix_rt::test]
async fn batch_places_fitting_items_and_explains_refusals() {
    let cell = TestCell::started(1).await;
    let _nodes = nodes(&cell, 2);
    wait_for_hosts(cell.any(), 2).await;
    let answer = cell.any().place(place_request(3, whole_host())).await.unwrap();
    assert_eq!(held(&answer), 2);
    let refused = answer.items.iter().find_map(|item| item.as_ref().err()).unwrap();
    assert_eq!(refused.refused.get(&Filter::Capacity), Some(&2));
    assert_eq!(refused.hosts.len(), 2);
    let series = "berth_scheduler_placement_items_total{outcome=\"held\"}";
    assert_eq!(cell.metric(1, series), 2.0);
    assert_eq!(cell.metric(1, "berth_scheduler_placement_items_total{outcome=\"refused\"}"), 1.0);
}

#[actix_rt::test]
async fn gang_is_reserved_atomically() {
    let cell = TestCell::started(1).await;
    let _nodes = nodes(&cell, 2);
    wait_for_hosts(cell.any(), 2).await;
    let gang = |items| PlaceRequest {
        gang: Some(GangId::random(&mut rand::rng())),
        ..place_request(items, whole_host())
    };
    let too_large = cell.any().place(gang(3)).await.unwrap();
    assert_eq!((held(&too_large), too_large.blocker), (0, Some(2)));
    assert_eq!(linearizable(cell.any()).await.reservations().len(), 0);
    let fits = cell.any().place(gang(2)).await.unwrap();
    assert_eq!((held(&fits), fits.blocker), (2, None));
}

#[actix_rt::test]
async fn dry_run_creates_no_reservation() {
    let cell = TestCell::started(1).await;
    let _nodes = nodes(&cell, 1);
    wait_for_hosts(cell.any(), 1).await;
    let before = linearizable(cell.any()).await.index();
    for _ in 0..3 {
        let dry = PlaceRequest { mode: PlaceMode::Decide, ..place_request(2, whole_host()) };
        let answer = cell.any().place(dry).await.unwrap();
        assert_eq!(held(&answer), 1);
        assert!(answer.items[0].as_ref().unwrap().reservation.is_none());
    }
    let fleet = linearizable(cell.any()).await;
    assert_eq!(fleet.reservations().len(), 0);
    assert!(fleet.index() <= before + 3, "a dry run wrote to the log");
}

/// Without a quorum, a dry-run result or a refusal would be based on a fleet that may be hours old.
#[actix_rt::test]
async fn replica_without_quorum_fails_placements_with_no_leader_error() {
    let mut cell = TestCell::started(3).await;
    let _nodes = nodes(&cell, 1);
    wait_for_hosts_on_all(&cell, 1).await;
    for id in [1, 2] {
        cell.crash(id).await;
    }
    let dry = PlaceRequest { mode: PlaceMode::Decide, ..place_request(1, small()) };
    let too_large = place_request(1, Demand { cpu: MilliCpus::whole(64), ..small() });
    let (dry_run, refused) = tokio::join!(cell.any().place(dry), cell.any().place(too_large));
    for answer in [dry_run, refused] {
        assert!(matches!(answer, Err(SubmitError::NoLeader)), "{answer:?}");
    }
}

#[actix_rt::test]
async fn waiting_request_ends_on_free_capacity_or_timeout() {
    let cell = TestCell::started(3).await;
    let _nodes = nodes(&cell, 1);
    wait_for_hosts_on_all(&cell, 1).await;
    let (holder, waiter) = (cell.any(), cell.follower().await);
    let first = place_request(1, whole_host());
    let id = first.items[0].id;
    assert_eq!(held(&holder.place(first).await.unwrap()), 1);
    wait_for(waiter, |fleet| fleet.reservation(id).is_some()).await;
    let waiting = PlaceRequest { wait: Some(WAIT_TIMEOUT / 2), ..place_request(1, whole_host()) };
    let timed_out =
        PlaceRequest { wait: Some(Duration::from_millis(200)), ..place_request(1, whole_host()) };
    let timed_out = waiter.place(timed_out).await.unwrap();
    assert_eq!(timed_out.items[0].as_ref().unwrap_err().refused.get(&Filter::Capacity), Some(&1));
    let (answer, _) = tokio::join!(waiter.place(waiting), async {
        submit(holder, CommandBody::Release { ids: vec![id] }).await;
    });
    assert_eq!(held(&answer.unwrap()), 1);
}

#[actix_rt::test]
async fn concurrent_placements_on_several_replicas_never_exceed_capacity() {
    let cell = TestCell::with_planners(3, 2).await;
    let _nodes = nodes(&cell, 4);
    wait_for_hosts_on_all(&cell, 4).await;
    // 24 requests for a quarter of a host each are sent through three replicas. Only 16 of them
    // fit.
    let quarter = Demand { machine_memory: Some(Bytes::gib(1)), ..small() };
    let mut requests = Vec::new();
    for scheduler in cell.schedulers.values() {
        for _ in 0..8 {
            requests.push(scheduler.place(place_request(1, quarter.clone())));
        }
    }
    let answers = futures_util::future::join_all(requests).await;
    let held: usize = answers.iter().map(|answer| held(answer.as_ref().unwrap())).sum();
    assert_eq!(held, 16);
    let fleet = linearizable(cell.any()).await;
    assert_eq!(fleet.reservations().len(), 16);
    assert_eq!(fleet.check_invariants(), Ok(()));
    for host in fleet.hosts() {
        assert!(fleet.load_of_host(host).charged.memory <= fleet.limit_of_host(host).memory);
    }
}

#[actix_rt::test]
async fn timed_reservation_frees_capacity_on_expiry() {
    let cell = TestCell::started(1).await;
    let _nodes = nodes(&cell, 1);
    wait_for_hosts(cell.any(), 1).await;
    let short = PlaceRequest {
        mode: PlaceMode::Hold { hold_ms: Some(50) },
        ..place_request(1, whole_host())
    };
    let id = short.items[0].id;
    assert_eq!(held(&cell.any().place(short).await.unwrap()), 1);
    // Submit no-op commands until the reservation expires. Each command advances the fleet's clock.
    let gone = async {
        while cell.any().watch().borrow().reservation(id).is_some() {
            submit(cell.any(), CommandBody::Release { ids: Vec::new() }).await;
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, gone).await.unwrap();
    assert_eq!(held(&cell.any().place(place_request(1, whole_host())).await.unwrap()), 1);
}

#[actix_rt::test]
async fn placement_fails_on_expired_deadline_oversized_request_or_shutdown() {
    let cell = TestCell::started(1).await;
    let _nodes = nodes(&cell, 1);
    wait_for_hosts(cell.any(), 1).await;
    let late = PlaceRequest { deadline: Duration::ZERO, ..place_request(1, small()) };
    assert!(matches!(cell.any().place(late).await, Err(SubmitError::Full)));
    let huge = place_request(1 << 17, small());
    assert!(matches!(cell.any().place(huge).await, Err(SubmitError::TooLarge)));
    cell.any().place(place_request(1, whole_host())).await.unwrap();
    let waiting = PlaceRequest { wait: Some(WAIT_TIMEOUT / 2), ..place_request(1, whole_host()) };
    let scheduler = cell.any().clone();
    let (answer, ()) = tokio::join!(scheduler.place(waiting), scheduler.shutdown());
    assert!(matches!(answer, Err(SubmitError::Unknown | SubmitError::Stopped)), "{answer:?}");
}

#[actix_rt::test]
async fn preempted_container_waits_and_runs_again() {
    let cell = TestCell::started(1).await;
    let _nodes = nodes(&cell, 1);
    let scheduler = cell.any();
    with_image(scheduler).await;
    let cluster = scheduler.watch().borrow().cluster_named("main").unwrap().id;
    let policy = ClusterPolicy {
        preemption: true,
        cpu_overcommit: Permille(1000),
        ..ClusterPolicy::default()
    };
    submit(scheduler, CommandBody::SetPolicy { cluster, policy }).await;
    let cpus = Demand { cpu: MilliCpus::whole(3), ..demand() };
    run_spec(scheduler, 1, spec(cpus.clone())).await;
    wait_for_state(scheduler, vm_id(1), "running").await;
    run_spec(scheduler, 2, spec(Demand { priority: 7, ..cpus })).await;
    wait_for_state(scheduler, vm_id(2), "running").await;
    wait_for(scheduler, |fleet| {
        let state = &fleet.container(vm_id(1)).unwrap().state;
        matches!(state, VmState::Waiting { refused: Some(_), .. })
    })
    .await;
    submit(scheduler, CommandBody::StopContainer { id: vm_id(2), order: None }).await;
    wait_for_state(scheduler, vm_id(1), "running").await;
    let series = "berth_scheduler_placements_total{outcome=\"displace\"}";
    assert_eq!(cell.metric(1, series), 1.0);
}

#[actix_rt::test]
async fn several_planners_place_all_pending_containers() {
    let cell = TestCell::with_planners(1, 3).await;
    let _nodes = nodes(&cell, 8);
    let scheduler = cell.any();
    with_image(scheduler).await;
    wait_for_hosts(scheduler, 8).await;
    for n in 1..=16 {
        submit(scheduler, new_container(n, spec(demand()))).await;
    }
    for n in 1..=16 {
        wait_for_state(scheduler, vm_id(n), "created").await;
        submit(scheduler, CommandBody::StartContainer { id: vm_id(n) }).await;
    }
    for n in 1..=16 {
        wait_for_state(scheduler, vm_id(n), "running").await;
    }
    let fleet = linearizable(scheduler).await;
    assert_eq!(fleet.check_invariants(), Ok(()));
}

#[actix_rt::test]
async fn what_if_capacity_query_uses_latest_fleet() {
    let cell = TestCell::started(1).await;
    let _nodes = nodes(&cell, 3);
    wait_for_hosts(cell.any(), 3).await;
    let placement_spec =
        Arc::new(PlacementSpec { demand: whole_host(), labels: Default::default() });
    let question =
        WhatIfQuery::Capacity { endpoint: EndpointId::SYSTEM, wish: placement_spec, most: 100 };
    let whatif::WhatIfResult::Capacity(capacity) = cell.any().what_if(question).await.unwrap()
    else {
        panic!("expected a capacity result");
    };
    assert_eq!(capacity.now, 3);
    assert_eq!(capacity.after_loss.unwrap().fit, 2);
}
