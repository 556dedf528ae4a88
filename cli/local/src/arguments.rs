//! Command-line arguments of `berth up` and `berth down`.

use super::isolation::{Isolation, IsolationChoice};
use super::network::NAME_MAX;
use super::uplinks::{self, Uplink};
use super::{identity, ports};
use crate::PrepareAssets;
use anyhow::{Context, Result, bail};
use berth_node_hypervisor::qemu::AcceleratorChoice;
use berth_node_images::registry::RegistryOptions;
use std::path::PathBuf;

/// Start a local cell on this machine.
///
/// Starts schedulers, hosts and a Docker endpoint, and prints the environment variables that
/// connect to them. Ctrl-C or `berth down` stops the cell and keeps its state.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    berth up\n  \
    berth up --detach --hosts 2 --replicas 1\n  \
    berth up --hypervisor simulated --isolation processes")]
pub struct UpArguments {
    /// Directory that contains vmlinuz, initramfs.img and assets.json [default: created in
    /// ~/.cache/berth/guest].
    #[arg(long, value_name = "DIR", env = "BERTH_ASSETS")]
    pub assets: Option<PathBuf>,
    /// When running as root, allow QEMU to run without full confinement, as inside a container.
    #[arg(long)]
    pub allow_unconfined: bool,
    /// State directory of the cell [default: $XDG_STATE_HOME/berth or ~/.local/state/berth].
    #[arg(long, value_name = "DIR")]
    pub state: Option<PathBuf>,
    /// Number of hosts, 1 to 9.
    #[arg(long, default_value_t = 3)]
    pub hosts: u16,
    /// Number of scheduler replicas, an odd number from 1 to 9.
    #[arg(long, default_value_t = 3)]
    pub replicas: u16,
    /// First of the 70 ports that the cell uses.
    #[arg(long, default_value_t = 7100, value_name = "PORT")]
    pub port_base: u16,
    /// Name used for the cell's bridge, network namespaces and firewall table.
    #[arg(long, default_value = "berth")]
    pub name: String,
    /// Cluster to create (repeatable). Hosts are assigned to clusters round-robin.
    #[arg(long = "cluster", default_value = "default", value_name = "NAME")]
    pub clusters: Vec<String>,
    /// Number of racks, named r1, r2 and so on. Each cluster's hosts are assigned to them round-robin.
    #[arg(long, default_value_t = 0, value_name = "N")]
    pub racks: u16,
    /// How hosts are isolated from each other.
    #[arg(long, value_enum, default_value = "auto")]
    pub isolation: IsolationChoice,
    /// CPUs that each host reports [default: all CPUs of this machine].
    #[arg(long, value_name = "N")]
    pub host_cpus: Option<u32>,
    /// Memory that each host reports, in MiB [default: an equal share of this machine's memory].
    #[arg(long, value_name = "MIB", value_parser = berth_cli_base::units::parse_mib)]
    pub host_memory_mib: Option<u64>,
    /// Hypervisor: qemu, or simulated to try the control plane without running guests.
    #[arg(long, value_enum, default_value = "qemu")]
    pub hypervisor: Hypervisor,
    /// Accelerator for guests. Choosing kvm or tcg skips the probe, which takes five seconds if KVM
    /// is present but does not work.
    #[arg(long, value_enum, default_value = "probe", env = "BERTH_ACCELERATOR")]
    pub accelerator: Accelerator,
    /// Maximum number of spare VMs in each host's warm pool. Each costs a few CPU seconds and about
    /// 60 MiB. With 0, every container VM cold-boots.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u16).range(..=1000))]
    pub spares: u16,
    /// Network driver for traffic between container VMs (repeatable). Drivers are assigned to hosts
    /// round-robin [default: kernel if hosts have network namespaces and it works, else switch].
    #[arg(long = "network-driver", value_enum, value_name = "DRIVER")]
    pub network_drivers: Vec<NetworkDriver>,
    /// External network for container VMs and its bridge on each host, such as `lan=br-lan`
    /// (repeatable). The cell's own bridge acts as the external network.
    #[arg(long = "uplink", value_name = "NAME=BRIDGE", value_parser = uplinks::read)]
    pub uplinks: Vec<Uplink>,
    /// UDP port for unencrypted VXLAN between hosts, with `--network-driver kernel` [default: use
    /// the encrypted tunnel].
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub vxlan: Option<u16>,
    /// Serve published ports on each host's address, as real hosts do, instead of on this
    /// machine's. Use this to test host failure: otherwise one host serves a port for all.
    #[arg(long)]
    pub ports_at_hosts: bool,
    /// Registry that may use plain HTTP or an unverified certificate: `host:port`, or a subnet such
    /// as `10.0.0.0/8` (repeatable).
    #[arg(long = "insecure-registry", value_name = "REGISTRY")]
    pub insecure_registries: Vec<String>,
    /// Registry mirror to try before Docker Hub, such as `https://mirror.example` (repeatable).
    #[arg(long = "registry-mirror", value_name = "URL")]
    pub registry_mirrors: Vec<String>,
    /// Image archive from `docker save` to load if the cell has no images yet (repeatable).
    #[arg(long, value_name = "ARCHIVE")]
    pub preload: Vec<PathBuf>,
    /// Continue in the background when the cell is ready.
    #[arg(long)]
    pub detach: bool,
    /// Start a new session (used by --detach).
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
    /// Use KVM if a test guest boots with it, otherwise TCG.
    Probe,
    /// Use hardware virtualisation.
    Kvm,
    /// Use QEMU's software emulation, which is 10 to 30 times slower.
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
    /// Forward frames in the host's switch, which needs no privileges.
    Switch,
    /// Forward frames in the kernel where possible.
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

/// Stop a local cell and keep its state.
///
/// Stops the container VMs, then the processes that `berth up` started, and removes the cell's
/// network.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    berth down\n  \
    berth down --state /tmp/cell")]
pub struct DownArguments {
    /// State directory given to `berth up` [default: $XDG_STATE_HOME/berth or
    /// ~/.local/state/berth].
    #[arg(long, value_name = "DIR")]
    pub state: Option<PathBuf>,
}

impl UpArguments {
    pub fn validate(&self) -> Result<()> {
        if !identity::is_name(&self.name) || self.name.len() > NAME_MAX {
            bail!(
                "--name {}: use up to {NAME_MAX} lowercase letters, digits and dashes, starting \
                 with a letter",
                self.name
            );
        }
        ports::Ports::new(self.port_base)?;
        if let Some((option, value, rule)) = self.registries().first_invalid() {
            bail!("{option}: `{value}` is not valid: {rule}");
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

    /// Returns the requested network drivers, or else the fastest driver that works.
    pub(crate) fn drivers(&self, has_namespaces: bool) -> Vec<berth_node::options::NetworkDriver> {
        let may_choose = self.network_drivers.is_empty() && has_namespaces;
        if may_choose && berth_node_switch::probe_kernel_driver().is_ok() {
            return vec![NetworkDriver::Kernel.into()];
        }
        self.network_drivers.iter().map(|driver| (*driver).into()).collect()
    }

    /// Rejects options that need network namespaces if `isolation` provides none.
    pub fn fit(&self, isolation: Isolation) -> Result<()> {
        let namespace_options = [
            ("--network-driver kernel", self.network_drivers.contains(&NetworkDriver::Kernel)),
            ("--uplink", !self.uplinks.is_empty()),
            ("--vxlan", self.vxlan.is_some()),
            ("--ports-at-hosts", self.ports_at_hosts),
        ];
        match namespace_options.iter().find(|(_, is_set)| *is_set) {
            Some((option, _)) if isolation == Isolation::Processes => {
                bail!("{option} requires network namespaces; run as root, or omit the option")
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

    /// Returns the absolute assets directory. Without `--assets`, prepares the assets, except for
    /// simulated hosts, which need none.
    pub fn assets(&self, prepare: PrepareAssets) -> Result<PathBuf> {
        match &self.assets {
            Some(assets) => assets
                .canonicalize()
                .with_context(|| format!("cannot find --assets {}", assets.display())),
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
    fn namespace_only_options_are_refused_with_process_isolation() {
        let rows = [
            ("up", true),
            ("up --network-driver switch", true),
            ("up --network-driver switch --network-driver kernel", false),
            ("up --uplink lan=br-lan", false),
            ("up --vxlan 4789", false),
            ("up --ports-at-hosts", false),
        ];
        for (line, is_accepted) in rows {
            let up = Line::try_parse_from(line.split(' ')).unwrap().up;
            up.validate().unwrap();
            up.fit(Isolation::Namespaces).unwrap();
            assert_eq!(up.fit(Isolation::Processes).is_ok(), is_accepted, "{line}");
        }
    }
}
