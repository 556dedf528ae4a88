//! Tests of the container lifecycle in the Docker API, and of refused requests.

use crate::cell::{http, with_cell};
use serde_json::json;

#[test]
fn create_rejects_invalid_requests_and_reports_missing_image() {
    with_cell(1, |cell| async move {
        let missing = cell.create("", json!({"Image": "nope"})).await;
        assert_eq!(
            (missing.status, missing.message().as_str()),
            (404, "No such image: nope:latest")
        );
        cell.load_busybox().await;
        let host = |member: &str, value: serde_json::Value| {
            cell.create("", json!({"Image": "busybox", "HostConfig": {member: value}}))
        };
        let privileged = host("Privileged", json!(true)).await;
        assert_eq!(privileged.status, 400);
        assert!(privileged.message().starts_with("HostConfig.Privileged is refused"));
        assert_eq!(host("Binds", json!(["/etc:/h"])).await.status, 400);
        assert_eq!(host("NetworkMode", json!("host")).await.status, 400);
        let ports = host("PortBindings", json!({"80/tcp": [{"HostPort": "80"}]})).await;
        assert_eq!(ports.status, 501);
        let name = cell.create("?name=a", json!({"Image": "busybox"})).await;
        assert!(name.message().starts_with("Invalid container name (a)"), "{name:?}");
        let platform = cell.create("?platform=linux/arm64", json!({"Image": "busybox"})).await;
        assert_eq!(platform.status, 404);
        assert_eq!(http::post(cell.docker, "/containers/create", "{").await.status, 400);
        assert_eq!(cell.get("/containers/json?all=1").await.json(), json!([]));
    });
}

#[test]
fn duplicate_name_conflict_reports_existing_container_id() {
    with_cell(1, |cell| async move {
        cell.load_busybox().await;
        let id = cell.created("web", &["sleep"], json!({})).await;
        let again = cell.create("?name=web", json!({"Image": "busybox"})).await;
        assert_eq!(again.status, 409);
        assert_eq!(
            again.message(),
            format!(
                "Conflict. The container name \"/web\" is already in use by container \"{id}\". \
                 You have to remove (or rename) that container to be able to reuse that name."
            )
        );
        let warned = cell.create("", json!({"Image": "busybox"})).await.json();
        assert!(warned["Warnings"][0].as_str().unwrap().contains("/data"), "{warned}");
    });
}

#[test]
fn container_lifecycle_from_create_to_remove() {
    with_cell(1, |cell| async move {
        cell.load_busybox().await;
        let id = cell.created("life", &["say-and-sleep"], json!({})).await;
        assert_eq!(cell.get("/containers/life/json").await.json()["State"]["Status"], "created");
        let kill = cell.post("/containers/life/kill").await;
        assert_eq!((kill.status, kill.message().contains("is not running")), (409, true));
        assert_eq!(cell.post("/containers/life/start").await.status, 204);
        assert_eq!(cell.post("/containers/life/start").await.status, 304);
        let inspected = cell.get(&format!("/containers/{}/json", &id[..12])).await.json();
        assert_eq!(inspected["State"]["Status"], "running");
        assert_eq!(inspected["Config"]["Labels"]["berth.host"], "host-1");
        let list = cell.get("/containers/json").await.json();
        assert_eq!(list[0]["Names"], json!(["/life"]));
        let busy = http::delete(cell.docker, "/containers/life").await;
        assert_eq!(
            (busy.status, busy.message().contains("cannot remove a running container")),
            (409, true)
        );
        assert_eq!(cell.post("/containers/life/kill?signal=USR1").await.status, 204);
        assert_eq!(*cell.nodes[0].fake.signals.lock().unwrap(), [10]);
        assert_eq!(cell.post("/containers/life/stop?t=1").await.status, 204);
        assert_eq!(cell.post("/containers/life/stop").await.status, 304);
        let wait = cell.post("/containers/life/wait").await;
        assert_eq!(wait.json(), json!({"StatusCode": 143}));
        assert_eq!(cell.post("/containers/life/restart").await.status, 204);
        assert_eq!(cell.post("/containers/life/kill").await.status, 204);
        assert_eq!(cell.post("/containers/life/wait").await.json()["StatusCode"], 137);
        let logs = cell.get("/containers/life/logs?stdout=1&stderr=1").await;
        assert_eq!(http::frames(&logs.body)[0], "up\nsignal 10\nup\n");
        assert_eq!(http::delete(cell.docker, "/containers/life").await.status, 204);
        let gone = cell.get("/containers/life/json").await;
        assert_eq!((gone.status, gone.message().as_str()), (404, "No such container: life"));
    });
}

#[test]
fn restart_does_not_delete_auto_remove_container() {
    with_cell(1, |cell| async move {
        cell.load_busybox().await;
        let extra = json!({"HostConfig": {"AutoRemove": true}});
        cell.created("again", &["say-and-sleep"], extra).await;
        assert_eq!(cell.post("/containers/again/start").await.status, 204);
        assert_eq!(cell.post("/containers/again/restart?t=1").await.status, 204);
        let state = cell.get("/containers/again/json").await.json()["State"].clone();
        assert_eq!(state["Status"], "running");
        assert!(state["FinishedAt"].as_str().unwrap().starts_with("2023-"), "{state}");
        assert_eq!(cell.post("/containers/again/stop?t=1").await.status, 204);
        assert_eq!(cell.get("/containers/again/json").await.status, 404);
    });
}

#[test]
fn missing_executable_fails_start_with_docker_error_text() {
    with_cell(1, |cell| async move {
        cell.load_busybox().await;
        let id =
            cell.created("miss", &["no-such"], json!({"HostConfig": {"AutoRemove": true}})).await;
        let path = format!("/v1.50/containers/{id}/wait?condition=removed");
        let mut wait = http::OpenResponse::send(cell.docker, "POST", &path, &[], "").await;
        let start = cell.post(&format!("/containers/{id}/start")).await;
        assert_eq!(start.status, 400);
        assert!(start.message().contains("executable file not found"), "{start:?}");
        // After a failed start, the Docker CLI waits for the `AutoRemove` container's removal
        // before it exits. So this wait request must complete.
        wait.body().await.unwrap();
        assert_eq!(cell.get("/containers/json?all=1").await.json(), json!([]));
    });
}

#[test]
fn start_succeeds_despite_unclean_disk_shutdown() {
    with_cell(1, |cell| async move {
        cell.load_busybox().await;
        let extra = json!({"HostConfig": {"AutoRemove": true}});
        cell.created("unclean1", &["unclean"], extra).await;
        let start = cell.post("/containers/unclean1/start").await;
        assert_eq!(start.status, 204, "{start:?}");
    });
}

#[test]
fn full_cluster_refuses_with_reason_and_leaves_no_pending_container() {
    with_cell(1, |cell| async move {
        cell.load_busybox().await;
        let huge = json!({"HostConfig": {"Memory": 64_u64 << 30}});
        let mut body = json!({"Image": "busybox", "Cmd": ["sleep"]});
        body["HostConfig"] = huge["HostConfig"].clone();
        let too_large = cell.create("", body).await;
        assert_eq!(too_large.status, 503, "{too_large:?}");
        assert!(too_large.message().contains("0 of 1 hosts fit"), "{too_large:?}");
        assert_eq!(cell.get("/containers/json?all=1").await.json(), json!([]));
        // The host has memory for only one of the three containers created here. Starting a second
        // must fail immediately instead of waiting for capacity.
        for name in ["one-1", "two-2", "three-3"] {
            cell.created(name, &["sleep"], json!({"HostConfig": {"Memory": 1_500_000_000}})).await;
        }
        assert_eq!(cell.post("/containers/one-1/start").await.status, 204);
        let refused = cell.post("/containers/two-2/start").await;
        assert_eq!(refused.status, 503, "{refused:?}");
        assert!(refused.message().contains("refused by capacity"), "{refused:?}");
        let state = cell.get("/containers/two-2/json").await.json();
        assert_eq!(state["State"]["Status"], "created");
    });
}

#[test]
fn wait_is_cancelled_when_client_disconnects() {
    with_cell(1, |cell| async move {
        cell.load_busybox().await;
        let id = cell.created("left", &["sleep"], json!({})).await;
        let path = format!("/v1.50/containers/{id}/wait?condition=next-exit");
        let wait = http::OpenResponse::send(cell.docker, "POST", &path, &[], "").await;
        drop(wait);
        // The client has disconnected, so the server must release the wait request's connection.
        // Poll until the connection count is 0.
        let deadline = tokio::time::Instant::now() + crate::cell::WAIT_TIMEOUT;
        loop {
            let metrics = http::get(cell.api, "/metrics").await.text();
            let line = metrics.lines().find(|l| l.starts_with("berth_api_docker_connections "));
            if line == Some("berth_api_docker_connections 0") {
                break;
            }
            assert!(tokio::time::Instant::now() < deadline, "{line:?}");
            tokio::task::yield_now().await;
        }
    });
}

#[test]
fn ancestor_filter_matches_containers_of_derived_images() {
    with_cell(1, |cell| async move {
        cell.load_busybox().await;
        cell.created("low", &["sleep"], json!({})).await;
        assert_eq!(cell.post("/commit?container=low&repo=above").await.status, 201);
        let high = cell.create("?name=high", json!({"Image": "above", "Cmd": ["sleep"]})).await;
        assert_eq!(high.status, 201, "{high:?}");
        for (image, count) in [("busybox", 2), ("above", 1), ("nope", 0)] {
            let filters = format!("%7B%22ancestor%22%3A%5B%22{image}%22%5D%7D");
            let found = cell.get(&format!("/containers/json?all=1&filters={filters}")).await.json();
            assert_eq!(found.as_array().unwrap().len(), count, "{image}: {found}");
        }
    });
}

#[test]
fn rename_conflict_and_kill_of_stopped_container_use_docker_errors() {
    with_cell(1, |cell| async move {
        cell.load_busybox().await;
        let id = cell.created("down", &["sleep"], json!({})).await;
        cell.created("other", &["sleep"], json!({})).await;
        let conflict = cell.post("/containers/other/rename?name=down").await;
        let text = "Error when allocating new name: Conflict. The container name \"/down\" is";
        assert_eq!(
            (conflict.status, conflict.message().starts_with(text)),
            (409, true),
            "{conflict:?}"
        );
        let killed = cell.post("/containers/down/kill").await;
        let text = format!("cannot kill container: down: container {id} is not running");
        assert_eq!((killed.status, killed.message()), (409, text));
    });
}

#[test]
fn stop_request_returns_on_exit_even_if_container_is_restarted_concurrently() {
    with_cell(1, |cell| async move {
        cell.load_busybox().await;
        cell.created("slow", &["sleep", "ignoring-sigterm"], json!({})).await;
        assert_eq!(cell.post("/containers/slow/start").await.status, 204);
        let restart = async {
            let is_stopping = |vm: &berth_model::ContainerVm| {
                matches!(vm.state, berth_model::VmState::Running { stop: Some(_), .. })
            };
            let mut fleets = cell.scheduler.watch();
            fleets.wait_for(|fleet| fleet.containers().any(is_stopping)).await.unwrap();
            cell.post("/containers/slow/restart?signal=KILL").await
        };
        let (stopped, restarted) = tokio::join!(cell.post("/containers/slow/stop?t=-1"), restart);
        assert_eq!((stopped.status, restarted.status), (204, 204));
        assert_eq!(cell.get("/containers/slow/json").await.json()["State"]["Status"], "running");
    });
}

#[test]
fn misspelt_berth_label_produces_warning() {
    with_cell(1, |cell| async move {
        cell.load_busybox().await;
        for (label, warned) in
            [("berth.boot", false), ("berth.host", true), ("berth.bot", true), ("Berth.boot", true)]
        {
            let body = json!({"Image": "busybox", "Cmd": ["true"], "Labels": {label: "cold"}});
            let created = cell.create("", body).await;
            assert_eq!(
                (created.status, created.text().contains(label)),
                (201, warned),
                "{created:?}"
            );
        }
        let copied = json!({"berth.host": "host-1", "berth.datastore": "shared"});
        let created = cell.create("", json!({"Image": "busybox", "Labels": copied})).await;
        assert!(created.status == 201 && !created.text().contains("berth."), "{}", created.text());
    });
}
