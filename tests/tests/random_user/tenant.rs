//! A tenant and its random actions. Names come from small pools, so that requests hit the same
//! objects in every state.

use berth_tests::cell::Cell;
use berth_tests::command_line;
use berth_tests::docker::Docker;
use berth_tests::install::text;
use serde_json::{Value, json};

use super::user::{Action, User, action};
use super::{CLUSTERS, HOSTS};

pub const CONTAINERS: [&str; 6] = ["c0", "c1", "c2", "c3", "c4", "c5"];
pub const VOLUMES: [&str; 3] = ["v0", "v1", "shared"];
pub const NETWORKS: [&str; 2] = ["n0", "n1"];
pub const MIB: u64 = 1024 * 1024;
const NONE: Value = Value::Null;
/// Container commands, in the script language of the simulated hypervisor.
const SCRIPTS: [&str; 6] = [
    "forever",
    "forever",
    "print hello; forever",
    "stubborn; forever",
    "sleep 2; exit 1",
    "exit 0",
];

pub struct Tenant {
    pub name: &'static str,
    pub token: String,
}

impl Tenant {
    pub fn create(cell: &Cell, name: &'static str) -> Tenant {
        let config = cell.state.path().join(format!("tenant-{name}"));
        let create = ["endpoint", "create", name, "--directory", text(&config)];
        command_line::ok(cell, 1, &[&create[..], &["--max-containers", "12"]].concat());
        let token = std::fs::read_to_string(config.join("token")).expect("a token file");
        let docker = Docker { config, ..cell.docker(1) };
        docker.load(&["busybox"]);
        docker.ok(&["swarm", "init"]);
        Tenant { name, token: token.trim().to_owned() }
    }
}

pub const ACTIONS: &[Action] = &[
    action("docker create", 3, |it| docker_create(it).is_some()),
    action("docker run", 12, |it| {
        docker_create(it).is_some_and(|name| docker(it, &format!("POST /containers/{name}/start")))
    }),
    action("docker start", 8, |it| on_container(it, "POST /containers/{}/start")),
    action("docker stop", 3, |it| on_container(it, "POST /containers/{}/stop?t=1")),
    action("docker kill", 2, |it| on_container(it, "POST /containers/{}/kill")),
    action("docker restart", 3, |it| on_container(it, "POST /containers/{}/restart?t=1")),
    action("docker pause", 2, |it| on_container(it, "POST /containers/{}/pause")),
    action("docker unpause", 3, |it| on_container(it, "POST /containers/{}/unpause")),
    action("docker rm", 2, |it| on_container(it, "DELETE /containers/{}?v=1")),
    action("docker rm -f", 4, |it| on_container(it, "DELETE /containers/{}?force=1&v=1")),
    action("docker inspect", 2, |it| on_container(it, "GET /containers/{}/json")),
    action("docker logs", 2, |it| on_container(it, "GET /containers/{}/logs?stdout=1")),
    action("docker stats", 1, |it| {
        on_container(it, "GET /containers/{}/stats?stream=0&one-shot=1")
    }),
    action("docker rename", 2, |it| {
        let name = it.pick(&CONTAINERS);
        on_container(it, &format!("POST /containers/{{}}/rename?name={name}"))
    }),
    action("docker update", 2, |it| {
        let (name, policy) = (it.pick(&CONTAINERS), it.pick(&["no", "always"]));
        let body = json!({"RestartPolicy": {"Name": policy}});
        it.docker(&format!("POST /containers/{name}/update"), body).is_ok()
    }),
    action("docker volume create", 3, |it| {
        let name = it.pick(&VOLUMES);
        let options = json!({"shared": (name == "shared").to_string()});
        it.docker("POST /volumes/create", json!({"Name": name, "DriverOpts": options})).is_ok()
    }),
    action("docker volume of a directory", 1, |it| {
        let options = json!({"type": "none", "o": "bind", "device": "/srv/data"});
        it.docker("POST /volumes/create", json!({"Name": "bound", "DriverOpts": options})).is_ok()
    }),
    action("docker volume rm", 1, |it| on(it, &VOLUMES, "DELETE /volumes/{}")),
    action("docker network create", 2, |it| {
        let name = it.pick(&NETWORKS);
        it.docker("POST /networks/create", json!({"Name": name})).is_ok()
    }),
    action("docker network rm", 1, |it| on(it, &NETWORKS, "DELETE /networks/{}")),
    action("docker network connect", 3, |it| {
        let (network, verb) = (it.pick(&NETWORKS), it.pick(&["connect", "disconnect"]));
        let body = json!({"Container": it.pick(&CONTAINERS)});
        it.docker(&format!("POST /networks/{network}/{verb}"), body).is_ok()
    }),
    action("docker prune", 1, |it| {
        on(it, &["containers", "volumes", "networks", "images"], "POST /{}/prune")
    }),
    action("docker tag", 1, |it| docker(it, "POST /images/busybox/tag?repo=copy&tag=1")),
    action("docker rmi", 1, |it| docker(it, "DELETE /images/copy:1")),
    action("docker ps", 1, |it| on(it, &["containers/json?all=1", "system/df", "info"], "GET /{}")),
    action("v1 create", 5, |it| {
        let query = it.pick(&["", "?wait=5", "?dry_run=true"]);
        let mut body = v1_container(it);
        (body["demand"], body["labels"]) = (demand(it), labels(it));
        if it.percent(30) {
            body["mounts"] = json!([{"path": "/data", "source": it.pick(&VOLUMES)}]);
        }
        if it.percent(20) {
            body["networks"] = json!([{"network": it.pick(&NETWORKS)}]);
        }
        body["restart"] = json!({"policy": it.pick(&["no", "no", "always", "on-failure"])});
        it.v1(&format!("POST /container-vms{query}"), body).is_ok()
    }),
    action("v1 reserve", 3, |it| {
        let request = json!({"demand": demand(it), "labels": labels(it)});
        let (mut body, is_used) = (v1_container(it), it.percent(70));
        let reserve = json!({"request": request, "reserve": true, "hold_seconds": 5});
        let reserved = it.v1("POST /placements", reserve);
        body["reservation"] = reserved.body["items"][0]["id"].clone();
        reserved.is_ok() && (!is_used || it.v1("POST /container-vms?wait=5", body).is_ok())
    }),
    action("v1 start", 3, |it| on_vm(it, "POST /container-vms/{}/start?wait=5")),
    action("v1 stop", 2, |it| {
        let name = it.pick(&CONTAINERS);
        it.v1(&format!("POST /container-vms/{name}/stop"), json!({"grace_seconds": 1})).is_ok()
    }),
    action("v1 restart, pause", 3, |it| {
        let verb = it.pick(&["restart?wait=5", "pause", "unpause", "unpause"]);
        on_vm(it, &format!("POST /container-vms/{{}}/{verb}"))
    }),
    action("v1 change", 3, |it| {
        let (name, new_name) = (it.pick(&CONTAINERS), it.pick(&CONTAINERS));
        let (method, part, body) = match it.pick(&["patch", "label", "rename", "signal"]) {
            "label" => ("PATCH", "", json!({"labels": {"tier": it.pick(&[Some("a"), None])}})),
            "patch" => ("PATCH", "", json!({"memory_bytes": it.pick(&[64, 256]) * MIB})),
            "rename" => ("POST", "/rename", json!({"name": new_name})),
            _ => ("POST", "/signal", json!({"signal": "KILL"})),
        };
        it.v1(&format!("{method} /container-vms/{name}{part}"), body).is_ok()
    }),
    action("v1 connect", 2, |it| {
        let (method, network) = (it.pick(&["PUT", "DELETE"]), it.pick(&NETWORKS));
        on_vm(it, &format!("{method} /container-vms/{{}}/networks/{network}"))
    }),
    action("v1 volume, network", 2, |it| {
        let (kind, names) = it.pick(&[("volumes", &VOLUMES[..2]), ("networks", &NETWORKS[..])]);
        let (name, endpoint) = (it.pick(names), it.tenant.expect("a tenant").name);
        match it.percent(70) {
            true => it.v1(&format!("POST /endpoints/{endpoint}/{kind}"), json!({"name": name})),
            false => it.v1(&format!("DELETE /endpoints/{endpoint}/{kind}/{name}"), NONE),
        }
        .is_ok()
    }),
    action("v1 unpin", 1, |it| on_vm(it, "POST /container-vms/{}/unpin")),
    action("v1 delete", 2, |it| on_vm(it, "DELETE /container-vms/{}?force=true")),
    action("v1 get", 3, |it| {
        let part = it.pick(&["", "/placement", "/clusters", "/logs", "/usage"]);
        on_vm(it, &format!("GET /container-vms/{{}}{part}"))
    }),
    action("berth rule create", 1, |it| {
        let rule = it.pick(&["apart host", "together host", "spread cluster", "spread host"]);
        it.cli(&format!("rule create web --select app=web {rule}")).is_ok()
    }),
    action("berth rule delete", 1, |it| it.cli("rule delete web").is_ok()),
    action("berth start", 1, |it| cli(it, &CONTAINERS, "start --no-wait {}")),
    action("berth stop", 1, |it| cli(it, &CONTAINERS, "stop --grace 1 --no-wait {}")),
    action("berth describe", 1, |it| cli(it, &CONTAINERS, "describe container-vm {}")),
    action("berth explain", 1, |it| cli(it, &CONTAINERS, "explain {}")),
    action("berth status", 1, |it| it.cli("status").is_ok()),
    action("berth volume resize", 1, |it| cli(it, &VOLUMES, "volume resize {} 2GiB")),
    action("berth volume snapshot", 1, |it| cli(it, &VOLUMES, "volume snapshot --detach {}")),
    action("berth volume backup", 1, |it| {
        cli(it, &VOLUMES, "volume backup --detach {} --to backups")
    }),
    action("berth volume restore", 1, |it| {
        cli(it, &VOLUMES, "volume restore --detach {} --from backups")
    }),
    action("berth volume coverage", 1, |it| it.cli("volume coverage").is_ok()),
];

fn docker(user: &User<'_>, request: &str) -> bool {
    user.docker(request, NONE).is_ok()
}

/// Sends a Docker request in which `{}` is replaced by a random entry of `names`.
pub fn on(user: &mut User<'_>, names: &[&str], request: &str) -> bool {
    let name = user.pick(names);
    docker(user, &request.replace("{}", name))
}

fn on_container(user: &mut User<'_>, request: &str) -> bool {
    on(user, &CONTAINERS, request)
}

fn on_vm(user: &mut User<'_>, request: &str) -> bool {
    let name = user.pick(&CONTAINERS);
    user.v1(&request.replace("{}", name), NONE).is_ok()
}

/// Runs a command in which `{}` is replaced by a random entry of `names`.
pub fn cli(user: &mut User<'_>, names: &[&str], line: &str) -> bool {
    let name = user.pick(names);
    user.cli(&line.replace("{}", name)).is_ok()
}

/// Creates a container with random options through the Docker API, and returns its name.
fn docker_create(user: &mut User<'_>) -> Option<&'static str> {
    let mut host = json!({"Memory": user.pick(&[64, 64, 256, 700]) * MIB});
    if user.percent(40) {
        host["Binds"] = json!([format!("{}:/data", user.pick(&VOLUMES))]);
    }
    if user.percent(25) {
        host["NetworkMode"] = user.pick(&NETWORKS).into();
    }
    if user.percent(15) {
        host["BlkioDeviceWriteBps"] = json!([{"Path": "/dev/sda", "Rate": 10 * MIB}]);
    }
    match user.pick(&["no", "no", "always", "on-failure", "remove"]) {
        "remove" => host["AutoRemove"] = true.into(),
        policy => host["RestartPolicy"] = json!({"Name": policy}),
    }
    let mut body = json!({"Image": "busybox", "Cmd": [user.pick(&SCRIPTS)], "HostConfig": host});
    (body["Labels"], body["StopTimeout"]) = (labels(user), 1.into());
    if user.percent(15) {
        body["Volumes"] = json!({"/anonymous": {}});
    }
    let name = user.pick(&CONTAINERS);
    user.docker(&format!("POST /containers/create?name={name}"), body).is_ok().then_some(name)
}

fn v1_container(user: &mut User<'_>) -> Value {
    let (name, script, start) = (user.pick(&CONTAINERS), user.pick(&SCRIPTS), user.percent(70));
    json!({"name": name, "image": "busybox", "command": [script], "start": start, "stop_timeout_seconds": 1})
}

fn demand(user: &mut User<'_>) -> Value {
    let (memory, priority) = (user.pick(&[64, 256, 700]) * MIB, user.pick(&[0, -1]));
    let mut demand = json!({"memory_bytes": memory, "priority": priority});
    if user.percent(20) {
        demand["host"] = user.pick(&HOSTS).into();
    }
    demand
}

pub fn labels(user: &mut User<'_>) -> Value {
    let mut labels = json!({"app": user.pick(&["web", "db"])});
    if user.percent(20) {
        labels["berth.cluster"] = user.pick(&CLUSTERS).into();
    }
    if user.percent(15) {
        labels["berth.ha"] = "off".into();
    }
    labels
}
