//! Startup options of a scheduler. They are plain data, and `validate` rejects invalid values.
//!
//! Does not: read configuration or the environment. The binary does that and fills in these
//! options.

use crate::backup::schedule::BackupOptions;
use crate::secret_keys::KeyFile;
use berth_model::cluster::ClusterPolicy;
use berth_model::endpoint::EndpointDefaults;
use berth_model::monitoring::ListenAddress;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

/// Maps a host name to a fence command: a program and its arguments. The command must succeed only
/// once the host is powered off or reset.
pub type FenceCommands = BTreeMap<String, Vec<String>>;

#[derive(Clone, Debug)]
pub struct Options {
    /// Raft options. The Raft replica validates them itself.
    pub raft: berth_raft::Options,
    /// Listen address for node connections (mutual TLS).
    pub nodes_listen: SocketAddr,
    /// Address advertised to nodes. `None` means `nodes_listen`.
    pub nodes_advertise: Option<SocketAddr>,
    /// Address of this scheduler's `/v1` API listener, which is advertised for service discovery.
    pub api: Option<ListenAddress>,
    /// A host is marked unresponsive after this long without a message from its node. 1 s to 10
    /// min.
    pub silent_after: Duration,
    /// Commands that the leader runs to fence a host that may be dead.
    pub fence_commands: FenceCommands,
    /// Timeout for one attempt to commit a command that the scheduler itself proposes. 100 ms to 1
    /// min.
    pub propose_timeout: Duration,
    /// Number of threads that plan container VMs on the leader. Every replica runs an equal number
    /// of threads that decide placement requests. Each thread has its own placement index. 1 to 64.
    pub planners: usize,
    /// Maximum number of placement items in flight on this replica. Further requests fail with
    /// `SubmitError::Full`, and a single request above the limit fails with
    /// `SubmitError::TooLarge`. 1,024 to 1,048,576.
    pub placement_queue: usize,
    /// Maximum duration of a reservation. `None` allows a reservation to last until it is released.
    /// 1 s to 366 days.
    pub max_hold: Option<Duration>,
    /// Low-space detection for the disk that holds `raft.directory`.
    pub space: SpaceOptions,
    /// Scheduled backups, which the replicas write in turn. `None` disables them.
    pub backup: Option<BackupOptions>,
    /// Whether the backups are in the default directory, beside the log.
    pub has_local_backups: bool,
    /// The directory in which this scheduler has the CA, if it can sign.
    pub authority: Option<std::path::PathBuf>,
    /// The keys that encrypt secrets. Without a key, only configs work.
    pub key_file: KeyFile,
    /// Clusters and endpoints that the first leader of a new cell creates. The cell's id is taken
    /// from the certificates.
    pub bootstrap: BootstrapOptions,
}

#[derive(Clone, Copy, Debug)]
pub struct SpaceOptions {
    /// When the Raft log's disk has fewer free bytes than this, non-urgent commands fail with
    /// `SubmitError::LowSpace`. 0 disables the check.
    pub low_water: u64,
    /// Returns the free bytes on the file system that holds a directory.
    pub probe: fn(&Path) -> io::Result<u64>,
}

impl SpaceOptions {
    /// Default free space threshold: enough for the Raft log and two snapshots of a large cell.
    pub const LOW_WATER: u64 = 512 << 20;
}

impl Default for SpaceOptions {
    fn default() -> Self {
        Self { low_water: Self::LOW_WATER, probe: free_bytes }
    }
}

/// Returns the bytes available to an unprivileged user.
fn free_bytes(directory: &Path) -> io::Result<u64> {
    let space = rustix::fs::statvfs(directory)?;
    Ok(space.f_bavail.saturating_mul(space.f_frsize))
}

#[derive(Clone, Debug, Default)]
pub struct BootstrapOptions {
    pub clusters: Vec<(String, ClusterPolicy)>,
    pub endpoints: Vec<(String, EndpointDefaults)>,
}

/// An invalid option.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OptionsError {
    #[error("silent_after is {} s; set it between 1 s and 10 min", .0.as_secs_f64())]
    SilentAfter(Duration),
    #[error("propose_timeout is {} ms; set it between 100 ms and 1 min", .0.as_millis())]
    ProposeTimeout(Duration),
    #[error("planners is {0}; set it between 1 and 64")]
    Planners(usize),
    #[error("placement_queue is {0}; set it between 1024 and 1048576")]
    PlacementQueue(usize),
    #[error("max_hold is {} s; set it between 1 s and 366 days, or omit it", .0.as_secs_f64())]
    MaxHold(Duration),
    #[error("the backup interval is {} s; set it between 1 min and 30 days", .0.as_secs_f64())]
    BackupEvery(Duration),
    #[error(
        "nodes cannot connect to {0}; set nodes_advertise to an address at which they can reach \
         this replica"
    )]
    NodesAdvertise(SocketAddr),
    #[error("the bootstrap configuration has no cluster; a cell needs at least one")]
    NoCluster,
}

impl Options {
    pub const SILENT_AFTER: Duration = Duration::from_secs(5);
    pub const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
    /// Default number of planner threads. More help only on a machine with spare cores beyond the
    /// replica's own threads.
    pub const PLANNERS: usize = 1;
    pub const PLACEMENT_QUEUE: usize = 1 << 16;

    /// Creates options with default timeouts and limits.
    pub fn new(
        raft: berth_raft::Options,
        nodes_listen: SocketAddr,
        bootstrap: BootstrapOptions,
    ) -> Self {
        Self {
            raft,
            nodes_listen,
            nodes_advertise: None,
            api: None,
            silent_after: Self::SILENT_AFTER,
            fence_commands: FenceCommands::new(),
            propose_timeout: Self::PROPOSE_TIMEOUT,
            planners: Self::PLANNERS,
            placement_queue: Self::PLACEMENT_QUEUE,
            max_hold: None,
            space: SpaceOptions::default(),
            backup: None,
            has_local_backups: false,
            authority: None,
            key_file: KeyFile::default(),
            bootstrap,
        }
    }

    pub fn validate(&self) -> Result<(), OptionsError> {
        let advertised = self.nodes_advertise.unwrap_or(self.nodes_listen);
        if advertised.ip().is_unspecified()
            || self.nodes_advertise.is_some_and(|advertised| advertised.port() == 0)
        {
            return Err(OptionsError::NodesAdvertise(advertised));
        }
        if !(Duration::from_secs(1)..=Duration::from_secs(600)).contains(&self.silent_after) {
            return Err(OptionsError::SilentAfter(self.silent_after));
        }
        if !(Duration::from_millis(100)..=Duration::from_secs(60)).contains(&self.propose_timeout) {
            return Err(OptionsError::ProposeTimeout(self.propose_timeout));
        }
        if !(1..=64).contains(&self.planners) {
            return Err(OptionsError::Planners(self.planners));
        }
        if !(1 << 10..=1 << 20).contains(&self.placement_queue) {
            return Err(OptionsError::PlacementQueue(self.placement_queue));
        }
        let longest = Duration::from_secs(366 * 24 * 60 * 60);
        if let Some(max_hold) = self.max_hold
            && !(Duration::from_secs(1)..=longest).contains(&max_hold)
        {
            return Err(OptionsError::MaxHold(max_hold));
        }
        if let Some(BackupOptions { every, .. }) = &self.backup
            && !(Duration::from_secs(60)..=Duration::from_secs(30 * 86_400)).contains(every)
        {
            return Err(OptionsError::BackupEvery(*every));
        }
        if self.bootstrap.clusters.is_empty() {
            return Err(OptionsError::NoCluster);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    fn options() -> Options {
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        let raft = berth_raft::Options::new(1, BTreeMap::new(), address, "data".into());
        let clusters = vec![("main".to_owned(), ClusterPolicy::default())];
        Options::new(raft, address, BootstrapOptions { clusters, endpoints: Vec::new() })
    }

    #[test]
    fn defaults_are_valid_and_out_of_range_options_are_rejected() {
        assert_eq!(options().validate(), Ok(()));
        let check = |change: fn(&mut Options)| {
            let mut options = options();
            change(&mut options);
            options.validate().unwrap_err()
        };
        assert_eq!(check(|options| options.planners = 0), OptionsError::Planners(0));
        assert_eq!(check(|options| options.planners = 65), OptionsError::Planners(65));
        assert_eq!(
            check(|options| options.placement_queue = 100),
            OptionsError::PlacementQueue(100)
        );
        let too_short = Duration::from_millis(1);
        assert_eq!(
            check(|options| options.max_hold = Some(Duration::from_millis(1))),
            OptionsError::MaxHold(too_short)
        );
        let unspecified = SocketAddr::from(([0, 0, 0, 0], 7131));
        let error = check(|options| options.nodes_listen = SocketAddr::from(([0, 0, 0, 0], 7131)));
        assert_eq!(error, OptionsError::NodesAdvertise(unspecified));
        assert_eq!(check(|options| options.bootstrap.clusters.clear()), OptionsError::NoCluster);
    }
}
