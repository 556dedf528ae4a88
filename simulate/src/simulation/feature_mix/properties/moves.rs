//! A violated rule must not block a move that makes it no worse, whether an operator requests the
//! move or it repairs another rule. `drains` checks this property for drains.

use crate::simulation::feature_mix::Violation;
use crate::simulation::feature_mix::cell::Cell;
use crate::simulation::feature_mix::coverage::Occasion;
use crate::simulation::feature_mix::oracle::services::may_stop;
use crate::simulation::feature_mix::oracle::{Oracle, Verdict, is_connected};
use berth_model::availability::{HaPolicy, Mobility};
use berth_model::mobility::{Cause, MigrationReason, Move};
use berth_model::{CommandBody, ContainerVm, FeatureLevel, Host, Victim, VmState};
use berth_scheduler_core::fleet::Fleet;
use berth_scheduler_core::mobility::moves_for;
use std::sync::Arc;

/// Moves a random container VM to a random host, as an operator would. Returns the moves that
/// started.
pub fn migrate_by_name(cell: &mut Cell) -> Result<Vec<Move>, Violation> {
    let fleet = Arc::clone(&cell.fleet);
    let running = fleet.containers().filter_map(|vm| Some((vm, running_on(&fleet, vm)?)));
    let Some((vm, from)) = cell.pick(running) else { return Ok(Vec::new()) };
    let Some(to) = cell.pick(fleet.hosts().filter(|to| to.id != from.id)) else {
        return Ok(Vec::new());
    };
    cell.record_coverage(Occasion::Migration, vm.id);
    let oracle = Oracle::new(&fleet).without(&[Victim::ContainerVm(vm.id)]);
    let mut request = oracle.request(vm);
    request.cluster = request.cluster.filter(|_| to.cluster == from.cluster);
    // Require the move to be accepted only if no other migration is in progress. Another migration
    // counts against the concurrency limits, and can keep a volume busy.
    let is_quiet = fleet.migrations().len() == 0 && fleet.volumes().all(|it| it.work().is_none());
    let must_succeed = is_quiet
        && fleet.feature_level() >= FeatureLevel::VIOLATED_RULES
        && fleet.companions(vm.id).len() == 1
        && may_stop(&fleet, vm)
        && oracle.moves(&request, from, to) == Verdict::Yes;
    if must_succeed && !oracle.broken_rules(&request, to).is_empty() {
        cell.count("moves under violated rules");
    }
    match moves_for(&fleet, vm.id, Some(to.id), cell.rng.permille(300)) {
        Ok(moves) => {
            let reason = MigrationReason::new(Cause::Operator, "");
            let migrate = CommandBody::Migrate { moves: moves.clone(), reason };
            let rejected = |why| format!("agreement: apply rejects an operator's move: {why}");
            cell.apply(migrate)?.map(|_| moves).map_err(rejected)
        }
        Err(why) if must_succeed => {
            Err(format!("violated rule: the move to {} makes nothing worse: {why}", to.facts.name))
        }
        Err(_) => Ok(Vec::new()),
    }
}

/// Checks that without faults, an accepted migration completes, whether it is live or cold.
pub fn complete_migration(cell: &mut Cell) -> Result<(), Violation> {
    cell.is_mover_paused = true;
    let moves = migrate_by_name(cell)?;
    cell.tick()?;
    match moves.iter().find(|one| cell.host_of(one.container) != Some(one.to)) {
        Some(one) => {
            let outcome = cell.fleet.ended_migrations().rfind(|it| it.container == one.container);
            let (name, outcome) = (cell.name(one.container), outcome.and_then(|it| it.outcome()));
            Err(format!("violated rule: the accepted move of {name} ends as {outcome:?}"))
        }
        None => Ok(()),
    }
}

/// Checks that the leader has left no useful migration undone: none within a cluster would fix a
/// rule's violation without worsening another rule.
pub fn check_repairs<'a>(cell: &'a Cell, oracle: &Oracle<'a>) -> Result<(), Violation> {
    let fleet = &*cell.fleet;
    for vm in fleet.containers().filter(|vm| HaPolicy::of(&vm.spec).mobility != Mobility::Never) {
        let Some(from) = running_on(fleet, vm) else { continue };
        let (others, request) = (oracle.without(&[Victim::ContainerVm(vm.id)]), oracle.request(vm));
        let broken = others.broken_rules(&request, from);
        let is_held = HaPolicy::of(&vm.spec).mobility == Mobility::Cold && !may_stop(fleet, vm);
        if broken.is_empty() || is_held || others.has_affinity_rule(&request) {
            continue;
        }
        cell.count("repairs of rules");
        let repairs = |to: &&'a Host| {
            let left = others.broken_rules(&request, to);
            left.len() < broken.len()
                && left.is_subset(&broken)
                && others.moves(&request, from, to) == Verdict::Yes
        };
        if let Some(to) = fleet.hosts().filter(|to| to.cluster == from.cluster).find(repairs) {
            let (name, to) = (&vm.name, &to.facts.name);
            return Err(format!("violated rule: a move of {name} to {to} would repair a rule"));
        }
    }
    Ok(())
}

fn running_on<'a>(fleet: &'a Fleet, vm: &ContainerVm) -> Option<&'a Host> {
    let VmState::Running { host, stop: None, .. } = vm.state else { return None };
    fleet.host(host).filter(|host| is_connected(host) && fleet.casualty(vm.id).is_none())
}
