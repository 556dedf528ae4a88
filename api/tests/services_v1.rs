//! Services, secrets and configs through `/v1`, and services in declarative settings.

use crate::cell::caller::{Caller, EMPTY};
use crate::cell::{Cell, with_networks};
use berth_model::FeatureLevel;
use serde_json::{Value, json};

async fn tenant(cell: &Cell, name: &str) -> Caller {
    cell.until(|fleet| fleet.feature_level() >= FeatureLevel::SERVICES).await;
    cell.tenant(name).await
}

/// Returns the settings of a small service, with the members of `extra` added.
fn settings(extra: Value) -> Value {
    let mut body = json!({
        "image": "busybox", "command": ["sleep"], "replicas": 2, "cpu_millis": 100,
        "memory_bytes": 64 << 20, "drain_ms": 0,
    });
    body.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
    body
}

async fn until_ready(cell: &Cell, replicas: u32) {
    cell.until(|fleet| fleet.services().all(|it| fleet.ready_replicas(it.id) == replicas)).await;
}

#[test]
fn service_is_created_scaled_rolled_back_and_removed_only_by_its_tenant() {
    with_networks(2, |cell| async move {
        let (shop, other) = (tenant(&cell, "shop").await, tenant(&cell, "other").await);
        let created = shop.v1("POST /services", settings(json!({"name": "web"}))).await.expect(201);
        until_ready(&cell, 2).await;
        let web = shop.get("/services/web").await;
        assert_eq!((&web["ready"], &web["converged"]), (&json!(2), &json!(true)));
        let first = shop.get("/services/web/tasks?limit=1").await;
        let rest = format!("/services/web/tasks?page={}", first["next"].as_str().unwrap());
        assert_eq!(first["items"][0]["slot"], 1);
        assert_eq!(shop.get(&rest).await["items"][0]["slot"], 2);

        assert!(other.list("/services", "name").await.is_empty());
        for name in ["web", "shop%2Fweb", created["id"].as_str().unwrap()] {
            other.v1(&format!("DELETE /services/{name}"), EMPTY).await.expect(404);
        }

        shop.v1("POST /services/web/rollback", EMPTY).await.expect(409);
        let unchanged = shop.v1("PUT /services/web", web["spec"].clone()).await.expect(200);
        assert_eq!((&unchanged["up_to_date"], &unchanged["rollout"]), (&json!(2), &Value::Null));
        let stale = shop.with("if-match", &created["modified"].to_string());
        stale.v1("POST /services/web/scale", json!({"replicas": 3})).await.expect(412);
        let scaled = shop.v1("POST /services/web/scale", json!({"replicas": 3})).await.expect(200);
        assert_eq!((&scaled["replicas"], &scaled["rollout"]), (&json!(3), &Value::Null));
        assert_eq!(shop.v1("POST /services/web/rollback", EMPTY).await.expect(200)["replicas"], 2);
        let once = shop.with("idempotency-key", "restart");
        let restarted = once.v1("POST /services/web/restart", EMPTY).await.expect(200);
        assert_eq!(
            (&restarted["spec"], &restarted["rollout"]["state"]),
            (&web["spec"], &json!("updating"))
        );
        assert_eq!(
            once.v1("POST /services/web/restart", EMPTY).await.expect(200)["version"],
            restarted["version"]
        );
        shop.v1("DELETE /services/web", EMPTY).await.expect(204);
        shop.v1("GET /services/web/tasks", EMPTY).await.expect(404);
    });
}

#[test]
fn settings_read_back_as_sent_and_secret_data_is_never_returned() {
    with_networks(1, |cell| async move {
        let (admin, shop) = (cell.admin().await, tenant(&cell, "shop").await);
        let data = "aHVudGVyMg==";
        for kind in ["secrets", "configs"] {
            let body = json!({"name": "file", "data_base64": data});
            let created = shop.v1(&format!("POST /{kind}"), body).await.expect(201);
            assert_eq!(created["key_fingerprint"].is_string(), kind == "secrets");
        }
        assert_eq!(shop.get("/configs/file").await["data_base64"], data);
        for path in ["/secrets", "/secrets/file", "/audit"] {
            assert!(!shop.get(path).await.to_string().contains(data), "{path}");
        }
        shop.v1("POST /secret-key/rotate", EMPTY).await.expect(403);
        admin.v1("POST /secret-key/rotate", EMPTY).await.expect(200);

        shop.v1("POST /endpoints/shop/networks", json!({"name": "back"})).await.expect(201);
        let sent = settings(json!({
            "replicas": 0, "labels": {"tier": "web"}, "task_labels": {"app": "web"},
            "entrypoint": ["env"], "environment": ["SLOT={{.Task.Slot}}"], "user": "1000",
            "stop_timeout_seconds": 3, "networks": [{"network": "back", "aliases": ["www"]}],
            "dns_round_robin": true, "mounts": [{"path": "/tmp", "kind": "tmpfs"}],
            "secrets": [{"name": "file", "uid": 1000, "mode": "0400"}],
            "configs": [{"name": "file", "path": "/etc/file"}],
            "health_check": {"command": ["true"], "interval_ms": 1000},
            "constraints": ["node.labels.disk==ssd"], "spread": ["node.labels.rack"],
            "max_per_host": 2, "min_ready": 0, "rollback": {"parallelism": 0},
            "update": {"order": "start-first", "on_failure": "rollback", "max_failure_permille": 250},
            "restart": {"condition": "on-failure", "max_attempts": 3},
        }));
        let mut request = sent.clone();
        request["name"] = json!("web");
        assert_eq!(shop.v1("POST /services", request).await.expect(201)["spec"], sent);
        assert_eq!(shop.v1("DELETE /secrets/file", EMPTY).await.expect(409)["code"], "in-use");
        shop.v1("DELETE /services/web", EMPTY).await.expect(204);
        shop.v1("DELETE /secrets/file", EMPTY).await.expect(204);
    });
}

#[test]
fn apply_creates_updates_and_prunes_only_its_own_services() {
    with_networks(1, |cell| async move {
        let (admin, shop) = (cell.admin().await, tenant(&cell, "shop").await);
        shop.v1("POST /services", settings(json!({"name": "manual"}))).await.expect(201);
        let apply = async |query: &str, body: Value| {
            let view = admin.v1(&format!("POST /settings/apply{query}"), body).await.expect(200);
            let line =
                |it: &Value| ["action", "name"].map(|key| it[key].as_str().unwrap()).join(" ");
            view["changes"].as_array().unwrap().iter().map(line).collect::<Vec<_>>()
        };
        let input = |replicas: u32| {
            let web = json!({"name": "web", "endpoint": "shop", "replicas": replicas,
                             "update": {"parallelism": 1}});
            json!({"services": [settings(web)]})
        };
        assert_eq!(apply("?dry_run", input(2)).await, ["create shop/web"]);
        assert_eq!(shop.list("/services", "name").await, ["manual"]);
        assert_eq!(apply("", input(2)).await, ["create shop/web"]);

        let version = shop.get("/services/web").await["version"].clone();
        let exported = admin.get("/settings").await;
        assert_eq!(exported["services"].as_array().unwrap().len(), 1);
        assert!(exported["rules"].is_null(), "{exported}");
        for body in [input(2), exported] {
            assert!(apply("?prune", body).await.is_empty());
        }
        assert_eq!(shop.get("/services/web").await["version"], version);

        assert_eq!(apply("", input(1)).await, ["update shop/web"]);
        let new = |name: &str, image: &str| {
            let ports = json!([{"port": 80, "host_port": 8099}]);
            settings(json!({"name": name, "endpoint": "shop", "image": image, "ports": ports}))
        };
        for failing in [vec![new("a", "absent")], vec![new("a", "busybox"), new("b", "busybox")]] {
            admin.v1("POST /settings/apply?prune", json!({"services": failing})).await.expect(409);
            assert_eq!(shop.get("/services/web").await["replicas"], 1);
        }
        let without = json!({"hosts": [{"name": "host-1"}]});
        assert_eq!(apply("?prune", without).await, ["remove shop/web"]);
        assert_eq!(shop.list("/services", "name").await, ["manual"]);
    });
}

#[test]
fn retried_scale_succeeds_and_keeps_a_later_change() {
    with_networks(1, |cell| async move {
        let shop = tenant(&cell, "shop").await;
        shop.v1("POST /services", settings(json!({"name": "web"}))).await.expect(201);
        let scale = async |key: &str, replicas: u32| {
            shop.with("idempotency-key", key)
                .v1("POST /services/web/scale", json!({"replicas": replicas}))
                .await
        };
        scale("first", 1).await.expect(200);
        scale("second", 0).await.expect(200);
        assert_eq!(scale("first", 1).await.expect(200)["replicas"], 0);
        assert_eq!(scale("first", 3).await.json()["code"], "key-reused");
    });
}

#[test]
fn removed_secret_is_hidden_at_once_and_deleted_after_the_rollout() {
    with_networks(1, |cell| async move {
        let shop = tenant(&cell, "shop").await;
        let secret = json!({"name": "key", "data_base64": "eA=="});
        let old = shop.v1("POST /secrets", secret.clone()).await.expect(201)["id"].take();
        shop.v1("POST /services", settings(json!({"name": "web", "secrets": [{"name": "key"}]})))
            .await
            .expect(201);
        until_ready(&cell, 2).await;
        let paced = |ms: u64| settings(json!({"update": {"delay_ms": ms, "monitor_ms": 1}}));
        shop.v1("PUT /services/web", paced(600_000)).await.expect(200);
        shop.v1("DELETE /secrets/key", EMPTY).await.expect(204);
        assert!(shop.list("/secrets", "name").await.is_empty());
        shop.v1(&format!("GET /secrets/{}", old.as_str().unwrap()), EMPTY).await.expect(404);
        let spec = shop.v1("POST /services/web/rollback", EMPTY).await.expect(200)["spec"].take();
        assert_eq!(spec["secrets"], json!([{"name": "key"}]));
        shop.v1("PUT /services/web", spec).await.expect(200);
        shop.v1("POST /services/web/scale", json!({"replicas": 1})).await.expect(200);
        shop.v1("POST /secrets", secret).await.expect(201);
        assert_eq!(cell.fleet().secrets().len(), 2);
        shop.v1("PUT /services/web", paced(0)).await.expect(200);
        cell.until(|fleet| fleet.secrets().map(|it| &it.name).eq(["key"])).await;
    });
}
