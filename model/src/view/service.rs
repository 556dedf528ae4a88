//! The status of services and of their tasks.

use super::{MetaView, PublishedPortView, ServiceSettings, StateView};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ServiceView {
    pub id: String,
    pub name: String,
    #[serde(flatten)]
    pub meta: MetaView,
    /// Rises with each update, scaling and rollback.
    pub version: u64,
    pub updated_at_ms: u64,
    /// The image reference as the client specified it.
    pub image: String,
    /// The requested number of replicas.
    pub replicas: u32,
    /// The number of replicas that take requests.
    pub ready: u32,
    /// The number of ready replicas that have the current settings.
    pub up_to_date: u32,
    /// The number of ready replicas that cold migrations and preemption must leave.
    pub min_ready: u32,
    /// Whether exactly the requested replicas are ready and up to date, and no rollout is open.
    pub converged: bool,
    /// The reason why the service does not converge. Absent while it only needs time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// The current or last update or rollback.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollout: Option<RolloutView>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<PublishedPortView>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub virtual_ips: Vec<VirtualIpView>,
    /// Whether the service has previous settings, to which a rollback returns.
    pub has_previous_spec: bool,
    /// The current settings, as a body for `PUT`. Absent in lists. Omits the settings that only the
    /// Docker API has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spec: Option<Box<ServiceSettings>>,
    /// In the response to a write, the settings that were adjusted or have no effect.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// An update or a rollback.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RolloutView {
    /// `updating`, `paused`, `completed`, `rollback_started`, `rollback_paused` or
    /// `rollback_completed`.
    pub state: String,
    /// The reason for a pause or a rollback.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    pub started_at_ms: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub completed_at_ms: Option<u64>,
}

/// A service's address on one network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct VirtualIpView {
    pub network: String,
    pub address: String,
}

/// A container VM of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TaskView {
    /// Id of the container VM.
    pub id: String,
    pub name: String,
    #[serde(flatten)]
    pub meta: MetaView,
    /// Name of the service.
    pub service: String,
    /// The number of the replica, from 1.
    pub slot: u32,
    /// The image reference as the client specified it.
    pub image: String,
    /// Whether the task has the service's current settings.
    pub up_to_date: bool,
    /// `active` while the task fills its slot, `retired` while it is stopped and removed, and
    /// `failed` while it is kept for its log.
    pub phase: String,
    pub state: StateView,
    /// Whether the task takes requests.
    pub ready: bool,
    /// Whether the task is withdrawn, and finishes its open connections before it stops.
    pub draining: bool,
    /// Name of the task's current or last host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// The reason why the task cannot run, or has ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}
