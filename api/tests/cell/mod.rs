//! A cell in one process: one scheduler, both APIs on loopback, and fake nodes.

#![allow(dead_code, reason = "the tests and the example `serve` each use their own part")]

pub mod caller;
mod exec;
mod guest_operations;
pub mod http;
pub mod images;
pub mod migrating;
pub mod node;
pub mod program;
pub mod volumes;

use berth_api::audit::{AuditLog, AuditOptions};
use berth_api::v1::Limits;
use berth_api::{Listener, Serving, SharedState, docker, v1};
use berth_metrics::Registry;
use berth_metrics::api::ApiMetrics;
use berth_model::cluster::ClusterPolicy;
use berth_model::endpoint::EndpointDefaults;
use berth_model::{Bytes, CellId, HostFacts, HostState};
use berth_scheduler::secret_keys::KeyFile;
use berth_scheduler::{BootstrapOptions, Fleet, Options, Scheduler, SpaceOptions};
use berth_wire::pki::Authority;
use berth_wire::tls::{Identity, Role, Tls};
use node::Node;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// CPU and memory capacity of each fake host.
#[derive(Clone, Copy, Debug)]
pub struct Size {
    pub cpus: u64,
    pub memory: Bytes,
}

pub const SMALL: Size = Size { cpus: 4, memory: Bytes::gib(4) };

/// Timeout for a whole test or a single request.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

pub struct Cell {
    pub scheduler: Scheduler,
    pub docker: SocketAddr,
    pub api: SocketAddr,
    pub nodes: Vec<Node>,
    pub authority: Authority,
    serving: Vec<Serving>,
    /// The arguments for another listener of `/v1`.
    server: (Arc<SharedState>, Tls, ApiMetrics, Registry),
    directory: tempfile::TempDir,
}

/// Runs `test` on a cell with `hosts` hosts, inside an actix system.
pub fn with_cell<F: Future<Output = ()>>(hosts: usize, test: impl FnOnce(Cell) -> F) {
    actix_rt::System::new().block_on(async {
        let cell = Cell::start(hosts).await;
        tokio::time::timeout(WAIT_TIMEOUT, test(cell)).await.expect("the test finishes in time");
    });
}

/// Like [`with_cell`], but the hosts support networks.
pub fn with_networks<F: Future<Output = ()>>(hosts: usize, test: impl FnOnce(Cell) -> F) {
    with_cell(0, |mut cell| async move {
        for number in 1..=hosts {
            let mut facts = node::facts(number, SMALL);
            facts.labels.extend(node::network_labels(number));
            let node = cell.join(facts).await;
            cell.nodes.push(node);
        }
        let mut fleets = cell.scheduler.watch();
        fleets.wait_for(|fleet| fleet.knows_networks()).await.unwrap();
        test(cell).await;
    });
}

impl Cell {
    /// Returns a client with a new certificate, on a TLS listener of its own.
    pub async fn certified_client(&self, role: Role, id: &str) -> berth_client::Client {
        let (shared, tls, metrics, registry) = self.server.clone();
        let options =
            v1::Options::new(Listener { address: "127.0.0.1:0".parse().unwrap(), tls: true });
        let api = v1::listen(options, shared, self.scheduler.clone(), tls, metrics, registry)
            .await
            .unwrap();
        let own = identity(&self.authority, &self.directory, role, id);
        berth_client::Client::new(&[format!("https://{}", api.address())], Some(&own)).unwrap()
    }

    pub async fn start(hosts: usize) -> Cell {
        Self::start_with(hosts, SMALL, Limits::default(), "127.0.0.1:0").await
    }

    /// Starts a cell with hosts of `size`, serving `/v1` with `limits` on the address `at`.
    pub async fn start_with(hosts: usize, size: Size, limits: Limits, at: &str) -> Cell {
        Self::start_on(hosts, size, limits, at, SpaceOptions::default()).await
    }

    /// Like `start_with`, with custom low-space detection for the scheduler's disk.
    pub async fn start_on(
        hosts: usize,
        size: Size,
        limits: Limits,
        at: &str,
        space: SpaceOptions,
    ) -> Cell {
        let directory = tempfile::tempdir().unwrap();
        let cell = CellId::random(&mut rand::rng()).to_string();
        let authority = Authority::create(&cell, &directory.path().join("ca")).unwrap();
        let raft = free_address();
        let tls = identity(&authority, &directory, Role::Scheduler, "1");
        let mut raft_options = berth_raft::Options::new(
            1,
            BTreeMap::from([(1, raft)]),
            raft,
            directory.path().join("raft"),
        );
        raft_options.log_prefill_bytes = 0;
        let bootstrap = BootstrapOptions {
            clusters: vec![("main".to_owned(), ClusterPolicy::default())],
            endpoints: vec![("default".to_owned(), EndpointDefaults::default())],
        };
        let nodes_listen = "127.0.0.1:0".parse().unwrap();
        let mut options = Options::new(raft_options, nodes_listen, bootstrap);
        options.space = space;
        options.key_file = KeyFile::at(directory.path().join("secret-keys"));
        options.key_file.create_if_missing().unwrap();
        let registry = Registry::new();
        let scheduler = berth_scheduler::start(options, tls.clone(), &registry).await.unwrap();
        let metrics = ApiMetrics::register(&registry).unwrap();
        let listener = Listener { address: "127.0.0.1:0".parse().unwrap(), tls: false };
        let at_address = Listener { address: at.parse().unwrap(), tls: false };
        let docker_options =
            docker::Options { listener, endpoint: "default".to_owned(), registries: Vec::new() };
        let audit = AuditOptions {
            directory: directory.path().join("audit"),
            file_bytes: 8 << 20,
            files: 2,
        };
        let shared = Arc::new(SharedState::with_audit(AuditLog::open(&audit, 1).unwrap()));
        let docker = docker::serve_with(
            docker_options,
            shared.clone(),
            scheduler.clone(),
            tls.clone(),
            metrics.clone(),
        )
        .await
        .unwrap();
        let server = (shared.clone(), tls.clone(), metrics.clone(), registry.clone());
        let api = v1::serve_with(
            v1::Options {
                listener: at_address,
                limits,
                authority: Some(directory.path().join("ca")),
            },
            shared,
            scheduler.clone(),
            tls,
            metrics,
            registry,
        )
        .await
        .unwrap();
        let mut fleets = scheduler.watch();
        fleets.wait_for(|fleet| fleet.cell().is_some()).await.unwrap();
        let mut nodes = Vec::new();
        for number in 1..=hosts {
            let facts = node::facts(number, size);
            nodes.push(Node::start(facts, &authority, &directory, &scheduler).await);
        }
        fleets
            .wait_for(|fleet| {
                let connected =
                    |host: &&berth_model::Host| matches!(host.state, HostState::Connected { .. });
                fleet.hosts().filter(connected).count() == hosts
            })
            .await
            .unwrap();
        let (docker_at, api_at) = (docker.address(), api.address());
        let serving = vec![docker, api];
        Cell {
            scheduler,
            docker: docker_at,
            api: api_at,
            nodes,
            authority,
            serving,
            server,
            directory,
        }
    }

    /// Adds a host and waits until it has registered.
    pub async fn join(&self, facts: HostFacts) -> Node {
        let name = facts.name.clone();
        let node = Node::start(facts, &self.authority, &self.directory, &self.scheduler).await;
        let mut fleets = self.scheduler.watch();
        fleets.wait_for(|fleet| fleet.host_named(&name).is_some()).await.unwrap();
        node
    }

    /// Directory of the scheduler's Raft log and snapshots.
    pub fn replica_directory(&self) -> PathBuf {
        self.directory.path().join("raft")
    }

    pub fn key_file(&self) -> PathBuf {
        self.directory.path().join("secret-keys")
    }

    pub fn audit_directory(&self) -> PathBuf {
        self.directory.path().join("audit")
    }

    pub fn fleet(&self) -> Arc<Fleet> {
        self.scheduler.watch().borrow().clone()
    }

    pub async fn until(&self, condition: impl Fn(&Fleet) -> bool) {
        self.scheduler.watch().wait_for(|fleet| condition(fleet)).await.unwrap();
    }

    /// Issues a certificate signed by the cell's CA.
    pub fn identity(&self, role: Role, id: &str) -> Tls {
        identity(&self.authority, &self.directory, role, id)
    }

    /// Path of the CA certificate that clients of the cell trust.
    pub fn authority_file(&self) -> PathBuf {
        self.directory.path().join("ca/ca.pem")
    }

    /// Loads a fake image as `busybox:latest`.
    pub async fn load_busybox(&self) {
        let answer = http::post(self.docker, "/v1.50/images/load?quiet=1", "busybox:latest").await;
        assert_eq!(answer.status, 200, "{answer:?}");
        assert!(answer.text().contains("Loaded image: busybox:latest"), "{answer:?}");
    }

    pub async fn create(&self, query: &str, body: serde_json::Value) -> http::Response {
        let path = format!("/v1.50/containers/create{query}");
        http::post(self.docker, &path, &body.to_string()).await
    }

    /// Creates a container that runs `command`, with the JSON fields of `extra` added to the
    /// request body. Returns the container's id.
    pub async fn created(&self, name: &str, command: &[&str], extra: serde_json::Value) -> String {
        let mut body = serde_json::json!({"Image": "busybox", "Cmd": command});
        for (key, value) in extra.as_object().into_iter().flatten() {
            body[key] = value.clone();
        }
        let answer = self.create(&format!("?name={name}"), body).await;
        assert_eq!(answer.status, 201, "{answer:?}");
        answer.json()["Id"].as_str().unwrap().to_owned()
    }

    pub async fn send(&self, path: &str, body: serde_json::Value) -> http::Response {
        http::post(self.docker, &format!("/v1.50{path}"), &body.to_string()).await
    }

    pub async fn post(&self, path: &str) -> http::Response {
        http::post(self.docker, &format!("/v1.50{path}"), "").await
    }

    pub async fn get(&self, path: &str) -> http::Response {
        http::get(self.docker, &format!("/v1.50{path}")).await
    }

    pub async fn stop_serving(&mut self) {
        for serving in self.serving.drain(..) {
            serving.shutdown().await;
        }
    }
}

pub fn identity(authority: &Authority, dir: &tempfile::TempDir, role: Role, id: &str) -> Tls {
    let identity = Identity::new(authority.cell(), role, id);
    let stem = format!("{role}-{id}");
    let files = authority
        .issue_files(&identity, &["127.0.0.1", "localhost"], &dir.path().join("tls"), &stem)
        .unwrap();
    Tls::load(&files).unwrap()
}

/// Returns a new port on a loopback IP that is unique to this process. Outgoing connections use
/// another source IP, so they cannot occupy the port.
pub fn free_address() -> SocketAddr {
    use std::sync::atomic::{AtomicU16, Ordering};
    static NEXT: AtomicU16 = AtomicU16::new(7001);
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    let port = NEXT.fetch_add(1, Ordering::Relaxed);
    SocketAddr::from(([127, 192 | (high & 63), middle, low], port))
}
