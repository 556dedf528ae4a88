//! Resource requirements and placement constraints.

use super::bounds;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Requirements on the host and on the datastore of the delta disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DemandRequest {
    /// Thousandths of a CPU. Rounded up, this is the number of virtual CPUs. Defaults to the
    /// endpoint's setting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = bounds::CPU_MAX))]
    pub cpu_millis: Option<u64>,
    /// The container's memory limit. Defaults to the endpoint's setting. The host allocates the
    /// smallest memory class that fits the limit and the guest's overhead, plus the hypervisor's
    /// overhead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = bounds::MEMORY_MIN, max = bounds::MEMORY_MAX))]
    pub memory_bytes: Option<u64>,
    /// Total VM memory, instead of a memory class. Must be a whole number of MiB.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        range(min = bounds::MACHINE_MEMORY_MIN, max = bounds::MEMORY_MAX),
        extend("multipleOf" = 1_048_576)
    )]
    pub machine_memory_bytes: Option<u64>,
    /// Memory that is never overcommitted. At most the total VM memory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = bounds::MEMORY_MAX))]
    pub memory_reservation_bytes: Option<u64>,
    /// CPU weight relative to the host's other container VMs under contention. Defaults to 100.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 10_000))]
    pub cpu_shares: Option<u16>,
    /// Memory weight, like `cpu_shares`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 10_000))]
    pub memory_shares: Option<u16>,
    /// Size of the delta disk. A container VM defaults to the endpoint's setting. A placement
    /// defaults to no delta disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = bounds::DISK_MIN, max = bounds::DISK_MAX))]
    pub disk_bytes: Option<u64>,
    /// Number of NUMA nodes that CPU and memory are bound to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 2))]
    pub numa: Option<u8>,
    /// Countable host resources, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "bounds::resources")]
    pub resources: BTreeMap<String, u64>,
    /// Labels that the host must have.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "bounds::label_terms")]
    pub host_labels: BTreeMap<String, String>,
    /// Labels that the delta disk's datastore must have.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "bounds::label_terms")]
    pub datastore_labels: BTreeMap<String, String>,
    /// Restrict placement to this cluster, by name or id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
    pub cluster: Option<String>,
    /// Restrict placement to this host, by name or id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
    pub host: Option<String>,
    /// Restrict the delta disk to this datastore, by name or id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
    pub datastore: Option<String>,
    /// A higher priority is placed first, and may preempt a lower one if the cluster's policy
    /// allows it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = -1000, max = 1000))]
    pub priority: Option<i16>,
}

/// An additional disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DiskRequest {
    /// The disk's name, unique in the request.
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
    pub name: String,
    #[schemars(range(min = bounds::DISK_MIN, max = bounds::DISK_MAX))]
    pub size_bytes: u64,
    /// Labels that the disk's datastore must have.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "bounds::label_terms")]
    pub labels: BTreeMap<String, String>,
    /// Restrict the disk to this datastore, by name or id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
    pub datastore: Option<String>,
}

/// A demand with its defaults filled in.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DemandView {
    pub cpu_millis: u64,
    pub memory_bytes: u64,
    pub disk_bytes: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine_memory_bytes: Option<u64>,
    #[serde(default, skip_serializing_if = "is_zero")]
    pub memory_reservation_bytes: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_shares: Option<u16>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_shares: Option<u16>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub numa: Option<u8>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub resources: BTreeMap<String, u64>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub host_labels: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub datastore_labels: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disks: Vec<DiskRequest>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub networks: Vec<String>,
    /// Name of the cluster to which placement is restricted. `host` and `datastore` work the same
    /// way.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub datastore: Option<String>,
    pub priority: i16,
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}
