//! Endpoints, the Docker APIs of tenants: defaults, quotas and usage.

use super::{EndpointPolicyView, MetaView, bounds};
use crate::container::disk_limits::{BYTES_MIN, DiskLimits, OPERATIONS_MIN, RATE_MAX};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct EndpointView {
    pub id: String,
    pub name: String,
    #[serde(flatten)]
    pub meta: MetaView,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image_store: Option<String>,
    pub default_cpu_millis: u64,
    pub default_memory_bytes: u64,
    pub default_disk_bytes: u64,
    /// Whether every container VM boots from scratch and shares nothing with other VMs.
    #[serde(default)]
    pub cold_boot: bool,
    /// Whether `docker inspect` and `docker ps` add placement labels. See `PATCH
    /// /v1/endpoints/{endpoint}/docker`.
    #[serde(default = "placement_labels_default")]
    pub placement_labels: bool,
    /// Whether new containers may use `--privileged`. See `PATCH /v1/endpoints/{endpoint}/docker`.
    #[serde(default)]
    pub privileged: bool,
    /// Whether containers may mount the Docker socket. See `PATCH /v1/endpoints/{endpoint}/docker`.
    #[serde(default)]
    pub docker_socket: bool,
    /// The image of the builder VM. See `PATCH /v1/endpoints/{endpoint}/docker`.
    #[serde(default)]
    pub builder_image: String,
    #[serde(default)]
    pub builder_cpu_millis: u64,
    #[serde(default)]
    pub builder_memory_bytes: u64,
    /// See `PUT /v1/endpoints/{endpoint}/disk-limits`.
    #[serde(default)]
    pub disk_limits: DiskLimitsView,
    pub quota: QuotaView,
    pub usage: UsageView,
    pub container_vms: u32,
    pub images: u32,
    #[serde(default)]
    pub image_bytes: u64,
    /// The number of the endpoint's networks that count against `policy.max_networks`.
    #[serde(default)]
    pub networks: u32,
    /// The endpoint's limits beyond its quota. See `PATCH /v1/endpoints/{endpoint}/policy`.
    #[serde(default)]
    pub policy: EndpointPolicyView,
    /// Whether a forced deletion has begun.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub deleting: bool,
}

const fn placement_labels_default() -> bool {
    true
}

/// Resource limits of an endpoint. An absent field means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct QuotaView {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = bounds::CPU_SUM_MAX))]
    pub cpu_millis: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = bounds::SUM_MAX))]
    pub memory_bytes: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = bounds::SUM_MAX))]
    pub disk_bytes: Option<u64>,
    /// Number of container VMs, including stopped ones, and reservations.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = bounds::COUNT_MAX))]
    pub container_vms: Option<u32>,
}

/// The highest disk I/O rates of each container VM that an endpoint creates from now on. An absent
/// field means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct DiskLimitsView {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = BYTES_MIN, max = RATE_MAX))]
    pub read_bytes_per_second: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = BYTES_MIN, max = RATE_MAX))]
    pub write_bytes_per_second: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = OPERATIONS_MIN, max = RATE_MAX))]
    pub reads_per_second: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = OPERATIONS_MIN, max = RATE_MAX))]
    pub writes_per_second: Option<u64>,
}

impl From<DiskLimits> for DiskLimitsView {
    fn from(limits: DiskLimits) -> Self {
        DiskLimitsView {
            read_bytes_per_second: limits.read_bytes,
            write_bytes_per_second: limits.write_bytes,
            reads_per_second: limits.reads,
            writes_per_second: limits.writes,
        }
    }
}

impl From<DiskLimitsView> for DiskLimits {
    fn from(view: DiskLimitsView) -> Self {
        DiskLimits {
            read_bytes: view.read_bytes_per_second,
            write_bytes: view.write_bytes_per_second,
            reads: view.reads_per_second,
            writes: view.writes_per_second,
        }
    }
}

/// Current resource usage of an endpoint.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct UsageView {
    pub cpu_millis: u64,
    pub memory_bytes: u64,
    pub disk_bytes: u64,
    pub container_vms: u32,
}

/// The body of `POST /v1/endpoints`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct EndpointRequest {
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
    pub name: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = bounds::CPU_MAX))]
    pub default_cpu_millis: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = bounds::MEMORY_MIN, max = bounds::MEMORY_MAX))]
    pub default_memory_bytes: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = bounds::DISK_MIN, max = bounds::DISK_MAX))]
    pub default_disk_bytes: Option<u64>,
    /// Whether every container VM boots from scratch and shares nothing with other VMs, as with the
    /// label `berth.boot=cold`. Starts are slower.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cold_boot: Option<bool>,
    #[serde(default)]
    pub quota: QuotaView,
}

/// The body of `PUT /v1/endpoints/{endpoint}`. Omitted fields take their default, except
/// `cold_boot`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct EndpointSettings {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = bounds::CPU_MAX))]
    pub default_cpu_millis: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = bounds::MEMORY_MIN, max = bounds::MEMORY_MAX))]
    pub default_memory_bytes: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = bounds::DISK_MIN, max = bounds::DISK_MAX))]
    pub default_disk_bytes: Option<u64>,
    /// Whether container VMs boot from scratch; see `POST /v1/endpoints`. Applies to container VMs
    /// created afterwards. Unchanged if omitted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cold_boot: Option<bool>,
    #[serde(default)]
    pub quota: QuotaView,
}

/// The body of `PATCH /v1/endpoints/{endpoint}`. Omitted fields are unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct EndpointPatch {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = bounds::CPU_MAX))]
    pub default_cpu_millis: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = bounds::MEMORY_MIN, max = bounds::MEMORY_MAX))]
    pub default_memory_bytes: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = bounds::DISK_MIN, max = bounds::DISK_MAX))]
    pub default_disk_bytes: Option<u64>,
    /// Whether container VMs boot from scratch; see `POST /v1/endpoints`. Applies to container VMs
    /// created afterwards.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cold_boot: Option<bool>,
    #[serde(default)]
    pub quota: QuotaPatch,
}

/// The body of `PATCH /v1/endpoints/{endpoint}/docker`. Omitted fields are unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct DockerSettings {
    /// Whether `docker inspect` and `docker ps` add the labels `berth.host`, `berth.cluster` and
    /// `berth.datastore`. True by default. The `Berth` field of their output has the same
    /// information.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub placement_labels: Option<bool>,
    /// Whether new containers may use `--privileged`, which gives them full rights over their own
    /// guest kernel. False by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub privileged: Option<bool>,
    /// Whether containers may mount /var/run/docker.sock, as a read-only view of the endpoint.
    /// False by default. A change also applies to running containers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub docker_socket: Option<bool>,
    /// The image of the builder VM. It must have `dockerd` and `sh`. `docker:29-dind` by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::IMAGE_MAX), regex(pattern = bounds::IMAGE))]
    pub builder_image: Option<String>,
    /// The CPU of the builder VM, in thousandths of a CPU. 1000 by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 10, max = bounds::CPU_MAX))]
    pub builder_cpu_millis: Option<u64>,
    /// The memory of the builder VM. 2 GiB by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = crate::builder::MEMORY_MIN, max = bounds::MEMORY_MAX))]
    pub builder_memory_bytes: Option<u64>,
}

/// Limits to change. Null removes a limit, and omitted fields are unchanged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct QuotaPatch {
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "explicit_null")]
    #[schemars(with = "Option<u64>", range(min = 0, max = bounds::CPU_SUM_MAX))]
    pub cpu_millis: Option<Option<u64>>,
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "explicit_null")]
    #[schemars(with = "Option<u64>", range(min = 0, max = bounds::SUM_MAX))]
    pub memory_bytes: Option<Option<u64>>,
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "explicit_null")]
    #[schemars(with = "Option<u64>", range(min = 0, max = bounds::SUM_MAX))]
    pub disk_bytes: Option<Option<u64>>,
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "explicit_null")]
    #[schemars(with = "Option<u32>", range(min = 0, max = bounds::COUNT_MAX))]
    pub container_vms: Option<Option<u32>>,
}

/// Distinguishes an explicit null from an absent field.
pub(super) fn explicit_null<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Option<T>>, D::Error> {
    Option::deserialize(deserializer).map(Some)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn null_removes_limit_and_omitted_field_keeps_limit() {
        let patch: QuotaPatch = serde_json::from_str(r#"{"cpu_millis":null}"#).unwrap();
        assert_eq!((patch.cpu_millis, patch.memory_bytes), (Some(None), None));
        assert_eq!(serde_json::to_string(&patch).unwrap(), r#"{"cpu_millis":null}"#);
    }
}
