//! Container VMs: requests and status.

use super::{
    ContainerVmOptions, DemandRequest, DemandView, ExplanationView, LossView, MetaView,
    MigrationView, NicView, PlaceView, PublishedPortView, VictimView, bounds,
};
use crate::availability::Promise;
use crate::revision::OpaqueRevision;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ContainerVmView {
    pub id: String,
    pub name: String,
    #[serde(flatten)]
    pub meta: MetaView,
    pub image: String,
    /// The image reference as the client specified it.
    pub image_reference: String,
    pub entrypoint: Vec<String>,
    pub command: Vec<String>,
    pub state: StateView,
    /// Number of the latest start, or 0 before the first.
    pub epoch: u64,
    /// Name of the container VM's current or last host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// `lost` if the container VM's host is dead, and `unknown` if the host is unresponsive and may
    /// be dead. `state` is then the last state that the host reported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub condition: Option<String>,
    /// Name of the container VM's cluster. Absent before the first start, if the VM could start in
    /// several clusters.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub datastore: Option<String>,
    /// Indexes of the host's NUMA nodes that the container VM is bound to.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub numa_nodes: Vec<u16>,
    /// The reservation whose capacity the container VM was created to use. Absent once the VM is
    /// placed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reservation: Option<String>,
    /// Whether the container VM is being preempted by another with a higher priority.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub displaced: bool,
    /// The container VM's addresses on its endpoint's networks. Listed even while the VM is
    /// stopped.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<String>,
    /// Published ports while the container VM is running or about to run, such as
    /// `0.0.0.0:8080->80/tcp`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<String>,
    /// HA guarantee for a host failure. Absent if the container VM does not fail over.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub promise: Option<Promise>,
    /// The last host failure that affected the container VM. Present as long as the incident is
    /// retained.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_loss: Option<LossView>,
    /// The migration in progress, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub migration: Option<MigrationView>,
    pub demand: DemandView,
    /// `starting`, `healthy` or `unhealthy`, if the container has a health check and has run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub paused: bool,
    /// Number of restarts by the restart policy since a client last started the container.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restart_count: Option<u32>,
    /// The ports that `ports` lists, as objects.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub published_ports: Vec<PublishedPortView>,
    /// The container VM's NICs. A list has them only if `fields` selects them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nics: Vec<NicView>,
    /// The current settings, as a request that would create an equal container VM. A list has them
    /// only if `fields` selects them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spec: Option<Box<ContainerVmOptions>>,
}

/// The state of a container VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "phase", rename_all = "kebab-case")]
pub enum StateView {
    Pending {
        #[serde(default, skip_serializing_if = "Option::is_none")]
        refused: Option<ExplanationView>,
    },
    Created,
    Waiting {
        #[serde(default, skip_serializing_if = "Option::is_none")]
        refused: Option<ExplanationView>,
    },
    Starting {
        stopping: bool,
    },
    Running {
        started_at_ms: u64,
        stopping: bool,
    },
    Exited {
        exit_code: i32,
        oom_killed: bool,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        error: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        started_at_ms: Option<u64>,
        finished_at_ms: u64,
    },
    Removing,
}

impl StateView {
    /// Returns the name of the container VM's lifecycle phase, as shown in tables.
    pub const fn phase(&self) -> &'static str {
        match self {
            StateView::Pending { .. } => "pending",
            StateView::Created => "created",
            StateView::Waiting { .. } => "waiting",
            StateView::Starting { .. } => "starting",
            StateView::Running { .. } => "running",
            StateView::Exited { .. } => "exited",
            StateView::Removing => "removing",
        }
    }
}

/// The result of a dry run: the placement, or why there is none.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TrialView {
    pub cell: String,
    /// The revision on which the decision was based.
    pub revision: OpaqueRevision,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub place: Option<PlaceView>,
    /// Container VMs and reservations that would be preempted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub victims: Vec<VictimView>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub explanation: Option<ExplanationView>,
    pub demand: DemandView,
}

/// The basic settings of a new container VM. [`ContainerVmOptions`] adds the others.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "BasicContainerVmRequest")]
pub struct ContainerVmRequest {
    /// Reference or id of an image of the endpoint. `system` can use the images of all endpoints.
    #[schemars(length(min = 1, max = bounds::IMAGE_MAX), regex(pattern = bounds::IMAGE))]
    pub image: String,
    /// Generated if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 2, max = bounds::NAME_MAX), regex(pattern = bounds::CONTAINER_NAME))]
    pub name: Option<String>,
    /// Name of the owning endpoint. Defaults to a tenant's own, and else to `system`, which has no
    /// volumes, networks or registry access.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
    pub endpoint: Option<String>,
    /// Defaults to the image's entrypoint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "bounds::words")]
    pub entrypoint: Option<Vec<String>>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(schema_with = "bounds::words")]
    pub command: Vec<String>,
    /// Environment variables, as `NAME=value`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(schema_with = "bounds::variables")]
    pub environment: Vec<String>,
    /// The user to run as: `user`, `uid`, `user:group` or `uid:gid`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::USER))]
    pub user: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::PATH_MAX), regex(pattern = bounds::PATH))]
    pub working_directory: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::HOST_NAME_MAX), regex(pattern = bounds::HOST_NAME))]
    pub hostname: Option<String>,
    /// The signal that stops the container, such as `TERM`, `SIGTERM`, `15` or `RTMIN+3`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 16), regex(pattern = bounds::SIGNAL))]
    pub stop_signal: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 86_400))]
    pub stop_timeout_seconds: Option<u32>,
    /// Resource requirements and placement constraints.
    #[serde(default)]
    pub demand: DemandRequest,
    /// Id of a reservation to use for the first start. The container VM inherits the reservation's
    /// labels, and any demand fields that this request omits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 44, max = 44), regex(pattern = "^reservation-[0-9a-f]{32}$"))]
    pub reservation: Option<String>,
    /// Without `networks`, defaults to outbound connections and published ports only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<NetworkKind>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub auto_remove: bool,
    /// Labels that placement rules select by. The labels under `berth.ha` set the container VM's HA
    /// policy.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "bounds::labels")]
    pub labels: BTreeMap<String, String>,
    /// Start the container VM after creating it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub start: bool,
}

/// The network mode of a container VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum NetworkKind {
    /// No network device.
    None,
    /// Outbound connections only.
    Egress,
    /// Attached to the networks in `networks`, or else to `bridge`, as a Docker container is.
    Attached,
}

/// The body of `POST /v1/container-vms/{container}/stop`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct StopRequest {
    /// Signal name or number. Defaults to the container's stop signal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 16), regex(pattern = bounds::SIGNAL))]
    pub signal: Option<String>,
    /// Seconds before SIGKILL. Defaults to the container's stop timeout.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 86_400))]
    pub grace_seconds: Option<u32>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_request_field_is_an_error() {
        let result = serde_json::from_str::<ContainerVmRequest>(r#"{"image":"a","memory":1}"#);
        assert!(result.unwrap_err().to_string().contains("unknown field `memory`"));
    }

    #[test]
    fn state_serializes_with_phase_tag() {
        let state = StateView::Exited {
            exit_code: 3,
            oom_killed: false,
            error: String::new(),
            started_at_ms: Some(1),
            finished_at_ms: 2,
        };
        let json = serde_json::to_value(&state).unwrap();
        assert_eq!((&json["phase"], &json["exit_code"]), (&"exited".into(), &3.into()));
        assert_eq!(serde_json::from_value::<StateView>(json).unwrap(), state);
        assert_eq!(state.phase(), "exited");
    }
}
