//! Places for files.

use super::MetaView;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DatastoreView {
    pub id: String,
    pub name: String,
    #[serde(flatten)]
    pub meta: MetaView,
    /// What kind of storage it is, in the operator's words; may be empty.
    pub class: String,
    pub capacity_bytes: u64,
    pub free_bytes: u64,
    /// Sizes of all disks placed here, thin or not.
    pub charged_bytes: u64,
    /// Names of the hosts that reach it.
    pub hosts: Vec<String>,
    /// Nothing new is placed on it.
    #[serde(default)]
    pub maintenance: bool,
    /// Whether locks on its files `hold` across hosts or are `broken`; absent until two hosts have tried.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub locks: Option<String>,
    /// The longest that it has kept the locks of a lost host; absent until one was lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lock_retention_seconds: Option<u32>,
    /// How long after the loss of a host its disks can be opened elsewhere: the lease, or the retention of
    /// locks as far as it is known, whichever is longer. Absent unless several hosts reach it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery_seconds: Option<u32>,
    /// What an operator should see to: hosts that cannot use it or find it slow, locks that do not hold, little
    /// space, or more promised than may be.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub alarm: Option<String>,
}

/// The body of `PATCH /v1/datastores/{datastore}`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DatastoreChange {
    /// Nothing new is placed on a datastore in maintenance; what is there goes on.
    pub maintenance: bool,
}
