//! The failures that abort a migration.
//!
//! An error's text is sent to the other node and stored in the migration's record, so it includes
//! the cause.

use super::sending::IDLE_TIMEOUT;
use berth_node_base::files::is_full;
use berth_node_hypervisor::{LaunchError, MonitorError};
use std::io;
use std::time::Duration;

/// The reason why this host aborts a migration.
#[derive(Debug, thiserror::Error)]
pub(in crate::vm) enum MigrationError {
    #[error("the migration was withdrawn")]
    Withdrawn,
    #[error("the migration was cancelled")]
    Cancelled,
    #[error("the container VM stopped during the migration")]
    ContainerStopped,
    #[error("the migration timed out after {seconds} s")]
    TimedOut { seconds: u32 },
    #[error("there is nothing to copy")]
    NothingToCopy,

    /// The other node aborted the migration, with this reason.
    #[error("{0}")]
    PeerAborted(String),
    #[error("the connection between the hosts was lost")]
    ConnectionLost,
    #[error("unexpected message from the other node")]
    UnexpectedMessage,
    #[error("the source sent nothing for {} s", .0.as_secs())]
    SourceUnresponsive(Duration),
    #[error("the target did not respond for {} s", IDLE_TIMEOUT.as_secs())]
    TargetUnresponsive,

    #[error("the source had already aborted the migration")]
    SourceAlreadyAborted,
    #[error("the source VM has stopped")]
    SourceVmStopped,
    #[error("cannot access the source's run directory: {0}")]
    SourceRunDirectory(io::Error),
    #[error("the source's datastore failed: {0}")]
    SourceDatastore(io::Error),
    #[error("cannot send the source VM: {0}")]
    SendVm(MonitorError),
    #[error("the source has no connection to the guest agent")]
    NoAgentConnection,

    #[error("cannot write to the target's run directory: {0}")]
    TargetRunDirectory(io::Error),
    #[error("the target's datastore failed: {0}")]
    TargetDatastore(io::Error),
    #[error(
        "the target's datastore is full: no space left for the disks; free space there, or choose \
         another host"
    )]
    TargetDatastoreFull,
    /// The target's keeper refused the run, for example because it is fenced.
    #[error("{0}")]
    NotAdmitted(LaunchError),
    #[error("the target VM did not start: {0}")]
    StartTargetVm(LaunchError),
    #[error("cannot query the target VM: {0}")]
    QueryTargetVm(MonitorError),
    #[error("the target VM stopped{}{output}", if output.is_empty() { "" } else { ": " })]
    TargetVmStopped { output: String },
    #[error("the target VM cannot load the source's state: {0}")]
    LoadState(Box<dyn std::error::Error + Send + Sync>),
    #[error("the guest has {guest} NUMA nodes, but was placed on {placed}")]
    NumaMismatch { guest: u16, placed: usize },
    #[error(
        "the target's CPU lacks features that the guest has (CPUID {register}, bits {bits:#x}); \
         use a cold migration"
    )]
    MissingCpuFeatures { register: String, bits: u64 },

    #[error("a volume's datastore is unreachable")]
    VolumeUnreachable,
    #[error("this hypervisor does not support storage migration")]
    MirroringUnsupported,
    #[error("the target cannot create the disks: {0}")]
    CreateDisks(LaunchError),
    #[error("cannot copy a disk: {0}")]
    MirrorDisk(MonitorError),
}

impl MigrationError {
    /// Classifies a failed write to the target's datastore.
    pub(super) fn from_target_write(error: io::Error) -> Self {
        if is_full(&error) { Self::TargetDatastoreFull } else { Self::TargetDatastore(error) }
    }

    /// Classifies a failed mirror job. QEMU reports a full datastore only in the error's text.
    pub(super) fn from_mirror_job(error: MonitorError) -> Self {
        if error.to_string().contains("No space left") {
            Self::TargetDatastoreFull
        } else {
            Self::MirrorDisk(error)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::MigrationError::{self, *};
    use super::*;

    #[test]
    fn enospc_from_write_or_mirror_job_is_reported_as_full_datastore() {
        let full = || io::Error::from(rustix::io::Errno::NOSPC);
        let other = || io::Error::from(rustix::io::Errno::IO);
        assert!(matches!(MigrationError::from_target_write(full()), TargetDatastoreFull));
        assert!(matches!(MigrationError::from_target_write(other()), TargetDatastore(_)));
        let mirror = |error: io::Error| {
            let (command, reason) = ("blockdev-mirror".to_owned(), error.to_string());
            MigrationError::from_mirror_job(MonitorError::Refused { command, reason })
        };
        assert!(matches!(mirror(full()), TargetDatastoreFull));
        assert!(matches!(mirror(other()), MirrorDisk(_)));
    }

    #[test]
    fn target_vm_stopped_error_includes_vm_output_if_any() {
        let text = |output: &str| TargetVmStopped { output: output.to_owned() }.to_string();
        assert_eq!(text(""), "the target VM stopped");
        assert_eq!(text("bad state"), "the target VM stopped: bad state");
    }
}
