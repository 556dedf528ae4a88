//! Writes the configuration of every process that is to be started.

use super::cell_file::{CellFile, HostEntry, Kind, Process};
use super::isolation::Isolation;
use super::ports::Ports;
use super::uplinks::Uplink;
use super::{certificates, network, plan};
use anyhow::{Context, Result, anyhow};

use berth_cli_base::config::scheduler::ClusterSection;
use berth_cli_base::config::{NodeConfig, SchedulerConfig, SwitchConfig, generated};
use berth_cli_base::files::replace_file;
use serde_json::from_value;

use berth_node::options::{
    BackupStoreOptions, CapacityOptions, CloneOptions, GuestEgress, HypervisorKind, NetworkDriver,
    ReserveOptions,
};

use berth_node_base::syslog::SyslogOptions;

use berth_node_hypervisor::qemu::AcceleratorChoice;
use berth_node_images::registry::RegistryOptions;
use berth_node_switch::UplinkOptions;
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
            Kind::Keeper => toml::to_string(&generated::Host::keeper(
                &generate(state, cell, process, settings)?.node(),
            )),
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

/// Describes the host of `process` in the same terms as an installed host.
fn generate(
    state: &Path,
    cell: &CellFile,
    process: &Process,
    settings: &CellSettings,
) -> Result<generated::Host> {
    let host = host(cell, process)?;
    let own = |kind| cell.processes.iter().find(|it| it.kind == kind && it.number == host.number);
    let node = own(Kind::Node).with_context(|| format!("host {} has no node", host.name))?;
    let reached = cell.datastores.iter().filter(|it| it.hosts.contains(&host.name));
    Ok(generated::Host {
        id: host.id,
        name: host.name.clone(),
        cluster: host.cluster.clone(),
        schedulers: replicas(cell, "nodes")
            .into_iter()
            .map(|(id, at)| (id, at.to_string()))
            .collect(),
        tls: certificates::files(state, cell, &node.config).into(),
        streams: address(node, "stream")?,
        metrics: address(node, "metrics")?,
        run: host.run.clone(),
        node_state: plan::data_directory(state, node),
        switch_state: own(Kind::Switch)
            .map(|it| plan::data_directory(state, it))
            .unwrap_or_default(),
        assets: settings.assets.clone(),
        datastores: reached.map(|it| (it.name.clone(), it.path.clone())).collect(),
        closed_ports: Ports::new(cell.port_base)?.all().collect(),
    })
}

fn scheduler(
    state: &Path,
    cell: &CellFile,
    process: &Process,
    settings: &CellSettings,
) -> Result<SchedulerConfig> {
    let generated = generated::Scheduler {
        replica: process.number.into(),
        data: plan::data_directory(state, process),
        tls: certificates::files(state, cell, &process.config).into(),
        authority: state.join("pki"),
        names: Vec::new(),
        raft: address(process, "raft")?,
        founders: replicas(cell, "raft"),
        nodes: address(process, "nodes")?,
        api: address(process, "api")?,
        docker: address(process, "docker")?,
        forces_tls: false,
        clusters: settings.clusters.clone(),
    };
    Ok(SchedulerConfig {
        clusters: settings.clusters.iter().map(|name| cluster(name)).collect(),
        ..from_value(generated.file())?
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

    let position =
        cell.hosts.iter().filter(|it| it.cluster == host.cluster).position(|it| it.id == host.id);
    let rack = position.and_then(|it| it.checked_rem(settings.racks));
    Ok(NodeConfig {
        domain: Vec::from_iter(rack.map(|it| format!("rack=r{}", it + 1))),
        networks: settings.uplinks.iter().map(|uplink| uplink.name.clone()).collect(),
        backup_stores: vec![backup_store(state)?],
        hypervisor: settings.hypervisor,
        accelerator: settings.accelerator,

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

        network_driver: network_driver(&settings.network_drivers, host.number),
        cgroup_parent: "/".into(),
        allow_unconfined: settings.allow_unconfined,

        // All hosts run on this machine and share its memory, so they use one directory of VM
        // templates instead of one copy per host.
        clones: CloneOptions {
            enabled: true,
            idle: CloneOptions::default().idle.min(settings.spares),
            most: settings.spares,
            templates_directory: Some(state.join("templates")),
        },

        registries: settings.registries.clone(),
        // The user of a local cell also owns the machine, so containers may log to its syslog.
        syslog: SyslogOptions { servers: vec!["unix:///dev/log".to_owned()] },
        ..from_value(generate(state, cell, process, settings)?.node())?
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
    Ok(BackupStoreOptions {
        name: BACKUPS.to_owned(),
        url: url.into(),
        options: BTreeMap::new(),
        key_file: Some(state.join("backups.keys")).filter(|it| it.exists()),
    })
}

fn switch(
    state: &Path,
    cell: &CellFile,
    process: &Process,
    settings: &CellSettings,
) -> Result<SwitchConfig> {
    let host = generate(state, cell, process, settings)?;
    Ok(SwitchConfig {
        container_connections: None,
        container_buffers_mib: None,
        gateway_threads: 0,
        // Hosts that share the machine's ports are not powered off one by one.
        serve_ports_when_drained: !settings.ports_at_hosts,
        // Publish containers' ports in the machine's root network namespace, where local users
        // expect them, instead of in each host's namespace.
        publish_namespace: (cell.subnet.is_some() && !settings.ports_at_hosts)
            .then(|| network::machine_namespace_path(&cell.name)),
        vxlan: settings.vxlan,
        uplinks: settings.uplinks.iter().map(uplink).collect(),
        ..from_value(host.switch(&host.node()))?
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
