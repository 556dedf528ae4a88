//! The node's configuration. [`Options`] is the file format, and [`Settings`] is the validated form
//! that the node's components use. `checks` holds the validation rules and `settings` the
//! conversion.
//!
//! Every option is either honoured or rejected by name. Unknown options are rejected.
//!
//! The host is not inspected here. A missing directory is reported when it is first used.

mod checks;
pub mod replicas;
mod settings;

pub use settings::{BlockedDestinations, Settings};

use berth_model::HostId;
pub use berth_node_base::limits::Limits;
use berth_node_base::syslog::SyslogOptions;
use berth_node_datastore::DatastoreOptions;
use berth_node_hypervisor::Deadlines;
use berth_node_hypervisor::qemu::AcceleratorChoice;
use berth_node_images::registry::RegistryOptions;
use berth_wire::tls::TlsFiles;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;

#[doc(hidden)]
pub use crate::compat::in_options::*;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Options {
    /// Host ID, which must match the ID in the node's certificate.
    pub host_id: HostId,
    /// Host name, unique within the cell.
    pub host_name: String,
    /// Name of the cluster that the host belongs to.
    pub cluster: String,
    /// The host's fault domain, outermost level first, each level as `level=name`: `["zone=a",
    /// "rack=r17"]`.
    #[serde(default)]
    pub domain: Vec<String>,
    /// Names of the networks that the host can reach.
    #[serde(default)]
    pub networks: Vec<String>,
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Countable resources that container VMs may request, by name.
    #[serde(default)]
    pub resources: BTreeMap<String, u64>,
    /// For each scheduler, its replica ID and the address on which it listens for nodes.
    #[serde(with = "replicas")]
    pub schedulers: BTreeMap<u64, SocketAddr>,
    pub tls: TlsOptions,
    /// URLs of the schedulers' `/v1` API, as `https://host:port`. Used to renew the certificate and
    /// to announce a shutdown.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub api: Vec<String>,
    /// Address on which the node accepts streams from schedulers.
    pub stream_listen: SocketAddr,
    /// `address:port` that schedulers dial for streams; `stream_listen` if not set.
    #[serde(default)]
    pub stream_advertise: Option<String>,
    /// Listen address for `/metrics` and `/healthz`: plain HTTP on loopback, mutual TLS elsewhere.
    pub metrics_listen: SocketAddr,
    /// Holds state that does not survive a reboot: the sockets and process IDs of container VMs.
    pub run_directory: PathBuf,
    /// Directory for state that survives a reboot: the generation of the last applied assignment,
    /// and probe results.
    pub state_directory: PathBuf,
    #[serde(default)]
    pub datastores: Vec<DatastoreOptions>,
    /// Stores for volume backups. Must be identical on all hosts that create backups.
    #[serde(default)]
    pub backup_stores: Vec<BackupStoreOptions>,
    /// Holds `vmlinuz` and `initramfs.img`.
    pub assets_directory: PathBuf,
    #[serde(default = "default_qemu")]
    pub qemu: PathBuf,
    #[serde(default = "default_qemu_img")]
    pub qemu_img: PathBuf,
    #[serde(default = "default_qemu_storage_daemon")]
    pub qemu_storage_daemon: PathBuf,
    #[serde(default = "default_mkfs")]
    pub mkfs: PathBuf,
    #[serde(default)]
    pub hypervisor: HypervisorKind,
    #[serde(default)]
    pub accelerator: AcceleratorChoice,
    #[serde(default)]
    pub deadlines: DeadlineOptions,
    #[serde(default)]
    pub capacity: CapacityOptions,
    #[serde(default)]
    pub reserve: ReserveOptions,
    #[serde(default)]
    pub guest_egress: GuestEgress,
    /// External addresses and subnets that guests may not reach: `["192.0.2.0/28",
    /// "198.51.100.7"]`.
    #[serde(default)]
    pub closed: Vec<String>,
    #[serde(default)]
    pub network_driver: NetworkDriver,
    /// The cgroup under which the node creates its own cgroups, in every hierarchy. `/` is the
    /// root.
    #[serde(default = "default_cgroup_parent")]
    pub cgroup_parent: PathBuf,
    /// Allows a node that runs as root to start QEMU even if the jail cannot be fully set up.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_unconfined: bool,
    #[serde(default)]
    pub clones: CloneOptions,
    #[serde(default)]
    pub limits: Limits,
    #[serde(default)]
    pub registries: RegistryOptions,
    #[serde(default)]
    pub syslog: SyslogOptions,
}

/// A destination for volume backups.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupStoreOptions {
    pub name: String,
    /// `s3://bucket/folder`, or `file:///directory` for an existing directory.
    pub url: String,
    /// Object store options, such as its endpoint and access keys.
    #[serde(default, deserialize_with = "scalars_as_text")]
    pub options: BTreeMap<String, String>,
    /// The keys that encrypt new backups, in the format of the keys for secrets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_file: Option<PathBuf>,
}

/// Converts scalars to strings. object_store takes every option as a string, but users write
/// `allow_http = true`.
fn scalars_as_text<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<BTreeMap<String, String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "expected a string, a boolean or an integer")]
    enum Scalar {
        Text(String),
        Boolean(bool),
        Integer(i64),
    }
    let text = |scalar| match scalar {
        Scalar::Text(text) => text,
        Scalar::Boolean(value) => value.to_string(),
        Scalar::Integer(value) => value.to_string(),
    };
    let scalars = BTreeMap::<String, Scalar>::deserialize(deserializer)?;
    Ok(scalars.into_iter().map(|(name, scalar)| (name, text(scalar))).collect())
}

impl fmt::Debug for BackupStoreOptions {
    /// Omits the option values, so that access keys never reach a log.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, url, options, .. } = self;
        let options: Vec<_> = options.keys().collect();
        f.debug_struct("BackupStoreOptions")
            .field("name", name)
            .field("url", url)
            .field("options", &options)
            .finish()
    }
}

/// Options for VMs that start from a template instead of booting.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct CloneOptions {
    /// If `false`, every VM boots without a template.
    pub enabled: bool,
    /// Number of spare VMs to keep ready for each recently used VM type, 0 to `most`.
    pub idle: usize,
    /// Maximum total number of spare VMs, 0 to 1,000. Below this limit, the number of spares
    /// follows the demand for them. With 0, every VM boots without a template.
    pub most: usize,
    /// Directory for templates, which nodes on the same host may share. Defaults to `templates` in
    /// `state_directory`.
    pub templates_directory: Option<PathBuf>,
}

impl Default for CloneOptions {
    fn default() -> Self {
        Self { enabled: true, idle: 4, most: 12, templates_directory: None }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TlsOptions {
    pub ca: PathBuf,
    pub certificate: PathBuf,
    pub key: PathBuf,
}

impl TlsOptions {
    pub fn files(&self) -> TlsFiles {
        TlsFiles {
            ca: self.ca.clone(),
            certificate: self.certificate.clone(),
            key: self.key.clone(),
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum HypervisorKind {
    #[default]
    Qemu,
    /// Simulates container VMs inside this process, without guests. Used for benchmarks and tests.
    Simulated,
}

/// Overrides for the host's detected capacity.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CapacityOptions {
    #[serde(default)]
    pub cpu_milli: Option<u64>,
    #[serde(default)]
    pub memory_mib: Option<u64>,
    /// NUMA nodes of a simulated host. A real hypervisor uses the host's actual NUMA nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub numa: Vec<NumaOptions>,
}

/// One NUMA node of a simulated host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NumaOptions {
    pub id: u16,
    /// CPU that container VMs may use on this NUMA node, in thousandths of a CPU. The host's
    /// reserve is not subtracted from it.
    pub cpu_milli: u64,
    pub memory_mib: u64,
}

/// Resources reserved for the host itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReserveOptions {
    #[serde(default)]
    pub cpu_milli: u64,
    #[serde(default = "default_reserve_memory_mib")]
    pub memory_mib: u64,
}

impl Default for ReserveOptions {
    fn default() -> Self {
        Self { cpu_milli: 0, memory_mib: default_reserve_memory_mib() }
    }
}

/// The destinations that container VMs on the egress network may reach.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum GuestEgress {
    /// Guests reach everything that the host reaches, including its loopback. Suitable if the node
    /// has a dedicated machine or network namespace.
    Allow,
    /// Guests cannot reach the host's loopback. QEMU's user network cannot block loopback alone, so
    /// guests cannot reach anything outside the host either.
    #[default]
    LoopbackProtected,
}

/// The data path for the Ethernet frames of newly started container VMs. Running VMs keep their
/// current network driver.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum NetworkDriver {
    /// The host's switch forwards all frames, which needs no privileges.
    #[default]
    Switch,
    /// The kernel forwards frames between container VMs. The switch must run as root.
    Kernel,
}

/// Timeouts for the phases of a container VM's lifecycle, in seconds, each 1 to 3,600.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct DeadlineOptions {
    /// Time from the hypervisor's start to the guest agent's first message.
    pub boot_seconds: u64,
    /// Time from the guest agent's first message to the start of the container's process.
    pub setup_seconds: u64,
    /// Time from SIGKILL to the exit of the process.
    pub end_seconds: u64,
    /// Time for which the guest agent of an executing VM may be unresponsive.
    pub silence_seconds: u64,
}

impl Default for DeadlineOptions {
    fn default() -> Self {
        let Deadlines { boot, setup, end, silence } = Deadlines::default();
        Self {
            boot_seconds: boot.as_secs(),
            setup_seconds: setup.as_secs(),
            end_seconds: end.as_secs(),
            silence_seconds: silence.as_secs(),
        }
    }
}

fn default_qemu() -> PathBuf {
    PathBuf::from("qemu-system-x86_64")
}

fn default_qemu_img() -> PathBuf {
    PathBuf::from("qemu-img")
}

fn default_qemu_storage_daemon() -> PathBuf {
    PathBuf::from("qemu-storage-daemon")
}

fn default_mkfs() -> PathBuf {
    PathBuf::from("mkfs.ext4")
}

fn default_cgroup_parent() -> PathBuf {
    PathBuf::from("/")
}

const fn default_reserve_memory_mib() -> u64 {
    512
}

#[cfg(test)]
mod tests;
