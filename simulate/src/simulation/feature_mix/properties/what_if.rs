//! Checks that the moves predicted by `what-if` and by balancing advice match the actual moves.

use crate::simulation::feature_mix::cell::Cell;
use crate::simulation::feature_mix::coverage::Occasion;
use crate::simulation::feature_mix::oracle::is_connected;
use crate::simulation::feature_mix::{Violation, nodes, operator};
use berth_model::mobility::Cause;
use berth_model::{CommandBody, ContainerId, EndpointId, Host, HostId, Timestamp};
use berth_scheduler_core::fleet::Fleet;
use berth_scheduler_core::mobility::{Usage, advise};
use berth_scheduler_core::whatif::protection::Outcome;
use berth_scheduler_core::whatif::{self, MoveSubject, Moves, WhatIfQuery, WhatIfResult};
use std::sync::Arc;

/// Returns a random live host, sometimes with the other live hosts of its rack or cluster.
pub fn failure_domain(cell: &mut Cell) -> Vec<HostId> {
    let (fleet, dead) = (Arc::clone(&cell.fleet), cell.outages.dead_hosts.clone());
    let up = || fleet.hosts().filter(|host| !dead.contains(&host.id));
    let Some(first) = cell.pick(up()) else { return Vec::new() };
    let choice = cell.rng.within(0..10);
    let fails_too = |host: &&Host| match choice {
        0 => host.cluster == first.cluster,
        1 | 2 => host.facts.supply.domain == first.facts.supply.domain,
        _ => host.id == first.id,
    };
    up().filter(fails_too).map(|host| host.id).collect()
}

pub fn lose(cell: &mut Cell) -> Result<(), Violation> {
    let hosts = failure_domain(cell);
    let predicted = predict_moves(cell, &WhatIfQuery::LoseHosts { hosts: hosts.clone() })?;
    let (migrations, before) = (cell.fleet.ended_migration_count(), Arc::clone(&cell.fleet));
    hosts.iter().for_each(|host| nodes::power_off(cell, *host));
    nodes::detect(cell)?;
    operator::allow_failovers(cell)?;
    cell.settle()?;
    super::check_settled(cell)?;
    // The `what-if` prediction assumes that no migration happens in the meantime, so skip the
    // comparison with the actual outcome if a migration has ended since.
    if cell.fleet.ended_migration_count() > migrations
        || has_moved_reservations(cell, &before, &hosts)
    {
        return Ok(());
    }
    compare(cell, "what-if lose", &predicted)
}

/// Injects one of the losses for which the protection of container VMs was reported.
pub fn protection(cell: &mut Cell) -> Result<(), Violation> {
    let fleet = Arc::clone(&cell.fleet);
    let reported = whatif::protection::assess(&fleet, |_| true, &|| false).vms;
    let Some((loss, _)) = cell.pick(reported.values().flatten()) else { return Ok(()) };
    loss.hosts.iter().for_each(|host| nodes::power_off(cell, *host));
    nodes::detect(cell)?;
    operator::allow_failovers(cell)?;
    cell.settle()?;
    if cell.fleet.ended_migration_count() > fleet.ended_migration_count()
        || has_moved_reservations(cell, &fleet, &loss.hosts)
    {
        return Ok(());
    }
    let is_up =
        |id| cell.host_of(id).and_then(|host| cell.fleet.host(host)).is_some_and(is_connected);
    for (id, outcomes) in &reported {
        let Some((_, outcome)) = outcomes.iter().find(|(it, _)| it == loss) else { continue };
        cell.count("protection");
        let mut servers =
            cell.fleet.container(*id).into_iter().flat_map(|vm| cell.fleet.file_servers_of(vm));
        let works = is_up(*id) && servers.all(|it| is_up(it.id));
        if works == matches!(outcome, Outcome::StaysDown(_)) {
            return Err(format!(
                "protection: {outcome:?} is wrong for {} after {loss:?}",
                cell.name(*id)
            ));
        }
    }
    Ok(())
}

/// A loss can unblock the move of a reservation, which takes capacity like a migration.
/// The reservations of the `lost` hosts must take none from their container VMs.
pub fn has_moved_reservations(cell: &Cell, before: &Fleet, lost: &[HostId]) -> bool {
    before
        .reservations()
        .filter(|it| !lost.contains(&it.place.host))
        .any(|it| cell.reservation_moves.get(&it.id).is_some_and(|at| *at > before.index()))
}

pub fn drain(cell: &mut Cell) -> Result<(), Violation> {
    let fleet = Arc::clone(&cell.fleet);
    let busy = fleet.hosts().filter(|it| is_connected(it) && fleet.placed_on(it.id).count() > 0);
    let Some(host) = cell.pick(busy).map(|host| host.id) else { return Ok(()) };
    let predicted = predict_moves(cell, &WhatIfQuery::Drain { host })?;
    cell.require(EndpointId::SYSTEM, CommandBody::DrainHost { host })?;
    cell.record_coverage_on(Occasion::Drain, host);
    cell.settle()?;
    super::check_settled(cell)?;
    if is_disturbed(cell, &fleet) {
        return Ok(());
    }
    compare(cell, "what-if drain", &predicted)
}

/// Whether the leader has made moves that the prediction of a drain does not know: migrations for other causes,
/// and retries for the reservations of earlier drains.
pub fn is_disturbed(cell: &Cell, before: &Fleet) -> bool {
    let mut migrations = cell.fleet.migrations_ended_after(before.ended_migration_count());
    migrations.any(|it| it.reason.cause != Cause::Drain)
        || before.drains().next().is_some() && has_moved_reservations(cell, before, &[])
}

/// Applies the balancing advice as an operator would, starting each proposal after the previous one
/// has completed.
pub fn follow_advice(cell: &mut Cell) -> Result<(), Violation> {
    let fleet = Arc::clone(&cell.fleet);
    let Some(cluster) = cell.pick(fleet.clusters().map(|it| it.id)) else { return Ok(()) };
    let advice = |cell: &Cell| advise(&cell.fleet, &Usage::default(), cluster, Timestamp(cell.now));
    let Some(initial_advice) = advice(cell).filter(|it| !it.proposals.is_empty()) else {
        return Ok(());
    };
    cell.is_mover_paused = true;
    for proposal in &initial_advice.proposals {
        proposal
            .moves
            .iter()
            .for_each(|one| cell.record_coverage(Occasion::Migration, one.container));
        let rejected = |why| format!("prediction: apply rejects balancing advice: {why}");
        cell.apply(proposal.command())?.map_err(rejected)?;
        // Let the nodes finish the migrations without running the planner, which could give the
        // freed capacity to a waiting VM and invalidate the advice.
        (0..2).try_for_each(|_| nodes::report(cell))?;
    }
    cell.count("balancing advice");
    let reached = advice(cell).map(|it| it.before);
    match reached == Some(initial_advice.after) {
        true => Ok(()),
        false => {
            Err(format!("prediction: the advice promised {:?}: {reached:?}", initial_advice.after))
        }
    }
}

fn predict_moves(cell: &Cell, query: &WhatIfQuery) -> Result<Moves, Violation> {
    match whatif::answer(&cell.fleet, query) {
        WhatIfResult::Moves(moves) => Ok(moves),
        WhatIfResult::Capacity(_) => Err(format!("{query:?} has the wrong kind of result")),
    }
}

fn compare(cell: &Cell, query: &'static str, predicted: &Moves) -> Result<(), Violation> {
    for one in &predicted.moves {
        let MoveSubject::ContainerVm(id) = one.subject else { continue };
        cell.count(query);
        let [expected, actual] =
            [one.to.as_ref().ok().map(|it| it.host), new_host(cell, id, one.from)];
        if expected != actual {
            let (name, expected, actual) =
                (cell.name(id), cell.host_name(expected), cell.host_name(actual));
            return Err(format!("prediction: {query} sends {name} to {expected}, not {actual}"));
        }
    }
    Ok(())
}

fn new_host(cell: &Cell, id: ContainerId, from: HostId) -> Option<HostId> {
    cell.host_of(id).filter(|host| *host != from)
}
