//! A container as its client defines it, whichever API was used.
//!
//! Names are not resolved yet, and the defaults of the image and the endpoint are not applied. The
//! create operation does both, checks the values, and makes a [`super::ContainerSpec`].
//!
//! Each conversion names every field, so a new one does not compile until all layers handle it.

use super::confinement::Ulimit;
use crate::guest::TmpfsMount;
use crate::network::Trust;
use crate::{Bytes, MilliCpus, PublishedPort, Rates, RestartPolicy};
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

/// Empty values and `None` select the default.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ContainerDefinition {
    pub image: String,
    pub labels: BTreeMap<String, String>,
    pub process: ProcessDefinition,
    pub resources: ResourceDefinition,
    pub storage: StorageDefinition,
    pub network: NetworkDefinition,
    pub confinement: ConfinementDefinition,
    pub health: HealthDefinition,
    pub log: LogDefinition,
    pub restart: RestartPolicy,
    pub auto_remove: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProcessDefinition {
    /// An empty list, or a list of one empty string, clears the image's entrypoint.
    pub entrypoint: Option<Vec<String>>,
    pub command: Vec<String>,
    /// `NAME=value`, or `NAME` to remove the image's variable.
    pub environment: Vec<String>,
    pub working_directory: String,
    pub user: String,
    pub tty: bool,
    pub open_stdin: bool,
    pub stdin_once: bool,
    pub stop_signal: Option<u8>,
    pub stop_timeout_seconds: Option<u32>,
    /// The prefix of a [`HealthTest::Shell`].
    pub shell: Vec<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ResourceDefinition {
    pub cpu: Option<MilliCpus>,
    pub cpu_shares: Option<u16>,
    pub memory: Option<Bytes>,
    pub memory_reservation: Option<Bytes>,
    /// The size of the delta disk.
    pub disk: Option<Bytes>,
    pub shm_size: Option<Bytes>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StorageDefinition {
    pub mounts: Vec<MountDefinition>,
    /// The containers whose mounts are inherited, each with whether they become read-only.
    pub volumes_from: Vec<(String, bool)>,
    /// Paths that get an anonymous volume unless something else is mounted there.
    pub declared: BTreeSet<String>,
    /// The driver of the volumes that the client or the image declares.
    pub driver: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MountDefinition {
    Volume {
        path: String,
        volume: VolumeDefinition,
        read_only: bool,
        /// Whether an empty volume gets the image's files at `path`.
        copy: bool,
        subpath: String,
    },
    /// A path among the endpoint's pushed files.
    Files {
        path: String,
        source: String,
        read_only: bool,
        /// Whether a missing source is created as a directory.
        create: bool,
    },
    Tmpfs(TmpfsMount),
}

/// A volume, with the settings that create it if it is missing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VolumeDefinition {
    /// `None` for an anonymous volume.
    pub name: Option<String>,
    pub driver: Option<String>,
    pub options: BTreeMap<String, String>,
    pub labels: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NetworkDefinition {
    pub nics: NicSelection,
    pub ports: Vec<PublishedPort>,
    /// Ports or ranges, such as `80/tcp`.
    pub exposed_ports: Vec<String>,
    /// Whether every exposed port is published, including the image's.
    pub publish_all: bool,
    pub hostname: String,
    pub domain_name: String,
    /// Names and addresses for /etc/hosts.
    pub extra_hosts: Vec<(String, String)>,
    pub dns: Vec<String>,
    pub dns_search: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum NicSelection {
    #[default]
    None,
    /// One NIC on `bridge`, with this trust level instead of the network's.
    Restricted(Trust),
    /// One NIC on each network, by name or ID.
    Networks(Vec<(String, NicOptions)>),
}

/// The validated settings of a NIC. Values that are `None` are allocated automatically.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NicOptions {
    pub address: Option<Ipv4Addr>,
    pub mac: Option<[u8; 6]>,
    pub aliases: Vec<String>,
    /// Links as `(container name or id, alias)` pairs.
    pub links: Vec<(String, String)>,
    pub priority: i32,
    pub rates: Rates,
    /// True if the client copied the settings from the inspect output of a running container.
    pub copied: bool,
}

/// See [`crate::Confinement`] for the fields with equal names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConfinementDefinition {
    pub privileged: bool,
    /// Names of capabilities, or `ALL`.
    pub capabilities_add: Vec<String>,
    pub capabilities_drop: Vec<String>,
    pub no_new_privileges: bool,
    pub groups: Vec<String>,
    pub ulimits: Vec<Ulimit>,
    pub sysctls: BTreeMap<String, String>,
    pub oom_score_adjustment: i16,
    pub pids_limit: Option<u64>,
    pub cpus: String,
    pub read_only_root: bool,
    pub masked_paths: Option<Vec<String>>,
    pub read_only_paths: Option<Vec<String>>,
    pub dns_options: Vec<String>,
    pub init: bool,
    pub devices: Vec<DeviceDefinition>,
    /// Rules of the device cgroup, such as `c 10:200 rwm`.
    pub device_rules: Vec<String>,
}

/// A device of the guest kernel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeviceDefinition {
    pub source: String,
    pub path: String,
    /// Any of the letters `r`, `w` and `m`.
    pub permissions: String,
}

/// Zero selects the image's value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HealthDefinition {
    pub test: HealthTest,
    pub interval: Duration,
    pub timeout: Duration,
    pub start_period: Duration,
    pub start_interval: Duration,
    pub retries: u32,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum HealthTest {
    #[default]
    Inherited,
    Disabled,
    Command(Vec<String>),
    Shell(Vec<String>),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogDefinition {
    pub driver: String,
    pub options: BTreeMap<String, String>,
}

impl StorageDefinition {
    pub fn tmpfs(&self) -> impl Iterator<Item = &TmpfsMount> {
        self.mounts.iter().filter_map(|mount| match mount {
            MountDefinition::Tmpfs(mount) => Some(mount),
            MountDefinition::Volume { .. } | MountDefinition::Files { .. } => None,
        })
    }
}

impl NicSelection {
    /// The default network, with its own trust level.
    pub fn bridge() -> Self {
        Self::Networks(vec![(crate::network::DEFAULT_NETWORK.to_owned(), NicOptions::default())])
    }
}

impl DeviceDefinition {
    /// By default, the device keeps its path and has all permissions.
    pub fn new(source: String, path: Option<String>, permissions: Option<String>) -> Self {
        let or = |own: Option<String>, default: &str| {
            own.filter(|it| !it.is_empty()).unwrap_or_else(|| default.to_owned())
        };
        Self { path: or(path, &source), permissions: or(permissions, "rwm"), source }
    }
}
