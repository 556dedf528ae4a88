//! The background consolidation plan: which container VMs to migrate so that hosts become empty.
//!
//! Two steps alternate until the budget is spent:
//!
//! 1. *Emptying* moves every VM off a host, the cheapest host first, or leaves the host unchanged.
//! 2. *Exchanges* free stranded capacity, such as idle CPUs on a host without free memory. They
//!    move hosts toward the fill patterns of the guide's linear programme, which waste nothing at
//!    its prices. A plan has exchanges only if it empties more hosts with them.
//!
//! In both steps, a VM may displace other VMs from its target; see `relocation`.
//!
//! Guarantees: in the returned order, every move fits and is allowed. No container VM moves twice,
//! and no empty host is filled. The moves and their memory stay within the budget. The result is
//! deterministic.
//!
//! Does not: balance load, or handle a move that is rejected later (the caller plans again).
//!
//! Sources: server consolidation by least-cost emptying (Beloglazov and Buyya, "Energy Efficient
//! Allocation of Virtual Machines in Cloud Data Centers", 2010); making room by ejection chains
//! (Glover, "Ejection Chains, Reference Structures and Alternating Path Methods", 1996).

mod relocation;

use super::Settings;
use super::free_capacity::key;
use super::guide::Guide;
use berth_model::{Bytes, Resources};
use relocation::{MOVE_COST, Packer};
use std::cmp::Reverse;

/// A host, identified by its index in the slice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HostRow {
    /// Allocatable CPU and memory, after overcommit and reserves.
    pub limit: Resources,
    /// Resources allocated on the host to anything that has no [`VmRow`].
    pub held: Resources,
    /// Whether container VMs may be moved off this host.
    pub may_give: bool,
    pub may_receive: bool,
}

/// One container VM on a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VmRow {
    pub host: usize,
    pub charge: Resources,
    /// Amount of memory that a live migration must copy.
    pub memory: Bytes,
    pub movable: bool,
}

/// Limits on the migrations in one plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Budget {
    pub moves: u32,
    /// Maximum total memory of all migrated VMs.
    pub memory: Bytes,
}

/// One live migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Move {
    pub vm: usize,
    pub from: usize,
    pub to: usize,
    pub memory: Bytes,
}

/// A sequence of migrations, each of which fits after the earlier migrations, and the hosts that
/// the sequence empties.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    pub moves: Vec<Move>,
    pub emptied: Vec<usize>,
}

/// Plans migrations that empty hosts, within `budget`. `allowed(vm, host, at)` returns whether the
/// rules let `vm` move to `host` while each container VM `v` is on host `at[v]`.
pub fn plan_moves(
    hosts: &[HostRow],
    vms: &[VmRow],
    budget: Budget,
    guide: &Guide,
    settings: &Settings,
    allowed: impl Fn(usize, usize, &[usize]) -> bool,
) -> Plan {
    let [plain, exchanging] = [false, true].map(|exchanges| {
        Packer::new(hosts, vms, budget, guide, settings, &allowed).plan(exchanges)
    });
    if exchanging.emptied.len() > plain.emptied.len() { exchanging } else { plain }
}

/// VMs to move next because they leave CPU or memory on their host unusable. The VM that wastes
/// most is last.
#[derive(Default)]
struct ExchangeQueue {
    vms: Vec<usize>,
    /// Number of moves planned when the queue was last filled. The queue is refilled only after
    /// that number has changed.
    filled_at: Option<usize>,
}

impl<A: Fn(usize, usize, &[usize]) -> bool> Packer<'_, A> {
    fn plan(mut self, exchanges: bool) -> Plan {
        let (mut emptied, mut committed_moves, mut failures) = (Vec::new(), 0, 0);
        let (mut queue, mut consumed) = (ExchangeQueue::default(), 0);
        for host in self.candidates() {
            if failures >= self.settings.tries || self.is_budget_spent() {
                break;
            }
            let host_worth = self.worth(self.hosts[host].limit);
            if exchanges {
                // First move the VMs that leave CPU or memory on their hosts unusable. These moves
                // need free capacity too, so make them before emptying a host uses it up.
                self.exchange(&mut queue, consumed + host_worth * 3 / 2);
            }
            // Skip a host that has received VMs, because no VM may move twice.
            if self.arrivals[host] > 0 {
                continue;
            }
            if self.empty(host) {
                (failures, committed_moves) = (0, self.journal.len());
                emptied.push(host);
            } else {
                failures += 1;
            }
            consumed += host_worth;
        }
        self.journal.truncate(committed_moves);
        Plan { moves: self.journal, emptied }
    }

    /// Returns the hosts that consolidation could empty, starting with the host that is cheapest to
    /// empty.
    fn candidates(&self) -> Vec<usize> {
        let can_empty = |&host: &usize| {
            let (row, on) = (&self.hosts[host], &self.on[host]);
            row.may_give
                && row.held == Resources::default()
                && !on.is_empty()
                && on.iter().all(|&vm| self.vms[vm].movable)
        };
        let mut candidates: Vec<usize> = (0..self.hosts.len()).filter(can_empty).collect();
        candidates.sort_by_cached_key(|&host| {
            let rows = || self.on[host].iter().map(|&vm| &self.vms[vm]);
            let cost: i64 = rows().map(|row| self.price(row.charge) + MOVE_COST).sum();
            (cost, rows().map(|row| row.memory).sum::<Bytes>())
        });
        candidates
    }

    /// Moves all VMs off `host` and returns true, or changes nothing and returns false.
    fn empty(&mut self, host: usize) -> bool {
        let (start, was_open) = (self.journal.len(), self.free_capacity.is_open(host));
        self.free_capacity.close(host);
        self.attempts_left = self.settings.looks;
        let mut vms = self.on[host].clone();
        vms.sort_by_key(|&vm| (Reverse(self.dominant_share(self.vms[vm].charge, host)), vm));
        let is_empty = vms.into_iter().all(|vm| self.relocate(vm, self.settings.chain));
        if !is_empty {
            self.undo(start);
            if was_open {
                self.free_capacity.open(host);
            }
        }
        is_empty
    }

    /// Exchanges VMs between hosts to make unusable free capacity usable. Stops when the cost
    /// model's value of all free capacity has grown by `wanted`, or when no useful exchange
    /// remains.
    fn exchange(&mut self, queue: &mut ExchangeQueue, wanted: i64) {
        while self.gained < wanted {
            let filled_at = Some(self.journal.len());
            if queue.vms.is_empty() && queue.filled_at != filled_at {
                *queue = ExchangeQueue { vms: self.stranding_vms(), filled_at };
            }
            let Some(vm) = queue.vms.pop() else { return };
            let host = self.vms[vm].host;
            if self.at[vm] != host || self.stranded_by(vm) <= MOVE_COST {
                continue;
            }
            let (start, gained) = (self.journal.len(), self.gained);
            self.free_capacity.close(host);
            self.attempts_left = self.settings.looks;
            self.relocate(vm, self.settings.chain);
            self.free_capacity.open(host);
            if self.gained - gained <= MOVE_COST * (self.journal.len() - start) as i64 {
                self.undo(start);
            }
        }
    }

    /// Returns the VMs that leave CPU or memory on their host unusable, one per VM size and host.
    /// The VM that wastes most is last.
    fn stranding_vms(&mut self) -> Vec<usize> {
        if !self.spend(self.vms.len()) {
            return Vec::new();
        }
        let mut found = Vec::new();
        for host in (0..self.hosts.len()).filter(|&host| self.free_capacity.is_open(host)) {
            let mut vms: Vec<usize> = self.movable_on(host).collect();
            vms.dedup_by_key(|vm| key(self.vms[*vm].charge));
            found.extend(vms.into_iter().map(|vm| (Reverse(self.stranded_by(vm)), vm)));
        }
        found.retain(|(stranded, _)| stranded.0 > MOVE_COST);
        found.sort_unstable();
        found.into_iter().rev().map(|(_, vm)| vm).collect()
    }

    /// Returns how much capacity `vm` wastes on its host: the value that the host's free capacity
    /// would gain without the VM, minus the VM's own value in the cost model. Returns zero for a
    /// host's only VM, which [`Self::empty`] handles.
    fn stranded_by(&self, vm: usize) -> i64 {
        let VmRow { host, charge, .. } = self.vms[vm];
        if self.on[host].len() + self.arrivals[host] < 2 {
            return 0;
        }
        let free = self.free_capacity.free(host);
        self.worth(free + charge) - self.worth(free) - self.price(charge)
    }
}

#[cfg(test)]
mod tests;
