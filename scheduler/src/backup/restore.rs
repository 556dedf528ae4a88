//! Creates a replica's files offline, from a backup or from one surviving replica.
//!
//! Guarantees: the result is a single-replica group in a new incarnation, with a roll call. The first
//! leader changes nothing on any host until every host has reported its running VMs. Earlier
//! revisions and page tokens are reported as gone.
//!
//! Does not: recover commands that were acknowledged after the backup, or that only lost replicas
//! had.

use super::Backup;
use berth_model::{CellId, Incarnation, Timestamp};
use berth_raft::bootstrap::{self, GroupBootstrapError, GroupPosition};
use berth_raft::{ReplicaId, StateMachine, Status};
use berth_scheduler_core::fleet::Fleet;
use berth_scheduler_core::fleet::format::{self, FormatError};
use std::net::SocketAddr;
use std::path::Path;

#[doc(hidden)]
pub use crate::compat::in_backup_restore::*;

/// A restored cell that is ready to start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoredCell {
    pub cell: CellId,
    pub incarnation: Incarnation,
    pub replica: ReplicaId,
    pub container_vms: usize,
    /// Number of hosts that must report their running VMs before the cell accepts changes.
    pub hosts: usize,
    /// Number of Raft log entries that the surviving replica did not know to be committed, and that
    /// the recovery applied anyway.
    pub unconfirmed: u64,
}

#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error(transparent)]
    Files(#[from] GroupBootstrapError),
    #[error("this build cannot continue from the command at index {index}")]
    Unreadable { index: u64, source: FormatError },
    #[error("the replica's files contain no cell; restore a backup instead")]
    NoCell,
    #[error("the group has a single replica and its files are intact; start it, no data is lost")]
    Alone,
}

/// Restores `backup` into the empty `directory`, with `replica` as the cell's only replica. Other
/// replicas will reach it at `address`.
pub fn restore(
    backup: Backup,
    directory: &Path,
    (replica, address): (ReplicaId, SocketAddr),
    now: Timestamp,
) -> Result<RestoredCell, RestoreError> {
    let Backup { header, mut fleet } = backup;
    let previous_replicas = fleet.published_replicas().collect();
    let index = fleet.index() + 1;
    fleet.upgrade_for_restore();
    fleet.start_new_incarnation(index, fleet.incarnation().next(now));
    let at = (index, fleet.time().0);
    let first = (replica, address);
    bootstrap::bootstrap_group(
        directory,
        &header.cell.to_string(),
        first,
        &previous_replicas,
        at,
        &fleet.encode(),
    )?;
    restored_cell(&fleet, replica, 0)
}

/// Turns the replica stored in `directory` into a single-replica group, keeping all its log
/// entries.
pub fn recover(directory: &Path, now: Timestamp) -> Result<RestoredCell, RestoreError> {
    let mut machine = OfflineMachine::default();
    let position = bootstrap::last_state(directory, &mut machine)?;
    let mut fleet = machine.into_fleet()?;
    if position.voters == [position.replica] {
        return Err(RestoreError::Alone);
    }
    let GroupPosition { replica, index, commit, .. } = position;
    if fleet.cell().is_none() {
        return Err(RestoreError::NoCell);
    }
    fleet.upgrade_for_restore();
    fleet.start_new_incarnation(index + 1, fleet.incarnation().next(now));
    bootstrap::rebootstrap_group(directory, &position, &fleet.encode())?;
    restored_cell(&fleet, replica, index.saturating_sub(commit))
}

/// Returns the number of the replica in `directory`, whose scheduler must be stopped.
pub fn replica_in(directory: &Path) -> Result<ReplicaId, RestoreError> {
    Ok(bootstrap::last_state(directory, &mut OfflineMachine::default())?.replica)
}

fn restored_cell(
    fleet: &Fleet,
    replica: ReplicaId,
    unconfirmed: u64,
) -> Result<RestoredCell, RestoreError> {
    Ok(RestoredCell {
        cell: fleet.cell().ok_or(RestoreError::NoCell)?,
        incarnation: fleet.incarnation(),
        replica,
        container_vms: fleet.containers().len(),
        hosts: fleet.hosts().len(),
        unconfirmed,
    })
}

/// A Raft state machine that only applies commands to a fleet and publishes nothing. Used to
/// recover a replica while the scheduler is stopped.
#[derive(Default)]
struct OfflineMachine {
    fleet: Fleet,
    /// Log index and error of the first command that this berth build cannot decode. Later commands
    /// are not applied.
    unreadable: Option<(u64, FormatError)>,
}

impl OfflineMachine {
    fn into_fleet(self) -> Result<Fleet, RestoreError> {
        match self.unreadable {
            None => Ok(self.fleet),
            Some((index, source)) => Err(RestoreError::Unreadable { index, source }),
        }
    }

    fn try_apply(
        &mut self,
        index: u64,
        time: Timestamp,
        command: &[u8],
    ) -> Result<(), FormatError> {
        let command = format::decode_command(command)?;
        // Ignore rejections. The state machine is deterministic, so every replica rejects the same
        // commands of the log.
        let _ = self.fleet.apply(index, time, command);
        self.fleet.check_readable()
    }
}

impl StateMachine for OfflineMachine {
    fn apply(&mut self, index: u64, time_ms: u64, command: &[u8]) -> Vec<u8> {
        if self.unreadable.is_none()
            && let Err(error) = self.try_apply(index, Timestamp(time_ms), command)
        {
            self.unreadable = Some((index, error));
        }
        // Return an empty response, because no client waits for a command's result during offline
        // recovery.
        Vec::new()
    }

    fn rewind(&mut self, index: u64, time_ms: u64) {
        self.fleet.rewind(index, Timestamp(time_ms));
    }

    fn applied(&mut self, _: u64) {}

    fn role_changed(&mut self, _: &Status) {}

    fn snapshot(&self) -> Box<dyn FnOnce() -> Vec<u8> + Send> {
        let fleet = self.fleet.clone();
        Box::new(move || fleet.encode())
    }

    fn restore(&mut self, _: u64, bytes: &[u8]) -> Result<(), String> {
        self.fleet = Fleet::decode(bytes).map_err(|error| error.to_string())?;
        Ok(())
    }

    fn state_hash(&self) -> u64 {
        self.fleet.state_hash()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_model::FeatureLevel;
    use berth_scheduler_core::fleet::testing::Cell;

    #[test]
    fn recovery_rejects_log_from_newer_release() {
        let mut cell = Cell::new();
        cell.raise_level(FeatureLevel(FeatureLevel::NEWEST.0 + 1));
        let raised = cell.index;
        cell.log.push((raised + 1, cell.time, b"of that release".to_vec()));
        let mut machine = OfflineMachine::default();
        for (index, time_ms, command) in &cell.log {
            machine.apply(*index, *time_ms, command);
        }
        match machine.into_fleet() {
            Err(RestoreError::Unreadable { index, source: FormatError::FeatureLevel { .. } }) => {
                assert_eq!(index, raised);
            }
            other => panic!("{other:?}"),
        }
    }
}
