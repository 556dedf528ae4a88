//! The settings of a replica and their validation.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

/// Identifies a replica in its group. Never 0, and never reused for a replica with a different
/// disk.
pub type ReplicaId = u64;

/// The settings of a replica. [`Options::new`] sets the production defaults.
#[derive(Clone, Debug)]
pub struct Options {
    pub id: ReplicaId,
    /// The initial voters of a new group, including this replica, with their Raft listen addresses.
    /// Must be identical on all of them. Empty on a replica that is to join an existing group: it
    /// waits for a member to connect.
    ///
    /// Once a log exists, the log determines the membership. This map then only overrides
    /// addresses, so that hosts can change their addresses.
    pub peers: BTreeMap<ReplicaId, SocketAddr>,
    /// Addresses that are newer than the log, including this replica's own. `peers` overrides them. A member that
    /// connects replaces its entry.
    pub moved: BTreeMap<ReplicaId, SocketAddr>,
    pub listen: SocketAddr,
    /// Dedicated directory for this replica's log and snapshots.
    pub directory: PathBuf,
    pub tick: Duration,
    /// The election timeout, in ticks. A follower campaigns after one to two timeouts without a
    /// message from the leader.
    pub election_ticks: usize,
    pub heartbeat_ticks: usize,
    /// Maximum number of pending commands on one replica. Further commands are refused with `Full`.
    pub in_flight_limit: usize,
    /// Maximum size of a command, in bytes.
    pub command_limit: usize,
    /// Number of applied entries between snapshots. It is added again for every 32 MiB of the last snapshot.
    pub snapshot_every: u64,
    /// Number of log entries before a snapshot that compaction keeps for slightly lagging
    /// followers. Only entries that are still in the in-memory cache are kept for this purpose.
    pub snapshot_trailing: u64,
    /// Maximum number of log entries before a snapshot that compaction keeps for connected
    /// followers that lag by more than `snapshot_trailing`.
    pub snapshot_trailing_max: u64,
    /// Size in bytes of the cache of the newest entries. Older entries for followers are read from
    /// disk.
    pub log_memory_bytes: usize,
    /// Rate limit for sending a snapshot, which leaves bandwidth for other traffic. At least 64 KiB
    /// per second.
    pub snapshot_bytes_per_second: u64,
    /// Replicas compare the hashes of their state machines at every log index that is a multiple of
    /// this value.
    pub hash_every: u64,
    /// Size of one log file in bytes.
    pub log_file_bytes: u64,
    /// Old log files are purged once the log exceeds this many bytes.
    pub log_purge_bytes: u64,
    /// Bytes of log files to prefill with zeros, or 0 for none. An append to a prefilled file
    /// changes no file system metadata, which makes its fsync several times faster.
    pub log_prefill_bytes: u64,
}

/// An error from validating [`Options`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OptionsError {
    #[error("replica id 0 is reserved; number replicas from 1")]
    ZeroId,
    #[error(
        "replica {0} is not in its own list of peers; give every initial replica the same full \
         list, and no list to a replica that joins later"
    )]
    NotAmongPeers(ReplicaId),
    #[error("{0} must be greater than {1}")]
    TooSmall(&'static str, u64),
    #[error("two replicas share the address {0}")]
    SharedAddress(SocketAddr),
    #[error("snapshot_trailing_max must not be below snapshot_trailing")]
    TrailingBelowLeast,
    #[error("log_purge_bytes must not be below log_file_bytes")]
    PurgeBelowFile,
}

impl Options {
    pub const SNAPSHOT_BYTES_PER_SECOND: u64 = 128 << 20;

    pub fn new(
        id: ReplicaId,
        peers: BTreeMap<ReplicaId, SocketAddr>,
        listen: SocketAddr,
        directory: PathBuf,
    ) -> Self {
        Self {
            id,
            peers,
            moved: BTreeMap::new(),
            listen,
            directory,
            tick: Duration::from_millis(50),
            election_ticks: 14,
            heartbeat_ticks: 3,
            in_flight_limit: 4096,
            command_limit: 1 << 20,
            snapshot_every: 10_000,
            snapshot_trailing: 2_000,
            snapshot_trailing_max: 50_000,
            log_memory_bytes: 32 << 20,
            snapshot_bytes_per_second: Self::SNAPSHOT_BYTES_PER_SECOND,
            hash_every: 1024,
            log_file_bytes: 16 << 20,
            log_purge_bytes: 64 << 20,
            log_prefill_bytes: 32 << 20,
        }
    }

    pub fn validate(&self) -> Result<(), OptionsError> {
        if self.id == 0 || self.peers.contains_key(&0) {
            return Err(OptionsError::ZeroId);
        }
        if !self.peers.is_empty() && !self.peers.contains_key(&self.id) {
            return Err(OptionsError::NotAmongPeers(self.id));
        }
        let mut addresses: Vec<SocketAddr> = self.peers.values().copied().collect();
        addresses.sort_unstable();
        if let Some(pair) = addresses.windows(2).find(|pair| pair[0] == pair[1]) {
            return Err(OptionsError::SharedAddress(pair[0]));
        }
        let above = |name, value: u64, bound: u64| {
            if value > bound { Ok(()) } else { Err(OptionsError::TooSmall(name, bound)) }
        };
        above("tick (in milliseconds)", self.tick.as_millis() as u64, 0)?;
        above("heartbeat_ticks", self.heartbeat_ticks as u64, 0)?;
        above("election_ticks", self.election_ticks as u64, self.heartbeat_ticks as u64)?;
        above("in_flight_limit", self.in_flight_limit as u64, 0)?;
        above("command_limit", self.command_limit as u64, 0)?;
        above("snapshot_every", self.snapshot_every, 0)?;
        above("snapshot_bytes_per_second", self.snapshot_bytes_per_second, (64 << 10) - 1)?;
        above("hash_every", self.hash_every, 0)?;
        above("log_file_bytes", self.log_file_bytes, 0)?;
        if self.snapshot_trailing_max < self.snapshot_trailing {
            return Err(OptionsError::TrailingBelowLeast);
        }
        if self.log_purge_bytes < self.log_file_bytes {
            return Err(OptionsError::PurgeBelowFile);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options() -> Options {
        let address = |port| SocketAddr::from(([127, 0, 0, 1], port));
        let peers = (1..=3u16).map(|id| (u64::from(id), address(7000 + id))).collect();
        Options::new(1, peers, address(7001), PathBuf::from("raft"))
    }

    #[test]
    fn defaults_are_valid() {
        assert_eq!(options().validate(), Ok(()));
    }

    #[test]
    fn invalid_settings_are_refused() {
        let refused = |change: fn(&mut Options)| {
            let mut options = options();
            change(&mut options);
            options.validate().unwrap_err()
        };
        assert_eq!(refused(|o| o.id = 0), OptionsError::ZeroId);
        assert_eq!(refused(|o| o.id = 9), OptionsError::NotAmongPeers(9));
        assert!(matches!(refused(|o| o.election_ticks = 3), OptionsError::TooSmall(..)));
        assert!(matches!(refused(|o| o.in_flight_limit = 0), OptionsError::TooSmall(..)));
        assert_eq!(refused(|o| o.log_purge_bytes = 1), OptionsError::PurgeBelowFile);
        let shared = refused(|o| {
            let address = o.listen;
            o.peers.insert(2, address);
        });
        assert!(matches!(shared, OptionsError::SharedAddress(_)));
    }
}
