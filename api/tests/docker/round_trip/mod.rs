//! Tests that inspect returns the fields of the create request unchanged, and that create and
//! connect accept the output of inspect.

mod moves;
mod samples;
mod services;

use crate::cell::{Cell, http, node, with_networks};
use berth_api::translate::fields::{CONTAINER_CREATE, Field, NETWORK_CREATE, Rule, VOLUME_CREATE};
use berth_model::volume::{DEFAULT_STORE, StorePlace};
use proptest::prelude::*;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;
use samples::Groups;
use serde_json::{Value, json};

/// Number of create requests with random combinations of sample fields, for each of containers,
/// networks and volumes. Each sample field is also tested on its own.
const COMBINATIONS: usize = 12;
/// Maximum number of create requests sent to one test cell. Each request commits several Raft
/// commands, and too many would exceed the cell's test timeout.
const REQUESTS_PER_CELL: usize = 12;

/// Returns the request `base` alone, with each set of sample fields added, and with random
/// combinations of those sets.
fn requests(base: &Value, groups: &Groups) -> Vec<Value> {
    let choices: Vec<_> =
        groups.iter().map(|group| prop::option::of(prop::sample::select(group.clone()))).collect();
    let mut runner = TestRunner::default();
    let random = (0..COMBINATIONS).map(|_| choices.new_tree(&mut runner).unwrap().current());
    let single = groups.iter().flatten().map(|part| vec![Some(part.clone())]);
    let join = |parts: Vec<Option<Value>>| {
        let mut request = base.clone();
        parts.iter().flatten().for_each(|part| merge(&mut request, part));
        request
    };
    [vec![]].into_iter().chain(single).chain(random).map(join).collect()
}

fn merge(target: &mut Value, part: &Value) {
    match part.as_object().filter(|_| target.is_object()) {
        Some(members) => members.iter().for_each(|(name, value)| merge(&mut target[name], value)),
        None => *target = part.clone(),
    }
}

/// Whether `actual` contains all of `expected`. Objects may have extra members, and lists may have
/// extra trailing items.
fn contains_json(actual: &Value, expected: &Value) -> bool {
    if let (Some(actual), Some(expected)) = (actual.as_object(), expected.as_object()) {
        return expected
            .iter()
            .all(|(name, it)| actual.get(name).is_some_and(|own| contains_json(own, it)));
    }
    match (actual.as_array(), expected.as_array()) {
        (Some(actual), Some(expected)) if !expected.is_empty() => {
            actual.len() >= expected.len()
                && actual.iter().zip(expected).all(|(own, it)| contains_json(own, it))
        }
        _ => actual == expected,
    }
}

fn assert_contains_json(actual: &Value, expected: &Value) {
    for (name, value) in expected.as_object().unwrap() {
        assert!(
            contains_json(&actual[name], value),
            "{name}: requested {value}, reported {}",
            actual[name]
        );
    }
}

/// Whether `value` has the field at `path`. The path uses the syntax of the field tables, such as
/// `CONTAINER_CREATE`.
fn has_field(value: &Value, path: &str) -> bool {
    let Some((first, rest)) = path.split_once('.') else { return value.get(path).is_some() };
    if let Some(list) = first.strip_suffix("[]") {
        return value[list].as_array().into_iter().flatten().any(|item| has_field(item, rest));
    }
    match first.strip_suffix("{}") {
        Some(map) => {
            value[map].as_object().into_iter().flatten().any(|(_, it)| has_field(it, rest))
        }
        None => has_field(&value[first], rest),
    }
}

/// Builds a create request from inspect output, as Watchtower and Portainer do.
fn copy_of(inspected: &Value) -> Value {
    let mut request = inspected["Config"].clone();
    request["HostConfig"] = inspected["HostConfig"].clone();
    request["NetworkingConfig"] =
        json!({"EndpointsConfig": inspected["NetworkSettings"]["Networks"]});
    request
}

async fn prepare(cell: &Cell) {
    cell.load_busybox().await;
    let body = r#"{"privileged": true}"#;
    let headers = [("content-type", "application/json")];
    let allowed =
        http::request(cell.api, "PATCH", "/v1/endpoints/default/docker", &headers, body).await;
    assert_eq!(allowed.status, 200, "{allowed:?}");
    let place = StorePlace::Datastore { datastore: node::SHARED, folder: "default".to_owned() };
    cell.set_store(DEFAULT_STORE, place).await;
    let front = json!({"Name": "front", "IPAM": {"Config": [{"Subnet": "10.9.0.0/24"}]}});
    for network in [front, json!({"Name": "back", "EnableIPv6": true})] {
        assert_eq!(cell.send("/networks/create", network).await.status, 201);
    }
    cell.created("other", &["sleep"], json!({})).await;
}

/// Creates an object of `kind` named `sample`, removes it again, and returns its inspect output.
async fn inspect_new(cell: &Cell, kind: &str, request: &Value) -> Value {
    let created = cell.send(&format!("/{kind}/create?name=sample"), request.clone()).await;
    assert_eq!(created.status, 201, "{request}: {}", created.text());
    let suffix = if kind == "containers" { "/json" } else { "" };
    let inspected = cell.get(&format!("/{kind}/sample{suffix}")).await.json();
    assert_eq!(http::delete(cell.docker, &format!("/v1.50/{kind}/sample?v=1")).await.status, 204);
    inspected
}

#[test]
fn samples_cover_every_client_settable_field() {
    // Fields that need no sample: the base requests already set `Image`, `Cmd` or `Name`, and berth
    // refuses any `IPv6Address`.
    let exempt = [".Image", ".Cmd", ".Name", ".IPv6Address"];
    for (table, groups) in [
        (CONTAINER_CREATE, samples::containers()),
        (NETWORK_CREATE, samples::networks()),
        (VOLUME_CREATE, samples::volumes()),
    ] {
        for Field(path, rule) in table {
            let is_exempt = exempt.iter().any(|end| format!(".{path}").ends_with(end));
            if matches!(rule, Rule::Honoured | Rule::Weighed(_)) && !is_exempt {
                assert!(groups.iter().flatten().any(|part| has_field(part, path)), "{path}");
            }
        }
    }
}

/// Runs `check` on each request, with a new cell for every `REQUESTS_PER_CELL` requests.
fn for_each(requests: &[Value], check: impl AsyncFn(&Cell, &Value)) {
    for batch in requests.chunks(REQUESTS_PER_CELL) {
        with_networks(1, async |cell| {
            prepare(&cell).await;
            for request in batch {
                check(&cell, request).await;
            }
        });
    }
}

#[test]
fn container_requests_round_trip_through_inspect() {
    let base = json!({"Image": "busybox", "Cmd": ["sleep"], "HostConfig": {}});
    for_each(&requests(&base, &samples::containers()), async |cell, request| {
        let plain = cell.get("/containers/other/json").await.json();
        let inspected = inspect_new(cell, "containers", request).await;
        let copy = copy_of(&inspected);
        assert_contains_json(&copy, request);
        for (name, default) in plain["HostConfig"].as_object().unwrap() {
            let is_derived = match name.as_str() {
                "MemorySwap" => has_field(request, "HostConfig.Memory"),
                "NetworkMode" => has_field(request, "NetworkDisabled"),
                _ => false,
            };
            if !is_derived && request["HostConfig"].get(name).is_none() {
                assert_eq!(&inspected["HostConfig"][name], default, "{name} of {request}");
            }
        }
        let again = inspect_new(cell, "containers", &copy).await;
        assert_eq!(again["Config"], inspected["Config"]);
        assert_eq!(again["HostConfig"], inspected["HostConfig"]);
    });
}

#[test]
fn network_and_volume_requests_round_trip_through_inspect() {
    for (kind, groups) in [("networks", samples::networks()), ("volumes", samples::volumes())] {
        for_each(&requests(&json!({"Name": "sample"}), &groups), async |cell, request| {
            let inspect = async |request: &Value| {
                let mut inspected = inspect_new(cell, kind, request).await;
                for name in ["Id", "Created", "CreatedAt", "Mountpoint"] {
                    inspected.as_object_mut().unwrap().remove(name);
                }
                inspected["DriverOpts"] = inspected["Options"].clone();
                inspected
            };
            let inspected = inspect(request).await;
            assert_contains_json(&inspected, request);
            assert_eq!(inspect(&inspected).await, inspected);
        });
    }
}

#[test]
fn unset_resource_limits_appear_as_zero_in_inspect_until_updated() {
    with_networks(1, |cell| async move {
        prepare(&cell).await;
        let limits = async || {
            let inspected = cell.get("/containers/other/json").await.json();
            let host =
                ["NanoCpus", "Memory", "MemorySwap"].map(|name| &inspected["HostConfig"][name]);
            json!([host, inspected["Berth"]["Memory"]])
        };
        assert_eq!(limits().await, json!([[0, 0, 0], 512 << 20]));
        let updated = cell.send("/containers/other/update", json!({"Memory": 64 << 20})).await;
        assert_eq!(updated.status, 200);
        assert_eq!(limits().await, json!([[0, 64 << 20, 128 << 20], 64 << 20]));
    });
}

#[test]
fn copy_of_running_container_gets_distinct_addresses() {
    with_networks(1, |cell| async move {
        prepare(&cell).await;
        let host = json!({"NetworkMode": "back", "Memory": 64 << 20, "NanoCpus": 100_000_000});
        cell.created("old", &["sleep"], json!({"HostConfig": host})).await;
        let run = async |name: &str| {
            let started = cell.post(&format!("/containers/{name}/start")).await;
            assert_eq!(started.status, 204, "{started:?}");
            cell.get(&format!("/containers/{name}/json")).await.json()
        };
        let old = run("old").await;
        let settings = &old["NetworkSettings"]["Networks"]["back"];
        assert_eq!(cell.create("?name=new", copy_of(&old)).await.status, 201);
        let connect = json!({"Container": "other", "EndpointConfig": settings});
        assert_eq!(cell.send("/networks/back/connect", connect).await.status, 200);
        for name in ["new", "other"] {
            let inspected = run(name).await;
            for member in ["IPAddress", "MacAddress", "GlobalIPv6Address"] {
                let own = &inspected["NetworkSettings"]["Networks"]["back"][member];
                assert!(
                    own.is_string() && *own != "" && *own != settings[member],
                    "{member}: {own}"
                );
            }
        }
    });
}

#[test]
fn disabling_placement_labels_keeps_berth_section_in_inspect_and_list() {
    with_networks(1, |cell| async move {
        prepare(&cell).await;
        assert_eq!(cell.post("/containers/other/start").await.status, 204);
        let json = [("content-type", "application/json")];
        for (body, enabled) in [
            ("{}", true),
            (r#"{"placement_labels": false}"#, false),
            ("{}", false),
            (r#"{"placement_labels": true}"#, true),
        ] {
            let set = http::request(cell.api, "PATCH", "/v1/endpoints/default/docker", &json, body);
            assert_eq!(set.await.json()["placement_labels"], enabled);
            let mut one = cell.get("/containers/other/json").await.json();
            // `ClusterReason` appears only in inspect, not in the container list.
            one["Berth"].as_object_mut().unwrap().remove("ClusterReason").unwrap();
            let listed = cell.get("/containers/json").await.json()[0].take();
            assert!(one["Berth"]["Host"].is_string() && one["Berth"] == listed["Berth"], "{one}");
            for labels in [&one["Config"]["Labels"], &listed["Labels"]] {
                assert_eq!(labels.get("berth.host"), enabled.then_some(&one["Berth"]["Host"]));
                assert_eq!(labels.to_string().contains("berth."), enabled);
            }
        }
    });
}
