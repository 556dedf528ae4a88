//! The synthetic cell for benchmarks. The same seed gives the same cell.
//!
//! Clusters have up to 32 hosts that share two datastores, as is typical with shared storage. A
//! rack has 16 hosts, and a zone has 16 racks. All hosts have the same size, chosen so that the
//! container VMs fill a given share of them. Every second host has a label for local flash.

use crate::cell::{self, Cell};
use berth_model::SwitchAddress;
use berth_model::availability::FENCES_LABEL;
use berth_model::cluster::host::DatastoreFacts;
use berth_model::command::{NewContainer, NewImage};
use berth_model::container::device::DEVICES_LABEL;
use berth_model::container::{ContainerSpec, NetworkMode};
use berth_model::image::ImageConfig;
use berth_model::migration::{MIGRATES_LABEL, MIRRORS_LABEL, MOVES_DISKS_LABEL};
use berth_model::network::{ADDRESS_RANGES_LABEL, ADDRESSES_LABEL, NETWORKS_LABEL, SWITCH_LABEL};
use berth_model::volume::{KNOWN, VOLUMES_LABEL};
use berth_model::{
    Bytes, ClusterPolicy, ContainerId, DatastoreId, Demand, HostFacts, HostId, ImageId, MilliCpus,
    Permille, Resources, Strategy, Supply,
};
use rand::RngCore as _;
use rand::SeedableRng;
use rand::rngs::StdRng;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;

/// The levels of fault domains, outermost first.
pub const ZONE: &str = "zone";
pub const RACK: &str = "rack";
/// The storage class of each cluster's first datastore.
pub const FAST: &str = "fast";
/// The label that even-numbered hosts have, with the value `yes`.
pub const FLASH: &str = "flash";

pub const RACK_HOSTS: u32 = 16;
const ZONE_RACKS: u32 = 16;
/// Number of hosts per cluster.
const CLUSTER_HOSTS: u32 = 32;
/// Number of datastores that the hosts of one cluster share.
const CLUSTER_DATASTORES: u32 = 2;
pub const VM_OVERHEAD: Bytes = Bytes::mib(96);
pub const IMAGE: ImageId = ImageId::from_bytes([1; 32]);

/// Number of distinct VM sizes in the synthetic workload.
pub const SHAPES: u32 = 6;

/// The VM sizes of the synthetic workload, assigned to VMs in rotation. Each is thousandths of a
/// CPU, MiB of memory and GiB of disk.
const DEMANDS: [(u64, u64, u64); SHAPES as usize] = [
    (250, 128, 8),
    (500, 256, 8),
    (1000, 512, 8),
    (1000, 1024, 16),
    (2000, 2048, 16),
    (500, 512, 8),
];

/// The description of a synthetic cell.
#[derive(Clone, Debug)]
pub struct SyntheticCell {
    seed: u64,
    hosts: u32,
    /// Number of clusters. `None` derives it from the number of hosts.
    clusters: Option<u32>,
    capacity: Resources,
    datastore: Bytes,
    /// Whether hosts report a switch, and support for volumes, fences and migrations.
    is_equipped: bool,
}

impl SyntheticCell {
    /// Sizes the hosts so that `vms` container VMs take the fraction `fill` of the hosts' total
    /// memory. A host is never smaller than the largest VM, so with few VMs the actual fraction is
    /// lower.
    pub fn new(hosts: u32, vms: u32, fill: Permille, seed: u64) -> Self {
        let charges: Vec<Resources> =
            (0..vms.max(1)).map(|number| demand(number).charge(VM_OVERHEAD)).collect();
        let cpu: MilliCpus = charges.iter().map(|charge| charge.cpu).sum();
        let memory: Bytes = charges.iter().map(|charge| charge.memory).sum();
        let largest = charges.iter().map(|charge| charge.memory).max().unwrap_or_default();
        let each = |all: u64| {
            (all.saturating_mul(1000) / u64::from(fill.0.max(1))).div_ceil(u64::from(hosts.max(1)))
        };
        let capacity = Resources {
            cpu: MilliCpus(each(cpu.0).max(4000)),
            memory: Bytes(each(memory.0)).max(largest),
        };
        let disk: Bytes = (0..vms.max(1)).map(|number| demand(number).disk).sum();
        let datastore = Bytes(disk.0.max(Bytes::gib(64).0));
        Self { seed, hosts, clusters: None, capacity, datastore, is_equipped: false }
    }

    /// Divides the hosts evenly among this many clusters.
    pub fn with_clusters(self, clusters: u32) -> Self {
        Self { clusters: Some(clusters), ..self }
    }

    /// Gives each host a switch, and support for volumes, fences and migrations.
    pub fn equipped(self) -> Self {
        Self { is_equipped: true, ..self }
    }

    fn cluster_count(&self) -> u32 {
        self.clusters.unwrap_or(self.hosts.div_ceil(CLUSTER_HOSTS))
    }

    /// Returns the capacity of each host.
    pub fn capacity(&self) -> Resources {
        self.capacity
    }

    pub fn clusters(&self) -> Vec<(String, ClusterPolicy)> {
        let policy = cell::policy(Strategy::Spread);
        (0..self.cluster_count()).map(|number| (cluster_name(number), policy.clone())).collect()
    }

    pub fn hosts(&self) -> impl Iterator<Item = (HostId, HostFacts)> {
        (0..self.hosts).map(|number| (cell::host_id(number), self.facts(number)))
    }

    fn facts(&self, number: u32) -> HostFacts {
        let cluster = self.clusters.map_or(number / CLUSTER_HOSTS, |count| number % count);
        let datastores = (0..CLUSTER_DATASTORES).map(|which| {
            let facts = DatastoreFacts {
                name: format!("store-{cluster}-{which}"),
                capacity: self.datastore,
                free: self.datastore,
                class: if which == 0 { FAST.to_owned() } else { String::new() },
                labels: BTreeMap::new(),
            };
            (datastore_id(cluster, which), facts)
        });
        HostFacts {
            cluster: cluster_name(cluster),
            datastores: datastores.collect(),
            labels: labels(number)
                .into_iter()
                .chain(self.is_equipped.then(|| equipment(number)).into_iter().flatten())
                .collect(),
            supply: Supply { domain: domain(number), ..Supply::default() },
            ..cell::facts(format!("host-{number}"), self.capacity, VM_OVERHEAD)
        }
    }

    /// Returns the cell for in-memory benchmarks.
    pub fn cell(&self, strategy: Strategy) -> Cell {
        let clusters = self
            .clusters()
            .into_iter()
            .map(|(name, policy)| (name, ClusterPolicy { strategy, ..policy }));
        Cell { clusters: clusters.collect(), hosts: self.hosts().collect() }
    }

    /// Returns one record of the synthetic image per cluster, on the cluster's first datastore.
    pub fn images(&self) -> impl Iterator<Item = NewImage> {
        (0..self.cluster_count()).map(|cluster| image(datastore_id(cluster, 0)))
    }

    /// Returns the container VM with this number.
    pub fn container(&self, number: u32) -> NewContainer {
        NewContainer {
            id: self.container_id(number),
            name: format!("vm-{number}"),
            spec: spec(demand(number)),
            labels: BTreeMap::new(),
            reservation: None,
        }
    }

    pub fn container_id(&self, number: u32) -> ContainerId {
        let mut rng = StdRng::seed_from_u64(self.seed ^ (u64::from(number) << 32));
        ContainerId::random(&mut rng)
    }
}

/// Returns the record of the synthetic image on this datastore.
pub fn image(datastore: DatastoreId) -> NewImage {
    NewImage {
        id: IMAGE,
        references: vec!["bench:latest".to_owned()],
        layers: Vec::new(),
        config: ImageConfig::default(),
        document: "{}".to_owned(),
        size: Bytes::mib(4),
        datastore,
    }
}

fn domain(number: u32) -> Vec<(String, String)> {
    let rack = number / RACK_HOSTS;
    let zone = rack / ZONE_RACKS;
    vec![(ZONE.to_owned(), format!("zone-{zone}")), (RACK.to_owned(), format!("rack-{rack}"))]
}

fn labels(number: u32) -> BTreeMap<String, String> {
    let flash = number.is_multiple_of(2);
    flash.then(|| (FLASH.to_owned(), "yes".to_owned())).into_iter().collect()
}

/// Returns the labels that a real node reports. Each rack has a subnet of its own. Nothing connects
/// to these addresses.
fn equipment(number: u32) -> Vec<(String, String)> {
    let address =
        Ipv4Addr::from_bits(10 << 24 | (number / RACK_HOSTS) << 8 | (number % RACK_HOSTS + 1));
    let mut key = [0; 32];
    StdRng::seed_from_u64(number.into()).fill_bytes(&mut key);
    let switch = SwitchAddress { address: (address, 7950).into(), key };
    let features = [
        ADDRESS_RANGES_LABEL,
        DEVICES_LABEL,
        FENCES_LABEL,
        MIGRATES_LABEL,
        MIRRORS_LABEL,
        MOVES_DISKS_LABEL,
        NETWORKS_LABEL,
        berth_model::secret::SECRET_FILES_LABEL,
        berth_model::service::SERVICES_LABEL,
        VOLUMES_LABEL,
    ];
    let features = features.map(|label| (label, KNOWN.to_owned()));
    let addresses = [(SWITCH_LABEL, switch.to_string()), (ADDRESSES_LABEL, address.to_string())];
    features.into_iter().chain(addresses).map(|(name, value)| (name.to_owned(), value)).collect()
}

pub fn cluster_name(number: u32) -> String {
    format!("cluster-{number}")
}

fn datastore_id(cluster: u32, which: u32) -> DatastoreId {
    let mut bytes = [0; 16];
    bytes[..4].copy_from_slice(&(cluster * CLUSTER_DATASTORES + which + 1).to_be_bytes());
    DatastoreId::from_bytes(bytes)
}

/// Returns the demand of the container VM with this number.
pub fn demand(number: u32) -> Demand {
    let (cpu, memory, disk) = DEMANDS[number as usize % DEMANDS.len()];
    Demand {
        cpu: MilliCpus(cpu),
        memory: Bytes::mib(memory),
        disk: Bytes::gib(disk),
        ..Demand::default()
    }
}

pub fn spec(demand: Demand) -> ContainerSpec {
    ContainerSpec {
        image: IMAGE,
        image_reference: "bench:latest".to_owned(),
        entrypoint: Vec::new(),
        command: vec!["sleep".to_owned(), "infinity".to_owned()],
        environment: vec![
            "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin".into(),
        ],
        working_directory: "/".to_owned(),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_sized_for_target_fill_level_and_largest_vm() {
        let cell = SyntheticCell::new(10, 600, Permille(500), 1);
        let all: Bytes = (0..600).map(|n| demand(n).charge(VM_OVERHEAD).memory).sum();
        let (_, facts) = cell.hosts().next().unwrap();
        assert!(facts.capacity.memory.0 * 10 >= all.0 * 2);
        let (_, small) = SyntheticCell::new(100, 6, Permille(850), 1).hosts().next().unwrap();
        assert!(small.capacity.memory >= demand(4).charge(VM_OVERHEAD).memory);
    }

    #[test]
    fn datastores_are_shared_only_within_cluster() {
        let cell = SyntheticCell::new(40, 1, Permille(500), 1);
        let stores = |number: u32| cell.facts(number).datastores.into_keys().collect::<Vec<_>>();
        assert_eq!(stores(0), stores(31));
        assert!(stores(0).iter().all(|id| !stores(32).contains(id)));
        assert_eq!(cell.clusters().len(), 2);
        assert_eq!(cell.images().count(), 2);
    }

    #[test]
    fn container_ids_are_determined_by_seed() {
        let one = SyntheticCell::new(1, 1, Permille(500), 7);
        assert_eq!(one.container_id(3), one.clone().container_id(3));
        assert_ne!(one.container_id(3), one.container_id(4));
        assert_ne!(one.container_id(3), SyntheticCell::new(1, 1, Permille(500), 8).container_id(3));
    }
}
