//! A simulated leader: one fleet with the production planner, detector and mover, each called at
//! the same interval as in its real actor.
//!
//! Does not: replicate, so a command is applied as soon as it is proposed. The leader does not run
//! on a simulated host: schedulers are separate machines that never fail.

use crate::cell::{self, Cell, ENDPOINT};
use berth_model::change::Answer;
use berth_model::command::{Command, CommandBody, Planned, Principal};
use berth_model::{
    Change, ClusterPolicy, FeatureLevel, HostId, HostState, Rejection, RequestId, Timestamp,
};
use berth_node_base::clock::Millis;
use berth_scheduler::{Fleet, Options};
use berth_scheduler_core::detection::{Detector, DetectorAction, QUIET_MS};
use berth_scheduler_core::liveness::Liveness;
use berth_scheduler_core::mobility::{Mover, Usage};
use berth_scheduler_core::planner::{PlanOutcome, Planner};
use std::sync::Arc;

/// The tick interval of the production dispatcher, which the simulated leader uses too.
pub const TICK_MS: Millis = 250;
const MOVER_MS: Millis = 500;

pub struct Leader {
    pub fleet: Arc<Fleet>,
    pub now: Millis,
    pub liveness: Liveness,
    pub detector: Detector,
    pub usage: Usage,
    planner: Planner,
    mover: Mover,
}

impl Leader {
    /// Creates the leader of a new cell with one cluster and no hosts.
    pub fn bootstrap(policy: ClusterPolicy) -> Result<Leader, Rejection> {
        let mut leader = Leader::elected(Arc::default(), 0);
        let cell = Cell { clusters: vec![(cell::CLUSTER.to_owned(), policy)], hosts: Vec::new() };
        for body in cell.commands_at(FeatureLevel::NEWEST) {
            leader.apply(body)?;
        }
        Ok(leader)
    }

    /// Creates a newly elected leader, which has no state except the fleet.
    pub fn elected(fleet: Arc<Fleet>, now: Millis) -> Leader {
        let silent_after =
            Millis::try_from(Options::SILENT_AFTER.as_millis()).unwrap_or(Millis::MAX);
        let mut liveness = Liveness::new(silent_after.div_ceil(TICK_MS));
        let connected =
            fleet.hosts().filter(|host| matches!(host.state, HostState::Connected { .. }));
        liveness.restart(connected.map(|host| host.id));
        Leader {
            fleet,
            now,
            liveness,
            detector: Detector::default(),
            usage: Usage::default(),
            planner: Planner::default(),
            mover: Mover::default(),
        }
    }

    pub fn apply(&mut self, body: CommandBody) -> Answer {
        let command =
            Command::new(Principal::Scheduler(1), ENDPOINT, RequestId::from_bytes([0; 16]), body);
        let index = self.fleet.index() + 1;
        Arc::make_mut(&mut self.fleet).apply(index, Timestamp(self.now), command)
    }

    /// Runs one tick. Returns an error if the fleet rejects a command that it should have accepted.
    pub fn lead(&mut self, is_present: impl Fn(HostId) -> bool) -> Result<(), Rejection> {
        let now = Timestamp(self.now);
        for host in self.liveness.tick() {
            self.apply(CommandBody::HostSilent { host })?;
            self.liveness.forget(host);
        }
        if self.fleet.next_expiry().is_some_and(|due| due <= now) {
            self.apply(CommandBody::Release { ids: Vec::new() })?;
        }
        let quiet = self.liveness.quiet(QUIET_MS / TICK_MS);
        for step in self.detector.poll(&self.fleet, now.0, &quiet, is_present) {
            match step {
                DetectorAction::Propose(command) => drop(self.apply(command)?),
                // These actions never occur: no simulated host has a power-off command for fencing,
                // and the simulated leader never stalls.
                DetectorAction::SwitchOff { .. } | DetectorAction::Stalled { .. } => {}
            }
        }
        self.place()?;
        if now.0.is_multiple_of(MOVER_MS) {
            for proposal in self.mover.plan(&self.fleet, &self.usage, now) {
                self.apply(proposal.command())?;
            }
        }
        Ok(())
    }

    pub fn place(&mut self) -> Result<(), Rejection> {
        let plan = self.planner.plan(&self.fleet, self.now);
        if plan.items.is_empty() {
            return Ok(());
        }
        let planned = Planned { at: plan.planned_at, by: 0 };
        if let Change::Placed { items } =
            self.apply(CommandBody::Place { planned, items: plan.items })?
        {
            self.planner.settle(plan.number, &PlanOutcome::Applied(&items), &self.fleet, self.now);
            items.into_iter().try_for_each(|item| item.map(drop))?;
        }
        Ok(())
    }
}
