//! A tenant's random actions on services, secrets and configs.

use serde_json::{Value, json};

use super::tenant::{MIB, NETWORKS, VOLUMES, labels, on};
use super::user::{Action, User, action};

const SERVICES: [&str; 2] = ["s0", "s1"];
/// The names of both secrets and configs.
const FILES: [&str; 2] = ["f0", "f1"];
/// A millisecond in the unit of Docker's durations.
const MS: u64 = 1_000_000;
const NONE: Value = Value::Null;

pub const ACTIONS: &[Action] = &[
    action("docker service create", 4, |it| {
        let mut spec = json!({"Name": it.pick(&SERVICES), "Labels": {"berth.drain": "1s", "berth.progress-deadline": "3s"}});
        (spec["TaskTemplate"], spec["UpdateConfig"]) = (template(it), policy(it));
        spec["Mode"] = mode(it);
        it.docker("POST /services/create", spec).is_ok()
    }),
    action("docker service scale", 2, |it| {
        let mode = mode(it);
        update(it, "", |spec| spec["Mode"] = mode)
    }),
    action("docker service update", 3, |it| {
        let new = (template(it), policy(it));
        update(it, "", |spec| (spec["TaskTemplate"], spec["UpdateConfig"]) = new)
    }),
    action("docker service rollback", 2, |it| update(it, "&rollback=previous", |_| ())),
    action("docker service rm", 1, |it| on(it, &SERVICES, "DELETE /services/{}")),
    action("docker service logs", 1, |it| on(it, &SERVICES, "GET /services/{}/logs?stdout=1")),
    action("docker service ls", 1, |it| {
        on(it, &["services?status=true", "tasks", "nodes", "secrets", "configs"], "GET /{}")
    }),
    action("docker kill of a task", 2, |it| {
        let running = it.docker("GET /containers/json", NONE).body;
        let all = running.as_array().into_iter().flatten();
        let tasks = all.filter(|vm| vm["Labels"]["com.docker.swarm.task.id"].is_string());
        let ids: Vec<&str> = tasks.filter_map(|vm| vm["Id"].as_str()).collect();
        let request = it.pick(&["POST /containers/{}/kill", "DELETE /containers/{}?force=1"]);
        !ids.is_empty() && on(it, &ids, request)
    }),
    action("docker secret, config create", 3, |it| {
        let (kind, name) = (it.pick(&["secrets", "configs"]), it.pick(&FILES));
        it.docker(&format!("POST /{kind}/create"), json!({"Name": name, "Data": "ZGF0YQ=="}))
            .is_ok()
    }),
    action("docker secret, config rm", 1, |it| {
        let kind = it.pick(&["secrets", "configs"]);
        on(it, &FILES, &format!("DELETE /{kind}/{{}}"))
    }),
];

/// Reads a random service, changes its spec, and sends it back.
fn update(user: &mut User<'_>, query: &str, change: impl FnOnce(&mut Value)) -> bool {
    let name = user.pick(&SERVICES);
    let Ok(mut service) = user.docker(&format!("GET /services/{name}"), NONE).ok() else {
        return false;
    };
    let (mut spec, version) = (service["Spec"].take(), service["Version"]["Index"].take());
    change(&mut spec);
    user.docker(&format!("POST /services/{name}/update?version={version}{query}"), spec).is_ok()
}

fn mode(user: &mut User<'_>) -> Value {
    json!({"Replicated": {"Replicas": user.pick(&[0, 1, 2, 2, 3])}})
}

fn policy(user: &mut User<'_>) -> Value {
    let order = user.pick(&["start-first", "stop-first"]);
    let on_failure = user.pick(&["pause", "continue", "rollback"]);
    json!({
        "Order": order,
        "FailureAction": on_failure,
        "Parallelism": user.pick(&[0, 1]),
        "Monitor": 500 * MS,
    })
}

fn template(user: &mut User<'_>) -> Value {
    let script = user.pick(&["forever", "print hello; forever", "stubborn; forever", "exit 1"]);
    let mut container = json!({"Image": "busybox", "Args": [script], "StopGracePeriod": 1000 * MS});
    container["Labels"] = labels(user);
    for (path, kind) in [("secrets", "Secret"), ("configs", "Config")] {
        let name = user.pick(&FILES);
        if user.percent(50)
            && let Ok(found) = user.docker(&format!("GET /{path}/{name}"), NONE).ok()
        {
            let mut file = json!({"File": {"Name": name, "UID": "0", "GID": "0", "Mode": 0o444}});
            file[format!("{kind}ID")] = found["ID"].clone();
            file[format!("{kind}Name")] = name.into();
            container[format!("{kind}s")] = json!([file]);
        }
    }
    if user.percent(15) {
        let volume = user.pick(&VOLUMES);
        container["Mounts"] = json!([{"Type": "volume", "Source": volume, "Target": "/data"}]);
    }
    if user.percent(10) {
        container["Hostname"] = user.pick(&["backend", "slot-{{.Task.Slot}}"]).into();
    }
    // The limit on attempts ends a crash loop, so that the two APIs can be compared.
    let mut template = json!({
        "ContainerSpec": container,
        "Resources": {"Limits": {"MemoryBytes": 64 * MIB}},
        "RestartPolicy": {"Condition": "any", "Delay": 200 * MS, "MaxAttempts": 3},
    });
    if user.percent(30) {
        template["Networks"] = json!([{"Target": user.pick(&NETWORKS)}]);
    }
    if user.percent(30) {
        let spread = json!({"Spread": {"SpreadDescriptor": "node.labels.berth.cluster"}});
        template["Placement"] = json!({"Preferences": [spread], "MaxReplicas": user.pick(&[0, 1])});
    } else if user.percent(15) {
        template["Placement"] = json!({"Constraints": ["node.labels.tier==absent"]});
    }
    template
}
