//! Finds the single move with the largest gain.
//!
//! Guarantees: the result is the legal move with the largest estimated gain net of cost, among the
//! moves whose exact gain covers their cost. It is `None` only if there is no such move. Ties are
//! broken by the lowest container VM index, then the lowest host index.
//!
//! Does not: look two moves ahead.
//!
//! Let x and y be the source's and the target's deviations from the mean. If the source loses a
//! share a and the target gains a share b, the sum of squares changes by a² − 2ax + b² + 2by. To
//! first order, the standard deviation changes by that amount divided by twice the deviation. Moves
//! are ranked by this estimate. Two upper bounds prune VMs before all hosts are scanned. The first
//! assumes a target with the lowest load of any host in each dimension. The second uses only the
//! few Pareto-optimal hosts. Branch and bound, best bound first, then evaluates only a handful of
//! container VMs out of thousands.

use super::settings::Settings;
use super::state::{BalanceState, HostShares, Reciprocal, cost};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

/// A move of a VM to another host that reduces the imbalance enough to justify the migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BestMove {
    pub vm: usize,
    pub to: usize,
}

/// The inputs of the search for moves that stay constant while one balancing plan is computed.
pub struct MoveSearch<'a> {
    settings: &'a Settings,
    /// Possible target hosts, grouped by host size, so that a VM's load as a fraction of the host
    /// is computed once per size.
    targets_by_size: Vec<(Reciprocal, Vec<usize>)>,
    costs: Vec<u64>,
}

/// Number of fractional bits in the fixed-point values of [`DimensionWeights`].
const WEIGHT_BITS: u32 = 32;

/// How much a change of CPU load and of memory load currently affects the imbalance. Each weight is
/// the derivative of the imbalance with respect to the sum of the hosts' squared utilisations.
pub struct DimensionWeights {
    cpu: i128,
    memory: i128,
    mean: (i64, i64),
}

impl DimensionWeights {
    pub fn of(state: &BalanceState<'_>) -> DimensionWeights {
        DimensionWeights::at_least(state, 1)
    }

    /// Returns weights computed as if the standard deviation of each resource (CPU, memory) were at
    /// least a quarter of the other's, or `None` if it already is. Otherwise a nearly balanced
    /// resource gets a huge weight that penalises every move, however much the move helps the other
    /// resource.
    fn tempered(state: &BalanceState<'_>) -> Option<DimensionWeights> {
        let hosts = state.count().max(1);
        let (cpu, memory) = (state.cpu.spread(hosts), state.memory.spread(hosts));
        let least = cpu.max(memory) / 4;
        (cpu.min(memory) < least).then(|| DimensionWeights::at_least(state, least))
    }

    fn at_least(state: &BalanceState<'_>, least: u64) -> DimensionWeights {
        let hosts = state.count().max(1);
        let weight =
            |spread: u64| (i128::from(hosts) << WEIGHT_BITS) / i128::from(2 * spread.max(least));
        DimensionWeights {
            cpu: weight(state.cpu.spread(hosts)),
            memory: weight(state.memory.spread(hosts)),
            mean: ((state.cpu.shares / hosts) as i64, (state.memory.shares / hosts) as i64),
        }
    }

    /// Estimates the increase in imbalance, times the number of hosts and 2^32, when `host`
    /// replaces the load `removed` with `added`. Ignores the change of the mean load.
    pub fn swapping(&self, host: HostShares, removed: HostShares, added: HostShares) -> i128 {
        let cpu = swaps(host.cpu, removed.cpu, added.cpu, self.mean.0);
        let memory = swaps(host.memory, removed.memory, added.memory, self.mean.1);
        self.cpu * i128::from(cpu) + self.memory * i128::from(memory)
    }

    /// Estimates the decrease in imbalance when a host with load `x` loses the load `a`.
    fn giving(&self, x: HostShares, a: HostShares) -> i128 {
        let cpu = gives(x.cpu, a.cpu, self.mean.0);
        let memory = gives(x.memory, a.memory, self.mean.1);
        self.cpu * i128::from(cpu) + self.memory * i128::from(memory)
    }

    /// Estimates the increase in imbalance when a host with load `y` receives the load `b`.
    fn receiving(&self, y: HostShares, b: HostShares) -> i128 {
        let cpu = receives(y.cpu, b.cpu, self.mean.0);
        let memory = receives(y.memory, b.memory, self.mean.1);
        self.cpu * i128::from(cpu) + self.memory * i128::from(memory)
    }
}

fn gives(x: u64, a: u64, mean: i64) -> i64 {
    let (x, a) = (x as i64 - mean, a as i64);
    a.saturating_mul(2 * x - a)
}

fn receives(y: u64, b: u64, mean: i64) -> i64 {
    let (y, b) = (y as i64 - mean, b as i64);
    b.saturating_mul(2 * y + b)
}

fn swaps(x: u64, removed: u64, added: u64, mean: i64) -> i64 {
    let (x, change) = (x as i64 - mean, added as i64 - removed as i64);
    change.saturating_mul(2 * x + change)
}

impl<'a> MoveSearch<'a> {
    pub fn new(state: &BalanceState<'_>, settings: &'a Settings) -> MoveSearch<'a> {
        let costs = state
            .vms
            .iter()
            .map(|vm| cost(vm.memory, settings.cost_per_move, settings.cost_per_gib))
            .collect();
        MoveSearch { settings, targets_by_size: targets_by_size(state), costs }
    }

    pub fn cost(&self, vm: usize) -> u64 {
        self.costs[vm]
    }

    pub fn settings(&self) -> &Settings {
        self.settings
    }

    /// Returns the VM move with the best reduction of the imbalance, among the moves that justify
    /// their migration cost. The rule check `allowed` runs last, so only for a few candidates.
    pub fn best(
        &self,
        state: &BalanceState<'_>,
        allowed: &impl Fn(usize, usize, &[usize]) -> bool,
    ) -> Option<BestMove> {
        let best_by = |weights: DimensionWeights| self.best_by(state, weights, allowed);
        best_by(DimensionWeights::of(state)).or_else(|| best_by(DimensionWeights::tempered(state)?))
    }

    fn best_by(
        &self,
        state: &BalanceState<'_>,
        weights: DimensionWeights,
        allowed: &impl Fn(usize, usize, &[usize]) -> bool,
    ) -> Option<BestMove> {
        let idlest: Vec<[HostShares; 1]> =
            self.targets_by_size.iter().map(|(_, hosts)| [idlest(state, hosts)]).collect();
        let skylines: Vec<Vec<HostShares>> =
            self.targets_by_size.iter().map(|(_, hosts)| skyline(state, hosts)).collect();
        let bounds: Vec<(i128, Reverse<usize>)> = (0..state.vms.len())
            .filter(|&vm| state.may_leave(vm) && state.hosts[state.at[vm]].may_give)
            .filter_map(|vm| Some((self.bound(state, &weights, &idlest, vm)?, Reverse(vm))))
            .filter(|(bound, _)| *bound > 0)
            .collect();
        // Use a heap instead of sorting all VMs by their best possible gain, because only the first
        // few are evaluated.
        let mut order = BinaryHeap::from(bounds);
        let current_spread = state.spread();
        let mut best: Option<(i128, BestMove)> = None;
        while let Some((bound, Reverse(vm))) = order.pop() {
            let best_gain = best.map_or(0, |(best_gain, _)| best_gain);
            if bound <= best_gain {
                break;
            }
            if self.bound(state, &weights, &skylines, vm).is_none_or(|bound| bound <= best_gain) {
                continue;
            }
            self.target(state, &weights, vm, current_spread, allowed, &mut best);
        }
        best.map(|(_, found)| found)
    }

    /// Returns an upper bound on the reduction of the imbalance, minus the migration cost, from
    /// moving `vm` to any of `targets`. `targets` has one list of host loads per host size.
    fn bound<T: AsRef<[HostShares]>>(
        &self,
        state: &BalanceState<'_>,
        weights: &DimensionWeights,
        targets: &[T],
        vm: usize,
    ) -> Option<i128> {
        let (from, load) = (state.at[vm], state.vms[vm].load);
        let source_gain = weights.giving(state.shares[from], state.reciprocals[from].shares(load));
        let target_penalty = self
            .targets_by_size
            .iter()
            .zip(targets)
            .filter_map(|((reciprocal, _), targets)| {
                let share = reciprocal.shares(load);
                targets.as_ref().iter().map(|target| weights.receiving(*target, share)).min()
            })
            .min()?;
        Some(source_gain - target_penalty - self.weighted_cost(vm))
    }

    fn weighted_cost(&self, vm: usize) -> i128 {
        i128::from(self.costs[vm]) << WEIGHT_BITS
    }

    /// Finds the best target host for `vm`, and stores that move in `best` if it beats the current
    /// best move.
    fn target(
        &self,
        state: &BalanceState<'_>,
        weights: &DimensionWeights,
        vm: usize,
        current_spread: u64,
        allowed: &impl Fn(usize, usize, &[usize]) -> bool,
        best: &mut Option<(i128, BestMove)>,
    ) {
        let (from, load) = (state.at[vm], state.vms[vm].load);
        let source_gain = weights.giving(state.shares[from], state.reciprocals[from].shares(load));
        let base = source_gain - self.weighted_cost(vm);
        for (reciprocal, hosts) in &self.targets_by_size {
            let share = reciprocal.shares(load);
            for &to in hosts {
                let net_gain = base - weights.receiving(state.shares[to], share);
                let least = best.map_or(0, |(best_gain, _)| best_gain);
                if net_gain <= least || to == from || !state.fits(vm, to) {
                    continue;
                }
                if self.gain_covers_cost(state, vm, to, current_spread)
                    && allowed(vm, to, &state.at)
                {
                    *best = Some((net_gain, BestMove { vm, to }));
                }
            }
        }
    }

    /// Returns whether moving `vm` to host `to` reduces the imbalance by at least the migration's
    /// cost. Uses the exact reduction, not the estimate by which moves are ranked.
    fn gain_covers_cost(
        &self,
        state: &BalanceState<'_>,
        vm: usize,
        to: usize,
        current_spread: u64,
    ) -> bool {
        current_spread.saturating_sub(state.spread_after(vm, to)) >= self.costs[vm]
    }
}

/// Returns the lowest CPU utilisation and the lowest memory utilisation among `hosts`, which may
/// come from different hosts.
fn idlest(state: &BalanceState<'_>, hosts: &[usize]) -> HostShares {
    let least = |of: fn(&HostShares) -> u64| {
        hosts.iter().map(|&host| of(&state.shares[host])).min().unwrap_or(0)
    };
    HostShares { cpu: least(|shares| shares.cpu), memory: least(|shares| shares.memory) }
}

/// Returns the Pareto front of the hosts' loads: the loads for which no other host is lower in both
/// CPU and memory. If only balance counts, the best target host for any VM is on this front.
fn skyline(state: &BalanceState<'_>, hosts: &[usize]) -> Vec<HostShares> {
    let mut all: Vec<HostShares> = hosts.iter().map(|&host| state.shares[host]).collect();
    all.sort_unstable_by_key(|shares| (shares.cpu, shares.memory));
    let mut least = u64::MAX;
    all.retain(|shares| {
        let undercuts = shares.memory < least;
        least = least.min(shares.memory);
        undercuts
    });
    all
}

fn targets_by_size(state: &BalanceState<'_>) -> Vec<(Reciprocal, Vec<usize>)> {
    let mut targets_by_size: BTreeMap<Reciprocal, Vec<usize>> = BTreeMap::new();
    for (host, row) in state.hosts.iter().enumerate() {
        if row.may_receive {
            targets_by_size.entry(state.reciprocals[host]).or_default().push(host);
        }
    }
    targets_by_size.into_iter().collect()
}
