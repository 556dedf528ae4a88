//! Validity checks for benchmark results, recomputed from the individual objects.
//!
//! Guarantees: the fleet's running totals are not trusted. Every reservation, container VM and
//! volume is counted again.
//!
//! Does not: check placement rules; `rules::checker` does.

use berth_model::{Bytes, ContainerVm, Host, HostId, NumaNodes, Resources};
use berth_scheduler::Fleet;
use berth_scheduler_core::placement::{Guides, PlacementQuery, scan};
use std::collections::BTreeMap;

/// The resources allocated on one host, recounted from the individual objects instead of the
/// fleet's running totals.
#[derive(Debug, Default)]
struct HostAllocated {
    charge: Resources,
    reserved: Bytes,
    numa: BTreeMap<usize, Resources>,
    resources: BTreeMap<String, u64>,
}

impl HostAllocated {
    fn add(&mut self, charge: Resources, numa: NumaNodes, demand: &berth_model::Demand) {
        self.charge = self.charge + charge;
        self.reserved += demand.memory_reservation;
        let width = u64::from(numa.count().max(1));
        for node in numa.positions() {
            let share = Resources {
                cpu: berth_model::MilliCpus(charge.cpu.0.div_ceil(width)),
                memory: Bytes(charge.memory.0.div_ceil(width)),
            };
            let allocated = self.numa.entry(node).or_default();
            *allocated = *allocated + share;
        }
        for (name, amount) in &demand.resources {
            *self.resources.entry(name.clone()).or_default() += amount;
        }
    }

    fn exceeds(&self, fleet: &Fleet, host: &Host) -> bool {
        let limit = fleet.limit_of_host(host);
        let supply = &host.facts.supply;
        let numa = self.numa.iter().any(|(node, allocated)| {
            supply.numa.get(*node).is_none_or(|node| {
                allocated.cpu > node.capacity.cpu || allocated.memory > node.capacity.memory
            })
        });
        let is_exceeded = |(name, amount): (&String, &u64)| {
            supply.resources.get(name).copied().unwrap_or(0) < *amount
        };
        self.charge.cpu > limit.cpu
            || self.charge.memory > limit.memory
            || self.reserved > host.facts.capacity.memory
            || numa
            || self.resources.iter().any(is_exceeded)
    }
}

/// Returns the IDs of the hosts and datastores whose allocations exceed their limits.
pub fn over_capacity(fleet: &Fleet) -> Vec<String> {
    let mut hosts: BTreeMap<HostId, HostAllocated> = BTreeMap::new();
    let mut disks: BTreeMap<berth_model::DatastoreId, Bytes> = BTreeMap::new();
    for reservation in fleet.reservations() {
        let demand = &reservation.wish.demand;
        let allocated = hosts.entry(reservation.place.host).or_default();
        allocated.add(reservation.charge, reservation.place.numa, demand);
        if let Some(delta) = reservation.place.delta {
            *disks.entry(delta).or_default() += demand.disk;
        }
        for (disk, datastore) in demand.disks.iter().zip(&reservation.place.disks) {
            *disks.entry(*datastore).or_default() += disk.size;
        }
    }
    for vm in fleet.containers() {
        count_container(vm, &mut hosts, &mut disks);
    }
    for volume in fleet.volumes() {
        if let Some(datastore) = volume.datastore() {
            *disks.entry(datastore).or_default() += volume.size;
        }
    }
    let over = hosts.iter().filter(|(id, allocated)| {
        fleet.host(**id).is_none_or(|host| allocated.exceeds(fleet, host))
    });
    let over = over.map(|(id, _)| id.to_string());
    let full = disks.iter().filter(|(id, allocated)| {
        fleet.datastore(**id).is_none_or(|store| **allocated > fleet.limit_of_datastore(store))
    });
    over.chain(full.map(|(id, _)| id.to_string())).collect()
}

fn count_container(
    vm: &ContainerVm,
    hosts: &mut BTreeMap<HostId, HostAllocated>,
    disks: &mut BTreeMap<berth_model::DatastoreId, Bytes>,
) {
    if let Some((host, charge)) = vm.state.charged() {
        hosts.entry(host).or_default().add(charge, vm.numa, &vm.spec.demand);
    }
    if let Some(datastore) = vm.datastore {
        *disks.entry(datastore).or_default() += vm.spec.demand.disk;
    }
}

/// Returns whether a brute-force scan finds a placement for a pending container VM.
pub fn has_place(fleet: &Fleet, vm: &ContainerVm) -> bool {
    let query = PlacementQuery::of_container(fleet, vm);
    match vm.datastore {
        None => scan::decide_datastore(fleet, &query).is_some(),
        // Only the existence of a suitable host matters, not which host is chosen, so the default
        // packing heuristics (`Guides`) suffice.
        Some(_) => scan::decide(fleet, &Guides::default(), &query).is_some(),
    }
}

/// Builds a check's result: `Ok(detail)` if there are no violations, otherwise an error that lists
/// the first few.
pub fn none_of(violations: &[String], detail: impl Into<String>) -> Result<String, String> {
    const LISTED_MAX: usize = 8;
    if violations.is_empty() {
        return Ok(detail.into());
    }
    let listed = violations[..violations.len().min(LISTED_MAX)].join("; ");
    Err(if violations.len() > LISTED_MAX {
        format!("{listed}; {} in total", violations.len())
    } else {
        listed
    })
}

/// Returns the allocated share of all hosts' CPU or memory, whichever is higher, in percent.
pub fn fill_percent(fleet: &Fleet) -> f64 {
    let (mut cpu, mut memory) = ([0.0; 2], [0.0; 2]);
    for host in fleet.hosts() {
        let limit = fleet.limit_of_host(host);
        let charged = fleet.load_of_host(host).charged;
        cpu = [cpu[0] + charged.cpu.0 as f64, cpu[1] + limit.cpu.0 as f64];
        memory = [memory[0] + charged.memory.0 as f64, memory[1] + limit.memory.0 as f64];
    }
    let share = |[allocated, total]: [f64; 2]| allocated * 100.0 / total.max(1.0);
    share(cpu).max(share(memory))
}
