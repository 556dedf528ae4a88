//! Collects the host's identity, capacity and capabilities, which the node reports to the leader.
//! Blocks on datastores.
//!
//! Guarantees:
//! - An unchanged host yields identical facts, so only changes are reported.
//! - A configured value overrides the detected one without verification.

mod addresses;

use crate::keeper::decide::LeaseState;
use crate::networks::Networks;
use crate::options::Settings;
use berth_metrics::node::NodeMetrics;
use berth_model::availability::{FENCES_LABEL, FENCES_STRONG, FENCES_WEAK};
use berth_model::cluster::cpu::{CPU_LEVEL_LABEL, CPU_VENDOR_LABEL};
use berth_model::cluster::datastore::DATASTORE_LABEL;
use berth_model::cluster::host::{Accelerator, HostFacts, NumaNode, NumaNodes, Supply};
use berth_model::container::device::DEVICES_LABEL;
use berth_model::container::disk_limits::DISK_LIMITS_LABEL;
use berth_model::disk_copy::COPIES_DISKS_LABEL;
use berth_model::docker_socket::DOCKER_SOCKET_LABEL;
use berth_model::file_disk::FILE_DISKS_LABEL;
use berth_model::files::{CP_WHILE_STOPPED_LABEL, FILES_LABEL, WATCHERS_LABEL};
use berth_model::migration::{MIGRATES_LABEL, MIRRORS_LABEL, MOVES_DISKS_LABEL};
use berth_model::monitoring::METRICS_LABEL;
use berth_model::network::{
    ADDRESS_RANGES_LABEL, ADDRESSES_LABEL, CONNECTIONS_RESET_LABEL, NETWORKS_LABEL,
    OWN_PORTS_LABEL, RESETS_CONNECTIONS_LABEL, SWITCH_LABEL, VXLAN_LABEL,
};
use berth_model::recovery::KEEPS_DISKS_LABEL;
use berth_model::secret::SECRET_FILES_LABEL;
use berth_model::self_check::CHECKS_LABEL;
use berth_model::service::SERVICES_LABEL;
use berth_model::shared_volume::SHARED_VOLUMES_LABEL;
use berth_model::volume::{BACKUPS_LABEL, KNOWN, VOLUMES_LABEL};
use berth_model::{Bytes, MilliCpus, Resources};
use berth_node_base::clock::SIMULATED_BOOT_FILE;
use berth_node_base::topology::Topology;
use berth_node_datastore::{DatastoreCheck, Registrar, locks};
use berth_node_hypervisor::GuestCpu;
pub use berth_node_hypervisor::overhead;
use berth_node_switch::SwitchInfo;
use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::Path;
use tokio::sync::watch;

#[doc(hidden)]
pub use crate::compat::in_facts::*;

/// Properties of this host that do not change while the node runs.
pub struct StaticHostFacts {
    pub accelerator: Accelerator,
    pub cpu: Option<GuestCpu>,
    /// Name and version of the hypervisor.
    pub hypervisor: String,
    /// Live migration compatibility string. Hosts with equal strings can migrate VMs to each other.
    pub compatibility: String,
    /// `address:port` that schedulers dial for streams.
    pub stream_address: String,
    pub metrics_address: std::net::SocketAddr,
    /// Whether this host can enforce CPU weights between container VMs.
    pub shares: bool,
    pub networks: Networks,
    pub guard: FencingSafeguards,
}

/// The status of the safeguards (watchdog, leases, disk locks) that keep a fenced run on this host
/// from writing to its disks while its replacement runs elsewhere.
#[derive(Clone)]
pub struct FencingSafeguards {
    /// Whether the keeper reports that a watchdog resets this host if the keeper cannot apply a
    /// fence in time.
    pub is_strong: watch::Receiver<bool>,
    /// The keeper's late or lost leases, keyed by datastore name.
    pub late: watch::Receiver<BTreeMap<String, LeaseState>>,
    pub locks: watch::Receiver<locks::LockProbeResults>,
}

/// Collects the facts of this host.
pub struct FactsCollector {
    settings: Settings,
    static_facts: StaticHostFacts,
    registrar: Registrar,
    metrics: NodeMetrics,
    /// The last information reported by the host's switch process. It stays valid while the node is
    /// briefly disconnected from the switch, because the switch keeps running.
    switch: Option<SwitchInfo>,
}

/// A kernel file that describes this host could not be read.
#[derive(Debug, thiserror::Error)]
#[error("cannot read {path} on this host")]
pub struct FactsError {
    path: &'static str,
    #[source]
    source: io::Error,
}

impl FencingSafeguards {
    /// Waits until any of the safeguards changes.
    pub async fn changed(&mut self) {
        tokio::select! {
            Ok(()) = self.is_strong.changed() => {}
            Ok(()) = self.late.changed() => {}
            Ok(()) = self.locks.changed() => {}
            else => std::future::pending().await,
        }
    }

    fn has_lapsed(&self, datastore: &str) -> bool {
        self.late.borrow().get(datastore) == Some(&LeaseState::Gone)
    }

    fn add_labels(&self, labels: &mut BTreeMap<String, String>) {
        let locks = self.locks.borrow().clone();
        locks.iter().for_each(|(datastore, found)| found.write_labels(labels, datastore));
        let is_strong = *self.is_strong.borrow() && !locks.values().any(|found| found.are_broken());
        let fences = if is_strong { FENCES_STRONG } else { FENCES_WEAK };
        labels.insert(FENCES_LABEL.to_owned(), fences.to_owned());
    }
}

impl FactsCollector {
    pub fn new(
        settings: Settings,
        static_facts: StaticHostFacts,
        registrar: Registrar,
        metrics: NodeMetrics,
    ) -> FactsCollector {
        FactsCollector { settings, static_facts, registrar, metrics, switch: None }
    }

    pub fn gather(&mut self) -> Result<HostFacts, FactsError> {
        let survey = self.registrar.survey_with(|name| self.static_facts.guard.has_lapsed(name));
        let settings = &self.settings;
        let mut labels = settings.labels.clone();
        for DatastoreCheck { datastore, took, space, trouble: error } in &survey.looks {
            self.metrics.datastore_is(datastore, took.as_secs_f64(), *space);
            if let Some(error) = error {
                labels.insert(format!("{DATASTORE_LABEL}{datastore}"), error.name().to_owned());
            }
        }
        let capacity = capacity(settings)?;
        labels.insert(VOLUMES_LABEL.to_owned(), KNOWN.to_owned());
        labels.insert(DEVICES_LABEL.to_owned(), KNOWN.to_owned());
        labels.insert(SHARED_VOLUMES_LABEL.to_owned(), KNOWN.to_owned());
        labels.insert(FILES_LABEL.to_owned(), KNOWN.to_owned());
        labels.insert(DISK_LIMITS_LABEL.to_owned(), KNOWN.to_owned());
        labels.insert(CP_WHILE_STOPPED_LABEL.to_owned(), KNOWN.to_owned());
        labels.insert(WATCHERS_LABEL.to_owned(), KNOWN.to_owned());
        labels.insert(FILE_DISKS_LABEL.to_owned(), KNOWN.to_owned());
        labels.insert(SECRET_FILES_LABEL.to_owned(), KNOWN.to_owned());
        labels.insert(DOCKER_SOCKET_LABEL.to_owned(), KNOWN.to_owned());
        labels.insert(KEEPS_DISKS_LABEL.to_owned(), KNOWN.to_owned());
        labels.insert(CHECKS_LABEL.to_owned(), KNOWN.to_owned());
        labels.insert(COPIES_DISKS_LABEL.to_owned(), KNOWN.to_owned());
        labels.insert(METRICS_LABEL.to_owned(), self.static_facts.metrics_address.to_string());
        if let Some(GuestCpu { level, vendor }) = self.static_facts.cpu.clone() {
            labels.insert(CPU_LEVEL_LABEL.to_owned(), level.to_string());
            labels.extend(vendor.map(|vendor| (CPU_VENDOR_LABEL.to_owned(), vendor)));
        }
        labels.insert(MIGRATES_LABEL.to_owned(), self.static_facts.compatibility.clone());
        if self.static_facts.accelerator != Accelerator::Simulated {
            labels.insert(MIRRORS_LABEL.to_owned(), KNOWN.to_owned());
            labels.insert(MOVES_DISKS_LABEL.to_owned(), KNOWN.to_owned());
        }
        self.static_facts.guard.add_labels(&mut labels);
        self.switch = self.static_facts.networks.switch_info().or(self.switch.take());
        self.add_network_labels(&mut labels);
        for store in &settings.backup_stores {
            labels.insert(format!("{BACKUPS_LABEL}{}", store.name), KNOWN.to_owned());
        }
        Ok(HostFacts {
            name: settings.host_name.clone(),
            cluster: settings.cluster.clone(),
            capacity,
            accelerator: self.static_facts.accelerator,
            vm_overhead: overhead(self.static_facts.accelerator),
            datastores: survey.facts,
            stream_address: self.static_facts.stream_address.clone(),
            boot_id: read("/proc/sys/kernel/random/boot_id")?
                + &std::fs::read_to_string(settings.run_directory.join(SIMULATED_BOOT_FILE))
                    .unwrap_or_default(),
            kernel: read("/proc/sys/kernel/osrelease")?,
            hypervisor: self.static_facts.hypervisor.clone(),
            build: berth_node_base::BUILD.to_owned(),
            labels,
            supply: self.supply(capacity)?,
        })
    }

    /// Adds the host labels that let other hosts reach this host's containers, and that list the
    /// ports and addresses that the host itself uses.
    fn add_network_labels(&self, labels: &mut BTreeMap<String, String>) {
        let mut own_ports = self.static_facts.networks.reserved();
        let mut publishing = None;
        if let Some(introduction) = &self.switch {
            let SwitchInfo { switch, vxlan, own_ports: switch_ports, publish_namespace, .. } =
                introduction;
            own_ports.extend(switch_ports);
            publishing = publish_namespace.as_deref();
            if let Some(address) = switch {
                labels.insert(NETWORKS_LABEL.to_owned(), KNOWN.to_owned());
                labels.insert(ADDRESS_RANGES_LABEL.to_owned(), KNOWN.to_owned());
                labels.insert(SWITCH_LABEL.to_owned(), address.to_string());
                if introduction.resets_connections {
                    labels.insert(RESETS_CONNECTIONS_LABEL.to_owned(), KNOWN.to_owned());
                    let count = self.static_facts.networks.connections_reset();
                    labels.extend(
                        count.map(|it| (CONNECTIONS_RESET_LABEL.to_owned(), it.to_string())),
                    );
                }
                if introduction.has_services {
                    labels.insert(SERVICES_LABEL.to_owned(), KNOWN.to_owned());
                }
            }
            if let Some(vxlan) = vxlan {
                labels.insert(VXLAN_LABEL.to_owned(), vxlan.to_string());
            }
        }
        labels.insert(OWN_PORTS_LABEL.to_owned(), comma_separated(own_ports));
        labels.insert(ADDRESSES_LABEL.to_owned(), comma_separated(addresses::known(publishing)));
    }

    fn supply(&self, capacity: Resources) -> Result<Supply, FactsError> {
        let settings = &self.settings;
        let topology = Topology::here()
            .map_err(|source| FactsError { path: berth_node_base::topology::SYSTEM, source })?;
        let numa = if settings.numa.is_empty() {
            numa_nodes(&topology, capacity)
        } else {
            settings.numa.clone()
        };
        Ok(Supply {
            cores: topology.cores,
            threads: topology.threads,
            numa,
            domain: settings.domain.clone(),
            networks: settings.networks.clone(),
            resources: settings.resources.clone(),
            shares: self.static_facts.shares,
        })
    }
}

fn comma_separated(values: impl IntoIterator<Item = impl ToString>) -> String {
    let texts: Vec<String> = values.into_iter().map(|value| value.to_string()).collect();
    texts.join(",")
}

/// Returns the CPU and memory of this host that container VMs may use.
pub fn capacity(settings: &Settings) -> Result<Resources, FactsError> {
    let cpu = match settings.cpu {
        Some(cpu) => cpu,
        None => {
            MilliCpus::whole(std::thread::available_parallelism().map_or(1, |n| n.get() as u64))
        }
    };
    let memory = match settings.memory {
        Some(memory) => memory,
        None => total_memory(&read("/proc/meminfo")?).ok_or(FactsError {
            path: "/proc/meminfo",
            source: io::ErrorKind::InvalidData.into(),
        })?,
    };
    Ok(Resources {
        cpu: cpu.saturating_sub(settings.reserve_cpu),
        memory: memory.saturating_sub(settings.reserve_memory),
    })
}

/// Splits `capacity` among the NUMA nodes in proportion to their CPUs and memory, so that every
/// node contributes to the resources reserved for the host itself. Rounding remainders belong to no
/// node. Nodes without CPUs or memory are omitted, because a VM cannot be bound to them.
fn numa_nodes(topology: &Topology, capacity: Resources) -> Vec<NumaNode> {
    let processors: u64 = topology.nodes.iter().map(|node| node.processors.len() as u64).sum();
    let memory: Bytes = topology.nodes.iter().map(|node| node.memory).sum();
    let share = |whole: u64, part: u64, all: u64| {
        let share = u128::from(whole) * u128::from(part) / u128::from(all.max(1));
        u64::try_from(share).unwrap_or(whole)
    };
    let bound = topology.nodes.iter().filter(|node| node.can_bind()).take(NumaNodes::MAX);
    bound
        .map(|node| NumaNode {
            id: node.id,
            capacity: Resources {
                cpu: MilliCpus(share(capacity.cpu.0, node.processors.len() as u64, processors)),
                memory: Bytes(share(capacity.memory.0, node.memory.0, memory.0)),
            },
        })
        .collect()
}

fn total_memory(meminfo: &str) -> Option<Bytes> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(Bytes::kib(kib))
}

fn read(path: &'static str) -> Result<String, FactsError> {
    let text = fs::read_to_string(Path::new(path));
    text.map(|text| text.trim().to_owned()).map_err(|source| FactsError { path, source })
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_node_base::clock::boot_id;
    use berth_node_base::topology::Node;

    #[test]
    fn total_memory_is_parsed_from_meminfo() {
        let text = "MemTotal:       24691228 kB\nMemFree:        20000000 kB\n";
        assert_eq!(total_memory(text), Some(Bytes::kib(24_691_228)));
        assert_eq!(total_memory("MemTotal: much\n"), None);
        assert!(total_memory(&read("/proc/meminfo").unwrap()).unwrap() > Bytes::mib(64));
    }

    fn node(id: u16, processors: std::ops::Range<usize>, memory: Bytes) -> Node {
        Node { id, processors: processors.collect(), memory }
    }

    #[test]
    fn numa_node_gets_proportional_share_of_capacity() {
        let nodes = vec![
            node(0, 0..2, Bytes::gib(3)),
            node(1, 2..8, Bytes::gib(3)),
            node(2, 0..0, Bytes::gib(2)),
        ];
        let topology = Topology { cores: 4, threads: 8, nodes };
        // Half of the topology's 8 GiB and 8 CPUs is reserved for the host, which leaves this
        // capacity for VMs.
        let capacity = Resources { cpu: MilliCpus(4000), memory: Bytes::gib(4) };
        let shares = numa_nodes(&topology, capacity);
        let of = |cpu, memory| Resources { cpu: MilliCpus(cpu), memory: Bytes::mib(memory) };
        assert_eq!(shares[0], NumaNode { id: 0, capacity: of(1000, 1536) });
        assert_eq!(shares[1], NumaNode { id: 1, capacity: of(3000, 1536) });
        assert_eq!(shares.len(), 2, "a NUMA node without CPUs is omitted");
    }

    #[test]
    fn single_numa_node_gets_all_capacity_and_empty_topology_none() {
        let capacity = Resources { cpu: MilliCpus(1500), memory: Bytes::mib(700) };
        let mut topology = Topology { cores: 1, threads: 1, nodes: vec![] };
        assert_eq!(numa_nodes(&topology, capacity), []);
        topology.nodes.push(node(3, 0..1, Bytes::gib(1)));
        assert_eq!(numa_nodes(&topology, capacity), [NumaNode { id: 3, capacity }]);
    }

    #[test]
    fn boot_id_is_stable_uuid() {
        assert_eq!(boot_id().unwrap(), boot_id().unwrap());
        assert_eq!(boot_id().unwrap().len(), 36);
    }
}
