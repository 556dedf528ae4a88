//! Fleet events in log order. They are retained for a while and streamed to watchers.

use crate::availability::Finding;
use crate::ids::{
    ClusterId, ContainerId, DatastoreId, EndpointId, HostId, ImageId, ReservationId, RuleId,
    VolumeId,
};
use crate::units::Timestamp;
use serde::{Deserialize, Serialize};

#[doc(hidden)]
pub use crate::compat::in_event::*;

/// One change of one object. Several events may share a log index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    pub index: u64,
    pub at: Timestamp,
    /// The endpoint that owns the object, or `SYSTEM` for cell-wide objects.
    pub endpoint: EndpointId,
    pub subject: Subject,
    pub what: FleetEventKind,
}

/// An object of the fleet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Subject {
    Cluster(ClusterId),
    Host(HostId),
    Datastore(DatastoreId),
    Endpoint(EndpointId),
    Image(ImageId),
    ContainerVm(ContainerId),
    Reservation(ReservationId),
    Rule(RuleId),
    /// A volume. This variant is used only as the subject of a conditional request, because volumes
    /// have no fleet events.
    Volume(VolumeId),
}

impl Subject {
    /// Returns the name of the object's type, such as `host`. API paths use the plural of this
    /// name.
    pub const fn kind(&self) -> &'static str {
        match self {
            Subject::Cluster(_) => "cluster",
            Subject::Host(_) => "host",
            Subject::Datastore(_) => "datastore",
            Subject::Endpoint(_) => "endpoint",
            Subject::Image(_) => "image",
            Subject::ContainerVm(_) => "container-vm",
            Subject::Reservation(_) => "placement",
            Subject::Rule(_) => "rule",
            Subject::Volume(_) => "volume",
        }
    }
}

/// The kind of a fleet event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FleetEventKind {
    Created,
    Changed,
    Removed,
    /// A container VM entered a state, given as an index into `VmState::NAMES`.
    State(u8),
    /// The scheduler found no placement for the object that the event concerns.
    Refused,
    /// The container VM or reservation that the event concerns was preempted by a higher-priority
    /// request.
    Displaced,
    /// A reservation expired.
    Expired,
    HostConnected,
    /// A host became unresponsive.
    HostSilent,
    MaintenanceBegan,
    MaintenanceEnded,
    /// An unresponsive host has a new diagnosis.
    HostFound(Finding),
    /// Runs on the host were fenced.
    HostFenced,
    /// The container VM's run was lost because its host failed.
    Lost,
    /// The container VM's delta disk was lost with its host, and replaced by an empty disk.
    DeltaReplaced,
    BrakeEngaged,
    BrakeReleased,
    /// A migration of the container VM has started.
    MigrationBegan,
    Migrated,
    /// The migration failed or was cancelled.
    MigrationFailed,
    /// A drain of the host has started.
    DrainBegan,
    /// The container VM's run ended before its cached writes were flushed.
    WritesMayBeLost,
    /// Like `Changed`, but identifies the part of the object that changed.
    Updated(ChangedPart),
}

/// The part of an object that a [`FleetEventKind::Updated`] refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChangedPart {
    Name,
    Labels,
    Capacity,
    /// The datastores that a host reaches, or that hold an image or a delta disk.
    Datastores,
    /// The hosts that reach a datastore.
    Hosts,
    /// A host's cluster or fault domain.
    Location,
    /// A host's berth release, kernel or hypervisor.
    Software,
    /// A host has booted.
    Boot,
    /// Any other configuration of a host, datastore or endpoint.
    Settings,
    PlacementPolicy,
    AvailabilityPolicy,
    FailoverClusters,
    Drain,
    CpuModel,
    VolumeStores,
    VolumeSchedules,
    Tags,
    /// The definition of a placement rule has changed: its label selector, its strength (required
    /// or preferred) or its type, such as `spread`.
    Definition,
    Expiry,
    Preemption,
    Paused,
    Unpaused,
    Unpinned,
    MigrationCancelled,
    RollingMaintenance,
}

impl ChangedPart {
    /// Returns the name used in the API.
    pub const fn name(self) -> &'static str {
        match self {
            ChangedPart::Name => "name",
            ChangedPart::Labels => "labels",
            ChangedPart::Capacity => "capacity",
            ChangedPart::Datastores => "datastores",
            ChangedPart::Hosts => "hosts",
            ChangedPart::Location => "location",
            ChangedPart::Software => "software",
            ChangedPart::Boot => "boot",
            ChangedPart::Settings => "settings",
            ChangedPart::PlacementPolicy => "placement-policy",
            ChangedPart::AvailabilityPolicy => "availability-policy",
            ChangedPart::FailoverClusters => "failover-clusters",
            ChangedPart::Drain => "drain",
            ChangedPart::CpuModel => "cpu-model",
            ChangedPart::VolumeStores => "volume-stores",
            ChangedPart::VolumeSchedules => "volume-schedules",
            ChangedPart::Tags => "tags",
            ChangedPart::Definition => "definition",
            ChangedPart::Expiry => "expiry",
            ChangedPart::Preemption => "preemption",
            ChangedPart::Paused => "paused",
            ChangedPart::Unpaused => "unpaused",
            ChangedPart::Unpinned => "unpinned",
            ChangedPart::MigrationCancelled => "migration-cancelled",
            ChangedPart::RollingMaintenance => "rolling-maintenance",
        }
    }
}
