//! Safety: the oracle must admit every start and move that the fleet accepted.

use crate::simulation::feature_mix::Violation;
use crate::simulation::feature_mix::cell::Cell;
use crate::simulation::feature_mix::oracle::{Oracle, Verdict};
use crate::simulation::invariants::Step;
use berth_model::command::{Decision, PlaceItem};
use berth_model::mobility::Move;
use berth_model::{Change, CommandBody, FeatureLevel, Victim};

pub fn check_step(cell: &Cell, step: &Step<'_>) -> Result<(), Violation> {
    if step.before.feature_level() < FeatureLevel::VIOLATED_RULES {
        return Ok(());
    }
    let problem = match (&step.command.body, step.answer) {
        (CommandBody::Place { items, .. }, Ok(Change::Placed { items: answers })) => {
            let accepted = items.iter().zip(answers).filter(|(_, answer)| answer.is_ok());
            { accepted }.find_map(|(item, _)| start_violation(cell, step, item))
        }
        (CommandBody::Migrate { moves, .. }, Ok(_)) if moves.len() == 1 => {
            move_violation(step, moves[0])
        }
        _ => None,
    };
    problem.map_or(Ok(()), Err)
}

fn start_violation(cell: &Cell, step: &Step<'_>, item: &PlaceItem) -> Option<Violation> {
    let (Decision::Host { host, .. } | Decision::Bound { host, .. }) = item.decision else {
        return None;
    };
    let fleet = step.before;
    let (vm, host) = (fleet.container(item.container)?, fleet.host(host)?);
    let held = vm.reservation.and_then(|id| fleet.reservation(id));
    let oracle =
        Oracle::new(fleet).without(&Vec::from_iter(held.map(|it| Victim::Reservation(it.id))));
    let request = oracle.request(vm);
    let verdict = match held.and_then(|held| fleet.host(held.place.host)) {
        // The VM starts on its reservation's host, where rules and quota were already checked for
        // the reservation. Check only that the VM fits.
        Some(reserved) if reserved.id == host.id => oracle.fits(&request, host),
        Some(reserved) => {
            let is_current = matches!(step.command.body, CommandBody::Place { planned, .. }
                if planned.at == fleet.index());
            if is_current && oracle.starts(&request, reserved) == Verdict::Yes {
                return Some(format!("reservation: {} avoids the host that it reserved", vm.name));
            }
            oracle.starts(&request, host)
        }
        None => oracle.starts(&request, host),
    };
    cell.count("safety of starts");
    let Verdict::No(reason) = verdict else { return None };
    Some(format!("safety: {} starts on {} despite {reason}", vm.name, host.facts.name))
}

fn move_violation(step: &Step<'_>, one: Move) -> Option<Violation> {
    let fleet = step.before;
    let (vm, to) = (fleet.container(one.container)?, fleet.host(one.to)?);
    let from = fleet.host(vm.state.charged()?.0)?;
    let oracle = Oracle::new(fleet).without(&[Victim::ContainerVm(vm.id)]);
    let mut request = oracle.request(vm);
    request.cluster = request.cluster.filter(|_| to.cluster == from.cluster);
    if request.datastores.iter().any(|id| !to.facts.datastores.contains_key(id)) {
        let copies = &step.after.migration_of(vm.id)?.copies;
        if copies.delta.is_some() || !copies.volumes.is_empty() {
            (request.datastores, request.data) = Default::default();
        }
    }
    let Verdict::No(reason) = oracle.moves(&request, from, to) else { return None };
    Some(format!("safety: {} moves to {} despite {reason}", vm.name, to.facts.name))
}
