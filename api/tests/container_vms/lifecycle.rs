//! Either API manages the containers, volumes, networks and images of the other.

use super::{create, inspect, tenant};
use crate::cell::caller::EMPTY;
use crate::cell::with_networks;
use serde_json::json;
use std::collections::BTreeMap;

#[test]
fn v1_changes_a_docker_container() {
    with_networks(1, |cell| async move {
        let tenant = tenant(&cell).await;
        tenant.run("old", json!({"HostConfig": {"Memory": 128 << 20}})).await;
        tenant.v1("POST /container-vms/old/rename", json!({"name": "web"})).await.expect(200);
        let patch = json!({"memory_bytes": 64 << 20, "restart": {"policy": "always"}});
        tenant.v1("PATCH /container-vms/web", patch).await.expect(200);
        tenant
            .v1("PATCH /container-vms/web", json!({"memory_bytes": 2_u64 << 30}))
            .await
            .expect(409);
        tenant.v1("PUT /container-vms/web/networks/back", EMPTY).await.expect(200);
        tenant.v1("POST /container-vms/web/pause", EMPTY).await.expect(200);
        let shown = inspect(&tenant, "web").await;
        assert_eq!(shown["HostConfig"]["Memory"], 64 << 20);
        assert_eq!(shown["HostConfig"]["RestartPolicy"]["Name"], "always");
        assert!(shown["NetworkSettings"]["Networks"]["back"].is_object(), "{shown}");
        assert_eq!(shown["State"]["Paused"], true);

        tenant.v1("POST /container-vms/web/unpause", EMPTY).await.expect(200);
        tenant.v1("DELETE /endpoints/acme/networks/back", EMPTY).await.expect(409);
        tenant.v1("DELETE /container-vms/web/networks/back", EMPTY).await.expect(200);
        tenant.v1("DELETE /endpoints/acme/networks/back", EMPTY).await.expect(204);
        let epoch = |vm: &berth_model::ContainerVm| vm.epoch;
        let before = cell.fleet().containers().map(epoch).next();
        tenant.v1("POST /container-vms/web/restart?wait=true", EMPTY).await.expect(200);
        assert!(cell.fleet().containers().map(epoch).next() > before);
        assert_eq!(inspect(&tenant, "web").await["State"]["Status"], "running");
    });
}

#[test]
fn docker_manages_a_v1_container_and_its_volume_outlives_it() {
    with_networks(1, |cell| async move {
        let tenant = tenant(&cell).await;
        let mounts = json!([{"path": "/data", "source": "data"}, {"path": "/anonymous"}]);
        create(&tenant, "db", json!({"mounts": mounts, "start": true})).await.expect(201);
        tenant.v1("DELETE /endpoints/acme/volumes/data", EMPTY).await.expect(409);
        tenant.v1("DELETE /images/busybox", EMPTY).await.expect(409);
        tenant.docker("POST /containers/db/stop", EMPTY).await.expect(204);
        tenant.docker("DELETE /containers/db?v=1", EMPTY).await.expect(204);
        cell.until(|fleet| fleet.volumes().count() == 1).await;
        tenant.docker("GET /volumes/data", EMPTY).await.expect(200);
        tenant.v1("DELETE /endpoints/acme/volumes/data", EMPTY).await.expect(204);
        tenant.docker("GET /volumes/data", EMPTY).await.expect(404);
    });
}

#[test]
fn retried_create_makes_one_container_and_refused_create_leaves_nothing() {
    with_networks(1, |cell| async move {
        let tenant = tenant(&cell).await;
        let counts = || (cell.fleet().containers().count(), cell.fleet().volumes().count());
        let anonymous = json!({"mounts": [{"path": "/anonymous"}], "start": true});
        let keyed = tenant.with("idempotency-key", "first");
        let first = create(&keyed, "db", anonymous.clone()).await.expect(201);
        let second = create(&keyed, "db", anonymous.clone()).await.expect(201);
        assert_eq!((&first["id"], counts()), (&second["id"], (1, 2)));

        create(&tenant, "db", anonymous).await.expect(409);
        let missing = json!({"mounts": [{"path": "/anonymous"}, {"path": "/d", "source": "typo"}]});
        assert_eq!(create(&tenant, "other", missing).await.expect(404)["at"], "mounts[1].source");
        cell.until(|fleet| fleet.volumes().count() == 2).await;
        assert_eq!(counts(), (1, 2));
    });
}

#[test]
fn retry_succeeds_after_its_reservation_name_or_run_is_gone() {
    with_networks(1, |cell| async move {
        let tenant = tenant(&cell).await;
        let reserve = json!({"request": {"demand": {"memory_bytes": 128 << 20}}, "reserve": true});
        let reserved = tenant.v1("POST /placements", reserve).await.expect(201);
        let body = json!({"reservation": reserved["items"][0]["id"], "start": true});
        let keyed = tenant.with("idempotency-key", "create");
        let id = create(&keyed, "old", body.clone()).await.expect(201)["id"].clone();
        assert_eq!(create(&keyed, "old", body.clone()).await.expect(201)["id"], id);
        create(&keyed, "other", body).await.expect(404);

        let keyed = tenant.with("idempotency-key", "rename");
        for _ in 0..2 {
            let renamed = keyed.v1("POST /container-vms/old/rename", json!({"name": "web"})).await;
            assert_eq!(renamed.expect(200)["id"], id);
        }
        let keyed = tenant.with("idempotency-key", "pause");
        keyed.v1("POST /container-vms/web/pause", EMPTY).await.expect(200);
        tenant.docker("POST /containers/web/kill", EMPTY).await.expect(204);
        keyed.v1("POST /container-vms/web/pause", EMPTY).await.expect(200);
    });
}

#[test]
fn docker_create_consumes_a_reservation() {
    with_networks(2, |cell| async move {
        let tenant = tenant(&cell).await;
        let demand = json!({"cpu_millis": 500, "memory_bytes": 128 << 20, "host": "host-2"});
        let reserve = json!({"request": {"demand": demand}, "reserve": true});
        let reserved = tenant.v1("POST /placements", reserve).await.expect(201);
        let labels = json!({"Labels": {"berth.reservation": reserved["items"][0]["id"]}});
        tenant.run("web", labels.clone()).await;
        let fleet = cell.fleet();
        let vm = fleet.containers().next().unwrap();
        assert_eq!(vm.spec.demand.memory.0, 128 << 20);
        assert_eq!(fleet.reservations_of(vm.endpoint()).count(), 0);
        assert!(tenant.create("second", labels).await.status >= 400);
    });
}

#[test]
fn pulled_image_is_visible_to_docker_and_can_be_deleted() {
    with_networks(1, |cell| async move {
        let tenant = tenant(&cell).await;
        let pull = json!({"reference": "registry.test/app:1"});
        let events = tenant.with("accept", "text/event-stream").v1("POST /images", pull).await;
        events.expect_text(200, "event: image");
        tenant.docker("GET /images/registry.test/app:1/json", EMPTY).await.expect(200);
        tenant.v1("DELETE /images/registry.test%2Fapp:1", EMPTY).await.expect(204);

        let image = json!({"image": "registry.test/app:1"});
        create(&tenant, "app", image).await.expect(404);
        let image = json!({"image": "registry.test/my--own__app:1", "pull": "missing"});
        create(&tenant, "app", image).await.expect(201);
    });
}

#[test]
fn environment_limit_is_the_same_in_both_apis() {
    with_networks(1, |cell| async move {
        let tenant = tenant(&cell).await;
        let variables = |count| -> Vec<_> {
            (0..count).map(|number| format!("V{number}={}", "x".repeat(100 << 10))).collect()
        };
        create(&tenant, "one", json!({"environment": variables(4)})).await.expect(201);
        tenant.create("two", json!({"Env": variables(4)})).await.expect(201);
        create(&tenant, "three", json!({"environment": variables(12)})).await.expect(413);
        assert!(tenant.create("four", json!({"Env": variables(12)})).await.status >= 400);

        let wide = [format!("A={}", "é".repeat(64 << 10))];
        create(&tenant, "five", json!({"environment": wide})).await.expect_text(409, "128 KiB");
        tenant.create("six", json!({"Env": wide})).await.expect_text(400, "128 KiB");
        let labels: BTreeMap<_, _> =
            (0..128).map(|it| (format!("l{it}"), "x".repeat(2048))).collect();
        create(&tenant, "seven", json!({"environment": variables(4), "labels": labels}))
            .await
            .expect(413);
        tenant.create("eight", json!({"Env": variables(4), "Labels": labels})).await.expect(413);
    });
}
