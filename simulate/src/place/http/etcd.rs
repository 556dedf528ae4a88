//! A three-member etcd cluster for comparison, started as the etcd manual describes and without
//! tuning. Members are stopped by process ID. Requests use etcd's JSON gateway.

use super::super::PlaceError;
use super::super::cell::free_addresses;
use super::client::{BenchRequest, BenchResponse, Client};
use super::servers::{terminate, wait_until};
use crate::clock;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::process::{Child, Command};

/// A request with a single write.
pub const PUT: BenchRequest = BenchRequest { path: "/v3/kv/put", read: |_, count| Ok(all(count)) };
/// A transaction with several writes.
pub const TXN: BenchRequest = BenchRequest { path: "/v3/kv/txn", read: read_txn };

fn all(count: u64) -> BenchResponse {
    BenchResponse { placed: count, refused: 0 }
}

fn read_txn(bytes: &[u8], count: u64) -> Result<BenchResponse, String> {
    #[derive(Deserialize)]
    struct Txn {
        succeeded: bool,
    }
    let txn: Txn = serde_json::from_slice(bytes).map_err(|error| error.to_string())?;
    if txn.succeeded { Ok(all(count)) } else { Err("a transaction failed".to_owned()) }
}

/// A key and value to write to etcd.
pub struct Put {
    pub key: String,
    pub value: Vec<u8>,
}

/// Encodes a JSON gateway request: a single put, or a transaction of all `puts`.
pub fn body(puts: &[Put], is_txn: bool) -> Vec<u8> {
    let put = |put: &Put| {
        let (key, value) = (STANDARD.encode(&put.key), STANDARD.encode(&put.value));
        json!({ "key": key, "value": value })
    };
    let body = match puts {
        [one] if !is_txn => put(one),
        puts => {
            let puts = puts.iter().map(|one| json!({ "request_put": put(one) }));
            json!({ "success": puts.collect::<Vec<Value>>() })
        }
    };
    body.to_string().into_bytes()
}

pub struct Etcd {
    members: Vec<(Child, SocketAddr)>,
}

impl Etcd {
    /// Starts `count` members, with all their files under `directory`.
    pub async fn start(program: &Path, directory: &Path, count: u64) -> Result<Etcd, PlaceError> {
        let [peers, clients] = free_addresses(count)?;
        let named: Vec<String> =
            peers.iter().map(|(id, address)| format!("m{id}=http://{address}")).collect();
        let mut members = Vec::new();
        for (id, peer) in &peers {
            let client = clients[id];
            let data = directory.join(format!("etcd-{id}"));
            let log = directory.join(format!("etcd-{id}.log"));
            let log = std::fs::File::create(&log).map_err(PlaceError::file_error("make", &log))?;
            let (peer, at) = (format!("http://{peer}"), format!("http://{client}"));
            let child = Command::new(program)
                .args(["--name", &format!("m{id}"), "--initial-cluster", &named.join(",")])
                .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer])
                .args(["--listen-client-urls", &at, "--advertise-client-urls", &at])
                .arg("--data-dir")
                .arg(data)
                .stdin(Stdio::null())
                .stdout(Stdio::null())
                .stderr(log)
                .kill_on_drop(true)
                .spawn()
                .map_err(|source| PlaceError::Spawn(*id, source))?;
            members.push((child, client));
        }
        let etcd = Etcd { members };
        wait_until(async || etcd.leader().await.is_ok(), "etcd has no leader").await?;
        Ok(etcd)
    }

    /// Returns the leader's client address.
    pub async fn leader(&self) -> Result<SocketAddr, PlaceError> {
        for (_, address) in &self.members {
            let status = Client::new(*address)?.post("/v3/maintenance/status", &json!({})).await?;
            let (leader, itself) = (&status["leader"], &status["header"]["member_id"]);
            if leader.is_string() && leader == itself {
                return Ok(*address);
            }
        }
        Err(PlaceError::NoLeader)
    }

    /// Returns the number of stored keys.
    pub async fn count(&self) -> Result<u64, PlaceError> {
        let all = STANDARD.encode([0]);
        let request = json!({ "key": all, "range_end": all, "count_only": true });
        let response = Client::new(self.leader().await?)?.post("/v3/kv/range", &request).await?;
        Ok(response["count"].as_str().and_then(|count| count.parse().ok()).unwrap_or_default())
    }

    /// Returns the total CPU time that the members have used.
    pub fn cpu(&self) -> Duration {
        self.members.iter().filter_map(|(child, _)| clock::cpu_of(child.id()?)).sum()
    }

    pub async fn stop(self) {
        for (child, _) in self.members {
            terminate(child).await;
        }
    }
}
