//! The checks and effects of a change to a service: images, volumes, names and events.

use crate::cell::http::{self, Response};
use crate::cell::{Cell, node, with_networks};
use berth_model::FeatureLevel;
use berth_model::volume::{DEFAULT_STORE, StorePlace};
use serde_json::{Value, json};

async fn prepare(cell: &Cell) {
    cell.until(|fleet| fleet.feature_level() >= FeatureLevel::SAFEGUARDS).await;
    cell.load_busybox().await;
    cell.send("/swarm/init", json!({})).await.expect(200);
}

fn spec(name: &str, image: &str) -> Value {
    json!({"Name": name, "TaskTemplate": {"ContainerSpec": {"Image": image, "Args": ["sleep"]}}})
}

async fn update(cell: &Cell, spec: &Value) -> Response {
    let path = format!("/services/{}", spec["Name"].as_str().unwrap());
    let version = cell.get(&path).await.expect(200)["Version"]["Index"].take();
    cell.send(&format!("{path}/update?version={version}"), spec.clone()).await
}

/// Returns the retained events whose field `key` has this value.
fn events(cell: &Cell, key: &str, value: &str) -> Vec<Value> {
    use berth_api::translate::event;
    let fleet = cell.fleet();
    let messages = fleet.all_docker_events_after(0).unwrap().flat_map(event::messages);
    messages.map(|it| event::show(&it)).filter(|it| it[key] == value).collect()
}

#[test]
fn forced_update_asks_the_registry_only_for_a_pulled_tag_and_warns_if_that_fails() {
    with_networks(1, |cell| async move {
        prepare(&cell).await;
        cell.post("/images/create?fromImage=app&tag=prod").await.expect_text(200, "Digest");
        // The registry of the tag `far` is unreachable.
        for (name, asks) in [("app", true), ("local", false)] {
            cell.post(&format!("/images/app:prod/tag?repo={name}&tag=far")).await.expect(201);
            let mut spec = spec(name, &format!("{name}:far"));
            cell.send("/services/create", spec.clone()).await.expect(201);
            let resent = update(&cell, &spec).await.expect(200).to_string();
            assert_eq!(
                ["keeps its image", "cannot pull"].map(|it| resent.contains(it)),
                [asks, false]
            );
            spec["Labels"] = json!({"a": "b"});
            assert_eq!(update(&cell, &spec).await.expect(200)["Warnings"], json!([]));
            spec["TaskTemplate"]["ForceUpdate"] = json!(1);
            let warnings = update(&cell, &spec).await.expect(200).to_string();
            assert_eq!(warnings.contains("may be outdated"), asks, "{warnings}");
        }
    });
}

#[test]
fn update_that_keeps_the_image_warns_if_its_tag_has_moved_or_is_gone() {
    with_networks(1, |cell| async move {
        prepare(&cell).await;
        cell.post("/images/busybox/tag?repo=app&tag=built").await.expect(201);
        let mut web = spec("web", "app:built");
        cell.send("/services/create", web.clone()).await.expect(201);
        cell.post("/images/create?fromImage=newer&tag=1").await.expect_text(200, "Digest");
        cell.post("/images/newer:1/tag?repo=app&tag=built").await.expect(201);
        web["Labels"] = json!({"a": "b"});
        update(&cell, &web).await.expect_text(200, "app:built now names another");
        http::delete(cell.docker, "/v1.50/images/app:built").await.expect(200);
        web["TaskTemplate"]["ForceUpdate"] = json!(1);
        update(&cell, &web).await.expect_text(200, "no longer has app:built");
    });
}

#[test]
fn scale_down_just_after_the_death_of_a_host_keeps_the_task_that_still_runs() {
    for dead_slot in [1, 2] {
        with_networks(2, |cell| async move {
            prepare(&cell).await;
            let mut web = spec("web", "busybox");
            web["Mode"] = json!({"Replicated": {"Replicas": 2}});
            let created = cell.send("/services/create", web.clone()).await.expect(201);
            let id = created["ID"].as_str().unwrap().parse().unwrap();
            cell.until(|fleet| fleet.ready_replicas(id) == 2).await;
            let fleet = cell.fleet();
            let (dead, alive): (Vec<_>, Vec<_>) =
                fleet.tasks_of(id).partition(|it| it.task().unwrap().slot == dead_slot);
            let host = dead[0].state.charged().unwrap().0;
            cell.nodes.iter().find(|it| it.host == host).unwrap().kill();
            web["Mode"] = json!({"Replicated": {"Replicas": 1}});
            update(&cell, &web).await.expect(200);
            let serves = |fleet: &berth_scheduler::Fleet, id| {
                fleet.container(id).is_some_and(|it| it.is_serving())
            };
            cell.until(|fleet| !serves(fleet, dead[0].id) || !serves(fleet, alive[0].id)).await;
            assert!(serves(&cell.fleet(), alive[0].id));
        });
    }
}

#[test]
fn disk_of_a_running_container_is_refused() {
    with_networks(1, |cell| async move {
        prepare(&cell).await;
        let place = StorePlace::Datastore { datastore: node::SHARED, folder: "default".to_owned() };
        cell.set_store(DEFAULT_STORE, place).await;
        cell.created("old", &["sleep"], json!({"HostConfig": {"Binds": ["html:/html"]}})).await;
        cell.post("/containers/old/start").await.expect(204);
        let mut web = spec("web", "busybox");
        web["TaskTemplate"]["ContainerSpec"]["Mounts"] =
            json!([{"Type": "volume", "Source": "html", "Target": "/html"}]);
        cell.send("/services/create", web.clone()).await.expect_text(409, "container old mounts");
        cell.post("/containers/old/stop").await.expect(204);
        cell.send("/services/create", web).await.expect(201);
    });
}

#[test]
fn disk_of_another_service_is_refused_unless_both_only_read_it() {
    with_networks(1, |cell| async move {
        prepare(&cell).await;
        let place = StorePlace::Datastore { datastore: node::SHARED, folder: "default".to_owned() };
        cell.set_store(DEFAULT_STORE, place).await;
        let mounting = |name, read_only| {
            let mut spec = spec(name, "busybox");
            spec["TaskTemplate"]["ContainerSpec"]["Mounts"] = json!([{"Type": "volume", "Source": "html", "Target": "/html", "ReadOnly": read_only}]);
            spec
        };
        cell.send("/services/create", mounting("web", true)).await.expect(201);
        cell.send("/services/create", mounting("app", false)).await.expect_text(400, "Shared=true");
        cell.send("/services/create", mounting("app", true)).await.expect(201);
        update(&cell, &mounting("app", false)).await.expect_text(400, "service web mounts");
        cell.until(|fleet| fleet.services().all(|it| fleet.ready_replicas(it.id) == 1)).await;
        let mut changed = mounting("app", false);
        changed["Mode"] = json!({"Replicated": {"Replicas": 2}});
        changed["TaskTemplate"]["ContainerSpec"]["Mounts"][0]["Target"] = json!("/{{.Task.Slot}}");
        update(&cell, &changed).await.expect_text(400, "2 replicas cannot write");
        changed["TaskTemplate"]["ContainerSpec"]["Mounts"][0]["VolumeOptions"] =
            json!({"DriverConfig": {"Options": {"Shared": "true"}}});
        update(&cell, &changed).await.expect_text(409, "docker service scale");
    });
}

#[test]
fn slots_with_a_gap_are_refused_volumes_of_their_own() {
    with_networks(1, |cell| async move {
        prepare(&cell).await;
        let place = StorePlace::Datastore { datastore: node::SHARED, folder: "default".to_owned() };
        cell.set_store(DEFAULT_STORE, place).await;
        let mut web = spec("web", "busybox");
        web["Mode"] = json!({"Replicated": {"Replicas": 2}});
        web["TaskTemplate"]["RestartPolicy"] = json!({"Condition": "none"});
        let created = cell.send("/services/create", web.clone()).await.expect(201);
        let id = created["ID"].as_str().unwrap().parse().unwrap();
        cell.until(|fleet| fleet.ready_replicas(id) == 2).await;
        let first = cell.fleet().tasks_of(id).next().unwrap().name.clone();
        cell.post(&format!("/containers/{first}/kill")).await.expect(204);
        web["Mode"] = json!({"Replicated": {"Replicas": 1}});
        update(&cell, &web).await.expect(200);
        web["TaskTemplate"]["ContainerSpec"]["Mounts"] =
            json!([{"Type": "volume", "Source": "db-{{.Task.Slot}}", "Target": "/db"}]);
        update(&cell, &web).await.expect_text(409, "scale it to 2 or to 0 first");
    });
}

#[test]
fn update_with_an_unmet_constraint_keeps_the_task_and_names_the_constraint() {
    with_networks(1, |cell| async move {
        prepare(&cell).await;
        let mut web = spec("web", "busybox");
        let created = cell.send("/services/create", web.clone()).await.expect(201);
        let id = created["ID"].as_str().unwrap().parse().unwrap();
        cell.until(|fleet| fleet.ready_replicas(id) == 1).await;
        web["TaskTemplate"]["Placement"] = json!({"Constraints": ["node.labels.tier==typo"]});
        web["Labels"] = json!({"berth.progress-deadline": "soon"});
        update(&cell, &web).await.expect_text(400, "unit s, m or h");
        web["Labels"] = json!({"berth.progress-deadline": "1s"});
        update(&cell, &web).await.expect(200);
        cell.until(|fleet| fleet.service(id).unwrap().state().unwrap().is_paused()).await;
        cell.get("/services/web").await.expect_text(200, "the constraint node.labels.tier==typo");
        assert_eq!(cell.fleet().ready_replicas(id), 1);
    });
}

#[test]
fn host_name_is_an_alias_only_if_all_tasks_have_it() {
    with_networks(1, |cell| async move {
        prepare(&cell).await;
        cell.send("/networks/create", json!({"Name": "back"})).await.expect(201);
        for (name, host, aliases) in
            [("api", "my-{{.Service.Name}}", &["my-api"][..]), ("db", "db-{{.Task.Slot}}", &[])]
        {
            let mut spec = spec(name, "busybox");
            spec["TaskTemplate"]["ContainerSpec"]["Hostname"] = json!(host);
            spec["TaskTemplate"]["Networks"] = json!([{"Target": "back"}]);
            cell.send("/services/create", spec).await.expect(201);
            let service = cell.fleet().services().find(|it| it.name() == name).cloned().unwrap();
            assert_eq!(service.spec.template.networks[0].aliases, aliases);
        }
    });
}

#[test]
fn services_secrets_and_configs_emit_events_of_the_scope_swarm() {
    with_networks(1, |cell| async move {
        prepare(&cell).await;
        let mut web = spec("web", "busybox");
        cell.send("/services/create", web.clone()).await.expect(201);
        web["Mode"] = json!({"Replicated": {"Replicas": 0}});
        update(&cell, &web).await.expect(200);
        http::delete(cell.docker, "/v1.50/services/web").await.expect(200);
        for kind in ["secrets", "configs"] {
            cell.send(&format!("/{kind}/create"), json!({"Name": "a", "Data": "eA=="}))
                .await
                .expect(201);
            http::delete(cell.docker, &format!("/v1.50/{kind}/a")).await.expect(204);
        }
        let all = events(&cell, "scope", "swarm");
        let line = |it: &Value| ["Type", "Action"].map(|key| it[key].as_str().unwrap()).join(" ");
        assert_eq!(
            Vec::from_iter(all.iter().map(line)).join(", "),
            "service create, service update, service remove, secret create, secret remove, config create, config remove"
        );
        assert_eq!(
            all[1]["Actor"]["Attributes"],
            json!({"name": "web", "replicas.old": "1", "replicas.new": "0"})
        );
    });
}

#[test]
fn service_has_a_virtual_ip_on_bridge_only_while_it_has_ports() {
    with_networks(1, |cell| async move {
        prepare(&cell).await;
        let mut web = spec("web", "busybox");
        web["EndpointSpec"] = json!({"Ports": [{"TargetPort": 80}]});
        cell.send("/services/create", web).await.expect(201);
        let addresses =
            async || cell.get("/services/web").await.expect(200)["Endpoint"]["VirtualIPs"].take();
        let bridge = cell.get("/networks/bridge").await.expect(200);
        assert_eq!(
            (&addresses().await[0]["NetworkID"], &bridge["Scope"]),
            (&bridge["Id"], &json!("swarm"))
        );
        update(&cell, &spec("web", "busybox")).await.expect(200);
        assert_eq!(addresses().await, Value::Null);
        assert_eq!(cell.get("/networks/bridge").await.expect(200)["Scope"], "local");
    });
}

#[test]
fn update_keeps_the_task_if_its_successor_would_get_no_volume_or_address() {
    with_networks(1, |cell| async move {
        prepare(&cell).await;
        let place = StorePlace::Datastore { datastore: node::SHARED, folder: "default".to_owned() };
        let ipam = json!({"Config": [{"Subnet": "10.9.0.0/30"}]});
        cell.send("/networks/create", json!({"Name": "tiny", "IPAM": ipam})).await.expect(201);
        let [mut mounting, mut joining] = [(); 2].map(|()| spec("web", "busybox"));
        let created = cell.send("/services/create", mounting.clone()).await.expect(201);
        let id = created["ID"].as_str().unwrap().parse().unwrap();
        cell.until(|fleet| fleet.ready_replicas(id) == 1).await;
        mounting["TaskTemplate"]["ContainerSpec"]["Mounts"] =
            json!([{"Type": "volume", "Source": "data", "Target": "/data"}]);
        joining["TaskTemplate"]["Networks"] = json!([{"Target": "tiny"}]);
        for (next, reason) in [(joining, "no free address"), (mounting, "quota")] {
            if reason == "quota" {
                cell.set_store_with_quota(
                    DEFAULT_STORE,
                    place.clone(),
                    Some(berth_model::Bytes::mib(100)),
                )
                .await;
            }
            update(&cell, &next).await.expect(200);
            cell.until(|fleet| fleet.service(id).unwrap().problem.is_some()).await;
            cell.get("/services/web").await.expect_text(200, reason);
            assert_eq!(cell.fleet().ready_replicas(id), 1);
        }
    });
}
