//! Commands, the entries of the replicated log: one envelope, and one body per kind of intent or
//! fact.
//!
//! | file | contents |
//! |---|---|
//! | `kind` | properties of each command kind |
//! | `object` | descriptions of the objects that commands create, change or remove |
//! | `decision` | planner decisions |

mod decision;
mod kind;
mod object;

pub use decision::{Decision, PlaceItem, Planned, Reserve, ReserveItem};
pub use object::{
    Bootstrap, ContainerUpdate, NewContainer, NewImage, NewNetwork, NewRule, NewToken, NewVolume,
    Relocation, RemovedImage,
};

use crate::EndpointPolicy;
use crate::auth::certificate::{Certificate, CertificateSubject};
use crate::availability::{
    AvailabilityPolicy, Evidence, FenceNumber, Finding, Proof, ShutdownPolicy,
};
use crate::cluster::ClusterPolicy;
use crate::cluster::host::HostFacts;
use crate::container::StopOrder;
use crate::docker_event::DockerEventBody;
use crate::endpoint::{EndpointDefaults, Quota};
use crate::event::Subject;
use crate::extension::{Extension, Record, SettingKind};
use crate::feature_level::FeatureLevel;
use crate::ids::{
    ClusterId, ContainerId, DatastoreId, EndpointId, HostId, IdempotencyKey, ImageId, NetworkId,
    RequestId, ReservationId, RuleId, TokenId, VolumeId,
};
use crate::mobility::{MigrationReason, Move};
use crate::network::Nic;
use crate::placement::rule::RuleSpec;
use crate::report::Fact;
use crate::rolling::RollingStep;
use crate::units::{Bytes, Timestamp};
use crate::volume::{JobReport, VolumeSchedule, VolumeStore, VolumeWork};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// One entry of the replicated log, expressing a request or an observation. It has no timestamp of
/// its own, because the leader puts one timestamp on each batch of commands.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    pub principal: Principal,
    pub endpoint: EndpointId,
    pub request: RequestId,
    /// The client's W3C trace context, if any.
    pub traceparent: Option<String>,
    pub key: Option<IdempotencyKey>,
    /// If the timestamp that the leader gives the command's batch is later than this deadline, the
    /// command is rejected and changes nothing.
    pub deadline: Option<Timestamp>,
    /// If set, the command applies only if the object that the condition names was last modified at
    /// the log index that the condition gives.
    pub condition: Option<Condition>,
    pub body: CommandBody,
}

impl Command {
    /// A command without a trace context, an idempotency key, a deadline or a condition.
    pub fn new(
        principal: Principal,
        endpoint: EndpointId,
        request: RequestId,
        body: CommandBody,
    ) -> Command {
        let (traceparent, key, deadline, condition) = (None, None, None, None);
        Command { principal, endpoint, request, traceparent, key, deadline, condition, body }
    }
}

/// A precondition for optimistic concurrency: the object `subject` must not have been modified
/// since the log index `modified`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Condition {
    pub subject: Subject,
    /// The expected value of the subject's `Meta::modified`.
    pub modified: u64,
}

/// The authenticated sender of a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Principal {
    /// A scheduler replica acting on its own behalf: the planner, the dispatcher or a timer.
    Scheduler(u64),
    Node(HostId),
    /// A client that is connected to a loopback listener.
    Local,
    /// A client that presents this certificate. After a revocation, the client's commands are
    /// rejected.
    Certificate(Certificate),
    /// A client that presents this token. After a revocation, the client's commands are rejected.
    Token(TokenId),
}

impl std::fmt::Display for Principal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Principal::Scheduler(replica) => write!(f, "scheduler/{replica}"),
            Principal::Node(host) => write!(f, "node/{host}"),
            Principal::Local => f.write_str("local"),
            Principal::Certificate(certificate) => write!(f, "{}", certificate.holder),
            Principal::Token(token) => write!(f, "token/{token}"),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommandBody {
    /// The first command in the log of a cell that was created by an older release. New cells use
    /// `FoundCell`.
    Bootstrap(Bootstrap),
    CreateCluster {
        id: ClusterId,
        name: String,
        policy: ClusterPolicy,
    },
    CreateEndpoint {
        id: EndpointId,
        name: String,
        defaults: EndpointDefaults,
    },
    /// A host's node has registered with the leader, or has reported a change to the host's
    /// description (`HostFacts`).
    HostSeen {
        host: HostId,
        facts: Box<HostFacts>,
    },
    /// A node has sent no heartbeat within the timeout.
    HostSilent {
        host: HostId,
    },
    SetMaintenance {
        host: HostId,
        maintenance: bool,
    },
    RecordImage(Box<NewImage>),
    CreateContainer(Box<NewContainer>),
    StartContainer {
        id: ContainerId,
    },
    /// Stops a container. With `order: None`, the signal and grace period come from the container's
    /// spec.
    StopContainer {
        id: ContainerId,
        order: Option<StopOrder>,
    },
    /// Removes a container. With `force`, a running VM is killed.
    RemoveContainer {
        id: ContainerId,
        force: bool,
    },
    /// Placement decisions from a planner. Each item is validated again when the command is
    /// applied.
    Place {
        planned: Planned,
        items: Vec<PlaceItem>,
    },
    Observe {
        host: HostId,
        facts: Vec<Fact>,
    },
    SetPolicy {
        cluster: ClusterId,
        policy: ClusterPolicy,
    },
    /// Removes a cluster, which must have no hosts.
    RemoveCluster {
        cluster: ClusterId,
    },
    /// Removes a host, which must be unresponsive and have no allocations.
    RemoveHost {
        host: HostId,
    },
    ConfigureEndpoint {
        id: EndpointId,
        defaults: EndpointDefaults,
        quota: Quota,
    },
    /// Removes an endpoint, which must own no objects.
    RemoveEndpoint {
        id: EndpointId,
    },
    CreateRule(Box<NewRule>),
    ReplaceRule {
        id: RuleId,
        spec: RuleSpec,
    },
    RemoveRule {
        id: RuleId,
    },
    /// Creates reservations. Each item is validated again when the command is applied.
    Reserve(Box<Reserve>),
    /// Releases reservations before they expire.
    Release {
        ids: Vec<ReservationId>,
    },
    /// Changes a reservation's expiry. `None` holds the reservation until it is released.
    Extend {
        id: ReservationId,
        expires_at: Option<Timestamp>,
    },
    /// Stops waiting for this host to report its VMs. After the cell's state is restored or
    /// recovered, the cell waits for that report from each host (the roll call).
    GiveUpHost {
        host: HostId,
    },
    /// A replica reports its own information: the `newest` feature level that its build supports,
    /// the address at which `nodes` reach it, and the issue time of its certificate.
    ReplicaSpeaks {
        replica: u64,
        newest: FeatureLevel,
        nodes: SocketAddr,
        certified_at: Timestamp,
    },
    /// Raises the cell's feature level. `replicas` is the whole Raft group, and every member must
    /// have reported support for that level.
    RaiseLevel {
        to: FeatureLevel,
        replicas: Vec<u64>,
    },
    CreateToken(Box<NewToken>),
    RevokeToken {
        id: TokenId,
    },
    /// Consumes one use of a join token. The last use removes the token.
    SpendToken {
        id: TokenId,
    },
    /// Pauses or resumes the processes of the current run.
    PauseContainer {
        id: ContainerId,
        paused: bool,
    },
    RenameContainer {
        id: ContainerId,
        name: String,
    },
    /// A replica has left the Raft group. Sent only for a replica that had reported its feature
    /// level and address.
    ReplicaLeft {
        replica: u64,
    },
    /// Revokes the certificates that were issued to `holder` up to `until`, or up to now if `None`.
    /// `longest_ms` is the maximum lifetime of any certificate.
    RevokeCertificates {
        holder: CertificateSubject,
        until: Option<Timestamp>,
        longest_ms: u64,
    },
    /// Changes a container's limits or restart policy. A running container gets the new limits
    /// immediately, within the size of its VM.
    UpdateContainer {
        id: ContainerId,
        update: Box<ContainerUpdate>,
    },
    /// Records that a client is about to send this signal to the main process, so that a resulting
    /// exit counts as intentional.
    SignalContainer {
        id: ContainerId,
        signal: u8,
    },
    /// Records that a stopped container's VM is about to be booted only to access the container's
    /// files (an offline inspection).
    VisitContainer {
        id: ContainerId,
    },
    /// Publishes Docker events (`told`) for client actions that do not change the fleet.
    Tell {
        told: Vec<DockerEventBody>,
    },
    /// Adds a reference (`name:tag`) to an image, and removes that reference from any image that
    /// had it before.
    TagImage {
        id: ImageId,
        reference: String,
    },
    RemoveImage(Box<RemovedImage>),
    /// Creates a cell, as its first command. Repeating the command yields `Change::Nothing`. The
    /// cell starts at feature level `level`. It gets a new incarnation number, because hosts may
    /// still run VMs from an earlier cell with the same ID.
    FoundCell {
        bootstrap: Bootstrap,
        level: FeatureLevel,
    },
    /// Stops the current run and starts a new run. A stopped container is simply started. `order`
    /// is as in `StopContainer`.
    RestartContainer {
        id: ContainerId,
        order: Option<StopOrder>,
    },
    /// Like `ConfigureEndpoint`, and also sets `cold_boot`. See
    /// [`crate::endpoint::Endpoint::boots_cold`].
    SetUpEndpoint {
        id: EndpointId,
        defaults: EndpointDefaults,
        quota: Quota,
        cold_boot: bool,
    },
    CreateVolume(Box<NewVolume>),
    /// Removes a volume. With `keep`, only its record is removed, and the disk can later be adopted
    /// as a volume again.
    RemoveVolume {
        id: VolumeId,
        keep: bool,
    },
    /// A node has deleted the volume's disk.
    VolumeGone {
        id: VolumeId,
    },
    /// Grows a volume. Volumes cannot shrink.
    ResizeVolume {
        id: VolumeId,
        size: Bytes,
    },
    /// Sets the volume store called `label`. `None` removes the store, but not its existing
    /// volumes.
    SetVolumeStore {
        endpoint: EndpointId,
        label: String,
        store: Option<Box<VolumeStore>>,
    },
    /// A datastore in maintenance accepts no new placements. Existing disks stay in use.
    SetDatastoreMaintenance {
        datastore: DatastoreId,
        maintenance: bool,
    },
    /// Starts a job on a volume. A volume runs one job at a time, identified by its start time.
    StartVolumeJob {
        id: VolumeId,
        work: Box<VolumeWork>,
    },
    /// Reports the progress, the requested cancellation or the result of the volume job that
    /// started at `since`.
    TellVolumeJob {
        id: VolumeId,
        since: Timestamp,
        report: Box<JobReport>,
    },
    /// Sets a volume schedule. `None` removes the schedule, but not the snapshots or backups that
    /// it created.
    SetVolumeSchedule {
        endpoint: EndpointId,
        name: String,
        schedule: Option<Box<VolumeSchedule>>,
    },
    /// Replaces all labels of a volume.
    LabelVolume {
        id: VolumeId,
        labels: BTreeMap<String, String>,
    },
    /// Removes a datastore, which must be empty and unreachable from every host.
    ForgetDatastore {
        datastore: DatastoreId,
    },
    CreateNetwork(Box<NewNetwork>),
    /// Removes a network, which must not be in use by any container VM.
    RemoveNetwork {
        id: NetworkId,
    },
    /// Attaches a container to a network. A running container gets the NIC immediately.
    ConnectContainer {
        id: ContainerId,
        nic: Box<Nic>,
    },
    DisconnectContainer {
        id: ContainerId,
        network: NetworkId,
    },
    /// Like `SetPolicy`, and also sets `ports_where_it_runs`. See
    /// [`crate::Cluster::serves_ports_where_it_runs`].
    SetUpCluster {
        cluster: ClusterId,
        policy: ClusterPolicy,
        ports_where_it_runs: bool,
    },
    /// Like `UpdateContainer`, and also sets `docker_request`. See
    /// [`crate::ContainerSpec::docker_request`].
    SetUpContainer {
        id: ContainerId,
        update: Box<ContainerUpdate>,
        docker_request: String,
    },
    SetAvailability {
        cluster: ClusterId,
        policy: Box<AvailabilityPolicy>,
    },
    /// Records the leader's diagnosis of the unresponsive host in this incident.
    JudgeHost {
        incident: u64,
        finding: Finding,
        evidence: Vec<Evidence>,
    },
    /// Issues a fence for the runs on the incident's host that may fail over, given the host's
    /// diagnosis. A fence orders the host to stop those runs.
    FenceHost {
        incident: u64,
    },
    /// Confirms that the runs covered by this fence have stopped. Applies only to the runs for
    /// which `proof` is a sufficient kind of evidence.
    ConfirmFence {
        incident: u64,
        fence: FenceNumber,
        proof: Proof,
    },
    /// Declares that the incident's host is powered off. This both fences the host's runs and
    /// proves that they have stopped. `proof` is `Command` or `Operator`.
    DeclareDead {
        incident: u64,
        proof: Proof,
    },
    ReleaseBrake {
        cluster: ClusterId,
    },
    /// Starts all of the migrations in `moves`, or none. Each is validated again when the command
    /// is applied, against the fleet as it would be after all of them.
    Migrate {
        moves: Vec<Move>,
        reason: MigrationReason,
    },
    /// Cancels a migration. A live migration still completes if its nodes have already committed to
    /// handing the VM over to the destination host.
    CancelMigration {
        container: ContainerId,
    },
    /// Puts the host in maintenance and moves its VMs away. The drain ends when the maintenance
    /// ends.
    DrainHost {
        host: HostId,
    },
    /// Prepares a host for power-off. The host stays in maintenance until it reconnects after the
    /// shutdown. If `policy` is `None`, the cluster's shutdown policy applies.
    ShutDownHost {
        host: HostId,
        reboot: bool,
        policy: Option<ShutdownPolicy>,
    },
    /// Sets whether `docker inspect` shows placement labels. See
    /// [`crate::endpoint::Endpoint::shows_placement_labels`].
    SetPlacementLabels {
        endpoint: EndpointId,
        shown: bool,
    },
    /// Replaces the endpoint's policy and image store. Existing objects stay where they are.
    SetEndpointPolicy {
        endpoint: EndpointId,
        policy: Box<EndpointPolicy>,
        image_store: Option<DatastoreId>,
    },
    /// One step of a forced deletion: revokes the endpoint's credentials and removes some of its
    /// objects, or the endpoint once it is empty. The disks of volumes are kept unless `remove_volumes`.
    PurgeEndpoint {
        id: EndpointId,
        remove_volumes: bool,
    },
    /// Sets the clusters to which a cluster's VMs may fail over. See
    /// [`crate::Cluster::failover_clusters`].
    SetFailoverClusters {
        cluster: ClusterId,
        clusters: Option<BTreeSet<ClusterId>>,
    },
    /// Drains every host of the cluster. See [`crate::cluster::ClusterDrain`].
    DrainCluster {
        cluster: ClusterId,
        to: Option<ClusterId>,
        move_pinned: bool,
    },
    UndrainCluster {
        cluster: ClusterId,
    },
    Relocate(Box<Relocation>),
    /// Records where a replica serves `/v1` and its metrics.
    AdvertiseApi {
        replica: u64,
        address: crate::monitoring::ListenAddress,
    },
    /// Makes an existing disk volume shared. No container VM may have it attached.
    ShareVolume {
        id: VolumeId,
    },
    /// Takes the next step towards starting a volume's file server if one is needed, or towards
    /// removing the server if not.
    ReconcileFileServer {
        volume: VolumeId,
    },
    /// Advances the epoch of a shared volume that has no running file server, before a temporary VM
    /// opens the volume to access its files (an offline inspection).
    InspectVolume {
        id: VolumeId,
    },
    /// Changes a stopped container's bind mounts of the uploaded (pushed) paths in `sources` from
    /// private copies to live mounts, which a file server serves.
    MountFilesLive {
        id: ContainerId,
        sources: Vec<String>,
    },
    /// Sets labels of an endpoint, which hold its Docker settings. `None` removes a label. From
    /// feature level 11, apply stores these labels as typed settings.
    SetEndpointLabels {
        endpoint: EndpointId,
        labels: Vec<(String, Option<String>)>,
    },
    /// Extends the time until which a running system VM (a file server or a builder) counts as in
    /// use. See [`crate::system_vm`].
    KeepInUse {
        id: ContainerId,
    },
    /// Removes a container VM's pins to a host and to a datastore, without moving the VM.
    UnpinContainer {
        id: ContainerId,
    },
    /// Removes the settings in `remove` from a record's extension, and then adds the settings in
    /// `set`. Other settings stay.
    ChangeSettings {
        record: Record,
        set: Extension,
        remove: Vec<SettingKind>,
    },
    /// Like `CreateContainer`, with settings. Build it with [`CommandBody::create_container`].
    CreateExtendedContainer {
        new: Box<NewContainer>,
        extension: Extension,
    },
    /// Like `DrainHost` for each host. No container VM moves between these hosts.
    DrainHosts {
        hosts: BTreeSet<HostId>,
    },
    /// Changes all of these hosts, or none. `None` keeps the maintenance mode, and removes a label.
    ChangeHosts {
        hosts: BTreeSet<HostId>,
        maintenance: Option<bool>,
        labels: BTreeMap<String, Option<String>>,
    },
    /// Takes one step in a cluster's rolling maintenance.
    RollMaintenance {
        cluster: ClusterId,
        step: RollingStep,
    },
    /// Like `Migrate`, and also moves the disks of one of the container VMs.
    MigrateDisks {
        moves: Vec<Move>,
        reason: MigrationReason,
        disks: crate::mobility::DiskMove,
    },
    /// Records the progress or the result of an offline disk copy.
    ReportDiskCopy(crate::disk_copy::DiskCopyReport),
    Service(Box<crate::service::ServiceCommand>),
    Secret(Box<crate::secret::SecretCommand>),
    Recovery(Box<crate::recovery::RecoveryCommand>),
    Protection(Box<crate::protection::ProtectionCommand>),
    Credential(Box<crate::auth::credentials::CredentialCommand>),
    /// Sets labels of a container VM, or with `None` removes them. The labels of its spec, which Docker
    /// clients see, change only with `in_spec`.
    LabelContainer {
        id: ContainerId,
        labels: BTreeMap<String, Option<String>>,
        in_spec: bool,
    },
}

impl CommandBody {
    /// Returns the command that creates a container VM with these settings in a cell at `level`.
    /// Below [`FeatureLevel::EXTENSIONS`] only the setting `Privileged` is stored, as a device entry.
    pub fn create_container(
        mut new: NewContainer,
        extension: Extension,
        level: FeatureLevel,
    ) -> CommandBody {
        if level >= FeatureLevel::EXTENSIONS && !extension.is_empty() {
            return CommandBody::CreateExtendedContainer { new: Box::new(new), extension };
        }
        if extension.privileged() {
            new.spec.add_privileged_entry();
        }
        CommandBody::CreateContainer(Box::new(new))
    }
}
