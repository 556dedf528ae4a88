//! What `berth up` and `berth down` can be told.

use super::isolation::{Isolation, Wish};
use super::network::NAME_MAX;
use super::uplinks::{self, Uplink};
use super::{identity, ports};
use crate::PrepareAssets;
use anyhow::{Context, Result, bail};
use berth_node_hypervisor::qemu::AcceleratorChoice;
use berth_node_images::registry::RegistryOptions;
use std::path::PathBuf;

/// Start a whole cell on this machine: schedulers, hosts, a Docker endpoint.
#[derive(Clone, Debug, clap::Args)]
pub struct UpArguments {
    /// Directory of vmlinuz, initramfs.img and assets.json [default: made in ~/.cache/berth/guest].
    #[arg(long, value_name = "DIR", env = "BERTH_ASSETS")]
    pub assets: Option<PathBuf>,
    /// As root, run QEMU also where it cannot be fully confined, as in a container.
    #[arg(long)]
    pub allow_unconfined: bool,
    /// Keeps all state of the cell [default: $XDG_STATE_HOME/berth or ~/.local/state/berth].
    #[arg(long, value_name = "DIR")]
    pub state: Option<PathBuf>,
    /// How many hosts, 1 to 9.
    #[arg(long, default_value_t = 3)]
    pub hosts: u16,
    /// How many scheduler replicas, an odd number up to 9.
    #[arg(long, default_value_t = 3)]
    pub replicas: u16,
    /// First of the 70 ports of this cell.
    #[arg(long, default_value_t = 7100, value_name = "PORT")]
    pub port_base: u16,
    /// Names bridge, namespaces and firewall table on this machine.
    #[arg(long, default_value = "berth")]
    pub name: String,
    /// A cluster; hosts are dealt to the clusters in turn. May be given several times.
    #[arg(long = "cluster", default_value = "default", value_name = "NAME")]
    pub clusters: Vec<String>,
    /// How hosts are kept apart: each in a network namespace, or plain processes on loopback.
    #[arg(long, value_enum, default_value = "auto")]
    pub isolation: Wish,
    /// CPUs that each host says it has [default: all of this machine, for they are shared by time].
    #[arg(long, value_name = "N")]
    pub host_cpus: Option<u32>,
    /// Memory that each host says it has, in MiB [default: its part of this machine's].
    #[arg(long, value_name = "MIB", value_parser = berth_cli_base::units::parse_mib)]
    pub host_memory_mib: Option<u64>,
    /// What runs the container VMs; simulated ones run nothing, for trying out the control plane.
    #[arg(long, value_enum, default_value = "qemu")]
    pub hypervisor: Hypervisor,
    /// How guests are executed. Saying it spares each host its probe, which takes five seconds where
    /// KVM is there and does not work.
    #[arg(long, value_enum, default_value = "probe", env = "BERTH_ACCELERATOR")]
    pub accelerator: Accelerator,
    /// Most machines that each host keeps ready for starts to come. Each takes seconds of a processor
    /// and some 60 MiB; with 0 every container VM boots.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u16).range(..=1000))]
    pub spares: u16,
    /// What carries frames between container VMs of a host. Dealt to the hosts in turn; may be given
    /// several times.
    #[arg(long = "network-driver", value_enum, default_value = "switch", value_name = "DRIVER")]
    pub network_drivers: Vec<NetworkDriver>,
    /// A network of the building for container VMs, and its bridge on each host: `lan=br-lan`. Here
    /// the cell's own bridge is the building. May be given several times.
    #[arg(long = "uplink", value_name = "NAME=BRIDGE", value_parser = uplinks::read)]
    pub uplinks: Vec<Uplink>,
    /// At this port kernels of hosts send each other frames as they are, for `--network-driver
    /// kernel`; else they go through the encrypted tunnel.
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub vxlan: Option<u16>,
    /// Published ports answer at the address of each host, as on real ones, and not at this machine's. For trying
    /// the loss of a host: else one of them serves a port for all.
    #[arg(long)]
    pub ports_at_hosts: bool,
    /// An image registry that may speak plain HTTP or show any certificate: `host:port`, or a network
    /// like `10.0.0.0/8`. May be given several times.
    #[arg(long = "insecure-registry", value_name = "REGISTRY")]
    pub insecure_registries: Vec<String>,
    /// Asked for images before Docker Hub: `https://mirror.example`. May be given several times.
    #[arg(long = "registry-mirror", value_name = "URL")]
    pub registry_mirrors: Vec<String>,
    /// An image archive, as `docker save` writes it, to load if the cell has no images yet. May be
    /// given several times.
    #[arg(long, value_name = "ARCHIVE")]
    pub preload: Vec<PathBuf>,
    /// Go to the background once all is ready.
    #[arg(long)]
    pub detach: bool,
    /// Become the leader of a session of its own (for --detach).
    #[arg(long, hide = true)]
    pub own_session: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Hypervisor {
    Qemu,
    Simulated,
}

impl From<Hypervisor> for berth_node::options::HypervisorKind {
    fn from(hypervisor: Hypervisor) -> Self {
        match hypervisor {
            Hypervisor::Qemu => Self::Qemu,
            Hypervisor::Simulated => Self::Simulated,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Accelerator {
    /// KVM if a guest really boots with it, else the translator.
    Probe,
    /// By the processor itself.
    Kvm,
    /// By QEMU's translator, which is ten to thirty times slower.
    Tcg,
}

impl From<Accelerator> for AcceleratorChoice {
    fn from(accelerator: Accelerator) -> Self {
        match accelerator {
            Accelerator::Probe => Self::Probe,
            Accelerator::Kvm => Self::Kvm,
            Accelerator::Tcg => Self::Tcg,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum NetworkDriver {
    /// The host's switch, which needs no rights.
    Switch,
    /// The kernel, where it can.
    Kernel,
}

impl From<NetworkDriver> for berth_node::options::NetworkDriver {
    fn from(driver: NetworkDriver) -> Self {
        match driver {
            NetworkDriver::Switch => Self::Switch,
            NetworkDriver::Kernel => Self::Kernel,
        }
    }
}

/// Stop the container VMs of a cell and end its processes; state stays.
#[derive(Clone, Debug, clap::Args)]
pub struct DownArguments {
    /// The state directory that `berth up` was given [default: as there].
    #[arg(long, value_name = "DIR")]
    pub state: Option<PathBuf>,
}

impl UpArguments {
    pub fn validate(&self) -> Result<()> {
        if !identity::is_name(&self.name) || self.name.len() > NAME_MAX {
            bail!(
                "--name {}: use up to {NAME_MAX} small letters, digits and dashes, a letter first",
                self.name
            );
        }
        ports::Ports::new(self.port_base)?;
        if let Some((option, value, rule)) = self.registries().wrong() {
            bail!("{option}: `{value}` does not fit, {rule}");
        }
        if self.host_cpus == Some(0) {
            bail!("--host-cpus must be at least 1");
        }
        if self.host_memory_mib.is_some_and(|mib| mib < 128) {
            bail!("--host-memory-mib must be at least 128");
        }
        if let Some(archive) = self.preload.iter().find(|archive| !archive.is_file()) {
            bail!("--preload {}: no such file", archive.display());
        }
        uplinks::check(&self.uplinks)
    }

    /// Some things take hosts with networks of their own.
    pub fn fit(&self, isolation: Isolation) -> Result<()> {
        let wants = [
            ("--network-driver kernel", self.network_drivers.contains(&NetworkDriver::Kernel)),
            ("--uplink", !self.uplinks.is_empty()),
            ("--vxlan", self.vxlan.is_some()),
            ("--ports-at-hosts", self.ports_at_hosts),
        ];
        match wants.iter().find(|(_, wanted)| *wanted) {
            Some((option, _)) if isolation == Isolation::Processes => {
                bail!("{option} takes hosts in network namespaces: run as root, or leave it out")
            }
            Some(_) | None => Ok(()),
        }
    }

    pub fn clusters(&self) -> Vec<String> {
        self.clusters.clone()
    }

    pub fn registries(&self) -> RegistryOptions {
        RegistryOptions {
            insecure: self.insecure_registries.clone(),
            mirrors: self.registry_mirrors.clone(),
            ..RegistryOptions::default()
        }
    }

    pub fn simulated(&self) -> bool {
        self.hypervisor == Hypervisor::Simulated
    }

    /// The assets directory, absolute; made if none is named. Simulated hosts use none.
    pub fn assets(&self, prepare: PrepareAssets) -> Result<PathBuf> {
        match &self.assets {
            Some(assets) => assets
                .canonicalize()
                .with_context(|| format!("--assets {} is not there", assets.display())),
            None if self.simulated() => Ok(PathBuf::from("/nonexistent")),
            None => prepare(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(flatten)]
        up: UpArguments,
    }

    #[test]
    fn what_takes_namespaces_is_refused_without() {
        let rows = [
            ("up", true),
            ("up --network-driver switch", true),
            ("up --network-driver switch --network-driver kernel", false),
            ("up --uplink lan=br-lan", false),
            ("up --vxlan 4789", false),
            ("up --ports-at-hosts", false),
        ];
        for (line, fits) in rows {
            let up = Line::try_parse_from(line.split(' ')).unwrap().up;
            up.validate().unwrap();
            up.fit(Isolation::Namespaces).unwrap();
            assert_eq!(up.fit(Isolation::Processes).is_ok(), fits, "{line}");
        }
    }
}
