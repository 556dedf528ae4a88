//! Serves `/v1` on a loopback port for an in-process cell. The cell has a real scheduler, simulated
//! hosts, and one object of each kind under the names that the API's examples use.
//!
//! `cargo run -p berth-api --example serve -- 127.0.0.1:7301` prints a line when setup is complete,
//! and serves until it is killed. A second argument sets each host's memory in GiB. For
//! property-based tests against the OpenAPI document, run `schemathesis --config-file
//! api/tests/schemathesis.toml run http://127.0.0.1:7301/v1/openapi.json`. Waits are capped at one
//! second, so that unsatisfiable requests do not stall a test run.

#![allow(
    clippy::unwrap_used,
    clippy::print_stdout,
    reason = "a developer tool may print and panic"
)]

#[path = "../tests/cell/mod.rs"]
mod cell;

use berth_api::v1::Limits;
use berth_model::auth::token::Joiner;
use berth_model::command::{CommandBody, NewToken, Principal};
use berth_model::recovery::KEEPS_DISKS_LABEL;
use berth_model::view::{HostPhase, bounds};
use berth_model::volume::{DEFAULT_STORE, KNOWN, StorePlace};
use berth_model::{
    Bytes, ContainerVm, Credential, DatastoreId, Demand, EndpointId, FeatureLevel, Grant,
    HostFacts, HostState, MilliCpus, PlacementSpec, RequestId, ReservationId,
};
use berth_scheduler::{PlaceItemRequest, PlaceMode, PlaceRequest, Request};
use berth_wire::tls::Role;
use cell::{Cell, Size, http, node};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;

const HOSTS: usize = 6;
/// Default memory per host in GiB. The second argument overrides it.
const MEMORY_GIB: u64 = 1024;

fn main() {
    let at = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:7301".to_owned());
    let memory = std::env::args().nth(2).map_or(MEMORY_GIB, |text| text.parse().unwrap());
    let size = Size { cpus: memory / 4, memory: Bytes::gib(memory) };
    actix_rt::System::new().block_on(async move {
        let (wait, follow) = (Duration::from_secs(1), Duration::from_millis(200));
        let limits = Limits { wait, follow, ..Limits::default() };
        let cell = Cell::start_with(0, size, limits, &at).await;
        for number in 1..=HOSTS {
            cell.join(facts(number, size)).await;
        }
        cell.scheduler.watch().wait_for(|fleet| fleet.knows_networks()).await.unwrap();
        create_example_objects(&cell, size).await;
        println!("serving http://{}/v1/openapi.json", cell.api);
        std::future::pending::<()>().await;
    });
}

/// Returns the description (`HostFacts`) of a simulated host that supports networks, live
/// migration and restores.
fn facts(number: usize, size: Size) -> HostFacts {
    let mut facts = node::facts(number, size);
    facts.labels.extend(node::network_labels(number));
    facts.labels.extend(node::migration_labels());
    facts.labels.insert(KEEPS_DISKS_LABEL.to_owned(), KNOWN.to_owned());
    facts
}

/// Creates the objects that the examples in the OpenAPI document refer to.
async fn create_example_objects(cell: &Cell, size: Size) {
    cell.load_busybox().await;
    create_volumes(cell).await;
    create_volume_schedules(cell).await;
    create_container_networks(cell).await;
    create_endpoint_objects(cell).await;
    create_services(cell).await;
    add_datastores(cell, size).await;
    post(cell, "/v1/clusters", json!({"name": "spare"})).await;
    post(cell, "/v1/endpoints", json!({"name": "spare"})).await;
    for name in ["web-1", "web-2", "web-3"] {
        let body = json!({
            "image": "busybox", "name": name, "command": ["sleep"], "labels": {"app": "web"},
            "demand": {"cpu_millis": 100, "memory_bytes": 64 << 20}, "start": name == "web-1",
        });
        post(cell, "/v1/container-vms?wait=true", body).await;
    }
    for name in ["apart", "spare"] {
        let body = json!({
            "name": name, "rule": {"kind": "apart", "scope": "host"}, "weight": 5,
            "select": [{"op": "in", "label": "app", "values": ["web"]}],
        });
        post(cell, "/v1/rules", body).await;
    }
    // Set up the OpenAPI examples for scheduler replicas: add replica 7 and remove it again, then
    // start to replace replica 1 with replica 2, which never joins.
    for (id, port) in [(7, 7127), (2, 7122)] {
        let body = json!({"id": id, "address": format!("127.0.0.1:{port}")});
        match id {
            7 => post(cell, "/v1/replicas", body).await,
            _ => post(cell, "/v1/replicas/1/replace", body).await,
        }
        if id == 7 {
            let answer = http::delete(cell.api, "/v1/replicas/7?wait=true").await;
            assert!(answer.status < 300, "{answer:?}");
        }
    }
    let body = json!({"name": "spare", "grant": {"kind": "api", "role": "viewer"}});
    post(cell, "/v1/tokens", body).await;
    post(cell, "/v1/tokens", json!({"name": "leaver", "grant": {"kind": "api", "role": "viewer"}}))
        .await;
    create_join_token(cell).await;
    create_reservations(cell).await;
    set_up_migrations(cell, size).await;
    lose_hosts(cell, size).await;
    start_rolling_maintenance(cell, size).await;
    // The main listener has no TLS, so no other request can reach this operation with a certificate.
    cell.certified_client(Role::Endpoint, "default").await.caller_token().await.unwrap();
}

/// The maintenance of the cluster `rolling` has drained its only host. That of `rolled` has ended.
async fn start_rolling_maintenance(cell: &Cell, size: Size) {
    for name in ["rolling", "rolled"] {
        post(cell, "/v1/clusters", json!({"name": name})).await;
    }
    let (name, cluster) = ("drained".to_owned(), "rolling".to_owned());
    cell.join(HostFacts { name, cluster, ..facts(HOSTS + 6, size) }).await;
    for name in ["rolling", "rolled"] {
        post(cell, &format!("/v1/clusters/{name}/rolling-maintenance"), json!({})).await;
    }
    cell.until(|fleet| {
        let rolling =
            fleet.cluster_named("rolling").and_then(|it| fleet.rolling_maintenance(it.id));
        rolling.is_some_and(|it| it.hosts[0].phase == HostPhase::Drained)
    })
    .await;
}

async fn post(cell: &Cell, path: &str, body: Value) {
    let answer = http::post(cell.api, path, &body.to_string()).await;
    assert!(answer.status < 300, "{path}: {answer:?}");
}

async fn create_volumes(cell: &Cell) {
    for label in [DEFAULT_STORE, "spare"] {
        let place = StorePlace::Datastore { datastore: node::SHARED, folder: "default".to_owned() };
        cell.set_store(label, place).await;
    }
    for name in ["data", "spare", "scratch"] {
        let body = json!({"Name": name}).to_string();
        let answer = http::post(cell.docker, "/v1.50/volumes/create", &body).await;
        assert_eq!(answer.status, 201, "{answer:?}");
    }
    // Mount the volume `data` in a container so that no request can remove it, because other
    // OpenAPI examples need that volume.
    cell.created("holder", &["true"], json!({"HostConfig": {"Binds": ["data:/data"]}})).await;
}

/// Creates the networks, the image and the running container VMs of the endpoint `default`.
async fn create_endpoint_objects(cell: &Cell) {
    for name in ["front", "back", "spare"] {
        post(cell, "/v1/endpoints/default/networks", json!({"name": name})).await;
    }
    cell.admin().await.load("spare:1").await;
    for name in ["worker", "paused", "restarted", "old-name"] {
        let body = json!({
            "image": "busybox", "name": name, "endpoint": "default", "command": ["sleep"],
            "demand": {"cpu_millis": 100, "memory_bytes": 64 << 20}, "start": true,
            "networks": [{"network": "back"}],
        });
        post(cell, "/v1/container-vms?wait=true", body).await;
        let runs = |vm: &ContainerVm| vm.name == name && vm.state.name() == "running";
        cell.until(|fleet| fleet.containers().any(runs)).await;
    }
}

/// Creates the services, secrets and configs of the endpoint `shop`. The quota keeps a generated
/// request from starting thousands of tasks.
async fn create_services(cell: &Cell) {
    let (admin, shop) = (cell.admin().await, cell.tenant("shop").await);
    cell.until(|fleet| fleet.feature_level() >= FeatureLevel::SERVICES).await;
    admin.v1("PATCH /endpoints/shop", json!({"quota": {"container_vms": 12}})).await.expect(200);
    for (kind, name) in
        [("secrets", "password"), ("secrets", "spare"), ("configs", "banner"), ("configs", "spare")]
    {
        let body = json!({"name": name, "data_base64": "aGVsbG8="});
        shop.v1(&format!("POST /{kind}"), body).await.expect(201);
    }
    for name in ["web", "spare"] {
        let body = json!({
            "name": name, "image": "busybox", "command": ["sleep"], "cpu_millis": 100,
            "memory_bytes": 64 << 20,
        });
        shop.v1("POST /services", body).await.expect(201);
    }
    // A rollback needs previous settings.
    shop.v1("POST /services/web/scale", json!({"replicas": 2})).await.expect(200);
}

async fn create_volume_schedules(cell: &Cell) {
    let select = json!([{"op": "in", "label": "app", "values": ["db"]}]);
    let body = json!({"select": select, "every_minutes": 1440, "keep": 7}).to_string();
    let headers = [("content-type", "application/json")];
    for name in ["nightly", "spare"] {
        let path = format!("/v1/endpoints/default/volume-schedules/{name}");
        let answer = http::request(cell.api, "PUT", &path, &headers, &body).await;
        assert!(answer.status < 300, "{answer:?}");
    }
}

/// Creates two external networks for containers: `lan`, which the OpenAPI examples refer to, and
/// `spare-lan`, which the example of a deletion removes.
async fn create_container_networks(cell: &Cell) {
    let range = json!({"range": "10.7.0.128/25", "dns": ["10.7.0.53"]});
    for (name, subnet, more) in [("lan", 7, range), ("spare-lan", 8, json!({}))] {
        let mut body = json!({
            "uplink": "front", "subnet": format!("10.{subnet}.0.0/24"),
            "gateway": format!("10.{subnet}.0.1"),
        });
        for (member, value) in more.as_object().into_iter().flatten() {
            body[member] = value.clone();
        }
        let path = format!("/v1/endpoints/default/container-networks/{name}");
        let headers = [("content-type", "application/json")];
        let answer = http::request(cell.api, "PUT", &path, &headers, &body.to_string()).await;
        assert!(answer.status < 300, "{answer:?}");
    }
}

/// Adds two datastores for the OpenAPI examples. `spare` is for the drain example, and is too small
/// to receive any disk. `lost` is a datastore whose only host has been removed.
async fn add_datastores(cell: &Cell, size: Size) {
    let mut facts = facts(HOSTS + 2, size);
    let mut spare = facts.datastores[&node::SHARED].clone();
    spare.name = "spare".to_owned();
    spare.class = "spare".to_owned();
    (spare.capacity, spare.free) = (Bytes::gib(1), Bytes::gib(1));
    let mut lost = spare.clone();
    lost.name = "lost".to_owned();
    facts.datastores.insert(DatastoreId::from_bytes([0x5a; 16]), spare);
    cell.join(facts).await;
    let mut removed_host = node::facts(HOSTS + 3, size);
    removed_host.datastores.insert(DatastoreId::from_bytes([0x10; 16]), lost);
    let path = format!("/v1/hosts/{}", removed_host.name);
    join_and_kill(cell, removed_host).await;
    let answer = http::delete(cell.api, &path).await;
    assert!(answer.status < 300, "{answer:?}");
}

/// Creates the join token from the `POST /v1/join` example. The token's secret is public.
async fn create_join_token(cell: &Cell) {
    let example = include_str!("../v1/src/join_example.json");
    let example: Value = serde_json::from_str(example).unwrap();
    let credential: Credential = example["token"].as_str().unwrap().parse().unwrap();
    let new = NewToken {
        id: credential.id(),
        name: "everybody".to_owned(),
        endpoint: EndpointId::SYSTEM,
        grant: Grant::Join { process: Joiner::NewHost, left: bounds::USES_MAX },
        digest: credential.digest(),
        lifetime_ms: None,
    };
    let request = Request {
        principal: Principal::Local,
        endpoint: EndpointId::SYSTEM,
        key: None,
        request_id: RequestId::random(&mut rand::rng()),
        traceparent: None,
        deadline: Duration::from_secs(10),
        condition: None,
        body: CommandBody::CreateToken(Box::new(new)),
    };
    cell.scheduler.submit(request).await.unwrap();
}

/// Creates the reservations that the API examples refer to.
async fn create_reservations(cell: &Cell) {
    let demand = Demand { cpu: MilliCpus(100), memory: Bytes::mib(64), ..Demand::default() };
    let items = (1..=3).map(|number| {
        let mut id = [0; 16];
        id[15] = number;
        PlaceItemRequest {
            wish: 0,
            endpoint: EndpointId::SYSTEM,
            id: ReservationId::from_bytes(id),
        }
    });
    let request = PlaceRequest {
        principal: Principal::Local,
        request_id: RequestId::random(&mut rand::rng()),
        traceparent: None,
        deadline: Duration::from_secs(10),
        wishes: vec![Arc::new(PlacementSpec { demand, ..PlacementSpec::default() })],
        items: items.collect(),
        gang: None,
        mode: PlaceMode::Hold { hold_ms: None },
        wait: None,
        explain_hosts: 0,
    };
    let answer = cell.scheduler.place(request).await.unwrap();
    assert!(answer.items.iter().all(Result::is_ok), "{answer:?}");
}

/// Sets up the migration examples: the VM `mobile` can be migrated, the VM `moving` keeps migrating
/// until cancelled, and the host `idle` can be drained.
async fn set_up_migrations(cell: &Cell, size: Size) {
    for (name, command) in
        [("mobile", vec!["sleep"]), ("moving", vec!["sleep", node::NEVER_CONVERGES])]
    {
        let body = json!({
            "image": "busybox", "name": name, "command": command, "start": true,
            "demand": {"cpu_millis": 100, "memory_bytes": 64 << 20},
        });
        post(cell, "/v1/container-vms?wait=true", body).await;
        let runs = |vm: &ContainerVm| vm.name == name && vm.state.name() == "running";
        cell.scheduler.watch().wait_for(|fleet| fleet.containers().any(runs)).await.unwrap();
    }
    post(cell, "/v1/container-vms/moving/migrate", json!({})).await;
    cell.join(HostFacts { name: "idle".to_owned(), ..facts(HOSTS + 5, size) }).await;
}

/// Adds two unresponsive hosts: `lost` for the removal example and `dead` for the fencing example.
async fn lose_hosts(cell: &Cell, size: Size) {
    let lose = |name: &str, number| {
        join_and_kill(cell, HostFacts { name: name.to_owned(), ..facts(number, size) })
    };
    tokio::join!(lose("lost", HOSTS + 1), lose("dead", HOSTS + 4));
}

/// Adds a simulated host to the cell, kills it, and waits until the cell marks it as unresponsive.
async fn join_and_kill(cell: &Cell, facts: HostFacts) {
    let name = facts.name.clone();
    cell.join(facts).await.kill();
    let mut fleets = cell.scheduler.watch();
    let silent = |fleet: &berth_scheduler::Fleet| {
        let host = fleet.host_named(&name);
        host.is_some_and(|host| matches!(host.state, HostState::Silent { .. }))
    };
    fleets.wait_for(|fleet| silent(fleet)).await.unwrap();
}
