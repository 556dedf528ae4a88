//! Measured CPU and memory usage of container VMs: the latest sample and a moving average. Also
//! the growth of datastores.
//!
//! Guarantees: the average covers all samples for the first five minutes and decays exponentially
//! after that. It is preserved when a container VM migrates. Cloning copies only a pointer.
//!
//! Does not: survive a leader change.

use super::later;
use crate::fleet::Fleet;
use berth_model::{Bytes, ContainerId, DatastoreId, HostId, MilliCpus, Resources, Timestamp};
use imbl::OrdMap;

/// Time constant of the moving average.
const HORIZON_MS: u64 = 300_000;
/// A container VM's usage estimate is dropped after this long without a new sample.
const FRESH_MS: u64 = 120_000;
/// Interval between samples of the datastores' used space.
const SAMPLE_MS: u64 = 1_200_000;
/// Number of such intervals for which growth is projected: six hours.
const PROJECTED_SAMPLES: u64 = 18;

#[derive(Clone, Debug, Default)]
pub struct Usage {
    vms: OrdMap<ContainerId, VmUsageEstimate>,
    /// The used space of each datastore at the latest samples, oldest first.
    datastores: OrdMap<DatastoreId, [Bytes; 4]>,
    next_sample: Timestamp,
}

/// The latest and the average usage of one container VM.
#[derive(Clone, Copy, Debug)]
struct VmUsageEstimate {
    latest: Resources,
    /// The moving averages of CPU and memory usage. Both are scaled by 1000, so that small updates
    /// are not rounded away.
    mean: [i128; 2],
    since: Timestamp,
    at: Timestamp,
}

impl Usage {
    /// Records a host's usage samples. Samples of container VMs that are not placed on that host
    /// are ignored.
    pub fn note(
        &mut self,
        fleet: &Fleet,
        host: HostId,
        samples: &[(ContainerId, Resources)],
        now: Timestamp,
    ) {
        let Some(capacity) = fleet.host(host).map(|host| host.facts.capacity) else { return };
        for (id, used) in samples {
            let placed = fleet.container(*id).and_then(|vm| vm.state.charged());
            if placed.is_none_or(|(on, _)| on != host) {
                continue;
            }
            let (cpu, memory) = (used.cpu.min(capacity.cpu), used.memory.min(capacity.memory));
            let sample = [cpu.0, memory.0].map(|amount| i128::from(amount) * 1000);
            let latest = Resources { cpu, memory };
            let mut next = VmUsageEstimate { latest, mean: sample, since: now, at: now };
            if let Some(before) = self.vms.get(id) {
                let step = i128::from(now.0.saturating_sub(before.at.0).min(HORIZON_MS));
                let past = i128::from(before.at.0.saturating_sub(before.since.0).min(HORIZON_MS));
                let mix = |part: usize| {
                    let mean = before.mean[part];
                    mean + (sample[part] - mean) * step / (past + step).max(1)
                };
                next = VmUsageEstimate { mean: [mix(0), mix(1)], since: before.since, ..next };
            }
            self.vms.insert(*id, next);
        }
    }

    /// Drops stale estimates. Scans all entries, so call it only a few times a minute.
    pub fn forget_old(&mut self, now: Timestamp) {
        let old = self.vms.iter().filter(|(_, one)| later(one.at, FRESH_MS) < now);
        let old: Vec<ContainerId> = old.map(|(id, _)| *id).collect();
        for id in old {
            self.vms.remove(&id);
        }
    }

    /// Samples the used space of the datastores, if that is due.
    pub fn note_datastores(&mut self, fleet: &Fleet, now: Timestamp) {
        if now < self.next_sample {
            return;
        }
        let sampled = fleet.datastores().map(|datastore| {
            let used = datastore.capacity.saturating_sub(datastore.free);
            let [_, a, b, c] = self.datastores.get(&datastore.id).copied().unwrap_or([used; 4]);
            (datastore.id, [a, b, c, used])
        });
        (self.datastores, self.next_sample) = (sampled.collect(), later(now, SAMPLE_MS));
    }

    /// Projects the lowest growth of a datastore in the last three intervals, so that a single large
    /// write or move does not count.
    pub fn growth(&self, id: DatastoreId) -> Bytes {
        let intervals = self.datastores.get(&id).into_iter().flat_map(|used| used.windows(2));
        let lowest = intervals.map(|pair| pair[1].saturating_sub(pair[0])).min();
        Bytes(lowest.unwrap_or_default().0.saturating_mul(PROJECTED_SAMPLES))
    }

    pub fn latest(&self, id: ContainerId) -> Option<Resources> {
        self.vms.get(&id).map(|one| one.latest)
    }

    pub fn mean(&self, id: ContainerId) -> Option<Resources> {
        let [cpu, memory] =
            self.vms.get(&id)?.mean.map(|mean| u64::try_from(mean / 1000).unwrap_or(0));
        Some(Resources { cpu: MilliCpus(cpu), memory: Bytes(memory) })
    }
}
