//! The leader's requests to watch leases on datastores, and the witnesses' observations. Neither is
//! in the log, so a new leader sends its requests again.
//!
//! A host's keeper renews a lease on each datastore and then checks there for fences. Before a
//! lease expires, the keeper halts the exactly-one VMs with a disk on that datastore. A witness
//! writes a fence and then reads the lease. So if a keeper renews while a witness fences, at least
//! one of them sees the other's write.

use super::FenceNumber;
use crate::Bytes;
use crate::container::NetworkMode;
use crate::ids::{ContainerId, DatastoreId, Epoch, HostId};
use serde::{Deserialize, Serialize};

#[doc(hidden)]
pub use crate::compat::in_availability_witness::*;

/// The complete lease instructions for one host. They replace any earlier instructions and expire
/// with the session.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseWatch {
    /// Duration of the host's own leases. The value stays in effect after the session ends.
    pub lease_seconds: u32,
    /// Isolation probe targets, as `address:port`: a few other hosts and the cluster's isolation
    /// addresses. A host without a leader is isolated if it gets no TCP response from any of them
    /// or from a scheduler. The list stays in effect after the session ends.
    pub landmarks: Vec<String>,
    pub watched: Vec<WatchedLease>,
    /// The VM configurations on the watched hosts, most common first. A witness can reach those
    /// VMs' disks and may soon have to start the VMs, so it prepares for them while the leases
    /// expire.
    pub expected: Vec<MachineKind>,
}

/// The configuration of a VM that is prepared before it is assigned to a container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineKind {
    pub vcpus: u64,
    pub memory: Bytes,
    /// QEMU's name for the CPU model.
    pub cpu_model: String,
    /// The network mode, without any attachments.
    pub network: NetworkMode,
}

/// A lease of another host that a witness watches.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchedLease {
    pub host: HostId,
    pub datastore: DatastoreId,
    /// A fence that the witness must write to the datastore.
    pub fence: Option<Fence>,
}

/// Runs that a host must stop, and must never start.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fence {
    pub number: FenceNumber,
    pub runs: Vec<FencedRun>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FencedRun {
    pub container: ContainerId,
    pub epoch: Epoch,
    /// Grace period for a clean stop, unless the VM is already frozen. 0 powers the VM off
    /// immediately.
    pub grace_seconds: u32,
}

/// A witness's latest reading of a lease. Sent on every change and once per second.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseObservation {
    pub host: HostId,
    pub datastore: DatastoreId,
    pub lease: LeaseStatus,
    /// The fence that was already written to the datastore when the witness read the lease.
    pub fence: Option<FenceNumber>,
    /// Whether the host's keeper has confirmed that all runs of `fence` have stopped.
    pub obeyed: bool,
}

/// The status of a lease, as read by a witness.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseStatus {
    /// The lease does not exist, cannot be read, or belongs to a keeper that does not enforce
    /// fences.
    Missing,
    /// The lease has not been renewed recently, but may not have expired yet.
    Stale,
    /// The lease has just been renewed. The value is the connectivity that the host reported in the
    /// lease.
    Renewed(HostConnectivity),
    /// The lease has expired: it was not renewed for its full duration.
    Ended,
}

/// The connectivity that a host reports in its leases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HostConnectivity {
    /// The node is connected to a leader, or lost the connection only moments ago.
    Connected,
    /// The node has no leader, but can reach a scheduler or one of the isolation probe targets
    /// (`landmarks`).
    Partitioned,
    /// The node cannot reach any other machine.
    Isolated,
    /// The keeper is alive, but receives no messages from the node.
    AgentDown,
}
