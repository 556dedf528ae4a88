//! Renders hosts as the nodes of a swarm.
//!
//! Every host is both a manager and a worker. None has a `ManagerStatus`, from which the docker CLI
//! would make a command that joins the swarm.

use crate::filter::Filters;
use crate::time;
use crate::version::ENGINE_VERSION;
use berth_model::Host;
use berth_model::endpoint_policy::CLUSTER_LABEL;
use berth_scheduler_core::fleet::Fleet;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// Filters that `GET /nodes` supports.
pub const FILTERS: &[&str] = &["id", "label", "membership", "name", "node.label", "role"];

/// A host as one caller sees it.
#[derive(Clone, Copy)]
pub struct Node<'a> {
    pub host: &'a Host,
    /// Whether the caller may see the host's address, capacity and labels. Tenants may not.
    pub is_detailed: bool,
}

impl Node<'_> {
    pub fn passes(&self, fleet: &Fleet, filters: &Filters) -> bool {
        let has_label = |wanted: &String| {
            let labels = self.labels(fleet);
            match wanted.split_once('=') {
                Some((name, value)) => labels.get(name) == Some(&value),
                None => labels.contains_key(wanted.as_str()),
            }
        };
        filters.pass("id", |prefix| self.host.id.to_string().starts_with(prefix))
            && filters.pass("name", |prefix| self.host.facts.name.starts_with(prefix))
            && filters.pass("membership", |membership| membership == "accepted")
            && filters.pass("role", |role| matches!(role, "manager" | "worker"))
            && filters.values("label").iter().chain(filters.values("node.label")).all(has_label)
    }

    pub fn show(&self, fleet: &Fleet) -> Value {
        let Host { id, facts, meta, maintenance, .. } = self.host;
        let availability = if *maintenance { "drain" } else { "active" };
        let state = if self.host.is_connected() { "ready" } else { "down" };
        let created_at = time::show(meta.created_at);
        let mut node = json!({
            "ID": id,
            "Version": {"Index": meta.modified},
            "CreatedAt": created_at,
            "UpdatedAt": created_at,
            "Spec": {"Labels": self.labels(fleet), "Role": "manager", "Availability": availability},
            "Description": {
                "Hostname": facts.name,
                "Platform": {"Architecture": "x86_64", "OS": "linux"},
                "Engine": {"EngineVersion": ENGINE_VERSION},
            },
            "Status": {"State": state},
        });
        if self.is_detailed {
            let nano_cpus = facts.capacity.cpu.0.saturating_mul(1_000_000);
            node["Description"]["Resources"] =
                json!({"NanoCPUs": nano_cpus, "MemoryBytes": facts.capacity.memory.0});
            if let Ok(address) = facts.stream_address.parse::<SocketAddr>() {
                node["Status"]["Addr"] = json!(address.ip().to_string());
            }
        }
        node
    }

    /// Returns the labels for constraints, without the labels in which a node reports its features.
    fn labels<'b>(&'b self, fleet: &'b Fleet) -> BTreeMap<&'b str, &'b str> {
        let labels = self.host.facts.labels.iter();
        let labels = labels.filter(|(name, _)| self.is_detailed && !name.starts_with("berth."));
        let cluster = fleet.cluster(self.host.cluster).map(|it| (CLUSTER_LABEL, it.name.as_str()));
        labels.map(|(name, value)| (name.as_str(), value.as_str())).chain(cluster).collect()
    }
}
