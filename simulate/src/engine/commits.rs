//! The benchmark's stand-in for the replicated state: one fleet, to which commands are applied in
//! order.

use super::{EngineError, HeldPlacement};
use crate::cell::{Cell, ENDPOINT};
use berth_model::change::Answer;
use berth_model::command::{
    Command, CommandBody, NewRule, Planned, Principal, Reserve, ReserveItem,
};
use berth_model::{
    Change, EndpointId, FeatureLevel, PlacementSpec, Rejection, RequestId, ReservationId, RuleId,
    RuleSpec, Timestamp,
};
use berth_scheduler::Fleet;
use berth_scheduler_core::fleet::format::{FormatError, decode_command};
use std::collections::BTreeMap;
use std::sync::Arc;

pub struct Commits {
    fleet: Fleet,
    index: u64,
}

impl Commits {
    /// Creates the fleet of a new cell.
    pub fn new(cell: Cell) -> Result<Commits, EngineError> {
        let mut commits = Commits { fleet: Fleet::default(), index: 0 };
        for body in cell.commands() {
            commits.apply(body)?;
        }
        Ok(commits)
    }

    /// Like [`Commits::new`], but creates the cell at the newest feature level.
    pub fn founded(cell: Cell) -> Result<Commits, EngineError> {
        let mut commits = Commits { fleet: Fleet::default(), index: 0 };
        for body in cell.commands_at(FeatureLevel::NEWEST) {
            commits.apply(body)?;
        }
        Ok(commits)
    }

    /// Continues from an existing fleet.
    pub fn from_fleet(fleet: Fleet) -> Commits {
        let index = fleet.index();
        Commits { fleet, index }
    }

    pub fn fleet(&self) -> &Fleet {
        &self.fleet
    }

    /// Returns an immutable copy of the fleet, which later commands do not affect.
    pub fn snapshot(&self) -> Arc<Fleet> {
        Arc::new(self.fleet.clone())
    }

    /// Applies an operator's command at a simulated time. Do not use [`Self::apply`] afterwards.
    pub fn apply_at(&mut self, time: Timestamp, body: CommandBody) -> Result<Change, Rejection> {
        self.index += 1;
        let request = RequestId::from_bytes([0; 16]);
        self.fleet.apply(
            self.index,
            time,
            Command::new(Principal::Local, EndpointId::SYSTEM, request, body),
        )
    }

    pub fn apply(&mut self, body: CommandBody) -> Result<Change, Rejection> {
        self.index += 1;
        let command =
            Command::new(Principal::Scheduler(1), ENDPOINT, RequestId::from_bytes([0; 16]), body);
        // Use the log index as the timestamp. Time then advances one millisecond per entry, so that
        // records with a retention period eventually expire.
        self.fleet.apply(self.index, Timestamp(self.index), command)
    }

    /// Applies a placement worker's proposed command to the fleet. `bytes` is the command in its
    /// Raft log encoding.
    pub fn apply_bytes(&mut self, bytes: &[u8]) -> Result<(u64, Answer), FormatError> {
        let command = decode_command(bytes)?;
        self.index += 1;
        Ok((self.index, self.fleet.apply(self.index, Timestamp(self.index), command)))
    }

    /// Applies a `Reserve` command and returns each item's result, in order.
    pub fn reserve(
        &mut self,
        reserve: Reserve,
    ) -> Result<Vec<Result<ReservationId, Rejection>>, EngineError> {
        if reserve.items.is_empty() {
            return Ok(Vec::new());
        }
        let change = self.apply(CommandBody::Reserve(Box::new(reserve)))?;
        if let Change::Reserved { items } = change {
            return Ok(items);
        }
        Err(EngineError::OddAnswer(Box::new(change)))
    }

    /// Reserves one placement that the caller has already decided.
    pub fn hold(
        &mut self,
        spec: &Arc<PlacementSpec>,
        held: &HeldPlacement,
    ) -> Result<(), EngineError> {
        let item = ReserveItem {
            id: held.id,
            wish: 0,
            endpoint: ENDPOINT,
            place: held.place.clone(),
            hold_ms: None,
            victims: Vec::new(),
        };
        let specs = vec![Arc::clone(spec)];
        let planned = Planned { at: self.fleet.index(), by: 0 };
        let answers =
            self.reserve(Reserve { planned, wishes: specs, items: vec![item], gang: None })?;
        for answer in answers {
            answer?;
        }
        Ok(())
    }

    pub fn release(&mut self, ids: Vec<ReservationId>) -> Result<(), EngineError> {
        self.apply(CommandBody::Release { ids })?;
        Ok(())
    }

    /// Creates a rule. Its ID is derived from the log index.
    pub fn add_rule(&mut self, name: &str, spec: RuleSpec) -> Result<RuleId, EngineError> {
        let id = RuleId::from_bytes(u128::from(self.index + 1).to_be_bytes());
        let rule = NewRule { id, name: name.to_owned(), spec, labels: BTreeMap::new() };
        self.apply(CommandBody::CreateRule(Box::new(rule)))?;
        Ok(id)
    }
}
