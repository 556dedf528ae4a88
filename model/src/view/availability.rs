//! How a cluster meets the loss of hosts, and when and how fast it moves what runs.

use super::endpoint::said;
use super::{MetaView, bounds};
use crate::availability::{
    AvailabilityPolicy, BalancingGoal, BalancingMode, IsolationResponse, ShutdownPolicy,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AvailabilityView {
    /// Of the cluster.
    pub id: String,
    pub cluster: String,
    #[serde(flatten)]
    pub meta: MetaView,
    pub policy: AvailabilityPolicyView,
    /// While so many hosts fell silent at once that nothing is started elsewhere.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub braked_since_ms: Option<u64>,
    pub silent_hosts: Vec<String>,
}

/// Its members are explained where they are changed.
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

/// The body of `PATCH /v1/clusters/{cluster}/availability`: what is not said stays as it is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AvailabilityPatch {
    /// If not, hosts are watched and incidents recorded, but nothing is fenced unless an operator
    /// asks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub armed: Option<bool>,
    /// How long a host's lease on a datastore lasts without renewal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 5, max = 600))]
    pub lease_seconds: Option<u32>,
    /// After so long a silence of a host whose leases nobody can read, what is at-least-one starts
    /// elsewhere. No less than `lease_seconds`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 5, max = 86_400))]
    pub unheard_seconds: Option<u32>,
    /// For container VMs that do not say otherwise.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub isolation: Option<IsolationResponse>,
    /// A host that gets a TCP answer from one of these is not isolated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "bounds::isolation_addresses")]
    pub isolation_addresses: Option<Vec<String>>,
    /// Restarts that are under way at once, for each host that is left.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 256))]
    pub restarts_per_host: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 4096))]
    pub restarts_per_datastore: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shutdown: Option<ShutdownPolicy>,
    /// Whether what left a host for its maintenance returns afterwards.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub move_back: Option<bool>,
    /// At once from or to one host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 32))]
    pub migrations_per_host: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 256))]
    pub migrations_per_datastore: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 1024))]
    pub migrations_per_cluster: Option<u32>,
    /// A second, for each migration; null for what the network gives.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "said")]
    #[schemars(with = "Option<u64>", range(min = bounds::BANDWIDTH_MIN, max = bounds::BANDWIDTH_MAX))]
    pub migration_bandwidth_bytes: Option<Option<u64>>,
    /// A migration that takes longer is given up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 5, max = 86_400))]
    pub migration_seconds: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub balancing: Option<BalancingMode>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub balancing_goal: Option<BalancingGoal>,
    /// 1 moves only for large gains, 5 for small ones too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 5))]
    pub balancing_threshold: Option<u8>,
    /// An imbalance must last so long before anything moves for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 86_400))]
    pub balancing_hold_seconds: Option<u32>,
    /// How often one container VM is moved for it in an hour.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 60))]
    pub balancing_moves_per_hour: Option<u32>,
}
