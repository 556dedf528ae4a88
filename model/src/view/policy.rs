//! Cluster policy: strategy, overcommit, reserves, admission control and preemption.

use super::endpoint::explicit_null;
use super::{MetaView, bounds};
use crate::cluster::{Cluster, Strategy};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The policy of one cluster, as `/v1/policies` shows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ClusterPolicyView {
    /// Id of the cluster.
    pub id: String,
    pub cluster: String,
    #[serde(flatten)]
    pub meta: MetaView,
    pub policy: PolicyView,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PolicyView {
    pub strategy: Strategy,
    pub cpu_overcommit_permille: u32,
    pub memory_overcommit_permille: u32,
    pub disk_overcommit_permille: u32,
    /// Share of each host's CPU that is never allocated. The memory and disk reserves work the same
    /// way.
    pub cpu_reserve_permille: u32,
    pub memory_reserve_permille: u32,
    pub disk_reserve_permille: u32,
    pub admission: AdmissionView,
    /// The level of the fault domains, such as `rack`, whose loss the mode `host-failures` tolerates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure_domain: Option<String>,
    /// Whether a request may preempt placements with a lower priority.
    pub preemption: bool,
    pub cpu_model: String,
    #[serde(default)]
    pub published_ports: PortHosts,
}

/// Which hosts serve the published ports of the cluster's container VMs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum PortHosts {
    #[default]
    EveryHost,
    WhereItRuns,
}

impl PolicyView {
    /// Builds the view of a cluster's policy. The caller supplies `admission`, with host IDs
    /// resolved to names.
    pub fn of(cluster: &Cluster, admission: AdmissionView) -> Self {
        let policy = &cluster.policy;
        Self {
            strategy: policy.strategy,
            cpu_overcommit_permille: policy.cpu_overcommit.0,
            memory_overcommit_permille: policy.memory_overcommit.0,
            disk_overcommit_permille: policy.disk_overcommit.0,
            cpu_reserve_permille: policy.cpu_reserve.0,
            memory_reserve_permille: policy.memory_reserve.0,
            disk_reserve_permille: policy.disk_reserve.0,
            admission,
            failure_domain: policy.admission.failure_domain().map(str::to_owned),
            preemption: policy.preemption,
            cpu_model: policy.cpu_model.clone(),
            published_ports: if cluster.serves_ports_where_it_runs() {
                PortHosts::WhereItRuns
            } else {
                PortHosts::EveryHost
            },
        }
    }
}

/// A complete policy. Omitted fields take their default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PolicyRequest {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub strategy: Option<Strategy>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1000, max = 16_000))]
    pub cpu_overcommit_permille: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1000, max = 4000))]
    pub memory_overcommit_permille: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1000, max = 20_000))]
    pub disk_overcommit_permille: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 900))]
    pub cpu_reserve_permille: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 900))]
    pub memory_reserve_permille: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 900))]
    pub disk_reserve_permille: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub admission: Option<AdmissionView>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preemption: Option<bool>,
    /// `auto` (the best level that all hosts have), `x86-64-v2`, `x86-64-v3`, `x86-64-v4`, or one of QEMU's CPU
    /// models. If absent, a new cluster gets `auto` and an existing one keeps its model.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 64), regex(pattern = r"^[A-Za-z0-9][A-Za-z0-9_.-]*$"))]
    pub cpu_model: Option<String>,
    /// Which hosts serve published ports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub published_ports: Option<PortHosts>,
}

/// A complete policy, with the settings that [`PolicyRequest`] lacks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PolicyOptions {
    #[serde(flatten)]
    pub policy: PolicyRequest,
    /// See [`PolicyView::failure_domain`]. `None` keeps the cluster's level while its admission mode
    /// stays `host-failures` with a count of 1, and `Some(None)` removes the level.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "explicit_null")]
    pub failure_domain: Option<Option<String>>,
}

/// Admission control: the capacity that a cluster reserves for failover.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "mode", rename_all = "kebab-case", deny_unknown_fields)]
pub enum AdmissionView {
    /// No capacity is reserved.
    #[default]
    Off,
    /// After any `count` hosts fail, all their container VMs can be placed again.
    HostFailures {
        #[schemars(range(min = 1, max = 2))]
        count: u8,
    },
    /// These shares of the cluster's CPU and memory are reserved.
    Percentage {
        #[schemars(range(min = 1, max = 900))]
        cpu_permille: u32,
        #[schemars(range(min = 1, max = 900))]
        memory_permille: u32,
    },
    /// These hosts stay empty until another host fails.
    FailoverHosts {
        /// Host names or ids.
        #[schemars(schema_with = "bounds::some_hosts")]
        hosts: Vec<String>,
    },
    /// Capacity is counted in slots of this size. The slots of the `failures` largest hosts are
    /// reserved.
    Slots {
        #[schemars(range(min = 1, max = bounds::CPU_MAX))]
        cpu_millis: u64,
        #[schemars(range(min = bounds::MEMORY_MIN, max = bounds::MEMORY_MAX))]
        memory_bytes: u64,
        #[schemars(range(min = 1, max = 4))]
        failures: u8,
    },
}

impl AdmissionView {
    /// Returns the name of the admission control mode, as shown in tables.
    pub const fn mode(&self) -> &'static str {
        match self {
            AdmissionView::Off => "off",
            AdmissionView::HostFailures { .. } => "host-failures",
            AdmissionView::Percentage { .. } => "percentage",
            AdmissionView::FailoverHosts { .. } => "failover-hosts",
            AdmissionView::Slots { .. } => "slots",
        }
    }
}
