//! Computes the next lifecycle action for a shared volume's file server.

use crate::fleet::Fleet;
use berth_model::{Timestamp, VmState, VolumeId};

/// The action that a `ReconcileFileServer` command would take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileServerStep {
    Start,
    Stop,
    Remove,
}

impl Fleet {
    /// Returns whether to start, stop or remove the volume's file server. Returns `None` if the
    /// server's state already suits the containers that mount the volume, or if it is already being
    /// stopped or removed.
    pub fn file_server_step(&self, volume: VolumeId, now: Timestamp) -> Option<FileServerStep> {
        if self.is_exported_by_container(volume) {
            return None;
        }
        let is_needed = self.needs_file_server(volume);
        let Some(server) = self.file_server(volume) else {
            return (is_needed && self.volume(volume).is_some()).then_some(FileServerStep::Start);
        };
        match server.state {
            VmState::Removing { .. } => None,
            VmState::Starting { stop: Some(_), .. } | VmState::Running { stop: Some(_), .. } => {
                None
            }
            VmState::Pending { .. } if self.is_server_awaited(volume) => None,
            VmState::Pending { .. }
            | VmState::Waiting { .. }
            | VmState::Starting { .. }
            | VmState::Running { .. } => {
                (!is_needed && !server.is_in_use(now)).then_some(FileServerStep::Stop)
            }
            VmState::Created | VmState::Exited { .. } if !is_needed => {
                (!self.is_server_awaited(volume)).then_some(FileServerStep::Remove)
            }
            // Start the stopped file server, unless its restart policy or a failover is about to
            // start it.
            VmState::Created | VmState::Exited { .. } => (!server.is_restarting()
                && !self.is_recovering(server.id))
            .then_some(FileServerStep::Start),
        }
    }

    /// Whether the file server must keep its place in the quota for clients that return after a shutdown.
    pub(super) fn is_server_awaited(&self, volume: VolumeId) -> bool {
        self.volume_users(volume).any(|vm| !vm.spec.is_file_server() && self.is_frozen(vm.id))
    }
}
