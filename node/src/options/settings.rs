//! Validated options, in the units and types that the node's components use.

use super::{
    BackupStoreOptions, CloneOptions, DeadlineOptions, GuestEgress, HypervisorKind, NetworkDriver,
    Options,
};
use berth_model::cluster::host::NumaNode;
use berth_model::{Bytes, HostId, MilliCpus, Resources, Subnet};
use berth_node_base::limits::Limits;
use berth_node_base::syslog::SyslogOptions;
use berth_node_datastore::{DatastoreOptions, RegistrarOptions};
use berth_node_hypervisor::Deadlines;
use berth_node_hypervisor::qemu::AcceleratorChoice;
use berth_node_images::registry::RegistryOptions;
use berth_wire::tls::TlsFiles;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

/// The node's validated options.
#[derive(Clone, Debug)]
pub struct Settings {
    pub host: HostId,
    pub host_name: String,
    pub cluster: String,
    /// The fault domain as `(level, name)` pairs, outermost first.
    pub domain: Vec<(String, String)>,
    pub networks: BTreeSet<String>,
    pub labels: BTreeMap<String, String>,
    pub resources: BTreeMap<String, u64>,
    pub schedulers: BTreeMap<u64, SocketAddr>,
    pub tls: TlsFiles,
    pub stream_listen: SocketAddr,
    /// Address that schedulers dial for streams. `None` means the listener's own address.
    pub stream_advertise: Option<String>,
    pub metrics_listen: SocketAddr,
    pub run_directory: PathBuf,
    pub state_directory: PathBuf,
    pub datastores: Vec<DatastoreOptions>,
    pub backup_stores: Vec<BackupStoreOptions>,
    pub assets_directory: PathBuf,
    pub qemu: PathBuf,
    pub qemu_img: PathBuf,
    pub qemu_storage_daemon: PathBuf,
    pub mkfs: PathBuf,
    pub hypervisor: HypervisorKind,
    pub accelerator: AcceleratorChoice,
    pub deadlines: Deadlines,
    pub cpu: Option<MilliCpus>,
    pub memory: Option<Bytes>,
    /// NUMA nodes for the simulated hypervisor. If empty, the host's own nodes are used.
    pub numa: Vec<NumaNode>,
    pub reserve_cpu: MilliCpus,
    pub reserve_memory: Bytes,
    pub guest_egress: GuestEgress,
    pub closed: BlockedDestinations,
    pub network_driver: NetworkDriver,
    pub cgroup_parent: PathBuf,
    pub allow_unconfined: bool,
    pub clones: CloneOptions,
    pub limits: Limits,
    pub registries: RegistryOptions,
    pub syslog: SyslogOptions,
}

/// Destinations that guests may not reach, in addition to the cell's hosts and schedulers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BlockedDestinations {
    pub addresses: BTreeSet<IpAddr>,
    pub subnets: BTreeSet<Subnet>,
}

impl Options {
    pub(super) fn settings(
        self,
        domain: Vec<(String, String)>,
        closed: BlockedDestinations,
    ) -> Settings {
        let numa = self.capacity.numa.iter().map(|node| NumaNode {
            id: node.id,
            capacity: Resources {
                cpu: MilliCpus(node.cpu_milli),
                memory: Bytes::mib(node.memory_mib),
            },
        });
        Settings {
            host: self.host_id,
            host_name: self.host_name,
            cluster: self.cluster,
            domain,
            networks: self.networks.into_iter().collect(),
            labels: self.labels,
            resources: self.resources,
            schedulers: self.schedulers,
            tls: self.tls.files(),
            stream_listen: self.stream_listen,
            stream_advertise: self.stream_advertise,
            metrics_listen: self.metrics_listen,
            run_directory: self.run_directory,
            state_directory: self.state_directory,
            datastores: self.datastores,
            backup_stores: self.backup_stores,
            assets_directory: self.assets_directory,
            qemu: self.qemu,
            qemu_img: self.qemu_img,
            qemu_storage_daemon: self.qemu_storage_daemon,
            mkfs: self.mkfs,
            hypervisor: self.hypervisor,
            accelerator: self.accelerator,
            deadlines: self.deadlines.deadlines(),
            cpu: self.capacity.cpu_milli.map(MilliCpus),
            memory: self.capacity.memory_mib.map(Bytes::mib),
            numa: numa.collect(),
            reserve_cpu: MilliCpus(self.reserve.cpu_milli),
            reserve_memory: Bytes::mib(self.reserve.memory_mib),
            guest_egress: self.guest_egress,
            closed,
            network_driver: self.network_driver,
            cgroup_parent: self.cgroup_parent,
            allow_unconfined: self.allow_unconfined,
            clones: self.clones,
            limits: self.limits,
            registries: self.registries,
            syslog: self.syslog,
        }
    }
}

impl DeadlineOptions {
    pub(super) fn deadlines(&self) -> Deadlines {
        Deadlines {
            boot: Duration::from_secs(self.boot_seconds),
            setup: Duration::from_secs(self.setup_seconds),
            end: Duration::from_secs(self.end_seconds),
            silence: Duration::from_secs(self.silence_seconds),
        }
    }
}

impl<'a> From<&'a Settings> for RegistrarOptions<'a> {
    fn from(settings: &'a Settings) -> Self {
        Self { datastores: &settings.datastores, state_directory: &settings.state_directory }
    }
}
