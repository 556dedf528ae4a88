//! HTTP tests of placements, rules, policies and capacity. The `events` module tests events.

mod events;

use berth_api::v1::Limits;
use berth_client::view::{
    AdmissionView, CapacityRequest, DemandRequest, ExtendRequest, HostPatch, PlacementItem,
    PlacementRequest, PolicyRequest, RuleKindView, RulePut, RuleRequest, TermView, WhatIfRequest,
};
use berth_client::{Client, ClientError, EventsQuery, ListQuery, WriteOptions};
use berth_model::Bytes;
use berth_model::revision::OpaqueRevision;
use futures_util::StreamExt as _;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::time::Duration;

use crate::cell::{Cell, Size, http, with_cell};

fn client(cell: &Cell) -> Client {
    Client::new(&[format!("http://{}", cell.api)], None).unwrap()
}

/// Returns a placement item that requests `cpu_millis` and 64 MiB, with the label `app`.
fn item(cpu_millis: u64, app: &str) -> PlacementItem {
    PlacementItem {
        demand: DemandRequest {
            cpu_millis: Some(cpu_millis),
            memory_bytes: Some(64 << 20),
            ..DemandRequest::default()
        },
        labels: BTreeMap::from([("app".to_owned(), app.to_owned())]),
        ..PlacementItem::default()
    }
}

fn code<T: std::fmt::Debug>(answer: Result<T, ClientError>) -> String {
    let error = answer.unwrap_err();
    error.problem().unwrap_or_else(|| panic!("{error:?}")).code.clone()
}

const NONE: WriteOptions = WriteOptions::NONE;

#[test]
fn reservation_can_be_created_extended_and_released() {
    with_cell(2, |cell| async move {
        let client = client(&cell);
        let held = client.reserve(item(500, "web"), Some(600), &NONE).await.unwrap();
        assert_eq!((held.placed, held.refused), (1, 0));
        let id = held.items[0].id.clone().unwrap();
        let view = client.placement(&id).await.unwrap();
        assert_eq!(view.place.host, held.items[0].place.as_ref().unwrap().host);
        assert_eq!((view.charged.cpu_millis, view.demand.cpu_millis), (500, 500));
        let before = view.expires_at_ms.unwrap();
        let longer = ExtendRequest { hold_seconds: Some(6000) };
        let later = client.extend(&id, &longer, &NONE).await.unwrap();
        assert!(later.expires_at_ms.unwrap() > before);
        let until_released = client.extend(&id, &ExtendRequest::default(), &NONE).await.unwrap();
        assert_eq!(until_released.expires_at_ms, None);
        let host = client.host(&view.place.host).await.unwrap();
        assert_eq!((host.placed, host.charged.cpu_millis), (1, 500));
        let of_host = ListQuery { host: Some(view.place.host.clone()), ..ListQuery::default() };
        assert_eq!(client.placements(&of_host).await.unwrap().items.len(), 1);
        client.release(&id, &NONE).await.unwrap();
        assert_eq!(code(client.placement(&id).await), "not-found");
        let host = client.host(&view.place.host).await.unwrap();
        assert_eq!((host.placed, host.charged.cpu_millis), (0, 0));
    });
}

#[test]
fn batch_may_succeed_partially_but_gang_is_atomic() {
    with_cell(2, |cell| async move {
        let client = client(&cell);
        // Each of the two hosts has 4 CPUs with fourfold overcommit, so 16 allocatable CPUs.
        let batch = client.reserve_batch(vec![item(10_000, "a"); 3], None, &NONE).await.unwrap();
        assert_eq!((batch.placed, batch.refused), (2, 1));
        let refused = batch.items.iter().find_map(|item| item.explanation.as_ref()).unwrap();
        assert_eq!(refused.refused["capacity"], 2);
        let gang = client.reserve_gang(vec![item(4_000, "b"); 4], None, &NONE).await;
        assert_eq!(code(gang), "no-room");
        assert_eq!(client.placements(&ListQuery::default()).await.unwrap().items.len(), 2);
        let gang = client.reserve_gang(vec![item(3_000, "b"); 4], None, &NONE).await.unwrap();
        assert_eq!((gang.placed, gang.refused), (4, 0));
        let name = gang.gang.unwrap();
        let path = format!("/v1/placements?gang={name}");
        let list = http::get(cell.api, &path).await.json();
        assert_eq!(list["items"].as_array().unwrap().len(), 4, "{list}");
    });
}

#[test]
fn placement_without_reserve_flag_or_with_dry_run_reserves_nothing() {
    with_cell(1, |cell| async move {
        let client = client(&cell);
        let decide = PlacementRequest { request: Some(item(500, "web")), ..Default::default() };
        let decided = client.place(&decide, &NONE).await.unwrap();
        assert!(decided.items[0].place.is_some() && decided.items[0].id.is_none());
        let dry = WriteOptions { dry_run: true, ..NONE };
        let too_much = PlacementRequest {
            request: Some(item(1_000_000, "web")),
            reserve: true,
            ..Default::default()
        };
        let dry_run = client.place(&too_much, &dry).await.unwrap();
        let explanation = dry_run.items[0].explanation.as_ref().unwrap();
        assert_eq!(explanation.hosts.len(), 1);
        assert!(explanation.relaxation.is_some(), "{explanation:?}");
        assert_eq!(code(client.place(&too_much, &NONE).await), "no-room");
        assert!(client.placements(&ListQuery::default()).await.unwrap().items.is_empty());
        let held = PlacementRequest { hold_seconds: Some(5), ..decide };
        assert_eq!(code(client.place(&held, &NONE).await), "contradiction");
    });
}

#[test]
fn idempotency_key_creates_at_most_one_reservation() {
    with_cell(1, |cell| async move {
        let client = client(&cell);
        let key = berth_model::IdempotencyKey::random(&mut rand::rng());
        let keyed = WriteOptions { key: Some(key), ..NONE };
        let first = client.reserve(item(500, "web"), None, &keyed).await.unwrap();
        let second = client.reserve(item(500, "web"), None, &keyed).await.unwrap();
        assert_eq!(first.items[0].id, second.items[0].id);
        assert_eq!(client.placements(&ListQuery::default()).await.unwrap().items.len(), 1);
        // The checks below need feature level 2. Wait until the cell has reached it.
        while client.cell().await.unwrap().feature_level < 2 {
            tokio::task::yield_now().await;
        }
        // Repeating the reserve request with its idempotency key must not recreate the reservation
        // after it was released.
        let id = first.items[0].id.clone().unwrap();
        let another = berth_model::IdempotencyKey::random(&mut rand::rng());
        let released = WriteOptions { key: Some(another), ..NONE };
        client.release(&id, &released).await.unwrap();
        client.release(&id, &released).await.expect("a retry with the same key succeeds");
        assert_eq!(code(client.release(&id, &NONE).await), "not-found");
        assert_eq!(code(client.reserve(item(500, "web"), None, &keyed).await), "conflict");
        assert!(client.placements(&ListQuery::default()).await.unwrap().items.is_empty());
    });
}

#[test]
fn container_vm_consumes_its_reservation() {
    with_cell(3, |cell| async move {
        cell.load_busybox().await;
        let client = client(&cell);
        let mut pinned_item = item(1_500, "web");
        pinned_item.demand.host = Some("host-2".to_owned());
        pinned_item.demand.disk_bytes = Some(1 << 30);
        let held = client.reserve(pinned_item, None, &NONE).await.unwrap();
        let id = held.items[0].id.clone().unwrap();
        let body = json!({"image": "busybox", "name": "on-it", "command": ["sleep"],
            "reservation": id, "start": true});
        let created = http::post(cell.api, "/v1/container-vms?wait", &body.to_string()).await;
        assert_eq!(created.status, 201, "{created:?}");
        let created = created.json();
        assert_eq!(
            (&created["host"], &created["demand"]["cpu_millis"]),
            (&json!("host-2"), &json!(1500))
        );
        assert_eq!(code(client.placement(&id).await), "not-found");
        let gone = http::post(cell.api, "/v1/container-vms", &body.to_string()).await;
        assert_eq!((gone.status, &gone.json()["code"]), (404, &json!("not-found")));
    });
}

#[test]
fn rules_support_create_violation_status_replace_and_delete() {
    with_cell(2, |cell| async move {
        let client = client(&cell);
        client.reserve_batch(vec![item(100, "web"); 3], None, &NONE).await.unwrap();
        let select = vec![TermView::In { label: "app".into(), values: vec!["web".into()] }];
        let apart = RuleKindView::Apart { scope: "host".to_owned(), unless_same: None };
        let request = RuleRequest {
            name: "web-apart".to_owned(),
            endpoint: None,
            labels: BTreeMap::new(),
            select: select.clone(),
            each: None,
            weight: None,
            rule: apart,
        };
        let rule = client.create_rule(&request, &NONE).await.unwrap();
        assert_eq!(code(client.create_rule(&request, &NONE).await), "name-taken");
        let status = client.rule("web-apart").await.unwrap().status.unwrap();
        assert_eq!((status.subjects, status.kept), (3, false));
        assert!(
            status.broken.iter().all(|breach| breach.at.as_deref().unwrap().starts_with("host-"))
        );
        // The rule `web-apart` refuses a new `web` reservation, because both hosts already have
        // one.
        assert_eq!(code(client.reserve(item(100, "web"), None, &NONE).await), "no-room");
        let put = RulePut {
            select,
            each: None,
            weight: None,
            rule: RuleKindView::AtMost { scope: "domain:rack".to_owned(), count: 4 },
        };
        let stale = WriteOptions { if_match: Some(rule.meta.created.clone()), ..NONE };
        let changed = client.replace_rule(&rule.id, &put, &stale).await.unwrap();
        assert_ne!(changed.meta.modified, rule.meta.modified);
        assert!(changed.status.unwrap().kept);
        assert_eq!(code(client.replace_rule(&rule.id, &put, &stale).await), "condition-failed");
        client.reserve(item(100, "web"), None, &NONE).await.unwrap();
        assert_eq!(code(client.reserve(item(100, "web"), None, &NONE).await), "no-room");
        let listed = ListQuery { status: true, ..ListQuery::default() };
        assert_eq!(
            client.rules(&listed).await.unwrap().items[0].status.as_ref().unwrap().subjects,
            4
        );
        client.delete_rule("web-apart", &NONE).await.unwrap();
        assert_eq!(code(client.rule("web-apart").await), "not-found");
    });
}

#[test]
fn policy_put_replaces_policy_and_honours_if_match() {
    with_cell(2, |cell| async move {
        let client = client(&cell);
        let before = client.policy("main").await.unwrap();
        let request = PolicyRequest {
            cpu_overcommit_permille: Some(1000),
            admission: Some(AdmissionView::FailoverHosts { hosts: vec!["host-1".to_owned()] }),
            ..PolicyRequest::default()
        };
        let conditional = WriteOptions { if_match: Some(before.meta.modified.clone()), ..NONE };
        let set = client.set_policy("main", &request, &conditional).await.unwrap();
        assert_eq!(set.policy.cpu_overcommit_permille, 1000);
        assert_eq!(set.policy.admission, request.admission.clone().unwrap());
        let other = PolicyRequest::default();
        assert_eq!(code(client.set_policy("main", &other, &conditional).await), "condition-failed");
        let foreign = OpaqueRevision("no-tag-of-ours".to_owned());
        let conditional = WriteOptions { if_match: Some(foreign), ..NONE };
        assert_eq!(code(client.set_policy("main", &other, &conditional).await), "condition-failed");
        let held = client.reserve(item(100, "x"), None, &NONE).await.unwrap();
        assert_eq!(held.items[0].place.as_ref().unwrap().host, "host-2");
        let unknown = PolicyRequest {
            admission: Some(AdmissionView::FailoverHosts { hosts: vec!["nope".to_owned()] }),
            ..PolicyRequest::default()
        };
        assert_eq!(code(client.set_policy("main", &unknown, &NONE).await), "not-found");
        assert_eq!(client.policies(&ListQuery::default()).await.unwrap().items.len(), 1);
    });
}

#[test]
fn endpoint_quota_is_enforced_and_can_be_patched() {
    with_cell(1, |cell| async move {
        let client = client(&cell);
        let patch = json!({"quota": {"cpu_millis": 1000}}).to_string();
        let json = [("content-type", "application/json")];
        let path = "/v1/endpoints/default";
        let patched = http::request(cell.api, "PATCH", path, &json, &patch).await;
        assert_eq!(patched.json()["quota"], json!({"cpu_millis": 1000}));
        let request = PlacementRequest {
            request: Some(item(600, "x")),
            endpoint: Some("default".to_owned()),
            reserve: true,
            ..PlacementRequest::default()
        };
        client.place(&request, &NONE).await.unwrap();
        assert_eq!(code(client.place(&request, &NONE).await), "quota-exceeded");
        assert_eq!(client.endpoint("default").await.unwrap().usage.cpu_millis, 600);
        let lifted = json!({"quota": {"cpu_millis": null}}).to_string();
        let lifted = http::request(cell.api, "PATCH", path, &json, &lifted).await;
        assert_eq!(lifted.json()["quota"], json!({}));
        client.place(&request, &NONE).await.unwrap();
    });
}

#[test]
fn capacity_query_what_if_query_and_maintenance_work_with_reservations() {
    with_cell(2, |cell| async move {
        let client = client(&cell);
        let mut pinned_item = item(1000, "x");
        pinned_item.demand.host = Some("host-1".to_owned());
        client.reserve(pinned_item, None, &NONE).await.unwrap();
        let request = CapacityRequest { request: item(1000, "y"), ..CapacityRequest::default() };
        let capacity = client.capacity(&request).await.unwrap();
        assert_eq!((capacity.now, capacity.clusters[0].now), (31, 31));
        assert!(capacity.after_loss.unwrap().fit <= 16);
        let lose = WhatIfRequest { lose: Some(vec!["host-1".into()]), drain: None };
        assert!(client.what_if(&lose).await.is_ok());
        let drain = WhatIfRequest { lose: None, drain: Some("host-2".into()) };
        assert!(client.what_if(&drain).await.unwrap().moves.is_empty());
        let patch = HostPatch { maintenance: true };
        assert!(client.patch_host("host-2", &patch, &NONE).await.unwrap().maintenance);
        let held = client.reserve(item(100, "z"), None, &NONE).await.unwrap();
        assert_eq!(held.items[0].place.as_ref().unwrap().host, "host-1");
        let removed = client.delete_host("host-1", &NONE).await;
        assert!(["in-use", "conflict"].contains(&code(removed).as_str()));
    });
}

#[test]
fn reusing_idempotency_key_for_different_request_is_refused() {
    with_cell(1, |cell| async move {
        let client = client(&cell);
        let key = berth_model::IdempotencyKey::random(&mut rand::rng());
        let keyed = WriteOptions { key: Some(key), ..NONE };
        client.reserve(item(500, "web"), None, &keyed).await.unwrap();
        assert_eq!(code(client.reserve(item(600, "web"), None, &keyed).await), "key-reused");
        let batch = vec![item(700, "web"), item(100, "web")];
        assert_eq!(code(client.reserve_batch(batch, None, &keyed).await), "key-reused");
    });
}

#[test]
fn fields_parameter_limits_response_members() {
    with_cell(1, |cell| async move {
        let host = http::get(cell.api, "/v1/hosts/host-1?fields=name,capacity.cpu_millis").await;
        assert_eq!(host.json(), json!({"name": "host-1", "capacity": {"cpu_millis": 4000}}));
        let list = http::get(cell.api, "/v1/hosts?fields=name").await.json();
        assert_eq!(list["items"], json!([{"name": "host-1"}]));
        assert!(list["revision"].is_string());
        let unknown = http::get(cell.api, "/v1/hosts?fields=colour").await;
        assert_eq!((unknown.status, &unknown.json()["code"]), (400, &json!("bad-request")));
    });
}

#[test]
fn malformed_requests_are_rejected_with_error_location() {
    with_cell(1, |cell| async move {
        let post = async |path: &str, body: Value| {
            let answer = http::post(cell.api, path, &body.to_string()).await;
            (answer.status, answer.json())
        };
        let disk = json!({"batch": [{}, {"demand": {"disk_bytes": 1_u64 << 60}}]});
        let (status, problem) = post("/v1/placements", disk).await;
        assert_eq!((status, &problem["at"]), (422, &json!("batch[1].demand.disk_bytes")));
        let empty = json!({"request": {"labels": {"": "x"}}});
        assert_eq!(post("/v1/placements", empty).await.0, 422);
        let both = json!({"request": {}, "batch": [{}]});
        assert_eq!(post("/v1/placements", both).await.0, 422);
        let disks = json!({"image": "busybox", "disks": []});
        let (_, problem) = post("/v1/container-vms", disks).await;
        assert!(problem["detail"].as_str().unwrap().contains("only its delta disk"), "{problem}");
        let many = json!({"batch": vec![json!({}); 4097]});
        assert_eq!(post("/v1/placements", many).await.0, 422);
        let deep = format!("{}{}", "[".repeat(40), "]".repeat(40));
        let deep = http::post(cell.api, "/v1/placements", &deep).await;
        assert!((400..500).contains(&deep.status), "{deep:?}");
        let form = [("content-type", "application/x-www-form-urlencoded")];
        let form = http::request(cell.api, "POST", "/v1/rules", &form, "a=b").await;
        assert_eq!((form.status, &form.json()["code"]), (415, &json!("media-type")));
        let head = http::request(cell.api, "HEAD", "/v1/hosts/host-1", &[], "").await;
        assert!(head.status == 200 && head.header("etag").is_some() && head.body.is_empty());
        let put = http::request(cell.api, "PUT", "/v1/hosts", &[], "").await;
        assert_eq!((put.status, put.header("allow")), (405, Some("GET, PATCH, HEAD, OPTIONS")));
        let twice = http::get(cell.api, "/v1/hosts?limit=1&limit=2").await;
        assert_eq!(twice.status, 400);
    });
}

#[test]
fn openapi_document_is_served() {
    with_cell(1, |cell| async move {
        let document = http::get(cell.api, "/v1/openapi.json").await;
        assert_eq!(document.header("content-type"), Some("application/json"));
        let document = document.json();
        assert_eq!(document["openapi"], "3.1.0");
        for path in ["/v1/placements", "/v1/rules/{rule}", "/v1/events", "/healthz"] {
            assert!(document["paths"][path].is_object(), "{path}");
        }
    });
}
