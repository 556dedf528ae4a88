//! A fake node. It implements the session and stream protocols of `model`, and simulates programs
//! instead of running VMs.

use super::exec::Execs;
use super::guest_operations::{canned_output, relay_one};
use super::program::{Run, StartOutcome};
use super::{Size, identity, images, volumes};
use berth_model::cluster::host::{Accelerator, DatastoreFacts, NumaNode, Supply};
use berth_model::container::guest_operation::GuestOperation;
use berth_model::container::health::CheckResult;
use berth_model::migration::{MIGRATES_LABEL, MigrationCost};
use berth_model::network::{Directory, NETWORKS_LABEL, SWITCH_LABEL, SwitchAddress};
use berth_model::session::{self, FromScheduler};
use berth_model::stream::{
    self, FromNode, ImageTransferOrder, OutputFrom, OutputStream, Sample, StreamRefusal,
    StreamRequest, ToNode,
};
use berth_model::volume::{BACKUPS_LABEL, KNOWN, VOLUMES_LABEL};
use berth_model::{
    Assignment, Bytes, ContainerId, DatastoreId, Epoch, Exit, Fact, Health, HealthReport,
    HostFacts, HostId, MilliCpus, Report, Resources, Timestamp, VolumeId, Want,
};
use berth_scheduler::Scheduler;
use berth_wire::codec;
use berth_wire::hello::Hello;
use berth_wire::link::{LinkReceiver, LinkSender};
use berth_wire::pki::Authority;
use berth_wire::tls::{Role, Tls};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::task::AbortHandle;

/// A datastore that every fake host reaches.
pub const SHARED: DatastoreId = DatastoreId::from_bytes([0xdd; 16]);
/// Image deletion on this datastore never finishes.
pub const HANGING: DatastoreId = DatastoreId::from_bytes([0x11; 16]);
/// Command-line argument that makes a simulated container's live migration never complete.
pub const NEVER_CONVERGES: &str = "restless";
/// Downtime reported for every completed live migration.
pub const DOWNTIME_MS: u64 = 17;
const NOW: Timestamp = Timestamp(1_700_000_000_000);

pub struct Node {
    pub host: HostId,
    pub fake: Arc<FakeState>,
    tasks: Vec<AbortHandle>,
}

pub struct FakeState {
    runs: Mutex<BTreeMap<(ContainerId, Epoch), Arc<Run>>>,
    ordered: Mutex<BTreeSet<(ContainerId, Epoch)>>,
    /// Queue of events (`Fact`s) that the fake node reports to the scheduler. Each `Vec` is sent as
    /// one report.
    facts: mpsc::UnboundedSender<Vec<Fact>>,
    pub signals: Mutex<Vec<u8>>,
    pub execs: Execs,
    /// Stands for the Docker socket in a guest.
    pub docker_socket: std::sync::OnceLock<TcpListener>,
    /// Received orders to copy an image from another datastore.
    pub image_transfers: Mutex<Vec<ImageTransferOrder>>,
    /// Datastores on which the node was ordered to delete unused images.
    pub collected: watch::Sender<Vec<DatastoreId>>,
    /// Volumes whose disks the node was ordered to delete, each with the highest volume epoch that
    /// the delete order covers.
    pub deleted: Mutex<BTreeMap<VolumeId, Epoch>>,
    pub jobs: volumes::Jobs,
    /// The network directory that a real node would pass to its switch.
    pub directory: watch::Sender<Directory>,
    /// The secrets and configs that the leader has sent.
    pub secrets: watch::Sender<berth_model::secret::Deliveries>,
    /// The highest stream protocol version that the node offers.
    pub protocol: AtomicU16,
    /// If set, external DHCP servers grant no leases.
    pub no_leases: AtomicBool,
    /// If set, every attach or logs stream reports that its VM has migrated to this host. See
    /// [`super::migrating`].
    pub moves_to: Mutex<Option<HostId>>,
    /// Tasks of the open streams. `cut_streams` aborts them.
    streams: Mutex<Vec<AbortHandle>>,
}

impl Node {
    pub async fn start(
        mut facts: HostFacts,
        authority: &Authority,
        directory: &tempfile::TempDir,
        scheduler: &Scheduler,
    ) -> Node {
        let host = HostId::random(&mut rand::rng());
        let tls = identity(authority, directory, Role::Node, &host.to_string());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        facts.stream_address = listener.local_addr().unwrap().to_string();
        let (sender, receiver) = mpsc::unbounded_channel();
        let fake = Arc::new(FakeState {
            runs: Mutex::default(),
            ordered: Mutex::default(),
            facts: sender,
            signals: Mutex::default(),
            execs: Execs::default(),
            docker_socket: Default::default(),
            image_transfers: Mutex::default(),
            collected: watch::Sender::default(),
            deleted: Mutex::default(),
            jobs: volumes::Jobs::default(),
            directory: watch::Sender::default(),
            secrets: watch::Sender::default(),
            protocol: AtomicU16::new(stream::PROTOCOL_MAX),
            no_leases: AtomicBool::new(false),
            moves_to: Mutex::default(),
            streams: Mutex::default(),
        });
        let address = scheduler.nodes_address();
        let session = tokio::spawn(session(address, tls.clone(), facts, fake.clone(), receiver));
        let streams = tokio::spawn(accept(listener, tls, fake.clone()));
        Node { host, fake, tasks: vec![session.abort_handle(), streams.abort_handle()] }
    }

    /// Makes the node unreachable for streams, while its session stays open.
    pub fn close_stream_port(&self) {
        self.tasks[1].abort();
        self.fake.cut_streams();
    }

    /// Simulates `kill -9` of the node by dropping its session and streams.
    pub fn kill(&self) {
        for task in &self.tasks {
            task.abort();
        }
        self.fake.cut_streams();
    }
}

/// Returns the description that fake host `number` registers with. Each rack has two hosts:
/// `host-1` is in `r1`, and `host-3` in `r2`.
pub fn facts(number: usize, size: Size) -> HostFacts {
    let datastore = DatastoreFacts {
        name: "shared".to_owned(),
        capacity: Bytes::gib(1000),
        free: Bytes::gib(900),
        class: "ssd".to_owned(),
        labels: BTreeMap::from([("tier".to_owned(), "fast".to_owned())]),
    };
    let capacity = Resources { cpu: MilliCpus::whole(size.cpus), memory: size.memory };
    let half =
        Resources { cpu: MilliCpus(capacity.cpu.0 / 2), memory: Bytes(capacity.memory.0 / 2) };
    let rack = format!("r{}", number.div_ceil(2));
    let supply = Supply {
        cores: 4,
        threads: 8,
        numa: (0..2).map(|id| NumaNode { id, capacity: half }).collect(),
        domain: vec![("zone".to_owned(), "a".to_owned()), ("rack".to_owned(), rack)],
        networks: BTreeSet::from(["front".to_owned()]),
        resources: BTreeMap::from([("gpu".to_owned(), 4)]),
        shares: true,
    };
    HostFacts {
        name: format!("host-{number}"),
        cluster: "main".to_owned(),
        capacity,
        accelerator: Accelerator::Simulated,
        vm_overhead: Bytes::mib(32),
        datastores: BTreeMap::from([(SHARED, datastore)]),
        stream_address: String::new(),
        boot_id: "boot".to_owned(),
        kernel: "6.1".to_owned(),
        hypervisor: "played".to_owned(),
        build: "test".to_owned(),
        labels: BTreeMap::from([
            ("number".to_owned(), number.to_string()),
            (VOLUMES_LABEL.to_owned(), KNOWN.to_owned()),
            (berth_model::secret::SECRET_FILES_LABEL.to_owned(), KNOWN.to_owned()),
            (berth_model::docker_socket::DOCKER_SOCKET_LABEL.to_owned(), KNOWN.to_owned()),
            (berth_model::files::FILES_LABEL.to_owned(), KNOWN.to_owned()),
            (berth_model::container::disk_limits::DISK_LIMITS_LABEL.to_owned(), KNOWN.to_owned()),
            (berth_model::container::device::DEVICES_LABEL.to_owned(), KNOWN.to_owned()),
            (berth_model::shared_volume::SHARED_VOLUMES_LABEL.to_owned(), KNOWN.to_owned()),
            (format!("{BACKUPS_LABEL}vault"), KNOWN.to_owned()),
        ]),
        supply,
    }
}

/// Returns the labels of a host that supports networks.
pub fn network_labels(number: usize) -> [(String, String); 2] {
    let number = u8::try_from(number).unwrap();
    let address = SocketAddr::from(([127, 0, 0, number], 7950));
    let switch = SwitchAddress { address, key: [number; 32] };
    [(NETWORKS_LABEL.to_owned(), KNOWN.to_owned()), (SWITCH_LABEL.to_owned(), switch.to_string())]
}

/// Returns the labels that make hosts compatible for live migration.
pub fn migration_labels() -> [(String, String); 1] {
    [(MIGRATES_LABEL.to_owned(), "played".to_owned())]
}

fn hello(min: u16, max: u16) -> Hello {
    Hello { protocol_min: min, protocol_max: max, build: "test".into(), features: Vec::new() }
}

async fn session(
    address: SocketAddr,
    tls: Tls,
    facts: HostFacts,
    fake: Arc<FakeState>,
    mut pending_facts: mpsc::UnboundedReceiver<Vec<Fact>>,
) {
    let (mut link, _) = tls.connect(address, Role::Scheduler).await.unwrap();
    link.hello(&hello(session::PROTOCOL_MIN, session::PROTOCOL_MAX)).await.unwrap();
    link.set_limit(session::MESSAGE_MAX);
    let register = session::FromNode::Register { facts: Box::new(facts), held: None };
    link.send(&register).await.unwrap();
    let (mut sender, mut receiver) = link.split();
    let mut held = Assignment::default();
    let mut heartbeat_timer = tokio::time::interval(Duration::from_secs(1));
    let mut last = 0;
    let mut sequence = 0;
    loop {
        tokio::select! {
            message = receiver.receive::<FromScheduler>() => match message {
                Ok(Some(FromScheduler::Assignment(update))) => {
                    held = held.updated(&update, |id, order| codec::encode(&(id, order))).unwrap();
                    let generation = held.generation;
                    fake.apply_assignment(&held);
                    let ack = session::FromNode::Obeyed { generation };
                    if sender.send(&ack).await.is_err() { return }
                }
                Ok(Some(FromScheduler::Directory(update))) => {
                    fake.directory.send_modify(|directory| directory.update(*update));
                }
                Ok(Some(FromScheduler::Secrets(update))) => {
                    fake.secrets.send_modify(|held| (*update).apply(held));
                }
                Ok(Some(_)) => {}
                Ok(None) | Err(_) => return,
            },
            facts = pending_facts.recv() => {
                let Some(facts) = facts else { return };
                last += facts.len() as u64;
                let report = Report { last, facts };
                if sender.send(&session::FromNode::Report(report)).await.is_err() { return }
            }
            _ = heartbeat_timer.tick() => {
                sequence += 1;
                let heartbeat = session::FromNode::Heartbeat { sequence };
                if sender.send(&heartbeat).await.is_err() { return }
            }
        }
    }
}

impl FakeState {
    pub fn cut_streams(&self) {
        for stream in self.streams.lock().unwrap().drain(..) {
            stream.abort();
        }
    }

    pub fn run(&self, container: &str) -> Arc<Run> {
        let id: ContainerId = container.parse().unwrap();
        let runs = self.runs.lock().unwrap();
        runs.iter()
            .rfind(|((found, _), _)| *found == id)
            .expect("the container has a run on this node")
            .1
            .clone()
    }

    fn report(&self, fact: Fact) {
        let _ = self.facts.send(vec![fact]);
    }

    fn apply_assignment(&self, assignment: &Assignment) {
        for (id, order) in &assignment.vms {
            let key = (*id, order.epoch);
            match &order.want {
                Want::Run(run) | Want::Pause(run) => {
                    if self.ordered.lock().unwrap().insert(key) {
                        let words = run.spec.entrypoint.iter().chain(&run.spec.command);
                        self.start(key, words.cloned().collect());
                    }
                }
                Want::Stop { order, .. } => {
                    let run = self.runs.lock().unwrap().get(&key).cloned();
                    let ignores = |run: &Run| run.argv.iter().any(|it| it == "ignoring-sigterm");
                    if let Some(run) = run.filter(|run| order.signal != 15 || !ignores(run)) {
                        self.exit(key, &run, 128 + i32::from(order.signal));
                    }
                }
                Want::Send { order, .. } if order.cancelled => {
                    let reason = "it was given up".to_owned();
                    self.report(Fact::VmStayed { container: *id, number: order.number, reason });
                }
                Want::Receive { run, order }
                    if !run.spec.command.contains(&NEVER_CONVERGES.into()) =>
                {
                    self.ordered.lock().unwrap().insert(key);
                    let run = Arc::new(Run::new(run.spec.command.clone()));
                    self.runs.lock().unwrap().insert(key, run);
                    let cost = MigrationCost { downtime_ms: DOWNTIME_MS, ..Default::default() };
                    self.report(Fact::VmMoved { container: *id, number: order.number, cost });
                }
                Want::Send { .. } | Want::Receive { .. } => {}
                Want::Discard => {
                    for (key, run) in self.runs.lock().unwrap().iter() {
                        if key.0 == *id && !*run.ended.lock().unwrap() {
                            run.end();
                        }
                    }
                    self.report(Fact::Discarded { container: *id });
                }
            }
        }
    }

    fn start(&self, key: (ContainerId, Epoch), words: Vec<String>) {
        let run = Arc::new(Run::new(words));
        self.runs.lock().unwrap().insert(key, run.clone());
        let (container, epoch) = key;
        let started = Fact::VmStarted { container, epoch, started_at: NOW };
        match run.start() {
            StartOutcome::Missing(error) => {
                run.end();
                let exit = Exit { code: 127, oom_killed: false, error };
                self.report(Fact::VmStartFailed { container, epoch, exit, finished_at: NOW });
            }
            StartOutcome::Exit(code) => {
                self.report(started);
                self.exit(key, &run, code);
            }
            StartOutcome::Unclean => {
                run.end();
                let error = "the power was cut before its disk was at rest".to_owned();
                let exit = Exit { code: 0, oom_killed: false, error };
                let exited = Fact::VmExited { container, epoch, exit, finished_at: NOW };
                let _ = self.facts.send(vec![started, exited]);
            }
            StartOutcome::Running => self.report(started),
            StartOutcome::Healthy => {
                self.report(started);
                self.report(Fact::VmChecked { container, epoch, health: Health::Healthy });
            }
        }
    }

    fn exit(&self, (container, epoch): (ContainerId, Epoch), run: &Run, code: i32) {
        if !std::mem::replace(&mut *run.ended.lock().unwrap(), true) {
            run.changed.send_modify(|count| *count += 1);
            let exit = Exit { code, oom_killed: false, error: String::new() };
            self.report(Fact::VmExited { container, epoch, exit, finished_at: NOW });
        }
    }
}

async fn accept(listener: TcpListener, tls: Tls, fake: Arc<FakeState>) {
    loop {
        let (tcp, _) = listener.accept().await.unwrap();
        let (tls, serving) = (tls.clone(), fake.clone());
        let task = tokio::spawn(async move {
            let (mut link, _) = tls.accept(tcp, &[Role::Scheduler]).await.unwrap();
            let newest = serving.protocol.load(Ordering::Relaxed);
            link.hello(&hello(stream::PROTOCOL_MIN, newest)).await.unwrap();
            link.set_limit(stream::MESSAGE_MAX);
            let Ok(Some(ToNode::Request(request))) = link.receive().await else { return };
            let (sender, receiver) = link.split();
            serve(&serving, request, sender, receiver).await;
        });
        fake.streams.lock().unwrap().push(task.abort_handle());
    }
}

async fn serve(
    fake: &FakeState,
    request: StreamRequest,
    mut sender: LinkSender,
    receiver: LinkReceiver,
) {
    let moves_to = *fake.moves_to.lock().unwrap();
    if let Some(to) = moves_to {
        return super::migrating::serve(to, request, sender, receiver).await;
    }
    let find = |container, epoch| fake.runs.lock().unwrap().get(&(container, epoch)).cloned();
    match request {
        StreamRequest::Attach { container, epoch, from, stdin } => {
            let Some(run) = find(container, epoch) else {
                let refused = FromNode::Refused(StreamRefusal::NotHere(container));
                let _ = sender.send(&refused).await;
                return;
            };
            sender.send(&FromNode::Accepted).await.unwrap();
            let skip = match from {
                OutputFrom::Start => 0,
                OutputFrom::Now => run.records.lock().unwrap().len(),
                OutputFrom::Offset(offset) => offset as usize,
            };
            let key = (container, epoch);
            let feed = async {
                feed(fake, key, &run, stdin, receiver).await;
                std::future::pending::<()>().await;
            };
            tokio::select! {
                () = output(&run, skip, true, &mut sender) => {}
                () = feed => {}
            }
        }
        StreamRequest::Logs { container, epoch, follow, tail, .. } => {
            sender.send(&FromNode::Accepted).await.unwrap();
            let runs: Vec<_> = {
                let all = fake.runs.lock().unwrap();
                let upto = all.range((container, Epoch(0))..=(container, epoch));
                upto.map(|(_, run)| run.clone()).collect()
            };
            let count: usize = runs.iter().map(|run| run.records.lock().unwrap().len()).sum();
            let mut skip = tail.map_or(0, |tail| count.saturating_sub(tail as usize));
            for (position, run) in runs.iter().enumerate() {
                let held = run.records.lock().unwrap().len();
                let here = skip.min(held);
                skip -= here;
                let last = position + 1 == runs.len();
                send_output(run, here, follow && last, &mut sender).await;
            }
            let _ = sender.send(&FromNode::End).await;
        }
        StreamRequest::LogsFrom { .. } | StreamRequest::HandOver { .. } => {
            panic!("the fake node does not support streams that follow a migration")
        }
        StreamRequest::Signal { container, epoch, signal } => {
            sender.send(&FromNode::Accepted).await.unwrap();
            fake.signals.lock().unwrap().push(signal);
            if let Some(run) = find(container, epoch) {
                run.write(OutputStream::Stdout, format!("signal {signal}\n"));
            }
            let _ = sender.send(&FromNode::End).await;
        }
        StreamRequest::Resize { container, epoch, rows, columns } => {
            sender.send(&FromNode::Accepted).await.unwrap();
            if let Some(run) = find(container, epoch) {
                run.write(OutputStream::Stdout, format!("size {rows} {columns}\n"));
            }
            let _ = sender.send(&FromNode::End).await;
        }
        StreamRequest::Stats { follow, .. } => {
            let sample = |time_ns| Sample { cpus: 1, processes: 1, time_ns, ..Sample::default() };
            let mut messages = vec![FromNode::Stats(Box::new(sample(1)))];
            if follow {
                messages.push(FromNode::Stats(Box::new(sample(2))));
            }
            answer(sender, messages).await;
        }
        StreamRequest::Health { .. } => {
            let result = CheckResult { began_ns: 1, ended_ns: 2, code: 0, output: "fine".into() };
            let report = HealthReport { health: Health::Healthy, failing: 0, log: vec![result] };
            answer(sender, vec![FromNode::Health(Box::new(report))]).await;
        }
        StreamRequest::DiskUse { containers, .. } => {
            answer(sender, vec![FromNode::DiskUse(vec![Bytes::mib(1); containers.len()])]).await;
        }
        StreamRequest::Errand { errand: GuestOperation::Accept { .. }, .. } => {
            relay_one(fake.docker_socket.get().unwrap(), sender, receiver).await;
        }
        StreamRequest::Errand { errand: operation, .. }
        | StreamRequest::HaltedErrand { errand: operation, .. }
        | StreamRequest::Visit { errand: operation, .. } => {
            answer(sender, canned_output(&operation)).await;
        }
        StreamRequest::AwaitNics { .. } if fake.no_leases.load(Ordering::Relaxed) => {
            answer(sender, vec![FromNode::Failed("nothing came in time".to_owned())]).await;
        }
        StreamRequest::AwaitFrozen { .. } | StreamRequest::AwaitNics { .. } => {
            answer(sender, Vec::new()).await;
        }
        StreamRequest::Exec { container, exec, ask: inner_request } => {
            fake.execs.serve((container, exec), inner_request, sender, receiver).await;
        }
        StreamRequest::LoadImages { .. } => images::load(sender, receiver).await,
        StreamRequest::PullImages(order) => {
            let has_space = !fake.collected.borrow().is_empty();
            images::pull(*order, has_space, sender).await;
        }
        StreamRequest::MakeImage(recipe) => images::make(*recipe, sender, receiver).await,
        StreamRequest::SaveImages { .. } => answer(sender, images::saved()).await,
        StreamRequest::PushImage(_) => answer(sender, images::pushed()).await,
        StreamRequest::AskRegistry { wanted, credentials, .. } => {
            answer(sender, images::registry(wanted, &credentials)).await;
        }
        StreamRequest::SearchRegistry(order) => answer(sender, images::search(order)).await,
        StreamRequest::CollectImages { datastore, .. } => {
            fake.collected.send_modify(|all| all.push(datastore));
            if datastore == HANGING {
                sender.send(&FromNode::Accepted).await.unwrap();
                std::future::pending::<()>().await;
            }
            answer(sender, vec![FromNode::Collected { images: 0, bytes: Bytes(0) }]).await;
        }
        StreamRequest::Volumes { ask: inner_request, .. } => {
            if fake.jobs.inject_fault(&inner_request, &mut sender).await {
                return;
            }
            let messages = volumes::reply_to(&mut fake.deleted.lock().unwrap(), inner_request);
            answer(sender, messages).await;
        }
        StreamRequest::Backups { .. } => answer(sender, volumes::backups()).await,
        StreamRequest::NfsServer(server) => answer(sender, volumes::nfs_server(server)).await,
        StreamRequest::BaseDiskReaders { .. }
        | StreamRequest::Disks { .. }
        | StreamRequest::BackupCatalog { .. } => answer(sender, volumes::no_containers()).await,
        StreamRequest::SendDisk(_) | StreamRequest::ReceiveDisk(_) => {
            answer(sender, vec![FromNode::Failed("this node stores no disks".to_owned())]).await;
        }
        StreamRequest::BringImage(order) => {
            fake.image_transfers.lock().unwrap().push(*order);
            answer(sender, Vec::new()).await;
        }
    }
}

async fn answer(mut sender: LinkSender, messages: Vec<FromNode>) {
    for message in [FromNode::Accepted].into_iter().chain(messages).chain([FromNode::End]) {
        let _ = sender.send(&message).await;
    }
}

async fn output(run: &Run, skip: usize, follow: bool, sender: &mut LinkSender) {
    send_output(run, skip, follow, sender).await;
    let _ = sender.send(&FromNode::End).await;
}

async fn send_output(run: &Run, skip: usize, follow: bool, sender: &mut LinkSender) {
    let mut changed = run.changed.subscribe();
    let mut sent = skip;
    loop {
        changed.borrow_and_update();
        let ended = *run.ended.lock().unwrap();
        let records: Vec<_> = run.records.lock().unwrap().iter().skip(sent).cloned().collect();
        for (stream, time_ns, data) in records {
            sent += 1;
            if sender.send(&FromNode::Output { stream, time_ns, data }).await.is_err() {
                return;
            }
        }
        if ended || !follow || changed.changed().await.is_err() {
            return;
        }
    }
}

/// Simulates `cat`: copies stdin to stdout, and ends the run at EOF.
async fn feed(
    fake: &FakeState,
    key: (ContainerId, Epoch),
    run: &Run,
    stdin: bool,
    mut receiver: LinkReceiver,
) {
    while let Ok(Some(message)) = receiver.receive::<ToNode>().await {
        match message {
            ToNode::Data(data) if stdin => run.write(OutputStream::Stdout, data),
            ToNode::Eof if stdin => fake.exit(key, run, 0),
            ToNode::Data(_) | ToNode::Eof | ToNode::Request(_) => return,
        }
    }
}
