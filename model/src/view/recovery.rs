//! The holds of a restored cell, and replaced disks.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// An object that may have changed after the backup, and that controllers leave alone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct HoldView {
    /// The object's kind and name, such as `service/default/db`, or `cell`.
    pub id: String,
    /// `stopped`, `disk-missing`, `other-copy`, `unclaimed`, `tasks`, `drain`, `retention`, `moves`
    /// or `unknown-files`.
    pub reason: String,
    /// The finding, and the choices.
    pub summary: String,
    /// For `unknown-files`, the directories on the datastore.
    pub paths: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct HoldsView {
    pub cell: String,
    pub items: Vec<HoldView>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct HoldRelease {
    /// The IDs of the holds to release.
    #[serde(default)]
    #[schemars(length(max = 1000), inner(length(min = 1, max = 1024)))]
    pub ids: Vec<String>,
    /// Also release all holds whose reason is neither `tasks` nor `other-copy`.
    #[serde(default)]
    pub all: bool,
    /// For `other-copy`, the datastore whose disk to use.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 255))]
    pub datastore: Option<String>,
}

/// A disk that a failover or a restore has replaced.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ReplacedDiskView {
    pub id: String,
    /// `container-vm` or `volume`.
    pub kind: String,
    /// The container VM or volume as `endpoint/name`, unless it has been removed.
    pub owner: Option<String>,
    pub datastore: String,
    /// The space that the disk occupies.
    pub used_bytes: u64,
    pub replaced_at_ms: u64,
    /// The time after which the disk is deleted. A lack of space can delete it earlier.
    pub expires_at_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ReplacedDisksView {
    pub cell: String,
    pub items: Vec<ReplacedDiskView>,
    /// The datastores that could not be read, each with the reason.
    pub warnings: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ReplacedDiskSelection {
    /// IDs of replaced disks, or unique prefixes of at least 13 characters.
    #[schemars(length(max = 100), inner(length(min = 13, max = 128)))]
    pub ids: Vec<String>,
}
