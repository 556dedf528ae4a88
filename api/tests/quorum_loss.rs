//! HTTP tests of a replica that has lost contact with the other replicas.

use berth_api::v1::{self, Limits};
use berth_api::{Listener, Serving, docker};
use berth_metrics::Registry;
use berth_metrics::api::ApiMetrics;
use berth_model::CellId;
use berth_model::cluster::ClusterPolicy;
use berth_model::endpoint::EndpointDefaults;
use berth_scheduler::{BootstrapOptions, Options, Scheduler};
use berth_wire::pki::Authority;
use berth_wire::tls::Role;
use std::collections::BTreeMap;
use std::time::Duration;

use crate::cell::{WAIT_TIMEOUT, free_address, http, identity};

/// A cell of two replicas, so a quorum needs both. The first replica serves both APIs.
struct Pair {
    first: Scheduler,
    second: Scheduler,
    api: Serving,
    docker: Serving,
    _directory: tempfile::TempDir,
}

impl Pair {
    async fn start() -> Pair {
        let directory = tempfile::tempdir().unwrap();
        let cell = CellId::random(&mut rand::rng()).to_string();
        let authority = Authority::create(&cell, &directory.path().join("ca")).unwrap();
        let peers = BTreeMap::from([(1, free_address()), (2, free_address())]);
        let start = async |id: u64| {
            let own = directory.path().join(id.to_string());
            let mut raft = berth_raft::Options::new(id, peers.clone(), peers[&id], own);
            raft.log_prefill_bytes = 0;
            let clusters = vec![("main".to_owned(), ClusterPolicy::default())];
            let endpoints = vec![("default".to_owned(), EndpointDefaults::default())];
            let bootstrap = BootstrapOptions { clusters, endpoints };
            let options = Options::new(raft, "127.0.0.1:0".parse().unwrap(), bootstrap);
            let tls = identity(&authority, &directory, Role::Scheduler, &id.to_string());
            let registry = Registry::new();
            let scheduler = berth_scheduler::start(options, tls.clone(), &registry).await.unwrap();
            (scheduler, tls, registry)
        };
        let (first, tls, registry) = start(1).await;
        let (second, ..) = start(2).await;
        let mut fleets = first.watch();
        fleets.wait_for(|fleet| fleet.cell().is_some()).await.unwrap();
        let listener = Listener { address: "127.0.0.1:0".parse().unwrap(), tls: false };
        let limits = Limits { heartbeat: Duration::from_millis(100), ..Limits::default() };
        let options = v1::Options { limits, ..v1::Options::new(listener) };
        let metrics = ApiMetrics::register(&registry).unwrap();
        let endpoint = "default".to_owned();
        let docker = docker::Options { listener, endpoint, registries: Vec::new() };
        let docker = docker::serve(docker, first.clone(), tls.clone(), metrics.clone());
        let docker = docker.await.unwrap();
        let api = v1::serve(options, first.clone(), tls, metrics, registry).await.unwrap();
        Pair { first, second, api, docker, _directory: directory }
    }

    async fn stop(self) {
        self.api.shutdown().await;
        self.docker.shutdown().await;
        self.first.shutdown().await;
    }
}

/// A replica without quorum must end its event streams. Otherwise a client would keep waiting for
/// events that only the other replicas receive.
#[test]
fn v1_event_stream_ends_when_replica_loses_quorum() {
    let test = async {
        let pair = Pair::start().await;
        let api = pair.api.address();
        let headers = [("accept", "text/event-stream")];
        let mut stream = http::OpenResponse::send(api, "GET", "/v1/events", &headers, "").await;
        assert_eq!(stream.status, 200);
        pair.second.shutdown().await;
        let body = String::from_utf8(stream.body().await.unwrap()).unwrap();
        assert!(body.contains("event: heartbeat") && !body.contains("event: gone"), "{body}");
        pair.stop().await;
    };
    run_with_timeout(test);
}

#[test]
fn docker_event_stream_is_aborted_when_replica_loses_quorum() {
    let test = async {
        let pair = Pair::start().await;
        let docker = pair.docker.address();
        let mut events = http::OpenResponse::send(docker, "GET", "/v1.50/events", &[], "").await;
        assert_eq!(events.status, 200);
        pair.second.shutdown().await;
        assert!(
            events.body().await.is_err(),
            "the event stream must be aborted, not ended cleanly"
        );
        pair.stop().await;
    };
    run_with_timeout(test);
}

fn run_with_timeout(test: impl Future<Output = ()>) {
    actix_rt::System::new().block_on(async {
        tokio::time::timeout(WAIT_TIMEOUT, test).await.expect("the test finishes in time");
    });
}
