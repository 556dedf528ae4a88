//! Volume jobs, schedules, backups and datastore drains.

use super::{TermView, bounds};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The body of `POST /v1/volumes/{volume}/jobs`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "kind", rename_all = "kebab-case", deny_unknown_fields)]
pub enum VolumeJobRequest {
    /// Take a snapshot inside the volume's disk.
    Snapshot {
        /// Defaults to `manual-` followed by the time.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
        name: Option<String>,
    },
    DropSnapshot {
        #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
        name: String,
    },
    BackUp {
        /// Name of a backup store from the node configuration.
        #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
        store: String,
    },
    /// Revert the disk to a snapshot. No container may be using the volume.
    Revert {
        #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
        snapshot: String,
    },
    /// Restore the disk from a backup. No container may be using the volume.
    Restore {
        #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
        store: String,
        /// The backup, as `volume/name`. Its volume must belong to the same endpoint.
        #[schemars(length(min = 3, max = bounds::BACKUP_MAX), regex(pattern = bounds::BACKUP))]
        backup: String,
    },
    /// Read a backup and verify its digests.
    Verify {
        #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
        store: String,
        /// The backup, as `volume/name`. Its volume must belong to the same endpoint.
        #[schemars(length(min = 3, max = bounds::BACKUP_MAX), regex(pattern = bounds::BACKUP))]
        backup: String,
    },
    /// Delete a backup. Deleting a scheduled backup requires an operator of the cell.
    DropBackup {
        #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
        store: String,
        /// The backup, as `volume/name`. Its volume must belong to the same endpoint, and may have
        /// been removed.
        #[schemars(length(min = 3, max = bounds::BACKUP_MAX), regex(pattern = bounds::BACKUP))]
        backup: String,
    },
    /// Move the volume to another datastore, even while it is in use. Requires an operator of the
    /// cell.
    Move {
        /// Name or id of the target datastore.
        #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
        datastore: String,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct VolumeSnapshotView {
    pub name: String,
    /// When the snapshot was taken, in RFC 3339.
    pub taken_at: String,
}

/// The current or last job of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct VolumeJobView {
    /// The kind of job that was requested, or `clear` while the files left by a move are being
    /// deleted.
    pub kind: String,
    /// Start time in RFC 3339. It identifies the job among the volume's jobs.
    pub since: String,
    pub percent: u8,
    pub state: JobStateView,
    /// Additional information about a finished job.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
    /// Why the job failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum JobStateView {
    Going,
    /// Cancellation was requested, but the job has not ended yet.
    Cancelled,
    Done,
    Failed,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BackupView {
    /// `volume/name`, the form that a restore accepts.
    pub backup: String,
}

/// A schedule of periodic snapshots or backups of an endpoint's volumes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct VolumeScheduleView {
    pub name: String,
    /// Label selector for volumes. All terms must match. An empty selector matches all.
    pub select: Vec<TermView>,
    pub every_minutes: u32,
    /// Number of snapshots or backups to retain per volume.
    pub keep: u16,
    /// Backup store. If absent, the schedule takes snapshots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub store: Option<String>,
}

/// The body of `PUT /v1/endpoints/{endpoint}/volume-schedules/{name}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct VolumeScheduleRequest {
    /// Label selector for volumes. All terms must match. An empty selector matches all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = bounds::TERMS_MAX))]
    pub select: Vec<TermView>,
    /// The interval between snapshots or backups, up to 366 days.
    #[schemars(range(min = 5, max = bounds::EVERY_MINUTES_MAX))]
    pub every_minutes: u32,
    /// Number of snapshots or backups to retain per volume. For snapshots, fewer than 64.
    #[schemars(range(min = 1, max = 1000))]
    pub keep: u16,
    /// Backup store. If absent, the schedule takes snapshots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
    pub store: Option<String>,
}

/// The body of `POST /v1/datastores/{datastore}/drain`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DrainRequest {
    /// Name or id of the target datastore for all disks. If absent, one is chosen per disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
    pub to: Option<String>,
}

/// The objects stored on a datastore that is being drained.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DrainView {
    pub volumes: Vec<DrainedVolumeView>,
    /// Container VMs whose delta disk is on the datastore, as `endpoint/name`.
    pub container_vms: Vec<String>,
    /// The state of each of these delta disks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub delta_disks: Vec<DrainedDeltaView>,
    /// Running container VMs whose delta disk is elsewhere, but which read their image from the datastore.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub image_readers: Vec<DrainedDeltaView>,
    /// Images that are on no other datastore.
    pub images: Vec<String>,
    /// Folders of volumes that are unknown to the cell. `POST /v1/volumes` can adopt those volumes.
    /// If no host reaches the datastore, `volumes/` stands for them.
    /// Also the replaced disks, as `replaced/ID`, or `replaced/` if no host can list them.
    /// Also the reservations, as `placement/ID`.
    pub unknown: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DrainedDeltaView {
    /// The container VM, as `endpoint/name`.
    pub container_vm: String,
    /// The number of the migration that is moving the disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub migration: Option<u64>,
    /// Why the disk is not moving.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stays: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DrainedVolumeView {
    /// The volume, as `endpoint/name`.
    pub volume: String,
    /// The datastore that the volume is moving to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
    /// Why the volume is not moving.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stays: Option<String>,
}
