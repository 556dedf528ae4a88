//! Tests of swarm mode: services, their tasks and logs, nodes and overlay networks.

use crate::cell::caller::{Caller, EMPTY};
use crate::cell::{Cell, http, with_networks};
use berth_model::service::{RolloutState, Service};
use berth_model::{FeatureLevel, VmState};
use berth_scheduler::Fleet;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// Returns a spec whose rollouts and stops wait for no timer.
fn spec(name: &str, replicas: u32, command: &[&str]) -> Value {
    let container = json!({"Image": "busybox", "Command": command});
    let limits = json!({"NanoCPUs": 100_000_000, "MemoryBytes": 64 << 20});
    json!({
        "Name": name,
        "Labels": {"berth.drain": "0", "com.docker.stack.namespace": "shop"},
        "Mode": {"Replicated": {"Replicas": replicas}},
        "UpdateConfig": {"Monitor": 1, "FailureAction": "rollback"},
        "RollbackConfig": {"Monitor": 1},
        "TaskTemplate": {"ContainerSpec": container, "Resources": {"Limits": limits}},
    })
}

async fn init(cell: &Cell, caller: &Caller) -> Value {
    cell.until(|fleet| fleet.feature_level() >= FeatureLevel::SERVICES).await;
    caller.docker("POST /swarm/init", json!({"ListenAddr": "0.0.0.0:2377"})).await.expect(200)
}

async fn get(caller: &Caller, path: &str) -> Value {
    caller.docker(&format!("GET {path}"), EMPTY).await.expect(200)
}

async fn list(caller: &Caller, path: &str, filters: Value) -> Vec<Value> {
    let filters: String = form_urlencoded::byte_serialize(filters.to_string().as_bytes()).collect();
    get(caller, &format!("{path}?filters={filters}")).await.as_array().unwrap().clone()
}

fn values(items: &[Value], field: &str) -> BTreeSet<String> {
    items.iter().map(|item| item[field].as_str().unwrap().to_owned()).collect()
}

/// Sends back the inspected spec of `web` after `change`, as `docker service update` does.
async fn update(caller: &Caller, query: &str, change: impl FnOnce(&mut Value)) -> http::Response {
    let mut service = get(caller, "/services/web?insertDefaults=true").await;
    change(&mut service["Spec"]);
    let line = format!("POST /services/web/update?version={}{query}", service["Version"]["Index"]);
    caller.docker(&line, service["Spec"].take()).await
}

fn web(fleet: &Fleet) -> &Service {
    fleet.services().find(|service| service.name() == "web").unwrap()
}

/// Waits until `web` has exactly its replicas, and returns the IDs of their tasks.
async fn converged(cell: &Cell, caller: &Caller) -> BTreeSet<String> {
    cell.until(|fleet| {
        let service = web(fleet);
        let replicas = service.spec.replicas;
        fleet.ready_replicas(service.id) == replicas
            && fleet.tasks_of(service.id).count() == replicas as usize
            && !service.state().is_some_and(RolloutState::is_running)
    })
    .await;
    let tasks = list(caller, "/tasks", json!({"service": ["web"], "_up-to-date": ["true"]})).await;
    for task in &tasks {
        assert_eq!([&task["DesiredState"], &task["Status"]["State"]], ["running"; 2], "{task}");
    }
    values(&tasks, "ID")
}

#[test]
fn service_is_scaled_updated_rolled_back_and_removed_before_its_network() {
    with_networks(2, |cell| async move {
        let admin = cell.admin().await;
        admin.load("busybox:latest").await;
        let overlay = json!({"Name": "front", "Driver": "overlay", "Attachable": true});
        let create_overlay = || admin.docker("POST /networks/create", overlay.clone());
        create_overlay().await.expect_text(400, "docker swarm init");
        let own = init(&cell, &admin).await;
        assert_eq!(get(&admin, "/info").await["Swarm"]["NodeID"], own);
        assert_eq!(cell.get("/_ping").await.header("swarm"), Some("active/manager"));
        let network = create_overlay().await.expect(201)["Id"].clone();
        let shown = get(&admin, "/networks/front?scope=swarm").await;
        assert_eq!([&shown["Driver"], &shown["Scope"]], ["overlay", "swarm"]);
        assert_eq!(shown["Options"], json!({}));

        let mut body = spec("web", 2, &["sleep"]);
        body["TaskTemplate"]["Networks"] = json!([{"Target": "front"}]);
        body["EndpointSpec"] = json!({"Ports": [{"TargetPort": 80, "PublishedPort": 8080}]});
        admin.docker("POST /services/create", body.clone()).await.expect(201);
        admin.docker("POST /services/create", body.clone()).await.expect(409);
        let first = converged(&cell, &admin).await;
        let service = get(&admin, "/services?status=true").await[0].clone();
        assert_eq!(service["ServiceStatus"]["RunningTasks"], 2);
        assert_eq!(service["Endpoint"]["Ports"][0]["PublishedPort"], 8080);
        assert_eq!(service["Endpoint"]["VirtualIPs"][0]["NetworkID"], network);
        assert_eq!(list(&admin, "/containers/json", json!({"is-task": ["true"]})).await.len(), 2);

        // Neither a moved tag, nor a resent spec, nor a scale-up replaces a task.
        admin.load("other:1").await;
        admin.docker("POST /images/other:1/tag?repo=busybox", EMPTY).await.expect(201);
        update(&admin, "", |spec| *spec = body.clone()).await.expect(200);
        update(&admin, "", |spec| spec["Mode"]["Replicated"]["Replicas"] = json!(3))
            .await
            .expect(200);
        let scaled = converged(&cell, &admin).await;
        assert!(scaled.len() == 3 && scaled.is_superset(&first), "{scaled:?}");
        let stale = format!("POST /services/web/update?version={}", service["Version"]["Index"]);
        admin.docker(&stale, body).await.expect_text(409, "update out of sequence");

        let old_image = web(&cell.fleet()).spec.template.image;
        update(&admin, "", |spec| spec["TaskTemplate"]["ForceUpdate"] = json!(1)).await.expect(200);
        assert!(converged(&cell, &admin).await.is_disjoint(&scaled));
        assert_ne!(web(&cell.fleet()).spec.template.image, old_image);
        assert_eq!(get(&admin, "/services/web").await["UpdateStatus"]["State"], "completed");
        // The previous image is dangling and has no container, but the rollback needs it.
        admin.docker("POST /images/prune", EMPTY).await.expect(200);
        update(&admin, "&rollback=previous", |_| {}).await.expect(200);
        converged(&cell, &admin).await;
        assert_eq!(web(&cell.fleet()).spec.template.image, old_image);

        let fail =
            |spec: &mut Value| spec["TaskTemplate"]["ContainerSpec"]["Command"] = json!(["absent"]);
        update(&admin, "", fail).await.expect(200);
        cell.until(|fleet| web(fleet).state() == Some(RolloutState::RollbackCompleted)).await;
        admin
            .docker("GET /services/web", EMPTY)
            .await
            .expect_text(200, "executable file not found");

        admin.docker("DELETE /networks/front", EMPTY).await.expect_text(403, "by service web");
        admin.docker("DELETE /services/web", EMPTY).await.expect(200);
        assert_eq!(get(&admin, "/tasks").await, json!([]));
        admin.docker("DELETE /networks/front", EMPTY).await.expect(204);
    });
}

#[test]
fn tasks_explain_why_they_do_not_run_and_tenants_see_only_their_nodes() {
    with_networks(3, |cell| async move {
        let (admin, red) = (cell.admin().await, cell.tenant("red").await);
        let own = init(&cell, &red).await;
        admin.docker("GET /services", EMPTY).await.expect_text(501, "docker swarm init");
        let nodes = get(&red, "/nodes").await;
        assert_eq!((&nodes[0]["ID"], nodes.get(1)), (&own, None));
        assert_eq!(nodes[0]["Spec"]["Labels"], json!({"berth.cluster": "main"}));
        let all = get(&admin.with("berth-endpoint", "red"), "/nodes").await;
        assert_eq!(all.as_array().unwrap().len(), 3);
        red.docker("GET /nodes/host-3", EMPTY).await.expect(404);

        admin.v1("PATCH /endpoints/red", json!({"quota": {"container_vms": 1}})).await.expect(200);
        let mut body = spec("web", 2, &["sleep"]);
        body["TaskTemplate"]["ContainerSpec"]["Healthcheck"] = json!({"Test": ["CMD", "true"]});
        body["TaskTemplate"]["Placement"] = json!({"Constraints": ["node.labels.number==3"]});
        red.docker("POST /services/create", body).await.expect(201);
        cell.until(|fleet| {
            let mut tasks = fleet.tasks_of(web(fleet).id);
            web(fleet).problem.is_some()
                && tasks.any(|vm| matches!(vm.state, VmState::Running { .. }))
        })
        .await;
        let tasks =
            list(&red, "/tasks", json!({"label": ["com.docker.stack.namespace=shop"]})).await;
        // The fake node never reports this program as healthy.
        assert_eq!(
            [&tasks[0]["Status"]["State"], &tasks[1]["Status"]["State"]],
            ["starting", "pending"]
        );
        assert_eq!(get(&red, "/nodes/host-3").await["ID"], tasks[0]["NodeID"]);
        let missing = format!("GET /tasks/{}", tasks[1]["ID"].as_str().unwrap());
        red.docker(&missing, EMPTY).await.expect_text(200, "quota");
    });
}

#[test]
fn spec_is_checked_against_images_volumes_and_ports() {
    with_networks(1, |cell| async move {
        let red = cell.tenant("red").await;
        init(&cell, &red).await;
        let create = async |name: &str, replicas: u32, field: &str, value: Value| {
            let mut body = spec(name, replicas, &["sleep"]);
            body["TaskTemplate"]["ContainerSpec"][field] = value;
            body["UpdateConfig"]["Order"] = json!("start-first");
            red.docker("POST /services/create", body).await
        };
        let volume = |source: &str, shared: &str| {
            let options = json!({"DriverConfig": {"Options": {"Shared": shared}}});
            json!([{"Type": "volume", "Source": source, "Target": "/db", "VolumeOptions": options}])
        };
        create("db", 2, "Mounts", volume("db", "false")).await.expect_text(400, "Shared=true");
        let per_slot = volume("db-{{.Task.Slot}}", "false");
        create("db", 2, "Mounts", per_slot).await.expect_text(201, "stop-first");
        let shared = create("files", 0, "Mounts", volume("files", "true")).await.expect(201);
        assert_eq!(shared["Warnings"], json!([]));
        create("bad", 1, "Dir", json!("relative")).await.expect_text(400, "absolute path");
        create("bad", 1, "Hostname", json!("{{.Node.ID}}")).await.expect_text(400, "placeholder");
        create("bad", 1, "Image", json!("played:none")).await.expect_text(400, "cannot pull image");
        create("pulled", 0, "Image", json!("played:1")).await.expect(201);
        get(&red, "/images/played:1/json").await;
        cell.admin()
            .await
            .set_policy("red", json!({"registries": ["registry.test"]}))
            .await
            .expect(200);
        create("bad", 1, "Image", json!("played:2")).await.expect_text(403, "not allowed");

        for (name, status) in [("one", 201), ("other", 409)] {
            let mut body = spec(name, 0, &["sleep"]);
            body["EndpointSpec"] = json!({"Ports": [{"TargetPort": 80, "PublishedPort": 8080}]});
            red.docker("POST /services/create", body).await.expect(status);
        }
        let global = json!({"Name": "agent", "Mode": {"Global": {}}});
        red.docker("POST /services/create", global)
            .await
            .expect_text(400, "Mode.Global is refused");
        let names = list(&red, "/services", json!({"name": ["bad", "other", "agent"]})).await;
        assert!(names.is_empty(), "{names:?}");
    });
}

#[test]
fn logs_follow_new_tasks_and_leaving_waits_for_the_last_task() {
    with_networks(1, |cell| async move {
        let admin = cell.admin().await;
        admin.load("busybox:latest").await;
        init(&cell, &admin).await;
        let id = admin.docker("POST /services/create", spec("web", 1, &["say-and-sleep"])).await;
        let id = id.expect(201)["ID"].as_str().unwrap().to_owned();
        let task = converged(&cell, &admin).await.pop_first().unwrap();
        let line = format!(
            "com.docker.swarm.node.id={},com.docker.swarm.service.id={id},\
             com.docker.swarm.task.id={task} up\n",
            cell.nodes[0].host
        );
        for path in ["/services/web".to_owned(), format!("/tasks/{task}")] {
            let stored = cell.get(&format!("{path}/logs?stdout=1&details=1")).await;
            assert_eq!(http::frames(&stored.body)[0], line, "{path}");
        }
        let mut log = admin.open(cell.docker, "GET", "/services/web/logs?stdout=1&follow=1").await;
        assert_eq!(http::frames(&log.chunk().await.unwrap().unwrap())[0], "up\n");
        update(&admin, "", |spec| spec["Mode"]["Replicated"]["Replicas"] = json!(2))
            .await
            .expect(200);
        assert_eq!(http::frames(&log.chunk().await.unwrap().unwrap())[0], "up\n");
        admin.docker("DELETE /services/web", EMPTY).await.expect(200);
        assert_eq!(log.body().await.unwrap(), b"");

        let overlay = json!({"Name": "front", "Driver": "overlay"});
        admin.docker("POST /networks/create", overlay).await.expect(201);
        let mut body = spec("web", 1, &["sleep", "ignoring-sigterm"]);
        body["TaskTemplate"]["Networks"] = json!([{"Target": "front"}]);
        admin.docker("POST /services/create", body).await.expect(201);
        let task = converged(&cell, &admin).await.pop_first().unwrap();
        admin.docker("POST /swarm/leave", EMPTY).await.expect_text(503, "--force");
        let kill = async {
            cell.until(|fleet| fleet.services().next().is_none()).await;
            cell.post(&format!("/containers/{task}/kill")).await
        };
        let (left, _) = tokio::join!(admin.docker("POST /swarm/leave?force=1", EMPTY), kill);
        left.expect(200);
        admin.docker("GET /networks/front", EMPTY).await.expect(404);
        assert_eq!(get(&admin, "/info").await["Swarm"]["LocalNodeState"], "inactive");
    });
}
