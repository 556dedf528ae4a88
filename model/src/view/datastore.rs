//! Datastores.

use super::MetaView;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DatastoreView {
    pub id: String,
    pub name: String,
    #[serde(flatten)]
    pub meta: MetaView,
    /// Storage class, as named by the operator. May be empty.
    pub class: String,
    pub capacity_bytes: u64,
    pub free_bytes: u64,
    /// Total provisioned size of the disks placed here, including thin ones.
    pub charged_bytes: u64,
    /// Names of the hosts that reach the datastore.
    pub hosts: Vec<String>,
    /// Whether the datastore is in maintenance, which blocks new placements.
    #[serde(default)]
    pub maintenance: bool,
    /// Whether file locks `hold` across hosts or are `broken`. Absent until two hosts have tested
    /// them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub locks: Option<String>,
    /// Longest time that the datastore has retained the file locks of a lost host. Absent until a
    /// host has been lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lock_retention_seconds: Option<u32>,
    /// Time from a host failure until its disks can be opened elsewhere: the lease period or the
    /// known lock retention, whichever is longer. Absent unless several hosts reach the datastore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery_seconds: Option<u32>,
    /// A problem that needs an operator: hosts cannot use the datastore or find it slow, locks are
    /// broken, space is low, or allocations exceed the limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub alarm: Option<String>,
}

/// The body of `PATCH /v1/datastores/{datastore}`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DatastoreChange {
    /// Maintenance blocks new placements. Existing disks stay in use.
    pub maintenance: bool,
}
