//! Tests of streams over real links, with container VMs on the simulated hypervisor.

mod disk_copy;
mod exec;
mod image_transfer;
mod migration;
mod volume_jobs;
mod volumes;

use super::*;
use crate::options::BackupStoreOptions;
use crate::test_host::{Machine, Stage, container};
use berth_model::assignment::Want;
use berth_model::image::registry::{Credentials, SearchOrder};
use berth_model::stream::{
    ExecRequest, MESSAGE_MAX, OutputFrom, OutputStream, StreamRequest, ToNode,
};
use berth_model::{EndpointId, ExecStatus, Fact, HostId};
use berth_node_base::limits::Limits;
use berth_node_base::testing::DEADLINE;
use berth_node_images::registry::testing::Played;
use berth_wire::identity::{Identity, Role};
use berth_wire::pki::Authority;
use tokio::net::TcpListener;

struct Host {
    id: HostId,
    machine: Machine,
    node: Stage,
    authority: Arc<Authority>,
    address: std::net::SocketAddr,
    schedulers: watch::Sender<BTreeSet<u64>>,
    context: StreamContext,
}

impl Host {
    async fn new() -> Host {
        Host::with(16).await
    }

    async fn with(limit: usize) -> Host {
        let machine = Machine::new();
        let authority = Authority::create("cell", machine.directory.path()).unwrap();
        Host::of(1, machine, authority.into(), limit).await
    }

    /// Creates another host in the same cell, with its own datastore.
    async fn new_peer(&self, number: u8) -> Host {
        Host::of(number, Machine::new(), self.authority.clone(), 16).await
    }

    async fn of(number: u8, machine: Machine, authority: Arc<Authority>, limit: usize) -> Host {
        let node = machine.node().await;
        let id = HostId::from_bytes([number; 16]);
        let registries = berth_node_images::registry::Registries::new(Default::default());
        let loader = Loader::new(id, &Limits::default(), registries, node.metrics.clone());
        let schedulers = watch::Sender::new(BTreeSet::from([1]));
        let context = StreamContext {
            tls: tls(&authority, &machine, Role::Node, &id.to_string()),
            agent: node.locator(),
            visits: node.visits(),
            changes: node.changes.clone(),
            datastores: node.datastores.subscribe(),
            loader,
            schedulers: schedulers.subscribe(),
            metrics: node.metrics.clone(),
            limit,
            image_grace: std::time::Duration::ZERO,
            hypervisor: machine.hypervisor.clone(),
            image_tool: "qemu-img".into(),
            backups: vault(&machine),
            passages: node.passages.clone(),
        };
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let address = listener.local_addr().unwrap();
        actix_rt::spawn(serve(listener, context.clone()));
        Host { id, machine, node, authority, address, schedulers, context }
    }

    async fn run(&mut self, script: &str) {
        let run = self.node.run(script);
        self.node.assign(true, &[(container(1), 1, run)]).await;
    }

    async fn started(&mut self) {
        let fact = self.node.fact().await;
        assert!(matches!(fact, Fact::VmStarted { .. }), "{fact:?}");
    }

    async fn ask(&self, request: StreamRequest) -> Client {
        self.ask_as(Role::Scheduler, request).await
    }

    async fn ask_as(&self, role: Role, request: StreamRequest) -> Client {
        self.ask_by(role, "1", request).await
    }

    async fn ask_by(&self, role: Role, id: &str, request: StreamRequest) -> Client {
        let tls = tls(&self.authority, &self.machine, role, id);
        let (mut link, _) = tls.connect(self.address, Role::Node).await.unwrap();
        link.set_limit(MESSAGE_MAX);
        link.hello(&hello()).await.unwrap();
        link.send(&ToNode::Request(request)).await.unwrap();
        Client(link)
    }

    async fn attach(&self, from: OutputFrom, stdin: bool) -> Client {
        let (container, epoch) = (container(1), Epoch(1));
        self.ask(StreamRequest::Attach { container, epoch, from, stdin }).await
    }

    fn logs(&self, follow: bool, tail: Option<u64>) -> StreamRequest {
        let (container, datastore, epoch) = (container(1), self.machine.datastore.id, Epoch(1));
        let (since, until) = (None, None);
        StreamRequest::Logs { container, datastore, epoch, follow, since, until, tail }
    }
}

/// Creates a backup store named `vault`, in a directory next to the datastore.
fn vault(machine: &Machine) -> BackupStores {
    let directory = machine.directory.path().join("vault");
    std::fs::create_dir_all(&directory).unwrap();
    let url = format!("file://{}", directory.display());
    let (name, options) = ("vault".to_owned(), Default::default());
    BackupStores::new(&[BackupStoreOptions { name, url, options, key_file: None }]).unwrap()
}

fn tls(authority: &Authority, machine: &Machine, role: Role, id: &str) -> Tls {
    let identity = Identity::new("cell", role, id);
    let stem = format!("{role}-{id}");
    let directory = machine.directory.path();
    let files = authority.issue_files(&identity, &["127.0.0.1"], directory, &stem).unwrap();
    Tls::load(&files).unwrap()
}

struct Client(Link);

impl Client {
    async fn next(&mut self) -> Option<FromNode> {
        let receiving = self.0.receive::<FromNode>();
        tokio::time::timeout(DEADLINE, receiving)
            .await
            .expect("the node responds in time")
            .unwrap_or(None)
    }

    async fn accepted(&mut self) {
        assert_eq!(self.next().await, Some(FromNode::Accepted));
    }

    async fn send(&mut self, message: ToNode) {
        self.0.send(&message).await.unwrap();
    }

    /// Reads the stream to its end. Returns stdout, stderr and the final message.
    async fn all(&mut self) -> (String, String, FromNode) {
        let (mut out, mut err) = (Vec::new(), Vec::new());
        loop {
            let message = self.next().await.expect("the stream ends with a final message");
            let FromNode::Output { stream, data, .. } = message else {
                let text = |bytes| String::from_utf8(bytes).unwrap();
                return (text(out), text(err), message);
            };
            match stream {
                OutputStream::Stdout => out.extend(data),
                OutputStream::Stderr => err.extend(data),
            }
        }
    }
}

#[actix_rt::test]
async fn attach_streams_stdout_and_stderr_from_start_to_exit() {
    let mut host = Host::new().await;
    host.run("print one; warn two; print three; exit 0").await;
    let mut client = host.attach(OutputFrom::Start, false).await;
    client.accepted().await;
    assert_eq!(client.all().await, ("one\nthree\n".into(), "two\n".into(), FromNode::End));
    // Attaching also works after the run has ended.
    let mut late = host.attach(OutputFrom::Start, false).await;
    late.accepted().await;
    assert_eq!(late.all().await.0, "one\nthree\n");
}

#[actix_rt::test]
async fn attach_before_assignment_waits_for_run() {
    let mut host = Host::new().await;
    let mut client = host.attach(OutputFrom::Start, false).await;
    host.run("print hello; exit 0").await;
    client.accepted().await;
    assert_eq!(client.all().await.0, "hello\n");
}

#[actix_rt::test]
async fn stdin_data_and_eof_reach_process() {
    let mut host = Host::new().await;
    host.run("cat; exit 0").await;
    let mut client = host.attach(OutputFrom::Start, true).await;
    client.accepted().await;
    host.started().await;
    client.send(ToNode::Data(b"typed\n".to_vec())).await;
    client.send(ToNode::Eof).await;
    assert_eq!(client.all().await, ("typed\n".into(), String::new(), FromNode::End));
}

#[actix_rt::test]
async fn stalled_client_blocks_neither_process_nor_other_clients() {
    let mut host = Host::new().await;
    host.run("cat; exit 0").await;
    let mut stalled = host.attach(OutputFrom::Start, true).await;
    stalled.accepted().await;
    host.started().await;
    for _ in 0..40 {
        stalled.send(ToNode::Data(vec![b'x'; 200_000])).await;
    }
    stalled.send(ToNode::Eof).await;
    assert!(matches!(host.node.fact().await, Fact::VmExited { .. }));
    let mut reading = host.attach(OutputFrom::Start, false).await;
    reading.accepted().await;
    assert_eq!(reading.all().await.0.len(), 8_000_000);
    assert_eq!(stalled.all().await.0.len(), 8_000_000);
}

#[actix_rt::test]
async fn refusal_names_missing_container_epoch_datastore_or_stdin() {
    let mut host = Host::new().await;
    host.run("sleep 1000").await;
    host.started().await;
    let refused = |answer| {
        let Some(FromNode::Refused(refusal)) = answer else {
            panic!("expected Refused: {answer:?}");
        };
        refusal
    };
    let (missing, epoch) = (container(9), Epoch(1));
    let mut absent =
        host.ask(StreamRequest::Stats { container: missing, epoch, follow: false }).await;
    assert_eq!(refused(absent.next().await), StreamRefusal::NotHere(missing));
    let mut older = host
        .ask(StreamRequest::Stats { container: container(1), epoch: Epoch(0), follow: false })
        .await;
    assert_eq!(refused(older.next().await), StreamRefusal::OtherEpoch(container(1)));
    let datastore = DatastoreId::from_bytes([9; 16]);
    let mut unreachable =
        host.ask(StreamRequest::LoadImages { datastore, endpoint: EndpointId::SYSTEM }).await;
    assert_eq!(refused(unreachable.next().await), StreamRefusal::DatastoreUnreachable(datastore));
    let mut order = host.node.order("sleep 1000");
    Arc::make_mut(&mut order.spec).open_stdin = false;
    let orders = [
        (container(1), 1, host.node.run("sleep 1000")),
        (container(2), 1, Want::Run(Box::new(order))),
    ];
    host.node.assign(false, &orders).await;
    host.started().await;
    let from = OutputFrom::Start;
    let mut without_stdin =
        host.ask(StreamRequest::Attach { container: container(2), epoch, from, stdin: true }).await;
    assert_eq!(refused(without_stdin.next().await), StreamRefusal::NoStdin(container(2)));
}

#[actix_rt::test]
async fn stream_over_limit_is_refused_until_slot_is_freed() {
    let mut host = Host::with(1).await;
    host.run("sleep 1000").await;
    host.started().await;
    let mut first = host.attach(OutputFrom::Start, false).await;
    first.accepted().await;
    let mut second = host.attach(OutputFrom::Start, false).await;
    assert_eq!(second.next().await, Some(FromNode::Refused(StreamRefusal::TooMany)));
    drop(first);
    let slot_freed = async {
        while host.attach(OutputFrom::Start, false).await.next().await != Some(FromNode::Accepted) {
        }
    };
    tokio::time::timeout(DEADLINE, slot_freed).await.expect("a stream slot is freed in time");
}

#[actix_rt::test]
async fn logs_are_readable_after_run_ends() {
    let mut host = Host::new().await;
    host.run("print one; print two; exit 0").await;
    host.started().await;
    host.node.fact().await;
    let mut all = host.ask(host.logs(false, None)).await;
    all.accepted().await;
    assert_eq!(all.all().await, ("one\ntwo\n".into(), String::new(), FromNode::End));
    let mut last = host.ask(host.logs(true, Some(1))).await;
    last.accepted().await;
    assert_eq!(last.all().await.0, "two\n");
}

#[actix_rt::test]
async fn logs_are_complete_right_after_container_removal() {
    let mut host = Host::new().await;
    host.run("print one; exit 0").await;
    host.started().await;
    host.node.fact().await;
    host.node.assign(false, &[(container(1), 1, Want::Discard)]).await;
    let fact = host.node.fact().await;
    assert!(matches!(fact, Fact::Discarded { .. }), "{fact:?}");
    let mut late = host.ask(host.logs(true, None)).await;
    late.accepted().await;
    assert_eq!(late.all().await, ("one\n".into(), String::new(), FromNode::End));
}

#[actix_rt::test]
async fn resize_stats_and_signal_requests_reach_container() {
    let mut host = Host::new().await;
    host.run("sleep 1000").await;
    host.started().await;
    let (id, epoch) = (container(1), Epoch(1));
    let size = StreamRequest::Resize { container: id, epoch, rows: 24, columns: 80 };
    let mut resize = host.ask(size).await;
    resize.accepted().await;
    assert_eq!(resize.next().await, Some(FromNode::End));
    let mut stats = host.ask(StreamRequest::Stats { container: id, epoch, follow: false }).await;
    stats.accepted().await;
    assert!(matches!(stats.next().await, Some(FromNode::Stats(_))));
    assert_eq!(stats.next().await, Some(FromNode::End));
    let mut kill = host.ask(StreamRequest::Signal { container: id, epoch, signal: 9 }).await;
    kill.accepted().await;
    assert_eq!(kill.next().await, Some(FromNode::End));
    let Fact::VmExited { exit, .. } = host.node.fact().await else {
        panic!("expected VmExited after the kill");
    };
    assert_eq!(exit.code, 137);
}

#[test]
fn data_message_is_encoded_as_byte_sequence() {
    let data = ToNode::Data(vec![7, 8]);
    assert_eq!(berth_wire::codec::encode(&data), [1, 2, 7, 8]);
    let bytes = berth_wire::codec::encode(&data);
    assert_eq!(berth_wire::codec::decode::<ToNode>(&bytes, 100).unwrap(), data);
}

async fn load(host: &Host, archive: &[u8]) -> (Vec<FromNode>, FromNode) {
    let datastore = host.machine.datastore.id;
    let mut client =
        host.ask(StreamRequest::LoadImages { datastore, endpoint: EndpointId::SYSTEM }).await;
    client.accepted().await;
    for chunk in archive.chunks(100_000) {
        client.send(ToNode::Data(chunk.to_vec())).await;
    }
    client.send(ToNode::Eof).await;
    let mut messages = Vec::new();
    loop {
        let message = client.next().await.expect("the stream ends with a final message");
        if matches!(message, FromNode::End | FromNode::Failed(_)) {
            return (messages, message);
        }
        messages.push(message);
    }
}

#[actix_rt::test]
async fn loaded_archive_creates_image_on_datastore() {
    let host = Host::new().await;
    let (messages, end) = load(&host, &berth_node_images::testing::sample_archive()).await;
    assert_eq!(end, FromNode::End);
    assert!(messages.iter().any(|m| matches!(m, FromNode::Progress { .. })), "{messages:?}");
    let Some(FromNode::Loaded(image)) = messages.last() else {
        panic!("{messages:?}");
    };
    assert_eq!(image.references, ["sample:1"]);
    assert!(host.machine.datastore.base(image.id).is_file());
}

#[actix_rt::test]
async fn truncated_archive_fails_with_error_message() {
    let host = Host::new().await;
    let (_, end) = load(&host, &berth_node_images::testing::sample_archive()[..3000]).await;
    let FromNode::Failed(reason) = end else {
        panic!("a truncated archive must fail: {end:?}");
    };
    assert!(reason.contains("archive"), "{reason}");
}

#[actix_rt::test]
async fn registry_search_returns_results_up_to_limit() {
    let (host, fake_registry) = (Host::new().await, Played::start());
    let answer = br#"{"results": [{"name": "box"}, {"name": "boxes"}]}"#;
    fake_registry.content.lock().unwrap().objects.insert("search".to_owned(), answer.to_vec());
    let (registry, term) = (fake_registry.address.clone(), "box".to_owned());
    let order = SearchOrder { registry, term, limit: 1, credentials: Credentials::default() };
    let mut client = host.ask(StreamRequest::SearchRegistry(order)).await;
    client.accepted().await;
    let Some(FromNode::Found(found)) = client.next().await else { panic!("expected Found") };
    assert_eq!((found.len(), &found[0].name[..]), (1, "box"));
    assert_eq!(client.next().await, Some(FromNode::End));
    fake_registry.stop().await;
}

#[actix_rt::test]
async fn only_current_replicas_are_served_despite_valid_certificate() {
    let mut host = Host::new().await;
    let (datastore, endpoint) = (host.machine.datastore.id, EndpointId::SYSTEM);
    let load = || StreamRequest::LoadImages { datastore, endpoint };
    // The new scheduler connects before the node receives the updated replica list.
    let mut joined = host.ask_by(Role::Scheduler, "4", load()).await;
    host.schedulers.send_replace(BTreeSet::from([1, 4]));
    joined.accepted().await;
    host.schedulers.send_replace(BTreeSet::from([1]));
    // Drop the replica list's sender, as the end of the session would. The node then refuses the
    // removed scheduler at once instead of waiting for another list.
    host.schedulers = watch::Sender::new(BTreeSet::new());
    let mut removed = host.ask_by(Role::Scheduler, "4", load()).await;
    let refusal = StreamRefusal::UnknownScheduler("4".to_owned());
    assert_eq!(removed.next().await, Some(FromNode::Refused(refusal)));
    host.ask(load()).await.accepted().await;
}

#[actix_rt::test]
async fn peer_with_certificate_of_client_role_is_rejected() {
    let host = Host::new().await;
    let client_tls = tls(&host.authority, &host.machine, Role::Client, "someone");
    let served = match client_tls.connect(host.address, Role::Node).await {
        Ok((mut link, _)) => link.hello(&hello()).await.is_ok(),
        Err(_) => false,
    };
    assert!(!served);
}
