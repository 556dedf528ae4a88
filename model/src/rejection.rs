//! Why apply says no. The same on every replica; changes nothing.

use crate::feature_level::FeatureLevel;
use crate::ids::{
    ClusterId, ContainerId, DatastoreId, Epoch, HostId, ImageId, ReservationId, RuleId, TokenId,
    VolumeId,
};
use crate::mobility::Obstacle;
use crate::placement::explanation::Refusal;
use crate::units::{Bytes, MilliCpus};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Rejection {
    #[error("the cell is not set up yet; wait for its first leader")]
    NotBootstrapped,
    #[error("no cluster named `{0}`; create it, or name one that `berth get clusters` shows")]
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
    #[error("container VM {0} is running; stop it first, or remove it by force")]
    StillRunning(ContainerId),
    #[error("container VM {0} is being removed")]
    BeingRemoved(ContainerId),
    #[error("container VM {0} is not waiting for a place any more")]
    NotWaiting(ContainerId),
    #[error("container VM {0} has no datastore yet; start it once it is created")]
    NotPlaced(ContainerId),
    #[error("epoch {offered} is not the one after {held}")]
    StaleEpoch { held: Epoch, offered: Epoch },
    #[error("host {host} will not do any more: {refusal}")]
    HostRefuses { host: HostId, refusal: Refusal },
    #[error("the datastore will not do any more: {0}")]
    DatastoreRefuses(Refusal),
    #[error("the request's deadline had passed when it was applied; send it again")]
    DeadlinePassed,
    #[error("no such reservation: {0}; it was released or has expired, ask for another place")]
    NoSuchReservation(ReservationId),
    #[error("no such rule: {0}")]
    NoSuchRule(RuleId),
    #[error("it was changed since it was read; read it again")]
    ConditionFailed { modified: u64 },
    #[error(
        "the endpoint's quota of {} would be exceeded: {} in use, {} more asked for; remove \
         something or raise the quota",
        .what.limit(*.limit), .what.amount(*.used), .what.amount(*.needed)
    )]
    QuotaExceeded { what: QuotaKind, limit: u64, used: u64, needed: u64 },
    #[error("{what} is in use: {by}; remove that first")]
    InUse { what: String, by: String },
    #[error("another of the gang has no place any more: {0}")]
    GangBroken(Box<Rejection>),
    #[error("{0} cannot be displaced for this any more")]
    NotDisplaceable(String),
    #[error("the reservation is another's, or for another shape; ask for a place of your own")]
    OtherReservation(ReservationId),
    #[error("the idempotency key was used for a different request; draw a new one")]
    KeyReused,
    #[error(
        "something else was placed in {cluster} meanwhile, which keeps room for the loss of hosts; \
         ask again"
    )]
    Overtaken { cluster: ClusterId },
    #[error(
        "the cell was restored and has yet to hear from {awaited} of its hosts what runs there; \
         `berth get cell` names them, `berth host give-up` ends the wait for one that is lost"
    )]
    RollCall { awaited: u32 },
    #[error(
        "the cell is at feature level {level}, this needs {needed}; upgrade every scheduler first"
    )]
    LevelTooLow { needed: FeatureLevel, level: FeatureLevel },
    #[error("no such token: {0}; it was revoked, used up, or has expired")]
    NoSuchToken(TokenId),
    #[error("the token that asks was revoked or has expired; ask for another")]
    TokenEnded,
    #[error("the certificate that asks was revoked; ask for another")]
    CertificateRevoked,
    #[error(
        "replica {replica} shows one of these certificates, and without it the others would not hear \
         it; issue it another, restart it with that, and revoke with --keep and the new file; or \
         remove it from the group"
    )]
    ReplicaShows { replica: u64 },
    #[error("no such volume: {0}")]
    NoSuchVolume(VolumeId),
    #[error(
        "volume {volume} is held by container {holder}, and one container at a time writes a volume; \
         stop that one first, or mount the volume read-only in both"
    )]
    VolumeHeld { volume: String, holder: String },
    #[error(
        "volume {volume} is busy: its {work} goes on; wait for it, or end it with `berth volume cancel \
         {volume}`"
    )]
    VolumeBusy { volume: String, work: String },
    // Clients look for the beginnings of these, which are Docker's.
    #[error("network {0} not found")]
    NoSuchNetwork(String),
    #[error("Pool overlaps with other one on this address space: {subnet} with network {network}")]
    SubnetTaken { subnet: String, network: String },
    #[error("Address already in use: {address} on network {network} is that of container {holder}")]
    AddressTaken { address: String, network: String, holder: String },
    #[error(
        "no available IPv4 addresses on network {network}: all of {range} are held, also by containers \
         that are down; remove containers, or make a larger network"
    )]
    NetworkFull { network: String, range: String },
    #[error("Bind for {port} failed: port is already allocated to {holder}")]
    PortTaken { port: String, holder: String },
    #[error("container {container} cannot be moved: {why}")]
    Immovable { container: String, why: Box<Obstacle> },
    #[error(
        "container {container} is being moved to another host and cannot {what} meanwhile; wait for \
         that, or cancel the migration"
    )]
    Migrating { container: String, what: String },
}

/// What a quota limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum QuotaKind {
    /// Thousandths of a CPU.
    Cpu,
    /// Bytes.
    Memory,
    /// Bytes.
    Disk,
    Containers,
    /// Bytes of an endpoint's volumes in one of its stores.
    VolumeStore,
}

impl QuotaKind {
    /// So much of it, with its unit: `1.5 GiB`.
    pub fn amount(self, amount: u64) -> String {
        match self {
            QuotaKind::Cpu => MilliCpus(amount).to_string(),
            QuotaKind::Memory | QuotaKind::Disk | QuotaKind::VolumeStore => {
                Bytes(amount).rounded_up().to_string()
            }
            QuotaKind::Containers => amount.to_string(),
        }
    }

    /// The same, with what it is of: `1.5 GiB of memory`.
    pub fn limit(self, amount: u64) -> String {
        let amount = self.amount(amount);
        match self {
            QuotaKind::Cpu => amount,
            QuotaKind::Memory => format!("{amount} of memory"),
            QuotaKind::Disk => format!("{amount} of disk"),
            QuotaKind::Containers if amount == "1" => "1 container VM".to_owned(),
            QuotaKind::Containers => format!("{amount} container VMs"),
            QuotaKind::VolumeStore => format!("{amount} in the volume store"),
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
        })
    }
}
