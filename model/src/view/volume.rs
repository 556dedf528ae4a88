//! Volumes and volume stores.

use super::{MetaView, VolumeJobView, VolumeSnapshotView, bounds};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct VolumeView {
    pub id: String,
    pub name: String,
    #[serde(flatten)]
    pub meta: MetaView,
    /// Label of the volume store in which the volume was created.
    pub store: String,
    /// Location of the volume's files: a folder on a datastore, or a directory of an NFS export.
    pub place: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub datastore: Option<String>,
    /// Zero for an NFS directory.
    pub size_bytes: u64,
    /// `planned` until the volume is first mounted, then `ready`. `removing` until its disk is
    /// deleted.
    pub state: String,
    /// Name of the container VM that the volume's disk is attached to. If several VMs mount it
    /// read-only, the first of them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub holder: Option<String>,
    /// Names of all container VMs that mount the volume, including stopped ones.
    pub users: Vec<String>,
    /// Snapshots in the volume's disk, oldest first.
    #[serde(default)]
    pub snapshots: Vec<VolumeSnapshotView>,
    /// Start time of the last backup in RFC 3339, keyed by backup store and series name, such as
    /// `vault/nightly`.
    #[serde(default)]
    pub backups: BTreeMap<String, String>,
    /// The current or last job.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job: Option<VolumeJobView>,
    /// Whether several container VMs can write the volume, through a file server.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shared: bool,
}

/// The body of `POST /v1/endpoints/{endpoint}/volumes`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
#[non_exhaustive]
pub struct NewVolumeRequest {
    #[schemars(length(min = 2, max = bounds::NAME_MAX), regex(pattern = bounds::CONTAINER_NAME))]
    pub name: String,
    /// Label of a volume store. Defaults to `default`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
    pub store: Option<String>,
    /// Defaults to the store's setting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = bounds::DISK_MIN, max = bounds::VOLUME_MAX))]
    pub size_bytes: Option<u64>,
    /// Let several container VMs write the volume, through a file server.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shared: bool,
    /// The label `berth.cluster` selects the volume's cluster.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "bounds::labels")]
    pub labels: BTreeMap<String, String>,
}

/// The body of `PATCH /v1/volumes/{volume}`. Set exactly one field.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(extend("oneOf" = [{"required": ["size_bytes"]}, {"required": ["labels"]}]))]
pub struct VolumeChange {
    /// The new size, at least the current one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "u64", range(min = bounds::DISK_MIN, max = bounds::VOLUME_MAX))]
    pub size_bytes: Option<u64>,
    /// The complete new set of labels. Other labels are removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "bounds::docker_labels")]
    pub labels: Option<BTreeMap<String, String>>,
}

/// The body of `POST /v1/volumes`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct VolumeAdoption {
    /// Endpoint that will own the volume.
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
    pub endpoint: String,
    /// Label of the store whose folder contains the volume.
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
    pub store: String,
    /// The volume's previous name or id. If absent, all volumes unknown to the cell are adopted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
    pub volume: Option<String>,
}

/// A volume store. Exactly one of `datastore`, `class` and `nfs` is present.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct VolumeStoreView {
    /// Label that clients use to select the store. `default` applies if they specify none.
    pub label: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub datastore: Option<String>,
    /// Any datastore of this class, or any datastore at all for `*`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub class: Option<String>,
    /// `nfs://192.0.2.5/path?uid=0&gid=0&vers=4.2`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nfs: Option<String>,
    /// Folder for the volumes on the datastore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub folder: Option<String>,
    /// Default volume size. Zero on NFS.
    pub capacity_bytes: u64,
    /// Limit on the total size of the store's volumes, including snapshots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota_bytes: Option<u64>,
    /// Total size of the store's volumes.
    #[serde(default)]
    pub used_bytes: u64,
}

/// The body of `PUT /v1/endpoints/{endpoint}/volume-stores/{label}`: exactly one of `datastore`, `class`
/// and `nfs`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(extend("oneOf" = [
    {"required": ["datastore"]}, {"required": ["class"]}, {"required": ["nfs"]}
]))]
pub struct VolumeStoreRequest {
    /// Name or id of a datastore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        with = "String",
        length(min = 1, max = bounds::NAME_MAX),
        regex(pattern = bounds::NAME)
    )]
    pub datastore: Option<String>,
    /// Any datastore of this class, or any datastore at all for `*`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        with = "String",
        length(min = 1, max = bounds::NAME_MAX),
        regex(pattern = bounds::WORD)
    )]
    pub class: Option<String>,
    /// An NFS 4 export, with the owner of new directories and the version:
    /// `nfs://192.0.2.5/path?uid=0&gid=0&vers=4.2`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        with = "String",
        length(max = bounds::EXPORT_MAX),
        regex(pattern = bounds::EXPORT)
    )]
    pub nfs: Option<String>,
    /// Folder for the volumes on the datastore. Defaults to the endpoint's name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::FOLDER_MAX), regex(pattern = bounds::NAME))]
    pub folder: Option<String>,
    /// Default volume size. 1 GiB if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = bounds::DISK_MIN, max = bounds::VOLUME_MAX))]
    pub capacity_bytes: Option<u64>,
    /// Limit on the total size of the store's volumes, including snapshots. No limit if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = bounds::SUM_MAX))]
    pub quota_bytes: Option<u64>,
}
