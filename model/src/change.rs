//! The result that apply returns to the proposer of a command.

use crate::feature_level::FeatureLevel;
use crate::ids::{
    ClusterId, ContainerId, DatastoreId, EndpointId, HostId, ImageId, NetworkId, ReservationId,
    RuleId, TokenId, VolumeId,
};
use crate::migration::MigrationNumber;
use crate::rejection::Rejection;
use crate::units::Timestamp;
use serde::{Deserialize, Serialize};

/// What a command did.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// It was already so: the command asked for what stood.
    Nothing,
    Bootstrapped,
    ClusterCreated {
        cluster: ClusterId,
    },
    EndpointCreated {
        endpoint: EndpointId,
    },
    HostChanged {
        host: HostId,
    },
    ImageRecorded {
        image: ImageId,
    },
    ContainerCreated {
        container: ContainerId,
    },
    ContainerChanged {
        container: ContainerId,
    },
    /// Each item of a `Place`, in order: taken, or why not.
    Placed {
        items: Vec<Result<ContainerId, Rejection>>,
    },
    /// How many of the facts changed anything.
    Observed {
        changed: u32,
    },
    PolicySet {
        cluster: ClusterId,
    },
    ClusterRemoved {
        cluster: ClusterId,
    },
    HostRemoved {
        host: HostId,
    },
    EndpointConfigured {
        endpoint: EndpointId,
    },
    EndpointRemoved {
        endpoint: EndpointId,
    },
    RuleCreated {
        rule: RuleId,
    },
    RuleReplaced {
        rule: RuleId,
    },
    RuleRemoved {
        rule: RuleId,
    },
    /// Each item of a `Reserve`, in order: held, or why not.
    Reserved {
        items: Vec<Result<ReservationId, Rejection>>,
    },
    /// How many there were.
    Released {
        count: u32,
    },
    Extended {
        reservation: ReservationId,
    },
    ReplicaSpoken {
        replica: u64,
    },
    LevelRaised {
        to: FeatureLevel,
    },
    TokenCreated {
        token: TokenId,
    },
    TokenRevoked {
        token: TokenId,
    },
    /// How many more machines may join with it.
    TokenSpent {
        left: u32,
    },
    ReplicaForgotten {
        replica: u64,
    },
    /// Those that were issued up to then.
    CertificatesRevoked {
        at: Timestamp,
    },
    ImageTagged {
        image: ImageId,
    },
    /// `whole` if the endpoint sees it no longer.
    ImageRemoved {
        image: ImageId,
        whole: bool,
    },
    VolumeCreated {
        volume: VolumeId,
    },
    VolumeChanged {
        volume: VolumeId,
    },
    DatastoreChanged {
        datastore: DatastoreId,
    },
    NetworkCreated {
        network: NetworkId,
    },
    NetworkRemoved {
        network: NetworkId,
    },
    MigrationsBegun {
        numbers: Vec<MigrationNumber>,
    },
}

/// The answer to one command, as it travels back from apply.
pub type Answer = Result<Change, Rejection>;
