//! All settings of a container VM: the body of a create request, and the `spec` of a response.
//!
//! The types occur in responses too, so only their schemas reject unknown fields.

use super::{
    ContainerVmRequest, MountRequest, NetworkAttachment, PortRequest, PullPolicy,
    RegistryCredentials, bounds,
};
use crate::availability::IsolationResponse;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The body of `POST /v1/container-vms`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
#[non_exhaustive]
#[schemars(rename = "ContainerVmRequest")]
pub struct ContainerVmOptions {
    #[serde(flatten)]
    pub base: ContainerVmRequest,
    /// When to pull the image. Defaults to `never`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pull: Option<PullPolicy>,
    /// Credentials for the pull. They are not stored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub registry_credentials: Option<RegistryCredentials>,
    /// A volume that the image declares stays on the delta disk, unless a mount covers its path.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = bounds::MOUNTS_MAX))]
    pub mounts: Vec<MountRequest>,
    /// Container VMs whose mounts this one gets too, each as `name` or `name:ro`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = bounds::MOUNTS_MAX), inner(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::TEXT)))]
    pub volumes_from: Vec<String>,
    /// Ports to publish.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = bounds::PORTS_MAX))]
    pub ports: Vec<PortRequest>,
    /// Also publish every exposed port, each on a free host port.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub publish_all: bool,
    /// Ports to expose in addition to the image's, such as `80/tcp`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = bounds::PORTS_MAX), inner(length(min = 1, max = 16), regex(pattern = bounds::EXPOSED_PORT)))]
    pub exposed_ports: Vec<String>,
    /// Networks to attach to, instead of the default access that `network` describes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = bounds::NETWORKS_MAX))]
    pub networks: Vec<NetworkAttachment>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restart: Option<RestartRequest>,
    /// Defaults to the image's health check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health_check: Option<HealthCheckRequest>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ha: Option<HaRequest>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log: Option<LogRequest>,
    /// Run the process on a terminal.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub tty: bool,
    /// Keep the process's stdin open.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub open_stdin: bool,
    /// Close stdin when the first attached client disconnects.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stdin_once: bool,
    /// Run an init process as PID 1, which forwards signals and reaps orphans.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub init: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::HOST_NAME))]
    pub domain_name: Option<String>,
    /// Addresses of DNS servers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = bounds::LIST_MAX), inner(length(min = 1, max = 45), regex(pattern = bounds::TEXT)))]
    pub dns: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = bounds::LIST_MAX), inner(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::TEXT)))]
    pub dns_search: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = bounds::LIST_MAX), inner(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::TEXT)))]
    pub dns_options: Vec<String>,
    /// Entries for `/etc/hosts`, each as `name:address`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = bounds::LIST_MAX), inner(length(min = 1, max = 512), regex(pattern = bounds::TEXT)))]
    pub extra_hosts: Vec<String>,
    /// Give the container full rights over its guest kernel. The endpoint must allow it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub privileged: bool,
    /// Capabilities to add to Docker's default set, such as `NET_ADMIN`, or `ALL`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = bounds::LIST_MAX), inner(length(min = 1, max = 64), regex(pattern = bounds::NAME)))]
    pub capabilities_add: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = bounds::LIST_MAX), inner(length(min = 1, max = 64), regex(pattern = bounds::NAME)))]
    pub capabilities_drop: Vec<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_new_privileges: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub read_only_root: bool,
    /// Supplementary groups, by name or id.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = bounds::LIST_MAX), inner(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::USER)))]
    pub groups: Vec<String>,
    /// Replaces Docker's default list of masked paths.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = bounds::LIST_MAX), inner(length(min = 1, max = bounds::PATH_MAX), regex(pattern = bounds::PATH)))]
    pub masked_paths: Option<Vec<String>>,
    /// Replaces Docker's default list of read-only paths.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = bounds::LIST_MAX), inner(length(min = 1, max = bounds::PATH_MAX), regex(pattern = bounds::PATH)))]
    pub read_only_paths: Option<Vec<String>>,
    /// Devices of the guest kernel.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = bounds::LIST_MAX))]
    pub devices: Vec<DeviceRequest>,
    /// Device cgroup rules, such as `c 10:200 rwm`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = bounds::LIST_MAX), inner(length(min = 1, max = 64), regex(pattern = bounds::TEXT)))]
    pub device_rules: Vec<String>,
    /// Settings of the guest kernel, such as `net.core.somaxconn`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "bounds::labels")]
    pub sysctls: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16))]
    pub ulimits: Vec<UlimitRequest>,
    /// Maximum number of processes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    pub pids_limit: Option<u32>,
    /// The virtual CPUs that the container may use, such as `0-2,4`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::CPUSET))]
    pub cpuset: Option<String>,
    /// Size of `/dev/shm`. Defaults to 64 MiB.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = bounds::MEMORY_MAX))]
    pub shm_bytes: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = -1000, max = 1000))]
    pub oom_score_adjustment: Option<i16>,
}

impl From<ContainerVmRequest> for ContainerVmOptions {
    fn from(base: ContainerVmRequest) -> Self {
        Self { base, ..Self::default() }
    }
}

/// Whether the container is started again after it exits.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
#[non_exhaustive]
pub struct RestartRequest {
    pub policy: RestartKind,
    /// With `on-failure`, the maximum number of restarts. No limit if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    pub max_retries: Option<u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
#[derive(Default)]
pub enum RestartKind {
    #[default]
    No,
    OnFailure,
    Always,
    UnlessStopped,
}

/// A health check. Omitted fields come from the image, or else have Docker's defaults.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
#[non_exhaustive]
pub struct HealthCheckRequest {
    /// Program and arguments. Exit code 0 means healthy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(schema_with = "bounds::words")]
    pub command: Vec<String>,
    /// Run no health check, even if the image has one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub disabled: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = bounds::HEALTH_MS_MAX))]
    pub interval_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = bounds::HEALTH_MS_MAX))]
    pub timeout_ms: Option<u64>,
    /// Failures are ignored for this long after a start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = bounds::HEALTH_MS_MAX))]
    pub start_period_ms: Option<u64>,
    /// The interval during the start period.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = bounds::HEALTH_MS_MAX))]
    pub start_interval_ms: Option<u64>,
    /// Number of consecutive failures after which the container is unhealthy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    pub retries: Option<u32>,
}

/// High availability settings. Each field sets one label under `berth.ha`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
#[non_exhaustive]
pub struct HaRequest {
    /// Defaults to `exactly-one` with a volume or a fixed address, and else to `at-least-one`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub guarantee: Option<HaGuarantee>,
    /// Whether a delta disk that is lost with its host may be replaced by an empty one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expendable_delta: Option<bool>,
    /// The action if the host is isolated. Defaults to the cluster's policy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub isolation: Option<IsolationResponse>,
    /// Container VMs that restart first, each as `name`, `name:healthy` or `name:30s`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16), inner(length(min = 1, max = 300), regex(pattern = bounds::TEXT)))]
    pub after: Vec<String>,
    /// Restart the container when it becomes unhealthy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restart_unhealthy: Option<bool>,
    /// Restarts on one host before another is tried.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(max = 100))]
    pub restarts: Option<u32>,
    /// Number of other hosts to try.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(max = 100))]
    pub relocations: Option<u32>,
    /// How the container VM leaves a drained or overloaded host. Defaults to `live`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub migration: Option<HaMigration>,
    /// Return to a preferred host once it is available again. Defaults to true.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failback: Option<bool>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum HaGuarantee {
    ExactlyOne,
    AtLeastOne,
    Off,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum HaMigration {
    Live,
    Cold,
    Never,
}

/// The destination of the container's output.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
#[non_exhaustive]
pub struct LogRequest {
    /// `json-file`, `local`, `syslog` or `none`.
    #[schemars(length(min = 1, max = 32), regex(pattern = bounds::NAME))]
    pub driver: String,
    /// The driver's options, with Docker's names, such as `max-size`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "bounds::labels")]
    pub options: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
#[non_exhaustive]
pub struct DeviceRequest {
    /// The device in the guest, such as `/dev/fuse`.
    #[schemars(length(min = 1, max = bounds::PATH_MAX), regex(pattern = bounds::PATH))]
    pub source: String,
    /// The path in the container. Defaults to `source`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::PATH_MAX), regex(pattern = bounds::PATH))]
    pub path: Option<String>,
    /// Any of the letters `r`, `w` and `m`. Defaults to all three.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 3), regex(pattern = "^[rwm]+$"))]
    pub permissions: Option<String>,
}

/// A per-process resource limit. An absent value means no limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
#[non_exhaustive]
pub struct UlimitRequest {
    /// The resource, such as `nofile`.
    #[schemars(length(min = 1, max = 16), regex(pattern = bounds::NAME))]
    pub name: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(max = bounds::SUM_MAX))]
    pub soft: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(max = bounds::SUM_MAX))]
    pub hard: Option<u64>,
}

/// The body of `PATCH /v1/container-vms/{container}`. Omitted fields are unchanged. The limits of a
/// running container must fit its VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
#[non_exhaustive]
pub struct ContainerVmPatch {
    /// Labels to set, or with `null` to remove. Cannot be combined with other fields.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "bounds::label_changes")]
    pub labels: BTreeMap<String, Option<String>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = bounds::CPU_MAX))]
    pub cpu_millis: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = bounds::MEMORY_MIN, max = bounds::MEMORY_MAX))]
    pub memory_bytes: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(max = bounds::MEMORY_MAX))]
    pub memory_reservation_bytes: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 10_000))]
    pub cpu_shares: Option<u16>,
    /// Maximum number of processes, or 0 for no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pids_limit: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::CPUSET))]
    pub cpuset: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restart: Option<RestartRequest>,
}

/// The body of `POST /v1/container-vms/{container}/rename`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
#[non_exhaustive]
pub struct RenameRequest {
    #[schemars(length(min = 2, max = bounds::NAME_MAX), regex(pattern = bounds::CONTAINER_NAME))]
    pub name: String,
}

/// The body of `POST /v1/container-vms/{container}/signal`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
#[non_exhaustive]
pub struct SignalRequest {
    /// Signal name or number, such as `HUP`.
    #[schemars(length(min = 1, max = 16), regex(pattern = bounds::SIGNAL))]
    pub signal: String,
}
