//! Offline access to a replica's files, to bootstrap a group from an existing state.
//!
//! Guarantees: [`bootstrap_group`] writes the files of the only voter of a new group, whose log starts after
//! the given state. It takes effect in one write. [`last_state`] applies everything in the files,
//! including entries that no quorum confirmed. After a quorum is lost, it is unknown which entries
//! were acknowledged, and those must not be lost.
//!
//! Does not: check whether the operation is advisable.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;

use raft::eraftpb::EntryType;

use crate::batch::Batch;
use crate::log::{Durable, EngineLog, LogError, LogStore, Position};
use crate::machine::StateMachine;
use crate::members::Members;
use crate::options::{Options, ReplicaId};
use crate::replica::open_log;
use crate::snapshots::{self, SnapshotError, Snapshots};

/// Maximum bytes of log entries to read at a time.
const READ_BYTES: u64 = 16 << 20;

/// The log position and membership of a Raft group, according to one replica's files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupPosition {
    /// The cell's id, as it appears in certificates.
    pub cell: String,
    pub replica: ReplicaId,
    /// Index of the last log entry.
    pub index: u64,
    pub term: u64,
    /// The latest leader timestamp in the log. Later timestamps must not be lower.
    pub time_ms: u64,
    /// The address at which the other replicas reached this replica.
    pub address: SocketAddr,
    /// The voting members of the group.
    pub voters: Vec<ReplicaId>,
    /// All current and former members of the group.
    pub known: BTreeSet<ReplicaId>,
    /// Index of the last entry that is known to be committed.
    pub commit: u64,
}

/// An error reading or writing a replica's files.
#[derive(Debug, thiserror::Error)]
pub enum GroupBootstrapError {
    #[error("{0} already contains a replica's files; specify an empty directory")]
    Taken(String),
    #[error("{0} contains no replica's files; specify the `data` directory of a scheduler")]
    Nothing(String),
    #[error("cannot open the log; if a scheduler is using it, stop the scheduler first")]
    Open(#[source] Box<crate::StartError>),
    #[error(transparent)]
    Log(#[from] LogError),
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    #[error("cannot read entry {index}: {detail}")]
    Entry { index: u64, detail: String },
    #[error("replica {0} had not yet joined its group and has no data; use another replica")]
    Joining(ReplicaId),
    #[error("cannot restore snapshot {index}: {detail}")]
    Restore { index: u64, detail: String },
}

/// Makes `replica` the only voter of a new Raft group in an empty directory. `state` is the state
/// machine's snapshot at `index`, and `address` is where other replicas will reach the replica. The
/// replica ids of the previous group (`past`) can never rejoin, because their disks may hold a
/// different log at the same indexes.
pub fn bootstrap_group(
    directory: &Path,
    cell: &str,
    (replica, address): (ReplicaId, SocketAddr),
    past: &BTreeSet<ReplicaId>,
    (index, time_ms): (u64, u64),
    state: &[u8],
) -> Result<(), GroupBootstrapError> {
    if std::fs::read_dir(directory).is_ok_and(|mut entries| entries.next().is_some()) {
        return Err(GroupBootstrapError::Taken(directory.display().to_string()));
    }
    let log = open(directory)?;
    let position = Position { index, term: 1 };
    let members = Members::initial_after_recovery((replica, address), past);
    write(directory, &log, Durable::single_voter(cell, replica, members, position), time_ms, state)
}

/// Like [`bootstrap_group`], for a directory that already holds a replica. Replaces the group
/// described by `past` with a single-voter group that starts from the snapshot `state` at
/// `past.index + 1`.
pub fn rebootstrap_group(
    directory: &Path,
    past: &GroupPosition,
    state: &[u8],
) -> Result<(), GroupBootstrapError> {
    let log = open(directory)?;
    let position = Position { index: past.index + 1, term: past.term + 1 };
    let members = Members::initial_after_recovery((past.replica, past.address), &past.known);
    let durable = Durable::single_voter(&past.cell, past.replica, members, position);
    write(directory, &log, durable, past.time_ms, state)
}

/// Restores `machine` from the files in `directory`, and applies all log entries, committed or not.
pub fn last_state(
    directory: &Path,
    machine: &mut impl StateMachine,
) -> Result<GroupPosition, GroupBootstrapError> {
    if !directory.join("log").is_dir() {
        return Err(GroupBootstrapError::Nothing(directory.display().to_string()));
    }
    let log = open(directory)?;
    let Some((durable, last)) = log.load()? else {
        return Err(GroupBootstrapError::Nothing(directory.display().to_string()));
    };
    let mut members = durable.members.clone();
    let address = members.addresses.get(&durable.replica).copied();
    let mut group = GroupPosition {
        cell: durable.cell.clone(),
        address: address.ok_or(GroupBootstrapError::Joining(durable.replica))?,
        replica: durable.replica,
        index: durable.truncated.index,
        term: durable.term,
        time_ms: 0,
        voters: members.voters.iter().copied().collect(),
        known: members.known().collect(),
        commit: durable.commit,
    };
    if let Some(position) = durable.snapshot {
        let path = Snapshots::open(directory.join("snapshots"))?.path(position);
        let (header, bytes) = snapshots::read(&path)?;
        let index = position.index;
        machine
            .restore(index, &bytes)
            .map_err(|detail| GroupBootstrapError::Restore { index, detail })?;
        group.index = index;
        group.time_ms = header.time_ms;
    }
    while group.index < last {
        for entry in log.entries(group.index + 1, last + 1, READ_BYTES)? {
            group.index = entry.index;
            let unreadable = |error: &dyn std::fmt::Display| GroupBootstrapError::Entry {
                index: entry.index,
                detail: error.to_string(),
            };
            if entry.get_entry_type() != EntryType::EntryNormal {
                members = Members::decode(&entry.context).map_err(|error| unreadable(&error))?;
                group.voters = members.voters.iter().copied().collect();
                group.known.extend(members.known());
                continue;
            }
            // An empty entry is the no-op that a new leader appends.
            if entry.data.is_empty() {
                continue;
            }
            let batch = Batch::decode(&entry.data).map_err(|error| unreadable(&error))?;
            batch.apply(&entry, &mut group.time_ms, machine);
        }
    }
    Ok(group)
}

fn open(directory: &Path) -> Result<EngineLog, GroupBootstrapError> {
    // `Options` requires a replica id, peers and an address, but opening the log files uses none of
    // them. Pass dummy values.
    let dummy_address = std::net::SocketAddr::from(([127, 0, 0, 1], 0));
    let options = Options::new(1, Default::default(), dummy_address, directory.to_owned());
    open_log(&options).map_err(|error| GroupBootstrapError::Open(Box::new(error)))
}

/// Writes the snapshot file, and then the Raft log's state record (`durable`). The new group takes
/// effect only with the second write.
fn write(
    directory: &Path,
    log: &EngineLog,
    durable: Durable,
    time_ms: u64,
    state: &[u8],
) -> Result<(), GroupBootstrapError> {
    let snapshots = Snapshots::open(directory.join("snapshots"))?;
    snapshots.write(durable.truncated, &durable.members, time_ms, state)?;
    log.reset(&durable)?;
    Ok(())
}

impl Durable {
    /// Returns the Raft state to store on disk for a group with a single voter, whose snapshot
    /// covers the log up to `position`.
    fn single_voter(
        cell: &str,
        replica: ReplicaId,
        members: Members,
        position: Position,
    ) -> Durable {
        Durable {
            cell: cell.to_owned(),
            replica,
            members,
            term: position.term,
            vote: 0,
            commit: position.index,
            truncated: position,
            snapshot: Some(position),
            unproven: false,
        }
    }
}
