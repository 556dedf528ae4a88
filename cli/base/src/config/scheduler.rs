//! Configuration of `berth scheduler`.

use super::listener::ListenerSection;
use super::tls::{PublicTlsSection, TlsSection};
use super::{Configuration, Role};
use berth_model::{ClusterPolicy, Permille, Strategy};
use berth_scheduler::backup::schedule::BackupOptions;
use berth_scheduler::secret_keys::{self, KeyFile};
use berth_scheduler::{Options, SpaceOptions};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SchedulerConfig {
    /// The number of this replica. If `raft.peers` is set, it must contain this number.
    pub replica: u64,
    /// The directory of the Raft log and its snapshots. It must not be used for anything else.
    pub data: PathBuf,
    /// The file with the keys that encrypt secrets. Defaults to `secret-keys` beside `tls.key`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_keys: Option<PathBuf>,
    pub tls: TlsSection,
    /// A certificate from another CA for the console and both APIs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub public_tls: Option<PublicTlsSection>,
    pub raft: RaftSection,
    pub nodes: NodesSection,
    pub api: ListenerSection,
    pub docker: DockerSection,
    /// Settings for the planner and for placement requests.
    #[serde(default)]
    pub planning: PlanningSection,
    #[serde(default)]
    pub audit: AuditSection,
    /// Periodic backups, which the replicas take turns to write. Without this section, each replica
    /// keeps the last 24 beside its data directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupSection>,
    /// Power fencing commands, keyed by host name. Each is a program and its arguments, and powers
    /// that host off.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub fence: BTreeMap<String, Vec<String>>,
    /// Lets new machines join the cell through this scheduler, which then signs their certificates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub join: Option<JoinSection>,
    /// Where this scheduler renews its own certificate if it does not hold the CA's key: the APIs
    /// of other schedulers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub renewal: Option<RenewalSection>,
    /// The clusters that are created with the cell. Ignored once the cell exists.
    pub clusters: Vec<ClusterSection>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RaftSection {
    pub listen: SocketAddr,
    /// The cell's initial replicas, including this one: maps each replica number to the address of
    /// that replica's Raft listener. Empty on a replica that joins a running cell.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub peers: BTreeMap<String, SocketAddr>,
    /// The minimum free space in the `data` directory. While less is free, the cell rejects
    /// requests that create objects. 0 disables the check.
    #[serde(default = "low_water_bytes")]
    pub low_water_bytes: u64,
    /// The rate limit for sending a snapshot to another replica. At least 65,536.
    #[serde(default = "snapshot_bytes_per_second")]
    pub snapshot_bytes_per_second: u64,
}

impl RaftSection {
    pub fn at(listen: SocketAddr, peers: BTreeMap<String, SocketAddr>) -> Self {
        Self {
            listen,
            peers,
            low_water_bytes: low_water_bytes(),
            snapshot_bytes_per_second: snapshot_bytes_per_second(),
        }
    }
}

const fn low_water_bytes() -> u64 {
    SpaceOptions::LOW_WATER
}

const fn snapshot_bytes_per_second() -> u64 {
    berth_raft::Options::SNAPSHOT_BYTES_PER_SECOND
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodesSection {
    /// The listener for node sessions. It always uses mutual TLS.
    pub listen: SocketAddr,
    /// The address that nodes connect to. Defaults to `listen`, and is required if that is a
    /// wildcard address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advertise: Option<SocketAddr>,
    /// The time without a message from a node after which its host counts as unresponsive. 1,000 to
    /// 600,000.
    #[serde(default = "silent_after_ms")]
    pub silent_after_ms: u64,
}

impl NodesSection {
    pub fn at(listen: SocketAddr) -> Self {
        Self { listen, advertise: None, silent_after_ms: silent_after_ms() }
    }
}

impl NodesSection {
    fn validate(&self) -> Result<(), String> {
        match self.advertise {
            None if self.listen.ip().is_unspecified() => Err(format!(
                "nodes.listen is {}, which nodes cannot connect to; set nodes.advertise to this \
                 replica's address",
                self.listen
            )),
            Some(advertised) if advertised.ip().is_unspecified() || advertised.port() == 0 => {
                Err(format!("nodes.advertise is {advertised}, which nodes cannot connect to"))
            }
            Some(_) | None => Ok(()),
        }?;
        if !(1000..=600_000).contains(&self.silent_after_ms) {
            return Err("nodes.silent_after_ms must be from 1000 to 600000".to_owned());
        }
        Ok(())
    }
}

const fn silent_after_ms() -> u64 {
    5000
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct PlanningSection {
    /// The number of threads that plan container VMs on the leader, 1 to 64. Every replica also
    /// runs this many threads for placement requests. More than 1 helps only with idle cores.
    pub planners: usize,
    /// The maximum number of placement items that this replica handles at once, counting each item
    /// of a batch or gang. 1,024 to 1,048,576.
    pub queue_items: usize,
    /// The maximum lifetime of a reservation, 1,000 to 31,622,400,000 ms. If unset, a reservation
    /// may last until it is released.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_hold_ms: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct AuditSection {
    /// The directory of the audit log. Defaults to `audit` in the data directory.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub directory: Option<PathBuf>,
    /// An audit log file is rotated before it would exceed this size.
    pub file_bytes: u64,
    /// The number of audit log files to keep. The limit applies separately to the log of changes
    /// and the log of denials.
    pub files: u32,
}

impl Default for AuditSection {
    fn default() -> Self {
        Self { directory: None, file_bytes: 32 << 20, files: 8 }
    }
}

impl Default for PlanningSection {
    fn default() -> Self {
        Self {
            planners: Options::PLANNERS,
            queue_items: Options::PLACEMENT_QUEUE,
            max_hold_ms: None,
        }
    }
}

impl PlanningSection {
    fn validate(&self) -> Result<(), String> {
        if !(1..=64).contains(&self.planners) {
            return Err("planning.planners must be from 1 to 64".to_owned());
        }
        if !(1 << 10..=1 << 20).contains(&self.queue_items) {
            return Err("planning.queue_items must be from 1024 to 1048576".to_owned());
        }
        match self.max_hold_ms {
            Some(max_hold_ms) if !(1000..=31_622_400_000).contains(&max_hold_ms) => {
                Err("planning.max_hold_ms must be from 1000 to 31622400000".to_owned())
            }
            Some(_) | None => Ok(()),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupSection {
    /// The backup directory. Preferably on another machine's disk, and shared by all replicas.
    #[serde(default)]
    pub directory: PathBuf,
    #[serde(default = "enabled")]
    pub enabled: bool,
    /// The interval between backups, 1 to 43,200.
    #[serde(default = "every_minutes")]
    pub every_minutes: u64,
    /// The number of newest backups that are kept regardless of age. At least 1.
    #[serde(default = "keep")]
    pub keep: usize,
    /// Backups younger than this many days are kept in addition to the newest `keep` backups.
    #[serde(default = "keep_days")]
    pub keep_days: u64,
}

const fn enabled() -> bool {
    true
}

const fn every_minutes() -> u64 {
    60
}

const fn keep() -> usize {
    48
}

const fn keep_days() -> u64 {
    14
}

impl BackupSection {
    pub fn options(&self) -> BackupOptions {
        let minutes = |count: u64| Duration::from_secs(count.saturating_mul(60));
        BackupOptions {
            directory: self.directory.clone(),
            every: minutes(self.every_minutes),
            keep: self.keep,
            keep_for: minutes(self.keep_days.saturating_mul(24 * 60)),
        }
    }

    fn validate(&self) -> Result<(), String> {
        if !(1..=43_200).contains(&self.every_minutes) {
            return Err("backup.every_minutes must be from 1 to 43200".to_owned());
        }
        if self.enabled && self.directory.as_os_str().is_empty() {
            return Err("backup.directory is missing".to_owned());
        }
        if self.keep == 0 {
            return Err("backup.keep must be at least 1".to_owned());
        }
        Ok(())
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DockerSection {
    pub listen: SocketAddr,
    /// Whether the Docker listener serves TLS. Has the same rules as `api.tls`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<bool>,
    /// The name of the endpoint that this listener serves. It is created with the cell.
    #[serde(default = "endpoint")]
    pub endpoint: String,
    /// The registries that this endpoint may pull from and push to, as `docker.io` or `host:port`.
    /// An empty list allows all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub registries: Vec<String>,
}

impl DockerSection {
    pub fn listener(&self) -> ListenerSection {
        ListenerSection { listen: self.listen, tls: self.tls }
    }
}

fn endpoint() -> String {
    "default".to_owned()
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JoinSection {
    /// The CA directory that `berth ca init` created, including the key.
    pub authority: PathBuf,
    /// DNS names and addresses that the scheduler adds to its own certificate.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub names: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RenewalSection {
    /// API URLs of the schedulers that can renew this scheduler's certificate, as
    /// `https://host:port`.
    pub api: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterSection {
    pub name: String,
    #[serde(default = "strategy")]
    pub strategy: Strategy,
    #[serde(default = "cpu_overcommit")]
    pub cpu_overcommit_permille: u32,
    #[serde(default = "memory_overcommit")]
    pub memory_overcommit_permille: u32,
    #[serde(default = "disk_overcommit")]
    pub disk_overcommit_permille: u32,
    #[serde(default = "cpu_model")]
    pub cpu_model: String,
}

fn strategy() -> Strategy {
    ClusterPolicy::default().strategy
}

fn cpu_overcommit() -> u32 {
    ClusterPolicy::default().cpu_overcommit.0
}

fn memory_overcommit() -> u32 {
    ClusterPolicy::default().memory_overcommit.0
}

fn disk_overcommit() -> u32 {
    ClusterPolicy::default().disk_overcommit.0
}

fn cpu_model() -> String {
    berth_model::cluster::cpu::AUTO.to_owned()
}

impl ClusterSection {
    pub fn named(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            strategy: strategy(),
            cpu_overcommit_permille: cpu_overcommit(),
            memory_overcommit_permille: memory_overcommit(),
            disk_overcommit_permille: disk_overcommit(),
            cpu_model: cpu_model(),
        }
    }

    pub fn policy(&self) -> ClusterPolicy {
        ClusterPolicy {
            strategy: self.strategy,
            cpu_overcommit: Permille(self.cpu_overcommit_permille),
            memory_overcommit: Permille(self.memory_overcommit_permille),
            disk_overcommit: Permille(self.disk_overcommit_permille),
            cpu_model: self.cpu_model.clone(),
            // The configuration file does not cover reserves, admission control and preemption.
            // They start at their defaults and are set through `/v1/policies`.
            ..ClusterPolicy::default()
        }
    }

    fn validate(&self) -> Result<(), String> {
        let ranges = [
            ("cpu_overcommit_permille", self.cpu_overcommit_permille, 1000..=16_000),
            ("memory_overcommit_permille", self.memory_overcommit_permille, 1000..=4000),
            ("disk_overcommit_permille", self.disk_overcommit_permille, 1000..=20_000),
        ];
        for (key, value, range) in ranges {
            if !range.contains(&value) {
                return Err(format!(
                    "clusters.{key} of `{}` is {value}; it must be from {} to {}",
                    self.name,
                    range.start(),
                    range.end()
                ));
            }
        }
        Ok(())
    }
}

impl SchedulerConfig {
    pub fn secret_keys_path(&self) -> PathBuf {
        let default = || self.tls.key.with_file_name(secret_keys::FILE_NAME);
        self.secret_keys.clone().unwrap_or_else(default)
    }

    /// Returns the directory in which this scheduler has the CA, if it has it.
    pub fn authority_path(&self) -> PathBuf {
        // Not `pki`, where an admin may keep a CA that the scheduler is not meant to use.
        self.join
            .as_ref()
            .map_or_else(|| self.tls.key.with_file_name("shared-pki"), |it| it.authority.clone())
    }

    pub fn backup_options(&self) -> Option<BackupOptions> {
        let mut directory = self.data.components().as_path().as_os_str().to_owned();
        directory.push("-backups");
        let default = BackupSection {
            directory: directory.into(),
            enabled: true,
            every_minutes: every_minutes(),
            keep: 24,
            keep_days: 0,
        };
        Some(self.backup.as_ref().unwrap_or(&default))
            .filter(|it| it.enabled)
            .map(BackupSection::options)
    }

    pub fn key_file(&self) -> KeyFile {
        KeyFile::at(self.secret_keys_path())
    }

    /// Parses the keys of `peers` as replica numbers.
    pub fn peers(&self) -> Result<BTreeMap<u64, SocketAddr>, String> {
        self.raft
            .peers
            .iter()
            .map(|(number, address)| match number.parse::<u64>() {
                Ok(number) if number > 0 => Ok((number, *address)),
                Ok(_) | Err(_) => Err(format!("raft.peers: `{number}` is not a replica number")),
            })
            .collect()
    }
}

impl Configuration for SchedulerConfig {
    const ROLE: Role = Role::Scheduler;

    fn validate(&self) -> Result<(), String> {
        let peers = self.peers()?;
        if !peers.is_empty() && !peers.contains_key(&self.replica) {
            return Err(format!(
                "replica {} is not in raft.peers; add its address, or remove raft.peers to join a \
                 running cell",
                self.replica
            ));
        }
        if self.raft.snapshot_bytes_per_second < 64 << 10 {
            return Err("raft.snapshot_bytes_per_second must be at least 65536".to_owned());
        }
        if !peers.is_empty() && peers.len() % 2 == 0 {
            return Err(format!(
                "raft.peers lists {} replicas; use an odd number, because an even number tolerates \
                 no more failures than one replica fewer",
                peers.len()
            ));
        }
        if self.audit.file_bytes < 4096 || !(2..=1000).contains(&self.audit.files) {
            return Err(
                "audit.file_bytes must be at least 4096, and audit.files from 2 to 1000".to_owned()
            );
        }
        self.nodes.validate()?;
        self.api.listener("api")?;
        self.docker.listener().listener("docker")?;
        self.planning.validate()?;
        let mut urls = self.renewal.iter().flat_map(|renewal| &renewal.api);
        if let Some(url) = urls.find(|url| !url.starts_with("https://")) {
            return Err(format!("renewal.api: `{url}` must have the form https://host:port"));
        }
        if let Some((host, _)) = self.fence.iter().find(|(_, command)| command.is_empty()) {
            return Err(format!("fence.{host} is empty; list a program and its arguments"));
        }
        self.backup.as_ref().map_or(Ok(()), BackupSection::validate)?;
        if self.clusters.is_empty() {
            return Err("clusters is empty; define at least one cluster".to_owned());
        }
        self.clusters.iter().try_for_each(ClusterSection::validate)
    }
}
