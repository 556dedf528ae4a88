//! The configurations that `berth init`, `berth join` and `berth up` generate: only the keys without a fitting default.

use super::tls::TlsSection;
use berth_model::HostId;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

pub struct Scheduler {
    pub replica: u64,
    pub data: PathBuf,
    pub tls: TlsSection,
    pub authority: PathBuf,
    /// Names for its certificate.
    pub names: Vec<String>,
    pub raft: SocketAddr,
    /// The replicas that create the cell. Empty for a replica that joins.
    pub founders: BTreeMap<String, SocketAddr>,
    pub nodes: SocketAddr,
    pub api: SocketAddr,
    pub docker: SocketAddr,
    /// Whether the APIs use TLS on loopback too.
    pub forces_tls: bool,
    pub clusters: Vec<String>,
}

pub struct Host {
    pub id: HostId,
    pub name: String,
    pub cluster: String,
    pub schedulers: BTreeMap<String, String>,
    pub tls: TlsSection,
    pub streams: SocketAddr,
    pub metrics: SocketAddr,
    pub run: PathBuf,
    pub node_state: PathBuf,
    pub switch_state: PathBuf,
    pub assets: PathBuf,
    pub datastores: Vec<(String, PathBuf)>,
    /// The ports of schedulers, which containers must not publish.
    pub closed_ports: Vec<u16>,
}

impl Scheduler {
    pub fn file(&self) -> Value {
        let listener = |address| match self.forces_tls {
            true => json!({ "listen": address, "tls": true }),
            false => json!({ "listen": address }),
        };
        let mut file = json!({
            "replica": self.replica,
            "data": self.data,
            "tls": self.tls,
            "raft": { "listen": self.raft },
            "nodes": { "listen": self.nodes },
            "api": listener(self.api),
            "docker": listener(self.docker),
            "join": { "authority": self.authority, "names": self.names },
            "clusters": Value::from_iter(self.clusters.iter().map(|name| json!({ "name": name }))),
        });
        if !self.founders.is_empty() {
            file["raft"]["peers"] = json!(self.founders);
        }
        file
    }
}

impl Host {
    pub fn node(&self) -> Value {
        let datastores =
            self.datastores.iter().map(|(name, path)| json!({ "name": name, "path": path }));
        json!({
            "host_id": self.id.to_string(),
            "host_name": self.name,
            "cluster": self.cluster,
            "schedulers": self.schedulers,
            "tls": self.tls,
            "stream_listen": self.streams,
            "metrics_listen": self.metrics,
            "run_directory": self.run,
            "state_directory": self.node_state,
            "assets_directory": self.assets,
            "guest_egress": "allow",
            "datastores": Value::from_iter(datastores),
        })
    }

    /// `node` is the result of [`Self::node`], with the caller's changes.
    pub fn keeper(node: &Value) -> Value {
        ["host_id", "run_directory", "datastores"]
            .into_iter()
            .map(|key| (key, node[key].clone()))
            .collect()
    }

    /// The tunnel uses UDP, on the address and port of the node's streams.
    pub fn switch(&self, node: &Value) -> Value {
        json!({
            "run_directory": node["run_directory"],
            "state_directory": self.switch_state,
            "tunnel": self.streams,
            "own_ports": ([&[berth_node_switch::SSH_PORT], &self.closed_ports[..]].concat()),
        })
    }
}
