//! The result of applying a command to the fleet, which is returned to the command's proposer.

use crate::feature_level::FeatureLevel;
use crate::ids::{
    ClusterId, ContainerId, DatastoreId, EndpointId, HostId, ImageId, NetworkId, ReservationId,
    RuleId, TokenId, VolumeId,
};
use crate::migration::MigrationNumber;
use crate::rejection::Rejection;
use crate::units::Timestamp;
use serde::{Deserialize, Serialize};

/// The effect of an applied command. `ReplicaSpoken` means that a replica's self-reported
/// information was recorded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// No change: the requested state was already in effect.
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
    /// The result of each placement decision in a `Place` command, in the command's order.
    Placed {
        items: Vec<Result<ContainerId, Rejection>>,
    },
    /// A host's reported facts were applied to the fleet. `changed` is the number of facts that
    /// changed the state.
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
    /// The result of each requested reservation in a `Reserve` command, in the command's order.
    Reserved {
        items: Vec<Result<ReservationId, Rejection>>,
    },
    /// The number of reservations that were released.
    Released {
        count: u32,
    },
    Extended {
        reservation: ReservationId,
    },
    /// A replica's advertised information or API address changed.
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
    /// A join token was used. `left` is the number of remaining uses.
    TokenSpent {
        left: u32,
    },
    ReplicaForgotten {
        replica: u64,
    },
    /// Certificates issued up to `at` were revoked.
    CertificatesRevoked {
        at: Timestamp,
    },
    ImageTagged {
        image: ImageId,
    },
    /// `whole` is true if the image itself was removed from the endpoint, and not just a tag.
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
    /// Migrations were started.
    MigrationsBegun {
        numbers: Vec<MigrationNumber>,
    },
    /// The extension of a record changed.
    SettingsChanged,
    /// A service or an endpoint's swarm mode changed.
    ServiceChanged,
    /// Steps of a service were applied. `refused` is the first rejection of a step.
    ServiceAdvanced {
        refused: Option<Box<Rejection>>,
    },
    /// A secret or config was created, changed or removed.
    SecretChanged,
}

/// The result of applying one command.
pub type Answer = Result<Change, Rejection>;
