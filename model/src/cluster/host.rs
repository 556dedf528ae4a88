//! Hosts: their record in the fleet, and the facts that their nodes report.

use crate::cluster::datastore::{DATASTORE_LABEL, DatastoreFault};
use crate::ids::{ClusterId, DatastoreId, HostId};
use crate::meta::Meta;
use crate::units::{Bytes, Resources, Timestamp};
use crate::volume::{BACKUPS_LABEL, KNOWN, VOLUMES_LABEL};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Host {
    pub id: HostId,
    pub cluster: ClusterId,
    pub state: HostState,
    /// A host in maintenance accepts no new placements.
    pub maintenance: bool,
    /// The description of the host that its node sent at its latest registration, with the labels
    /// of `meta` added.
    pub facts: Arc<HostFacts>,
    /// The named resources and per-NUMA-node capacity that container VMs and reservations use on
    /// this host. Total CPU and memory are tracked separately. Updated as commands are applied.
    pub held: HostAllocations,
    /// Index of the host's row in the table of CPU and memory allocations that its `Fleet` value
    /// keeps. The index is not valid for any other `Fleet` value.
    #[serde(skip)]
    pub row: u32,
    /// Operators set these labels. None has the name of a label that the node reports.
    pub meta: Meta,
}

impl Host {
    /// Whether `facts` equal the node's last report.
    pub fn has_reported(&self, facts: &HostFacts) -> bool {
        if self.meta.labels.is_empty() {
            return *self.facts == *facts;
        }
        let mut reported = HostFacts::clone(&self.facts);
        reported.labels.retain(|name, _| !self.meta.labels.contains_key(name));
        reported == *facts
    }

    pub fn is_connected(&self) -> bool {
        matches!(self.state, HostState::Connected { .. })
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HostState {
    /// The host's node has a session with the leader.
    Connected { since: Timestamp },
    /// The node has sent no heartbeat to the leader within the timeout. The diagnosis of the cause
    /// is in the host's `Incident`.
    Silent { since: Timestamp },
}

/// The allocations of container VMs and reservations on a host, other than total CPU and memory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostAllocations {
    /// Allocated amounts of named countable resources. Entries with a zero amount are omitted.
    pub resources: BTreeMap<String, u64>,
    /// Allocations bound to each NUMA node, in the order of `Supply::numa`. Trailing nodes without
    /// allocations may be omitted.
    pub numa: Vec<Resources>,
}

/// A set of a host's NUMA nodes. Bit `n` stands for index `n` in `Supply::numa`.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct NumaNodes(pub u16);

impl NumaNodes {
    pub const NONE: NumaNodes = NumaNodes(0);
    /// Maximum number of NUMA nodes per host.
    pub const MAX: usize = 16;

    pub fn of(positions: &[usize]) -> NumaNodes {
        NumaNodes(positions.iter().fold(0, |set, position| set | 1 << position))
    }

    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub const fn count(self) -> u32 {
        self.0.count_ones()
    }

    /// Returns the indices into `Supply::numa`, in ascending order.
    pub fn positions(self) -> impl Iterator<Item = usize> {
        (0..Self::MAX).filter(move |position| self.0 >> position & 1 == 1)
    }
}

/// A host's topology and resources other than CPU, memory and datastores.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Supply {
    /// Number of physical CPU cores, or zero if the node could not detect it. `threads` is the
    /// corresponding number of hardware threads.
    pub cores: u32,
    pub threads: u32,
    /// The NUMA nodes. Empty if the host does not support binding container VMs to them.
    pub numa: Vec<NumaNode>,
    /// The host's fault domains, outermost level first: `[("zone", "a"), ("rack", "r17")]`.
    pub domain: Vec<(String, String)>,
    /// Names of the networks that the host can reach.
    pub networks: BTreeSet<String>,
    /// Named countable resources from the host's configuration.
    pub resources: BTreeMap<String, u64>,
    /// Whether the node supports relative weights between container VMs (`Demand::shares`).
    pub shares: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NumaNode {
    /// The operating system's index of the NUMA node.
    pub id: u16,
    /// The NUMA node's capacity that is available to container VMs.
    pub capacity: Resources,
}

/// The description of a host that its node sends when it registers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostFacts {
    /// The host's name, unique in the cell.
    pub name: String,
    /// The cluster name from the host's configuration.
    pub cluster: String,
    /// CPU and memory available to container VMs, after subtracting the amount that the host
    /// reserves for itself.
    pub capacity: Resources,
    pub accelerator: Accelerator,
    /// Measured memory overhead of one hypervisor process, in addition to its guest's memory.
    pub vm_overhead: Bytes,
    pub datastores: BTreeMap<DatastoreId, DatastoreFacts>,
    /// `address:port` of the node's stream listener.
    pub stream_address: String,
    /// Changes each time the host boots.
    pub boot_id: String,
    pub kernel: String,
    pub hypervisor: String,
    /// Version of berth that the node runs.
    pub build: String,
    pub labels: BTreeMap<String, String>,
    pub supply: Supply,
}

impl HostFacts {
    /// Whether the node supports volumes.
    pub fn knows_volumes(&self) -> bool {
        self.labels.get(VOLUMES_LABEL).is_some_and(|value| value == KNOWN)
    }

    /// Whether the node has a backup store called `store`.
    pub fn has_backup_store(&self, store: &str) -> bool {
        let mut labels = self.labels.iter();
        labels.any(|(label, value)| {
            label.strip_prefix(BACKUPS_LABEL) == Some(store) && value == KNOWN
        })
    }

    /// Returns the datastore faults that the node reports, with each datastore's name.
    pub fn datastore_faults(&self) -> impl Iterator<Item = (&str, DatastoreFault)> {
        let from = (Bound::Included(DATASTORE_LABEL), Bound::Unbounded);
        self.labels.range::<str, _>(from).map_while(|(label, fault)| {
            Some((label.strip_prefix(DATASTORE_LABEL)?, DatastoreFault::named(fault)))
        })
    }

    /// Whether the node reports the datastore as slow.
    pub fn finds_slow(&self, datastore: DatastoreId) -> bool {
        let named =
            |name: &str| self.datastores.get(&datastore).is_some_and(|facts| facts.name == name);
        let mut faults = self.datastore_faults();
        faults.any(|(name, fault)| fault == DatastoreFault::Slow && named(name))
    }
}

/// How guest code is executed. Detected by booting a guest, not by checking for a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Accelerator {
    Kvm,
    /// TCG, QEMU's software emulation: ten to thirty times slower than the hardware.
    Tcg,
    /// The simulated hypervisor of benchmarks and simulations.
    Simulated,
}

/// A datastore as one host sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatastoreFacts {
    pub name: String,
    /// Total size of the file system that holds the datastore.
    pub capacity: Bytes,
    /// Free space in that file system, rounded down to whole GiB so that the value rarely changes.
    pub free: Bytes,
    /// An operator-defined name for the kind of storage, such as `ssd` or `archive`. May be empty.
    pub class: String,
    pub labels: BTreeMap<String, String>,
}
