//! The data of projects and directories: its coverage, its backups and the jobs on it.

use super::{VolumeView, bounds};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A disk that holds data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct CoverageView {
    pub volume: String,
    /// The sources of the writable bind mounts on the disk.
    pub paths: Vec<String>,
    /// The Compose projects, stacks and pods that use the disk.
    pub projects: Vec<String>,
    pub size_bytes: u64,
    /// The space that the disk occupies, if a host reports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used_bytes: Option<u64>,
    /// The names of the schedules that cover the disk.
    pub schedules: Vec<String>,
    /// The start of the newest backup, in milliseconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backed_up_at_ms: Option<u64>,
}

/// A backup of one disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct BackupDetailsView {
    /// `volume/name`.
    pub backup: String,
    /// The id of the endpoint that took the backup. It may belong to another cell.
    pub source: String,
    pub paths: Vec<String>,
    pub projects: Vec<String>,
    /// The capacity of the disk.
    pub size_bytes: u64,
    /// The size of the backup's chunks before compression. Backups share chunks.
    pub data_bytes: u64,
    pub encrypted: bool,
    /// Why the backup cannot be read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// The body of `POST /v1/endpoints/{endpoint}/data/jobs`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DataJobRequest {
    /// A volume's name, a directory's absolute path, `project:NAME`, `stack:NAME`, `pod:NAME`,
    /// `endpoint:NAME` or `datastore:NAME`.
    #[schemars(length(min = 1, max = bounds::PATH_MAX))]
    pub data: String,
    pub job: DataJob,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "kind", rename_all = "kebab-case", deny_unknown_fields)]
pub enum DataJob {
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
        #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
        store: String,
    },
    /// Revert all disks to a snapshot, or none. No container may be using them.
    Revert {
        #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
        snapshot: String,
    },
    /// Restore all disks from their backups, and create the missing volumes.
    Restore {
        #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
        store: String,
        #[serde(default)]
        options: RestoreOptions,
    },
    /// Grow each smaller disk to this size.
    Resize {
        #[schemars(range(min = bounds::DISK_MIN, max = bounds::VOLUME_MAX))]
        size_bytes: u64,
    },
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct RestoreOptions {
    /// A backup's name: each disk gets that backup, or else its newest earlier one. `volume/name`
    /// restores that backup into one volume or directory. Defaults to the newest backups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::BACKUP_MAX))]
    pub backup: Option<String>,
    /// Name or id of the endpoint that took the backups, in any cell. Requires an operator of the cell.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
    pub source: Option<String>,
    /// The new absolute path of the directory, or of the project's directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 2, max = bounds::PATH_MAX), regex(pattern = bounds::PATH))]
    pub into: Option<String>,
    /// The datastore for volumes whose own datastore is lost. Requires an operator of the cell.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
    pub datastore: Option<String>,
    /// Restore the rest if a chunk is damaged or a disk has no backup.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub partial: bool,
    /// Only choose the backups.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dry_run: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct DataJobsView {
    pub jobs: Vec<DataJobView>,
    pub warnings: Vec<String>,
}

/// The job on one disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct DataJobView {
    /// The volume's name, or the paths on the disk.
    pub data: String,
    /// The name of the snapshot or backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The volume, with its job. Absent after an error and in a dry run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<VolumeView>,
    /// Why this job did not start. The others may have started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}
