//! The input rows of load balancing (hosts and container VMs), and the imbalance metric.
//!
//! Guarantees: all values are integers. A host or container VM is identified by its slice index.
//!
//! Does not: check that the rows match a fleet.

use super::state::BalanceState;
use berth_model::{Bytes, Resources};

/// A host that takes part in load balancing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HostRow {
    /// Physical CPU and memory of the host. Loads are measured as shares of this size.
    pub size: Resources,
    /// Allocatable CPU and memory, after overcommit and reserves.
    pub limit: Resources,
    /// CPU and memory usage on the host by anything that is not listed as a [`VmRow`], and that
    /// balancing therefore cannot move.
    pub held_load: Resources,
    /// Resources allocated on the host to anything that has no [`VmRow`].
    pub held_charge: Resources,
    /// Whether container VMs may be moved off this host.
    pub may_give: bool,
    pub may_receive: bool,
}

/// One container VM on a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VmRow {
    pub host: usize,
    /// Actual resource usage, which balancing evens out.
    pub load: Resources,
    /// Allocated resources, which must fit within the host's limit.
    pub charge: Resources,
    /// Amount of memory that a live migration must copy.
    pub memory: Bytes,
    pub movable: bool,
}

/// Standard deviations of the hosts' CPU utilisation and memory utilisation, in millionths.
///
/// Balancing minimises the sum of the two values, not their maximum. With the maximum, a move that
/// improves the smaller value would gain nothing, and a move that worsens it would cost nothing
/// until it became the larger value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Imbalance {
    pub cpu: u64,
    pub memory: u64,
}

impl Imbalance {
    pub fn sum(self) -> u64 {
        self.cpu + self.memory
    }
}

/// Computes the imbalance of `hosts` for the current placement of `vms`.
pub fn imbalance(hosts: &[HostRow], vms: &[VmRow]) -> Imbalance {
    BalanceState::new(hosts, vms).imbalance()
}
