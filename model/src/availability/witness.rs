//! What the leader asks hosts to look at on their datastores, and what they see. None of it is in the log: the
//! next leader asks again.
//!
//! A host's keeper renews a lease on each datastore, then looks there for fences, and halts what is exactly-one
//! and has a disk on a datastore before its lease there ends. A witness writes a fence, then reads the lease. So
//! of a keeper that renews and a witness that fences, at least one sees what the other did.

use super::FenceNumber;
use crate::Bytes;
use crate::container::NetworkMode;
use crate::ids::{ContainerId, DatastoreId, Epoch, HostId};
use serde::{Deserialize, Serialize};

/// All that one host is to know and do; it replaces what was told before, and ends with the session.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watch {
    /// How long its own leases are to last. It stays so after the session.
    pub lease_seconds: u32,
    /// `address:port` of a few other hosts and of the cluster's isolation addresses: a host without a leader that
    /// gets no TCP answer from any, nor from a scheduler, is isolated. They stay after the session.
    pub landmarks: Vec<String>,
    pub watched: Vec<Watched>,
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

/// One lease of another host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watched {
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

/// What a witness has just read. It is told when it changes, and each second.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sighting {
    pub host: HostId,
    pub datastore: DatastoreId,
    pub lease: LeaseSeen,
    /// This fence was on the datastore before the lease was read.
    pub fence: Option<FenceNumber>,
    /// The host's keeper says that no run of that fence is left.
    pub obeyed: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseSeen {
    /// There is none, or none whose keeper obeys fences, or it cannot be read.
    Missing,
    /// It has not changed of late, but may still last.
    Stale,
    /// It has just changed, and says this of its host.
    Renewed(Standing),
    /// It has not changed for as long as it lasts.
    Ended,
}

/// What a host says of itself in its leases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Standing {
    /// Its node has a leader, or has only just lost it.
    Connected,
    /// Its node has none, but reaches a scheduler or a landmark.
    Partitioned,
    /// Its node reaches nothing.
    Isolated,
    /// Its keeper hears nothing of its node.
    AgentDown,
}
