//! The reasons for rejecting a command when it is applied. A rejection is the same on every replica
//! and changes nothing.

use crate::feature_level::FeatureLevel;
use crate::ids::{
    ClusterId, ContainerId, DatastoreId, Epoch, HostId, ImageId, ReservationId, RuleId, TokenId,
    VolumeId,
};
use crate::mobility::MigrationBlocker;
use crate::placement::explanation::PlacementRefusal;
use crate::units::{Bytes, MilliCpus};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Rejection {
    #[error("the cell has not been created yet; wait for its first leader")]
    NotBootstrapped,
    #[error("no cluster named `{0}`; create it, or choose one from `berth get clusters`")]
    NoSuchCluster(String),
    #[error("no such endpoint")]
    NoSuchEndpoint,
    #[error("no such host")]
    NoSuchHost,
    #[error("no such datastore: {0}")]
    NoSuchDatastore(DatastoreId),
    #[error("no such container VM: {0}")]
    NoSuchContainer(ContainerId),
    #[error("no such image: {0}")]
    NoSuchImage(ImageId),
    #[error("the {kind} name `{name}` is in use; choose another")]
    NameTaken { kind: NameKind, name: String, holder: Option<ContainerId> },
    #[error("`{value}` is not a valid {what}: {rule}")]
    Invalid { what: String, value: String, rule: String },
    #[error("container VM {0} is already running")]
    AlreadyRunning(ContainerId),
    #[error("container VM {0} is not running")]
    NotRunning(ContainerId),
    #[error("container VM {0} is running; stop it first, or force the removal")]
    StillRunning(ContainerId),
    #[error("container VM {0} is being removed")]
    BeingRemoved(ContainerId),
    #[error("container VM {0} is not waiting for placement")]
    NotWaiting(ContainerId),
    #[error("container VM {0} has no datastore yet; start it after its creation has finished")]
    NotPlaced(ContainerId),
    #[error("epoch {offered} does not follow the current epoch {held}")]
    StaleEpoch { held: Epoch, offered: Epoch },
    #[error("host {host} cannot take the request: {refusal}")]
    HostRefuses { host: HostId, refusal: PlacementRefusal },
    #[error("the disk cannot be allocated: {0}")]
    DatastoreRefuses(PlacementRefusal),
    #[error("the request timed out before it was applied; retry")]
    DeadlinePassed,
    #[error("no such reservation: {0}; it was released or has expired, so request a new one")]
    NoSuchReservation(ReservationId),
    #[error("no such rule: {0}")]
    NoSuchRule(RuleId),
    #[error("the object has changed since it was read; read it again and retry")]
    ConditionFailed { modified: u64 },
    #[error(
        "the endpoint's quota of {} would be exceeded: {} in use, {} more requested; remove \
         something or raise the quota",
        .what.limit(*.limit), .what.amount(*.used), .what.amount(*.needed)
    )]
    QuotaExceeded { what: QuotaKind, limit: u64, used: u64, needed: u64 },
    #[error("{what} is in use: {by}; remove that first")]
    InUse { what: String, by: String },
    #[error("another member of the gang could not be placed: {0}")]
    GangBroken(Box<Rejection>),
    #[error("{0} cannot be preempted for this request")]
    NotDisplaceable(String),
    #[error(
        "the reservation is too small, is already used, or belongs to another endpoint or request; \
         request less, or make a new one"
    )]
    OtherReservation(ReservationId),
    #[error("the idempotency key was used for a different request; use a new key")]
    KeyReused,
    #[error("a concurrent placement invalidated the failover capacity check in {cluster}; retry")]
    Overtaken { cluster: ClusterId },
    #[error(
        "the cell was restored, and {awaited} of its hosts must still answer the roll call; list \
         them with `berth get cell`, or stop waiting for a lost host with `berth host give-up`"
    )]
    RollCall { awaited: u32 },
    #[error(
        "the cell is at feature level {level}, but this request needs level {needed}; upgrade \
         every scheduler first"
    )]
    LevelTooLow { needed: FeatureLevel, level: FeatureLevel },
    #[error("no such token: {0}; it was revoked, used up, or has expired")]
    NoSuchToken(TokenId),
    #[error("the token of this request was revoked or has expired; ask an admin for a new one")]
    TokenEnded,
    #[error("the certificate of this request was revoked; ask an admin for a new one")]
    CertificateRevoked,
    #[error(
        "replica {replica} uses one of these certificates, and revoking it would disconnect the \
         replica; issue a new certificate, restart the replica with it, and revoke with --keep and \
         the new file, or remove the replica from the group"
    )]
    ReplicaShows { replica: u64 },
    #[error("no such volume: {0}")]
    NoSuchVolume(VolumeId),
    #[error(
        "volume {volume} is held by container {holder}, and a writable volume cannot be shared; \
         stop that container first, or mount the volume read-only in both; for several writers, \
         stop it and run `docker volume create --opt Shared=true {volume}`"
    )]
    VolumeHeld { volume: String, holder: String },
    #[error(
        "volume {volume} is busy: its {work} is in progress; wait for it to finish, or run `berth \
         volume cancel {volume}`"
    )]
    VolumeBusy { volume: String, work: String },
    // The messages of the following network errors begin with Docker's texts, which clients match
    // on.
    #[error("network {0} not found")]
    NoSuchNetwork(String),
    #[error("Pool overlaps with other one on this address space: {subnet} with network {network}")]
    SubnetTaken { subnet: String, network: String },
    #[error(
        "Address already in use: {address} on network {network} is assigned to container {holder}"
    )]
    AddressTaken { address: String, network: String, holder: String },
    #[error(
        "no available IPv4 addresses on network {network}: all of {range} are allocated, including \
         to stopped containers; remove containers, or create a larger network"
    )]
    NetworkFull { network: String, range: String },
    #[error("Bind for {port} failed: port is already allocated to {holder}")]
    PortTaken { port: String, holder: String },
    #[error("container {container} cannot be moved: {why}")]
    Immovable { container: String, why: Box<MigrationBlocker> },
    #[error(
        "container {container} cannot {what} while it is being migrated; wait for the migration to \
         finish, or cancel it"
    )]
    Migrating { container: String, what: String },
    /// A step does not suit the state of a rolling maintenance. The text has the reason and the remedy.
    #[error("{0}")]
    RollingConflict(String),
    #[error("service {0} not found")]
    NoSuchService(String),
    #[error("{kind} {name} not found")]
    NoSuchSecret { kind: NameKind, name: String },
    /// A request or step does not suit the state of a service. The text has the reason.
    #[error("{0}")]
    ServiceConflict(String),
}

/// The resource that a quota limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum QuotaKind {
    /// Measured in thousandths of a CPU.
    Cpu,
    /// Measured in bytes.
    Memory,
    /// Measured in bytes.
    Disk,
    Containers,
    /// Total bytes of an endpoint's volumes in one volume store.
    VolumeStore,
    Images,
    /// Total bytes of an endpoint's images.
    ImageBytes,
    Networks,
}

impl QuotaKind {
    /// Formats an amount with its unit: `1.5 GiB`.
    pub fn amount(self, amount: u64) -> String {
        match self {
            QuotaKind::Cpu => MilliCpus(amount).to_string(),
            QuotaKind::Memory
            | QuotaKind::Disk
            | QuotaKind::VolumeStore
            | QuotaKind::ImageBytes => Bytes(amount).rounded_up().to_string(),
            QuotaKind::Containers | QuotaKind::Images | QuotaKind::Networks => amount.to_string(),
        }
    }

    /// Formats an amount with its unit and resource: `1.5 GiB of memory`.
    pub fn limit(self, amount: u64) -> String {
        let amount = self.amount(amount);
        match self {
            QuotaKind::Cpu => amount,
            QuotaKind::Memory => format!("{amount} of memory"),
            QuotaKind::Disk => format!("{amount} of disk"),
            QuotaKind::Containers if amount == "1" => "1 container VM".to_owned(),
            QuotaKind::Containers => format!("{amount} container VMs"),
            QuotaKind::VolumeStore => format!("{amount} in the volume store"),
            QuotaKind::Images if amount == "1" => "1 image".to_owned(),
            QuotaKind::Images => format!("{amount} images"),
            QuotaKind::ImageBytes => format!("{amount} of images"),
            QuotaKind::Networks if amount == "1" => "1 network".to_owned(),
            QuotaKind::Networks => format!("{amount} networks"),
        }
    }
}

/// Kinds of objects whose names are unique within an endpoint (containers, volumes, networks) or the cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum NameKind {
    Cluster,
    Host,
    Datastore,
    Endpoint,
    Container,
    Rule,
    Token,
    Volume,
    Snapshot,
    Schedule,
    Network,
    Service,
    Secret,
    Config,
}

impl std::fmt::Display for NameKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            NameKind::Cluster => "cluster",
            NameKind::Host => "host",
            NameKind::Datastore => "datastore",
            NameKind::Endpoint => "endpoint",
            NameKind::Container => "container",
            NameKind::Rule => "rule",
            NameKind::Token => "token",
            NameKind::Volume => "volume",
            NameKind::Snapshot => "snapshot",
            NameKind::Schedule => "schedule",
            NameKind::Network => "network",
            NameKind::Service => "service",
            NameKind::Secret => "secret",
            NameKind::Config => "config",
        })
    }
}
