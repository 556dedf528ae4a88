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
use crate::feature_level::FeatureLevel;
use crate::ids::{
    ClusterId, ContainerId, DatastoreId, EndpointId, HostId, IdempotencyKey, ImageId, NetworkId,
    RequestId, ReservationId, RuleId, TokenId, VolumeId,
};
use crate::mobility::{MigrationReason, Move};
use crate::network::Nic;
use crate::placement::rule::RuleSpec;
use crate::report::Fact;
use crate::units::{Bytes, Timestamp};
use crate::volume::{JobReport, VolumeSchedule, VolumeStore, VolumeWork};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// One entry of intent or observation. The time is not in it: the leader stamps the batch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    pub principal: Principal,
    pub endpoint: EndpointId,
    pub request: RequestId,
    /// W3C trace context of the client, if it sent one.
    pub traceparent: Option<String>,
    pub key: Option<IdempotencyKey>,
    /// Applied after this, by the leader's stamp, the command is rejected and changes nothing.
    pub deadline: Option<Timestamp>,
    /// Applied only if the object was last changed at this index.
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

/// What must still be so.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Condition {
    pub subject: Subject,
    /// `Meta::modified`.
    pub modified: u64,
}

/// Who asks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Principal {
    /// A scheduler replica on its own account: planner, dispatcher, timers.
    Scheduler(u64),
    Node(HostId),
    /// A client of a machine's loopback listeners.
    Local,
    /// A client that presents this certificate. Its commands are rejected after a revocation.
    Certificate(Certificate),
    /// A client that presents this token. Its commands are rejected after a revocation.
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
    /// The first command of a cell that an older release set up, see `FoundCell`.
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
    /// A node registered or its facts changed.
    HostSeen {
        host: HostId,
        facts: Box<HostFacts>,
    },
    /// A node has been silent past the timer.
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
    /// `order: None` takes signal and grace from the container's spec.
    StopContainer {
        id: ContainerId,
        order: Option<StopOrder>,
    },
    /// `force` ends what runs.
    RemoveContainer {
        id: ContainerId,
        force: bool,
    },
    /// What a planner decided; each item is checked again.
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
    /// Only one without hosts.
    RemoveCluster {
        cluster: ClusterId,
    },
    /// Only one that is silent and holds nothing.
    RemoveHost {
        host: HostId,
    },
    ConfigureEndpoint {
        id: EndpointId,
        defaults: EndpointDefaults,
        quota: Quota,
    },
    /// Only one that owns nothing.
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
    /// Places that are to be held; each item is checked again.
    Reserve(Box<Reserve>),
    /// Ends reservations before their time.
    Release {
        ids: Vec<ReservationId>,
    },
    /// `None` holds until it is released.
    Extend {
        id: ReservationId,
        expires_at: Option<Timestamp>,
    },
    /// A roll call waits for this host no longer.
    GiveUpHost {
        host: HostId,
    },
    /// A replica's build reads commands up to this level, nodes reach it there, and its certificate
    /// was issued then.
    ReplicaSpeaks {
        replica: u64,
        newest: FeatureLevel,
        nodes: SocketAddr,
        certified_at: Timestamp,
    },
    /// `replicas` is the whole group; all of them must have said to read that level.
    RaiseLevel {
        to: FeatureLevel,
        replicas: Vec<u64>,
    },
    CreateToken(Box<NewToken>),
    RevokeToken {
        id: TokenId,
    },
    /// One machine joins with a token that is for that; the last use ends it.
    SpendToken {
        id: TokenId,
    },
    /// Halts the processes of the present run, or lets them go on.
    PauseContainer {
        id: ContainerId,
        paused: bool,
    },
    RenameContainer {
        id: ContainerId,
        name: String,
    },
    /// A replica that had spoken is in the group no longer.
    ReplicaLeft {
        replica: u64,
    },
    /// Those that were issued to this holder until then, or until now, count no longer. None is valid
    /// for longer than `longest_ms`.
    RevokeCertificates {
        holder: CertificateSubject,
        until: Option<Timestamp>,
        longest_ms: u64,
    },
    /// Other limits or another restart policy. What runs takes them at once, as far as its machine
    /// is large enough.
    UpdateContainer {
        id: ContainerId,
        update: Box<ContainerUpdate>,
    },
    /// A client sends this signal to the main process: told before it is sent, so that an end that
    /// follows is taken for wanted.
    SignalContainer {
        id: ContainerId,
        signal: u8,
    },
    /// An offline inspection of a container VM's files is about to start.
    VisitContainer {
        id: ContainerId,
    },
    /// What clients did that changes nothing in the fleet, for those who follow what happens.
    Tell {
        told: Vec<DockerEventBody>,
    },
    /// Gives an image one more reference, which is taken from the image that held it before.
    TagImage {
        id: ImageId,
        reference: String,
    },
    RemoveImage(Box<RemovedImage>),
    /// The first command of a cell; once applied, another is `Change::Nothing`. The cell begins at this
    /// level, and in an incarnation of its own: hosts may run what an earlier cell of its id knew.
    FoundCell {
        bootstrap: Bootstrap,
        level: FeatureLevel,
    },
    /// Ends the present run and brings another; starts what does not run. `order` as for a stop.
    RestartContainer {
        id: ContainerId,
        order: Option<StopOrder>,
    },
    /// As `ConfigureEndpoint`. `cold_boot`: see [`crate::endpoint::Endpoint::boots_cold`].
    SetUpEndpoint {
        id: EndpointId,
        defaults: EndpointDefaults,
        quota: Quota,
        cold_boot: bool,
    },
    CreateVolume(Box<NewVolume>),
    /// With `keep`, only the record is removed, and the disk remains available for adoption.
    RemoveVolume {
        id: VolumeId,
        keep: bool,
    },
    /// A node deleted its disk.
    VolumeGone {
        id: VolumeId,
    },
    /// Volumes only grow.
    ResizeVolume {
        id: VolumeId,
        size: Bytes,
    },
    /// `None` takes the label away; volumes of it stay.
    SetVolumeStore {
        endpoint: EndpointId,
        label: String,
        store: Option<Box<VolumeStore>>,
    },
    /// Nothing new is placed on it; what is there goes on.
    SetDatastoreMaintenance {
        datastore: DatastoreId,
        maintenance: bool,
    },
    /// One at a time. Its time names it from then on.
    StartVolumeJob {
        id: VolumeId,
        work: Box<VolumeWork>,
    },
    /// How far it is, that it is to end, or how it ended.
    TellVolumeJob {
        id: VolumeId,
        since: Timestamp,
        report: Box<JobReport>,
    },
    /// `None` takes it away; what it made stays.
    SetVolumeSchedule {
        endpoint: EndpointId,
        name: String,
        schedule: Option<Box<VolumeSchedule>>,
    },
    /// All that the volume will have.
    LabelVolume {
        id: VolumeId,
        labels: BTreeMap<String, String>,
    },
    /// Only one that no host reaches and nothing is on.
    ForgetDatastore {
        datastore: DatastoreId,
    },
    CreateNetwork(Box<NewNetwork>),
    /// Only one that no container VM needs now.
    RemoveNetwork {
        id: NetworkId,
    },
    /// What runs gets the NIC at once.
    ConnectContainer {
        id: ContainerId,
        nic: Box<Nic>,
    },
    DisconnectContainer {
        id: ContainerId,
        network: NetworkId,
    },
    /// As `SetPolicy`. `ports_where_it_runs`: see [`crate::Cluster::serves_ports_where_it_runs`].
    SetUpCluster {
        cluster: ClusterId,
        policy: ClusterPolicy,
        ports_where_it_runs: bool,
    },
    /// As `UpdateContainer`. `docker_request`: see [`crate::ContainerSpec::docker_request`].
    SetUpContainer {
        id: ContainerId,
        update: Box<ContainerUpdate>,
        docker_request: String,
    },
    SetAvailability {
        cluster: ClusterId,
        policy: Box<AvailabilityPolicy>,
    },
    /// What the leader makes of the silence that has this incident.
    JudgeHost {
        incident: u64,
        finding: Finding,
        evidence: Vec<Evidence>,
    },
    /// What the finding allows to be started elsewhere is to end on the incident's host.
    FenceHost {
        incident: u64,
    },
    /// The runs of this fence have ended, as far as the proof goes.
    ConfirmFence {
        incident: u64,
        fence: FenceNumber,
        proof: Proof,
    },
    /// The incident's host is off: it is fenced, and this is the proof. `Command` or `Operator`.
    DeclareDead {
        incident: u64,
        proof: Proof,
    },
    ReleaseBrake {
        cluster: ClusterId,
    },
    /// All or none; each is checked again, against how things stand once all have moved.
    Migrate {
        moves: Vec<Move>,
        reason: MigrationReason,
    },
    /// A live one that its nodes have decided already moves all the same.
    CancelMigration {
        container: ContainerId,
    },
    /// Maintenance, and what runs there is moved off. It ends with the maintenance.
    DrainHost {
        host: HostId,
    },
    /// The host is about to be switched off; it is in maintenance until it is back. `None` takes the cluster's
    /// policy.
    ShutDownHost {
        host: HostId,
        reboot: bool,
        policy: Option<ShutdownPolicy>,
    },
    /// See [`crate::endpoint::Endpoint::shows_placement_labels`].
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
    /// See [`crate::Cluster::failover_clusters`].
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
    /// Takes the next step that starts a volume's file server if it is needed, or removes it if not.
    ReconcileFileServer {
        volume: VolumeId,
    },
    /// Gives a shared volume without a running file server its next epoch, for an offline inspection.
    InspectVolume {
        id: VolumeId,
    },
    /// Turns a stopped container's copies of these pushed paths into live mounts.
    MountFilesLive {
        id: ContainerId,
        sources: Vec<String>,
    },
    /// Sets labels of an endpoint, which hold its Docker settings. `None` removes a label.
    SetEndpointLabels {
        endpoint: EndpointId,
        labels: Vec<(String, Option<String>)>,
    },
    /// Renews the lease of a running system VM; see [`crate::system_vm`].
    KeepInUse {
        id: ContainerId,
    },
    /// Removes a container VM's pins to a host and to a datastore. Nothing moves.
    UnpinContainer {
        id: ContainerId,
    },
}
