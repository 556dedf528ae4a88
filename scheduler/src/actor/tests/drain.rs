//! Tests that the leader drains a host automatically, and that any replica can report the drain's
//! status.

use super::cell::*;
use super::node::FakeNode;
use berth_model::{CommandBody, FeatureLevel, VmState};
use berth_scheduler_core::fleet::testing::*;

#[actix_rt::test]
async fn drain_submitted_to_follower_is_executed_and_counted_by_leader() {
    let cell = TestCell::started(3).await;
    let follower = cell.follower().await;
    let _first = FakeNode::start(&cell, host_id(1), facts(1, "main", &[100]));
    with_image(follower).await;
    run(follower, 1).await;
    let _second = FakeNode::start(&cell, host_id(2), facts(2, "main", &[100]));
    wait_for(follower, |fleet| fleet.check_level(FeatureLevel::AVAILABILITY).is_ok()).await;
    submit(follower, CommandBody::DrainHost { host: host_id(1) }).await;
    let fleet = wait_for(follower, |fleet| {
        let state = fleet.container(vm_id(1)).map(|vm| &vm.state);
        matches!(state, Some(VmState::Running { host, .. }) if *host == host_id(2))
    })
    .await;
    let cluster = fleet.host(host_id(1)).unwrap().cluster;
    assert!(follower.drain_status(fleet, host_id(1)).await.unwrap().unwrap().is_empty());
    assert_eq!(follower.advice(cluster).await.unwrap().unwrap().proposals, []);
    let leader = cell.leader().await;
    let series = r#"berth_scheduler_migrations_total{cause="drain",manner="cold",outcome="moved"}"#;
    let drained =
        |hosts| (cell.metric(leader, "berth_scheduler_hosts_drained") == hosts).then_some(());
    eventually("the drain to appear in the metrics", || drained(1.0)).await;
    submit(follower, CommandBody::SetMaintenance { host: host_id(1), maintenance: false }).await;
    eventually("the drain to disappear from the metrics", || drained(0.0)).await;
    assert_eq!(cell.metric(leader, series), 1.0);
}
