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
    /// The id in the node's certificate.
    pub host_id: HostId,
    /// Unique in the cell.
    pub host_name: String,
    /// Name of the cluster that the host belongs to.
    pub cluster: String,
    /// Where it stands, outermost level first, each as `level=name`: `["zone=a", "rack=r17"]`.
    #[serde(default)]
    pub domain: Vec<String>,
    /// Names of networks that it reaches.
    #[serde(default)]
    pub networks: Vec<String>,
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Countable things that container VMs may ask for, by name.
    #[serde(default)]
    pub resources: BTreeMap<String, u64>,
    /// Replica id and address of the listener for nodes, of every scheduler.
    #[serde(with = "replicas")]
    pub schedulers: BTreeMap<u64, SocketAddr>,
    pub tls: TlsOptions,
    /// `/v1` of schedulers, as `https://host:port`, for renewing the certificate and announcing a shutdown.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub api: Vec<String>,
    /// Where schedulers open streams.
    pub stream_listen: SocketAddr,
    /// `address:port` that schedulers dial for streams; `stream_listen` if not set.
    #[serde(default)]
    pub stream_advertise: Option<String>,
    /// Serves `/metrics` and `/healthz`: plain on loopback, mutual TLS elsewhere.
    pub metrics_listen: SocketAddr,
    /// What vanishes with a boot: sockets and process ids of container VMs.
    pub run_directory: PathBuf,
    /// Holds state that survives a reboot: the last applied generation and probe results.
    pub state_directory: PathBuf,
    #[serde(default)]
    pub datastores: Vec<DatastoreOptions>,
    /// The same on all hosts that are to make backups.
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
    /// Addresses and subnets outside that no guest reaches: `["192.0.2.0/28", "198.51.100.7"]`.
    #[serde(default)]
    pub closed: Vec<String>,
    #[serde(default)]
    pub network_driver: NetworkDriver,
    /// The control group, of every hierarchy, in which the node makes its own: `/` is the root.
    #[serde(default = "default_cgroup_parent")]
    pub cgroup_parent: PathBuf,
    /// Lets a node that is root run QEMU where it cannot set up all of the jail.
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

/// Where backups of volumes go.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupStoreOptions {
    pub name: String,
    /// `s3://bucket/folder`, or `file:///directory` of one that is there.
    pub url: String,
    /// Of the object store: where it is, and keys to it.
    #[serde(default, deserialize_with = "scalars_as_text")]
    pub options: BTreeMap<String, String>,
}

/// object_store takes every option as text, but people write `allow_http = true`.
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
    /// Keys to the store belong in no log.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, url, options } = self;
        let options: Vec<_> = options.keys().collect();
        f.debug_struct("BackupStoreOptions")
            .field("name", name)
            .field("url", url)
            .field("options", &options)
            .finish()
    }
}

/// Machines that start from a template instead of booting.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct CloneOptions {
    /// Without them every machine boots by itself.
    pub enabled: bool,
    /// Spare machines that stand ready of each kind that was used lately, 0 to `most`.
    pub idle: usize,
    /// Spare machines of all kinds together, 0 to 1,000. Within it their number follows what is started. With 0
    /// every machine boots by itself, too.
    pub most: usize,
    /// Where templates are kept; nodes of one machine may share it. `templates` in `state_directory` if not
    /// set.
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
    /// No guests at all: container VMs that exist only in this process, for benchmarks and tests.
    Simulated,
}

/// What the host is said to have instead of what it has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CapacityOptions {
    #[serde(default)]
    pub cpu_milli: Option<u64>,
    #[serde(default)]
    pub memory_mib: Option<u64>,
    /// NUMA nodes of a host that is simulated; a real hypervisor binds to what the machine has.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub numa: Vec<NumaOptions>,
}

/// One NUMA node that a simulated host is said to have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NumaOptions {
    pub id: u16,
    /// What container VMs may use of it; no reserve is taken off.
    pub cpu_milli: u64,
    pub memory_mib: u64,
}

/// What is kept back for the host itself.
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

/// What container VMs with the egress network may reach.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum GuestEgress {
    /// Everything that the host reaches, its own loopback included. Right where the host is a
    /// machine or a network namespace of its own.
    Allow,
    /// Nothing of the host's own loopback. QEMU's user network cannot leave out that alone, so no
    /// packet leaves the host at all.
    #[default]
    LoopbackProtected,
}

/// What carries frames of container VMs that are started from now on. Those that run keep what they
/// have.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum NetworkDriver {
    /// The host's switch alone, which needs no rights.
    #[default]
    Switch,
    /// The kernel, between container VMs; the switch has to be root's.
    Kernel,
}

/// How long the parts of a container VM's life may take, in seconds, each 1 to 3,600.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct DeadlineOptions {
    /// From the hypervisor's start to the agent's first word.
    pub boot_seconds: u64,
    /// From there to the process running.
    pub setup_seconds: u64,
    /// From SIGKILL to the process's end.
    pub end_seconds: u64,
    /// Silence of an agent whose machine executes.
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
