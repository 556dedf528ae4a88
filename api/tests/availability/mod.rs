//! Availability policies, incidents and, in `mobility`, migrations and drains over HTTP. Fake nodes
//! read no leases, so an operator declares a host powered off.

mod host_groups;
mod mobility;
mod risks;
mod status;

use berth_client::view::{AvailabilityPatch, ContainerVmView, DatastoreChange};
use berth_client::{Client, ClientError, ListQuery, WriteOptions};
use berth_model::availability::{FENCES_LABEL, FENCES_WEAK, Finding, IsolationResponse, Promise};
use berth_model::{DatastoreId, IdempotencyKey};
use berth_scheduler::Fleet;
use serde_json::{Value, json};

use crate::cell::{Cell, SMALL, http, node, with_cell};

const NONE: WriteOptions = WriteOptions::NONE;

fn client(cell: &Cell) -> Client {
    Client::new(&[format!("http://{}", cell.api)], None).unwrap()
}

/// Returns the `code` and `detail` fields of a failed request's problem response.
fn refusal<T: std::fmt::Debug>(answer: Result<T, ClientError>) -> (String, String) {
    let error = answer.unwrap_err();
    let problem = error.problem().unwrap_or_else(|| panic!("{error:?}"));
    (problem.code.clone(), problem.detail.clone())
}

async fn until(cell: &Cell, condition: impl Fn(&Fleet) -> bool) {
    cell.scheduler.watch().wait_for(|fleet| condition(fleet)).await.unwrap();
}

/// Starts a container VM through `/v1`, with the members of `extra` added to the request body.
async fn run(cell: &Cell, name: &str, extra: Value) -> ContainerVmView {
    let mut body = json!({"image": "busybox", "name": name, "endpoint": "default", "start": true,
        "command": ["sleep"], "demand": {"cpu_millis": 500, "memory_bytes": 256 << 20}});
    for (member, value) in extra.as_object().unwrap() {
        body[member] = value.clone();
    }
    let created = http::post(cell.api, "/v1/container-vms?wait", &body.to_string()).await;
    assert_eq!(created.status, 201, "{created:?}");
    serde_json::from_slice(&created.body).unwrap()
}

/// Returns the cell's events as strings: the event's `what` field, followed by `:` and the event's
/// phase if it has one.
async fn events(cell: &Cell) -> Vec<String> {
    let page = http::get(cell.api, "/v1/events?limit=1000").await.json();
    let word = |event: &Value| {
        let words = [&event["what"], &event["phase"]].map(Value::as_str);
        words.into_iter().flatten().collect::<Vec<_>>().join(":")
    };
    page["items"].as_array().unwrap().iter().map(word).collect()
}

#[test]
fn availability_policy_patch_keeps_unspecified_fields() {
    with_cell(0, |cell| async move {
        let client = client(&cell);
        let before = client.availability("main").await.unwrap();
        let limited = AvailabilityPatch {
            isolation_addresses: Some(vec!["[2001:db8::1]:22".to_owned()]),
            migration_bandwidth_bytes: Some(Some(1 << 20)),
            ..AvailabilityPatch::default()
        };
        let isolation = Some(IsolationResponse::Leave);
        let leaving = AvailabilityPatch { isolation, ..AvailabilityPatch::default() };
        let (first, second, third) = tokio::join!(
            client.patch_availability("main", &limited, &NONE),
            client.patch_availability("main", &leaving, &NONE),
            client.set_armed("main", false, &NONE),
        );
        assert!([&first, &second, &third].iter().all(|answer| answer.is_ok()));
        let mut expected = before.policy;
        (expected.armed, expected.isolation) = (false, IsolationResponse::Leave);
        expected.isolation_addresses = vec!["[2001:db8::1]:22".to_owned()];
        expected.migration_bandwidth_bytes = Some(1 << 20);
        assert_eq!(client.availability("main").await.unwrap().policy, expected);

        let free = AvailabilityPatch { migration_bandwidth_bytes: Some(None), ..leaving };
        let stale = WriteOptions { if_match: Some(before.meta.modified), ..NONE };
        let refused = refusal(client.patch_availability("main", &free, &stale).await);
        assert_eq!(refused.0, "condition-failed");
        let after = client.patch_availability("main", &free, &NONE).await.unwrap();
        assert_eq!(after.policy.migration_bandwidth_bytes, None);
        let long = AvailabilityPatch { lease_seconds: Some(90), ..AvailabilityPatch::default() };
        let (code, detail) = refusal(client.patch_availability("main", &long, &NONE).await);
        assert!(code == "contradiction" && detail.contains("unheard"), "{detail}");
    });
}

#[test]
fn operator_may_disable_failover_but_only_admin_may_patch_ha_policy() {
    with_cell(0, |cell| async move {
        let base = "/v1/clusters/main/availability";
        for (role, statuses) in [("viewer", [200, 403, 403]), ("operator", [200, 200, 403])] {
            let body = json!({"name": role, "grant": {"kind": "api", "role": role}});
            let created = http::post(cell.api, "/v1/tokens", &body.to_string()).await.json();
            let authorization = format!("Bearer {}", created["secret"].as_str().unwrap());
            let headers =
                [("authorization", &*authorization), ("content-type", "application/json")];
            let requests = [("GET", "", ""), ("POST", "/disarm", ""), ("PATCH", "", "{}")];
            for ((method, suffix, body), status) in requests.into_iter().zip(statuses) {
                let path = format!("{base}{suffix}");
                let answer = http::request(cell.api, method, &path, &headers, body).await;
                assert_eq!(answer.status, status, "{role}: {method} {path}: {answer:?}");
            }
        }
    });
}

/// Adds `host-2` with three container VMs whose delta disks are on a local datastore. Returns the
/// host's node.
async fn add_host_with_vms(cell: &Cell) -> node::Node {
    let client = client(cell);
    cell.load_busybox().await;
    let mut facts = node::facts(2, SMALL);
    let mut own = facts.datastores[&node::SHARED].clone();
    own.name = "own".to_owned();
    facts.datastores.insert(DatastoreId::from_bytes([2; 16]), own);
    facts.labels.insert(FENCES_LABEL.to_owned(), FENCES_WEAK.to_owned());
    let node = cell.join(facts).await;
    client.patch_datastore("shared", &DatastoreChange { maintenance: true }, &NONE).await.unwrap();
    for (name, labels, promise) in [
        ("web", json!({}), Some(Promise::AtLeastOne)),
        ("db", json!({"berth.ha": "exactly-one"}), Some(Promise::ExactlyOne)),
        ("job", json!({"berth.ha": "off"}), None),
    ] {
        let vm = run(cell, name, json!({"labels": labels})).await;
        assert_eq!((vm.host.as_deref(), vm.promise), (Some("host-2"), promise));
    }
    client.patch_datastore("shared", &DatastoreChange { maintenance: false }, &NONE).await.unwrap();
    node
}

#[test]
fn incident_lists_restarted_vms_and_explains_vms_not_restarted() {
    with_cell(1, |cell| async move {
        let client = client(&cell);
        let node = add_host_with_vms(&cell).await;
        let host = client.host("host-2").await.unwrap();
        assert_eq!((host.condition.as_str(), host.fences.as_deref()), ("connected", Some("weak")));
        assert_eq!(refusal(client.fence_host("host-2", &NONE).await).0, "conflict");

        node.kill();
        until(&cell, |fleet| fleet.incident_of(node.host).is_some()).await;
        let host = client.host("host-2").await.unwrap();
        assert_eq!((&*host.state, &*host.condition, host.incident), ("silent", "suspect", Some(1)));
        let suspects = http::get(cell.api, "/v1/hosts?condition=suspect").await.json();
        assert_eq!(suspects["items"].as_array().unwrap().len(), 1);
        assert_eq!(client.incident(1).await.unwrap().left.len(), 3);

        let once = WriteOptions { key: Some(IdempotencyKey::from_bytes([7; 16])), ..NONE };
        for _ in 0..2 {
            let fenced = client.fence_host("host-2", &once).await.unwrap();
            assert_eq!((fenced.finding, fenced.off.as_deref()), (Finding::Dead, Some("operator")));
        }
        until(&cell, |fleet| fleet.recovering_count() == 0).await;
        let incident = client.incident(1).await.unwrap();
        let steps: Vec<&str> = incident.timeline.iter().map(|one| one.what.as_str()).collect();
        assert_eq!(steps, ["found", "found", "decided", "fenced", "recovered"]);
        let [web] = &incident.casualties[..] else { panic!("{incident:?}") };
        assert_eq!((&*web.name, web.restarted_on.as_deref()), ("web", Some("host-1")));
        let (fenced, restarted) = (web.fenced_at_ms.unwrap(), web.restarted_at_ms.unwrap());
        assert!([web.detected_at_ms, web.decided_at_ms, fenced, restarted].is_sorted());
        let why = |name| &incident.left.iter().find(|one| one.name == name).unwrap().reason;
        assert!(why("db").contains("its delta") && why("job").contains("berth.ha=off"));

        let loss = client.container_vm("web").await.unwrap().last_loss.unwrap();
        assert_eq!((loss.incident, loss.fresh_delta), (1, true));
        let inspected = cell.get("/containers/web/json").await.json();
        assert_eq!(inspected["Config"]["Labels"]["berth.delta-replaced"], "incident 1");
        let events = events(&cell).await;
        for what in ["host-found:dead", "host-fenced", "lost", "delta-replaced"] {
            assert!(events.iter().any(|event| event == what), "{what} in {events:?}");
        }
    });
}

#[test]
fn invalid_ha_label_is_refused_and_named_in_error() {
    with_cell(1, |cell| async move {
        cell.load_busybox().await;
        let body = json!({"image": "busybox", "command": ["sleep"], "labels": {"berth.ha": "on"}});
        let refused = http::post(cell.api, "/v1/container-vms", &body.to_string()).await;
        assert!(refused.status == 409 && refused.text().contains("berth.ha"), "{refused:?}");
    });
}

#[test]
fn losing_two_of_three_hosts_trips_ha_circuit_breaker_until_released() {
    with_cell(3, |cell| async move {
        let client = client(&cell);
        cell.nodes[..2].iter().for_each(node::Node::kill);
        until(&cell, |fleet| fleet.brakes() == 1).await;
        let braked = client.availability("main").await.unwrap();
        assert!(braked.braked_since_ms.is_some());
        assert_eq!(braked.silent_hosts, ["host-1", "host-2"]);
        assert_eq!(client.release_brake("main", &NONE).await.unwrap().braked_since_ms, None);
        assert!(events(&cell).await.ends_with(&["brake-engaged".into(), "brake-released".into()]));

        client.delete_host("host-1", &NONE).await.unwrap();
        let first = client.incidents(&ListQuery { limit: Some(1), ..ListQuery::default() }).await;
        let rest = ListQuery { page: first.unwrap().next, ..ListQuery::default() };
        let rest = client.incidents(&rest).await.unwrap().items;
        assert_eq!(rest.iter().map(|one| one.number).collect::<Vec<_>>(), [2]);
        for query in ["state=closed", "host=host-1&cluster=main"] {
            let found = http::get(cell.api, &format!("/v1/incidents?{query}")).await.json();
            let [gone] = &found["items"].as_array().unwrap()[..] else { panic!("{found}") };
            assert_eq!(gone["host"], "host-1");
        }
        assert_eq!(refusal(client.incident(3).await).0, "not-found");
    });
}
