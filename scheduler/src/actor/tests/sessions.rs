//! Tests of node sessions: authentication, registration and message handling.

use super::cell::*;
use super::node::{FakeNode, dial};
use berth_model::command::CommandBody;
use berth_model::session::{FromNode, FromScheduler, Schedulers};
use berth_model::{FeatureLevel, HostState, VmState};
use berth_scheduler_core::fleet::testing::*;
use berth_wire::link::Link;
use berth_wire::tls::Role;
use std::collections::BTreeMap;
use std::time::Duration;

/// Returns the next message, skipping scheduler address lists.
async fn next(link: &mut Link) -> Option<FromScheduler> {
    loop {
        match link.receive().await.unwrap() {
            Some(FromScheduler::Schedulers(_)) => {}
            message => return message,
        }
    }
}

fn is_connected(fleet: &crate::Fleet, n: u8) -> bool {
    let state = fleet.host(host_id(n)).map(|host| &host.state);
    matches!(state, Some(HostState::Connected { .. }))
}

fn is_silent(fleet: &crate::Fleet, n: u8) -> bool {
    let state = fleet.host(host_id(n)).map(|host| &host.state);
    matches!(state, Some(HostState::Silent { .. }))
}

#[actix_rt::test]
async fn invalid_registration_is_refused_with_reason() {
    let cell = TestCell::started(1).await;
    let node = FakeNode::start(&cell, host_id(1), facts(1, "nowhere", &[100]));
    let reason =
        eventually("a refusal", || node.with_host(|machine| machine.refusals.first().cloned()))
            .await;
    assert!(reason.contains("no cluster named `nowhere`"), "{reason}");
    assert!(cell.any().watch().borrow().host(host_id(1)).is_none());
}

#[actix_rt::test]
async fn host_whose_registrations_are_refused_becomes_unresponsive() {
    let cell = TestCell::with_timer(1, Duration::from_secs(3)).await;
    let mut node = FakeNode::start(&cell, host_id(1), facts(1, "main", &[100]));
    wait_for(cell.any(), |fleet| is_connected(fleet, 1)).await;
    node.kill();
    let mut misconfigured = FakeNode::start(&cell, host_id(1), facts(1, "nowhere", &[100]));
    wait_for(cell.any(), |fleet| is_silent(fleet, 1)).await;
    eventually("a second refusal", || {
        misconfigured.with_host(|machine| machine.refusals.get(1).cloned())
    })
    .await;
    misconfigured.kill();
    node.resume();
    wait_for(cell.any(), |fleet| is_connected(fleet, 1)).await;
}

#[actix_rt::test]
async fn handshake_requires_node_role_host_id_and_registration() {
    let cell = TestCell::started(1).await;
    let address = cell.node_addresses()[0];
    let keeper = cell.tls(Role::Keeper, &host_id(1).to_string());
    assert!(dial(&keeper, address).await.is_err());
    let nameless = cell.tls(Role::Node, "somebody");
    let mut link = dial(&nameless, address).await.unwrap();
    assert!(!matches!(link.receive::<FromScheduler>().await, Ok(Some(_))));
    let early = cell.tls(Role::Node, &host_id(1).to_string());
    let mut link = dial(&early, address).await.unwrap();
    link.send(&FromNode::Heartbeat { sequence: 1 }).await.unwrap();
    assert!(!matches!(link.receive::<FromScheduler>().await, Ok(Some(_))));
    eventually("three failed handshakes", || {
        let failed = cell.metric(1, "berth_scheduler_node_handshakes_failed_total");
        (failed >= 3.0).then_some(())
    })
    .await;
}

#[actix_rt::test]
async fn follower_redirects_nodes_to_leader() {
    let cell = TestCell::started(3).await;
    let leader = cell.leader().await;
    let tls = cell.tls(Role::Node, &host_id(1).to_string());
    for (id, scheduler) in &cell.schedulers {
        let mut link = dial(&tls, scheduler.nodes_address()).await.unwrap();
        let facts = Box::new(facts(1, "main", &[100]));
        link.send(&FromNode::Register { facts, held: None }).await.unwrap();
        let answer = next(&mut link).await;
        if *id == leader {
            assert!(matches!(answer, Some(FromScheduler::Welcome { .. })), "{answer:?}");
        } else {
            assert_eq!(answer, Some(FromScheduler::Redirect { leader: Some(leader) }));
            assert_eq!(link.receive::<FromScheduler>().await.unwrap(), None);
        }
    }
}

#[actix_rt::test]
async fn nodes_receive_scheduler_addresses_on_connect_and_on_change() {
    let mut cell = TestCell::started(3).await;
    let leader = cell.leader().await;
    let addresses: BTreeMap<_, _> = (1..).zip(cell.node_addresses()).collect();
    for scheduler in cell.schedulers.values() {
        wait_for(scheduler, |fleet| fleet.published_replicas().count() == 3).await;
    }
    let tls = cell.tls(Role::Node, &host_id(1).to_string());
    let next_schedulers = async |link: &mut Link| -> Schedulers {
        loop {
            let message = link.receive().await.unwrap().expect("the link is open");
            if let FromScheduler::Schedulers(schedulers) = message {
                return schedulers;
            }
            let redirected = matches!(message, FromScheduler::Redirect { .. });
            assert!(!redirected, "the scheduler addresses must arrive before a redirect");
        }
    };
    let mut last = None;
    for (id, scheduler) in &cell.schedulers {
        let mut link = dial(&tls, scheduler.nodes_address()).await.unwrap();
        let facts = Box::new(facts(1, "main", &[100]));
        link.send(&FromNode::Register { facts, held: None }).await.unwrap();
        assert_eq!(next_schedulers(&mut link).await.addresses, addresses);
        last = last.or((*id == leader).then_some(link));
    }
    let mut link = last.unwrap();
    // When a follower restarts on another address, the leader sends the updated scheduler list to
    // the node.
    let follower = leader % 3 + 1;
    cell.crash(follower).await;
    cell.change_node_address(follower);
    cell.start(follower).await;
    let moved: BTreeMap<_, _> = (1..).zip(cell.node_addresses()).collect();
    assert_ne!(moved, addresses);
    assert_eq!(next_schedulers(&mut link).await.addresses, moved);
    // Publish a record for replica 9, which is not in the Raft group. The leader must remove that
    // record from the fleet.
    submit(&cell.schedulers[&leader], speaks(9, FeatureLevel::NEWEST)).await;
    wait_for(&cell.schedulers[&leader], |fleet| fleet.published_replicas().eq(1..=3)).await;
}

#[actix_rt::test]
async fn host_without_heartbeats_is_marked_unresponsive_and_keeps_its_vms() {
    let cell = TestCell::with_timer(1, Duration::from_secs(1)).await;
    let mut node = FakeNode::start(&cell, host_id(1), facts(1, "main", &[100]));
    let scheduler = cell.any();
    with_image(scheduler).await;
    run(scheduler, 1).await;
    node.kill();
    wait_for(scheduler, |fleet| is_silent(fleet, 1)).await;
    assert_eq!(cell.any().watch().borrow().container(vm_id(1)).unwrap().state.name(), "running");
    // After reconnecting, the node reports the exit that happened while it was disconnected.
    node.end(vm_id(1), 3);
    node.resume();
    wait_for(scheduler, |fleet| is_connected(fleet, 1)).await;
    wait_for_state(scheduler, vm_id(1), "exited").await;
    assert_eq!(node.with_host(|machine| machine.runs.len()), 1);
}

#[actix_rt::test]
async fn node_reconnecting_before_timeout_is_not_marked_unresponsive() {
    let cell = TestCell::started(1).await;
    let mut node = FakeNode::start(&cell, host_id(1), facts(1, "main", &[100]));
    for round in 0..5 {
        node.kill();
        node.resume();
        eventually("another Welcome message", || {
            node.with_host(|machine| machine.welcomes.len() > round).then_some(())
        })
        .await;
    }
    let silenced = cell.metric(1, "berth_scheduler_hosts_silenced_total");
    assert_eq!(silenced, 0.0);
    eventually("one session", || {
        (cell.metric(1, "berth_scheduler_node_sessions ") == 1.0).then_some(())
    })
    .await;
}

#[actix_rt::test]
async fn new_session_replaces_older_session_of_same_host() {
    let cell = TestCell::started(1).await;
    let tls = cell.tls(Role::Node, &host_id(1).to_string());
    let mut links = Vec::new();
    for _ in 0..2 {
        let mut link = dial(&tls, cell.node_addresses()[0]).await.unwrap();
        let facts = Box::new(facts(1, "main", &[100]));
        link.send(&FromNode::Register { facts, held: None }).await.unwrap();
        let welcome = next(&mut link).await;
        assert!(matches!(welcome, Some(FromScheduler::Welcome { .. })));
        let assignment = next(&mut link).await;
        assert!(matches!(assignment, Some(FromScheduler::Assignment(_))));
        links.push(link);
    }
    assert_eq!(next(&mut links[0]).await, None);
    links[1].send(&FromNode::Heartbeat { sequence: 1 }).await.unwrap();
    assert_eq!(cell.metric(1, "berth_scheduler_node_sessions "), 1.0);
}

#[actix_rt::test]
async fn assignments_are_incremental_unless_node_requests_full_update() {
    let cell = TestCell::started(1).await;
    let node = FakeNode::start(&cell, host_id(1), facts(1, "main", &[100]));
    let scheduler = cell.any();
    with_image(scheduler).await;
    run(scheduler, 1).await;
    assert_eq!(node.with_host(|machine| machine.updates.clone()), [true, false]);
    node.with_host(|machine| machine.reject_next = true);
    run(scheduler, 2).await;
    assert_eq!(node.with_host(|machine| machine.updates.clone()), [true, false, false, true]);
    assert_eq!(node.with_host(|machine| machine.runs.len()), 2);
}

#[actix_rt::test]
async fn changed_host_facts_are_recorded() {
    let cell = TestCell::started(1).await;
    let tls = cell.tls(Role::Node, &host_id(1).to_string());
    let mut link = dial(&tls, cell.node_addresses()[0]).await.unwrap();
    let small = facts(1, "main", &[100]);
    link.send(&FromNode::Register { facts: Box::new(small.clone()), held: None }).await.unwrap();
    let scheduler = cell.any();
    wait_for(scheduler, |fleet| is_connected(fleet, 1)).await;
    let mut large = small;
    large.capacity.cpu = berth_model::MilliCpus::whole(64);
    link.send(&FromNode::Facts(Box::new(large.clone()))).await.unwrap();
    wait_for(scheduler, |fleet| *fleet.host(host_id(1)).unwrap().facts == large).await;
}

#[actix_rt::test]
async fn repeated_host_facts_do_not_flood_raft_log() {
    let cell = TestCell::started(1).await;
    let tls = cell.tls(Role::Node, &host_id(1).to_string());
    let mut link = dial(&tls, cell.node_addresses()[0]).await.unwrap();
    let same = Box::new(facts(1, "main", &[100]));
    link.send(&FromNode::Register { facts: same.clone(), held: None }).await.unwrap();
    wait_for(cell.any(), |fleet| is_connected(fleet, 1)).await;
    let applied = || cell.metric(1, "berth_scheduler_apply_seconds_count");
    let before = applied();
    for _ in 0..1000 {
        link.send(&FromNode::Facts(same.clone())).await.unwrap();
    }
    let mut last = same;
    for boot in 1..=10 {
        last.boot_id = format!("boot {boot}");
        link.send(&FromNode::Facts(last.clone())).await.unwrap();
    }
    wait_for(cell.any(), |fleet| *fleet.host(host_id(1)).unwrap().facts == *last).await;
    let commands = applied() - before;
    assert!(commands < 100.0, "{commands} commands for ten changes");
}

#[actix_rt::test]
async fn host_in_maintenance_gets_no_new_placements() {
    let cell = TestCell::started(1).await;
    let _node = FakeNode::start(&cell, host_id(1), facts(1, "main", &[100]));
    let scheduler = cell.any();
    with_image(scheduler).await;
    run(scheduler, 1).await;
    let maintenance = |on| CommandBody::SetMaintenance { host: host_id(1), maintenance: on };
    submit(scheduler, maintenance(true)).await;
    submit(scheduler, new_container(2, spec(demand()))).await;
    wait_for(scheduler, |fleet| {
        let state = &fleet.container(vm_id(2)).unwrap().state;
        matches!(state, VmState::Pending { refused: Some(_) })
    })
    .await;
    assert_eq!(scheduler.watch().borrow().container(vm_id(1)).unwrap().state.name(), "running");
    submit(scheduler, maintenance(false)).await;
    wait_for_state(scheduler, vm_id(2), "created").await;
}

#[actix_rt::test]
async fn new_leader_sends_a_current_node_no_tables_secrets_or_orders() {
    use berth_model::session::HeldState;
    use berth_model::tables::ReceivedTables;
    let mut cell = TestCell::started(3).await;
    let tls = cell.tls(Role::Node, &host_id(1).to_string());
    let (mut tables, mut held) = (ReceivedTables::default(), None);
    // Returns the number of commits and updates of secrets, and the first assignment.
    let mut session = async |cell: &TestCell| {
        let address = cell.schedulers[&cell.leader().await].nodes_address();
        let mut link = dial(&tls, address).await.unwrap();
        let state =
            HeldState { assignment: held.map(|(_, digest)| digest), tables: tables.resume() };
        link.send(&FromNode::Resume(Box::new(state))).await.unwrap();
        let mut facts = Box::new(switched(1, facts(1, "main", &[100])));
        facts.labels.insert(berth_model::secret::SECRET_FILES_LABEL.to_owned(), "1".to_owned());
        let generation = held.map(|(generation, _)| generation);
        link.send(&FromNode::Register { facts, held: generation }).await.unwrap();
        let mut commits = 0;
        loop {
            let message = next(&mut link).await?;
            if let FromScheduler::Tables(commit) = message {
                tables.commit(commit);
                commits += 1;
            } else if let FromScheduler::Secrets(_) = message {
                commits += 1;
            } else if let FromScheduler::Assignment(update) = message {
                held = Some((update.generation, berth_model::set_digest::SetDigest(update.digest)));
                return Some((commits, *update));
            }
        }
    };
    // A replica that has just won redirects nodes until it has applied its log.
    let mut first_assignment = async |cell: &TestCell| loop {
        if let Some(received) = session(cell).await {
            return received;
        }
    };
    let (commits, first) = first_assignment(&cell).await;
    assert_eq!((commits, first.base), (2, None));
    cell.crash(cell.leader().await).await;
    let (commits, second) = first_assignment(&cell).await;
    assert_eq!((commits, second.base), (0, Some(first.generation)));
}
