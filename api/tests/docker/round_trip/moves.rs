//! Every sample field reads back unchanged after an admin's change, a migration and a failover.

use super::samples::{self, Groups};
use super::{merge, prepare, services};
use crate::cell::{Cell, SMALL, http, node, with_cell};
use berth_model::VmState;
use berth_model::availability::{FENCES_LABEL, FENCES_WEAK};
use serde_json::{Value, json};

#[test]
fn objects_read_back_unchanged_after_admin_change_migration_and_failover() {
    let variants = samples::containers().iter().map(Vec::len).max().unwrap();
    std::thread::scope(|scope| {
        for variant in 0..variants {
            scope.spawn(move || with_cell(0, async |cell| check(&cell, variant).await));
        }
    });
}

async fn check(cell: &Cell, variant: usize) {
    let first = join(cell, 1).await;
    cell.until(|fleet| fleet.knows_networks()).await;
    let id = create_objects(cell, variant).await.parse().unwrap();
    let before = read(cell).await;

    let mut endpoint = http::get(cell.api, "/v1/endpoints/default").await.expect(200);
    endpoint["default_memory_bytes"] = json!(256 << 20);
    let headers = [("content-type", "application/json")];
    for (path, body) in [
        ("", endpoint),
        ("/disk-limits", json!({"reads_per_second": 500})),
        ("/volume-stores/default", json!({"datastore": "shared", "folder": "other"})),
    ] {
        let path = format!("/v1/endpoints/default{path}");
        http::request(cell.api, "PUT", &path, &headers, &body.to_string()).await.expect(200);
    }
    assert_eq!(read(cell).await, before, "after the admin's changes");

    let runs_on = |wanted| {
        cell.until(move |fleet| {
            matches!(fleet.container(id).unwrap().state, VmState::Running { host, .. } if host == wanted)
        })
    };
    let second = join(cell, 2).await;
    http::post(cell.api, "/v1/container-vms/sample/migrate?wait", "").await.expect(200);
    runs_on(second.host).await;
    assert_eq!(read(cell).await, before, "after the migration");

    second.kill();
    cell.until(|fleet| fleet.incident_of(second.host).is_some()).await;
    http::post(cell.api, "/v1/hosts/host-2/fence", "").await.expect(200);
    runs_on(first.host).await;
    assert_eq!(read(cell).await, before, "after the failover");
}

async fn join(cell: &Cell, number: usize) -> node::Node {
    let mut facts = node::facts(number, SMALL);
    facts.labels.extend(node::network_labels(number));
    facts.labels.extend(node::migration_labels());
    facts.labels.insert(FENCES_LABEL.to_owned(), FENCES_WEAK.to_owned());
    cell.join(facts).await
}

/// Creates one object of each kind, with one alternative of every group. Returns the container's ID.
async fn create_objects(cell: &Cell, variant: usize) -> String {
    prepare(cell).await;
    services::create_files(cell).await;
    let create = async |kind: &str, groups: Groups, fixed: Value| {
        let mut request = json!({});
        groups.iter().for_each(|group| merge(&mut request, &group[variant % group.len()]));
        merge(&mut request, &fixed);
        cell.send(&format!("/{kind}/create?name=sample"), request).await.expect(201)
    };
    create("networks", samples::networks(), json!({"Name": "sample"})).await;
    create("volumes", samples::volumes(), json!({"Name": "sample"})).await;
    let service = json!({
        "Name": "sample", "Mode": {"Replicated": {"Replicas": 0}},
        "TaskTemplate": {"ContainerSpec": {"Image": "busybox"}},
    });
    create("services", services::samples(), service).await;
    let lasting = json!({"Image": "busybox", "Entrypoint": [], "Cmd": ["sleep"], "HostConfig": {"AutoRemove": false}});
    let created = create("containers", samples::containers(), lasting).await;
    for name in ["other", "sample"] {
        cell.post(&format!("/containers/{name}/start")).await.expect(204);
    }
    created["Id"].as_str().unwrap().to_owned()
}

/// Returns the settings of all objects in both APIs, without the labels that show a placement.
async fn read(cell: &Cell) -> Vec<Value> {
    let mut container = cell.get("/containers/sample/json").await.expect(200);
    container["Config"]["Labels"].as_object_mut().unwrap().remove("berth.host");
    let mut all = ["Config", "HostConfig", "Mounts"].map(|it| container[it].take()).to_vec();
    for path in [
        "/networks/sample",
        "/volumes/sample",
        "/services/sample",
        "/secrets/file",
        "/configs/file",
    ] {
        all.push(cell.get(path).await.expect(200));
    }
    for kind in ["container-vms", "services"] {
        all.push(
            http::get(cell.api, &format!("/v1/{kind}/sample")).await.expect(200)["spec"].take(),
        );
    }
    assert!(!all.contains(&Value::Null));
    all
}
