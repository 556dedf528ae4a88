//! Services: replicas of one template behind one name, address and port.
//!
//! A service has `replicas` [`Slots`]. A [`Task`] is an ordinary container VM that fills a
//! slot. The leader's controller compares the tasks with the spec, and submits [`ServiceStep`]s.
//!
//! ```text
//!  new template ─► Updating ──────────────────► Completed
//!                     │ too many failures, or no progress
//!                     ├─► Paused ── any update ─► Updating
//!  rollback ──────────┴─► RollbackStarted ────► RollbackCompleted, or RollbackPaused
//! ```

mod command;
mod definition;
mod directory;
mod slots;
mod task;

pub use command::{NewTask, NewTasks, ServiceCommand, ServiceStep};
pub use definition::{ServiceDefinition, WrittenTmpfs};
pub use directory::{
    Backend, BackendNic, Frontend, SERVICES_LABEL, ServiceDirectory, ServiceDirectoryUpdate,
    VirtualAddress,
};
pub use slots::Slots;
pub use task::{Task, TaskPhase};

use crate::ids::{ImageId, NetworkId, ServiceId};
use crate::meta::Meta;
use crate::network::PublishedPort;
use crate::placement::rule::{HostSelector, Scope};
use crate::secret::SecretMount;
use crate::units::{Permille, Timestamp};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

/// Label of a service's tasks and placement rules, with the service's ID.
pub const SERVICE_ID_LABEL: &str = "com.docker.swarm.service.id";
pub const SERVICE_NAME_LABEL: &str = "com.docker.swarm.service.name";
pub const TASK_ID_LABEL: &str = "com.docker.swarm.task.id";
pub const TASK_NAME_LABEL: &str = "com.docker.swarm.task.name";
/// Label of a task, with its [`Template::id`] in decimal.
pub const TEMPLATE_LABEL: &str = "berth.service.template";
pub const SLOT_LABEL: &str = "berth.service.slot";
/// Label of a service, with the time after which a rollout without progress fails.
pub const DEADLINE_LABEL: &str = "berth.progress-deadline";

/// An endpoint's swarm mode, in which the Docker API offers services.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Swarm {
    /// Docker's `SwarmSpec` as JSON, for `GET /swarm`. May be empty.
    pub document: String,
    pub meta: Meta,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    pub id: ServiceId,
    pub spec: Arc<ServiceSpec>,
    /// The target of a rollback. An unfinished update never becomes the previous spec.
    pub previous: Option<Arc<ServiceSpec>>,
    /// The ports of the spec, in the same order, with their allocated host ports. The ports that only
    /// the tasks of earlier templates have come last.
    pub ports: Vec<PublishedPort>,
    /// The virtual IP on each network that has one.
    pub addresses: BTreeMap<NetworkId, Ipv4Addr>,
    /// The current or last update or rollback.
    pub rollout: Option<Rollout>,
    /// The reason why the controller cannot create or start a task.
    pub problem: Option<String>,
    pub updated_at: Timestamp,
    /// `modified` is the service's version. Only a change of the spec raises it. `labels` is empty.
    pub meta: Meta,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceSpec {
    /// Unique in the endpoint, and fixed.
    pub name: String,
    pub labels: BTreeMap<String, String>,
    pub replicas: u32,
    /// See [`Self::minimum`] and [`Self::update_minimum`].
    pub min_ready: Option<u32>,
    /// Time between the withdrawal of a ready task and its stop signal.
    pub drain_ms: u64,
    pub template: Arc<Template>,
    pub update: UpdatePolicy,
    pub rollback: UpdatePolicy,
    /// The address is always unspecified, and `taken` is ignored.
    pub ports: Vec<PublishedPort>,
    /// Without a virtual IP, the service's name resolves to the ready tasks (Docker's `dnsrr`).
    pub has_virtual_ip: bool,
    /// Docker's `ServiceSpec` as JSON, for `docker service inspect`.
    pub document: String,
}

/// The part of a spec whose change replaces the tasks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Template {
    /// Equal for templates whose tasks are interchangeable. See [`Self::id_of`].
    pub id: u64,
    pub image: ImageId,
    /// The image reference that the client specified.
    pub image_reference: String,
    /// The body of Docker's request to create a task's container. It names the image by ID, and its
    /// texts may contain placeholders such as `{{.Task.Slot}}`.
    pub request: String,
    /// The user-defined networks among those of `request`.
    pub networks: Vec<ServiceNetwork>,
    /// The secrets and configs of each task.
    pub secrets: Vec<SecretMount>,
    pub placement: TaskPlacement,
    pub restart: TaskRestart,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceNetwork {
    pub network: NetworkId,
    /// Further DNS names of the service on this network.
    pub aliases: Vec<String>,
}

/// The source of a service's placement rules. Tasks also spread over hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskPlacement {
    pub constraints: Vec<Constraint>,
    /// The clusters or fault domains to spread over, most important first.
    pub spread: Vec<Scope>,
    pub max_per_host: Option<u32>,
}

/// Tasks run only on hosts that match `hosts` or, with `not`, only on other hosts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Constraint {
    pub hosts: HostSelector,
    pub not: bool,
}

/// When a task that has ended is replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskRestart {
    pub condition: RestartCondition,
    pub delay_ms: u64,
    /// Maximum number of replacements in one slot.
    pub max_attempts: Option<u32>,
    /// Only the replacements within this time before a task's end count.
    pub window_ms: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestartCondition {
    Never,
    OnFailure,
    Always,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpdatePolicy {
    /// The number of slots that are updated at a time. 0 means all.
    pub parallelism: u32,
    /// The next slot begins once a new task has been ready for this time and for `monitor_ms`.
    pub delay_ms: u64,
    /// A new task counts as failed unless it stays up for this time after it became ready.
    pub monitor_ms: u64,
    /// The share of slots that may fail before `on_failure` applies.
    pub max_failure_ratio: Permille,
    pub on_failure: FailureAction,
    pub order: UpdateOrder,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailureAction {
    Pause,
    Continue,
    /// In a rollback policy, this pauses.
    RollBack,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum UpdateOrder {
    StopFirst,
    StartFirst,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollout {
    pub state: RolloutState,
    /// The log index at which the rollout began. Only tasks that were created later can fail it.
    pub index: u64,
    pub started_at: Timestamp,
    pub completed_at: Option<Timestamp>,
    /// The reason for a pause or a rollback, or why a completed update proves nothing. Otherwise empty.
    pub reason: String,
    /// The slots in which a new task has failed.
    pub failed: BTreeSet<u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RolloutState {
    Updating,
    Paused,
    Completed,
    RollbackStarted,
    RollbackPaused,
    RollbackCompleted,
}

impl Service {
    /// Maximum number of services per endpoint.
    pub const PER_ENDPOINT_MAX: usize = 4096;

    pub fn name(&self) -> &str {
        &self.spec.name
    }

    pub const fn version(&self) -> u64 {
        self.meta.modified
    }

    pub fn state(&self) -> Option<RolloutState> {
        self.rollout.as_ref().map(|rollout| rollout.state)
    }

    /// Returns the policy of the current rollout.
    pub fn policy(&self) -> &UpdatePolicy {
        match self.state().is_some_and(RolloutState::is_rollback) {
            true => &self.spec.rollback,
            false => &self.spec.update,
        }
    }

    /// Returns the current or the previous template, if it has this ID.
    pub fn template(&self, id: u64) -> Option<&Arc<Template>> {
        self.specs().map(|spec| &spec.template).find(|template| template.id == id)
    }

    /// The current spec, and then the previous spec.
    pub fn specs(&self) -> impl Iterator<Item = &Arc<ServiceSpec>> {
        [&self.spec].into_iter().chain(&self.previous)
    }
}

impl ServiceSpec {
    pub const REPLICAS_MAX: u32 = 50_000;
    /// Docker's limit, which makes the name a DNS label.
    pub const NAME_MAX: usize = 63;
    pub const PORTS_MAX: usize = 256;
    pub const DRAIN_MS: u64 = 5_000;
    pub const DRAIN_MS_MAX: u64 = 600_000;
    /// Maximum bytes of `document` and `Template::request` together.
    pub const TEXT_MAX: usize = 512 << 10;

    pub const DEADLINE_MS: u64 = 600_000;

    /// A service with ports and no network has a virtual IP on `bridge`, as on Swarm's ingress
    /// network. Proxies and scrapers skip a service without one.
    pub fn has_virtual_ip_on_bridge(&self) -> bool {
        self.has_virtual_ip && !self.ports.is_empty() && self.template.networks.is_empty()
    }

    /// Reads [`DEADLINE_LABEL`], in which 0 means no deadline. Returns `None` if it is invalid.
    pub fn deadline_ms(&self) -> Option<u64> {
        let Some(text) = self.labels.get(DEADLINE_LABEL) else { return Some(Self::DEADLINE_MS) };
        let in_unit = |(unit, ms)| text.strip_suffix(unit)?.parse::<u64>().ok()?.checked_mul(ms);
        let units = [('s', 1000), ('m', 60_000), ('h', 3_600_000)];
        units.into_iter().find_map(in_unit).or((text == "0").then_some(0))
    }

    /// Returns the number of ready replicas that cold migrations and preemption must leave.
    pub fn minimum(&self) -> u32 {
        self.min_ready.unwrap_or(self.replicas.saturating_sub(1)).min(self.replicas)
    }

    /// Returns the number of ready replicas that a rollout with this policy must leave.
    pub fn update_minimum(&self, policy: &UpdatePolicy) -> u32 {
        let unaffected = self.replicas - policy.batch(self.replicas);
        self.min_ready.unwrap_or(unaffected).min(self.replicas)
    }
}

impl Template {
    /// Whether a mount depends on the slot's number, so that each slot has its own data.
    pub fn has_slot_mounts(&self) -> bool {
        let request: serde_json::Value = serde_json::from_str(&self.request).unwrap_or_default();
        request["HostConfig"]["Mounts"].to_string().contains(".Task.Slot")
    }

    /// Derives an ID from a canonical description of everything that the tasks depend on.
    pub fn id_of(description: &[u8]) -> u64 {
        let digest = Sha256::digest(description);
        u64::from_be_bytes(std::array::from_fn(|position| digest[position]))
    }
}

impl TaskPlacement {
    /// Maximum number of constraints, and of scopes to spread over.
    pub const RULES_MAX: usize = 16;

    /// Whether the placement itself chooses clusters, so that the endpoint's default does not apply.
    pub fn chooses_clusters(&self) -> bool {
        self.spread.contains(&Scope::Cluster)
            || self.constraints.iter().any(|constraint| !constraint.hosts.clusters.is_empty())
    }
}

impl UpdatePolicy {
    /// Returns how many of `replicas` slots are updated at a time.
    pub fn batch(&self, replicas: u32) -> u32 {
        if self.parallelism == 0 { replicas } else { self.parallelism.min(replicas) }
    }
}

/// Docker's defaults.
impl Default for UpdatePolicy {
    fn default() -> Self {
        UpdatePolicy {
            parallelism: 1,
            delay_ms: 0,
            monitor_ms: 5_000,
            max_failure_ratio: Permille(0),
            on_failure: FailureAction::Pause,
            order: UpdateOrder::StopFirst,
        }
    }
}

/// Docker's defaults.
impl Default for TaskRestart {
    fn default() -> Self {
        let condition = RestartCondition::Always;
        TaskRestart { condition, delay_ms: 5_000, max_attempts: None, window_ms: None }
    }
}

impl RolloutState {
    /// Returns Docker's name for the state.
    pub const fn name(self) -> &'static str {
        match self {
            RolloutState::Updating => "updating",
            RolloutState::Paused => "paused",
            RolloutState::Completed => "completed",
            RolloutState::RollbackStarted => "rollback_started",
            RolloutState::RollbackPaused => "rollback_paused",
            RolloutState::RollbackCompleted => "rollback_completed",
        }
    }

    pub const fn is_running(self) -> bool {
        matches!(self, RolloutState::Updating | RolloutState::RollbackStarted)
    }

    pub const fn is_paused(self) -> bool {
        matches!(self, RolloutState::Paused | RolloutState::RollbackPaused)
    }

    pub const fn is_rollback(self) -> bool {
        !matches!(self, RolloutState::Updating | RolloutState::Paused | RolloutState::Completed)
    }
}
