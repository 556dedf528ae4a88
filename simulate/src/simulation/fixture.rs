//! The initial state of every simulation run: a few hosts on one shared datastore, a tenant with a
//! quota, a rule, and the shapes that clients request. It also defines the rules, volumes and
//! networks that are created later. Most cells are bootstrapped as this build does it, some as the
//! first release did.

use super::register::{REGISTER, REGISTER_NAME};
use crate::cell::{CLUSTER, ENDPOINT, ENDPOINT_NAME, facts, host_id};
use berth_model::cluster::host::DatastoreFacts;
use berth_model::command::{
    Bootstrap, CommandBody, NewContainer, NewImage, NewNetwork, NewRule, NewVolume,
};
use berth_model::container::{ContainerSpec, NetworkMode};
use berth_model::endpoint::EndpointDefaults;
use berth_model::image::ImageConfig;
use berth_model::network::{ADDRESSES_LABEL, ExternalNetwork, MTU, NETWORKS_LABEL, SWITCH_LABEL};
use berth_model::placement::rule::{HostSelector, Term};
use berth_model::volume::{DEFAULT_STORE, KNOWN, Mount, StorePlace, VOLUMES_LABEL};
use berth_model::{
    Bytes, CellId, ClusterId, ClusterPolicy, ContainerId, DatastoreId, Demand, FeatureLevel,
    HostFacts, HostId, ImageId, MilliCpus, NetworkId, Nic, Permille, PlacementSpec, Protocol,
    PublishedPort, Quota, Rates, Resources, RestartPolicy, RuleId, RuleKind, RuleSpec, Scope,
    Selector, Strength, Subnet, SwitchAddress, Timestamp, Trust, VolumeId, VolumeMount,
    VolumePlace, VolumeStore,
};
use berth_raft::Options;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

pub const HOSTS: u32 = 4;
/// The tenant's quota of container VMs and reservations.
pub const QUOTA: u32 = 14;
pub const CLUSTER_ID: ClusterId = ClusterId::from_bytes([1; 16]);
pub const DATASTORE: DatastoreId = DatastoreId::from_bytes([1; 16]);
const IMAGE: ImageId = ImageId::from_bytes([1; 32]);
/// Label for anti-affinity: two VMs with this label never share a host.
const ALONE: &str = "alone";
/// Label of the even-numbered hosts.
const FLASH: &str = "flash";
/// Number of distinct placement rules that the simulation can create. Rule 0 exists from the start.
pub const RULES: u64 = 4;
/// Volume names. A name can be reused once its volume has been removed.
pub const VOLUMES: [&str; 4] = ["data", "files", "cache", "queue"];
/// Network names. Each network has addresses for five container VMs. The last is an external
/// network.
pub const NETWORKS: [&str; 3] = ["front", "back", UPLINK];
/// Name of the uplink (physical network) that every host is connected to.
const UPLINK: &str = "lan";
/// One in this many simulated cells starts at the feature level of berth's first release, and stays
/// there until an operator raises the level.
const OLD_LEVEL_ONE_IN: u64 = 4;
/// The only replica that reports to the cell which feature level it supports. One report is enough,
/// because all simulated replicas run the same build.
pub const REPORTING_REPLICA: u64 = 1;

pub fn hosts() -> impl Iterator<Item = (HostId, HostFacts)> {
    (0..HOSTS).map(|number| (host_id(number), host(number)))
}

pub fn host(number: u32) -> HostFacts {
    let capacity = Resources { cpu: MilliCpus::whole(4), memory: Bytes::gib(4) };
    let mut facts = facts(format!("host-{number}"), capacity, Bytes::ZERO);
    let datastore = DatastoreFacts {
        name: "shared".to_owned(),
        capacity: Bytes::gib(100),
        free: Bytes::gib(100),
        class: String::new(),
        labels: BTreeMap::new(),
    };
    facts.datastores.insert(DATASTORE, datastore);
    facts.labels.insert(VOLUMES_LABEL.to_owned(), KNOWN.to_owned());
    facts.labels.insert(NETWORKS_LABEL.to_owned(), KNOWN.to_owned());
    let switch = SwitchAddress { address: address(number.into()), key: [number as u8; 32] };
    facts.labels.insert(SWITCH_LABEL.to_owned(), switch.to_string());
    facts.labels.insert(ADDRESSES_LABEL.to_owned(), format!("192.0.2.{number}"));
    facts.supply.networks.insert(UPLINK.to_owned());
    if number.is_multiple_of(2) {
        facts.labels.insert(FLASH.to_owned(), "yes".to_owned());
    }
    facts
}

pub fn policy() -> ClusterPolicy {
    ClusterPolicy {
        cpu_overcommit: Permille(1000),
        disk_overcommit: Permille(1000),
        ..ClusterPolicy::default()
    }
}

pub fn quota() -> Quota {
    Quota { containers: Some(QUOTA), ..Quota::default() }
}

/// Returns the rule with this number, which is below [`RULES`].
pub fn rule(number: u8) -> NewRule {
    let alone = Term::In(ALONE.to_owned(), BTreeSet::from(["yes".to_owned()]));
    let only = |term| Selector { terms: vec![term] };
    let scope = Scope::Host;
    let (name, selector, kind) = match number {
        0 => ("alone", only(alone), RuleKind::Apart { scope, unless_same: None }),
        1 => ("few", Selector::default(), RuleKind::AtMost { scope, count: 2 }),
        2 => {
            let within =
                HostSelector { labels: only(Term::Exists(FLASH.to_owned())), ..Default::default() };
            ("flash", only(alone), RuleKind::Hosts { within, not: false })
        }
        _ => {
            let others = only(Term::Absent(ALONE.to_owned()));
            ("shy", others, RuleKind::Away { scope, from: only(alone) })
        }
    };
    NewRule {
        id: RuleId::from_bytes([number + 1; 16]),
        name: name.to_owned(),
        spec: RuleSpec { selector, each: None, strength: Strength::Required, kind },
        labels: BTreeMap::new(),
    }
}

/// Returns the commands that set up the cell for this seed, in order. Each command is idempotent.
pub fn commands(seed: u64) -> Vec<CommandBody> {
    let defaults = EndpointDefaults::default();
    let bootstrap = Bootstrap {
        cell: CellId::from_bytes([1; 16]),
        clusters: vec![(CLUSTER_ID, CLUSTER.to_owned(), policy())],
        endpoints: vec![
            (ENDPOINT, ENDPOINT_NAME.to_owned(), defaults.clone()),
            (REGISTER, REGISTER_NAME.to_owned(), defaults.clone()),
        ],
    };
    let level = FeatureLevel::NEWEST;
    // Choose the cell's initial feature level from `seed / 2`. The seed's parity already selects
    // the Raft log backend, and the two choices must be independent.
    let founding = if (seed / 2).is_multiple_of(OLD_LEVEL_ONE_IN) {
        CommandBody::Bootstrap(bootstrap)
    } else {
        CommandBody::FoundCell { bootstrap, level }
    };
    vec![
        founding,
        CommandBody::ReplicaSpeaks {
            replica: REPORTING_REPLICA,
            newest: level,
            nodes: address(REPORTING_REPLICA),
            certified_at: Timestamp(0),
        },
        CommandBody::ConfigureEndpoint { id: ENDPOINT, defaults, quota: quota() },
        CommandBody::CreateRule(Box::new(rule(0))),
    ]
}

/// Returns the command that records the simulation's container image. A host must have reported the
/// datastore first.
pub fn image() -> CommandBody {
    CommandBody::RecordImage(Box::new(NewImage {
        id: IMAGE,
        references: vec!["busybox:latest".to_owned()],
        layers: Vec::new(),
        config: ImageConfig::default(),
        document: "{}".to_owned(),
        size: Bytes::mib(4),
        datastore: DATASTORE,
    }))
}

/// Returns the command that creates the volume store. A host must have reported the datastore
/// first, and the cell's feature level must support volumes.
pub fn store() -> CommandBody {
    let place = StorePlace::Datastore { datastore: DATASTORE, folder: ENDPOINT_NAME.to_owned() };
    CommandBody::SetVolumeStore {
        endpoint: ENDPOINT,
        label: DEFAULT_STORE.to_owned(),
        store: Some(Box::new(VolumeStore { place, capacity: Bytes::gib(1), quota: None })),
    }
}

pub fn volume(id: VolumeId, name: &str) -> CommandBody {
    CommandBody::CreateVolume(Box::new(NewVolume {
        id,
        name: name.to_owned(),
        store: DEFAULT_STORE.to_owned(),
        place: VolumePlace::Disk { datastore: DATASTORE, folder: ENDPOINT_NAME.to_owned() },
        size: Bytes::gib(1),
        options: BTreeMap::new(),
        labels: BTreeMap::new(),
        anonymous: false,
        epoch: None,
        snapshots: Vec::new(),
    }))
}

/// Returns the command that creates network `index` of [`NETWORKS`]. The first two bytes of `id`
/// choose the network's trust level and whether an external DHCP server assigns its addresses.
pub fn network(id: NetworkId, index: usize) -> CommandBody {
    let [trust_byte, dhcp_byte, ..] = *id.as_bytes();
    let uplink = NETWORKS[index].to_owned();
    let external = ExternalNetwork { uplink, dhcp: dhcp_byte.is_multiple_of(2), dns: Vec::new() };
    CommandBody::CreateNetwork(Box::new(NewNetwork {
        id,
        name: NETWORKS[index].to_owned(),
        subnet: Some(Subnet { address: Ipv4Addr::new(10, index as u8, 0, 0), prefix: 29 }),
        gateway: None,
        range: None,
        reserved: BTreeMap::new(),
        internal: false,
        mtu: MTU,
        options: BTreeMap::new(),
        labels: BTreeMap::new(),
        trust: Trust::ALL[usize::from(trust_byte) % Trust::ALL.len()],
        subnet6: None,
        outer: Some(external).filter(|external| external.uplink == UPLINK),
    }))
}

/// Returns a NIC that takes any free address.
pub fn nic(network: NetworkId) -> Nic {
    Nic {
        network,
        address: Ipv4Addr::UNSPECIFIED,
        fixed: false,
        mac: [0; 6],
        slot: 0,
        aliases: Vec::new(),
        links: Vec::new(),
        priority: 0,
        found: None,
        rates: Rates::default(),
        trust: None,
    }
}

/// Returns the address that an external DHCP server gives a NIC, if any. The server has few
/// addresses, and may give the same address to two NICs.
pub fn leased(nic: &Nic) -> Option<Ipv4Addr> {
    let network = nic.found.as_deref()?;
    let is_served = network.outer.as_ref().is_some_and(|external| external.dhcp);
    let first = u32::from(network.gateway) + 1;
    is_served.then(|| Ipv4Addr::from(first + u32::from(nic.mac[1] % 5)))
}

/// Returns a request for one of the two host ports that container VMs compete for.
pub fn port() -> PublishedPort {
    PublishedPort {
        protocol: Protocol::Tcp,
        port: 80,
        address: Ipv4Addr::UNSPECIFIED,
        among: (8000, 8001),
        taken: 0,
    }
}

fn labels(alone: bool) -> BTreeMap<String, String> {
    alone.then(|| (ALONE.to_owned(), "yes".to_owned())).into_iter().collect()
}

fn demand() -> Demand {
    Demand { cpu: MilliCpus::whole(1), memory: Bytes::mib(900), ..Demand::default() }
}

pub fn placement_spec(alone: bool) -> PlacementSpec {
    PlacementSpec { demand: demand(), labels: labels(alone) }
}

pub fn spec(alone: bool, mounts: Vec<VolumeMount>, restart: RestartPolicy) -> ContainerSpec {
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
        demand: Demand { disk: Bytes::gib(1), ..demand() },
        network: NetworkMode::Egress,
        auto_remove: false,
        volumes: mounts.into_iter().map(|mount| Mount::Volume(mount).text()).collect(),
        exposed_ports: Vec::new(),
        extra_hosts: Vec::new(),
        dns: Vec::new(),
        dns_search: Vec::new(),
        shm_size: Bytes::mib(64),
        labels: labels(alone),
        confinement: None,
        restart,
        health: None,
        log: Default::default(),
        docker_request: String::new(),
    }
}

pub fn container(id: ContainerId, spec: ContainerSpec) -> CommandBody {
    CommandBody::CreateContainer(Box::new(NewContainer {
        id,
        name: id.short(),
        spec,
        labels: BTreeMap::new(),
        reservation: None,
    }))
}

/// Returns a replica's nominal address. Nothing listens on it, because packets use the simulated
/// network.
pub fn address(replica: u64) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 7000 + replica as u16))
}

/// Returns a replica's Raft options, with small thresholds so that snapshots and state hash
/// comparisons are frequent.
pub fn options(id: u64) -> Options {
    let founders = 1..=super::world::FOUNDERS;
    // A replica that joins later starts without peers, and waits to be added to the group.
    let founds = founders.contains(&id);
    let peers = founders.filter(|_| founds).map(|id| (id, address(id))).collect();
    let mut options = Options::new(id, peers, address(id), PathBuf::new());
    options.snapshot_every = 60;
    options.snapshot_trailing = 15;
    options.hash_every = 8;
    options.log_memory_bytes = 4 << 10;
    options
}
