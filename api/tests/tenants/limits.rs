//! Tests of setting an endpoint's policy, and of its limits on ports, registries, objects and
//! requests.

use crate::cell::caller::{Caller, EMPTY};
use crate::cell::{with_cell, with_networks};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use serde_json::{Value, json};

#[test]
fn policy_patch_changes_only_specified_fields() {
    with_cell(1, |cell| async move {
        let (admin, red) = (cell.admin().await, cell.tenant("red").await);
        let mut policy = json!({
            "clusters": ["main"], "default_cluster": "main", "port_ranges": ["8000-8099"],
            "registries": ["registry.test"], "max_images": 3, "max_image_bytes": 1 << 30,
            "max_networks": 2, "requests_per_second": 1000,
        });
        red.set_policy("red", policy.clone()).await.expect(403);
        assert_eq!(admin.set_policy("red", policy.clone()).await.expect(200)["policy"], policy);

        let patch = json!({"max_images": null, "registries": [], "image_store": "shared"});
        admin.set_policy("red", patch).await.expect(200);
        policy.as_object_mut().unwrap().remove("max_images");
        policy["registries"] = json!([]);
        let endpoint = red.get("/endpoints/red").await;
        assert_eq!((&endpoint["policy"], &endpoint["image_store"]), (&policy, &json!("shared")));
    });
}

#[test]
fn invalid_policy_is_refused_and_changes_nothing() {
    with_cell(0, |cell| async move {
        let admin = cell.admin().await;
        admin.v1("POST /clusters", json!({"name": "west"})).await.expect(201);
        admin.v1("POST /endpoints", json!({"name": "red"})).await.expect(201);
        admin.set_policy("default", json!({"port_ranges": ["9000-9099"]})).await.expect(200);
        let before = admin.get("/endpoints/red").await;
        for (patch, status, text) in [
            (json!({"max_image": 1}), 422, "max_image"),
            (json!({"max_images": -1}), 422, "max_images"),
            (json!({"requests_per_second": 0}), 422, "requests_per_second"),
            (json!({"registries": ["registry.test/path"]}), 422, "registries"),
            (json!({"port_ranges": ["http"]}), 422, "port_ranges"),
            (json!({"port_ranges": ["90-80"]}), 409, "90-80"),
            (json!({"port_ranges": ["70000"]}), 409, "70000"),
            (json!({"port_ranges": ["80-90", "85"]}), 409, "overlaps 80-90"),
            (json!({"port_ranges": ["9099-9100"]}), 409, "of endpoint default"),
            (json!({"clusters": ["absent"]}), 404, "absent"),
            (json!({"image_store": "absent"}), 404, "absent"),
            (json!({"clusters": ["main"], "default_cluster": "west"}), 409, "default cluster"),
        ] {
            admin.set_policy("red", patch).await.expect_text(status, text);
        }
        admin.set_policy("absent", json!({})).await.expect(404);
        assert_eq!(admin.get("/endpoints/red").await, before);
    });
}

fn publishing(port: &str) -> Value {
    json!({"HostConfig": {"PortBindings": {"80/tcp": [{"HostPort": port}]}}})
}

/// Creates a container that publishes `port`, and returns the error message of its failed start.
async fn port_error(caller: &Caller, name: &str, port: &str) -> String {
    caller.create(name, publishing(port)).await.expect(201);
    let refused = caller.start(name).await;
    assert!(refused.status >= 400, "{refused:?}");
    refused.message()
}

#[test]
fn port_conflict_error_hides_other_tenants_container() {
    with_networks(1, |cell| async move {
        let (red, blue) = (cell.tenant("red").await, cell.tenant("blue").await);
        let id = red.run("ledger", publishing("8080")).await;
        let own = port_error(&red, "second", "8080").await;
        assert!(own.contains("container ledger"), "{own}");

        let foreign = port_error(&blue, "second", "8080").await;
        assert!(foreign.contains("another endpoint"), "{foreign}");
        let inspected = blue.docker("GET /containers/second/json", EMPTY).await.text();
        for output in [foreign, inspected] {
            assert!(!output.contains("ledger") && !output.contains(&id[..12]), "{output}");
        }
    });
}

#[test]
fn port_range_excludes_other_endpoints_and_confines_owning_endpoint() {
    with_networks(1, |cell| async move {
        let (red, blue) = (cell.tenant("red").await, cell.tenant("blue").await);
        cell.admin()
            .await
            .set_policy("red", json!({"port_ranges": ["8000-8009"]}))
            .await
            .expect(200);
        let reserved = port_error(&blue, "web", "8005").await;
        assert!(reserved.contains("another endpoint"), "{reserved}");
        let outside = port_error(&red, "outside", "8010").await;
        assert!(outside.contains("only 8000-8009"), "{outside}");
        red.run("any", publishing("")).await;
        let inspected = red.docker("GET /containers/any/json", EMPTY).await.expect(200);
        assert_eq!(inspected["NetworkSettings"]["Ports"]["80/tcp"][0]["HostPort"], "8000");
    });
}

/// The fake node simulates every registry, so the host names used here need not exist.
#[test]
fn registry_allow_list_applies_per_endpoint() {
    with_cell(1, |cell| async move {
        let admin = cell.admin().await;
        let (red, blue) = (cell.tenant("red").await, cell.tenant("blue").await);
        admin.set_policy("red", json!({"registries": ["allowed.test"]})).await.expect(200);
        for (line, body) in [
            ("POST /images/create?fromImage=HOST/app&tag=1", ""),
            ("POST /images/HOST/app/push?tag=1", ""),
            ("GET /distribution/HOST/app:1/json", ""),
            ("GET /images/search?term=HOST/app", ""),
            ("POST /auth", r#"{"serveraddress": "HOST", "password": "right"}"#),
        ] {
            let send = async |caller: &Caller, host| {
                caller.docker(&line.replace("HOST", host), json!(body.replace("HOST", host))).await
            };
            assert_eq!(send(&red, "allowed.test").await.status, 200, "{line}");
            send(&red, "other.test").await.expect_text(403, "allowed registries: allowed.test");
            assert_eq!(send(&blue, "other.test").await.status, 200, "{line}");
        }
        admin.set_policy("red", json!({"registries": ["*"]})).await.expect(200);
        red.docker("GET /distribution/other.test/app:1/json", EMPTY).await.expect(200);
    });
}

#[test]
fn image_and_network_quotas_apply_per_endpoint() {
    with_networks(1, |cell| async move {
        let (red, blue) = (cell.tenant("red").await, cell.tenant("blue").await);
        let policy = json!({"max_images": 1, "max_networks": 1});
        cell.admin().await.set_policy("red", policy).await.expect(200);
        for tenant in [&red, &blue] {
            tenant.docker("POST /networks/create", json!({"Name": "first"})).await.expect(201);
        }
        blue.docker("POST /networks/create", json!({"Name": "second"})).await.expect(201);
        blue.load("second:1").await;
        let network = red.docker("POST /networks/create", json!({"Name": "second"})).await;
        let image = red.docker("POST /images/load", json!("second:1")).await;
        for refused in [network, image] {
            assert!(refused.text().contains("quota"), "{}", refused.text());
        }
        let usage = red.get("/endpoints/red").await;
        assert_eq!((&usage["images"], &usage["networks"]), (&json!(1), &json!(1)));
    });
}

#[test]
fn flooding_tenant_is_throttled_without_affecting_others() {
    with_cell(1, |cell| async move {
        let admin = cell.admin().await;
        let (red, blue) = (cell.tenant("red").await, cell.tenant("blue").await);
        for name in ["red", "blue"] {
            admin.set_policy(name, json!({"requests_per_second": 1})).await.expect(200);
        }
        for (address, line) in [(cell.docker, "GET /info"), (cell.api, "GET /v1/endpoints")] {
            let body = EMPTY;
            let mut flood: FuturesUnordered<_> =
                (0..20).map(|_| red.send(address, "", line, &body)).collect();
            let refused = loop {
                let answer = flood.next().await.expect("a request is refused");
                if answer.status != 200 {
                    break answer;
                }
            };
            refused.expect_text(429, "requests per second");
            assert_eq!(refused.header("retry-after"), Some("1"), "{line}");
            blue.send(address, "", line, &body).await.expect(200);
            admin.with("berth-endpoint", "red").send(address, "", line, &body).await.expect(200);
        }
        let mut throttled = admin.list("/audit?result=throttled", "endpoint").await;
        throttled.dedup();
        assert_eq!(throttled, ["red"]);
    });
}
