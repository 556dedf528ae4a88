//! The rolling maintenance of a cluster.

use super::bounds;
use crate::revision::OpaqueRevision;
pub use crate::rolling::{HostPhase, RollingState};
use crate::rolling::{RollingMaintenance, RollingOptions};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The body of `POST /v1/clusters/{cluster}/rolling-maintenance`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct RollingRequest {
    /// Host selectors. Defaults to all hosts of the cluster. Hosts are drained in name order.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "bounds::host_selectors")]
    pub hosts: Option<Vec<String>>,
    /// Name or id of the first host. The hosts before it are left out. It returns to service even if it
    /// is in maintenance now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
    pub from: Option<String>,
    /// Maximum number of hosts that are out of service at once. Defaults to 10.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = RollingOptions::PARALLEL_MAX))]
    pub parallel: Option<u32>,
    /// Maximum time for a host to drain, and again to return. Defaults to 3,600.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = RollingOptions::SECONDS_MAX))]
    pub timeout_seconds: Option<u32>,
    /// Time for which a host must stay connected after the work. Defaults to 30.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = RollingOptions::SECONDS_MAX))]
    pub settle_seconds: Option<u32>,
    /// Drain one host at a time even if the cluster then lacks its failover capacity.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub use_failover_capacity: bool,
}

/// The body of `PATCH /v1/clusters/{cluster}/rolling-maintenance`. Omitted fields are unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct RollingPatch {
    /// `false` also resumes a stopped maintenance, and retries its failed hosts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub paused: Option<bool>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = RollingOptions::PARALLEL_MAX))]
    pub parallel: Option<u32>,
}

/// The body of `POST /v1/clusters/{cluster}/rolling-maintenance/hosts/{host}`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct RollingHostRequest {
    pub action: RollingAction,
    /// A name that is unique to the tool's process. `claim`, `finish` and `fail` need it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
    pub worker: Option<String>,
    /// Why the work failed, for `fail`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = RollingMaintenance::REASON_MAX))]
    pub reason: Option<String>,
}

/// `claim` takes a drained host for one worker, which then reports `finish` or `fail`. `retry`
/// offers a failed or claimed host again. `skip` leaves a host out.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum RollingAction {
    #[default]
    Claim,
    Finish,
    Fail,
    Retry,
    Skip,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RollingView {
    pub cell: String,
    pub revision: OpaqueRevision,
    pub cluster: String,
    pub state: RollingState,
    /// Why the maintenance has stopped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    pub started_at_ms: u64,
    pub parallel: u32,
    pub timeout_seconds: u32,
    pub settle_seconds: u32,
    pub use_failover_capacity: bool,
    pub hosts: Vec<RollingHostView>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RollingHostView {
    /// The host's name, or its id if it was deleted.
    pub host: String,
    pub phase: HostPhase,
    pub since_ms: u64,
    /// The tool that has claimed the host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub worker: Option<String>,
    /// Why the host has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}
