//! A cluster's availability policy: failover, migration limits and balancing.

use super::endpoint::explicit_null;
use super::{MetaView, bounds};
use crate::availability::{
    AvailabilityPolicy, BalancingGoal, BalancingMode, IsolationResponse, ShutdownPolicy,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AvailabilityView {
    /// Id of the cluster.
    pub id: String,
    pub cluster: String,
    #[serde(flatten)]
    pub meta: MetaView,
    pub policy: AvailabilityPolicyView,
    /// When the HA circuit breaker (brake) tripped. Present while failover is paused because many
    /// hosts became unresponsive at once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub braked_since_ms: Option<u64>,
    pub silent_hosts: Vec<String>,
}

/// An availability policy. `AvailabilityPatch` describes the fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AvailabilityPolicyView {
    pub armed: bool,
    pub lease_seconds: u32,
    pub unheard_seconds: u32,
    pub isolation: IsolationResponse,
    pub isolation_addresses: Vec<String>,
    pub restarts_per_host: u32,
    pub restarts_per_datastore: u32,
    pub shutdown: ShutdownPolicy,
    pub move_back: bool,
    pub migrations_per_host: u32,
    pub migrations_per_datastore: u32,
    pub migrations_per_cluster: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub migration_bandwidth_bytes: Option<u64>,
    pub migration_seconds: u32,
    pub balancing: BalancingMode,
    pub balancing_goal: BalancingGoal,
    pub balancing_threshold: u8,
    pub balancing_hold_seconds: u32,
    pub balancing_moves_per_hour: u32,
}

impl AvailabilityPolicyView {
    pub fn of(policy: &AvailabilityPolicy) -> Self {
        let AvailabilityPolicy { migration, balancing, isolation_addresses, .. } = policy;
        Self {
            armed: policy.armed,
            lease_seconds: policy.lease_seconds,
            unheard_seconds: policy.unheard_seconds,
            isolation: policy.isolation,
            isolation_addresses: isolation_addresses.iter().map(ToString::to_string).collect(),
            restarts_per_host: policy.restarts_per_host,
            restarts_per_datastore: policy.restarts_per_datastore,
            shutdown: policy.shutdown,
            move_back: policy.move_back,
            migrations_per_host: migration.per_host,
            migrations_per_datastore: migration.per_datastore,
            migrations_per_cluster: migration.per_cluster,
            migration_bandwidth_bytes: migration.bandwidth.map(|bandwidth| bandwidth.0),
            migration_seconds: migration.seconds,
            balancing: balancing.mode,
            balancing_goal: balancing.goal,
            balancing_threshold: balancing.threshold,
            balancing_hold_seconds: balancing.hold_seconds,
            balancing_moves_per_hour: balancing.moves_per_hour,
        }
    }
}

/// The body of `PATCH /v1/clusters/{cluster}/availability`. Omitted fields are unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AvailabilityPatch {
    /// Whether failover is automatic. If false, hosts are monitored and incidents recorded, but
    /// only an operator can fence a host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub armed: Option<bool>,
    /// Time after which a host's lease on a datastore expires unless it is renewed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 5, max = 600))]
    pub lease_seconds: Option<u32>,
    /// Seconds before at-least-one VMs fail over from an unresponsive host whose leases are
    /// unreadable. At least `lease_seconds`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 5, max = 86_400))]
    pub unheard_seconds: Option<u32>,
    /// Isolation response for container VMs that do not set their own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub isolation: Option<IsolationResponse>,
    /// A host that gets a TCP response from one of these addresses is not isolated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "bounds::isolation_addresses")]
    pub isolation_addresses: Option<Vec<String>>,
    /// Maximum concurrent HA restarts of container VMs per surviving host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 256))]
    pub restarts_per_host: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 4096))]
    pub restarts_per_datastore: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shutdown: Option<ShutdownPolicy>,
    /// Whether container VMs return to a host after its maintenance.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub move_back: Option<bool>,
    /// Maximum concurrent migrations from or to one host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 32))]
    pub migrations_per_host: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 256))]
    pub migrations_per_datastore: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 1024))]
    pub migrations_per_cluster: Option<u32>,
    /// Bandwidth limit of each migration, in bytes per second. Null removes the limit.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "explicit_null")]
    #[schemars(with = "Option<u64>", range(min = bounds::BANDWIDTH_MIN, max = bounds::BANDWIDTH_MAX))]
    pub migration_bandwidth_bytes: Option<Option<u64>>,
    /// Timeout of a migration.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 5, max = 86_400))]
    pub migration_seconds: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub balancing: Option<BalancingMode>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub balancing_goal: Option<BalancingGoal>,
    /// Balancing sensitivity: 1 migrates only for a large improvement in balance, 5 also for a
    /// small one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 5))]
    pub balancing_threshold: Option<u8>,
    /// How long an imbalance must last before balancing starts a migration.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 86_400))]
    pub balancing_hold_seconds: Option<u32>,
    /// Maximum balancing migrations of one container VM per hour.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 60))]
    pub balancing_moves_per_hour: Option<u32>,
}
