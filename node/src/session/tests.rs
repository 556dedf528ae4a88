//! Tests of the session against a fake scheduler, over real connections.

use super::*;
use berth_model::assignment::{VmOrder, Want};
use berth_model::cluster::host::{Accelerator, Supply};
use berth_model::network::{DirectoryUpdate, PortTarget};
use berth_model::{
    Assignment, Bytes, CellId, ContainerId, DatastoreId, Epoch, Generation, HostPort, Incarnation,
    MilliCpus, NetworkId, Protocol, Resources, Subnet, SwitchAddress,
};
use berth_wire::codec;
use berth_wire::identity::{Identity, Role};
use berth_wire::link::Link;
use berth_wire::pki::Authority;
use futures_util::future::{join_all, select_all};
use std::net::Ipv4Addr;
use std::sync::Arc;
use tempfile::TempDir;
use tokio::net::{TcpListener, TcpStream};

const CELL: CellId = CellId::from_bytes([7; 16]);
const DEADLINE: Duration = Duration::from_secs(20);

fn facts(name: &str) -> HostFacts {
    HostFacts {
        name: name.into(),
        cluster: "main".into(),
        capacity: Resources { cpu: MilliCpus(2000), memory: Bytes::gib(4) },
        accelerator: Accelerator::Simulated,
        vm_overhead: Bytes::mib(64),
        datastores: BTreeMap::new(),
        stream_address: "127.0.0.1:1".into(),
        boot_id: "boot".into(),
        kernel: "kernel".into(),
        hypervisor: "none".into(),
        build: berth_node_base::BUILD.into(),
        labels: BTreeMap::new(),
        supply: Supply::default(),
    }
}

/// A fake agent that forwards its orders to the test.
struct FakeAgent(mpsc::UnboundedSender<AgentOrders>);

impl Actor for FakeAgent {
    type Context = Context<Self>;
}

impl Handler<Posted<AgentOrders>> for FakeAgent {
    type Result = ();
    fn handle(&mut self, posted: Posted<AgentOrders>, _: &mut Self::Context) {
        self.0.send(posted.take()).unwrap();
    }
}

struct Fixture {
    directory: TempDir,
    authority: Authority,
    listeners: Vec<TcpListener>,
    scheduler: Tls,
    metrics: NodeMetrics,
}

struct Node {
    session: Addr<Session>,
    orders: mpsc::UnboundedReceiver<AgentOrders>,
    reports: Mailbox<Report>,
}

/// Terminates the session actor. The actor's timer would otherwise keep it alive after every `Addr`
/// is dropped.
#[derive(actix::Message)]
#[rtype(result = "()")]
struct Die;

impl Handler<Die> for Session {
    type Result = ();
    fn handle(&mut self, Die: Die, context: &mut Self::Context) {
        actix::ActorContext::terminate(context);
    }
}

impl Fixture {
    async fn new(replicas: usize) -> Fixture {
        let directory = tempfile::tempdir().unwrap();
        let authority = Authority::create("cell", directory.path()).unwrap();
        let mut listeners = Vec::new();
        for _ in 0..replicas {
            listeners.push(TcpListener::bind("127.0.0.1:0").await.unwrap());
        }
        let scheduler = tls(&authority, &directory, Role::Scheduler, "1");
        let metrics = NodeMetrics::register(&berth_metrics::Registry::new()).unwrap();
        Fixture { directory, authority, listeners, scheduler, metrics }
    }

    fn node(&self) -> Node {
        self.node_with(|_| {})
    }

    fn node_with(&self, change: impl FnOnce(&mut SessionContext)) -> Node {
        let (sender, orders) = mpsc::unbounded_channel();
        let agent = FakeAgent(sender).start();
        let addresses = self.listeners.iter().map(|listener| listener.local_addr().unwrap());
        let mut context = SessionContext {
            tls: tls(&self.authority, &self.directory, Role::Node, "host-1"),
            seeds: addresses.enumerate().map(|(id, a)| (id as u64 + 1, a)).collect(),
            state_directory: self.directory.path().to_owned(),
            floor: FLOOR.load(self.directory.path()).unwrap(),
            heard: SCHEDULERS.load(self.directory.path()).unwrap(),
            schedulers: watch::Sender::new(BTreeSet::new()),
            contact: watch::Sender::default(),
            networks: Networks::open(self.directory.path(), true),
            agent: Mailbox::new(&agent, self.metrics.mailbox("agent")),
            metrics: self.metrics.clone(),
        };
        change(&mut context);
        let session = Session::start(context, facts("host-1"));
        let reports = Mailbox::new(&session, self.metrics.mailbox("session"));
        Node { session, orders, reports }
    }

    /// Waits until the node dials this replica, and returns the connection and the registered host
    /// facts.
    async fn accept_node(&self, replica: usize) -> (Link, HostFacts) {
        let accepting = async {
            loop {
                let (tcp, _) = self.listeners[replica - 1].accept().await.unwrap();
                // The handshake may fail if the node has already connected to another replica.
                if let Some(registration) = self.handshake(tcp).await {
                    return registration;
                }
            }
        };
        tokio::time::timeout(DEADLINE, accepting).await.expect("the node dials")
    }

    async fn handshake(&self, tcp: TcpStream) -> Option<(Link, HostFacts)> {
        let (mut link, peer) = self.scheduler.accept(tcp, &[Role::Node]).await.ok()?;
        assert_eq!(peer.id, "host-1");
        let mut hello = link::hello();
        hello
            .features
            .push(Lineage { incarnation: Incarnation(5), is_recovered: true }.to_feature());
        link.hello(&hello).await.ok()?;
        let first = link.receive().await.ok()??;
        let FromNode::Register { facts, .. } = first else {
            panic!("the first message must be Register: {first:?}");
        };
        Some((link, *facts))
    }

    async fn welcome(&self, replica: usize) -> Link {
        let (mut link, _) = self.accept_node(replica).await;
        let incarnation = Incarnation(0);
        let welcome = FromScheduler::Welcome { cell: CELL, incarnation, silent_after_ms: 600_000 };
        link.send(&welcome).await.unwrap();
        link
    }
}

fn tls(authority: &Authority, directory: &TempDir, role: Role, id: &str) -> Tls {
    let identity = Identity::new("cell", role, id);
    let stem = format!("{role}-{id}");
    let files = authority.issue_files(&identity, &["127.0.0.1"], directory.path(), &stem).unwrap();
    Tls::load(&files).unwrap()
}

/// Returns the next message that is not a heartbeat.
async fn next(link: &mut Link) -> FromNode {
    let receiving = async {
        loop {
            let message =
                link.receive().await.unwrap().expect("the node keeps the connection open");
            if !matches!(message, FromNode::Heartbeat { .. }) {
                return message;
            }
        }
    };
    tokio::time::timeout(DEADLINE, receiving).await.expect("the node sends a message in time")
}

async fn next_orders(node: &mut Node) -> AgentOrders {
    tokio::time::timeout(DEADLINE, node.orders.recv())
        .await
        .expect("the agent receives orders in time")
        .unwrap()
}

fn fact(number: u8) -> Fact {
    Fact::Discarded { container: ContainerId::from_bytes([number; 32]) }
}

fn assignment(generation: u64, containers: &[u8]) -> Assignment {
    let order = |number: &u8| {
        let datastore = DatastoreId::from_bytes([2; 16]);
        let order = VmOrder { epoch: Epoch(1), datastore, want: Want::Discard };
        (ContainerId::from_bytes([*number; 32]), order)
    };
    Assignment { generation: Generation(generation), vms: containers.iter().map(order).collect() }
}

fn update(from: Option<&Assignment>, to: &Assignment) -> FromScheduler {
    let update = to.update_from(from, |id, order| codec::encode(&(id, order)));
    FromScheduler::Assignment(Box::new(update))
}

#[actix_rt::test]
async fn network_directory_update_is_applied_before_following_assignment() {
    let fixture = Fixture::new(1).await;
    let mut networks = None;
    let mut node = fixture.node_with(|context| networks = Some(context.networks.clone()));
    let mut link = fixture.welcome(1).await;
    let port = HostPort { protocol: Protocol::Tcp, port: 80, address: Ipv4Addr::UNSPECIFIED };
    let target = PortTarget {
        network: NetworkId::from_bytes([1; 32]),
        subnet: Subnet { address: Ipv4Addr::new(172, 18, 0, 0), prefix: 16 },
        gateway: Ipv4Addr::new(172, 18, 0, 1),
        address: Ipv4Addr::new(172, 18, 0, 2),
        port: 80,
        mac: [2; 6],
        at: SwitchAddress { address: ([127, 0, 0, 1], 1).into(), key: [3; 32] },
        alone: false,
    };
    let ports = vec![(port, Some(target.clone()))];
    let directory_update = DirectoryUpdate { whole: true, ports, ..DirectoryUpdate::default() };
    link.send(&FromScheduler::Directory(Box::new(directory_update))).await.unwrap();
    link.send(&update(None, &assignment(1, &[1]))).await.unwrap();
    assert!(matches!(next_orders(&mut node).await, AgentOrders::Obey { .. }));
    assert_eq!(networks.unwrap().directory().ports, [(port, target)].into());
}

#[actix_rt::test]
async fn drained_host_serves_again_under_a_leader_of_an_earlier_release() {
    let fixture = Fixture::new(1).await;
    let mut networks = None;
    let mut node = fixture.node_with(|context| networks = Some(context.networks.clone()));
    let (mut link, networks) = (fixture.welcome(1).await, networks.unwrap());
    let steps =
        [(FromScheduler::Drained(true), true), (FromScheduler::Directory(Box::default()), false)];
    for (generation, (message, is_drained)) in (1..).zip(steps) {
        link.send(&message).await.unwrap();
        link.send(&update(None, &assignment(generation, &[]))).await.unwrap();
        assert!(matches!(next_orders(&mut node).await, AgentOrders::Obey { .. }));
        assert_eq!(networks.is_drained(), is_drained);
    }
}

#[actix_rt::test]
async fn node_offers_only_the_digests_of_state_that_it_has_applied() {
    use berth_model::secret::{Plaintext, SecretsUpdate};
    use berth_model::set_digest::SetDigest;
    use berth_model::tables::{Rows, Table, TableChange};
    let fixture = Fixture::new(1).await;
    let mut networks = None;
    let _node = fixture.node_with(|context| networks = Some(context.networks.clone()));
    let session = async |messages: Vec<FromScheduler>| {
        let (tcp, _) = fixture.listeners[0].accept().await.unwrap();
        let (mut link, _) = fixture.scheduler.accept(tcp, &[Role::Node]).await.unwrap();
        let mut hello = link::hello();
        hello.features.push(berth_model::session::RESUME_FEATURE.to_owned());
        link.hello(&hello).await.unwrap();
        let FromNode::Resume(held) = next(&mut link).await else { panic!("no Resume") };
        assert!(matches!(next(&mut link).await, FromNode::Register { .. }));
        let (incarnation, silent_after_ms) = (Incarnation(0), 600_000);
        let welcome = FromScheduler::Welcome { cell: CELL, incarnation, silent_after_ms };
        let end = FromScheduler::Redirect { leader: Some(1) };
        for message in [vec![welcome], messages, vec![end]].concat() {
            link.send(&message).await.unwrap();
        }
        while let Ok(Some(_)) = link.receive::<FromNode>().await {}
        (held.assignment.is_some(), Vec::from_iter(held.tables))
    };
    let at = SwitchAddress { address: ([127, 0, 0, 1], 1).into(), key: [3; 32] };
    let host = |n| berth_model::HostId::from_bytes([n; 16]);
    let rows = |n| FromScheduler::Rows(Box::new(Rows::Switches(vec![(host(n), Some(at))])));
    let commit = |change| FromScheduler::Tables(vec![(Table::Switches, change)]);
    let [first, second] = [1, 2].map(|n| SetDigest([n; 32]));

    let assigned = update(None, &assignment(1, &[1]));
    let cut_off = vec![rows(1), commit(TableChange::Replaced(first)), assigned, rows(2)];
    assert_eq!(session(cut_off).await, (false, Vec::new()));
    let resumed = session(vec![rows(3), commit(TableChange::Changed(second))]).await;
    assert_eq!(resumed, (true, vec![(Table::Switches, first)]));
    assert_eq!(networks.unwrap().directory().hosts, [(host(1), at), (host(3), at)].into());
    let of_earlier_release = vec![FromScheduler::Directory(Box::default())];
    assert_eq!(session(of_earlier_release).await, (true, vec![(Table::Switches, second)]));
    assert_eq!(session(Vec::new()).await, (true, Vec::new()));

    // The assignment is offered only with all of its secrets.
    let secrets = |delivery| {
        let id = berth_model::SecretId::from_bytes([1; 32]);
        let update = SecretsUpdate { needed: [id].into(), added: [(id, delivery)].into() };
        FromScheduler::Secrets(Box::new(update))
    };
    let assigned = |generation| update(None, &assignment(generation, &[1]));
    session(vec![secrets(Err("no key".to_owned())), assigned(2)]).await;
    assert!(!session(vec![secrets(Ok(Plaintext::new(b"data")))]).await.0);
    assert!(!session(vec![assigned(3)]).await.0);
    assert!(session(Vec::new()).await.0);
}

#[actix_rt::test]
async fn follower_redirects_node_to_leader() {
    let fixture = Fixture::new(3).await;
    let _node = fixture.node();
    let first = select_all((1..=3).map(|replica| Box::pin(fixture.accept_node(replica))));
    let ((mut link, facts), position, _) = first.await;
    assert_eq!(facts.name, "host-1");
    let leader = (position + 1) % 3 + 1;
    link.send(&FromScheduler::Redirect { leader: Some(leader as u64) }).await.unwrap();
    let mut link = fixture.welcome(leader).await;
    let beat = link.receive::<FromNode>().await.unwrap().unwrap();
    assert_eq!(beat, FromNode::Heartbeat { sequence: 1 });
}

#[actix_rt::test]
async fn unresponsive_scheduler_does_not_block_dialling_others() {
    let fixture = Fixture::new(3).await;
    let _node = fixture.node();
    let answered = async {
        loop {
            // Hold every connection without responding until the node has dialled all replicas. The
            // handshake on the first connection must then still succeed.
            let dialled = fixture.listeners.iter().map(|listener| Box::pin(listener.accept()));
            let (first, _, others) = select_all(dialled).await;
            let _silent = join_all(others).await;
            let (tcp, _) = first.unwrap();
            if fixture.scheduler.accept(tcp, &[Role::Node]).await.is_ok() {
                return;
            }
        }
    };
    tokio::time::timeout(DEADLINE, answered)
        .await
        .expect("the node dials all replicas concurrently");
}

#[actix_rt::test]
async fn session_publishes_scheduler_ids_from_cell() {
    let fixture = Fixture::new(1).await;
    let (schedulers, mut known) = watch::channel(BTreeSet::from([1, 3]));
    let _node = fixture.node_with(|context| context.schedulers = schedulers);
    let mut link = fixture.welcome(1).await;
    let address = fixture.listeners[0].local_addr().unwrap();
    let schedulers = Schedulers {
        cell: CELL,
        incarnation: Incarnation(0),
        as_of: 5,
        addresses: BTreeMap::from([(1, address), (4, address)]),
        revoked: Arc::default(),
    };
    link.send(&FromScheduler::Schedulers(schedulers)).await.unwrap();
    let published = known.wait_for(|known| *known == BTreeSet::from([1, 4]));
    tokio::time::timeout(DEADLINE, published)
        .await
        .expect("the new scheduler IDs are published")
        .unwrap();
}

#[actix_rt::test]
async fn assignments_are_applied_and_acknowledged_unless_outdated() {
    let fixture = Fixture::new(1).await;
    let mut node = fixture.node();
    let mut link = fixture.welcome(1).await;
    let (first, second) = (assignment(5, &[1]), assignment(8, &[1, 2]));
    link.send(&update(None, &first)).await.unwrap();
    assert_eq!(next(&mut link).await, FromNode::Obeyed { generation: Generation(5) });
    link.send(&update(Some(&first), &second)).await.unwrap();
    assert_eq!(next(&mut link).await, FromNode::Obeyed { generation: Generation(8) });
    for (expected, is_first) in [(&first, true), (&second, false)] {
        match next_orders(&mut node).await {
            AgentOrders::Obey { assignment, first } => {
                assert_eq!((assignment.as_ref(), first), (expected, is_first));
            }
            AgentOrders::SessionLost | AgentOrders::AnswerRoll | AgentOrders::Secrets(_) => {
                panic!("the session must stay open, without a roll call")
            }
        }
    }
    link.send(&update(Some(&first), &assignment(9, &[]))).await.unwrap();
    assert!(matches!(next(&mut link).await, FromNode::WholeWanted { .. }));
    link.send(&update(None, &assignment(7, &[]))).await.unwrap();
    let FromNode::WholeWanted { reason } = next(&mut link).await else {
        panic!("an outdated assignment must trigger WholeWanted");
    };
    assert!(reason.contains('8'), "{reason}");
    link.send(&update(None, &assignment(9, &[]))).await.unwrap();
    assert_eq!(next(&mut link).await, FromNode::Obeyed { generation: Generation(9) });
}

#[actix_rt::test]
async fn restarted_node_refuses_assignment_older_than_saved_generation() {
    let fixture = Fixture::new(1).await;
    let node = fixture.node();
    let mut link = fixture.welcome(1).await;
    link.send(&update(None, &assignment(5, &[1]))).await.unwrap();
    next(&mut link).await;
    let saved = async {
        let generation = || FLOOR.load(fixture.directory.path()).unwrap().map(|f| f.generation);
        while generation() != Some(Generation(5)) {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(DEADLINE, saved).await.expect("the floor is saved");
    node.session.send(Die).await.unwrap();
    drop(link);
    let _again = fixture.node();
    let mut link = fixture.welcome(1).await;
    link.send(&update(None, &assignment(4, &[1, 2]))).await.unwrap();
    assert!(matches!(next(&mut link).await, FromNode::WholeWanted { .. }));
    link.send(&update(None, &assignment(6, &[1]))).await.unwrap();
    assert_eq!(next(&mut link).await, FromNode::Obeyed { generation: Generation(6) });
}

#[actix_rt::test]
async fn uncommitted_reports_are_resent_in_next_session() {
    let fixture = Fixture::new(1).await;
    let mut node = fixture.node();
    let mut link = fixture.welcome(1).await;
    assert!(node.reports.post(Report(vec![fact(1), fact(2)])));
    let both = berth_model::Report { last: 2, facts: vec![fact(1), fact(2)] };
    assert_eq!(next(&mut link).await, FromNode::Report(both.clone()));
    drop(link);
    assert!(matches!(next_orders(&mut node).await, AgentOrders::SessionLost));
    let mut link = fixture.welcome(1).await;
    assert_eq!(next(&mut link).await, FromNode::Report(both));
    link.send(&FromScheduler::ReportKept { last: 2 }).await.unwrap();
    assert!(node.reports.post(Report(vec![fact(3)])));
    let third = berth_model::Report { last: 3, facts: vec![fact(3)] };
    assert_eq!(next(&mut link).await, FromNode::Report(third));
}

#[actix_rt::test]
async fn host_facts_are_sent_only_when_changed() {
    let fixture = Fixture::new(1).await;
    let node = fixture.node();
    let mut link = fixture.welcome(1).await;
    let mailbox: Mailbox<FactsGathered> =
        Mailbox::new(&node.session, fixture.metrics.mailbox("session"));
    assert!(mailbox.post(FactsGathered(Box::new(facts("host-1")))));
    let changed = HostFacts { boot_id: "another".into(), ..facts("host-1") };
    assert!(mailbox.post(FactsGathered(Box::new(changed.clone()))));
    assert_eq!(next(&mut link).await, FromNode::Facts(Box::new(changed)));
}

#[actix_rt::test]
async fn node_reconnects_only_when_leader_sends_neither_acknowledgements_nor_updates() {
    let fixture = Fixture::new(1).await;
    let mut node = fixture.node();
    let (mut link, _) = fixture.accept_node(1).await;
    let incarnation = Incarnation(0);
    let welcome = FromScheduler::Welcome { cell: CELL, incarnation, silent_after_ms: 3000 };
    link.send(&welcome).await.unwrap();
    // Acknowledge one heartbeat and send updates, then stop responding without closing the connection.
    let mut beats = 0;
    while let Some(FromNode::Heartbeat { sequence }) = link.receive().await.unwrap_or(None) {
        beats = sequence;
        match sequence {
            1 => link.send(&FromScheduler::Heard { sequence }).await.unwrap(),
            2..=4 => link.send(&FromScheduler::Directory(Box::default())).await.unwrap(),
            _ => {}
        }
    }
    assert_eq!(beats, 7);
    assert!(matches!(next_orders(&mut node).await, AgentOrders::SessionLost));
    fixture.welcome(1).await;
}

#[actix_rt::test]
async fn restarted_node_dials_saved_schedulers_missing_from_config() {
    let fixture = Fixture::new(2).await;
    let only_first = |node: &mut SessionContext| node.seeds.retain(|replica, _| *replica == 1);
    let node = fixture.node_with(only_first);
    let mut link = fixture.welcome(1).await;
    let second = BTreeMap::from([(2, fixture.listeners[1].local_addr().unwrap())]);
    let scheduler_list = |as_of, addresses: &BTreeMap<u64, SocketAddr>| {
        let (incarnation, addresses) = (Incarnation(0), addresses.clone());
        let revoked = Arc::default();
        FromScheduler::Schedulers(Schedulers { cell: CELL, incarnation, as_of, addresses, revoked })
    };
    link.send(&scheduler_list(5, &second)).await.unwrap();
    // An outdated list from an earlier leader must not replace the newer list.
    link.send(&scheduler_list(4, &BTreeMap::from([(3, "127.0.0.1:1".parse().unwrap())])))
        .await
        .unwrap();
    let saved = async {
        while SCHEDULERS.load(fixture.directory.path()).unwrap().is_none() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(DEADLINE, saved).await.expect("the scheduler list is saved");
    drop(link);
    let _link = fixture.welcome(2).await;
    node.session.send(Die).await.unwrap();
    let _again = fixture.node_with(only_first);
    fixture.welcome(2).await;
}

#[actix_rt::test]
async fn node_retries_after_refused_registration() {
    let fixture = Fixture::new(1).await;
    let _node = fixture.node();
    let (mut link, _) = fixture.accept_node(1).await;
    let refused = FromScheduler::Refused { reason: "no cluster named `main`".into() };
    link.send(&refused).await.unwrap();
    fixture.welcome(1).await;
}

#[actix_rt::test]
async fn node_does_not_register_with_non_scheduler_peer() {
    let mut fixture = Fixture::new(1).await;
    fixture.scheduler = tls(&fixture.authority, &fixture.directory, Role::Client, "someone");
    let _node = fixture.node();
    let (tcp, _) = fixture.listeners[0].accept().await.unwrap();
    let accepted = fixture.scheduler.accept(tcp, &[Role::Node]).await;
    let peer_hello = match accepted {
        Err(_) => None,
        Ok((mut link, _)) => link.hello(&link::hello()).await.ok(),
    };
    assert_eq!(peer_hello, None);
}

#[actix_rt::test]
async fn restored_cell_gets_roll_call_answer_before_assignments_apply() {
    let fixture = Fixture::new(1).await;
    let mut node = fixture.node();
    drop(fixture.welcome(1).await);
    assert!(matches!(next_orders(&mut node).await, AgentOrders::SessionLost));
    let (mut link, _) = fixture.accept_node(1).await;
    let welcome = |number| FromScheduler::Welcome {
        cell: CELL,
        incarnation: number,
        silent_after_ms: 600_000,
    };
    link.send(&welcome(Incarnation(5))).await.unwrap();
    assert!(matches!(next_orders(&mut node).await, AgentOrders::AnswerRoll));
    let full_assignment = update(None, &assignment(3, &[1]));
    link.send(&full_assignment).await.unwrap();
    assert!(node.reports.post(Report(vec![Fact::RollAnswered])));
    assert!(matches!(next(&mut link).await, FromNode::Report(_)));
    link.send(&FromScheduler::ReportKept { last: 1 }).await.unwrap();
    assert!(
        matches!(next(&mut link).await, FromNode::WholeWanted { .. }),
        "the assignment arrived before the roll call was answered"
    );
    link.send(&full_assignment).await.unwrap();
    assert_eq!(next(&mut link).await, FromNode::Obeyed { generation: Generation(3) });
    drop(link);
    // The node reconnects to a leader from before the restore, and to a cell without a recovery.
    for refused in [0, 6] {
        let (mut link, _) = fixture.accept_node(1).await;
        link.send(&welcome(Incarnation(refused))).await.unwrap();
        assert_eq!(
            link.receive::<FromNode>().await.unwrap_or(None),
            None,
            "the node must close the connection"
        );
    }
}

#[actix_rt::test]
async fn lease_watch_ends_with_session_but_lease_duration_persists() {
    use berth_model::availability::witness::LeaseWatch;
    let fixture = Fixture::new(1).await;
    let (contact, mut seen) = watch::channel(LeaderContact::default());
    let node = fixture.node_with(|context| context.contact = contact);
    let observations = Mailbox::new(&node.session, fixture.metrics.mailbox("session"));
    let mut wait_for_contact = async |wanted: fn(&LeaderContact) -> bool| {
        tokio::time::timeout(DEADLINE, seen.wait_for(wanted)).await.unwrap().unwrap().clone()
    };
    let mut link = fixture.welcome(1).await;
    wait_for_contact(|contact| contact.has_leader).await;
    observations.ask(SendObservations(FromNode::Usage(vec![]))).await.unwrap();
    let landmarks = vec!["192.0.2.1:53".to_owned()];
    let watch =
        LeaseWatch { lease_seconds: 30, landmarks: landmarks.clone(), ..LeaseWatch::default() };
    link.send(&FromScheduler::Watch(Box::new(watch))).await.unwrap();
    wait_for_contact(|contact| contact.watch.is_some()).await;
    observations.ask(SendObservations(FromNode::Sightings(vec![]))).await.unwrap();
    let mut message = next(&mut link).await;
    while !matches!(message, FromNode::Sightings(_) | FromNode::Usage(_)) {
        message = next(&mut link).await;
    }
    assert_eq!(
        message,
        FromNode::Sightings(vec![]),
        "no observations are sent before a watch is requested"
    );
    drop(link);
    let after = wait_for_contact(|contact| !contact.has_leader).await;
    assert_eq!(
        (after.watch, after.terms),
        (None, Some(WatchTerms { lease_seconds: 30, landmarks }))
    );
}
