//! The leader's requests that hosts watch the leases of other hosts on datastores, and the reports
//! of the watching hosts (witnesses). Neither is in the Raft log, so a new leader sends its
//! requests again.
//!
//! A host's keeper renews a lease on each datastore and then checks that datastore for fences.
//! Before an unrenewed lease expires, the keeper halts the exactly-one VMs with a disk on that
//! datastore. A witness writes a fence and then reads the lease. So if a keeper renews while a
//! witness fences, at least one of them sees the other's write.

use super::FenceNumber;
use crate::Bytes;
use crate::container::NetworkMode;
use crate::ids::{ContainerId, DatastoreId, Epoch, HostId};
use serde::{Deserialize, Serialize};

#[doc(hidden)]
pub use crate::compat::in_availability_witness::*;

/// The leader's instructions to one host on how long its own leases last, and which other hosts'
/// leases to watch. They replace any earlier instructions, and expire when the host's session with
/// the leader ends.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseWatch {
    /// Duration of the host's own leases on datastores. The value stays in effect after the host's
    /// session with the leader ends.
    pub lease_seconds: u32,
    /// Addresses that the host probes to detect that it is isolated, as `address:port`: a few other
    /// hosts and the cluster's isolation addresses. A host that has lost the leader is isolated if
    /// it gets no TCP response from any of them or from a scheduler. The list stays in effect after
    /// the session with the leader ends.
    pub landmarks: Vec<String>,
    pub watched: Vec<WatchedLease>,
    /// The configurations of the VMs on the hosts whose leases are watched, most common first. The
    /// watching host can reach those VMs' disks and may have to restart the VMs, so it prepares
    /// matching spare VMs while it waits for the leases to expire.
    pub expected: Vec<MachineKind>,
}

/// The configuration of a spare VM, which is prepared before it is assigned to a container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineKind {
    pub vcpus: u64,
    pub memory: Bytes,
    /// QEMU's name for the CPU model.
    pub cpu_model: String,
    /// The spare VM's network mode, without attachments to any particular network.
    pub network: NetworkMode,
}

/// A lease of another host that a witness watches.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchedLease {
    pub host: HostId,
    pub datastore: DatastoreId,
    /// A fence against the watched host, which the watching host (the witness) must write to the
    /// datastore.
    pub fence: Option<Fence>,
}

/// An order that a host stop the listed runs of container VMs and never start them, so that they
/// can restart on other hosts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fence {
    pub number: FenceNumber,
    pub runs: Vec<FencedRun>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FencedRun {
    pub container: ContainerId,
    pub epoch: Epoch,
    /// Grace period for a clean stop of the fenced VM. The VM is powered off immediately if this is
    /// 0, or if the keeper has already frozen the VM.
    pub grace_seconds: u32,
}

/// The latest reading of another host's lease by a watching host (a witness). Sent to the leader on
/// every change and once per second.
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
