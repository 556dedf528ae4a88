//! Tests that inspect returns the fields of the create request unchanged, and that create and
//! connect accept the output of inspect.

mod samples;

use crate::cell::{Cell, http, node, with_networks};
use berth_api::translate::fields::{CONTAINER_CREATE, Field, NETWORK_CREATE, Rule, VOLUME_CREATE};
use berth_model::volume::{DEFAULT_STORE, StorePlace};
use proptest::prelude::*;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;
use samples::Groups;
use serde_json::{Value, json};

/// Number of random requests per object kind, in addition to the single-part requests.
const COMBINATIONS: usize = 12;
/// Limits the requests per cell, because each request commits several commands and a test cell has
/// a timeout.
const REQUESTS_PER_CELL: usize = 12;

/// Returns `base` alone, `base` with each single part, and `base` with random combinations of
/// parts.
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

fn merge(whole: &mut Value, part: &Value) {
    match part.as_object().filter(|_| whole.is_object()) {
        Some(members) => members.iter().for_each(|(name, value)| merge(&mut whole[name], value)),
        None => *whole = part.clone(),
    }
}

/// Whether `actual` contains all of `expected`. Objects may have extra members, and lists may have
/// extra trailing items.
fn has(shown: &Value, asked: &Value) -> bool {
    if let (Some(shown), Some(asked)) = (shown.as_object(), asked.as_object()) {
        return asked.iter().all(|(name, it)| shown.get(name).is_some_and(|own| has(own, it)));
    }
    match (shown.as_array(), asked.as_array()) {
        (Some(shown), Some(asked)) if !asked.is_empty() => {
            shown.len() >= asked.len() && shown.iter().zip(asked).all(|(own, it)| has(own, it))
        }
        _ => shown == asked,
    }
}

fn assert_has(shown: &Value, asked: &Value) {
    for (name, value) in asked.as_object().unwrap() {
        assert!(has(&shown[name], value), "{name}: asked for {value}, shown {}", shown[name]);
    }
}

/// Whether `value` has the field at `path`. The path uses the syntax of the field tables, such as
/// `CONTAINER_CREATE`.
fn sets(value: &Value, path: &str) -> bool {
    let Some((first, rest)) = path.split_once('.') else { return value.get(path).is_some() };
    if let Some(list) = first.strip_suffix("[]") {
        return value[list].as_array().into_iter().flatten().any(|item| sets(item, rest));
    }
    match first.strip_suffix("{}") {
        Some(map) => value[map].as_object().into_iter().flatten().any(|(_, it)| sets(it, rest)),
        None => sets(&value[first], rest),
    }
}

/// Builds a create request from inspect output, as Watchtower and Portainer do.
fn copy_of(shown: &Value) -> Value {
    let mut request = shown["Config"].clone();
    request["HostConfig"] = shown["HostConfig"].clone();
    request["NetworkingConfig"] = json!({"EndpointsConfig": shown["NetworkSettings"]["Networks"]});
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
    let made = cell.send(&format!("/{kind}/create?name=sample"), request.clone()).await;
    assert_eq!(made.status, 201, "{request}: {}", made.text());
    let suffix = if kind == "containers" { "/json" } else { "" };
    let shown = cell.get(&format!("/{kind}/sample{suffix}")).await.json();
    assert_eq!(http::delete(cell.docker, &format!("/v1.50/{kind}/sample?v=1")).await.status, 204);
    shown
}

#[test]
fn the_samples_cover_every_field_that_a_client_can_set() {
    // Every request already sets `Image`, `Cmd` or `Name`. An `IPv6Address` value is refused.
    let exempt = [".Image", ".Cmd", ".Name", ".IPv6Address"];
    for (table, groups) in [
        (CONTAINER_CREATE, samples::containers()),
        (NETWORK_CREATE, samples::networks()),
        (VOLUME_CREATE, samples::volumes()),
    ] {
        for Field(path, rule) in table {
            let is_exempt = exempt.iter().any(|end| format!(".{path}").ends_with(end));
            if matches!(rule, Rule::Honoured | Rule::Weighed(_)) && !is_exempt {
                assert!(groups.iter().flatten().any(|part| sets(part, path)), "{path}");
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
fn containers_are_shown_as_requested_and_can_be_created_from_that() {
    let base = json!({"Image": "busybox", "Cmd": ["sleep"], "HostConfig": {}});
    for_each(&requests(&base, &samples::containers()), async |cell, request| {
        let plain = cell.get("/containers/other/json").await.json();
        let shown = inspect_new(cell, "containers", request).await;
        let copy = copy_of(&shown);
        assert_has(&copy, request);
        for (name, default) in plain["HostConfig"].as_object().unwrap() {
            let follows = match name.as_str() {
                "MemorySwap" => sets(request, "HostConfig.Memory"),
                "NetworkMode" => sets(request, "NetworkDisabled"),
                _ => false,
            };
            if !follows && request["HostConfig"].get(name).is_none() {
                assert_eq!(&shown["HostConfig"][name], default, "{name} of {request}");
            }
        }
        let again = inspect_new(cell, "containers", &copy).await;
        assert_eq!(again["Config"], shown["Config"]);
        assert_eq!(again["HostConfig"], shown["HostConfig"]);
    });
}

#[test]
fn networks_and_volumes_are_shown_as_requested_and_can_be_created_from_that() {
    for (kind, groups) in [("networks", samples::networks()), ("volumes", samples::volumes())] {
        for_each(&requests(&json!({"Name": "sample"}), &groups), async |cell, request| {
            let inspect = async |request: &Value| {
                let mut shown = inspect_new(cell, kind, request).await;
                for name in ["Id", "Created", "CreatedAt", "Mountpoint"] {
                    shown.as_object_mut().unwrap().remove(name);
                }
                shown["DriverOpts"] = shown["Options"].clone();
                shown
            };
            let shown = inspect(request).await;
            assert_has(&shown, request);
            assert_eq!(inspect(&shown).await, shown);
        });
    }
}

#[test]
fn default_limits_are_shown_as_zero_until_an_update_sets_them() {
    with_networks(1, |cell| async move {
        prepare(&cell).await;
        let limits = async || {
            let shown = cell.get("/containers/other/json").await.json();
            let host = ["NanoCpus", "Memory", "MemorySwap"].map(|name| &shown["HostConfig"][name]);
            json!([host, shown["Berth"]["Memory"]])
        };
        assert_eq!(limits().await, json!([[0, 0, 0], 512 << 20]));
        let updated = cell.send("/containers/other/update", json!({"Memory": 64 << 20})).await;
        assert_eq!(updated.status, 200);
        assert_eq!(limits().await, json!([[0, 64 << 20, 128 << 20], 64 << 20]));
    });
}

#[test]
fn a_copy_of_a_running_container_runs_beside_it_with_addresses_of_its_own() {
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
            let shown = run(name).await;
            for member in ["IPAddress", "MacAddress", "GlobalIPv6Address"] {
                let own = &shown["NetworkSettings"]["Networks"]["back"][member];
                assert!(
                    own.is_string() && *own != "" && *own != settings[member],
                    "{member}: {own}"
                );
            }
        }
    });
}

#[test]
fn an_endpoint_turns_placement_labels_off_and_the_field_stays() {
    with_networks(1, |cell| async move {
        prepare(&cell).await;
        assert_eq!(cell.post("/containers/other/start").await.status, 204);
        let json = [("content-type", "application/json")];
        for (body, shown) in [
            ("{}", true),
            (r#"{"placement_labels": false}"#, false),
            ("{}", false),
            (r#"{"placement_labels": true}"#, true),
        ] {
            let set = http::request(cell.api, "PATCH", "/v1/endpoints/default/docker", &json, body);
            assert_eq!(set.await.json()["placement_labels"], shown);
            let mut one = cell.get("/containers/other/json").await.json();
            // `ClusterReason` appears only in inspect, not in the container list.
            one["Berth"].as_object_mut().unwrap().remove("ClusterReason").unwrap();
            let listed = cell.get("/containers/json").await.json()[0].take();
            assert!(one["Berth"]["Host"].is_string() && one["Berth"] == listed["Berth"], "{one}");
            for labels in [&one["Config"]["Labels"], &listed["Labels"]] {
                assert_eq!(labels.get("berth.host"), shown.then_some(&one["Berth"]["Host"]));
                assert_eq!(labels.to_string().contains("berth."), shown);
            }
        }
    });
}
