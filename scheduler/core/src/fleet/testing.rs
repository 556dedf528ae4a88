//! A small cell for tests. It applies commands at increasing indexes and checks every invariant
//! after each.

#![allow(clippy::unwrap_used, reason = "a failure here fails the test")]

mod availability;
mod migrations;
mod networks;
pub mod services;
mod volumes;

pub use migrations::*;
pub use networks::*;
pub use volumes::*;

use super::{Fleet, format};
use berth_model::change::{Answer, Change};
use berth_model::cluster::ClusterPolicy;
use berth_model::cluster::datastore::DATASTORE_LABEL;
use berth_model::cluster::host::{Accelerator, DatastoreFacts};
use berth_model::command::{
    Bootstrap, Command, CommandBody, Decision, NewContainer, NewImage, NewRule, PlaceItem, Planned,
    Principal, Reserve, ReserveItem,
};
use berth_model::container::{ContainerSpec, NetworkMode};
use berth_model::endpoint::EndpointDefaults;
use berth_model::image::ImageConfig;
use berth_model::placement::rule::Term;
use berth_model::report::Fact;
use berth_model::{
    Bytes, CellId, ClusterId, ContainerId, DatastoreFault, DatastoreId, Demand, EndpointId, Epoch,
    Exit, FeatureLevel, GangId, HostFacts, HostId, IdempotencyKey, ImageId, MilliCpus, NumaNodes,
    Placement, PlacementSpec, Rejection, RequestId, ReservationId, Resources, RuleId, RuleKind,
    RuleSpec, Selector, Strength, Supply, Timestamp, VmState,
};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

pub const ENDPOINT: EndpointId = EndpointId::from_bytes([1; 16]);
pub const OTHER_ENDPOINT: EndpointId = EndpointId::from_bytes([2; 16]);
pub const CLUSTER: ClusterId = ClusterId::from_bytes([1; 16]);
pub const OTHER_CLUSTER: ClusterId = ClusterId::from_bytes([2; 16]);
pub const IMAGE: ImageId = ImageId::from_bytes([1; 32]);

pub fn host_id(n: u8) -> HostId {
    HostId::from_bytes([n; 16])
}

/// The address at which nodes connect to a replica.
pub fn nodes_of(replica: u64) -> SocketAddr {
    let port = u16::try_from(replica).expect("replica ids in tests fit into a port number");
    SocketAddr::from(([192, 0, 2, 1], port))
}

pub fn speaks(replica: u64, newest: FeatureLevel) -> CommandBody {
    let certified_at = Timestamp(1);
    CommandBody::ReplicaSpeaks { replica, newest, nodes: nodes_of(replica), certified_at }
}

pub fn store_id(n: u8) -> DatastoreId {
    DatastoreId::from_bytes([n; 16])
}

pub fn vm_id(n: u8) -> ContainerId {
    ContainerId::from_bytes([n; 32])
}

pub fn reservation_id(n: u8) -> ReservationId {
    ReservationId::from_bytes([n; 16])
}

pub fn exit(code: i32) -> Exit {
    Exit { code, oom_killed: false, error: String::new() }
}

pub struct Cell {
    pub fleet: Fleet,
    pub index: u64,
    pub time: u64,
    /// Index, time and encoding of every command, as stored in a log.
    pub log: Vec<(u64, u64, Vec<u8>)>,
}

/// The command that initialised a cell in the first release.
pub fn bootstrap() -> CommandBody {
    CommandBody::Bootstrap(first_objects())
}

/// The command that initialises a cell at the newest feature level.
pub fn found_cell() -> CommandBody {
    CommandBody::FoundCell { bootstrap: first_objects(), level: FeatureLevel::NEWEST }
}

/// Two clusters, `main` and `side`, without overcommit, and two endpoints.
fn first_objects() -> Bootstrap {
    let policy = ClusterPolicy {
        cpu_overcommit: berth_model::Permille(1000),
        disk_overcommit: berth_model::Permille(1000),
        ..ClusterPolicy::default()
    };
    Bootstrap {
        cell: CellId::from_bytes([9; 16]),
        clusters: vec![
            (CLUSTER, "main".to_owned(), policy.clone()),
            (OTHER_CLUSTER, "side".to_owned(), policy),
        ],
        endpoints: vec![
            (ENDPOINT, "default".to_owned(), EndpointDefaults::default()),
            (OTHER_ENDPOINT, "other".to_owned(), EndpointDefaults::default()),
        ],
    }
}

/// Facts of a host with 4 CPUs, 4 GiB of memory, and datastores of 100 GiB each.
pub fn facts(n: u8, cluster: &str, datastores: &[u8]) -> HostFacts {
    HostFacts {
        name: format!("host-{n}"),
        cluster: cluster.to_owned(),
        capacity: Resources { cpu: MilliCpus::whole(4), memory: Bytes::gib(4) },
        accelerator: Accelerator::Simulated,
        vm_overhead: Bytes::ZERO,
        datastores: datastores
            .iter()
            .map(|n| {
                let facts = DatastoreFacts {
                    name: format!("store-{n}"),
                    capacity: Bytes::gib(100),
                    free: Bytes::gib(90),
                    class: String::new(),
                    labels: BTreeMap::new(),
                };
                (store_id(*n), facts)
            })
            .collect(),
        stream_address: "127.0.0.1:1".to_owned(),
        boot_id: "boot".to_owned(),
        kernel: "linux".to_owned(),
        hypervisor: "simulated".to_owned(),
        build: "0".to_owned(),
        labels: BTreeMap::new(),
        supply: Supply::default(),
    }
}

/// The host label with which a node reports `fault` on one of the datastores that [`facts`]
/// creates.
pub fn problem_label(datastore: u8, fault: DatastoreFault) -> (String, String) {
    (format!("{DATASTORE_LABEL}store-{datastore}"), fault.name().to_owned())
}

/// An unpinned demand for one CPU, the 1 GiB memory class and a 10 GiB disk.
pub fn demand() -> Demand {
    Demand {
        cpu: MilliCpus::whole(1),
        memory: Bytes::mib(512),
        disk: Bytes::gib(10),
        ..Demand::default()
    }
}

pub fn spec(demand: Demand) -> ContainerSpec {
    ContainerSpec {
        image: IMAGE,
        image_reference: "busybox:latest".to_owned(),
        entrypoint: Vec::new(),
        command: vec!["true".to_owned()],
        environment: Vec::new(),
        working_directory: String::new(),
        user: String::new(),
        hostname: String::new(),
        domain_name: String::new(),
        tty: false,
        open_stdin: false,
        stdin_once: false,
        stop_signal: 15,
        stop_timeout_seconds: None,
        demand,
        network: NetworkMode::Egress,
        auto_remove: false,
        volumes: Vec::new(),
        exposed_ports: Vec::new(),
        extra_hosts: Vec::new(),
        dns: Vec::new(),
        dns_search: Vec::new(),
        shm_size: Bytes::mib(64),
        labels: BTreeMap::new(),
        confinement: None,
        restart: Default::default(),
        health: None,
        log: Default::default(),
        docker_request: String::new(),
    }
}

pub fn new_container(n: u8, spec: ContainerSpec) -> CommandBody {
    CommandBody::CreateContainer(Box::new(NewContainer {
        id: vm_id(n),
        name: format!("vm-{n}"),
        spec,
        labels: BTreeMap::new(),
        reservation: None,
    }))
}

pub fn new_image(references: &[&str], datastore: u8) -> CommandBody {
    CommandBody::RecordImage(Box::new(NewImage {
        id: IMAGE,
        layers: Vec::new(),
        references: references.iter().map(|text| (*text).to_owned()).collect(),
        config: ImageConfig::default(),
        document: "{}".to_owned(),
        size: Bytes::mib(4),
        datastore: store_id(datastore),
    }))
}

pub fn command(endpoint: EndpointId, body: CommandBody) -> Command {
    Command::new(Principal::Local, endpoint, RequestId::from_bytes([3; 16]), body)
}

/// An item for a `Reserve` command: reservation `n` at `place`, using the first placement spec that
/// the command lists.
pub fn reserve_item(n: u8, place: Placement) -> ReserveItem {
    let id = reservation_id(n);
    ReserveItem { id, wish: 0, endpoint: ENDPOINT, place, hold_ms: None, victims: Vec::new() }
}

/// Parses labels from text of the form `a=x,b=y`.
pub fn labels(text: &str) -> BTreeMap<String, String> {
    let pairs = text.split(',').filter_map(|pair| pair.split_once('='));
    pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// A placement spec with these labels and no disks.
pub fn placement_spec(labels: &str) -> PlacementSpec {
    let demand = Demand { disk: Bytes::ZERO, ..demand() };
    PlacementSpec { demand, labels: self::labels(labels) }
}

/// A placement on `host`, without disks.
pub fn on(host: u8) -> Placement {
    Placement { host: host_id(host), numa: NumaNodes::NONE, delta: None, disks: Vec::new() }
}

pub fn selector(labels: &str) -> Selector {
    let terms = self::labels(labels).into_iter();
    Selector { terms: terms.map(|(name, value)| Term::In(name, [value].into())).collect() }
}

/// Creates a required rule that selects `labels`.
pub fn rule(n: u8, labels: &str, kind: RuleKind) -> CommandBody {
    let strength = Strength::Required;
    CommandBody::CreateRule(Box::new(NewRule {
        id: RuleId::from_bytes([n; 16]),
        name: format!("rule-{n}"),
        spec: RuleSpec { selector: selector(labels), each: None, strength, kind },
        labels: BTreeMap::new(),
    }))
}

impl Default for Cell {
    fn default() -> Self {
        Self::new()
    }
}

impl Cell {
    /// Raises the feature level, as if the only replica had announced support for it.
    pub fn raise_level(&mut self, to: FeatureLevel) {
        self.apply(speaks(1, to)).unwrap();
        self.apply(CommandBody::RaiseLevel { to, replicas: vec![1] }).unwrap();
    }

    pub fn empty() -> Cell {
        Cell { fleet: Fleet::default(), index: 0, time: 1_000_000, log: Vec::new() }
    }

    /// An initialised cell without hosts.
    pub fn new() -> Cell {
        let mut cell = Cell::empty();
        assert_eq!(cell.apply(bootstrap()), Ok(Change::Bootstrapped));
        cell
    }

    /// A cell with `hosts` hosts in cluster `main`. All reach datastore 100, which holds the image.
    pub fn shared(hosts: u8) -> Cell {
        let mut cell = Cell::new();
        for n in 1..=hosts {
            cell.host(n, facts(n, "main", &[100]));
        }
        if hosts > 0 {
            cell.apply(new_image(&["busybox:latest"], 100)).unwrap();
        }
        cell
    }

    pub fn host(&mut self, n: u8, facts: HostFacts) {
        self.apply(CommandBody::HostSeen { host: host_id(n), facts: Box::new(facts) }).unwrap();
    }

    pub fn apply(&mut self, body: CommandBody) -> Answer {
        self.apply_command(command(ENDPOINT, body))
    }

    pub fn apply_with_key(&mut self, key: u8, body: CommandBody) -> Answer {
        let key = Some(IdempotencyKey::from_bytes([key; 16]));
        self.apply_command(Command { key, ..command(ENDPOINT, body) })
    }

    pub fn apply_command(&mut self, command: Command) -> Answer {
        self.index += 1;
        self.time += 1;
        self.log.push((self.index, self.time, format::encode_command(&command)));
        let answer = self.fleet.apply(self.index, Timestamp(self.time), command);
        self.fleet.check_invariants().unwrap();
        answer
    }

    pub fn place(&mut self, n: u8, decision: Decision) -> Result<ContainerId, Rejection> {
        let items = vec![PlaceItem { container: vm_id(n), decision }];
        match self.apply(CommandBody::Place { planned: Planned { at: self.index, by: 0 }, items }) {
            Ok(Change::Placed { mut items }) => items.remove(0),
            other => panic!("{other:?}"),
        }
    }

    /// Creates a reservation for `ENDPOINT` that never expires.
    pub fn reserve(
        &mut self,
        n: u8,
        spec: PlacementSpec,
        place: Placement,
    ) -> Result<ReservationId, Rejection> {
        let item = reserve_item(n, place);
        self.reserve_all(vec![spec], vec![item], None).remove(0)
    }

    pub fn reserve_all(
        &mut self,
        specs: Vec<PlacementSpec>,
        items: Vec<ReserveItem>,
        gang: Option<GangId>,
    ) -> Vec<Result<ReservationId, Rejection>> {
        let specs = specs.into_iter().map(Arc::new).collect();
        let reserve =
            Reserve { planned: Planned { at: self.index, by: 0 }, wishes: specs, items, gang };
        match self.apply(CommandBody::Reserve(Box::new(reserve))) {
            Ok(Change::Reserved { items }) => items,
            other => panic!("{other:?}"),
        }
    }

    /// Creates container VM `n` on datastore `store`.
    pub fn create(&mut self, n: u8, store: u8, demand: Demand) {
        self.create_spec(n, store, spec(demand));
    }

    pub fn create_spec(&mut self, n: u8, store: u8, spec: ContainerSpec) {
        if self.fleet.image(ENDPOINT, IMAGE).is_none() {
            self.apply(new_image(&[], 100)).unwrap();
        }
        self.apply(new_container(n, spec)).unwrap();
        self.place(n, Decision::Datastore(store_id(store))).unwrap();
    }

    /// Places container VM `n` on `host`, creating it first if needed. The VM is left in
    /// `Starting`.
    pub fn start(&mut self, n: u8, host: u8) -> Epoch {
        if self.fleet.container(vm_id(n)).is_none() {
            self.create(n, 100, demand());
        }
        self.apply(CommandBody::StartContainer { id: vm_id(n) }).unwrap();
        let before = self.fleet.container(vm_id(n)).unwrap().epoch;
        let epoch = self.fleet.incarnation().epoch_after(before);
        self.place(n, Decision::Host { host: host_id(host), epoch }).unwrap();
        epoch
    }

    /// Starts container VM `n` on `host`, and reports it as running.
    pub fn run(&mut self, n: u8, host: u8) -> Epoch {
        let epoch = self.start(n, host);
        self.started(n, host, epoch);
        epoch
    }

    pub fn started(&mut self, n: u8, host: u8, epoch: Epoch) -> Change {
        let started_at = Timestamp(self.time);
        self.observe(host, Fact::VmStarted { container: vm_id(n), epoch, started_at })
    }

    pub fn exited(&mut self, n: u8, host: u8, epoch: Epoch, code: i32) -> Change {
        let finished_at = Timestamp(self.time);
        let exit = exit(code);
        self.observe(host, Fact::VmExited { container: vm_id(n), epoch, exit, finished_at })
    }

    pub fn discarded(&mut self, n: u8, host: u8) -> Change {
        self.observe(host, Fact::Discarded { container: vm_id(n) })
    }

    pub fn observe(&mut self, host: u8, fact: Fact) -> Change {
        self.apply(CommandBody::Observe { host: host_id(host), facts: vec![fact] }).unwrap()
    }

    pub fn state(&self, n: u8) -> VmState {
        self.fleet.container(vm_id(n)).expect("container VM").state.clone()
    }

    /// The name of the VM's state, or `gone` if it does not exist.
    pub fn state_name(&self, n: u8) -> &'static str {
        self.fleet.container(vm_id(n)).map_or("gone", |vm| vm.state.name())
    }
}
