//! A container VM's requirements on a host and a datastore.

use crate::ids::{ClusterId, DatastoreId, HostId};
use crate::units::{Bytes, MilliCpus, Resources};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The standard VM memory sizes (memory classes) in MiB, in ascending order. Larger VMs use whole
/// multiples of 1 GiB.
const CLASSES_MIB: [u64; 5] = [128, 256, 512, 1024, 2048];

/// Returns the part of a container VM's memory that the guest's kernel, agent and page tables use.
///
/// Measured with Debian's cloud kernel: about 40 MiB for VMs below 512 MiB, plus 1/64 of the memory
/// for page structures in larger VMs.
pub fn guest_overhead(limit: Bytes) -> Bytes {
    Bytes::mib(40) + Bytes(limit.0 / 64)
}

/// Returns the smallest standard VM memory size that holds the container's memory `limit` plus the
/// guest's overhead.
pub fn memory_class(limit: Bytes) -> Bytes {
    let need = limit + guest_overhead(limit);
    for class in CLASSES_MIB {
        if need <= Bytes::mib(class) {
            return Bytes::mib(class);
        }
    }
    need.0.checked_next_multiple_of(1 << 30).map_or(Bytes(u64::MAX), Bytes)
}

/// The resources and constraints of one container VM. The default requests nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Demand {
    /// The requested CPU, in thousandths of a CPU. The VM's vCPU count is this value rounded up to
    /// whole CPUs.
    pub cpu: MilliCpus,
    /// The container's memory limit. The VM gets the smallest standard memory size that holds this
    /// limit plus the guest's overhead.
    pub memory: Bytes,
    /// An explicit total memory size for the VM. If set, it replaces the standard size that is
    /// derived from the container's memory limit.
    pub machine_memory: Option<Bytes>,
    /// The part of the VM's memory that is guaranteed, and so never overcommitted on its host. It
    /// cannot exceed the memory allocated to the VM.
    pub memory_reservation: Bytes,
    pub shares: Shares,
    /// Size of the delta disk. Zero for a placement that needs none.
    pub disk: Bytes,
    /// Labels that the delta disk's datastore must have.
    pub datastore_labels: BTreeMap<String, String>,
    /// Additional disks, each of which may be placed on a different datastore.
    pub disks: Vec<DiskDemand>,
    /// Names of networks that the host must reach.
    pub networks: BTreeSet<String>,
    /// Number of NUMA nodes across which CPU and memory are bound evenly: 1 or 2. `None` means no
    /// binding.
    pub numa: Option<u8>,
    /// Required amounts of the host's named countable resources.
    pub resources: BTreeMap<String, u64>,
    /// Labels that the host must have.
    pub host_labels: BTreeMap<String, String>,
    /// If set, restricts placement to this cluster.
    pub cluster: Option<ClusterId>,
    /// If set, restricts placement to this host.
    pub host: Option<HostId>,
    /// If set, restricts the delta disk to this datastore.
    pub datastore: Option<DatastoreId>,
    /// Priority from -1,000 to 1,000. Higher priorities are placed first, and may preempt lower
    /// priorities if the cluster's policy allows.
    pub priority: i16,
}

/// A request for one disk in addition to the delta disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DiskDemand {
    /// The disk's name, unique in the demand.
    pub name: String,
    pub size: Bytes,
    /// Labels that the disk's datastore must have.
    pub labels: BTreeMap<String, String>,
    /// If set, restricts the disk to this datastore.
    pub datastore: Option<DatastoreId>,
}

/// Relative weights of the container VMs on one host under contention, from 1 to 10,000. The
/// default is 100.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Shares {
    pub cpu: Option<u16>,
    pub memory: Option<u16>,
}

impl Shares {
    pub const fn any(self) -> bool {
        self.cpu.is_some() || self.memory.is_some()
    }
}

impl Demand {
    pub const PRIORITY_MAX: i16 = 1000;
    pub const DISKS_MAX: usize = 16;

    pub fn vcpus(&self) -> u64 {
        self.cpu.vcpus().max(1)
    }

    /// Returns the total memory size of the VM.
    pub fn memory_class(&self) -> Bytes {
        self.machine_memory.unwrap_or_else(|| memory_class(self.memory))
    }

    /// Returns the resources to allocate on a host whose hypervisor uses `overhead` per VM.
    pub fn charge(&self, overhead: Bytes) -> Resources {
        Resources { cpu: self.cpu, memory: self.memory_class() + overhead }
    }

    /// Returns the total size of all disks.
    pub fn disk_total(&self) -> Bytes {
        self.disk + self.disks.iter().map(|disk| disk.size).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_class_includes_guest_overhead() {
        assert_eq!(memory_class(Bytes::mib(64)), Bytes::mib(128));
        assert_eq!(memory_class(Bytes::mib(128)), Bytes::mib(256));
        assert_eq!(memory_class(Bytes::mib(512)), Bytes::gib(1));
        assert_eq!(memory_class(Bytes::gib(3)), Bytes::gib(4));
        assert_eq!(memory_class(Bytes::gib(4)), Bytes::gib(5));
    }

    #[test]
    fn huge_memory_limit_does_not_overflow_to_small_class() {
        assert_eq!(memory_class(Bytes(u64::MAX)), Bytes(u64::MAX));
        assert_eq!(memory_class(Bytes(i64::MAX as u64)), Bytes((1 << 63) + (1 << 57) + (1 << 30)));
    }
}
