//! The bin-packing cost model ([`Guide`]) of a fleet, learned from the workload of all clusters
//! with the `pack` strategy.
//!
//! The clusters share one model, because the costs of different models are not comparable. A
//! request that may go to several of these clusters goes where it costs least.
//!
//! Guarantees: the model is a function of the fleet that it was learned from.
//!
//! Does not: track the fleet. The caller decides when the workload mix has changed enough to learn
//! again.

use crate::fleet::Fleet;
use berth_model::cluster::Strategy;
use berth_model::{Bytes, Cluster, ClusterId, MilliCpus, Resources};
use berth_scheduler_solvers::packing::{Guide, Settings};
use std::collections::{BTreeMap, BTreeSet};

/// Minimum number of placements needed to learn a workload mix.
const PLACED_MIN: u64 = 64;

/// Maximum sample size. Larger fleets are sampled at a fixed stride. Ids are random, so the sample
/// is both unbiased and deterministic.
const SAMPLE_MAX: usize = 1 << 14;

/// The learned bin-packing cost model. Falls back to best fit while there are too few placements.
#[derive(Clone, Debug, Default)]
pub struct Guides {
    learned: Option<(WorkloadSample, Guide)>,
    /// The learned bin-packing cost model, reweighted by the unallocated CPU and memory that the
    /// occupied hosts had at the last update.
    adapted: Option<Guide>,
    best_fit: BestFit,
}

#[derive(Clone, Debug)]
struct BestFit(Guide);

impl Default for BestFit {
    fn default() -> Self {
        BestFit(Guide::best_fit())
    }
}

/// The number of hosts and the number of placements of each (CPU, memory) size.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct WorkloadSample {
    sizes: BTreeMap<(u64, u64), u32>,
    mix: BTreeMap<(u64, u64), u64>,
}

impl Guides {
    pub fn learn(fleet: &Fleet) -> Guides {
        Guides::default().learn_again(fleet)
    }

    /// Relearns the bin-packing cost model if the host sizes or the mix of VM sizes changed by 2 %
    /// or more. Whether or not it relearns, reweights the model by the capacity that is currently
    /// unallocated on occupied hosts.
    pub fn learn_again(mut self, fleet: &Fleet) -> Guides {
        let packing = packing_clusters(fleet);
        let Some(sample) = sample_workload(fleet, &packing) else { return Guides::default() };
        let reusable = self.learned.take().filter(|(old, _)| is_similar(old, &sample));
        let (sample, guide) = reusable.unwrap_or_else(|| {
            let guide = guide_of(&sample);
            (sample, guide)
        });
        let in_use = fleet
            .hosts()
            .filter(|host| packing.contains(&host.cluster) && fleet.load_of_host(host).placed > 0);
        let rooms = in_use.map(|host| {
            let (limit, charged) = (fleet.limit_of_host(host), fleet.load_of_host(host).charged);
            let cpu = limit.cpu.saturating_sub(charged.cpu);
            let memory = limit.memory.saturating_sub(charged.memory);
            (limit, Resources { cpu, memory })
        });
        self.adapted = Some(guide.adapt(rooms, &Settings::default()));
        self.learned = Some((sample, guide));
        self
    }

    pub(crate) fn has_learned(&self) -> bool {
        self.learned.is_some()
    }

    /// Returns the cost model, which is shared by all clusters with the `pack` strategy.
    pub fn of(&self, _: ClusterId) -> &Guide {
        self.adapted.as_ref().unwrap_or(&self.best_fit.0)
    }
}

fn guide_of(sample: &WorkloadSample) -> Guide {
    let size =
        |&(cpu, memory): &(u64, u64)| Resources { cpu: MilliCpus(cpu), memory: Bytes(memory) };
    let hosts: Vec<_> = sample.sizes.iter().map(|(key, count)| (size(key), *count)).collect();
    let mix: Vec<_> = sample.mix.iter().map(|(key, count)| (size(key), *count)).collect();
    Guide::learn(&hosts, &mix)
}

fn packing_clusters(fleet: &Fleet) -> BTreeSet<ClusterId> {
    let packs = |cluster: &&Cluster| cluster.policy.strategy == Strategy::Pack;
    fleet.clusters().filter(packs).map(|cluster| cluster.id).collect()
}

/// Samples the host sizes and workload of the clusters that pack. Returns `None` if there are too
/// few placements to learn from.
fn sample_workload(fleet: &Fleet, packing: &BTreeSet<ClusterId>) -> Option<WorkloadSample> {
    if packing.is_empty() {
        return None;
    }
    let mut sample = WorkloadSample::default();
    for host in fleet.hosts().filter(|host| packing.contains(&host.cluster)) {
        let limit = fleet.limit_of_host(host);
        *sample.sizes.entry((limit.cpu.0, limit.memory.0)).or_default() += 1;
    }
    let all = fleet.clusters().all(|cluster| packing.contains(&cluster.id));
    let objects = fleet.containers().len() + fleet.reservations().len();
    let step = objects / SAMPLE_MAX + 1;
    let charges = fleet.containers().step_by(step).filter_map(|vm| vm.state.charged());
    let reservations = fleet
        .reservations()
        .step_by(step)
        .map(|reservations| (reservations.place.host, reservations.charge));
    for (host, charge) in charges.chain(reservations) {
        if all || fleet.host(host).is_some_and(|host| packing.contains(&host.cluster)) {
            *sample.mix.entry((charge.cpu.0, charge.memory.0)).or_default() += 1;
        }
    }
    (sample.mix.values().sum::<u64>() >= PLACED_MIN).then_some(sample)
}

/// Whether both the host sizes and the workload mix differ by less than 2 %.
fn is_similar(old: &WorkloadSample, new: &WorkloadSample) -> bool {
    let sizes = |sample: &WorkloadSample| {
        sample
            .sizes
            .iter()
            .map(|(key, count)| (*key, u64::from(*count)))
            .collect::<BTreeMap<_, _>>()
    };
    distance(&sizes(old), &sizes(new)) < 20 && distance(&old.mix, &new.mix) < 20
}

/// Total variation distance of two distributions in thousandths: half the sum of the differences of
/// their shares.
fn distance(old: &BTreeMap<(u64, u64), u64>, new: &BTreeMap<(u64, u64), u64>) -> u64 {
    let (all_old, all_new) = (old.values().sum::<u64>().max(1), new.values().sum::<u64>().max(1));
    let share = |map: &BTreeMap<_, u64>, key, all: u64| {
        u128::from(map.get(key).copied().unwrap_or(0)) * 1_000_000 / u128::from(all)
    };
    let gone = old.keys().map(|key| share(old, key, all_old).abs_diff(share(new, key, all_new)));
    let fresh = new.keys().filter(|key| !old.contains_key(*key));
    let sum = gone.sum::<u128>() + fresh.map(|key| share(new, key, all_new)).sum::<u128>();
    u64::try_from(sum / 2000).unwrap_or(u64::MAX)
}
