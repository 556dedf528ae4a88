//! Builds a balancing plan: picks single moves greedily, refines them as a set, and orders them so
//! that each move fits.
//!
//! The parent module lists the guarantees and sources.
//!
//! Does not: plan anything while the imbalance is within the threshold.

use super::refine::refine;
use super::rows::{HostRow, Imbalance, VmRow};
use super::schedule::schedule;
use super::search::MoveSearch;
use super::settings::Settings;
use super::state::BalanceState;

/// One live migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Move {
    pub vm: usize,
    pub from: usize,
    pub to: usize,
    /// Reduction of the imbalance by this move, in millionths times the number of hosts. Negative
    /// for a move that only frees capacity for a later move.
    pub gain: i64,
    /// Cost of the migration, in the same unit as `gain`.
    pub cost: u64,
}

/// A sequence of live migrations. Each respects host capacity and placement rules once the earlier
/// migrations are done.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    pub moves: Vec<Move>,
    pub before: Imbalance,
    pub after: Imbalance,
}

/// Maximum number of rounds of greedy search followed by refinement.
const ROUNDS: u32 = 4;

/// Plans migrations that balance `hosts`. `allowed(vm, host, at)` returns whether the rules let
/// `vm` move to `host` while each container VM `v` is on host `at[v]`.
pub fn plan(
    hosts: &[HostRow],
    vms: &[VmRow],
    settings: &Settings,
    allowed: impl Fn(usize, usize, &[usize]) -> bool,
) -> Plan {
    let start = BalanceState::new(hosts, vms);
    let before = start.imbalance();
    let unchanged = Plan { moves: Vec::new(), before, after: before };
    if before.sum() <= u64::from(settings.threshold) {
        return unchanged;
    }
    let search = MoveSearch::new(&start, settings);
    let target_spread = u64::from(settings.target).saturating_mul(start.count());
    let mut plan = unchanged;
    // If the refined moves have no order in which each fits on its target host, the plan falls back
    // to the moves of the greedy search, which fit in the order in which they were found.
    let mut state = start.clone();
    for round in 0..ROUNDS {
        let already_planned = plan.moves.len();
        let greedy_moves =
            descend(&mut state, &search, target_spread, settings.moves, already_planned, &allowed);
        if greedy_moves.is_empty() && round > 0 {
            break;
        }
        let mut refined = state.clone();
        refine(&mut refined, &search, target_spread, &allowed);
        match schedule(start.clone(), &refined.at, &search, &allowed) {
            Some(moves) => {
                state = refined;
                plan.moves = moves;
            }
            None => plan.moves.extend(greedy_moves),
        }
    }
    finish_greedily(&mut plan, &mut state, &start, &search, target_spread, &allowed);
    plan.after = state.imbalance();
    plan
}

/// Runs the greedy search for moves once more after the last refinement, so that balancing the
/// resulting placement again finds no further move.
fn finish_greedily(
    plan: &mut Plan,
    state: &mut BalanceState<'_>,
    start: &BalanceState<'_>,
    search: &MoveSearch<'_>,
    target_spread: u64,
    allowed: &impl Fn(usize, usize, &[usize]) -> bool,
) {
    let max_moves = search.settings().moves;
    let greedy_moves = descend(state, search, target_spread, max_moves, plan.moves.len(), allowed);
    if greedy_moves.is_empty() {
        return;
    }
    match schedule(start.clone(), &state.at, search, allowed) {
        Some(moves) => plan.moves = moves,
        None => plan.moves.extend(greedy_moves),
    }
}

/// Applies the best single move repeatedly, until the imbalance times the number of hosts is at
/// most `target_spread`, no move is worth its cost, or the plan has `max_moves` moves.
fn descend(
    state: &mut BalanceState<'_>,
    search: &MoveSearch<'_>,
    target_spread: u64,
    max_moves: u32,
    already_planned: usize,
    allowed: &impl Fn(usize, usize, &[usize]) -> bool,
) -> Vec<Move> {
    let mut moves = Vec::new();
    while already_planned + moves.len() < max_moves as usize && state.spread() > target_spread {
        let Some(found) = search.best(state, allowed) else { break };
        let (from, before) = (state.at[found.vm], state.spread());
        state.shift(found.vm, found.to);
        let gain = i128::from(before) - i128::from(state.spread());
        let cost = search.cost(found.vm);
        moves.push(Move { vm: found.vm, from, to: found.to, gain: gain as i64, cost });
    }
    moves
}
