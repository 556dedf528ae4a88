//! Client operations that consist of several commands, sent in the same order as the APIs send
//! them.

use super::Violation;
use super::cell::Cell;
use berth_model::command::{NewContainer, Principal};
use berth_model::{
    Change, CommandBody, ContainerId, EndpointId, GangId, PlacementSpec, RequestId, ReservationId,
    Timestamp, VmState,
};
use berth_scheduler_core::fleet::format::decode_command;
use berth_scheduler_core::placement::relocation;
use berth_scheduler_core::planner::placing::{
    Now, PlaceAnswer, PlaceBatch, PlaceItemRequest, PlaceMode, PlacementWorker, ReserveOutcome,
    WorkerLimits,
};
use std::sync::Arc;

/// Maximum number of planning rounds for which a client waits.
const PLANS_MAX: usize = 12;
const RELOCATIONS_MAX: usize = 8;

/// Creates a container VM and waits for its datastore. Returns whether a datastore was assigned.
pub fn create(cell: &mut Cell, owner: EndpointId, new: NewContainer) -> Result<bool, Violation> {
    let id = new.id;
    if cell.apply_as(owner, CommandBody::CreateContainer(Box::new(new)))?.is_err() {
        return Ok(false);
    }
    await_decision(cell, id)?;
    Ok(cell.fleet.container(id).is_some_and(|vm| vm.datastore.is_some()))
}

/// Starts a container VM. As in the real API, its disks may be relocated before the start and each
/// time the planner finds no host. A VM that still has no host at the end keeps waiting.
pub fn start(cell: &mut Cell, id: ContainerId) -> Result<(), Violation> {
    relocate(cell, id, false)?;
    if cell.apply(CommandBody::StartContainer { id })?.is_err() {
        return Ok(());
    }
    cell.should_run.insert(id);
    for _ in 0..RELOCATIONS_MAX {
        if !await_decision(cell, id)? || !relocate(cell, id, true)? {
            break;
        }
    }
    Ok(())
}

fn relocate(cell: &mut Cell, id: ContainerId, was_refused: bool) -> Result<bool, Violation> {
    let vm = cell.fleet.container(id);
    match vm.and_then(|vm| relocation::for_start(&cell.fleet, vm, was_refused)) {
        Some(relocation) => Ok(cell.apply(CommandBody::Relocate(Box::new(relocation)))?.is_ok()),
        None => Ok(false),
    }
}

/// Waits for the planner's decision on the container VM. Returns true if the planner found no
/// placement for it.
fn await_decision(cell: &mut Cell, id: ContainerId) -> Result<bool, Violation> {
    for _ in 0..PLANS_MAX {
        match cell.fleet.container(id).map(|vm| &vm.state) {
            Some(VmState::Pending { refused } | VmState::Waiting { refused, .. }) => {
                match refused {
                    Some(_) => return Ok(true),
                    None => cell.plan()?,
                }
            }
            _ => break,
        }
    }
    Ok(false)
}

/// A request for placements of one spec.
#[derive(Clone)]
pub struct PlacementRequest {
    pub owner: EndpointId,
    pub spec: Arc<PlacementSpec>,
    pub ids: Vec<ReservationId>,
    pub gang: Option<GangId>,
}

impl PlacementRequest {
    pub fn new(cell: &mut Cell, owner: EndpointId, spec: PlacementSpec, count: u64) -> Self {
        let ids = (0..count).map(|_| ReservationId::random(cell.rng.source())).collect();
        PlacementRequest { owner, spec: Arc::new(spec), ids, gang: None }
    }

    /// Decides the request with the production placement worker. The fleet must accept every
    /// proposal of the worker.
    pub fn send(&self, cell: &mut Cell, mode: PlaceMode) -> Result<PlaceAnswer, Violation> {
        let item = |id: &ReservationId| PlaceItemRequest { wish: 0, endpoint: self.owner, id: *id };
        let batch = PlaceBatch {
            principal: Principal::Local,
            request_id: RequestId::from_bytes([0; 16]),
            traceparent: None,
            wishes: vec![Arc::clone(&self.spec)],
            items: self.ids.iter().map(item).collect(),
            gang: self.gang,
            mode,
            explain_hosts: 0,
        };
        let now = Now { ms: cell.now, leader: Timestamp(cell.now) };
        let mut worker = PlacementWorker::new(WorkerLimits {
            planner: 2,
            ..WorkerLimits::new(1, 1 << 20, None)
        });
        worker.submit(batch, (), now.ms + 1000, 0);
        for _ in 0..PLANS_MAX {
            worker.turn(&cell.fleet, now);
            for proposal in worker.take_proposals() {
                let command = decode_command(&proposal.bytes).map_err(|error| error.to_string())?;
                let answer = cell.apply(command.body)?;
                if let Ok(Change::Reserved { items }) = &answer
                    && let Some(Err(why)) = items.iter().find(|item| item.is_err())
                {
                    return Err(format!("agreement: apply rejects a reservation: {why}"));
                }
                cell.count("agreement of reservations");
                let outcome = ReserveOutcome::Answered { index: cell.fleet.index(), answer };
                worker.settle(proposal.number, outcome, &cell.fleet, now);
            }
            while let Some(task) = worker.next_explanation() {
                worker.explained(&task.run());
            }
            if let Some(((), answer)) = worker.take_done().pop() {
                return answer.map_err(|why| format!("a placement request failed: {why:?}"));
            }
        }
        Err("progress: a placement request gets no response".to_owned())
    }
}
