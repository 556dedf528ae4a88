//! The JSON resources of `/v1`, shared by the API and the client, one file per resource.
//!
//! Field names include their unit. Ids, revisions and page tokens are opaque strings. Every object
//! shows its cell and its endpoint. An unknown field in a request is an error, so a misspelled
//! option is never ignored. Responses may gain fields, which readers must accept. The bounds in the
//! attributes appear in the OpenAPI document, and the API validates every body against them.
//!
//! All other rules of the API are in `berth-api`.

mod audit;
mod availability;
pub mod bounds;
mod capacity;
mod cell;
mod cell_plan;
mod cluster;
mod container_network;
mod container_options;
mod container_vm;
mod credentials;
mod datastore;
mod demand;
mod endpoint;
mod endpoint_network;
mod endpoint_policy;
mod event;
mod exec;
mod explanation;
mod host;
mod image;
mod incident;
mod joining;
mod migration;
mod monitoring;
mod mount;
mod network;
mod observation;
mod overview;
mod placement;
mod pod;
mod policy;
mod problem;
mod protection;
mod recovery;
mod replicas;
mod revocation;
mod rolling;
mod rule;
mod secret;
mod service;
mod service_request;
mod settings;
mod sign_in;
mod token;
mod volume;
mod volume_data;
mod volume_job;
mod what_if;

pub use audit::{AuditEntry, AuditView, NamedAuditEntry, NamedAuditView};
pub use availability::{AvailabilityPatch, AvailabilityPolicyView, AvailabilityView};
pub use capacity::{AfterLossView, CapacityRequest, CapacityView, ClusterCapacityView};
pub use cell::{CellView, ReadinessView, ReplicaView, RollCallView};
pub use cell_plan::{CellBalancingView, CellPlanView, PlannedMoveKind, PlannedMoveView};
pub use cluster::{
    ClusterChoiceView, ClusterDrainRequest, ClusterDrainView, ClusterFitView, ClusterRequest,
    ClusterView, FailoverRequest,
};
pub use container_network::{ContainerNetworkRequest, ContainerNetworkView};
pub use container_options::{
    ContainerVmOptions, ContainerVmPatch, DeviceRequest, HaGuarantee, HaMigration, HaRequest,
    HealthCheckRequest, LogRequest, RenameRequest, RestartKind, RestartRequest, SignalRequest,
    UlimitRequest,
};
pub use container_vm::{
    ContainerVmRequest, ContainerVmView, NetworkKind, StateView, StopRequest, TrialView,
};
pub use credentials::{
    CredentialView, CredentialsView, RemovedUserView, SigningRequest, SigningView, WithWarning,
};
pub use datastore::{DatastoreChange, DatastoreView};
pub use demand::{DemandRequest, DemandView, DiskRequest};
pub use endpoint::{
    DiskLimitsView, DockerSettings, EndpointPatch, EndpointRequest, EndpointSettings, EndpointView,
    QuotaPatch, QuotaView, UsageView,
};
pub use endpoint_network::{
    EndpointNetworkView, NetworkAttachment, NewNetworkRequest, NicRequest, NicView, PortProtocol,
    PortRequest, PublishedPortView,
};
pub use endpoint_policy::{
    DockerAddressView, EndpointDeletionView, EndpointPolicyPatch, EndpointPolicyView,
};
pub use event::{EventPageView, EventView, RevisionView};
pub use exec::{
    BEARER_PROTOCOL, ExecOptions, ExecProcess, ExecResultView, TERMINAL_PROTOCOL, TERMINAL_STDERR,
    TERMINAL_STDOUT, TerminalControl, TerminalEnd, TerminalRequest,
};
pub use explanation::{ExplanationView, HostRefusalView};
pub use host::{
    DomainView, HostChange, HostPatch, HostView, HostsView, NumaNodeView, ResourcesView,
};
pub use image::{ImageView, PullPolicy, PullProgressView, PullRequest, RegistryCredentials};
pub use incident::{
    CasualtyView, EvidenceView, IncidentView, LeftRunView, LossView, MilestoneView,
};
pub use joining::{JoinCheckRequest, JoinCheckView, JoinedHostView};
pub use migration::{
    AdviceView, HostDrainView, HostDrainsView, ImbalanceView, LeavingState, LeavingStorageView,
    LeavingView, MigrationOptions, MigrationRequest, MigrationView, MigrationsView, ProposalView,
    ProposedMoveView, ShutdownRequest, StrandedItemView, StrandedView,
};
pub use monitoring::{
    MonitorCertificateRequest, MonitorRevocationRequest, MonitorRevocationView, TargetGroupView,
};
pub use mount::{MountKind, MountRequest};
pub use network::NetworkView;
pub use observation::{LogLineView, LogsView, PlacementReasonsView, SampleView};
pub use overview::{
    AttentionView, CallerView, ClusterSummaryView, HeadroomView, MapHostView, MapVmView,
    OverviewView,
};
pub use placement::{
    DecisionView, DiskPlaceView, ExtendRequest, PlaceView, PlacementItem, PlacementRequest,
    PlacementsView, ReservationView, VictimView,
};
pub use pod::PodView;
pub use policy::{
    AdmissionView, ClusterPolicyView, PolicyOptions, PolicyRequest, PolicyView, PortHosts,
};
pub use problem::ProblemView;
pub use protection::{
    DiskMoveView, LossOutcomeView, PreviewRequest, PreviewView, ProtectionView, RiskAcceptance,
    RiskView, RisksView, VolumeProtectionView,
};
pub use recovery::{
    HoldRelease, HoldView, HoldsView, ReplacedDiskSelection, ReplacedDiskView, ReplacedDisksView,
};
pub use replicas::{MemberRole, MemberView, ReplicaRequest, ReplicasView};
pub use revocation::{CertifiedRole, RevocationRequest, RevocationView, RevocationsView};
pub use rolling::{
    HostPhase, RollingAction, RollingHostRequest, RollingHostView, RollingPatch, RollingRequest,
    RollingState, RollingView,
};
pub use rule::{
    BreachView, RuleKindView, RulePut, RuleRequest, RuleStatusView, RuleView, TermView,
};
pub use secret::{SecretRequest, SecretRotationView, SecretView};
pub use service::{RolloutView, ServiceView, TaskView, VirtualIpView};
pub use service_request::{
    FileReference, RolloutFailureAction, RolloutOrder, RolloutPolicy, ScaleRequest,
    ServiceNetworkRequest, ServicePortRequest, ServiceRequest, ServiceSettings,
    TaskRestartCondition, TaskRestartPolicy,
};
pub use settings::{ApplyView, FieldChangeView, ObjectChangeView};
pub use sign_in::{
    CallerCertificateRequest, SignInRequest, SignInStartRequest, SignInStartView, SignInView,
    SignedInView,
};
pub use token::{
    CertificateRequest, CertificateView, GrantView, JoinRequest, JoinedView, NewTokenView,
    TokenRequest, TokenView,
};
pub use volume::{
    NewVolumeRequest, VolumeAdoption, VolumeChange, VolumeStoreRequest, VolumeStoreView, VolumeView,
};
pub use volume_data::{
    BackupDetailsView, CoverageView, DataJob, DataJobRequest, DataJobView, DataJobsView,
    RestoreOptions,
};
pub use volume_job::{
    BackupView, DrainRequest, DrainView, DrainedDeltaView, DrainedVolumeView, JobStateView,
    VolumeJobRequest, VolumeJobView, VolumeScheduleRequest, VolumeScheduleView, VolumeSnapshotView,
};
pub use what_if::{MoveView, WhatIfOptions, WhatIfRequest, WhatIfView};

use crate::revision::OpaqueRevision;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Name of the endpoint that owns objects created through `/v1` without an endpoint.
pub const SYSTEM_ENDPOINT: &str = "system";

/// One page of a list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "{T}List")]
pub struct ListView<T> {
    pub cell: String,
    /// The revision that the page shows.
    pub revision: OpaqueRevision,
    pub items: Vec<T>,
    /// Token of the next page. Absent on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

/// Metadata common to all objects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MetaView {
    pub cell: String,
    /// Name of the owning endpoint.
    pub endpoint: String,
    pub created: OpaqueRevision,
    /// Revision of the last change. Pass it in quotes as `If-Match`.
    pub modified: OpaqueRevision,
    /// Milliseconds since 1970 UTC.
    pub created_at_ms: u64,
    pub labels: BTreeMap<String, String>,
}
