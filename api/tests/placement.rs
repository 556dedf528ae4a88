//! HTTP tests of the placement API, against an in-process scheduler and fake nodes.

use berth_model::DatastoreId;
use berth_model::view::{ContainerVmView, ListView, ProblemView};
use serde_json::json;

use crate::cell;
use crate::cell::{http, with_cell};

fn problem(answer: &http::Response) -> ProblemView {
    assert_eq!(answer.header("content-type"), Some("application/problem+json"), "{answer:?}");
    serde_json::from_slice(&answer.body).unwrap()
}

#[test]
fn container_vm_is_created_started_stopped_and_deleted() {
    with_cell(2, |cell| async move {
        cell.load_busybox().await;
        let body = json!({"image": "busybox", "name": "api-1", "command": ["sleep"],
            "labels": {"app": "x"}, "start": true});
        let created = http::post(cell.api, "/v1/container-vms?wait", &body.to_string()).await;
        assert_eq!(created.status, 201, "{created:?}");
        let view: ContainerVmView = serde_json::from_slice(&created.body).unwrap();
        assert_eq!((view.state.phase(), view.meta.endpoint.as_str()), ("running", "system"));
        assert!(view.host.is_some() && view.meta.cell.starts_with("cell-"));
        let path = format!("/v1/container-vms/{}", view.id);
        assert_eq!(created.header("location"), Some(path.as_str()));
        let by_name = http::get(cell.api, "/v1/container-vms/api-1").await;
        let etag = by_name.header("etag").unwrap().to_owned();
        let headers = [("if-none-match", etag.as_str())];
        let same = http::request(cell.api, "GET", &path, &headers, "").await;
        assert_eq!(same.status, 304);
        let labelled = http::get(cell.api, "/v1/container-vms?label=app%3Dx").await;
        let list: ListView<ContainerVmView> = serde_json::from_slice(&labelled.body).unwrap();
        assert_eq!(list.items.len(), 1);
        let stopped = http::post(cell.api, &format!("{path}/stop?wait"), "").await;
        assert_eq!(stopped.json()["state"]["phase"], "exited");
        let deleted = http::delete(cell.api, &format!("{path}?wait")).await;
        assert_eq!(deleted.status, 204);
        assert_eq!(problem(&http::get(cell.api, &path).await).code, "not-found");
    });
}

/// Each host has only a local datastore, so a VM can run on the second host only if its image is
/// copied there.
#[test]
fn image_is_copied_on_first_use_without_constraining_placement() {
    with_cell(0, |cell| async move {
        let mut nodes = Vec::new();
        for number in 1..=2_u8 {
            let mut facts = cell::node::facts(number.into(), cell::SMALL);
            let mut own = facts.datastores.pop_first().unwrap().1;
            own.name = format!("local-{number}");
            facts.datastores.insert(DatastoreId::from_bytes([number; 16]), own);
            nodes.push(cell.join(facts).await);
        }
        cell.load_busybox().await;
        for number in [1, 2, 1, 2] {
            let body = json!({"image": "busybox", "command": ["sleep"], "start": true,
                "labels": {"berth.ha": "off"}, "demand": {"host_labels": {"number": number.to_string()}}});
            let created = http::post(cell.api, "/v1/container-vms?wait", &body.to_string()).await;
            assert_eq!(created.status, 201, "{created:?}");
            assert_eq!(created.json()["host"], format!("host-{number}"));
        }
        let transfers: Vec<_> = nodes
            .iter()
            .flat_map(|node| node.fake.image_transfers.lock().unwrap().clone())
            .collect();
        let [order] = transfers.as_slice() else { panic!("{transfers:?}") };
        assert_ne!(order.from, order.to);
        let body = json!({"Image": "busybox", "Cmd": ["sleep"]});
        assert_eq!(cell.create("", body).await.status, 201);
    });
}

#[test]
fn dry_run_explains_placement_without_creating_vm() {
    with_cell(2, |cell| async move {
        cell.load_busybox().await;
        let explain = |memory: u64| {
            let body = json!({"image": "busybox", "command": ["sleep"], 
                "demand": {"memory_bytes": memory}});
            let body = body.to_string();
            let api = cell.api;
            async move { http::post(api, "/v1/container-vms?dry_run=true", &body).await.json() }
        };
        let fits = explain(64 << 20).await;
        assert!(fits["place"]["host"].as_str().unwrap().starts_with("host-"), "{fits}");
        let too_large = explain(64 << 30).await;
        assert_eq!(too_large["explanation"]["refused"]["capacity"], 2, "{too_large}");
        assert!(too_large["explanation"]["relaxation"].is_string(), "{too_large}");
        assert_eq!(http::get(cell.api, "/v1/container-vms").await.json()["items"], json!([]));
        let body =
            json!({"image": "busybox", "demand": {"memory_bytes": 64_u64 << 30}}).to_string();
        let refused = problem(&http::post(cell.api, "/v1/container-vms?wait", &body).await);
        assert_eq!((refused.status, refused.code.as_str()), (409, "no-room"));
        assert_eq!(refused.explanation.unwrap().considered, 2);
    });
}

#[test]
fn failed_create_with_start_leaves_no_vm() {
    with_cell(1, |cell| async move {
        cell.load_busybox().await;
        let hosts = http::get(cell.api, "/v1/hosts").await.json();
        let host_memory = hosts["items"][0]["capacity"]["memory_bytes"].as_u64().unwrap();
        // The VM requested below would fit on the empty host, but not together with this
        // reservation.
        let held =
            json!({"reserve": true, "request": {"demand": {"memory_bytes": host_memory / 2}}});
        let held = http::post(cell.api, "/v1/placements", &held.to_string()).await;
        assert_eq!(held.status, 201, "{held:?}");
        let body = json!({"image": "busybox", "name": "late", "command": ["sleep"], "start": true,
            "demand": {"memory_bytes": host_memory / 8 * 5}});
        let refused = http::post(cell.api, "/v1/container-vms?wait", &body.to_string()).await;
        assert_eq!(problem(&refused).code, "no-room");
        let list_vms = async || http::get(cell.api, "/v1/container-vms").await.json();
        assert_eq!(list_vms().await["items"], json!([]));
        let held = held.json()["items"][0]["id"].as_str().unwrap().to_owned();
        assert_eq!(http::delete(cell.api, &format!("/v1/placements/{held}")).await.status, 204);
        let created = http::post(cell.api, "/v1/container-vms?wait", &body.to_string()).await;
        assert_eq!(created.status, 201, "the name is free again: {created:?}");
    });
}

/// A retry of a refused start, with the same idempotency key, must be refused too. The VM's state
/// cannot show this: it has run before, and a refused start leaves no trace in it.
#[test]
fn refused_start_is_refused_again_on_idempotent_retry() {
    with_cell(1, |cell| async move {
        cell.load_busybox().await;
        let hosts = http::get(cell.api, "/v1/hosts").await.json();
        let host_memory = hosts["items"][0]["capacity"]["memory_bytes"].as_u64().unwrap();
        let body = json!({"image": "busybox", "name": "late", "command": ["true"], "start": true,
            "demand": {"memory_bytes": host_memory / 8 * 5}});
        let created = http::post(cell.api, "/v1/container-vms?wait", &body.to_string()).await;
        assert_eq!(created.status, 201, "{created:?}");
        let state = async || http::get(cell.api, "/v1/container-vms/late").await.json();
        while state().await["state"]["phase"] != "exited" {
            tokio::task::yield_now().await;
        }
        let held =
            json!({"reserve": true, "request": {"demand": {"memory_bytes": host_memory / 2}}});
        let held = http::post(cell.api, "/v1/placements", &held.to_string()).await;
        assert_eq!(held.status, 201, "{held:?}");
        let headers = [("idempotency-key", "start-2")];
        for _ in 0..2 {
            let path = "/v1/container-vms/late/start?wait";
            let refused = http::request(cell.api, "POST", path, &headers, "").await;
            assert_eq!(problem(&refused).code, "no-room");
        }
    });
}

#[test]
fn idempotency_key_creates_at_most_one_container_vm() {
    with_cell(1, |cell| async move {
        cell.load_busybox().await;
        let headers = [("idempotency-key", "order-77"), ("content-type", "application/json")];
        let body = json!({"image": "busybox", "command": ["sleep"]}).to_string();
        let post = |body: String| async move {
            http::request(cell.api, "POST", "/v1/container-vms?wait", &headers, &body).await
        };
        let first = post(body.clone()).await.json();
        let second = post(body).await.json();
        assert_eq!(first["id"], second["id"]);
        let list = http::get(cell.api, "/v1/container-vms").await.json();
        assert_eq!(list["items"].as_array().unwrap().len(), 1);
        let other = json!({"image": "busybox", "command": ["true"]}).to_string();
        assert_eq!(problem(&post(other).await).code, "key-reused");
    });
}

/// Simulates a lost response to a start request: the client's retry arrives after the container has
/// already exited.
#[test]
fn idempotent_retry_of_start_succeeds_after_exit() {
    with_cell(1, |cell| async move {
        cell.load_busybox().await;
        let body = json!({"image": "busybox", "name": "short", "command": ["true"]}).to_string();
        assert_eq!(http::post(cell.api, "/v1/container-vms?wait", &body).await.status, 201);
        let headers = [("idempotency-key", "start-1")];
        let path = "/v1/container-vms/short/start?wait";
        let first = http::request(cell.api, "POST", path, &headers, "").await;
        assert_eq!(first.status, 200, "{first:?}");
        let state = async || http::get(cell.api, "/v1/container-vms/short").await.json();
        while state().await["state"]["phase"] != "exited" {
            tokio::task::yield_now().await;
        }
        let again = http::request(cell.api, "POST", path, &headers, "").await;
        assert_eq!(again.status, 200, "{again:?}");
        let removed = async || {
            let headers = [("idempotency-key", "remove-1")];
            http::request(cell.api, "DELETE", "/v1/container-vms/short?wait", &headers, "").await
        };
        assert_eq!((removed().await.status, removed().await.status), (204, 204));
        assert_eq!(http::delete(cell.api, "/v1/container-vms/short").await.status, 404);
    });
}

#[test]
fn lists_are_paged_by_opaque_tokens() {
    with_cell(3, |cell| async move {
        let mut names = Vec::new();
        let mut path = "/v1/hosts?limit=2".to_owned();
        loop {
            let page = http::get(cell.api, &path).await.json();
            names.extend(page["items"].as_array().unwrap().iter().map(|h| h["name"].clone()));
            let Some(next) = page["next"].as_str() else { break };
            path = format!("/v1/hosts?limit=2&page={next}");
        }
        names.sort_by_key(ToString::to_string);
        assert_eq!(json!(names), json!(["host-1", "host-2", "host-3"]));
        let bogus_token = http::get(cell.api, "/v1/hosts?page=xyz").await;
        assert_eq!(problem(&bogus_token).code, "unknown-token");
        let first = http::get(cell.api, "/v1/hosts?limit=1").await.json();
        let elsewhere = format!("/v1/clusters?page={}", first["next"].as_str().unwrap());
        assert_eq!(problem(&http::get(cell.api, &elsewhere).await).code, "unknown-token");
    });
}

#[test]
fn request_errors_are_descriptive_problem_documents() {
    with_cell(1, |cell| async move {
        let get = |path: &'static str| http::get(cell.api, path);
        assert_eq!(problem(&get("/v1/frob").await).status, 404);
        let unknown = problem(&get("/v1/hosts?colour=red").await);
        assert!(unknown.detail.contains("`colour`"), "{unknown:?}");
        assert!(unknown.request_id.starts_with("request-"));
        let misspelt =
            http::post(cell.api, "/v1/container-vms", r#"{"image":"a","memory":1}"#).await;
        assert!(problem(&misspelt).detail.contains("unknown field `memory`"));
        let no_image = http::post(cell.api, "/v1/container-vms", r#"{"image":"nope"}"#).await;
        assert_eq!(problem(&no_image).status, 404);
        let large = format!(r#"{{"image":"{}"}}"#, "a".repeat(5 << 20));
        assert_eq!(problem(&http::post(cell.api, "/v1/container-vms", &large).await).status, 413);
    });
}

#[test]
fn clusters_and_endpoints_can_be_created_and_listed() {
    with_cell(1, |cell| async move {
        let body = r#"{"name":"edge","policy":{"strategy":"pack"}}"#;
        let created = http::post(cell.api, "/v1/clusters", body).await;
        assert_eq!(
            (created.status, created.json()["policy"]["strategy"].clone()),
            (201, json!("pack"))
        );
        let again = http::post(cell.api, "/v1/clusters", body).await;
        assert_eq!(problem(&again).code, "name-taken");
        let body = r#"{"name":"team","cold_boot":true}"#;
        let created = http::post(cell.api, "/v1/endpoints", body).await;
        assert_eq!(created.json()["default_memory_bytes"], 512 << 20);
        assert_eq!(created.json()["cold_boot"], true);
        for (body, cold) in [("{}", true), (r#"{"cold_boot":false}"#, false)] {
            let json = [("content-type", "application/json")];
            let put = http::request(cell.api, "PUT", "/v1/endpoints/team", &json, body).await;
            assert_eq!(put.json()["cold_boot"], cold, "an omitted field keeps its value");
        }
        for (path, count) in
            [("/v1/clusters", 2), ("/v1/endpoints", 2), ("/v1/datastores", 1), ("/v1/hosts", 1)]
        {
            let list = http::get(cell.api, path).await.json();
            assert_eq!(list["items"].as_array().unwrap().len(), count, "{path}: {list}");
        }
        let main = http::get(cell.api, "/v1/clusters/main").await.json();
        assert_eq!(main["hosts"], 1);
        let stale = http::get(cell.api, "/v1/cell?consistency=stale").await;
        assert_eq!(stale.json()["replica"]["role"], "leader");
    });
}

#[test]
fn health_readiness_and_metrics_routes_respond() {
    with_cell(1, |cell| async move {
        assert_eq!(http::get(cell.api, "/healthz").await.text(), "ok\n");
        assert_eq!(http::get(cell.api, "/readyz").await.json()["ready"], true);
        cell.get("/info").await;
        let metrics = http::get(cell.api, "/metrics").await.text();
        let line =
            r#"berth_api_requests_total{api="docker",method="GET",route="/info",status="200"} 1"#;
        assert!(metrics.contains(line), "{metrics}");
        assert!(metrics.contains(r#"route="/readyz""#));
        assert!(metrics.contains("\nberth_certificate_expires_timestamp_seconds "), "{metrics}");
    });
}

#[test]
fn client_crate_manages_vm_and_skips_dead_scheduler() {
    use berth_client::view::{ContainerVmRequest, StopRequest};
    use berth_client::{Client, ClientError, ListQuery, WriteOptions};
    with_cell(2, |cell| async move {
        cell.load_busybox().await;
        let dead = crate::cell::free_address();
        let servers = [format!("http://{dead}"), format!("http://{}", cell.api)];
        let client = Client::new(&servers, None).unwrap();
        assert_eq!(client.cell().await.unwrap().replica.role, "leader");
        assert_eq!(client.hosts(&ListQuery::default()).await.unwrap().items.len(), 2);
        let request = ContainerVmRequest {
            image: "busybox".into(),
            name: Some("by-client".into()),
            command: vec!["sleep".into()],
            start: true,
            ..ContainerVmRequest::default()
        };
        let place = client.try_container_vm(&request).await.unwrap();
        assert!(place.place.is_some());
        let wait = WriteOptions::waiting();
        let created = client.create_container_vm(&request, &wait).await.unwrap();
        assert_eq!(created.state.phase(), "running");
        let taken = client.create_container_vm(&request, &wait).await.unwrap_err();
        assert_eq!(taken.problem().unwrap().code, "name-taken", "{taken}");
        let stopped =
            client.stop_container_vm("system/by-client", &StopRequest::default(), &wait).await;
        assert_eq!(stopped.unwrap().state.phase(), "exited");
        client.delete_container_vm(&created.id, &wait).await.unwrap();
        let gone = client.container_vm(&created.id).await.unwrap_err();
        assert!(matches!(gone, ClientError::Problem(_)), "{gone:?}");
    });
}

#[test]
fn non_loopback_listener_requires_tls_client_certificate() {
    use berth_api::{Listener, ServeError, v1};
    use berth_client::{Client, ListQuery};
    use berth_wire::tls::Role;
    with_cell(1, |cell| async move {
        let registry = berth_metrics::Registry::new();
        let metrics = berth_metrics::api::ApiMetrics::register(&registry).unwrap();
        let serve = |address: &str, tls| {
            let listener = Listener { address: address.parse().unwrap(), tls };
            let options = v1::Options::new(listener);
            let identity = cell.identity(Role::Scheduler, "1");
            let (metrics, registry) = (metrics.clone(), registry.clone());
            v1::serve(options, cell.scheduler.clone(), identity, metrics, registry)
        };
        let plain = serve("0.0.0.0:0", false).await;
        assert!(matches!(plain, Err(ServeError::PlainBeyondLoopback(_))), "{plain:?}");
        let serving = serve("127.0.0.1:0", true).await.unwrap();
        let servers = [format!("https://{}", serving.address())];
        let hosts = async |role| {
            let client = Client::new(&servers, Some(&cell.identity(role, "someone"))).unwrap();
            client.hosts(&ListQuery::default()).await
        };
        assert_eq!(hosts(Role::Client).await.unwrap().items.len(), 1);
        assert!(hosts(Role::Switch).await.is_err());
        serving.shutdown().await;
    });
}

#[test]
fn new_cluster_defaults_to_auto_cpu_model_and_policy_put_keeps_omitted_model() {
    with_cell(0, |cell| async move {
        let created = http::post(cell.api, "/v1/clusters", r#"{"name": "edge"}"#).await;
        assert_eq!(created.json()["policy"]["cpu_model"], "auto");
        let headers = [("content-type", "application/json")];
        for (cluster, body, model) in [
            ("edge", "{}", "auto"),
            ("main", "{}", "Nehalem"),
            ("main", r#"{"cpu_model": "x86-64-v3"}"#, "x86-64-v3"),
            ("main", "{}", "x86-64-v3"),
        ] {
            let path = format!("/v1/policies/{cluster}");
            let set = http::request(cell.api, "PUT", &path, &headers, body).await;
            assert_eq!(set.json()["policy"]["cpu_model"], model, "{cluster} {body}");
        }
    });
}
