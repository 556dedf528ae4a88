//! Orders planned moves so that each target has free capacity when its move runs.
//!
//! Guarantees: each returned move is legal after the earlier moves. The result is `None` if moves
//! wait for each other in a cycle. The caller then keeps the order in which it found the moves.
//!
//! Does not: break a cycle through a third host, which would cost an extra move.

use super::plan::Move;
use super::search::MoveSearch;
use super::state::BalanceState;

/// Orders the moves that take `state` to `goal`, the final host of each container VM. Among the
/// moves that fit on their target host, the move that reduces the imbalance most goes first.
pub fn schedule(
    mut state: BalanceState<'_>,
    goal: &[usize],
    search: &MoveSearch<'_>,
    allowed: &impl Fn(usize, usize, &[usize]) -> bool,
) -> Option<Vec<Move>> {
    let mut waiting: Vec<usize> = (0..goal.len()).filter(|&vm| goal[vm] != state.at[vm]).collect();
    let mut moves = Vec::with_capacity(waiting.len());
    while !waiting.is_empty() {
        let before = state.spread();
        let next = waiting
            .iter()
            .enumerate()
            .filter(|&(_, &vm)| state.fits(vm, goal[vm]))
            .map(|(index, &vm)| (state.spread_after(vm, goal[vm]), vm, index))
            .filter(|&(_, vm, _)| allowed(vm, goal[vm], &state.at))
            .min()?;
        let (after, vm, index) = next;
        moves.push(Move {
            vm,
            from: state.at[vm],
            to: goal[vm],
            gain: i128::from(before).saturating_sub(i128::from(after)) as i64,
            cost: search.cost(vm),
        });
        state.shift(vm, goal[vm]);
        waiting.swap_remove(index);
    }
    Some(moves)
}
