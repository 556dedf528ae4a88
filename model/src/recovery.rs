//! How a restored cell catches up with its hosts and datastores, which are newer than its backup.
//!
//! The leader scans each datastore, and the fleet follows what it finds. Where the evidence does
//! not settle a difference, the object gets a [`Hold`] until an operator decides.

use crate::{ContainerId, DatastoreId, Epoch, ImageId, Record, Volume, VolumeId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Label of hosts whose nodes scan datastores, keep replaced disks, and refuse to recreate a missing
/// delta disk.
pub const KEEPS_DISKS_LABEL: &str = "berth.keeps-disks";

/// The reason why controllers leave an object alone. The order of the variants is the stored format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Hold {
    /// The backup would start this container VM, which may have been stopped on purpose.
    Stopped,
    /// No scanned datastore has the disk of this container VM or volume.
    DiskMissing,
    /// This datastore has a second disk with the ID of the container VM or volume.
    OtherCopy(DatastoreId),
    /// No known container mounts the volume, and its owner may be newer than the backup.
    Unclaimed,
    /// The tasks of this service do not confirm its spec.
    Tasks,
    /// The drain of this host may have been ended.
    Drain,
    /// This volume schedule may have been deleted, or changed to keep more.
    Retention,
    /// The cell's rules and balancing are older than its placements.
    Moves,
    /// This datastore has files without a record.
    Unknown(Arc<UnknownFiles>),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnknownFiles {
    pub deltas: BTreeSet<ContainerId>,
    pub volumes: BTreeSet<VolumeId>,
    pub images: BTreeSet<ImageId>,
}

/// A complete disk or image on a datastore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FoundDisk {
    /// A delta disk, with the epoch of the last run that used it.
    Delta(ContainerId, Epoch),
    /// A volume, with the location, size, epoch and snapshots of its disk.
    Volume(Box<Volume>),
    Image(ImageId),
    /// A volume's directory whose description or disk cannot be read.
    Unreadable(VolumeId),
    /// Like `Volume`, but the snapshots on its disk cannot be listed.
    SnapshotsUnread(Box<Volume>),
}

/// The order of the variants is the stored format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecoveryCommand {
    /// Marks a new, empty cell as an operator's replacement of a cell without a backup.
    WithoutBackup,
    /// Records a part of a datastore's contents.
    Found { datastore: DatastoreId, disks: Vec<FoundDisk> },
    /// Records that the datastore lacks the disks of these container VMs and volumes.
    Missing { datastore: DatastoreId, records: Vec<Record> },
    /// Ends the scan of a datastore.
    Scanned(DatastoreId),
    /// Ends a hold. `datastore` chooses between the two disks of [`Hold::OtherCopy`].
    Release { record: Record, datastore: Option<DatastoreId> },
    /// Makes a stopped container VM use the delta disk on this datastore. Its current disk is kept.
    UseDelta { container: ContainerId, datastore: DatastoreId },
    /// Records that the datastore lacks these images. An image's only copy stays recorded.
    ImagesMissing { datastore: DatastoreId, images: Vec<crate::ImageId> },
}
