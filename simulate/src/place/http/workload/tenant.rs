//! The tenants of the workload, and the requests that deploy and remove their projects.
//!
//! A tenant has a token, a quota, an image, a volume store and two rules: the container VMs of a
//! project must be on different hosts, and should spread over racks. A project has a network and ten
//! container VMs. One has a volume, one publishes a port, and every second one has a health check.

use super::super::super::PlaceError;
use super::super::client::{parse, send};
use super::Fleet;
use crate::synthetic::{self, FAST, RACK, cluster_name};
use berth_model::view::NewTokenView;
use reqwest::{Method, RequestBuilder};
use serde_json::{Value, json};
use std::collections::BTreeSet;

pub const PROJECT_SIZE: u32 = 10;
/// One tenant in this many may use every cluster. The others list two or three.
const UNRESTRICTED_EVERY: u32 = 20;

pub struct Tenant {
    pub name: String,
    pub token: String,
}

/// The settings of one container VM.
struct Member {
    name: String,
    demand: berth_model::Demand,
    has_volume: bool,
    has_port: bool,
    has_health_check: bool,
}

impl Fleet {
    pub(super) async fn add_tenant(&self, number: u32) -> Result<Tenant, PlaceError> {
        let name = format!("tenant-{number}");
        let admin =
            |method, path: &str, body: Value| send(self.api.request(method, path).json(&body));
        let quota = json!({"container_vms": self.options.vms + PROJECT_SIZE});
        admin(Method::POST, "/v1/endpoints", json!({"name": name, "quota": quota})).await?;
        if number % UNRESTRICTED_EVERY != UNRESTRICTED_EVERY - 1 {
            let own =
                (0..2 + number % 2).map(|it| cluster_name((number + it) % self.options.clusters));
            let policy = json!({"clusters": own.collect::<BTreeSet<_>>()});
            admin(Method::PATCH, &format!("/v1/endpoints/{name}/policy"), policy).await?;
        }
        let store = json!({"class": FAST, "capacity_bytes": 1 << 30});
        admin(Method::PUT, &format!("/v1/endpoints/{name}/volume-stores/default"), store).await?;
        let apart = json!({"name": "apart", "rule": {"kind": "apart", "scope": "host"}});
        let spread = json!({"name": "spread", "weight": 10, "rule": {"kind": "spread", "scope": format!("domain:{RACK}"), "max_skew": 1}});
        for mut rule in [apart, spread] {
            (rule["endpoint"], rule["each"]) = (json!(name), json!("project"));
            rule["select"] = json!([{"op": "exists", "label": "project"}]);
            admin(Method::POST, "/v1/rules", rule).await?;
        }
        let grant = json!({"kind": "api", "role": "operator"});
        let token = json!({"name": "bench", "endpoint": name, "grant": grant});
        let token = parse::<NewTokenView>(&admin(Method::POST, "/v1/tokens", token).await?)?.secret;
        let load = self.docker.request(Method::POST, "/images/load");
        send(load.bearer_auth(&token).body("archive")).await?;
        Ok(Tenant { name, token })
    }

    /// Deploys a project through `/v1`, without waiting until its container VMs run.
    pub(super) async fn deploy(&self, project: u32) -> Result<(), PlaceError> {
        self.deploy_with(project, "").await
    }

    async fn deploy_with(&self, project: u32, query: &str) -> Result<(), PlaceError> {
        let (tenant, name) = self.owner_and_name(project);
        let post = |path: &str, body: &Value| {
            self.api.request(Method::POST, path).bearer_auth(&tenant.token).json(body)
        };
        for kind in ["networks", "volumes"] {
            send(post(&format!("/v1/endpoints/{}/{kind}", tenant.name), &json!({"name": name})))
                .await?;
        }
        for member in self.members(project) {
            let demand = &member.demand;
            let mut body = json!({
                "name": member.name, "image": "bench", "command": ["sleep"], "start": true,
                "labels": {"project": name}, "networks": [{"network": name}],
                "demand": {"cpu_millis": demand.cpu.0, "memory_bytes": demand.memory.0, "disk_bytes": demand.disk.0},
            });
            if member.has_volume {
                body["mounts"] = json!([{"source": name, "path": "/data"}]);
            }
            if member.has_port {
                body["ports"] = json!([{"port": 80}]);
            }
            if member.has_health_check {
                body["health_check"] = json!({"command": ["true"]});
            }
            self.timed([post(&format!("/v1/container-vms{query}"), &body)]).await?;
        }
        Ok(())
    }

    /// Removes a project and deploys it again, waiting for each container VM to run. Every second
    /// project uses the Docker API.
    pub(super) async fn replace(&self, project: u32) -> Result<(), PlaceError> {
        let (tenant, name) = self.owner_and_name(project);
        let docker = |method, path: &str| -> RequestBuilder {
            self.docker.request(method, path).bearer_auth(&tenant.token)
        };
        for member in self.members(project) {
            send(docker(Method::DELETE, &format!("/containers/{}?force=1", member.name))).await?;
        }
        for kind in ["networks", "volumes"] {
            send(docker(Method::DELETE, &format!("/{kind}/{name}"))).await?;
        }
        if project.is_multiple_of(2) {
            return self.deploy_with(project, "?wait=true").await;
        }
        for kind in ["networks", "volumes"] {
            send(docker(Method::POST, &format!("/{kind}/create")).json(&json!({"Name": name})))
                .await?;
        }
        for member in self.members(project) {
            let (cpu, memory) = (member.demand.cpu.0 * 1_000_000, member.demand.memory.0);
            let mut body = json!({
                "Image": "bench", "Cmd": ["sleep"], "Labels": {"project": name},
                "HostConfig": {"NetworkMode": name, "NanoCpus": cpu, "Memory": memory},
            });
            if member.has_volume {
                body["HostConfig"]["Binds"] = json!([format!("{name}:/data")]);
            }
            if member.has_port {
                body["HostConfig"]["PortBindings"] = json!({"80/tcp": [{}]});
            }
            if member.has_health_check {
                body["Healthcheck"] = json!({"Test": ["CMD", "true"]});
            }
            let create = docker(Method::POST, &format!("/containers/create?name={}", member.name));
            let start = docker(Method::POST, &format!("/containers/{}/start", member.name));
            self.timed([create.json(&body), start]).await?;
        }
        Ok(())
    }

    fn owner_and_name(&self, project: u32) -> (&Tenant, String) {
        (&self.tenants[project as usize % self.tenants.len()], format!("project-{project}"))
    }

    fn members(&self, project: u32) -> impl Iterator<Item = Member> + use<> {
        let first = project * PROJECT_SIZE;
        (first..self.options.vms.min(first + PROJECT_SIZE)).map(move |number| Member {
            name: format!("vm-{number}"),
            demand: synthetic::demand(number),
            has_volume: number == first,
            has_port: number == first + 1,
            has_health_check: number.is_multiple_of(2),
        })
    }
}
