//! Tests of host selectors, host labels, a tolerated fault domain and rolling maintenance. Every two
//! hosts form a rack.

use super::*;
use berth_client::view::{
    HostChange, HostPhase, PolicyOptions, RollingAction, RollingHostRequest, RollingRequest,
    RollingState, WhatIfOptions,
};

async fn set_up(cell: &Cell) -> Client {
    for number in 1..=6 {
        let mut facts = node::facts(number, SMALL);
        facts.labels.extend(node::migration_labels());
        cell.join(facts).await;
        if number == 1 {
            cell.load_busybox().await;
            run(cell, "web", json!({})).await;
        }
    }
    client(cell)
}

async fn names(cell: &Cell, path: &str) -> String {
    let list = http::get(cell.api, &format!("/v1/{path}&sort=name")).await.expect(200);
    Vec::from_iter(list["items"].as_array().unwrap().iter().map(|it| it["name"].as_str().unwrap()))
        .join(" ")
}

fn selectors(text: &str) -> Vec<String> {
    text.split(' ').map(str::to_owned).collect()
}

#[test]
fn selectors_name_hosts_domains_labels_and_clusters_and_a_typo_changes_nothing() {
    with_cell(0, |cell| async move {
        let client = set_up(&cell).await;
        let mut change = HostChange::default();
        change.labels.insert("grade".to_owned(), Some("gold".to_owned()));
        client.change_hosts(&selectors("host-1 rack=r3"), &change, &NONE).await.unwrap();
        for (selector, expected) in [
            ("rack=r2", "host-3 host-4"),
            ("rack=r1,r3,grade=gold", "host-1 host-5 host-6"),
            ("host-2,host-3", "host-2 host-3"),
            ("rack!=r1,r3", "host-3 host-4"),
            ("!grade,rack%20in%20(r1,r2)", "host-2 host-3 host-4"),
            ("host-1,host-2,!grade", "host-2"),
            ("host-2&host=cluster=main,zone=a,rack=r3", "host-2 host-5 host-6"),
        ] {
            assert_eq!(names(&cell, &format!("hosts?host={selector}")).await, expected);
        }
        assert_eq!(names(&cell, "container-vms?host=rack=r1").await, "web");
        assert_eq!(names(&cell, "container-vms?host=rack=r2").await, "");
        for typo in
            ["rack=r1,r9", "rack=r1 host-9", "rakc=r1", "rack!=r9", "!grdae", "rack=~r1", "host-1,"]
        {
            assert_eq!(
                refusal(client.drain_hosts(&selectors(typo), &NONE).await).0,
                "not-found",
                "{typo}"
            );
        }
        assert_eq!(cell.fleet().host_counts().maintenance, 0);
        let gold = run(
            &cell,
            "db",
            json!({"demand": {"memory_bytes": 64 << 20, "host_labels": {"grade": "gold"}}}),
        )
        .await;
        assert!(["host-1", "host-5", "host-6"].contains(&gold.host.as_deref().unwrap()));
    });
}

#[test]
fn drain_of_two_racks_moves_each_vm_once_and_as_predicted() {
    with_cell(0, |cell| async move {
        let (client, racks) = (set_up(&cell).await, selectors("rack=r1 rack=r2"));
        let mut question = WhatIfOptions::default();
        question.drain_hosts = Some(racks.clone());
        let predicted =
            client.what_if_with(&question).await.unwrap().moves.remove(0).to.unwrap().host;
        assert_eq!(client.drain_hosts(&racks, &NONE).await.unwrap().items.len(), 4);
        until(&cell, |fleet| fleet.ended_migration_count() == 1).await;
        assert!(
            client.host_drains(&racks).await.unwrap().items.iter().all(|it| it.left.is_empty())
        );
        assert_eq!(client.container_vm("web").await.unwrap().host, Some(predicted));
        let mut change = HostChange::default();
        change.maintenance = Some(false);
        client.change_hosts(&racks, &change, &NONE).await.unwrap();
        assert_eq!((cell.fleet().drains().count(), cell.fleet().host_counts().maintenance), (0, 0));
    });
}

#[test]
fn failure_domain_outlasts_a_put_of_an_older_client_and_is_exported_with_host_labels() {
    with_cell(0, |cell| async move {
        let client = set_up(&cell).await;
        let mut policy = PolicyOptions::default();
        policy.failure_domain = Some(Some("rakc".to_owned()));
        assert!(
            refusal(client.set_policy_with("main", &policy, &NONE).await).1.contains("no host")
        );
        policy.failure_domain = Some(Some("rack".to_owned()));
        let set = client.set_policy_with("main", &policy, &NONE).await.unwrap().policy;
        policy.policy.admission = Some(set.admission);
        let kept = client.set_policy("main", &policy.policy, &NONE).await.unwrap().policy;
        assert_eq!(kept.failure_domain.as_deref(), Some("rack"));

        let apply =
            async |body: Value| http::post(cell.api, "/v1/settings/apply", &body.to_string()).await;
        let hosts = json!([{"name": "host-2", "labels": {"grade": "gold"}}]);
        apply(json!({"hosts": hosts})).await.expect(200);
        let exported = http::get(cell.api, "/v1/settings").await.expect(200);
        assert_eq!(
            (&exported["hosts"], &exported["clusters"][0]["policy"]["failure_domain"]),
            (&hosts, &json!("rack"))
        );
        assert_eq!(apply(exported).await.expect(200)["changes"], json!([]));
        let plain = json!([{"name": "main", "policy": {"admission": {"mode": "host-failures", "count": 1}}}]);
        apply(json!({"clusters": plain, "hosts": [{"name": "host-2"}]})).await.expect(200);
        assert_eq!(client.policy("main").await.unwrap().policy.failure_domain, None);
        assert!(!client.host("host-2").await.unwrap().meta.labels.contains_key("grade"));
        apply(json!({"hosts": [{"name": "host-9"}]}))
            .await
            .expect_text(200, "host-9 has not joined");
    });
}

#[test]
fn tool_works_on_the_drained_hosts_of_a_rack_and_its_failure_stops_the_maintenance() {
    with_cell(0, |cell| async move {
        let client = set_up(&cell).await;
        assert_eq!(refusal(client.rolling_maintenance("main").await).0, "not-found");
        let mut request = RollingRequest::default();
        (request.hosts, request.settle_seconds) = (Some(selectors("rack=r1")), Some(0));
        client.start_rolling_maintenance("main", &request, &NONE).await.unwrap();
        assert_eq!(
            refusal(client.start_rolling_maintenance("main", &request, &NONE).await).0,
            "conflict"
        );
        let reach = async |phases: [HostPhase; 2]| {
            let has_phases = |fleet: &Fleet| {
                let rolling = fleet.rolling_maintenance(fleet.cluster_named("main").unwrap().id);
                rolling.unwrap().hosts.iter().map(|host| host.phase).eq(phases)
            };
            until(&cell, has_phases).await;
        };
        let step = async |host, action| {
            let mut request = RollingHostRequest::default();
            (request.action, request.worker) = (action, Some("tool".to_owned()));
            client.step_rolling_host("main", host, &request, &NONE).await.unwrap()
        };
        reach([HostPhase::Drained; 2]).await;
        assert_eq!(names(&cell, "container-vms?host=rack=r1").await, "");
        step("host-1", RollingAction::Claim).await;
        step("host-2", RollingAction::Claim).await;
        assert_eq!(step("host-2", RollingAction::Fail).await.state, RollingState::Stopped);
        step("host-1", RollingAction::Finish).await;
        reach([HostPhase::Done, HostPhase::Failed]).await;
        let overview = http::get(cell.api, "/v1/overview").await.text();
        assert!(overview.contains("has stopped: host host-2"), "{overview}");
        let metrics = http::get(cell.api, "/metrics").await.text();
        assert!(
            metrics
                .contains(r#"berth_cluster_rolling_maintenance{cluster="main",state="stopped"} 1"#)
        );
        assert_eq!(step("host-2", RollingAction::Skip).await.state, RollingState::Done);
        assert_eq!(names(&cell, "hosts?maintenance=true").await, "host-2");
    });
}
