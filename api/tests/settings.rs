//! Tests of declarative settings: apply, prune, export, and `PUT` of the body that `GET` returned.

use crate::cell::http::{self, Response};
use crate::cell::{Cell, with_cell, with_networks};
use serde_json::{Value, json};

/// Returns every kind of object, with references to objects that are listed later.
fn settings() -> Value {
    json!({
        "clusters": [
            {"name": "east", "failover_clusters": ["west"],
             "policy": {"strategy": "pack", "published_ports": "where-it-runs"},
             "availability": {"armed": false, "restarts_per_host": 3}},
            {"name": "west", "failover_clusters": ["east"]},
        ],
        "endpoints": [{
            "disk_limits": {"writes_per_second": 500},
            "name": "team", "cold_boot": true, "privileged": true, "docker_socket": true, "placement_labels": false,
            "builder_cpu_millis": 2000, "image_store": "shared", "quota": {"container_vms": 9},
            "policy": {"clusters": ["east", "main"], "port_ranges": ["8000-8099"]},
        }],
        "volume_stores": [
            {"endpoint": "team", "name": "fast", "datastore": "shared"},
            {"endpoint": "team", "name": "files", "nfs": "nfs://192.0.2.5/srv"},
        ],
        "volume_schedules": [{"endpoint": "team", "name": "daily", "every_minutes": 1440, "keep": 7}],
        "container_networks": [{
            "endpoint": "team", "name": "lan", "uplink": "front", "subnet": "10.7.0.0/24",
            "gateway": "10.7.0.1",
        }],
        "rules": [
            {"name": "apart", "rule": {"kind": "apart", "scope": "host"}, "weight": 5},
            {"name": "apart", "endpoint": "team", "labels": {"tier": "web"},
             "rule": {"kind": "datastores", "names": ["shared"]}},
        ],
    })
}

async fn apply(cell: &Cell, query: &str, body: &Value) -> Response {
    http::post(cell.api, &format!("/v1/settings/apply{query}"), &body.to_string()).await
}

async fn get(cell: &Cell, path: &str) -> Value {
    http::get(cell.api, &format!("/v1/{path}")).await.expect(200)
}

async fn put(cell: &Cell, path: &str, body: &Value) -> Response {
    let headers = [("content-type", "application/json")];
    http::request(cell.api, "PUT", &format!("/v1/{path}"), &headers, &body.to_string()).await
}

fn changes(response: &Response) -> Vec<String> {
    let view = response.expect(200);
    let line =
        |it: &Value| ["action", "kind", "name"].map(|key| it[key].as_str().unwrap()).join(" ");
    view["changes"].as_array().unwrap().iter().map(line).collect()
}

#[test]
fn export_applied_to_empty_cell_reproduces_the_settings() {
    let exported = &std::cell::RefCell::new(Value::Null);
    with_networks(1, |cell| async move {
        assert_eq!(changes(&apply(&cell, "", &settings()).await).len(), 9);
        exported.replace(get(&cell, "settings").await);
    });
    let exported = exported.take();
    let team = &exported["endpoints"][1];
    assert_eq!((&team["privileged"], &team["image_store"]), (&json!(true), &json!("shared")));
    assert_eq!(exported["clusters"][0]["policy"]["published_ports"], "where-it-runs");
    with_networks(1, |cell| async move {
        apply(&cell, "", &exported).await.expect(200);
        assert_eq!(get(&cell, "settings").await, exported);
    });
}

#[test]
fn dry_run_and_second_apply_commit_nothing() {
    with_networks(1, |cell| async move {
        let empty = get(&cell, "settings").await;
        let planned = apply(&cell, "?dry_run", &settings()).await.expect(200);
        assert_eq!(get(&cell, "settings").await, empty);
        assert_eq!(apply(&cell, "", &settings()).await.expect(200)["changes"], planned["changes"]);
        for body in [settings(), get(&cell, "settings").await] {
            let index = cell.fleet().index();
            assert_eq!(apply(&cell, "?prune", &body).await.expect(200)["changes"], json!([]));
            assert_eq!(cell.fleet().index(), index);
        }
    });
}

#[test]
fn invalid_input_names_the_field_and_changes_nothing() {
    with_networks(1, |cell| async move {
        let before = get(&cell, "settings").await;
        let cases = [
            ("endpoints[0].quota.container_vms", json!(-1), 422),
            ("endpoints[0].policy.clusters", json!(["north"]), 404),
            ("clusters[1].failover_clusters", json!(["north"]), 404),
            ("container_networks[0].gateway", json!("10.8.0.1"), 409),
            ("rules[1].endpoint", json!("absent"), 404),
            ("container_networks[0].name", json!("bridge"), 409),
            ("volume_stores[0].name", json!("x".repeat(65)), 409),
        ];
        for (at, value, status) in cases {
            let mut body = settings();
            let pointer = format!("/{}", at.replace(['[', '.'], "/").replace(']', ""));
            *body.pointer_mut(&pointer).unwrap() = value;
            assert_eq!(apply(&cell, "", &body).await.expect(status)["at"], at);
            assert_eq!(get(&cell, "settings").await, before);
        }
        let store = json!([{"endpoint": "default", "name": "fast", "datastore": "absent"}]);
        let refused = apply(&cell, "", &json!({"volume_stores": store})).await.expect(404);
        assert_eq!(refused["at"], "volume_stores[0].datastore");
        let twice = json!({"clusters": [{"name": "a"}, {"name": "a"}]});
        apply(&cell, "", &twice).await.expect_text(409, "also listed at clusters[0]");
        let misspelled = json!({"endpoints": [{"name": "a", "qouta": {}}]});
        apply(&cell, "", &misspelled).await.expect_text(422, "unknown field `qouta`");
    });
}

#[test]
fn omitted_fields_are_reset_except_cpu_model_and_armed() {
    with_networks(1, |cell| async move {
        let mut first = settings();
        first["clusters"][0]["policy"]["cpu_model"] = json!("x86-64-v3");
        apply(&cell, "", &first).await.expect(200);
        let bare = json!({"clusters": [{"name": "east"}], "endpoints": [{"name": "team"}]});
        let updated = changes(&apply(&cell, "", &bare).await);
        assert_eq!(updated, ["update cluster east", "update endpoint team"]);
        let all = get(&cell, "settings").await;
        let mut team = all["endpoints"][1].clone();
        team["name"] = json!("default");
        assert_eq!(team, all["endpoints"][0]);
        let (east, west) = (&all["clusters"][0], &all["clusters"][2]);
        assert_eq!(east["policy"]["strategy"], west["policy"]["strategy"]);
        assert_eq!(east["policy"]["cpu_model"], "x86-64-v3");
        assert_eq!(east["availability"]["armed"], false);
        assert_eq!(east["failover_clusters"], Value::Null);
    });
}

#[test]
fn endpoints_can_swap_port_ranges() {
    with_cell(0, |cell| async move {
        for [a, b] in [["80", "81"], ["81", "80"]] {
            let body = json!({"endpoints": [
                {"name": "a", "policy": {"port_ranges": [a]}},
                {"name": "b", "policy": {"port_ranges": [b]}},
            ]});
            apply(&cell, "", &body).await.expect(200);
            assert_eq!(get(&cell, "endpoints/a").await["policy"]["port_ranges"], json!([a]));
        }
    });
}

#[test]
fn prune_removes_only_objects_that_an_apply_created() {
    with_networks(1, |cell| async move {
        put(&cell, "endpoints/manual", &json!({})).await.expect(201);
        let before = get(&cell, "settings").await;
        let mut body = settings();
        body["endpoints"].as_array_mut().unwrap().push(json!({"name": "manual"}));
        apply(&cell, "", &body).await.expect(200);
        body["rules"][1]["labels"] = json!({});
        body["container_networks"][0]["gateway"] = json!("10.7.0.2");
        let replaced = changes(&apply(&cell, "", &body).await);
        assert_eq!(replaced, ["replace container-network team/lan", "replace rule team/apart"]);

        apply(&cell, "?prune", &json!({})).await.expect_text(409, "the input has no objects");
        let (rest, store) =
            (json!({"endpoints": [{"name": "default"}]}), "endpoints/team/volume-stores/manual");
        put(&cell, store, &json!({"datastore": "shared"})).await.expect(200);
        let full = get(&cell, "settings").await;
        apply(&cell, "?prune", &rest).await.expect_text(409, "volume store manual");
        assert_eq!(get(&cell, "settings").await, full);

        http::delete(cell.api, &format!("/v1/{store}")).await.expect(204);
        assert_eq!(changes(&apply(&cell, "?prune", &rest).await).len(), 9);
        assert_eq!(get(&cell, "settings").await, before);
    });
}

#[test]
fn prune_refuses_a_cluster_that_a_rule_or_default_store_names() {
    with_networks(1, |cell| async move {
        apply(&cell, "", &json!({"clusters": [{"name": "edge"}]})).await.expect(200);
        let rest = json!({"endpoints": [{"name": "default"}]});
        let users = [
            ("rules/near", json!({"rule": {"kind": "hosts", "clusters": ["edge"]}})),
            ("endpoints/default/volume-stores/default.edge", json!({"datastore": "shared"})),
        ];
        for (path, body) in users {
            assert!(put(&cell, path, &body).await.status < 300);
            apply(&cell, "?prune", &rest).await.expect_text(409, "names it");
            http::delete(cell.api, &format!("/v1/{path}")).await.expect(204);
        }
        assert_eq!(changes(&apply(&cell, "?prune", &rest).await), ["remove cluster edge"]);
    });
}

#[test]
fn put_accepts_get_response_and_rejects_misspelled_members() {
    with_networks(1, |cell| async move {
        apply(&cell, "", &settings()).await.expect(200);
        let before = get(&cell, "settings").await;
        for path in [
            "clusters/east",
            "policies/east",
            "endpoints/team",
            "rules/team%2Fapart",
            "rules/system%2Fapart",
            "endpoints/team/volume-stores/fast",
            "endpoints/team/volume-stores/files",
            "endpoints/team/volume-schedules/daily",
            "endpoints/team/container-networks/lan",
        ] {
            let mut body = get(&cell, path).await;
            put(&cell, path, &body).await.expect(200);
            assert_eq!(get(&cell, "settings").await, before, "{path}");
            body["naem"] = json!("x");
            put(&cell, path, &body).await.expect_text(422, "unknown field `naem`");
        }
    });
}

#[test]
fn put_creates_missing_objects_with_every_setting() {
    with_networks(1, |cell| async move {
        apply(&cell, "", &settings()).await.expect(200);
        let mut team = get(&cell, "endpoints/team").await;
        team["policy"]["port_ranges"] = json!(["9000"]);
        let copy = put(&cell, "endpoints/copy", &team).await.expect(201);
        for member in ["quota", "cold_boot", "privileged", "image_store", "policy"] {
            assert_eq!(copy[member], team[member], "{member}");
        }
        let reset = put(&cell, "endpoints/copy", &json!({})).await.expect(200);
        assert_eq!((&reset["quota"], &reset["policy"]), (&json!({}), &team["policy"]));

        let east = get(&cell, "clusters/east").await;
        let copy = put(&cell, "clusters/copy", &east).await.expect(201);
        assert_eq!(
            (&copy["policy"], &copy["failover_clusters"]),
            (&east["policy"], &json!(["west"]))
        );

        let mut rule = get(&cell, "rules/team%2Fapart").await;
        let copy = put(&cell, "rules/copy", &rule).await.expect(201);
        assert_eq!((&copy["endpoint"], &copy["labels"]), (&rule["endpoint"], &rule["labels"]));
        rule["labels"] = json!({});
        put(&cell, "rules/copy", &rule).await.expect_text(409, "labels cannot change");
    });
}

#[test]
fn conditional_put_fails_for_changed_or_missing_object() {
    with_cell(0, |cell| async move {
        let stale = put(&cell, "clusters/east", &json!({})).await.expect(201)["modified"].clone();
        put(&cell, "clusters/east", &json!({"failover_clusters": []})).await.expect(200);
        let etag = stale.to_string();
        let headers = [("content-type", "application/json"), ("if-match", etag.as_str())];
        for path in ["/v1/clusters/east", "/v1/clusters/absent", "/v1/endpoints/absent"] {
            http::request(cell.api, "PUT", path, &headers, "{}").await.expect(412);
        }
    });
}

#[test]
fn prune_removes_an_object_only_with_its_last_set() {
    with_networks(1, |cell| async move {
        let prune = async |set: &str, names: &[&str]| {
            let list = Value::from_iter(names.iter().map(|name| json!({"name": name})));
            changes(&apply(&cell, &format!("?prune{set}"), &json!({"endpoints": list})).await)
                .join(", ")
        };
        prune("", &["own", "both"]).await;
        assert_eq!(
            prune("&set=a", &["a", "both"]).await,
            "create endpoint a, update endpoint both"
        );
        assert_eq!(
            prune("&set=b", &["b", "both"]).await,
            "create endpoint b, update endpoint both"
        );
        assert_eq!(prune("&set=b", &["b", "both", "default"]).await, "");
        assert_eq!(prune("", &["own"]).await, "");
        assert!(changes(&apply(&cell, "?prune", &get(&cell, "settings").await).await).is_empty());
        assert_eq!(prune("&set=a", &["a"]).await, "update endpoint both");
        assert_eq!(prune("&set=b", &["b"]).await, "remove endpoint both");
        assert_eq!(prune("", &["a"]).await, "remove endpoint own");
    });
}

#[test]
fn cell_without_hosts_takes_the_settings_that_need_none_and_names_the_others() {
    with_cell(0, |cell| async move {
        cell.until(|fleet| fleet.feature_level() >= berth_model::FeatureLevel::SAFEGUARDS).await;
        let mut body = settings();
        body["hosts"] = json!([{"name": "h1", "labels": {"tier": "gold"}}]);
        body["services"] = json!([{"name": "web", "endpoint": "team", "image": "busybox"}]);
        body["clusters"][1]["policy"] =
            json!({"admission": {"mode": "failover-hosts", "hosts": ["h1"]}});
        apply(&cell, "", &body).await.expect(200);
        assert_eq!(get(&cell, "endpoints/team").await["quota"]["container_vms"], 9);
        let waiting = [
            "cluster west",
            "host h1",
            "endpoint team",
            "volume-store team/fast",
            "rule team/apart",
            "service team/web",
        ];
        let mut fewer = body.clone();
        fewer["volume_schedules"] = json!([]);
        apply(&cell, "?prune", &fewer).await.expect_text(409, "would be removed while");
        assert_eq!(
            changes(&apply(&cell, "?prune", &body).await),
            waiting.map(|it| format!("wait {it}"))
        );
    });
}

#[test]
fn every_put_has_a_get_whose_response_changes_nothing() {
    for (path, methods) in berth_api::v1::document().unwrap()["paths"].as_object().unwrap() {
        assert!(methods["put"].is_null() || methods["get"].is_object(), "{path}");
    }
    with_networks(1, |cell| async move {
        apply(&cell, "", &settings()).await.expect(200);
        cell.load_busybox().await;
        cell.created("web", &["sleep"], json!({})).await;
        let before = get(&cell, "settings").await;
        for path in [
            "clusters/east/failover",
            "clusters/east/cell-balancing",
            "endpoints/team/disk-limits",
            "container-vms/web/networks/bridge",
        ] {
            put(&cell, path, &get(&cell, path).await).await.expect(200);
            assert_eq!(get(&cell, "settings").await, before, "{path}");
        }
    });
}

#[test]
fn volume_store_refuses_a_write_with_a_stale_etag() {
    with_networks(1, |cell| async move {
        cell.until(|fleet| fleet.feature_level() >= berth_model::FeatureLevel::SAFEGUARDS).await;
        let path = "endpoints/default/volume-stores/fast";
        let created = put(&cell, path, &json!({"datastore": "shared"})).await;
        let headers =
            [("content-type", "application/json"), ("if-match", created.header("etag").unwrap())];
        let body = r#"{"datastore": "shared", "folder": "other"}"#;
        for (method, body, status) in [("PUT", body, 200), ("PUT", body, 412), ("DELETE", "", 412)]
        {
            http::request(cell.api, method, &format!("/v1/{path}"), &headers, body)
                .await
                .expect(status);
        }
    });
}

#[test]
fn plan_shows_the_set_of_a_new_service() {
    with_networks(1, |cell| async move {
        cell.load_busybox().await;
        let body =
            json!({"services": [{"name": "web", "endpoint": "default", "image": "busybox"}]});
        let plan = apply(&cell, "?set=shop&dry_run", &body).await.expect(200);
        let fields = plan["changes"][0]["fields"].as_array().unwrap();
        assert!(
            fields.iter().any(|it| it["field"] == "sets" && it["after"] == r#"["shop"]"#),
            "{plan}"
        );
    });
}

#[test]
fn client_reads_back_the_settings_that_it_put() {
    with_networks(1, |cell| async move {
        let client = berth_client::Client::new(&[format!("http://{}", cell.api)], None).unwrap();
        cell.load_busybox().await;
        cell.created("web", &["sleep"], json!({})).await;
        for (path, read) in [
            ("endpoints/default/disk-limits", json!(client.disk_limits("default").await.unwrap())),
            ("clusters/main/failover", json!(client.failover_clusters("main").await.unwrap())),
            ("clusters/main/cell-balancing", json!(client.cell_balancing("main").await.unwrap())),
            (
                "container-vms/web/networks/bridge",
                json!(client.container_vm_nic("web", "bridge").await.unwrap()),
            ),
        ] {
            put(&cell, path, &read).await.expect(200);
            assert_eq!(get(&cell, path).await, read);
        }
    });
}
