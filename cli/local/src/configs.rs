//! Writes the configuration of every process that is to be started.

use super::cell_file::{CellFile, HostEntry, Kind, Process};
use super::isolation::Isolation;
use super::ports::Ports;
use super::uplinks::Uplink;
use super::{certificates, network, plan};
use anyhow::{Context, Result, anyhow};
use berth_cli_base::config::listener::ListenerSection;
use berth_cli_base::config::scheduler::{
    ClusterSection, DockerSection, JoinSection, NodesSection, RaftSection,
};
use berth_cli_base::config::{KeeperConfig, NodeConfig, SchedulerConfig, SwitchConfig};
use berth_cli_base::files::replace_file;
use berth_node::keeper::Timers;
use berth_node::options::{
    BackupStoreOptions, CapacityOptions, CloneOptions, DeadlineOptions, GuestEgress,
    HypervisorKind, NetworkDriver, ReserveOptions, TlsOptions,
};
use berth_node_base::limits::Limits;
use berth_node_base::syslog::SyslogOptions;
use berth_node_datastore::DatastoreOptions;
use berth_node_hypervisor::qemu::AcceleratorChoice;
use berth_node_images::registry::RegistryOptions;
use berth_node_switch::{SSH_PORT, UplinkOptions};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// Settings of the cell's processes, apart from their paths and addresses.
#[derive(Clone, Debug)]
pub struct CellSettings {
    pub clusters: Vec<String>,
    pub racks: usize,
    pub assets: PathBuf,
    pub hypervisor: HypervisorKind,
    pub accelerator: AcceleratorChoice,
    /// Maximum number of spare VMs per host.
    pub spares: usize,
    pub host_cpu_milli: u64,
    pub host_memory_mib: u64,
    pub registries: RegistryOptions,
    /// Network drivers, assigned to the hosts round-robin.
    pub network_drivers: Vec<NetworkDriver>,
    pub uplinks: Vec<Uplink>,
    pub vxlan: Option<u16>,
    pub ports_at_hosts: bool,
    pub allow_unconfined: bool,
}

/// Name of the endpoint that every replica serves.
pub const ENDPOINT: &str = "default";
/// Name of the volume backup store and of its directory.
const BACKUPS: &str = "backups";

/// Writes the configuration file of each process that is not running.
pub fn write(state: &Path, cell: &CellFile, settings: &CellSettings) -> Result<()> {
    for process in cell.processes.iter().filter(|process| process.running().is_none()) {
        let text = match process.kind {
            Kind::Scheduler => {
                // The replicas have their certificates in one directory, and so share the key file.
                let config = scheduler(state, cell, process, settings)?;
                config.key_file().create_if_missing().context("cannot create a key for secrets")?;
                toml::to_string(&config)
            }
            Kind::Node => toml::to_string(&node(state, cell, process, settings)?),
            Kind::Keeper => toml::to_string(&keeper(cell, process)?),
            Kind::Switch => toml::to_string(&switch(state, cell, process, settings)?),
        };
        let text = text.with_context(|| format!("cannot configure {}", process.label()))?;
        replace_file(&process.config, text.as_bytes())?;
    }
    Ok(())
}

fn address(process: &Process, service: &str) -> Result<SocketAddr> {
    process
        .addresses
        .get(service)
        .copied()
        .with_context(|| format!("{} has no {service} listener", process.label()))
}

/// Maps each replica number, as a string, to the replica's address for `service`.
fn replicas(cell: &CellFile, service: &str) -> BTreeMap<String, SocketAddr> {
    cell.processes
        .iter()
        .filter(|process| process.kind == Kind::Scheduler)
        .filter_map(|process| {
            Some((process.number.to_string(), process.addresses.get(service).copied()?))
        })
        .collect()
}

fn host<'a>(cell: &'a CellFile, process: &Process) -> Result<&'a HostEntry> {
    cell.hosts
        .iter()
        .find(|host| Some(&host.name) == process.host.as_ref())
        .with_context(|| format!("{} has no host", process.label()))
}

/// Returns the datastores that `host` can reach.
fn datastores(cell: &CellFile, host: &HostEntry) -> Vec<DatastoreOptions> {
    cell.datastores
        .iter()
        .filter(|datastore| datastore.hosts.contains(&host.name))
        .map(|datastore| DatastoreOptions {
            name: datastore.name.clone(),
            path: datastore.path.clone(),
            class: String::new(),
            labels: BTreeMap::new(),
        })
        .collect()
}

fn scheduler(
    state: &Path,
    cell: &CellFile,
    process: &Process,
    settings: &CellSettings,
) -> Result<SchedulerConfig> {
    Ok(SchedulerConfig {
        audit: Default::default(),
        fence: Default::default(),
        replica: process.number.into(),
        data: plan::data_directory(state, process),
        secret_keys: None,
        tls: certificates::files(state, cell, &process.config).into(),
        raft: RaftSection::at(address(process, "raft")?, replicas(cell, "raft")),
        nodes: NodesSection::at(address(process, "nodes")?),
        api: ListenerSection::at(address(process, "api")?),
        docker: DockerSection {
            listen: address(process, "docker")?,
            tls: None,
            endpoint: ENDPOINT.to_owned(),
            registries: Vec::new(),
        },
        planning: Default::default(),
        backup: None,
        join: Some(JoinSection { authority: state.join("pki") }),
        renewal: None,
        clusters: settings.clusters.iter().map(|name| cluster(name)).collect(),
    })
}

/// Configures a cluster with high overcommit ratios. Laptop users start more containers per CPU and
/// gigabyte than production does, leave many stopped containers behind, and expect Docker's
/// behaviour: everything runs, only slower.
fn cluster(name: &str) -> ClusterSection {
    ClusterSection {
        cpu_overcommit_permille: 16_000,
        memory_overcommit_permille: 3_000,
        disk_overcommit_permille: 20_000,
        ..ClusterSection::named(name)
    }
}

fn node(
    state: &Path,
    cell: &CellFile,
    process: &Process,
    settings: &CellSettings,
) -> Result<NodeConfig> {
    let host = host(cell, process)?;
    let files = certificates::files(state, cell, &process.config);
    let position =
        cell.hosts.iter().filter(|it| it.cluster == host.cluster).position(|it| it.id == host.id);
    let rack = position.and_then(|it| it.checked_rem(settings.racks));
    Ok(NodeConfig {
        host_id: host.id,
        host_name: host.name.clone(),
        cluster: host.cluster.clone(),
        domain: Vec::from_iter(rack.map(|it| format!("rack=r{}", it + 1))),
        networks: settings.uplinks.iter().map(|uplink| uplink.name.clone()).collect(),
        labels: BTreeMap::new(),
        resources: BTreeMap::new(),
        schedulers: replicas(cell, "nodes")
            .into_iter()
            .filter_map(|(number, address)| Some((number.parse().ok()?, address)))
            .collect(),
        tls: TlsOptions { ca: files.ca, certificate: files.certificate, key: files.key },
        stream_listen: address(process, "stream")?,
        stream_advertise: None,
        metrics_listen: address(process, "metrics")?,
        run_directory: host.run.clone(),
        state_directory: plan::data_directory(state, process),
        datastores: datastores(cell, host),
        backup_stores: vec![backup_store(state)?],
        assets_directory: settings.assets.clone(),
        qemu: "qemu-system-x86_64".into(),
        qemu_img: "qemu-img".into(),
        qemu_storage_daemon: "qemu-storage-daemon".into(),
        mkfs: "mkfs.ext4".into(),
        hypervisor: settings.hypervisor,
        accelerator: settings.accelerator,
        deadlines: DeadlineOptions::default(),
        capacity: CapacityOptions {
            cpu_milli: Some(settings.host_cpu_milli),
            memory_mib: Some(settings.host_memory_mib),
            numa: Vec::new(),
        },
        // Reserve no capacity on each host: memory for the machine's own use was already subtracted
        // before the rest was divided among the cell's hosts.
        reserve: ReserveOptions { cpu_milli: 0, memory_mib: 0 },
        // If hosts have no network namespaces, block guests from the machine's loopback interface,
        // where the cell's APIs listen. A host in a namespace has its own loopback, which needs no
        // protection.
        guest_egress: match cell.isolation {
            Isolation::Namespaces => GuestEgress::Allow,
            Isolation::Processes => GuestEgress::LoopbackProtected,
        },
        closed: Vec::new(),
        network_driver: network_driver(&settings.network_drivers, host.number),
        cgroup_parent: "/".into(),
        allow_unconfined: settings.allow_unconfined,
        api: Vec::new(),
        // All hosts run on this machine and share its memory, so they use one directory of VM
        // templates instead of one copy per host.
        clones: CloneOptions {
            enabled: true,
            idle: CloneOptions::default().idle.min(settings.spares),
            most: settings.spares,
            templates_directory: Some(state.join("templates")),
        },
        limits: Limits::default(),
        registries: settings.registries.clone(),
        // The user of a local cell also owns the machine, so containers may log to its syslog.
        syslog: SyslogOptions { servers: vec!["unix:///dev/log".to_owned()] },
    })
}

/// Picks the driver of `host` round-robin. Host numbers start at 1.
fn network_driver(drivers: &[NetworkDriver], host: u16) -> NetworkDriver {
    let index = usize::from(host.saturating_sub(1));
    drivers.iter().cycle().nth(index).copied().unwrap_or_default()
}

/// Returns the backup store that all hosts share, inside the state directory.
fn backup_store(state: &Path) -> Result<BackupStoreOptions> {
    let directory = state.join(BACKUPS);
    let url = reqwest::Url::from_file_path(&directory);
    let url = url.map_err(|()| anyhow!("{} is not an absolute path", directory.display()))?;
    Ok(BackupStoreOptions { name: BACKUPS.to_owned(), url: url.into(), options: BTreeMap::new() })
}

fn keeper(cell: &CellFile, process: &Process) -> Result<KeeperConfig> {
    let host = host(cell, process)?;
    Ok(KeeperConfig {
        host_id: host.id,
        run_directory: host.run.clone(),
        datastores: datastores(cell, host),
        // No watchdog: all hosts share this machine, which must never be reset.
        watchdog: None,
        timers: Timers::default(),
    })
}

fn switch(
    state: &Path,
    cell: &CellFile,
    process: &Process,
    settings: &CellSettings,
) -> Result<SwitchConfig> {
    let host = host(cell, process)?;
    let node = cell
        .processes
        .iter()
        .find(|process| process.kind == Kind::Node && process.number == host.number)
        .with_context(|| format!("host {} has no node", host.name))?;
    Ok(SwitchConfig {
        run_directory: host.run.clone(),
        state_directory: plan::data_directory(state, process),
        // The switch's tunnel to other hosts listens on UDP, with the same address and port number
        // as the node's TCP stream listener.
        tunnel: Some(address(node, "stream")?),
        // Publish containers' ports in the machine's root network namespace, where local users
        // expect them, instead of in each host's namespace.
        publish_namespace: (cell.subnet.is_some() && !settings.ports_at_hosts)
            .then(|| network::machine_namespace_path(&cell.name)),
        // Containers must not publish the SSH port or the cell's ports, on which the schedulers
        // listen.
        own_ports: Ports::new(cell.port_base)?.all().chain([SSH_PORT]).collect(),
        vxlan: settings.vxlan,
        uplinks: settings.uplinks.iter().map(uplink).collect(),
    })
}

fn uplink(uplink: &Uplink) -> (String, UplinkOptions) {
    let bridge = Some(uplink.bridge.clone());
    (uplink.name.clone(), UplinkOptions { bridge, ..UplinkOptions::default() })
}

/// Creates every directory that the cell's processes need.
pub fn create_directories(state: &Path, cell: &CellFile) -> Result<()> {
    let fixed = ["certificates", "config", "pid", "log", BACKUPS].map(|name| state.join(name));
    let data = cell.processes.iter().map(|process| plan::data_directory(state, process));
    let run = cell.hosts.iter().map(|host| host.run.clone());
    let datastores = cell.datastores.iter().map(|datastore| datastore.path.clone());
    for folder in fixed.into_iter().chain(data).chain(run).chain(datastores) {
        std::fs::create_dir_all(&folder)
            .with_context(|| format!("cannot create {}", folder.display()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drivers_are_assigned_to_hosts_round_robin() {
        use NetworkDriver::{Kernel, Switch};
        let assigned = |drivers: &[_]| [1, 2, 3].map(|host| network_driver(drivers, host));
        assert_eq!(assigned(&[Kernel, Switch]), [Kernel, Switch, Kernel]);
        assert_eq!(assigned(&[Kernel]), [Kernel; 3]);
        assert_eq!(assigned(&[]), [Switch; 3]);
    }
}
