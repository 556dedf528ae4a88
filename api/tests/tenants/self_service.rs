//! Tests of the operations that a tenant can perform with its own token.

use super::{placement, rule, text, token};
use crate::cell::caller::EMPTY;
use crate::cell::with_cell;
use serde_json::json;

#[test]
fn tenant_reads_own_quota_and_usage_in_both_apis() {
    with_cell(1, |cell| async move {
        let (admin, red) = (cell.admin().await, cell.tenant("red").await);
        let quota = json!({"cpu_millis": 2000, "memory_bytes": 1 << 30, "container_vms": 1});
        red.v1("PATCH /endpoints/red", json!({"quota": quota})).await.expect(403);
        admin.v1("PATCH /endpoints/red", json!({"quota": quota})).await.expect(200);
        admin.set_policy("red", json!({"max_images": 5})).await.expect(200);
        cell.tenant("blue").await.run("other", EMPTY).await;
        let host = json!({"NanoCpus": 1_000_000_000, "Memory": 256 << 20});
        red.run("web", json!({"HostConfig": host})).await;

        assert_eq!(red.list("/endpoints", "name").await, ["red"]);
        let endpoint = red.get("/endpoints/red").await;
        assert_eq!(endpoint["quota"], quota);
        assert_eq!(endpoint["usage"]["cpu_millis"], 1000);
        assert_eq!(endpoint["usage"]["container_vms"], 1);

        let info = red.docker("GET /info", EMPTY).await.expect(200);
        assert_eq!((&info["NCPU"], &info["MemTotal"]), (&json!(2), &json!(1 << 30)));
        let status = info["DriverStatus"].as_array().unwrap();
        for row in [["Container Quota", "1 of 1"], ["Image Quota", "1 of 5"]] {
            assert!(status.contains(&json!(row)), "{row:?}: {status:?}");
        }
        assert!(!status.iter().any(|row| row[0] == "Disk Quota"), "{status:?}");
        let refused = red.create("second", EMPTY).await;
        assert!(refused.status >= 400 && refused.message().contains("quota"), "{}", refused.text());
    });
}

#[test]
fn tenant_lists_and_streams_only_own_events() {
    with_cell(1, |cell| async move {
        let (red, blue) = (cell.tenant("red").await, cell.tenant("blue").await);
        let follower = red.with("accept", "text/event-stream");
        let streams = [
            follower.open(cell.api, "GET", "/v1/events").await,
            red.open(cell.docker, "GET", "/v1.50/events").await,
        ];
        let foreign = blue.run("foreign", EMPTY).await;
        let own = red.run("own", EMPTY).await;
        for mut stream in streams {
            let mut seen = String::new();
            while !seen.contains(&own) {
                seen += &String::from_utf8_lossy(&stream.chunk().await.unwrap().unwrap());
            }
            assert!(!seen.contains(&foreign), "{seen}");
        }
        assert!(red.list("/events", "id").await.contains(&own));
        assert!(red.list("/events", "endpoint").await.iter().all(|owner| owner == "red"));
    });
}

#[test]
fn tenant_manages_own_rules_and_placements() {
    with_cell(1, |cell| async move {
        let (red, blue) = (cell.tenant("red").await, cell.tenant("blue").await);
        for (name, tenant) in [("red", &red), ("blue", &blue)] {
            assert_eq!(tenant.v1("POST /rules", rule("apart")).await.expect(201)["endpoint"], name);
        }
        let put = json!({"rule": {"kind": "at-most", "scope": "host", "count": 2},
            "select": [{"op": "exists", "label": "replica"}]});
        red.v1("PUT /rules/apart", put).await.expect(200);
        assert_eq!(red.get("/rules/apart").await["rule"]["kind"], "at-most");
        red.v1("DELETE /rules/apart", EMPTY).await.expect(204);
        assert_eq!(red.list("/rules", "name").await, [""; 0]);
        assert_eq!(blue.get("/rules/apart").await["rule"]["kind"], "apart");

        let id = text(&red.v1("POST /placements", placement()).await.expect(201)["items"][0]["id"]);
        assert_eq!(red.list("/placements", "id").await, [id.as_str()]);
        let extend = json!({"hold_seconds": 600});
        let held = red.v1(&format!("PATCH /placements/{id}"), extend).await.expect(200);
        assert!(held["endpoint"] == "red" && held["expires_at_ms"].is_u64(), "{held}");
        red.v1(&format!("DELETE /placements/{id}"), EMPTY).await.expect(204);
        assert_eq!(red.list("/placements", "id").await, [""; 0]);
    });
}

#[test]
fn tenant_admin_manages_only_own_endpoint_tokens() {
    with_cell(1, |cell| async move {
        let (admin, red) = (cell.admin().await, cell.tenant("red").await);
        admin.v1("POST /tokens", token("cell", "admin")).await.expect(201);
        let created = red.v1("POST /tokens", token("ci", "operator")).await.expect(201);
        assert_eq!(created["endpoint"], "red");
        let ci = red.with_token(&created);
        assert_eq!(ci.docker("GET /info", EMPTY).await.expect(200)["Name"], "red");
        ci.v1("POST /tokens", token("more", "admin")).await.expect(403);
        assert_eq!(red.list("/tokens", "name").await, ["admin", "ci"]);

        let mut of_cell = token("wide", "admin");
        of_cell["endpoint"] = json!("system");
        red.v1("POST /tokens", of_cell).await.expect(403);
        let join = json!({"name": "join", "grant": {"kind": "join-node"}});
        red.v1("POST /tokens", join).await.expect_text(409, "join token");
        red.v1("DELETE /tokens/cell", EMPTY).await.expect(404);

        red.v1("DELETE /tokens/ci", EMPTY).await.expect(204);
        ci.docker("GET /info", EMPTY).await.expect(401);
    });
}

#[test]
fn tenant_creates_container_vms_but_cannot_raise_priority() {
    with_cell(1, |cell| async move {
        let (admin, red) = (cell.admin().await, cell.tenant("red").await);
        let vm = |priority: i32| {
            json!({"image": "busybox", "command": ["sleep"], "start": true,
                "demand": {"priority": priority}})
        };
        for priority in [0, -1] {
            let created = red.v1("POST /container-vms?wait", vm(priority)).await.expect(201);
            assert_eq!(created["endpoint"], "red");
            assert_eq!(created["state"]["phase"], "running");
        }
        red.v1("POST /container-vms", vm(1)).await.expect_text(403, "demand.priority");
        let batch = json!({"batch": [{}, {"demand": {"priority": 1}}], "reserve": true});
        red.v1("POST /placements", batch).await.expect_text(403, "demand.priority");
        assert_eq!(super::containers(&red).await.len(), 2);

        let mut for_tenant = vm(1);
        for_tenant["endpoint"] = json!("red");
        admin.v1("POST /container-vms?wait", for_tenant).await.expect(201);
    });
}

#[test]
fn idempotency_keys_of_two_tenants_do_not_collide() {
    with_cell(1, |cell| async move {
        let mut ids = Vec::new();
        for name in ["red", "blue"] {
            let tenant = cell.tenant(name).await.with("idempotency-key", "deploy-1");
            let body = json!({"image": "busybox", "name": "web"});
            let first = tenant.v1("POST /container-vms", body.clone()).await.expect(201);
            let repeated = tenant.v1("POST /container-vms", body).await.expect(201);
            assert_eq!((&first["endpoint"], &first["id"]), (&json!(name), &repeated["id"]));
            ids.push(text(&first["id"]));
        }
        assert_ne!(ids[0], ids[1]);
    });
}

#[test]
fn tenant_cannot_change_rule_set_by_cell_operator() {
    with_cell(1, |cell| async move {
        let (admin, red) = (cell.admin().await, cell.tenant("red").await);
        let mut limit = rule("limit");
        limit["endpoint"] = json!("red");
        admin.v1("POST /rules", limit).await.expect(201);
        assert_eq!(red.list("/rules", "name").await, ["limit"]);
        let put = json!({"rule": {"kind": "apart", "scope": "cluster"}});
        red.v1("PUT /rules/limit", put).await.expect_text(403, "an operator of the cell");
        red.v1("DELETE /rules/limit", EMPTY).await.expect_text(403, "an operator of the cell");
        admin.v1("DELETE /rules/red%2Flimit", EMPTY).await.expect(204);
    });
}

#[test]
fn tenant_token_cannot_create_longer_lived_token() {
    with_cell(1, |cell| async move {
        let lasting = |name, seconds: u64| {
            let mut request = token(name, "admin");
            request["lifetime_seconds"] = json!(seconds);
            request
        };
        let red = cell.tenant("red").await;
        let hour = red.with_token(&red.v1("POST /tokens", lasting("hour", 3600)).await.expect(201));
        for longer in [token("forever", "viewer"), lasting("day", 86_400)] {
            hour.v1("POST /tokens", longer).await.expect_text(403, "your own token expires");
        }
        hour.v1("POST /tokens", lasting("minute", 60)).await.expect(201);
    });
}
