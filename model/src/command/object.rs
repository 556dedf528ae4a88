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
    /// The image's references (`name:tag`). Each reference is removed from any image that had it
    /// before.
    pub references: Vec<String>,
    pub config: ImageConfig,
    pub document: String,
    pub size: Bytes,
    /// The layers, starting with the bottom layer.
    pub layers: Vec<ImageLayer>,
    pub datastore: DatastoreId,
}

/// An endpoint's removal of an image or of some of its references. The image's data stays on its
/// datastores while it is still in use.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedImage {
    pub id: ImageId,
    /// References to remove. A reference that the image does not have is ignored.
    pub references: Vec<String>,
    /// Whether to remove the image itself as well as `references`. An image that still has other
    /// references is kept.
    pub whole: bool,
    /// Remove the image even if container VMs use it. The image data that those VMs need stays on
    /// the datastores. Without `force`, such VMs block the removal.
    pub force: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewContainer {
    pub id: ContainerId,
    pub name: String,
    pub spec: ContainerSpec,
    /// The container's labels in berth's own `/v1` API. A container's Docker labels are also stored
    /// in `spec`.
    pub labels: BTreeMap<String, String>,
    /// A reservation to consume. The container VM takes over the reservation's host, datastore and
    /// capacity.
    pub reservation: Option<ReservationId>,
}

/// Changes to a container's settings. A `None` field is left unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerUpdate {
    pub cpu: Option<MilliCpus>,
    pub memory: Option<Bytes>,
    pub memory_reservation: Option<Bytes>,
    /// The container's CPU weight relative to other VMs on its host. See `Shares::cpu`.
    pub cpu_shares: Option<u16>,
    /// Maximum number of processes, or 0 for no limit.
    pub pids_limit: Option<u64>,
    /// The vCPUs that the container may use, in cpuset format. See `Confinement::cpus`.
    pub cpus: Option<String>,
    pub restart: Option<RestartPolicy>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewVolume {
    pub id: VolumeId,
    pub name: String,
    pub store: String,
    /// The volume's storage location.
    pub place: VolumePlace,
    pub size: Bytes,
    pub options: BTreeMap<String, String>,
    pub labels: BTreeMap<String, String>,
    pub anonymous: bool,
    /// If the volume is created from an existing disk, the epoch of that disk.
    pub epoch: Option<Epoch>,
    /// If the volume is created from an existing disk, the snapshots in that disk.
    pub snapshots: Vec<VolumeSnapshot>,
}

/// A network to create. `outer` describes its external network, if any. See [`crate::Network`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewNetwork {
    pub id: NetworkId,
    pub name: String,
    /// The network's IPv4 subnet. `None` selects the first subnet of [`crate::network::POOLS`] that
    /// is free in the endpoint.
    pub subnet: Option<Subnet>,
    /// The network's gateway address. `None` selects the subnet's first address.
    pub gateway: Option<Ipv4Addr>,
    pub range: Option<Subnet>,
    pub reserved: BTreeMap<String, Ipv4Addr>,
    pub internal: bool,
    pub mtu: u16,
    pub options: BTreeMap<String, String>,
    pub labels: BTreeMap<String, String>,
    pub trust: Trust,
    /// If the subnet's address is `UNSPECIFIED`, a subnet is derived from the network ID.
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
    /// The endpoint whose objects the token may access, or `SYSTEM` for the whole cell.
    pub endpoint: EndpointId,
    pub grant: Grant,
    pub digest: Digest,
    /// Lifetime of the token, from the leader's timestamp. `None` means that it is valid until
    /// revoked.
    pub lifetime_ms: Option<u64>,
}

/// New datastores for disks that are allocated but not yet created. No data is copied.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Relocation {
    /// A container VM that has never started, and the new datastore for its delta disk.
    pub container: Option<(ContainerId, DatastoreId)>,
    /// Volumes that were never mounted, each with the label of its volume store and its new
    /// datastore.
    pub volumes: Vec<(VolumeId, String, DatastoreId)>,
}
