//! The dry run of a container VM: its creation and its first start, as the APIs perform them.

use super::simulation::{Simulation, placement_of};
use crate::fleet::Fleet;
use crate::placement::{PlacementQuery, explain, relocation};
use berth_model::command::NewContainer;
use berth_model::{
    CommandBody, ContainerId, EndpointId, Explanation, Placement, Rejection, Victim, VmState,
};
use std::sync::Arc;

/// The result of a dry run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Trial {
    /// The chosen placement, or the explanation of why none fits.
    pub place: Result<Placement, Box<Explanation>>,
    /// The container VMs and reservations that the start would preempt.
    pub victims: Vec<Victim>,
}

/// Simulates creating and starting a container VM. Fails if the state machine would reject either
/// step, except for an exceeded quota.
pub fn trial(fleet: &Fleet, owner: EndpointId, new: NewContainer) -> Result<Trial, Rejection> {
    let (id, spec) = (new.id, new.spec.clone());
    let mut after = Simulation::of(Arc::new(fleet.with_image_everywhere(owner, spec.image)));
    match create_and_start(&mut after, owner, new) {
        Err(Rejection::QuotaExceeded { .. }) | Ok(()) => {}
        Err(rejection) => return Err(rejection),
    }
    let vm = after.fleet.container(id);
    let place = vm.and_then(placement_of).ok_or_else(|| {
        let query = PlacementQuery::run(owner, &spec.demand, &spec.labels, None);
        let recorded = refusal(&after.fleet, id).cloned();
        Box::new(recorded.unwrap_or_else(|| explain(&after.fleet, &query, Explanation::HOSTS_MAX)))
    });
    Ok(Trial { place, victims: after.victims.remove(&id).unwrap_or_default() })
}

fn create_and_start(
    after: &mut Simulation<'_>,
    owner: EndpointId,
    new: NewContainer,
) -> Result<(), Rejection> {
    let id = new.id;
    after.apply(owner, CommandBody::CreateContainer(Box::new(new)))?;
    await_decision(after, id);
    if refusal(&after.fleet, id).is_some() {
        return Ok(());
    }
    relocate(after, id, false);
    after.apply(owner, CommandBody::StartContainer { id })?;
    await_decision(after, id);
    if refusal(&after.fleet, id).is_some() {
        relocate(after, id, true);
    }
    after.run_until(|fleet| fleet.container(id).is_none_or(|vm| vm.state.charged().is_some()));
    Ok(())
}

/// Runs the planner until the container VM is placed or refused. Returns early if it must wait for
/// preemption victims to stop.
fn await_decision(after: &mut Simulation<'_>, id: ContainerId) {
    let is_undecided = |fleet: &Fleet| {
        let state = fleet.container(id).map(|vm| &vm.state);
        matches!(
            state,
            Some(VmState::Pending { refused: None } | VmState::Waiting { refused: None, .. })
        )
    };
    while is_undecided(&after.fleet) && after.plan() {}
}

fn relocate(after: &mut Simulation<'_>, id: ContainerId, was_refused: bool) {
    let vm = after.fleet.container(id);
    if let Some(relocation) = vm.and_then(|vm| relocation::for_start(&after.fleet, vm, was_refused))
    {
        after.command(CommandBody::Relocate(Box::new(relocation)));
    }
}

fn refusal(fleet: &Fleet, id: ContainerId) -> Option<&Explanation> {
    let (VmState::Pending { refused } | VmState::Waiting { refused, .. }) =
        &fleet.container(id)?.state
    else {
        return None;
    };
    refused.as_ref()
}
