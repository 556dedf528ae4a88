//! Moves one VM off its host, with a journal so that moves can be undone.
//!
//! A VM either takes free capacity or displaces other VMs from its target, whichever costs less.
//! The cost is the worth that free capacity loses, plus [`MOVE_COST`] for each move. Displaced VMs
//! move first, so every move fits when it is applied.

use super::super::free_capacity::{FreeCapacityIndex, key};
use super::super::{Guide, Settings};
use super::{Budget, HostRow, Move, VmRow};
use berth_model::Resources;
use std::collections::BTreeMap;

/// The cost of one migration, on a scale where an empty host has the value 2^20.
pub const MOVE_COST: i64 = (1 << 20) / 128;
/// The estimated extra cost of displacing a VM that must displace others in turn.
const CHAIN_COST: i64 = 8 * MOVE_COST;
/// Maximum number of VMs that one VM may displace.
const DISPLACED_MAX: usize = 16;
/// Maximum number of target hosts on which a displacement is tried for one VM.
const TARGETS_MAX: usize = 4;
/// Maximum number of host and VM entries that one plan may examine while searching for
/// displacements and exchanges. After that, VMs only move to free capacity.
const WORK_MAX: usize = 10_000_000;

/// The state of the hosts and VMs after the moves planned so far.
pub struct Packer<'a, A> {
    pub hosts: &'a [HostRow],
    pub vms: &'a [VmRow],
    pub settings: &'a Settings,
    guide: &'a Guide,
    allowed: A,
    /// Free capacity of the hosts. A host accepts no VMs while VMs are being moved off it.
    pub free_capacity: FreeCapacityIndex,
    /// The host of each VM.
    pub at: Vec<usize>,
    /// The VMs on each host that have not moved, sorted by allocated resources.
    pub on: Vec<Vec<usize>>,
    /// The number of VMs that moved to each host.
    pub arrivals: Vec<usize>,
    pub journal: Vec<Move>,
    /// How much the planned moves have increased the value that the packing cost model assigns to
    /// all hosts' free capacity.
    pub gained: i64,
    /// Number of VM displacements that may still be tried for the current host evacuation or VM
    /// exchange.
    pub attempts_left: u32,
    budget: Budget,
    work: usize,
    /// The host at which the next search for VMs to displace starts.
    cursor: usize,
}

/// A set of VMs whose removal from `host` frees enough capacity for another VM.
struct Displacement {
    cost: i64,
    host: usize,
    vms: Vec<usize>,
}

/// The two best target hosts for each VM size (CPU, memory), ignoring placement rules. Two are
/// cached because the VM to move may already be on the best host.
type DirectTargets = BTreeMap<(u64, u64), [Option<usize>; 2]>;

impl<'a, A: Fn(usize, usize, &[usize]) -> bool> Packer<'a, A> {
    pub fn new(
        hosts: &'a [HostRow],
        vms: &'a [VmRow],
        budget: Budget,
        guide: &'a Guide,
        settings: &'a Settings,
        allowed: A,
    ) -> Self {
        let mut on = vec![Vec::new(); hosts.len()];
        let mut used: Vec<Resources> = hosts.iter().map(|host| host.held).collect();
        for (vm, row) in vms.iter().enumerate() {
            if let Some(host) = on.get_mut(row.host) {
                host.push(vm);
                used[row.host] = used[row.host] + row.charge;
            }
        }
        on.iter_mut().for_each(|on| on.sort_by_key(|&vm| key(vms[vm].charge)));
        let free_capacity = FreeCapacityIndex::new(hosts.iter().zip(used).map(|(row, used)| {
            let is_over = excess(used, row.limit) != Resources::default();
            // Empty hosts accept no VMs, since the goal is to reduce the number of hosts in use.
            (excess(row.limit, used), row.may_receive && !is_over && used != Resources::default())
        }));
        Packer {
            hosts,
            vms,
            settings,
            guide,
            allowed,
            free_capacity,
            at: vms.iter().map(|row| row.host).collect(),
            on,
            arrivals: vec![0; hosts.len()],
            journal: Vec::new(),
            gained: 0,
            attempts_left: 0,
            budget,
            work: WORK_MAX,
            cursor: 0,
        }
    }

    /// Moves `vm` off its host, which must already be closed to new VMs. Displacements nest up to
    /// `depth` levels. On failure, returns false and changes nothing.
    pub fn relocate(&mut self, vm: usize, depth: u32) -> bool {
        if self.is_budget_spent() {
            return false;
        }
        let charge = self.vms[vm].charge;
        let direct =
            self.free_capacity.best(self.guide, charge, |to| (self.allowed)(vm, to, &self.at));
        let direct_cost = direct.map_or(i64::MAX, |to| self.cost_at(to, charge));
        if depth > 0 && direct_cost > self.price(charge) + 2 * MOVE_COST {
            for displacement in self.displacements(vm, depth, direct_cost) {
                if self.displace(vm, &displacement, depth) {
                    return true;
                }
            }
        }
        direct.is_some_and(|to| self.apply_move(vm, to))
    }

    fn displace(&mut self, vm: usize, displacement: &Displacement, depth: u32) -> bool {
        let Some(attempts_left) = self.attempts_left.checked_sub(1) else { return false };
        self.attempts_left = attempts_left;
        let (start, to) = (self.journal.len(), displacement.host);
        self.free_capacity.close(to);
        let has_room = displacement.vms.iter().all(|&other| self.relocate(other, depth - 1));
        self.free_capacity.open(to);
        // Check the placement rules again, because moving the displaced VMs may have changed
        // whether `vm` is allowed on `to`.
        let moved = has_room && (self.allowed)(vm, to, &self.at) && self.apply_move(vm, to);
        if !moved {
            self.undo(start);
        }
        moved
    }

    /// Scans the hosts after `cursor` for sets of VMs that could move away to free capacity for
    /// `vm`. Returns the cheapest sets with an estimated cost below `limit`.
    fn displacements(&mut self, vm: usize, depth: u32, limit: i64) -> Vec<Displacement> {
        let (mut found, mut targets) = (Vec::new(), DirectTargets::new());
        for _ in 0..self.hosts.len().min(self.settings.neighbours as usize) {
            self.cursor = (self.cursor + 1) % self.hosts.len();
            let (host, known) = (self.cursor, targets.len());
            if self.work > 0 && self.free_capacity.is_open(host) {
                found.extend(self.displacement(host, self.vms[vm].charge, depth, &mut targets));
            }
            if !self.spend(
                1 + self.on[host].len() + (targets.len() - known) * self.free_capacity.distinct(),
            ) {
                break;
            }
        }
        found.retain(|one| one.cost < limit);
        found.sort_by_key(|one| (one.cost, one.host));
        let allowed = found.into_iter().filter(|one| (self.allowed)(vm, one.host, &self.at));
        allowed.take(TARGETS_MAX).collect()
    }

    /// Greedily picks VMs to displace so that `charge` fits on `host`, preferring the VMs that free
    /// the most missing capacity per cost.
    fn displacement(
        &self,
        host: usize,
        charge: Resources,
        depth: u32,
        targets: &mut DirectTargets,
    ) -> Option<Displacement> {
        let mut candidates: Vec<(Resources, i64, &[usize])> = Vec::new();
        let movable: Vec<usize> = self.movable_on(host).collect();
        for same_shape in movable.chunk_by(|&a, &b| self.vms[a].charge == self.vms[b].charge) {
            let other = self.vms[same_shape[0]].charge;
            // Do not displace a VM that has at least as much CPU and memory as the incoming VM,
            // because it would be at least as hard to place.
            if excess(charge, other) == Resources::default() {
                continue;
            }
            let best = targets.entry(key(other)).or_insert_with(|| {
                let first = self.free_capacity.best(self.guide, other, |_| true);
                [first, self.free_capacity.best(self.guide, other, |to| Some(to) != first)]
            });
            let direct =
                best.iter().flatten().find(|to| **to != host).map(|to| self.cost_at(*to, other));
            let chained = (depth > 1).then(|| self.price(other) + CHAIN_COST);
            candidates.extend(direct.or(chained).map(|cost| (other, cost, same_shape)));
        }
        let (mut free, mut vms) = (self.free_capacity.free(host), Vec::new());
        let mut cost = self.worth(free) + MOVE_COST;
        while excess(charge, free) != Resources::default() {
            let shortfall = excess(charge, free);
            let left = candidates.iter_mut().filter(|offer| !offer.2.is_empty());
            let (other, other_cost, same_shape) = left.max_by_key(|(other, cost, _)| {
                let covered = share(other.cpu.min(shortfall.cpu).0, shortfall.cpu.0)
                    + share(other.memory.min(shortfall.memory).0, shortfall.memory.0);
                (covered << 20) / cost.unsigned_abs().max(1)
            })?;
            if vms.len() == DISPLACED_MAX {
                return None;
            }
            vms.push(*same_shape.split_off_first()?);
            (free, cost) = (free + *other, cost + *other_cost);
        }
        cost -= self.worth(free - charge);
        (!vms.is_empty()).then_some(Displacement { cost, host, vms })
    }

    /// Adds to the plan a move that is known to fit on host `to`. Returns false if the move would
    /// exceed the budget of migrations or migrated memory.
    fn apply_move(&mut self, vm: usize, to: usize) -> bool {
        let VmRow { host: from, memory, .. } = self.vms[vm];
        if self.is_budget_spent() || memory > self.budget.memory {
            return false;
        }
        self.budget = Budget { moves: self.budget.moves - 1, memory: self.budget.memory - memory };
        self.on[from].retain(|other| *other != vm);
        self.arrivals[to] += 1;
        self.transfer(vm, from, to);
        self.journal.push(Move { vm, from, to, memory });
        true
    }

    /// Undoes all moves from position `start` of the journal.
    pub fn undo(&mut self, start: usize) {
        for Move { vm, from, to, memory } in self.journal.split_off(start).into_iter().rev() {
            self.budget =
                Budget { moves: self.budget.moves + 1, memory: self.budget.memory + memory };
            self.on[from].push(vm);
            self.on[from].sort_by_key(|&vm| (key(self.vms[vm].charge), vm));
            self.arrivals[to] -= 1;
            self.transfer(vm, to, from);
        }
    }

    fn transfer(&mut self, vm: usize, from: usize, to: usize) {
        let worth =
            |it: &Self| it.worth(it.free_capacity.free(from)) + it.worth(it.free_capacity.free(to));
        self.gained -= worth(self);
        self.free_capacity.give(from, self.vms[vm].charge);
        self.free_capacity.take(to, self.vms[vm].charge);
        self.gained += worth(self);
        self.at[vm] = to;
    }

    /// Counts examined host and VM entries against [`WORK_MAX`]. Returns whether the search may
    /// continue.
    pub fn spend(&mut self, rows: usize) -> bool {
        self.work = self.work.saturating_sub(rows);
        self.work > 0
    }

    pub fn is_budget_spent(&self) -> bool {
        self.budget.moves == 0
    }

    pub fn movable_on(&self, host: usize) -> impl Iterator<Item = usize> {
        let may_give = self.hosts[host].may_give;
        self.on[host].iter().copied().filter(move |&vm| may_give && self.vms[vm].movable)
    }

    /// The larger of the CPU and memory fractions of `host` that `charge` uses, in millionths.
    pub fn dominant_share(&self, charge: Resources, host: usize) -> u64 {
        let limit = self.hosts[host].limit;
        share(charge.cpu.0, limit.cpu.0).max(share(charge.memory.0, limit.memory.0))
    }

    pub fn worth(&self, free: Resources) -> i64 {
        self.guide.worth(free).into()
    }

    pub fn price(&self, charge: Resources) -> i64 {
        self.guide.price(charge).map_or_else(|| self.worth(charge), i64::from)
    }

    fn cost_at(&self, host: usize, charge: Resources) -> i64 {
        let free = self.free_capacity.free(host);
        self.worth(free) - self.worth(free - charge) + MOVE_COST
    }
}

/// Returns by how much `amount` exceeds `limit` in each dimension.
fn excess(amount: Resources, limit: Resources) -> Resources {
    Resources {
        cpu: amount.cpu.saturating_sub(limit.cpu),
        memory: amount.memory.saturating_sub(limit.memory),
    }
}

/// Returns `part / whole` in millionths.
fn share(part: u64, whole: u64) -> u64 {
    let share = (u128::from(part) * 1_000_000).checked_div(u128::from(whole)).unwrap_or(0);
    u64::try_from(share).unwrap_or(u64::MAX)
}
