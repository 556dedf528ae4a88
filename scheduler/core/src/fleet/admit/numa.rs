//! Chooses the NUMA nodes that a container VM is bound to.
//!
//! Guarantees: each chosen node has capacity for an even share of the VM's CPU and memory, under
//! the cluster's overcommit. The choice is deterministic: the tightest fit by remaining memory,
//! then by remaining CPU, then the lowest position.

use super::{AdmissionRequest, LoadBasis};
use crate::fleet::Fleet;
use berth_model::placement::explanation::PlacementRefusal;
use berth_model::{Bytes, Demand, Host, MilliCpus, NumaNodes, Resources};

/// Returns each NUMA node's share of CPU and memory that are spread over `width` nodes, rounded up.
pub fn numa_share(charge: Resources, width: u32) -> Resources {
    let width = u64::from(width.max(1));
    Resources {
        cpu: MilliCpus(charge.cpu.0.div_ceil(width)),
        memory: Bytes(charge.memory.0.div_ceil(width)),
    }
}

impl Fleet {
    /// Chooses NUMA nodes for a demand. Returns the empty set if the demand has no NUMA binding,
    /// and `None` if too few nodes have capacity.
    pub fn choose_numa(&self, host: &Host, demand: &Demand) -> Option<NumaNodes> {
        let Some(width) = demand.numa else { return Some(NumaNodes::NONE) };
        let mut fitting = self.fitting(host, demand, LoadBasis::Now);
        if fitting.len() < usize::from(width) {
            return None;
        }
        fitting.sort_unstable();
        let chosen: Vec<usize> =
            fitting[..usize::from(width)].iter().map(|(_, _, position)| *position).collect();
        Some(NumaNodes::of(&chosen))
    }

    /// Returns the NUMA nodes with capacity for their share of the demand, as (remaining memory,
    /// remaining CPU, position).
    fn fitting(
        &self,
        host: &Host,
        demand: &Demand,
        load: LoadBasis,
    ) -> Vec<(Bytes, MilliCpus, usize)> {
        let width = u32::from(demand.numa.unwrap_or(1));
        let share = numa_share(demand.charge(host.facts.vm_overhead), width);
        let nodes = host.facts.supply.numa.iter().take(NumaNodes::MAX).enumerate();
        nodes
            .filter_map(|(position, _)| {
                let free = self.free_on_node(host, position, load);
                let fits = share.cpu <= free.cpu && share.memory <= free.memory;
                fits.then(|| {
                    let left = free - share;
                    (left.memory, left.cpu, position)
                })
            })
            .collect()
    }

    fn free_on_node(&self, host: &Host, position: usize, load: LoadBasis) -> Resources {
        let Some(node) = host.facts.supply.numa.get(position) else { return Resources::default() };
        let limit = self.limit_within(host, node.capacity);
        let held = match load {
            LoadBasis::Now => host.held.numa.get(position).copied().unwrap_or_default(),
            LoadBasis::Ever => Resources::default(),
        };
        Resources {
            cpu: limit.cpu.saturating_sub(held.cpu),
            memory: limit.memory.saturating_sub(held.memory),
        }
    }
}

pub(super) fn check(
    fleet: &Fleet,
    host: &Host,
    request: &AdmissionRequest<'_>,
) -> Result<(), PlacementRefusal> {
    let Some(width) = request.demand.numa else { return Ok(()) };
    let fitting = fleet.fitting(host, request.demand, request.load);
    let fits = match request.numa {
        None => fitting.len() >= usize::from(width),
        Some(nodes) => {
            nodes.count() == u32::from(width)
                && nodes.positions().all(|wanted| fitting.iter().any(|(_, _, at)| *at == wanted))
        }
    };
    if fits {
        return Ok(());
    }
    let fitting = u8::try_from(fitting.len()).unwrap_or(u8::MAX);
    Err(PlacementRefusal::NumaShort { needed: width, fitting })
}
