//! Services, secrets and configs read back as they were written, and neither API undoes the other.

use super::samples::{Groups, each};
use super::{assert_contains_json, for_each, requests};
use crate::cell::{Cell, http};
use serde_json::{Value, json};

const SECOND: u64 = 1_000_000_000;

pub fn samples() -> Groups {
    let process = json!({
        "Labels": [{"a": ""}], "Command": [["env"]], "Hostname": ["web-{{.Task.Slot}}"],
        "Env": [["Z=1", "A=2"]], "Dir": ["/srv"], "User": ["7:7"], "Groups": [["9", "8"]],
        "TTY": [true], "OpenStdin": [true], "ReadOnly": [true], "Init": [true, false],
        "StopSignal": ["INT"], "StopGracePeriod": [SECOND + 1], "OomScoreAdj": [5],
        "Hosts": [["10.0.0.1 b a"]], "Sysctls": [{"net.core.somaxconn": "9"}],
        "CapabilityAdd": [["CAP_NET_ADMIN"]], "CapabilityDrop": [["ALL"]],
    });
    let file = |name| json!({"Name": name, "UID": "1", "GID": "2", "Mode": 0o4400});
    let nested = json!({
        "Privileges": [{"NoNewPrivileges": true, "Seccomp": {"Mode": "unconfined"}}],
        "Healthcheck": [{"Test": ["NONE"]}, {
            "Test": ["CMD-SHELL", "true"], "Interval": SECOND + 1, "Timeout": SECOND, "Retries": 2,
            "StartPeriod": SECOND, "StartInterval": SECOND,
        }],
        "DNSConfig": [{"Nameservers": ["10.0.0.2"], "Search": ["a"], "Options": ["ndots:2"]}],
        "Ulimits": [[{"Name": "nofile", "Soft": 8, "Hard": 9}]],
        "Secrets": [[{"SecretName": "file", "File": file("z")}, {"SecretName": "file", "File": file("a")}]],
        "Configs": [[{"ConfigName": "file", "File": file("/etc/file")}]],
        "Mounts": [[
            {"Type": "tmpfs", "Target": "/z", "TmpfsOptions": {"SizeBytes": 4096, "Mode": 0o700}},
            {"Type": "volume", "Source": "data", "Target": "/a", "VolumeOptions": {
                "NoCopy": true, "Subpath": "b", "Labels": {"a": "b"},
                "DriverConfig": {"Name": "local", "Options": {"Capacity": "64MB"}},
            }},
        ]],
    });
    let task = json!({
        "Resources": [{
            "Limits": {"NanoCPUs": SECOND / 3, "MemoryBytes": 64 << 20, "Pids": 9},
            "Reservations": {"NanoCPUs": SECOND / 10, "MemoryBytes": 32 << 20},
        }],
        "RestartPolicy": [{}, {"Condition": "none", "Delay": 0, "MaxAttempts": 2, "Window": SECOND}],
        "Placement": [{
            "Constraints": ["node.labels.a != b"], "MaxReplicas": 2,
            "Preferences": [{"Spread": {"SpreadDescriptor": "node.labels.rack"}}],
            "Platforms": [{"Architecture": "amd64", "OS": "linux"}],
        }],
        "Networks": [[{"Target": "back", "Aliases": ["b", "a"], "DriverOpts": {"berth.rate.in": "1M"}}]],
        "ForceUpdate": [3], "LogDriver": [{"Name": "json-file", "Options": {"tag": "{{.Name}}"}}],
    });
    let rollout = json!([{
        "Parallelism": 0, "Delay": SECOND, "FailureAction": "continue", "Monitor": SECOND,
        "MaxFailureRatio": 0.25, "Order": "start-first",
    }]);
    let service = json!({
        "Labels": [{"team": "a"}], "UpdateConfig": rollout, "RollbackConfig": rollout,
        "EndpointSpec": [{"Mode": "dnsrr"}, {"Ports": [
            {"Name": "dns", "Protocol": "udp", "TargetPort": 53, "PublishMode": "host"},
            {"TargetPort": 80, "PublishedPort": 8080},
        ]}],
    });
    let of_container = |fields| each(fields, |it| json!({"TaskTemplate": {"ContainerSpec": it}}));
    let of_task = each(&task, |it| json!({"TaskTemplate": it}));
    [of_container(&process), of_container(&nested), of_task, each(&service, |it| it)].concat()
}

async fn put(cell: &Cell, body: &Value) -> Value {
    let headers = [("content-type", "application/json")];
    http::request(cell.api, "PUT", "/v1/services/web", &headers, &body.to_string())
        .await
        .expect(200);
    cell.get("/services/web").await.json()["Spec"].take()
}

#[test]
fn service_reads_back_as_sent_and_v1_changes_only_the_fields_that_differ() {
    let base = json!({
        "Name": "web", "Mode": {"Replicated": {"Replicas": 0}},
        "TaskTemplate": {"ContainerSpec": {"Image": "busybox", "Args": ["sleep"]}},
    });
    for_each(&requests(&base, &samples()), async |cell, request| {
        if cell.fleet().secrets().len() == 0 {
            create_files(cell).await;
        }
        cell.send("/services/create", request.clone()).await.expect(201);
        let (read, mut sent) = (cell.get("/services/web").await.json(), request.clone());
        if let Some(target) = sent.pointer_mut("/TaskTemplate/Networks/0/Target") {
            *target = cell.get("/networks/back").await.json()["Id"].take();
        }
        let mut spec = read["Spec"].clone();
        assert_contains_json(&spec, &sent);
        let policy = &spec["TaskTemplate"]["RestartPolicy"];
        assert!(
            policy.is_null() || policy["Condition"].is_string() && policy["MaxAttempts"].is_u64()
        );
        assert!(super::contains_json(&read["Endpoint"]["Ports"], &spec["EndpointSpec"]["Ports"]));

        let update = format!("/services/web/update?version={}", read["Version"]["Index"]);
        cell.send(&update, spec.clone()).await.expect(200);
        let mut settings = http::get(cell.api, "/v1/services/web").await.expect(200)["spec"].take();
        assert_eq!(put(cell, &settings).await, spec);
        assert_eq!(cell.fleet().services().next().unwrap().previous, None, "{request}");

        let mount = json!({"Type": "tmpfs", "Target": "/new"});
        let container = &mut spec["TaskTemplate"]["ContainerSpec"];
        prepend(&mut container["Mounts"], mount);
        prepend(&mut settings["mounts"], json!({"kind": "tmpfs", "path": "/new"}));
        (container["User"], settings["user"]) = (json!("3"), json!("3"));
        assert_eq!(put(cell, &settings).await, spec);
        http::delete(cell.docker, "/v1.50/services/web").await.expect(200);
    });
}

fn prepend(list: &mut Value, item: Value) {
    *list = [item].into_iter().chain(list.as_array().into_iter().flatten().cloned()).collect();
}

pub async fn create_files(cell: &Cell) {
    cell.send("/swarm/init", json!({})).await.expect(200);
    for kind in ["secrets", "configs"] {
        let mut spec = json!({"Name": "file", "Labels": {"a": ""}, "Data": "eA=="});
        cell.send(&format!("/{kind}/create"), spec.clone()).await.expect(201);
        spec.as_object_mut().unwrap().retain(|name, _| name != "Data" || kind == "configs");
        let read = cell.get(&format!("/{kind}/file")).await.json();
        let update = format!("/{kind}/file/update?version={}", read["Version"]["Index"]);
        cell.send(&update, read["Spec"].clone()).await.expect(200);
        assert_eq!(cell.get(&format!("/{kind}/file")).await.json()["Spec"], spec);
    }
}
