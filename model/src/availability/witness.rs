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

/// The complete lease instructions for one host. They replace earlier ones and end with the
/// session.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseWatch {
    /// How long its own leases are to last. It stays so after the session.
    pub lease_seconds: u32,
    /// `address:port` of a few other hosts and of the cluster's isolation addresses: a host without a leader that
    /// gets no TCP answer from any, nor from a scheduler, is isolated. They stay after the session.
    pub landmarks: Vec<String>,
    pub watched: Vec<WatchedLease>,
    /// The commonest on the watched hosts, first. A witness reaches their disks and may soon be asked to start
    /// them, so it gets ready while their leases run out.
    pub expected: Vec<MachineKind>,
}

/// What a machine must be that is made before it is known whose it will be.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineKind {
    pub vcpus: u64,
    pub memory: Bytes,
    /// As QEMU names it.
    pub cpu_model: String,
    /// Without attachments.
    pub network: NetworkMode,
}

/// A lease of another host that a witness watches.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchedLease {
    pub host: HostId,
    pub datastore: DatastoreId,
    /// To be written there.
    pub fence: Option<Fence>,
}

/// Runs that a host has to end, and must never start.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fence {
    pub number: FenceNumber,
    pub runs: Vec<FencedRun>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FencedRun {
    pub container: ContainerId,
    pub epoch: Epoch,
    /// How long it may take to stop by itself, unless it is halted already; 0 cuts its power.
    pub grace_seconds: u32,
}

/// A witness's latest reading of a lease. Sent on every change and once per second.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseObservation {
    pub host: HostId,
    pub datastore: DatastoreId,
    pub lease: LeaseStatus,
    /// This fence was on the datastore before the lease was read.
    pub fence: Option<FenceNumber>,
    /// The host's keeper says that no run of that fence is left.
    pub obeyed: bool,
}

/// The status of a lease, as read by a witness.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseStatus {
    /// The lease does not exist, cannot be read, or belongs to a keeper that does not enforce
    /// fences.
    Missing,
    /// It has not changed of late, but may still last.
    Stale,
    /// It has just changed, and says this of its host.
    Renewed(HostConnectivity),
    /// It has not changed for as long as it lasts.
    Ended,
}

/// The connectivity that a host reports in its leases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HostConnectivity {
    /// Its node has a leader, or has only just lost it.
    Connected,
    /// Its node has none, but reaches a scheduler or a landmark.
    Partitioned,
    /// Its node reaches nothing.
    Isolated,
    /// Its keeper hears nothing of its node.
    AgentDown,
}
