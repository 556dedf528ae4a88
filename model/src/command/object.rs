//! Descriptions of the objects that commands create, change or remove. `apply` validates them and
//! fills in the remaining fields.

use crate::auth::token::{Digest, Grant};
use crate::cluster::ClusterPolicy;
use crate::container::ContainerSpec;
use crate::container::restart::RestartPolicy;
use crate::endpoint::EndpointDefaults;
use crate::ids::{
    CellId, ClusterId, ContainerId, DatastoreId, EndpointId, Epoch, ImageId, NetworkId,
    ReservationId, RuleId, TokenId, VolumeId,
};
use crate::image::{ImageConfig, ImageLayer};
use crate::network::{ExternalNetwork, Subnet, Subnet6, Trust};
use crate::placement::rule::RuleSpec;
use crate::units::{Bytes, MilliCpus};
use crate::volume::{VolumePlace, VolumeSnapshot};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bootstrap {
    pub cell: CellId,
    pub clusters: Vec<(ClusterId, String, ClusterPolicy)>,
    pub endpoints: Vec<(EndpointId, String, EndpointDefaults)>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewImage {
    pub id: ImageId,
    /// Each is taken from the image that held it before.
    pub references: Vec<String>,
    pub config: ImageConfig,
    pub document: String,
    pub size: Bytes,
    /// Lowest first.
    pub layers: Vec<ImageLayer>,
    pub datastore: DatastoreId,
}

/// What an endpoint lets go of an image. Its bytes stay on their datastores until nobody needs them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedImage {
    pub id: ImageId,
    /// Taken off, those of them that it has.
    pub references: Vec<String>,
    /// The image goes too, unless it has others left.
    pub whole: bool,
    /// Also if container VMs were made of it, which keep what they need; else they forbid it.
    pub force: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewContainer {
    pub id: ContainerId,
    pub name: String,
    pub spec: ContainerSpec,
    /// Labels of the object, for `/v1`; Docker's are in the spec too.
    pub labels: BTreeMap<String, String>,
    /// Made on what this holds: the same host and datastore, and the room is its own.
    pub reservation: Option<ReservationId>,
}

/// What is to be otherwise; `None` leaves it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerUpdate {
    pub cpu: Option<MilliCpus>,
    pub memory: Option<Bytes>,
    pub memory_reservation: Option<Bytes>,
    /// See `Shares::cpu`.
    pub cpu_shares: Option<u16>,
    /// 0 for no limit.
    pub pids_limit: Option<u64>,
    /// See `Confinement::cpus`.
    pub cpus: Option<String>,
    pub restart: Option<RestartPolicy>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewVolume {
    pub id: VolumeId,
    pub name: String,
    pub store: String,
    pub place: VolumePlace,
    pub size: Bytes,
    pub options: BTreeMap<String, String>,
    pub labels: BTreeMap<String, String>,
    pub anonymous: bool,
    /// Of one whose disk is there already and is adopted.
    pub epoch: Option<Epoch>,
    /// What an adopted disk has.
    pub snapshots: Vec<VolumeSnapshot>,
}

/// See [`crate::Network`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewNetwork {
    pub id: NetworkId,
    pub name: String,
    /// `None`: the first of [`crate::network::POOLS`] that the endpoint has free.
    pub subnet: Option<Subnet>,
    /// `None`: the subnet's first address.
    pub gateway: Option<Ipv4Addr>,
    pub range: Option<Subnet>,
    pub reserved: BTreeMap<String, Ipv4Addr>,
    pub internal: bool,
    pub mtu: u16,
    pub options: BTreeMap<String, String>,
    pub labels: BTreeMap<String, String>,
    pub trust: Trust,
    /// One with an `UNSPECIFIED` address is drawn from the id.
    pub subnet6: Option<Subnet6>,
    pub outer: Option<ExternalNetwork>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewRule {
    pub id: RuleId,
    pub name: String,
    pub spec: RuleSpec,
    pub labels: BTreeMap<String, String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewToken {
    pub id: TokenId,
    pub name: String,
    /// Whose objects it reaches; `SYSTEM` for those of the whole cell.
    pub endpoint: EndpointId,
    pub grant: Grant,
    pub digest: Digest,
    /// Counted from the leader's stamp; `None` lasts until it is revoked.
    pub lifetime_ms: Option<u64>,
}

/// New datastores for disks that are allocated but not yet created. No data is copied.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Relocation {
    /// A container VM that has never started, and the datastore of its delta disk.
    pub container: Option<(ContainerId, DatastoreId)>,
    /// Volumes that were never mounted, each with the label of its store and its datastore.
    pub volumes: Vec<(VolumeId, String, DatastoreId)>,
}
