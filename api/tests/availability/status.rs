//! Tests that the overview, the metrics and what-if predictions match the real effects of a host
//! failure.

use super::*;
use berth_model::{FeatureLevel, Health};

#[test]
fn vms_of_dead_host_are_reported_as_what_if_query_predicted() {
    with_cell(1, |cell| async move {
        let (node, admin) = (add_host_with_vms(&cell).await, cell.admin().await);
        let predicted = admin.v1("POST /what-if", json!({"lose": ["host-2"]})).await.expect(200);
        let moves = predicted["moves"].as_array().unwrap();
        let move_of = |name| moves.iter().find(|one| one["name"] == name).unwrap();
        assert_eq!(
            (&predicted["placed"], &move_of("web")["to"]["host"]),
            (&json!(1), &json!("host-1"))
        );
        assert!(
            move_of("job")["explanation"]["summary"].as_str().unwrap().contains("berth.ha=off")
        );

        node.kill();
        until(&cell, |fleet| fleet.incident_of(node.host).is_some()).await;
        assert_eq!(admin.get("/container-vms/db").await["condition"], "unknown");
        client(&cell).fence_host("host-2", &NONE).await.unwrap();
        until(&cell, |fleet| fleet.recovering_count() == 0).await;

        let overview = admin.get("/overview").await;
        let counts = &overview["container_vms"];
        assert_eq!((&counts["running"], &counts["lost"]), (&json!(1), &json!(2)));
        let attention = overview["attention"].as_array().unwrap();
        let db = attention.iter().find(|item| item["name"] == "default/db").unwrap();
        let summary = db["summary"].as_str().unwrap();
        assert!(db["critical"] == true && summary.contains("host-2 is dead: its delta"), "{db}");
        assert_eq!(admin.get("/container-vms/db").await["condition"], "lost");
        let metrics = http::get(cell.api, "/metrics").await.text();
        assert!(metrics.contains(r#"down_container_vms{endpoint="default",reason="lost"} 2"#));
    });
}

#[test]
fn container_on_a_dead_host_is_neither_up_nor_healthy() {
    with_cell(1, |cell| async move {
        let (node, admin) = (add_host_with_vms(&cell).await, cell.admin().await);
        // Only the second host has another datastore.
        let closed = DatastoreChange { maintenance: true };
        client(&cell).patch_datastore("shared", &closed, &NONE).await.unwrap();
        let extra =
            json!({"Healthcheck": {"Test": ["CMD", "true"]}, "Labels": {"berth.ha": "off"}});
        cell.created("well", &["well"], extra).await;
        assert_eq!(cell.post("/containers/well/start").await.status, 204);
        let is_healthy = |vm: &berth_model::ContainerVm| vm.health == Some(Health::Healthy);
        until(&cell, |fleet| fleet.containers().any(is_healthy)).await;
        let listed = async |health: &str| {
            let filter = format!("%7B%22health%22%3A%5B%22{health}%22%5D%7D");
            cell.get(&format!("/containers/json?filters={filter}")).await.json()
        };

        node.kill();
        until(&cell, |fleet| fleet.incident_of(node.host).is_some()).await;
        assert_eq!(listed("healthy").await[0]["Status"], "Unknown (host is unresponsive)");
        client(&cell).fence_host("host-2", &NONE).await.unwrap();
        until(&cell, |fleet| fleet.recovering_count() == 0).await;

        assert_eq!(listed("healthy").await, json!([]));
        assert_eq!(listed("unhealthy").await[0]["Status"], "Lost (host is dead)");
        let inspected = cell.get("/containers/well/json").await.json();
        assert_eq!(inspected["State"]["Health"]["Status"], "unhealthy");
        assert_eq!(admin.get("/container-vms/well").await["health"], "unhealthy");
    });
}

#[test]
fn violated_required_rule_appears_in_overview_and_metrics() {
    with_cell(1, |cell| async move {
        cell.load_busybox().await;
        for name in ["web-1", "web-2"] {
            run(&cell, name, json!({"labels": {"app": "web"}})).await;
        }
        let (admin, selector) = (cell.admin().await, json!([{"op": "exists", "label": "app"}]));
        let rule =
            json!({"name": "web", "select": selector, "rule": {"kind": "apart", "scope": "host"}});
        admin.v1("POST /rules", rule).await.expect(201);
        let item = &admin.get("/overview").await["attention"][0];
        assert_eq!((&item["kind"], &item["name"]), (&json!("rule"), &json!("system/web")));
        let metrics = http::get(cell.api, "/metrics").await.text();
        assert!(metrics.contains(r#"berth_endpoint_violated_rules{endpoint="system"} 1"#));
    });
}

#[test]
fn vm_inherits_reservation_demand_but_is_pinned_only_if_reservation_was() {
    with_cell(2, |cell| async move {
        cell.load_busybox().await;
        until(&cell, |fleet| fleet.feature_level() >= FeatureLevel::UNPINNED_RESERVATIONS).await;
        let admin = cell.admin().await;
        for (name, pin) in [("free", None), ("pinned", Some("host-2"))] {
            let mut demand =
                json!({"memory_bytes": 256 << 20, "memory_reservation_bytes": 64 << 20});
            pin.iter().for_each(|host| demand["host"] = json!(host));
            let request = json!({"demand": demand, "labels": {"app": "web"}});
            let body = json!({"endpoint": "default", "request": request, "reserve": true});
            let held = &admin.v1("POST /placements", body).await.expect(201)["items"][0];
            let vm = run(&cell, name, json!({"reservation": held["id"], "demand": {}})).await;
            assert_eq!(json!(vm.host), held["place"]["host"]);
            assert_eq!((&*vm.meta.labels["app"], vm.demand.host.as_deref()), ("web", pin));
            assert_eq!(json!(vm.demand)["memory_reservation_bytes"], 64 << 20);
        }
        let unpinned = client(&cell).unpin_container_vm("pinned", &NONE).await.unwrap();
        assert_eq!((unpinned.demand.host, unpinned.state.phase()), (None, "running"));
        let events = admin.get("/events?newest=true&limit=1").await;
        assert_eq!(events["items"][0]["detail"], "unpinned");
    });
}

#[test]
fn reservation_does_not_exempt_resized_container_from_quota() {
    with_cell(1, |cell| async move {
        let (admin, red) = (cell.admin().await, cell.tenant("red").await);
        until(&cell, |fleet| fleet.feature_level() >= FeatureLevel::UNPINNED_RESERVATIONS).await;
        admin.v1("PATCH /endpoints/red", json!({"quota": {"cpu_millis": 1000}})).await.expect(200);
        let reserve = json!({"request": {"demand": {"cpu_millis": 500}}, "reserve": true});
        let held = &red.v1("POST /placements", reserve).await.expect(201)["items"][0];
        let create = json!({"name": "web", "image": "busybox", "command": ["sleep"], "reservation": held["id"]});
        red.v1("POST /container-vms?wait", create).await.expect(201);
        red.docker("POST /containers/web/update", json!({"NanoCpus": 2_000_000_000}))
            .await
            .expect(200);
        let refused = red.start("web").await;
        assert!(refused.status >= 400 && refused.message().contains("quota"), "{refused:?}");
    });
}
