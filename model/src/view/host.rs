//! Hosts.

use super::{EvidenceView, MetaView, bounds};
use crate::cluster::host::Accelerator;
use crate::revision::OpaqueRevision;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct HostView {
    pub id: String,
    pub name: String,
    #[serde(flatten)]
    pub meta: MetaView,
    pub cluster: String,
    /// `connected`, or `silent` if the host is unresponsive.
    pub state: String,
    pub state_since_ms: u64,
    /// For a connected host: `connected`, `maintenance` or `datastore-lost`. For an unresponsive
    /// host: `suspect`, `agent-down`, `partitioned`, `isolated`, `dead` or `unheard`.
    #[serde(default)]
    pub condition: String,
    /// When the host entered its current condition. Absent for maintenance without a drain.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub condition_since_ms: Option<u64>,
    /// The status of the host's leases as read by witnesses, while the host has an incident.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub evidence: Vec<EvidenceView>,
    /// Number of the host's current incident, if the host is unresponsive or has lost a datastore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub incident: Option<u64>,
    /// `strong` if a watchdog resets the host when its keeper fails and the host has found no
    /// broken file locks, otherwise `weak`. Absent if the host's node does not support fencing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fences: Option<String>,
    pub maintenance: bool,
    /// Present if the host's CPU is below its cluster's CPU level, which keeps the host in
    /// maintenance.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_mismatch: Option<String>,
    pub capacity: ResourcesView,
    /// Resources allocated to the placements on this host.
    pub charged: ResourcesView,
    /// Reserved memory, which is never overcommitted.
    pub reserved_memory_bytes: u64,
    /// Number of container VMs and reservations with allocations on this host.
    pub placed: u32,
    pub vm_overhead_bytes: u64,
    pub accelerator: Accelerator,
    pub datastores: Vec<String>,
    pub networks: Vec<String>,
    /// Fault domain path, outermost level first.
    pub domain: Vec<DomainView>,
    /// Number of physical cores; `threads` counts hardware threads. Zero if unknown.
    pub cores: u32,
    pub threads: u32,
    pub numa: Vec<NumaNodeView>,
    /// Total amount of each countable resource.
    pub resources: BTreeMap<String, u64>,
    pub resources_held: BTreeMap<String, u64>,
    /// Whether the host's node can apply CPU and memory shares.
    pub shares: bool,
    pub kernel: String,
    pub hypervisor: String,
    pub build: String,
    pub stream_address: String,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ResourcesView {
    pub cpu_millis: u64,
    pub memory_bytes: u64,
}

/// One level of a host's fault domain path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DomainView {
    pub level: String,
    pub name: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NumaNodeView {
    /// The NUMA node's number in the operating system.
    pub id: u16,
    pub capacity: ResourcesView,
    /// Resources allocated to the placements that are bound to this NUMA node.
    pub charged: ResourcesView,
}

/// The hosts that a request has changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct HostsView {
    pub cell: String,
    pub revision: OpaqueRevision,
    pub items: Vec<HostView>,
}

/// The body of `PATCH /v1/hosts` and `PATCH /v1/hosts/{host}`. Omitted fields are unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
#[schemars(rename = "HostPatch")]
pub struct HostChange {
    /// Maintenance blocks new placements.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub maintenance: Option<bool>,
    /// Labels to set, or with `null` to remove. Labels that the host's node reports cannot change.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "bounds::label_changes")]
    pub labels: BTreeMap<String, Option<String>>,
}

/// The part of [`HostChange`] that concerns maintenance.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct HostPatch {
    /// Maintenance blocks new placements.
    pub maintenance: bool,
}
