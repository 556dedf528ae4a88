//! Checks that the predictions of `capacity` queries and dry runs match the actual placements.

use crate::simulation::feature_mix::cell::Cell;
use crate::simulation::feature_mix::clients::{self, PlacementRequest};
use crate::simulation::feature_mix::{Violation, nodes, operator, workload};
use berth_model::{Admission, Demand, EndpointId, GangId, PlacementSpec, ReservationId};
use berth_scheduler_core::planner::placing::{PlaceAnswer, PlaceMode};
use berth_scheduler_core::whatif::{self, WhatIfQuery, WhatIfResult};
use std::sync::Arc;

const HOLD: PlaceMode = PlaceMode::Hold { hold_ms: None };
const COUNTED_MAX: u64 = 6;

pub fn capacity(cell: &mut Cell) -> Result<(), Violation> {
    let (endpoint, mut spec) = (workload::tenant(cell), workload::placement_spec(cell));
    // Use the lowest priority, because a `capacity` query ignores preemption.
    spec.demand.priority = -Demand::PRIORITY_MAX;
    let query = WhatIfQuery::Capacity { endpoint, wish: Arc::new(spec.clone()), most: COUNTED_MAX };
    let WhatIfResult::Capacity(predicted) = whatif::answer(&cell.fleet, &query) else {
        return Err("a capacity query has the wrong kind of result".to_owned());
    };
    fill(&mut cell.fork(), endpoint, spec.clone(), predicted.now, "now")?;
    if let Some((cluster, count)) = cell.pick(predicted.clusters) {
        let mut pinned = spec.clone();
        pinned.demand.cluster = Some(cluster);
        fill(&mut cell.fork(), endpoint, pinned, count, "in a cluster")?;
    }
    let Some(loss) = predicted.after_loss else { return Ok(()) };
    let lost: Vec<_> = cell.fleet.placed_on(loss.host).map(|vm| vm.id).collect();
    let before = Arc::clone(&cell.fleet);
    cell.is_mover_paused = true;
    nodes::power_off(cell, loss.host);
    nodes::detect(cell)?;
    operator::allow_failovers(cell)?;
    cell.settle()?;
    if super::what_if::has_moved_reservations(cell, &before, &[loss.host]) {
        return Ok(());
    }
    let down = lost.iter().filter(|id| cell.host_of(**id).is_none_or(|it| it == loss.host)).count();
    if down as u64 != loss.homeless {
        return Err(format!("prediction: capacity leaves {} VMs down, not {down}", loss.homeless));
    }
    fill(cell, endpoint, spec, loss.fit, "after a loss")
}

/// Reserves as many placements of `spec` as fit, and compares that number with the result of the
/// `capacity` query (`predicted`).
fn fill(
    cell: &mut Cell,
    owner: EndpointId,
    spec: PlacementSpec,
    predicted: u64,
    when: &str,
) -> Result<(), Violation> {
    let mut request = PlacementRequest::new(cell, owner, spec, COUNTED_MAX);
    // Admission control that plans restarts after host failures depends on the first 8 bytes of
    // each reservation ID. The `capacity` query assumes that they are zero, so use such IDs under
    // those admission modes.
    let has_plan = |mode: &Admission| {
        matches!(
            mode,
            Admission::HostFailures { .. }
                | Admission::DomainFailure { .. }
                | Admission::FailoverHosts { .. }
        )
    };
    if cell.fleet.clusters().any(|cluster| has_plan(&cluster.policy.admission)) {
        let ids = 1..=u128::from(COUNTED_MAX);
        request.ids = ids.map(|number| ReservationId::from_bytes(number.to_be_bytes())).collect();
    }
    let reserved = request.send(cell, HOLD)?.items.iter().flatten().count() as u64;
    cell.count("capacity");
    match reserved == predicted {
        true => Ok(()),
        false => Err(format!("prediction: capacity {when} is {predicted}, but {reserved} fit")),
    }
}

pub fn placements(cell: &mut Cell) -> Result<(), Violation> {
    let (owner, spec) = (workload::tenant(cell), workload::placement_spec(cell));
    let (count, is_gang) = (cell.rng.within(1..5), cell.rng.permille(500));
    let mut request = PlacementRequest::new(cell, owner, spec, count);
    request.gang = is_gang.then(|| GangId::random(cell.rng.source()));
    let places = |answer: PlaceAnswer| -> Vec<_> {
        answer.items.into_iter().map(|item| item.ok().map(|it| (it.place, it.victims))).collect()
    };
    let predicted = places(request.send(cell, PlaceMode::Decide)?);
    let actual = places(request.send(cell, HOLD)?);
    cell.count("placement dry runs");
    match predicted == actual {
        true => Ok(()),
        false => Err(format!("prediction: a dry run gives {predicted:?}, not {actual:?}")),
    }
}

pub fn container(cell: &mut Cell) -> Result<(), Violation> {
    let (owner, spec) = (workload::tenant(cell), workload::placement_spec(cell));
    let new = workload::container(cell, owner, spec)?;
    let (id, migrations) = (new.id, cell.fleet.ended_migration_count());
    let trial = whatif::trial(&cell.fleet, owner, new.clone()).ok();
    let predicted = trial.and_then(|trial| trial.place.ok()).map(|place| (place.host, place.delta));
    cell.is_mover_paused = true;
    if clients::create(cell, owner, new)? {
        clients::start(cell, id)?;
        cell.settle_until(|cell| cell.host_of(id).is_some())?;
    }
    // The start was refused as predicted, and the drain of its cluster has moved it afterwards.
    let is_evacuated = cell.fleet.migrations_ended_after(migrations).any(|it| it.container == id);
    let actual = cell
        .host_of(id)
        .filter(|_| !is_evacuated)
        .zip(cell.fleet.container(id).map(|vm| vm.datastore));
    cell.count("container dry runs");
    match predicted == actual {
        true => Ok(()),
        false => Err(format!("prediction: a dry run of a VM gives {predicted:?}, not {actual:?}")),
    }
}
