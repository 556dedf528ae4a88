//! Tests of risks, previews, and the problems of services, drains and reservations in the overview.

use super::*;
use berth_model::FeatureLevel;

async fn ready(cell: &Cell) {
    until(cell, |fleet| fleet.feature_level() >= FeatureLevel::SAFEGUARDS).await;
}

async fn problem(cell: &Cell, kind: &str) -> Option<String> {
    let all = client(cell).overview().await.unwrap().attention;
    all.into_iter().find(|it| it.kind == kind).map(|it| it.summary)
}

#[test]
fn risk_is_listed_exported_and_hidden_from_other_tenants_and_can_be_accepted() {
    with_cell(1, |cell| async move {
        let (_node, admin, red) =
            (add_host_with_vms(&cell).await, cell.admin().await, cell.tenant("red").await);
        ready(&cell).await;
        for (name, outcome) in [("web", "restarts"), ("db", "stays-down"), ("job", "stays-down")] {
            let view = client(&cell).container_vm_protection(name).await.unwrap();
            assert_eq!(
                (&*view.losses[0].loss, &*view.losses[0].outcome),
                ("host", outcome),
                "{name}"
            );
        }
        let mut all = client(&cell).risks().await.unwrap().items;
        assert_eq!((&*all[0].id, &*all[0].affected[0]), ("empty-disk/own/host", "default/web"));
        let risk = all.remove(1);
        assert_eq!(
            (&*risk.cause, &risk.affected[..]),
            ("unshared-disk", &["default/db".to_owned()][..])
        );
        assert_eq!(red.get("/risks").await["items"], json!([]));
        for accepted in [true, false] {
            let body = json!({"id": risk.id, "accepted": accepted});
            red.v1("POST /risks/acceptance", body.clone()).await.expect(403);
            admin.v1("POST /risks/acceptance", body).await.expect(200);
            let all = client(&cell).risks().await.unwrap().items;
            assert_eq!(all.iter().find(|it| it.id == risk.id).unwrap().accepted, accepted);
            assert_eq!(http::get(cell.api, "/metrics").await.text().contains(&risk.id), !accepted);
        }
        admin
            .v1("POST /risks/acceptance", json!({"id": "qourum", "accepted": true}))
            .await
            .expect(404);
    });
}

#[test]
fn preview_names_only_new_risks_and_changes_nothing() {
    with_cell(2, |cell| async move {
        cell.load_busybox().await;
        ready(&cell).await;
        let (admin, host) = (cell.admin().await, run(&cell, "web", json!({})).await.host);
        run(&cell, "pinned", json!({"demand": {"host": host}})).await;
        let drain = json!({"kind": "drain", "hosts": [host]});
        for body in [drain, json!({"kind": "shutdown", "host": host, "options": {}})] {
            let view = admin.v1("POST /previews", body).await.expect(200);
            assert!(
                view["moves"][0]["to"].is_object() && view["moves"][1]["to"].is_null(),
                "{view}"
            );
            assert_eq!(view["risks"][0]["id"], "no-other-host/main/host");
            assert_eq!(
                (&view["risks"][0]["affected"], &view["risks"][1]),
                (&json!(["default/web"]), &Value::Null)
            );
        }
        assert_eq!(cell.fleet().drains().count(), 0);
    });
}

#[test]
fn drain_moves_a_reservation_and_the_overview_names_the_objects_that_stay() {
    with_cell(2, |cell| async move {
        cell.load_busybox().await;
        ready(&cell).await;
        let (admin, reserve) =
            (cell.admin().await, json!({"request": {"demand": {}}, "reserve": true}));
        let held = admin.v1("POST /placements", reserve).await.expect(201);
        let first = held["items"][0]["place"]["host"].as_str().unwrap();
        let second = if first == "host-1" { "host-2" } else { "host-1" };
        client(&cell).drain_host(first, &NONE).await.unwrap();
        until(&cell, |fleet| {
            fleet.reservations_on(fleet.host_named(second).unwrap().id).count() == 1
        })
        .await;
        assert_eq!((problem(&cell, "placement").await, problem(&cell, "host").await), (None, None));

        run(&cell, "web", json!({})).await;
        client(&cell).drain_host(second, &NONE).await.unwrap();
        assert!(problem(&cell, "placement").await.unwrap().contains(second));
        assert!(problem(&cell, "host").await.unwrap().contains("drain is blocked"));
        let service =
            json!({"name": "shop", "endpoint": "default", "image": "busybox", "replicas": 3});
        admin.v1("POST /services", service).await.expect(201);
        assert!(problem(&cell, "service").await.unwrap().starts_with("0 of 3 replicas are ready"));
    });
}

#[test]
fn apply_of_an_earlier_export_does_not_arm_a_disarmed_cluster() {
    with_cell(1, |cell| async move {
        ready(&cell).await;
        let admin = cell.admin().await;
        let export = admin.get("/settings").await;
        client(&cell).set_armed("main", false, &NONE).await.unwrap();
        let view = admin.v1("POST /settings/apply", export).await.expect(200);
        assert_eq!((&view["changes"], &view["still_disarmed"]), (&json!([]), &json!(["main"])));
        assert!(problem(&cell, "cluster").await.unwrap().contains("disarmed"));
    });
}

#[test]
fn new_image_avoids_a_datastore_in_maintenance() {
    with_cell(1, |cell| async move {
        let (mut facts, other) = (node::facts(2, SMALL), DatastoreId::from_bytes([2; 16]));
        let mut own = facts.datastores[&node::SHARED].clone();
        own.name = "own".to_owned();
        facts.datastores.insert(other, own);
        let _node = cell.join(facts).await;
        client(&cell)
            .patch_datastore("shared", &DatastoreChange { maintenance: true }, &NONE)
            .await
            .unwrap();
        cell.load_busybox().await;
        assert_eq!(
            cell.admin().await.get("/images").await["items"][0]["datastores"],
            json!(["own"])
        );
    });
}

#[test]
fn risk_of_the_last_rack_in_service_is_listed_and_its_acceptance_stays_visible() {
    with_cell(0, |cell| async move {
        let mut nodes = Vec::new();
        for (n, rack) in [(1, "r1"), (2, "r1"), (3, "r2")] {
            let mut facts = node::facts(n, SMALL);
            facts.supply.domain = vec![("rack".to_owned(), rack.to_owned())];
            nodes.push(cell.join(facts).await);
        }
        cell.load_busybox().await;
        ready(&cell).await;
        let (admin, id) = (cell.admin().await, "no-other-host/main/domain:rack");
        client(&cell).drain_host("host-3", &NONE).await.unwrap();
        run(&cell, "web", json!({})).await;
        admin.v1("POST /risks/acceptance", json!({"id": id, "accepted": true})).await.expect(200);
        admin.v1("PATCH /hosts/host-3", json!({"maintenance": false})).await.expect(200);
        let last = client(&cell).risks().await.unwrap().items.pop().unwrap();
        assert_eq!((&*last.id, &*last.cause, last.accepted), (id, "none", true));
    });
}

#[test]
fn rolling_maintenance_and_balancing_have_a_preview() {
    with_cell(2, |cell| async move {
        cell.load_busybox().await;
        ready(&cell).await;
        let (admin, host) = (cell.admin().await, run(&cell, "web", json!({})).await.host);
        let roll = json!({"kind": "rolling-maintenance", "cluster": "main", "options": {}});
        let view = admin.v1("POST /previews", roll.clone()).await.expect(200);
        assert_eq!(
            (&view["risks"][0]["id"], &view["obstacles"]),
            (&json!("no-other-host/main/host"), &json!([]))
        );
        let view = admin.v1("POST /previews", json!({"kind": "balance"})).await.expect(200);
        assert_eq!(view, json!({"moves": [], "risks": [], "obstacles": [], "disks": []}));
        run(&cell, "db", json!({"demand": {"host": host}})).await;
        let view = admin.v1("POST /previews", roll).await.expect(200);
        assert!(view["obstacles"][0].as_str().unwrap().contains("would stop"), "{view}");
        assert_eq!(cell.fleet().drains().count(), 0);
    });
}
