//! The restart plan, which assigns the VMs of lost hosts to new hosts.
//!
//! VMs are placed in a fixed order: by descending priority, memory and CPU, then by hash and
//! handle. Each VM searches the ring from the position that its hash selects. It takes the first
//! host that is not lost, accepts restarts, is allowed by the VM's class, has enough capacity and
//! violates no anti-affinity group. Group counts exclude members on lost hosts and include members
//! that the plan has placed. The VMs of several lost hosts are merged into one order.
//!
//! Guarantees: the plan is a pure function of the [`Cluster`]. It depends neither on earlier plans
//! nor on the search tree (`tests::plain` computes the same plan without the tree).
//!
//! Does not: move running VMs to free capacity, or wait. A VM that fits nowhere is reported.

use std::collections::BTreeMap;

use super::capacity::CpuMemory;
use super::cluster::{Cluster, PlacedVm, RestartRank};
use super::ring::{NOWHERE, RingEntry, RingRanges};
use super::{Handle, Slot};

/// One step of a restart plan: a VM of a lost host, and the host on which it restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RestartStep {
    pub(super) vm: Handle,
    /// Serial number of the VM. Handles are reused, so this keeps the restart steps of two VMs with
    /// the same handle from comparing equal.
    pub(super) serial: u32,
    /// Ring position of the target host, or [`NOWHERE`].
    pub(super) target: u32,
    /// Positions in the standby and the main ring of hosts at which the search for this VM's new
    /// host started.
    pub(super) entry: RingEntry,
    /// Total demand that the restart plan has placed on the target host so far, including this VM.
    pub(super) after: CpuMemory,
}

/// Host loads and anti-affinity group counts of the restart plan being computed. Reused between
/// plans to avoid allocation.
#[derive(Clone, Debug, Default)]
pub(super) struct Scratch {
    pub(super) load: Vec<CpuMemory>,
    touched: Vec<u32>,
    /// Change in the number of an anti-affinity group's VMs in a bucket (such as a host or rack),
    /// by (group, bucket): the VMs that the plan restarts there, minus those on lost hosts.
    counts: BTreeMap<(u32, u32), i64>,
}

impl Scratch {
    pub(super) fn clear(&mut self, hosts: u32) {
        self.load.resize(hosts as usize, CpuMemory::NONE);
        for position in self.touched.drain(..) {
            self.load[position as usize] = CpuMemory::NONE;
        }
        self.counts.clear();
    }

    /// Adds `demand` to the load that the restart plan puts on host `target`, and returns the new
    /// total.
    pub(super) fn charge(&mut self, demand: CpuMemory, target: u32) -> CpuMemory {
        let load = &mut self.load[target as usize];
        *load = load.plus(demand);
        self.touched.push(target);
        *load
    }

    /// Adds `by` to the VM count of each of the VM's anti-affinity groups, in the bucket (such as
    /// the rack) that contains the host at `position`.
    pub(super) fn adjust_group_counts(
        &mut self,
        cluster: &Cluster,
        placed: &PlacedVm,
        position: u32,
        by: i64,
    ) {
        for group in &placed.vm.groups {
            if let Some(bucket) = cluster.bucket(*group, position) {
                *self.counts.entry((*group, bucket)).or_default() +=
                    by * cluster.group(*group).amount(placed.vm.class);
            }
        }
    }
}

impl Cluster {
    /// Computes the restart plan for losing the `lost` hosts. Returns each of their VMs in restart
    /// order with its target host, or `None` if no host fits.
    #[must_use]
    pub fn restart_plan(&self, lost: &[Slot]) -> Vec<(Handle, Option<Slot>)> {
        let mut lost: Vec<u32> = lost.iter().map(|slot| self.ring.position(*slot)).collect();
        lost.sort_unstable();
        lost.dedup();
        let slot =
            |step: &RestartStep| (step.target != NOWHERE).then(|| self.ring.slot(step.target));
        let steps = self.steps(&lost, &mut Scratch::default());
        steps.iter().map(|step| (step.vm, slot(step))).collect()
    }

    /// Computes the restart plan for losing the hosts at the ring positions `lost`, which must be
    /// distinct. Returns one step per VM.
    pub(super) fn steps(&self, lost: &[u32], scratch: &mut Scratch) -> Vec<RestartStep> {
        scratch.clear(self.hosts());
        let order = self.restart_order(lost);
        for rank in order.iter().filter(|_| lost.iter().any(|home| self.grouped(*home))) {
            let placed = self.expect_placed(rank.vm);
            scratch.adjust_group_counts(self, placed, placed.home, -1);
        }
        let mut steps = Vec::with_capacity(order.len());
        let mut previous: Option<(&PlacedVm, u32)> = None;
        for RestartRank { vm, .. } in order {
            let placed = self.expect_placed(vm);
            // Loads and counts only grow, so a host that has refused an identical VM refuses this one.
            let ranges = match previous.filter(|(other, _)| other.vm == placed.vm) {
                Some((_, target)) => self.ring.rest(placed.entry, target),
                None => self.ring.search_order(placed.entry),
            };
            let found = self.find_in(ranges, placed, lost, scratch);
            previous = Some((placed, found.unwrap_or(NOWHERE)));
            let after = found.map(|target| {
                scratch.adjust_group_counts(self, placed, target, 1);
                scratch.charge(placed.vm.demand, target)
            });
            steps.push(RestartStep {
                vm,
                target: found.unwrap_or(NOWHERE),
                serial: placed.serial,
                entry: placed.entry,
                after: after.unwrap_or(CpuMemory::NONE),
            });
        }
        steps
    }

    /// Returns the first host in the VM's search order that can take the VM in addition to the
    /// restarts planned so far.
    pub(super) fn find(&self, placed: &PlacedVm, lost: &[u32], scratch: &Scratch) -> Option<u32> {
        self.find_in(self.ring.search_order(placed.entry), placed, lost, scratch)
    }

    fn find_in(
        &self,
        ranges: RingRanges,
        placed: &PlacedVm,
        lost: &[u32],
        scratch: &Scratch,
    ) -> Option<u32> {
        let allowed = self.allowed(placed.vm.class);
        for (mut from, to) in ranges {
            while let Some(position) = self.capacity_tree.first(from, to, placed.vm.demand) {
                // Find a host that both has free capacity and is allowed for the VM. If the next
                // host with capacity is not allowed, resume the capacity search at the next allowed
                // host.
                let next = allowed.map_or(position, |allowed| allowed.next(position));
                if next > position {
                    from = next;
                    continue;
                }
                if self.accepts(position, placed, scratch) && !lost.contains(&position) {
                    return Some(position);
                }
                from = position + 1;
            }
        }
        None
    }

    fn accepts(&self, position: u32, placed: &PlacedVm, scratch: &Scratch) -> bool {
        let Some(free) = self.free(position) else { return false };
        free.covers(scratch.load[position as usize].plus(placed.vm.demand))
            && placed
                .vm
                .groups
                .iter()
                .all(|group| self.has_room_in(*group, position, placed, scratch))
    }

    pub(super) fn has_room_in(
        &self,
        group: u32,
        position: u32,
        placed: &PlacedVm,
        scratch: &Scratch,
    ) -> bool {
        let Some(bucket) = self.bucket(group, position) else { return false };
        let planned = scratch.counts.get(&(group, bucket)).copied().unwrap_or(0);
        let group = self.group(group);
        group.count(bucket) + planned + group.amount(placed.vm.class) <= group.limit_in(bucket)
    }
}
