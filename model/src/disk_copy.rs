//! Offline disk copies: the transfer of a disk that no VM has open to another datastore.
//!
//! ```text
//!  source node ── SendDisk ──► leader ── ReceiveDisk ──► target node
//!                                └─ ReportDiskCopy ─► the fleet switches to the copy
//! ```
//!
//! The leader relays the data and limits its rate, so no node may read another node's disks. Only the
//! fleet decides which copy is the disk.

use crate::ids::{ContainerId, DatastoreId, Epoch, VolumeId};
use crate::migration::{MigrationNumber, Progress};
use crate::units::{Bytes, Timestamp};
use crate::volume::Volume;
use serde::{Deserialize, Serialize};

/// Label of hosts whose nodes support offline disk copies.
pub const COPIES_DISKS_LABEL: &str = "berth.copies-disks";

/// Marks the epoch of an order to discard a failed copy. No run has such an epoch.
const FAILED_COPY: u64 = 1 << 63;

/// The order that both nodes of a copy receive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskCopy {
    pub disk: StoredDisk,
    pub from: DatastoreId,
    pub to: DatastoreId,
    /// Identifies the move. A target that has a complete copy with this token keeps it. Empty if the source has
    /// no files: any complete copy then counts, as after a restore of the cell from before an earlier move.
    pub token: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StoredDisk {
    /// A delta disk, with its container's output.
    Delta { container: ContainerId, size: Bytes },
    /// A volume's disk, with its snapshots.
    Volume(Box<Volume>),
}

/// A part of one file. The file is at least `offset` bytes long, and holes are not sent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileChunk {
    pub name: String,
    pub offset: u64,
    #[serde(with = "crate::stream::bytes")]
    pub bytes: Vec<u8>,
}

/// The leader's report on the copies of a cold migration or a volume move.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiskCopyReport {
    Progress {
        container: ContainerId,
        number: MigrationNumber,
        progress: Progress,
    },
    /// All disks of the migration are complete and durable on their target datastores.
    Copied {
        container: ContainerId,
        number: MigrationNumber,
        sent: Bytes,
    },
    Failed {
        container: ContainerId,
        number: MigrationNumber,
        why: String,
    },
    /// The volume, as it was in `epoch`, is complete and durable on the target of its job `since`.
    VolumeCopied {
        id: VolumeId,
        since: Timestamp,
        epoch: Epoch,
    },
}

/// Returns the [`DiskCopy::token`] of a cold migration.
pub fn migration_token(number: MigrationNumber) -> String {
    format!("migration {number}")
}

/// Returns the epoch of the order that discards a failed move's delta disk. That order spares a complete disk
/// with another token: after a restore of the cell, it may be the only copy.
pub fn failed_copy_epoch(token: &[u8]) -> Epoch {
    use sha2::Digest as _;
    let digest = sha2::Sha256::digest(token);
    Epoch(digest.iter().take(8).fold(0, |sum, byte| sum << 8 | u64::from(*byte)) | FAILED_COPY)
}

pub const fn is_failed_copy(epoch: Epoch) -> bool {
    epoch.0 & FAILED_COPY != 0
}
