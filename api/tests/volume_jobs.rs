//! Tests of volume jobs from the request to the result in the fleet, with injected failures.

use berth_api::{Listener, docker};
use berth_metrics::Registry;
use berth_metrics::api::ApiMetrics;
use berth_model::cluster::ClusterPolicy;
use berth_model::command::{CommandBody, NewVolume, Principal};
use berth_model::endpoint::EndpointDefaults;
use berth_model::volume::{DEFAULT_STORE, StorePlace};
use berth_model::{
    Bytes, CellId, EndpointId, FeatureLevel, JobReport, JobState, RequestId, VolumeId, VolumePlace,
    VolumeStore, VolumeWork,
};
use berth_scheduler::{BootstrapOptions, Options, Request, Scheduler};
use berth_wire::pki::Authority;
use berth_wire::tls::Role;
use std::collections::BTreeMap;

use crate::cell::node::{self, FakeState, Node};
use crate::cell::volumes::JobFault;
use crate::cell::{SMALL, WAIT_TIMEOUT, free_address, identity, with_cell};

const VOLUME: VolumeId = VolumeId::from_bytes([7; 16]);

async fn submit(scheduler: &Scheduler, endpoint: EndpointId, body: CommandBody) {
    let request = Request {
        principal: Principal::Local,
        endpoint,
        key: None,
        request_id: RequestId::random(&mut rand::rng()),
        traceparent: None,
        deadline: WAIT_TIMEOUT,
        condition: None,
        body,
    };
    scheduler.submit(request).await.unwrap();
}

/// Creates a volume and starts a snapshot job on it.
async fn start_snapshot_job(scheduler: &Scheduler) {
    let mut fleets = scheduler.watch();
    fleets.wait_for(|fleet| fleet.feature_level() >= FeatureLevel::VOLUMES).await.unwrap();
    fleets.wait_for(|fleet| fleet.datastore(node::SHARED).is_some()).await.unwrap();
    let endpoint = fleets.borrow().endpoint_named("default").unwrap().id;
    let (datastore, folder) = (node::SHARED, "default".to_owned());
    let place = StorePlace::Datastore { datastore, folder: folder.clone() };
    let store = Some(Box::new(VolumeStore { place, capacity: Bytes::gib(1), quota: None }));
    let label = DEFAULT_STORE.to_owned();
    let store = CommandBody::SetVolumeStore { endpoint, label, store };
    submit(scheduler, EndpointId::SYSTEM, store).await;
    let new = NewVolume {
        id: VOLUME,
        name: "data".to_owned(),
        store: DEFAULT_STORE.to_owned(),
        place: VolumePlace::Disk { datastore, folder },
        size: Bytes::gib(1),
        options: BTreeMap::new(),
        labels: BTreeMap::new(),
        anonymous: false,
        epoch: None,
        snapshots: Vec::new(),
    };
    submit(scheduler, endpoint, CommandBody::CreateVolume(Box::new(new))).await;
    let work = Box::new(VolumeWork::Snapshot { name: "a".to_owned(), keep: 0 });
    submit(scheduler, endpoint, CommandBody::StartVolumeJob { id: VOLUME, work }).await;
}

/// Waits for the job to end, and returns its final state and the volume's number of snapshots.
async fn wait_for_job_end(scheduler: &Scheduler) -> (JobState, usize) {
    let mut fleets = scheduler.watch();
    let ended = fleets.wait_for(|fleet| {
        let job = fleet.volume(VOLUME).and_then(|volume| volume.job.as_ref());
        job.is_some_and(|job| !job.state.is_in_progress())
    });
    let fleet = ended.await.unwrap().clone();
    let volume = fleet.volume(VOLUME).unwrap();
    (volume.job.as_ref().unwrap().state.clone(), volume.snapshots.len())
}

async fn wait_for_requests(fake: &FakeState, times: usize) {
    let mut received = fake.jobs.received.subscribe();
    received.wait_for(|all| all.len() >= times).await.unwrap();
}

fn done() -> (JobState, usize) {
    (JobState::Done { note: "played".to_owned() }, 1)
}

#[test]
fn volume_job_runs_on_node_and_result_is_recorded() {
    with_cell(1, |cell| async move {
        start_snapshot_job(&cell.scheduler).await;
        assert_eq!(wait_for_job_end(&cell.scheduler).await, done());
        assert_eq!(cell.nodes[0].fake.jobs.received.borrow().len(), 1);
    });
}

#[test]
fn refused_or_interrupted_volume_job_is_retried() {
    with_cell(1, |cell| async move {
        let fake = &cell.nodes[0].fake;
        fake.jobs.faults.lock().unwrap().extend([JobFault::Hangs, JobFault::Refused]);
        start_snapshot_job(&cell.scheduler).await;
        wait_for_requests(fake, 1).await;
        fake.cut_streams();
        assert_eq!(wait_for_job_end(&cell.scheduler).await, done());
        assert_eq!(fake.jobs.received.borrow().len(), 3);
    });
}

#[test]
fn cancellation_reaches_node_and_job_is_recorded_as_failed() {
    with_cell(1, |cell| async move {
        let fake = &cell.nodes[0].fake;
        fake.jobs.faults.lock().unwrap().push_back(JobFault::Hangs);
        start_snapshot_job(&cell.scheduler).await;
        wait_for_requests(fake, 1).await;
        let since = fake.jobs.received.borrow()[0].job.as_ref().unwrap().since;
        let report = Box::new(JobReport { state: JobState::Cancelled, snapshots: None });
        let cancel = CommandBody::TellVolumeJob { id: VOLUME, since, report };
        submit(&cell.scheduler, EndpointId::SYSTEM, cancel).await;
        let why = "it was cancelled".to_owned();
        assert_eq!(wait_for_job_end(&cell.scheduler).await, (JobState::Failed { why }, 0));
    });
}

#[test]
fn new_leader_resumes_volume_job() {
    let test = async {
        let directory = tempfile::tempdir().unwrap();
        let name = CellId::random(&mut rand::rng()).to_string();
        let authority = Authority::create(&name, &directory.path().join("ca")).unwrap();
        let peers = BTreeMap::from([1, 2, 3].map(|id| (id, free_address())));
        let (mut schedulers, mut serving) = (Vec::new(), Vec::new());
        for id in 1..=3 {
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
            let listener = Listener { address: "127.0.0.1:0".parse().unwrap(), tls: false };
            let endpoint = "default".to_owned();
            let docker = docker::Options { listener, endpoint, registries: Vec::new() };
            let metrics = ApiMetrics::register(&registry).unwrap();
            serving.push(docker::serve(docker, scheduler.clone(), tls, metrics).await.unwrap());
            schedulers.push(scheduler);
        }
        let mut fleets = schedulers[0].watch();
        fleets.wait_for(|fleet| fleet.cell().is_some()).await.unwrap();
        let leader = schedulers[0].replica().leader.unwrap();
        let leader = schedulers.remove(usize::try_from(leader).unwrap() - 1);
        let facts = node::facts(1, SMALL);
        let node = Node::start(facts, &authority, &directory, &leader).await;
        node.fake.jobs.faults.lock().unwrap().push_back(JobFault::Hangs);
        start_snapshot_job(&leader).await;
        wait_for_requests(&node.fake, 1).await;
        leader.shutdown().await;
        assert_eq!(wait_for_job_end(&schedulers[0]).await, done());
        for serving in serving {
            serving.shutdown().await;
        }
        for scheduler in schedulers {
            scheduler.shutdown().await;
        }
    };
    actix_rt::System::new().block_on(async {
        tokio::time::timeout(WAIT_TIMEOUT, test).await.expect("the test finishes in time");
    });
}
