//! The capacity filter: computes a host's allocatable CPU, memory and countable resources, and
//! checks that a request fits.

use super::{AdmissionRequest, LoadBasis, left_after};
use crate::fleet::Fleet;
use berth_model::placement::explanation::PlacementRefusal;
use berth_model::{Bytes, ClusterId, Host, Permille, Resources};

impl Fleet {
    /// Returns the allocatable CPU and memory of a host, after reserve and overcommit.
    pub fn limit_of_host(&self, host: &Host) -> Resources {
        self.limit_within(host, host.facts.capacity)
    }

    /// Applies the cluster's reserve and overcommit to `capacity`, which is all or part of the
    /// host.
    pub(super) fn limit_within(&self, host: &Host, capacity: Resources) -> Resources {
        let Some(cluster) = self.cluster(host.cluster) else { return capacity };
        let policy = &cluster.policy;
        Resources {
            cpu: capacity
                .cpu
                .permille(left_after(policy.cpu_reserve))
                .permille(policy.cpu_overcommit),
            memory: capacity
                .memory
                .permille(left_after(policy.memory_reserve))
                .permille(policy.memory_overcommit),
        }
    }

    /// Returns the unallocated CPU and memory of a host. Saturates at zero if the host's capacity
    /// was lowered below its allocations.
    pub fn free_on_host(&self, host: &Host) -> Resources {
        let (limit, charged) = (self.limit_of_host(host), self.load_of_host(host).charged);
        Resources {
            cpu: limit.cpu.saturating_sub(charged.cpu),
            memory: limit.memory.saturating_sub(charged.memory),
        }
    }

    /// Returns the total memory available for memory reservations, which are never overcommitted.
    pub fn reservable_on_host(&self, host: &Host) -> Bytes {
        let reserve = self.cluster(host.cluster).map_or(Permille(0), |c| c.policy.memory_reserve);
        host.facts.capacity.memory.permille(left_after(reserve))
    }

    /// Checks that the fractions `cpu` and `memory` of the cluster's allocatable capacity would
    /// stay free for failover.
    pub(crate) fn check_failover_share(
        &self,
        cluster: ClusterId,
        charge: Resources,
        cpu: Permille,
        memory: Permille,
    ) -> Result<(), PlacementRefusal> {
        let load = self.load_of_cluster(cluster);
        let limit = Resources {
            cpu: load.limit.cpu.permille(left_after(cpu)),
            memory: load.limit.memory.permille(left_after(memory)),
        };
        let short = if load.charged.cpu + charge.cpu > limit.cpu {
            format!("{}.{} % of the cluster's cpu", cpu.0 / 10, cpu.0 % 10)
        } else if load.charged.memory + charge.memory > limit.memory {
            format!("{}.{} % of the cluster's memory", memory.0 / 10, memory.0 % 10)
        } else {
            return Ok(());
        };
        let kept = format!("{short} is kept for the loss of a host");
        Err(PlacementRefusal::FailoverShort { lost: Vec::new(), kept })
    }
}

pub(super) fn capacity(
    fleet: &Fleet,
    host: &Host,
    request: &AdmissionRequest<'_>,
) -> Result<(), PlacementRefusal> {
    let demand = request.demand;
    let free = match request.load {
        LoadBasis::Now => fleet.free_on_host(host),
        LoadBasis::Ever => fleet.limit_of_host(host),
    };
    let needed = demand.charge(host.facts.vm_overhead);
    if needed.cpu > free.cpu {
        return Err(PlacementRefusal::CpuShort { needed: needed.cpu, free: free.cpu });
    }
    if needed.memory > free.memory {
        return Err(PlacementRefusal::MemoryShort { needed: needed.memory, free: free.memory });
    }
    if demand.memory_reservation > Bytes::ZERO {
        reservation(fleet, host, request)?;
    }
    if !demand.resources.is_empty() {
        resources(host, request)?;
    }
    if demand.numa.is_some() {
        super::numa::check(fleet, host, request)?;
    }
    if demand.shares.any() && !host.facts.supply.shares {
        return Err(PlacementRefusal::NoShares);
    }
    Ok(())
}

fn reservation(
    fleet: &Fleet,
    host: &Host,
    request: &AdmissionRequest<'_>,
) -> Result<(), PlacementRefusal> {
    let needed = request.demand.memory_reservation;
    let total = fleet.reservable_on_host(host);
    let free = match request.load {
        LoadBasis::Now => total.saturating_sub(fleet.load_of_host(host).reserved),
        LoadBasis::Ever => total,
    };
    if needed > free { Err(PlacementRefusal::ReservationShort { needed, free }) } else { Ok(()) }
}

fn resources(host: &Host, request: &AdmissionRequest<'_>) -> Result<(), PlacementRefusal> {
    for (name, needed) in &request.demand.resources {
        let total = host.facts.supply.resources.get(name).copied().unwrap_or(0);
        let held = match request.load {
            LoadBasis::Now => host.held.resources.get(name).copied().unwrap_or(0),
            LoadBasis::Ever => 0,
        };
        let free = total.saturating_sub(held);
        if *needed > free {
            return Err(PlacementRefusal::ResourceShort {
                name: name.clone(),
                needed: *needed,
                free,
            });
        }
    }
    Ok(())
}
