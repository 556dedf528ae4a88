//! Tests of Docker Engine behaviour over a container's lifetime: restart policies, health checks,
//! events and updates. The scheduler and fake nodes run in this process.

use berth_model::ContainerVm;
use serde_json::{Value, json};

use crate::cell::{Cell, http, with_cell};

/// Waits until the container satisfies `condition`, then inspects it.
async fn inspect_when(cell: &Cell, name: &str, condition: impl Fn(&ContainerVm) -> bool) -> Value {
    let mut fleets = cell.scheduler.watch();
    let is_met = |fleet: &std::sync::Arc<berth_scheduler::Fleet>| {
        fleet.containers().any(|vm| vm.name == name && condition(vm))
    };
    fleets.wait_for(is_met).await.unwrap();
    cell.get(&format!("/containers/{name}/json")).await.json()
}

fn is_exited(vm: &ContainerVm) -> bool {
    matches!(vm.state, berth_model::VmState::Exited { .. }) && !vm.is_restarting()
}

#[test]
fn on_failure_policy_restarts_up_to_retry_count() {
    with_cell(1, |cell| async move {
        cell.load_busybox().await;
        let policy = json!({"Name": "on-failure", "MaximumRetryCount": 2});
        let extra = json!({"HostConfig": {"RestartPolicy": policy}});
        cell.created("again", &["exit", "3"], extra).await;
        assert_eq!(cell.post("/containers/again/start").await.status, 204);
        let inspected =
            inspect_when(&cell, "again", |vm| is_exited(vm) && vm.restarts.count == 2).await;
        assert_eq!(
            (&inspected["RestartCount"], &inspected["State"]["ExitCode"]),
            (&json!(2), &json!(3))
        );
        assert_eq!(inspected["HostConfig"]["RestartPolicy"], policy);
        let both = json!({"Image": "busybox", "HostConfig": {
            "AutoRemove": true, "RestartPolicy": {"Name": "always"},
        }});
        let refused = cell.create("", both).await;
        assert_eq!(refused.message(), "can't create 'AutoRemove' container with restart policy");
    });
}

#[test]
fn container_in_restart_backoff_shows_restarting_and_can_be_stopped() {
    with_cell(1, |cell| async move {
        cell.load_busybox().await;
        let extra = json!({"HostConfig": {"RestartPolicy": {"Name": "always"}}});
        cell.created("loop1", &["exit", "1"], extra).await;
        cell.post("/containers/loop1/start").await;
        // The delay before each restart doubles. After four restarts, the container stays in the
        // `restarting` state long enough to be inspected.
        let due = |vm: &ContainerVm| vm.restarts.due.is_some() && vm.restarts.count >= 4;
        let inspected = inspect_when(&cell, "loop1", due).await;
        let state = &inspected["State"];
        assert_eq!((&state["Status"], &state["Restarting"]), (&json!("restarting"), &json!(true)));
        let busy = http::delete(cell.docker, "/containers/loop1").await;
        assert_eq!((busy.status, busy.message().contains("restarting")), (409, true), "{busy:?}");
        assert_eq!(cell.post("/containers/loop1/stop").await.status, 204);
        let down = inspect_when(&cell, "loop1", is_exited).await;
        assert_eq!(down["State"]["Status"], "exited");
        assert_eq!(http::delete(cell.docker, "/containers/loop1").await.status, 204);
    });
}

#[test]
fn health_status_appears_in_ps_inspect_and_filters() {
    with_cell(1, |cell| async move {
        cell.load_busybox().await;
        let check = json!({"Test": ["CMD", "true"], "Interval": 1_000_000_000});
        cell.created("well", &["well"], json!({"Healthcheck": check})).await;
        cell.created("bare", &["sleep"], json!({})).await;
        for name in ["well", "bare"] {
            assert_eq!(cell.post(&format!("/containers/{name}/start")).await.status, 204);
        }
        let is_healthy = |vm: &ContainerVm| vm.health == Some(berth_model::Health::Healthy);
        let inspected = inspect_when(&cell, "well", is_healthy).await;
        let health = &inspected["State"]["Health"];
        assert_eq!((&health["Status"], &health["FailingStreak"]), (&json!("healthy"), &json!(0)));
        assert_eq!(health["Log"][0]["Output"], "fine");
        assert_eq!(inspected["Config"]["Healthcheck"], check);
        let list = async |filter: &str| {
            let path = format!("/containers/json?filters={filter}");
            cell.get(&path).await.json()
        };
        let well = list("%7B%22health%22%3A%5B%22healthy%22%5D%7D").await;
        assert!(well[0]["Status"].as_str().unwrap().ends_with("(healthy)"), "{well}");
        let none = list("%7B%22health%22%3A%5B%22none%22%5D%7D").await;
        assert_eq!((none.as_array().unwrap().len(), &none[0]["Names"][0]), (1, &json!("/bare")));
    });
}

#[test]
fn past_events_are_replayed_in_order() {
    with_cell(1, |cell| async move {
        cell.load_busybox().await;
        let extra = json!({"HostConfig": {"AutoRemove": true}});
        let id = cell.created("short", &["exit", "3"], extra).await;
        let path = format!("/v1.50/containers/{id}/wait?condition=removed");
        let mut wait = http::OpenResponse::send(cell.docker, "POST", &path, &[], "").await;
        cell.post("/containers/short/start").await;
        wait.body().await.unwrap();
        // An out-of-range `until` time is refused. With a valid `until`, the event stream ends
        // after the last matching event once that time has passed.
        let events = cell.get("/events?since=1&until=99999999999.9").await;
        assert_eq!(events.status, 400, "an out-of-range timestamp must be refused: {events:?}");
        let until = cell.scheduler.watch().borrow().time().0 / 1000 + 1;
        let events = cell.get(&format!("/events?since=1&until={until}")).await.text();
        let lines: Vec<Value> =
            events.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        let actions: Vec<&str> =
            lines.iter().map(|line| line["Action"].as_str().unwrap()).collect();
        let all = ["load", "create", "connect", "start", "disconnect", "die", "destroy"];
        assert_eq!(actions, all);
        assert_eq!(lines[5]["Actor"]["Attributes"]["exitCode"], "3");
        for past in [format!("since=0&until={until}"), format!("until={until}")] {
            let events = cell.get(&format!("/events?{past}")).await.text();
            assert_eq!(events.lines().count(), all.len(), "{past}");
        }
        let invalid = cell.get("/events?since=9&until=5").await;
        assert_eq!(invalid.message(), "`since` time (9) cannot be after `until` time (5)");
        let filter = "%7B%22event%22%3A%7B%22die%22%3Atrue%7D%7D";
        let died = cell.get(&format!("/events?since=1&until={until}&filters={filter}")).await;
        assert_eq!(died.text().lines().count(), 1);
    });
}

#[test]
fn update_changes_limits_and_prune_removes_stopped_containers() {
    with_cell(1, |cell| async move {
        cell.load_busybox().await;
        cell.created("up", &["sleep"], json!({})).await;
        cell.created("down", &["sleep"], json!({"Labels": {"keep": "no"}})).await;
        cell.post("/containers/up/start").await;
        let update = |body: Value| {
            let text = body.to_string();
            async move { http::post(cell.docker, "/v1.50/containers/up/update", &text).await }
        };
        let limits = json!({"NanoCpus": 500_000_000, "PidsLimit": 50, "CpuShares": 512});
        let done = update(limits).await;
        assert_eq!((done.status, done.json()), (200, json!({"Warnings": []})));
        let inspected = cell.get("/containers/up/json").await.json();
        let host = &inspected["HostConfig"];
        assert_eq!((&host["NanoCpus"], &host["PidsLimit"]), (&json!(500_000_000), &json!(50)));
        assert_eq!(host["CpuShares"], 512);
        for (shares, warning) in [
            (2, "CpuShares 2 is rounded to 10"),
            (
                3,
                "CpuShares 3 is rounded to \
             10",
            ),
        ] {
            let done = update(json!({"CpuShares": shares})).await.json();
            assert!(done["Warnings"][0].as_str().unwrap().starts_with(warning), "{done}");
            let inspected = cell.get("/containers/up/json").await.json();
            assert_eq!(inspected["HostConfig"]["CpuShares"], shares);
        }
        let large = update(json!({"Memory": 64_u64 << 30})).await;
        assert!(large.message().contains("stop it first"), "{large:?}");
        let reserved = update(json!({"MemoryReservation": 8 << 20})).await;
        assert!(reserved.message().contains("valid memory reservation"), "{reserved:?}");
        assert_eq!(update(json!({"Ulimits": [{"Name": "core"}]})).await.status, 400);
        let filter = "%7B%22label%21%22%3A%5B%22keep%22%5D%7D";
        let filtered_prune = cell.post(&format!("/containers/prune?filters={filter}")).await.json();
        assert_eq!(filtered_prune["ContainersDeleted"], json!([]));
        let pruned = cell.post("/containers/prune").await.json();
        assert_eq!(pruned["ContainersDeleted"].as_array().unwrap().len(), 1);
        let until = cell.scheduler.watch().borrow().time().0 / 1000 + 1;
        let filter = "%7B%22event%22%3A%7B%22prune%22%3Atrue%7D%7D";
        let events = cell.get(&format!("/events?until={until}&filters={filter}")).await.text();
        let events: Value = serde_json::from_str(events.lines().last().unwrap()).unwrap();
        let actor = json!({"ID": "", "Attributes": {"reclaimed": "0"}});
        assert_eq!((&events["Type"], &events["Actor"]), (&json!("container"), &actor));
        let left = cell.get("/containers/json?all=1&size=1").await.json();
        assert_eq!((&left[0]["Names"][0], &left[0]["SizeRw"]), (&json!("/up"), &json!(1 << 20)));
    });
}
