//! Improves a balancing plan without adding moves.
//!
//! Guarantees: every change lowers the spread, or drops a move and keeps the spread acceptable. A
//! container VM joins the plan only as a replacement for another. The final state respects the
//! hosts' flags and capacity.
//!
//! Does not: order the moves (see `schedule`).
//!
//! The greedy search chose each move as the best at that point, but later moves can make it a poor
//! choice: an idle target fills up, or moving a large container VM makes an earlier small move
//! unnecessary. This local search tries four changes: pick another target, swap two targets, move
//! another container VM of the same host instead, or drop the move.

use super::search::{DimensionWeights, MoveSearch};
use super::state::BalanceState;

/// Improves the VM placement in `state`. `target_spread` is the highest acceptable imbalance,
/// multiplied by the number of hosts.
pub fn refine(
    state: &mut BalanceState<'_>,
    search: &MoveSearch<'_>,
    target_spread: u64,
    allowed: &impl Fn(usize, usize, &[usize]) -> bool,
) {
    let mut refiner = Refiner { state, search, allowed };
    for _ in 0..search.settings().passes {
        let before = (refiner.moved().len(), refiner.state.spread());
        refiner.retarget();
        refiner.exchange();
        refiner.substitute();
        refiner.drop_needless(target_spread);
        if (refiner.moved().len(), refiner.state.spread()) == before {
            break;
        }
    }
}

struct Refiner<'s, 'a, 'b, A> {
    state: &'s mut BalanceState<'a>,
    search: &'b MoveSearch<'b>,
    allowed: &'b A,
}

impl<A: Fn(usize, usize, &[usize]) -> bool> Refiner<'_, '_, '_, A> {
    /// Returns the container VMs that the plan moves off their original host.
    fn moved(&self) -> Vec<usize> {
        (0..self.state.vms.len())
            .filter(|&vm| self.state.at[vm] != self.state.vms[vm].host)
            .collect()
    }

    fn is_allowed(&self, vm: usize) -> bool {
        let host = self.state.at[vm];
        host == self.state.vms[vm].host
            || (self.state.hosts[host].may_receive && (self.allowed)(vm, host, &self.state.at))
    }

    /// Looks for a better target host for each moved container VM.
    fn retarget(&mut self) {
        for vm in self.moved() {
            let current_spread = self.state.spread();
            let mut best: Option<(u64, usize)> = None;
            for to in 0..self.state.hosts.len() {
                if to == self.state.vms[vm].host || !self.state.may_move(vm, to) {
                    continue;
                }
                let after = self.state.spread_after(vm, to);
                if after < best.map_or(current_spread, |(least, _)| least)
                    && (self.allowed)(vm, to, &self.state.at)
                {
                    best = Some((after, to));
                }
            }
            if let Some((_, to)) = best {
                self.state.shift(vm, to);
            }
        }
    }

    /// Swaps the target hosts of pairs of moved container VMs where that lowers the imbalance. A
    /// cheap estimate rules out nearly all pairs first.
    fn exchange(&mut self) {
        let moved = self.moved();
        let mut weights = DimensionWeights::of(self.state);
        for (place, &one) in moved.iter().enumerate() {
            for &other in &moved[place + 1..] {
                let (here, there) = (self.state.at[one], self.state.at[other]);
                if here == there
                    || there == self.state.vms[one].host
                    || here == self.state.vms[other].host
                    || self.estimate_exchange(&weights, one, other) >= 0
                {
                    continue;
                }
                if self.try_shifts([(one, there), (other, here)]) {
                    weights = DimensionWeights::of(self.state);
                }
            }
        }
    }

    /// Estimates the increase in imbalance from swapping two VMs' target hosts. Negative is an
    /// improvement.
    fn estimate_exchange(&self, weights: &DimensionWeights, one: usize, other: usize) -> i128 {
        let change = |host: usize, removed: usize, added: usize| {
            let reciprocal = self.state.reciprocals[host];
            let removed = reciprocal.shares(self.state.vms[removed].load);
            let added = reciprocal.shares(self.state.vms[added].load);
            weights.swapping(self.state.shares[host], removed, added)
        };
        change(self.state.at[one], one, other) + change(self.state.at[other], other, one)
    }

    /// For each container VM that the plan moves, tries moving another VM from the same source host
    /// instead.
    fn substitute(&mut self) {
        for vm in self.moved() {
            let (home, target) = (self.state.vms[vm].host, self.state.at[vm]);
            for other in self.state.on[home].clone() {
                let stays = self.state.vms[other].host == home && self.state.may_leave(other);
                let costs_more = self.search.cost(other) > self.search.cost(vm);
                if stays && !costs_more && self.try_shifts([(vm, home), (other, target)]) {
                    break;
                }
            }
        }
    }

    /// Applies two (VM, target host) moves if together they lower the load imbalance and respect
    /// host capacity and placement rules. Returns whether they were applied.
    fn try_shifts(&mut self, shifts: [(usize, usize); 2]) -> bool {
        let before = self.state.spread();
        let previous = shifts.map(|(vm, _)| (vm, self.state.at[vm]));
        for (vm, to) in shifts {
            self.state.shift(vm, to);
        }
        let legal = self.state.spread() < before
            && shifts.iter().all(|&(vm, to)| self.state.is_within_limit(to) && self.is_allowed(vm));
        if !legal {
            for (vm, to) in previous {
                self.state.shift(vm, to);
            }
        }
        legal
    }

    /// Drops planned moves that reduce the imbalance too little to justify a migration. Also drops
    /// the least useful moves for as long as the imbalance times the number of hosts stays within
    /// `target_spread`.
    fn drop_needless(&mut self, target_spread: u64) {
        loop {
            let current_spread = self.state.spread();
            let mut best: Option<(u64, usize)> = None;
            for vm in self.moved() {
                let home = self.state.vms[vm].host;
                if !self.state.fits(vm, home) {
                    continue;
                }
                let after = self.state.spread_after(vm, home);
                let gain_below_cost = current_spread.saturating_add(self.search.cost(vm)) > after;
                if (after <= target_spread || gain_below_cost)
                    && best.is_none_or(|(least, _)| after < least)
                {
                    best = Some((after, vm));
                }
            }
            let Some((_, vm)) = best else { return };
            let home = self.state.vms[vm].host;
            self.state.shift(vm, home);
        }
    }
}
