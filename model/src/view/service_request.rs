//! The settings of a service: the bodies of its requests, and the `spec` of a response.
//!
//! The types occur in responses too, so only their schemas reject unknown fields.

use super::{HealthCheckRequest, MountRequest, PortProtocol, bounds};
use crate::service::{ServiceSpec, TaskPlacement};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Pattern for a service's name, which is a DNS label.
const NAME: &str = "^[A-Za-z0-9]([A-Za-z0-9_-]*[A-Za-z0-9])?$";
/// Maximum of each time in a policy: 366 days.
const TIME_MS_MAX: u64 = bounds::HEALTH_MS_MAX;

/// The body of `POST /v1/services`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
#[non_exhaustive]
pub struct ServiceRequest {
    /// Also the service's DNS name on its networks.
    #[schemars(length(min = 1, max = ServiceSpec::NAME_MAX), regex(pattern = NAME))]
    pub name: String,
    /// Name of the owning endpoint. Defaults to a tenant's own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
    pub endpoint: Option<String>,
    #[serde(flatten)]
    pub settings: ServiceSettings,
}

/// All settings of a service. Omitted fields take their default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
#[non_exhaustive]
pub struct ServiceSettings {
    /// Reference or id of an image. It is pulled if the endpoint does not have it.
    #[schemars(length(min = 1, max = bounds::IMAGE_MAX), regex(pattern = bounds::IMAGE))]
    pub image: String,
    /// Defaults to 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(max = ServiceSpec::REPLICAS_MAX))]
    pub replicas: Option<u32>,
    /// Labels of the service.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "bounds::labels")]
    pub labels: BTreeMap<String, String>,
    /// Labels of each task's container VM.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "bounds::labels")]
    pub task_labels: BTreeMap<String, String>,
    /// Defaults to the image's entrypoint.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(schema_with = "bounds::words")]
    pub entrypoint: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(schema_with = "bounds::words")]
    pub command: Vec<String>,
    /// Environment variables, as `NAME=value`. A value may contain `{{.Task.Slot}}`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(schema_with = "bounds::variables")]
    pub environment: Vec<String>,
    /// The user to run as: `user`, `uid`, `user:group` or `uid:gid`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::USER))]
    pub user: Option<String>,
    /// Seconds between a task's stop signal and SIGKILL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(max = 86_400))]
    pub stop_timeout_seconds: Option<u32>,
    /// CPU of each task, in thousandths. Defaults to the endpoint's default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = bounds::CPU_MAX))]
    pub cpu_millis: Option<u64>,
    /// Memory of each task. Defaults to the endpoint's default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = bounds::MEMORY_MIN, max = bounds::MEMORY_MAX))]
    pub memory_bytes: Option<u64>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = bounds::NETWORKS_MAX))]
    pub networks: Vec<ServiceNetworkRequest>,
    /// Resolve the service's name to its ready tasks, instead of a virtual IP.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dns_round_robin: bool,
    /// Ports to publish. They lead to the ready tasks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = bounds::PORTS_MAX))]
    pub ports: Vec<ServicePortRequest>,
    /// A volume whose name contains a placeholder, such as `{{.Task.Slot}}`, is created on demand.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = bounds::MOUNTS_MAX))]
    pub mounts: Vec<MountRequest>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = bounds::MOUNTS_MAX))]
    pub secrets: Vec<FileReference>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = bounds::MOUNTS_MAX))]
    pub configs: Vec<FileReference>,
    /// A task is ready once it is healthy. Defaults to the image's health check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health_check: Option<HealthCheckRequest>,
    /// Conditions on hosts in Docker's syntax, such as `node.labels.disk==ssd`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = TaskPlacement::RULES_MAX), inner(length(min = 1, max = 512), regex(pattern = bounds::TEXT)))]
    pub constraints: Vec<String>,
    /// Host labels to spread over, such as `node.labels.rack`, most important first. Tasks always
    /// spread over hosts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = TaskPlacement::RULES_MAX), inner(length(min = 1, max = 512), regex(pattern = bounds::TEXT)))]
    pub spread: Vec<String>,
    /// Maximum number of tasks on one host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = ServiceSpec::REPLICAS_MAX))]
    pub max_per_host: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub update: Option<RolloutPolicy>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollback: Option<RolloutPolicy>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restart: Option<TaskRestartPolicy>,
    /// The number of ready replicas that rollouts, cold migrations and preemption must leave. Sets
    /// the label `berth.min-ready`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(max = ServiceSpec::REPLICAS_MAX))]
    pub min_ready: Option<u32>,
    /// Time between the withdrawal of a ready task and its stop signal. Defaults to 5 seconds. Sets
    /// the label `berth.drain`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(max = ServiceSpec::DRAIN_MS_MAX))]
    pub drain_ms: Option<u64>,
}

/// A network of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
#[non_exhaustive]
pub struct ServiceNetworkRequest {
    /// Name or id of a network of the endpoint.
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
    pub network: String,
    /// Further DNS names of the service on this network.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = bounds::LIST_MAX), inner(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::HOST_NAME)))]
    pub aliases: Vec<String>,
}

/// A published port of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
#[non_exhaustive]
pub struct ServicePortRequest {
    /// The port in the tasks.
    #[schemars(range(min = 1))]
    pub port: u16,
    /// Defaults to `tcp`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub protocol: Option<PortProtocol>,
    /// The port on the hosts. A free port is allocated if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    pub host_port: Option<u16>,
}

/// A secret or config, as a read-only file in each task.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
#[non_exhaustive]
pub struct FileReference {
    /// Name or id of the secret or config.
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
    pub name: String,
    /// Defaults to `/run/secrets/NAME` for a secret, and to `/NAME` for a config.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::PATH_MAX), regex(pattern = bounds::PATH))]
    pub path: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uid: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gid: Option<u32>,
    /// Permissions in octal. Defaults to `0444`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 3, max = 4), regex(pattern = "^0?[0-7]{3}$"))]
    pub mode: Option<String>,
}

/// How an update or a rollback replaces the tasks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
#[non_exhaustive]
pub struct RolloutPolicy {
    /// The number of replicas that are replaced at a time. 0 means all. Defaults to 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(max = ServiceSpec::REPLICAS_MAX))]
    pub parallelism: Option<u32>,
    /// Time for which a new task must be ready before the next replica is replaced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(max = TIME_MS_MAX))]
    pub delay_ms: Option<u64>,
    /// A new task has failed unless it stays up for this time. Defaults to 5 seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = TIME_MS_MAX))]
    pub monitor_ms: Option<u64>,
    /// The share of replicas that may fail before `on_failure` applies, in thousandths.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(max = 1000))]
    pub max_failure_permille: Option<u32>,
    /// Defaults to `pause`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_failure: Option<RolloutFailureAction>,
    /// Defaults to `stop-first`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub order: Option<RolloutOrder>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum RolloutFailureAction {
    #[default]
    Pause,
    Continue,
    Rollback,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum RolloutOrder {
    #[default]
    StopFirst,
    StartFirst,
}

/// When a task that has ended is replaced.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
#[non_exhaustive]
pub struct TaskRestartPolicy {
    /// Defaults to `any`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub condition: Option<TaskRestartCondition>,
    /// Defaults to 5 seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(max = TIME_MS_MAX))]
    pub delay_ms: Option<u64>,
    /// Maximum number of consecutive replacements of one replica. No limit if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    pub max_attempts: Option<u32>,
    /// A task that ran at least this long resets the count of attempts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = TIME_MS_MAX))]
    pub window_ms: Option<u64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum TaskRestartCondition {
    None,
    OnFailure,
    #[default]
    Any,
}

/// The body of `POST /v1/services/{service}/scale`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ScaleRequest {
    #[schemars(range(max = ServiceSpec::REPLICAS_MAX))]
    pub replicas: u32,
}
