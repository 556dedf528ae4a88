//! A sequence of placement specs, and a cell sized so that they fill a given fraction of it.
//!
//! Guarantees: equal demands share one spec, as the requests of one batch do.
//!
//! Does not: handle rules. The caller supplies the labels.

use crate::cell::{self, Cell};
use crate::synthetic::{self, SyntheticCell};
use crate::trace::Trace;
use berth_model::{
    Bytes, Demand, HostFacts, MilliCpus, Permille, PlacementSpec, Resources, Strategy, Supply,
};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Hosts per rack if the trace does not define racks.
const RACK_HOSTS: usize = 40;

/// A cyclic sequence of placement specs.
#[derive(Clone, Debug)]
pub struct Mix {
    specs: Vec<Arc<PlacementSpec>>,
    labels: Option<fn(u64) -> BTreeMap<String, String>>,
}

impl Mix {
    /// Returns the synthetic mix of six VM shapes.
    pub fn synthetic() -> Mix {
        Mix::of((0..synthetic::SHAPES).map(synthetic::demand))
    }

    pub fn of(demands: impl IntoIterator<Item = Demand>) -> Mix {
        let mut known: BTreeMap<Demand, Arc<PlacementSpec>> = BTreeMap::new();
        let spec = |demand: Demand| {
            let spec = known.entry(demand).or_insert_with_key(|demand| {
                let labels = BTreeMap::new();
                Arc::new(PlacementSpec { demand: demand.clone(), labels })
            });
            Arc::clone(spec)
        };
        Mix { specs: demands.into_iter().map(spec).collect(), labels: None }
    }

    /// Labels each placement spec with `labels(sequence number)`. Requests with equal demands then
    /// stop sharing one spec.
    pub fn labelled(self, labels: fn(u64) -> BTreeMap<String, String>) -> Mix {
        Mix { labels: Some(labels), ..self }
    }

    /// Returns the resource demands of the first `count` placement specs.
    pub fn demands(&self, count: usize) -> Vec<Demand> {
        (0..count as u64).map(|number| self.spec(number).demand.clone()).collect()
    }

    /// Returns the spec with this sequence number.
    pub fn spec(&self, number: u64) -> Arc<PlacementSpec> {
        let count = self.specs.len().max(1) as u64;
        let position = usize::try_from(number % count).unwrap_or(0);
        let spec = self.specs.get(position).cloned().unwrap_or_default();
        match self.labels {
            None => spec,
            Some(labels) => {
                Arc::new(PlacementSpec { demand: spec.demand.clone(), labels: labels(number) })
            }
        }
    }

    pub fn batch(&self, from: u64, count: u64) -> Vec<Arc<PlacementSpec>> {
        (from..from + count).map(|number| self.spec(number)).collect()
    }

    /// Returns the sum and the per-resource maximum of the first `count` demands.
    fn totals(&self, count: u64) -> (Resources, Resources) {
        let (mut all, mut largest) = (Resources::default(), Resources::default());
        for number in 0..count {
            let charge = self.spec(number).demand.charge(Bytes::ZERO);
            all = all + charge;
            largest.cpu = largest.cpu.max(charge.cpu);
            largest.memory = largest.memory.max(charge.memory);
        }
        (all, largest)
    }
}

/// A mix of placement specs and a cell sized for it.
#[derive(Clone, Debug)]
pub struct Workload {
    pub mix: Mix,
    pub cell: Cell,
    /// Text for the benchmark report that describes where the cell's hosts come from.
    pub about: String,
}

impl Workload {
    /// Creates a cell of `hosts` hosts. If the trace defines hosts, they are used cyclically.
    /// Otherwise the hosts are identical, sized so that `vms` VMs of the mix fill them to `fill`,
    /// and large enough for the largest VM.
    pub fn new(
        trace: Option<&Trace>,
        hosts: u32,
        vms: u32,
        fill: Permille,
        strategy: Strategy,
    ) -> Workload {
        let Some(trace) = trace else {
            let cell = SyntheticCell::new(hosts, vms, fill, 0).cell(strategy);
            let about =
                "synthetic mix of six shapes, identical hosts with shared datastores".to_owned();
            return Workload { mix: Mix::synthetic(), cell, about };
        };
        let mix = Mix::of(trace.demands());
        let named = trace.hosts();
        let policy = cell::policy(strategy);
        let count = usize::try_from(hosts).unwrap_or(usize::MAX);
        if named.is_empty() {
            let size = equal_hosts(&mix, hosts, vms, fill);
            let about = format!(
                "shapes of the {} trace in trace order, identical hosts with {} and {}",
                trace.name(),
                size.cpu,
                size.memory
            );
            let facts = (0..count).map(|number| host_facts(number, size));
            return Workload { cell: Cell::of(facts, policy), mix, about };
        }
        let about = format!(
            "shapes of the {} trace in trace order, cycling through its {} hosts",
            trace.name(),
            named.len()
        );
        let facts = named.into_iter().cycle().take(count);
        Workload { cell: Cell::of(facts, policy), mix, about }
    }
}

/// Returns the facts of a host of this size, in racks of forty hosts.
pub fn host_facts(number: usize, size: Resources) -> HostFacts {
    let rack = format!("rack-{}", number / RACK_HOSTS);
    let domain = vec![(synthetic::RACK.to_owned(), rack)];
    let supply = Supply { domain, ..Supply::default() };
    HostFacts { supply, ..cell::facts("host".to_owned(), size, Bytes::ZERO) }
}

/// Returns the resources of a host with `cpus` cores and `gib` GiB of memory.
pub fn host_size(cpus: u32, gib: u32) -> Resources {
    Resources { cpu: MilliCpus::whole(cpus.into()), memory: Bytes::gib(gib.into()) }
}

fn equal_hosts(mix: &Mix, hosts: u32, vms: u32, fill: Permille) -> Resources {
    let (all, largest) = mix.totals(vms.into());
    let each = |all: u64| {
        (all.saturating_mul(1000) / u64::from(fill.0.max(1))).div_ceil(u64::from(hosts.max(1)))
    };
    // Round up to whole cores and GiB, like real hardware.
    let cpu = MilliCpus(each(all.cpu.0).next_multiple_of(1000)).max(largest.cpu);
    let memory = Bytes(each(all.memory.0).next_multiple_of(1 << 30)).max(largest.memory);
    Resources { cpu, memory }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_demands_share_one_placement_spec_and_spec_sequence_repeats() {
        let mix = Mix::synthetic();
        assert!(Arc::ptr_eq(&mix.spec(0), &mix.spec(6)));
        assert_eq!(mix.batch(5, 2)[1], mix.spec(0));
        let twice = Mix::of([synthetic::demand(0), synthetic::demand(6)]);
        assert!(Arc::ptr_eq(&twice.spec(0), &twice.spec(1)));
    }

    #[test]
    fn generated_host_size_fits_largest_vm_and_total_demand() {
        let demand = |cpu, gib| {
            let size = Resources { cpu: MilliCpus::whole(cpu), memory: Bytes::gib(gib) };
            crate::trace::azure::demand(size)
        };
        let mix = Mix::of([demand(1, 1), demand(16, 112)]);
        let size = equal_hosts(&mix, 1000, 2, Permille(850));
        assert_eq!(size, Resources { cpu: MilliCpus::whole(16), memory: Bytes::gib(112) });
        let size = equal_hosts(&mix, 10, 1000, Permille(850));
        assert!(size.cpu.0 * 10 >= 8_500_000 && size.memory >= Bytes::gib(5650 * 10 / 9));
    }
}
