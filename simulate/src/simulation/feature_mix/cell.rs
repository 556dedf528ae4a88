//! The simulated cell: the production fleet, planner and mover, advanced in ticks.

use super::Violation;
use super::coverage::{Coverage, Occasion};
use super::features::Features;
use super::nodes::{self, Outages};
use super::services::{self, Services};
use super::{host_groups, properties};
use crate::simulation::Trace;
use crate::simulation::invariants::{Step, capacity, quotas, volumes};
use crate::simulation::rng::SimRng;
use berth_model::change::Answer;
use berth_model::command::{Planned, Principal};
use berth_model::mobility::Cause;
use berth_model::{
    Change, Command, CommandBody, ContainerId, EndpointId, HostId, RequestId, Reservation,
    ReservationId, Timestamp,
};
use berth_scheduler_core::fleet::Fleet;
use berth_scheduler_core::mobility::{Mover, Usage};
use berth_scheduler_core::planner::{Plan, PlanOutcome, Planner};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

const TICK_MS: u64 = 1000;
/// Successive time jumps applied to an idle cell, each followed by a tick, before the cell counts
/// as settled. They outlast every timer that could cause more work: the migration planner's
/// cooldowns, the balancer's hold time, the wait for a restart's dependencies, and the back-off
/// after a failed migration.
const PAUSES_MS: [u64; 3] = [40_000, 40_000, 700_000];
/// Maximum number of non-idle ticks that a cell may take to reach a steady state.
const BUSY_TICKS_MAX: u32 = 250;

pub struct Cell {
    pub fleet: Arc<Fleet>,
    pub now: u64,
    pub rng: SimRng,
    pub features: Features,
    /// The `Feature` flags that describe events which have already happened in this simulation,
    /// such as the addition of a host.
    pub history: Features,
    /// Whether reports and plans may be late, and migrations may fail.
    pub has_faults: bool,
    pub outages: Outages,
    pub services: Services,
    /// The container VMs that a client has started and not stopped.
    pub should_run: BTreeSet<ContainerId>,
    /// The container VMs that have had a host, and have been neither stopped nor preempted since.
    pub admitted: BTreeSet<ContainerId>,
    /// The log index of the last move of each reservation, even if it has ended since.
    pub reservation_moves: BTreeMap<ReservationId, u64>,
    pub starts_unhealthy: bool,
    /// Stops the leader from starting migrations on its own, while an operator applies the leader's
    /// balancing recommendations manually.
    pub is_mover_paused: bool,
    /// The states from which the cell may be restored.
    pub backups: Vec<Arc<Fleet>>,
    /// A restored cell adopts what runs, whatever its limits and rules say. So its commands are not checked.
    is_restored: bool,
    /// Whether the planner is far faster than the nodes, as predictions assume. Otherwise a tick has one plan.
    plans_until_idle: bool,
    planner: Planner,
    mover: Mover,
    /// Plans that are proposed but not yet committed.
    plans: Vec<Plan>,
    log: Rc<RefCell<(Trace, Coverage)>>,
}

impl Cell {
    pub fn new(seed: u64, trace: Trace) -> Cell {
        let mut rng = SimRng::new(seed);
        Cell {
            fleet: Arc::default(),
            now: 0,
            features: Features::random(&mut rng),
            rng,
            history: Features::default(),
            has_faults: false,
            outages: Outages::default(),
            services: Services::default(),
            should_run: BTreeSet::new(),
            admitted: BTreeSet::new(),
            reservation_moves: BTreeMap::new(),
            starts_unhealthy: seed % 2 == 1,
            is_mover_paused: false,
            backups: Vec::new(),
            is_restored: false,
            plans_until_idle: false,
            planner: Planner::default(),
            mover: Mover::default(),
            plans: Vec::new(),
            log: Rc::new(RefCell::new((trace, Coverage::default()))),
        }
    }

    /// Returns an independent copy of the cell with a new leader. The copy writes to the same
    /// trace.
    pub fn fork(&mut self) -> Cell {
        let seed = self.rng.within(0..u64::MAX);
        self.fork_with(seed)
    }

    /// As [`Self::fork`], but leaves this cell's random sequence as it is.
    pub fn fork_with(&self, seed: u64) -> Cell {
        Cell {
            fleet: Arc::clone(&self.fleet),
            rng: SimRng::new(seed),
            outages: self.outages.clone(),
            services: self.services.clone(),
            should_run: self.should_run.clone(),
            admitted: self.admitted.clone(),
            reservation_moves: self.reservation_moves.clone(),
            backups: Vec::new(),
            planner: Planner::default(),
            mover: Mover::default(),
            plans: Vec::new(),
            log: Rc::clone(&self.log),
            plans_until_idle: true,
            ..*self
        }
    }

    /// Replaces the leader. The new leader has no state except the fleet.
    pub fn elect_leader(&mut self) {
        (self.planner, self.mover, self.plans) = Default::default();
    }

    pub fn restore(&mut self, mut backup: Fleet) {
        self.now += 2 * TICK_MS;
        backup.upgrade_for_restore();
        backup.start_new_incarnation(
            backup.index() + 1,
            backup.incarnation().next(Timestamp(self.now)),
        );
        (self.fleet, self.is_restored) = (Arc::new(backup), true);
        self.elect_leader();
    }

    /// Returns true with this probability during the fault phase, and otherwise false.
    pub fn fault(&mut self, permille: u32) -> bool {
        self.has_faults && self.rng.permille(permille)
    }

    pub fn apply(&mut self, body: CommandBody) -> Result<Answer, Violation> {
        self.apply_as(EndpointId::SYSTEM, body)
    }

    /// Applies a command and checks the invariants.
    pub fn apply_as(
        &mut self,
        endpoint: EndpointId,
        body: CommandBody,
    ) -> Result<Answer, Violation> {
        let command =
            Command::new(Principal::Local, endpoint, RequestId::from_bytes([0; 16]), body);
        let (index, before) = (self.fleet.index() + 1, Arc::clone(&self.fleet));
        let fleet = Arc::make_mut(&mut self.fleet);
        let answer = fleet.apply(index, Timestamp(self.now), command.clone());
        self.note(|| format!("applied: {index} {:?} -> {answer:?}", command.body));
        if self.is_restored {
            return Ok(answer);
        }
        let (before, after) = (&*before, &*self.fleet);
        let step = Step { before, after, index, command: &command, answer: &answer, events: &[] };
        let broken = capacity::check(&step).or_else(|| quotas::check(&step));
        broken.or_else(|| volumes::check(&step)).map_or(Ok(()), Err)?;
        properties::follow_admission(&mut self.admitted, &step);
        let has_moved = |old: &&Reservation| {
            after.reservation(old.id).is_some_and(|it| it.place.host != old.place.host)
        };
        self.reservation_moves
            .extend(before.reservations().filter(has_moved).map(|it| (it.id, index)));
        properties::check_step(self, &step)?;
        host_groups::check_claims(self)?;
        Ok(answer)
    }

    /// Applies a command that must be accepted.
    pub fn require(&mut self, endpoint: EndpointId, body: CommandBody) -> Result<(), Violation> {
        let name = body.name();
        self.apply_as(endpoint, body)?.map(drop).map_err(|why| format!("{name} is rejected: {why}"))
    }

    /// Advances one second. Returns whether anything happened.
    pub fn tick(&mut self) -> Result<bool, Violation> {
        let index = self.fleet.index();
        self.now += TICK_MS;
        if self.has_faults {
            self.backups.push(Arc::clone(&self.fleet));
        }
        self.expire()?;
        nodes::report(self)?;
        services::control(self)?;

        for _ in 0..BUSY_TICKS_MAX {
            let index = self.fleet.index();
            self.plan()?;
            let has_more = self.planner.queued() > 0 && self.fleet.unplaced_count() > 0;
            if !self.plans_until_idle || self.fleet.index() == index && !has_more {
                break;
            }
        }
        if !self.is_mover_paused {
            self.migrate()?;
            host_groups::run_tool(self)?;
            let steps = self.mover.plan_rolling(&self.fleet, Timestamp(self.now));
            host_groups::advance(self, steps)?;
        }
        for command in self.mover.plan_clearing(&self.fleet, Timestamp(self.now)) {
            let rejected =
                |why| format!("agreement: apply rejects a step that clears a host: {why}");
            self.apply(command)?.map_err(rejected)?;
        }
        if !self.is_mover_paused {
            let moves =
                self.mover.plan_storage(&self.fleet, &Usage::default(), Timestamp(self.now));
            host_groups::balance_storage(self, moves)?;
        }
        Ok(self.fleet.index() > index)
    }

    /// Ticks until the cell stays idle, even after long pauses.
    pub fn settle(&mut self) -> Result<(), Violation> {
        self.settle_until(|_| false)
    }

    /// Like `settle`, but returns as soon as `is_done` is true.
    pub fn settle_until(&mut self, is_done: impl Fn(&Cell) -> bool) -> Result<(), Violation> {
        let (mut busy, mut idle) = (0, 0);
        while busy < BUSY_TICKS_MAX {
            if is_done(self) {
                return Ok(());
            } else if self.tick()? {
                (busy, idle) = (busy + 1, 0);
            } else if let Some(pause) = PAUSES_MS.get(idle) {
                (self.now, idle) = (self.now + pause, idle + 1);
            } else {
                // Advance the fleet's time to the present with a no-op command, because the
                // predictions that are tested next (such as `what-if`) start from the fleet's time.
                return self.apply(CommandBody::Release { ids: Vec::new() }).map(drop);
            }
        }
        Err(format!("progress: the cell is still busy after {BUSY_TICKS_MAX} ticks"))
    }

    /// Proposes a no-op command if a timer in the fleet has expired, so that the expiry takes
    /// effect before the planner's next plan.
    pub fn expire(&mut self) -> Result<(), Violation> {
        if self.fleet.next_expiry().is_some_and(|due| due.0 <= self.now) {
            drop(self.apply(CommandBody::Release { ids: Vec::new() })?);
        }
        Ok(())
    }

    /// Runs the planner once. During the fault phase, the plan's commit may be delayed until after
    /// the next plan is made.
    pub fn plan(&mut self) -> Result<(), Violation> {
        if self.fleet.unplaced_count() > 0 {
            let plan = self.planner.plan(&self.fleet, self.now);
            if let Some((id, why)) = plan.disagreements.first() {
                return Err(format!(
                    "agreement: apply would reject the plan for {}: {why}",
                    self.name(*id)
                ));
            }
            self.plans.extend(Some(plan).filter(|plan| !plan.items.is_empty()));
        }
        if self.fault(150) {
            return Ok(());
        }
        let plans = std::mem::take(&mut self.plans);
        let is_only_plan = plans.len() == 1;
        plans.into_iter().try_for_each(|plan| self.commit(plan, is_only_plan))
    }

    /// Commits each item of a plan as a separate command, so that the oracle sees the fleet before
    /// every item.
    fn commit(&mut self, plan: Plan, is_only_plan: bool) -> Result<(), Violation> {
        let is_current = is_only_plan && plan.planned_at == self.fleet.index();
        let (planned, mut answers) = (Planned { at: plan.planned_at, by: 1 }, Vec::new());
        for item in plan.items {
            let place = CommandBody::Place { planned, items: vec![item.clone()] };
            let Ok(Change::Placed { items }) = self.apply(place)? else {
                return Err("agreement: apply rejects a whole plan".to_owned());
            };
            if let (true, [Err(why)]) = (is_current, &items[..]) {
                let name = self.name(item.container);
                return Err(format!("agreement: apply rejects the plan for {name}: {why}"));
            }
            answers.extend(items);
        }
        if is_current {
            self.count("agreement of plans");
        }
        self.planner.settle(plan.number, &PlanOutcome::Applied(&answers), &self.fleet, self.now);
        Ok(())
    }

    fn migrate(&mut self) -> Result<(), Violation> {
        for proposal in self.mover.plan(&self.fleet, &Usage::default(), Timestamp(self.now)) {
            if proposal.reason.cause != Cause::Drain {
                proposal
                    .moves
                    .iter()
                    .for_each(|one| self.record_coverage(Occasion::Migration, one.container));
            }
            self.count("agreement of migrations");
            let rejected = |why| format!("agreement: apply rejects the mover's proposal: {why}");
            self.apply(proposal.command())?.map_err(rejected)?;
        }
        Ok(())
    }

    /// Records in the coverage report which placement features apply to this container VM during
    /// `occasion`. Does nothing unless the VM is on a host.
    pub fn record_coverage(&self, occasion: Occasion, id: ContainerId) {
        let Some(vm) = self.fleet.container(id) else { return };
        if let Some(host) = vm.state.charged().and_then(|(host, _)| self.fleet.host(host)) {
            self.log.borrow_mut().1.record(occasion, Features::of(self, vm, host));
        }
    }

    pub fn record_coverage_on(&self, occasion: Occasion, host: HostId) {
        self.fleet.placed_on(host).for_each(|vm| self.record_coverage(occasion, vm.id));
    }

    /// Records in the coverage report that the named check was evaluated, whether it passed or
    /// failed.
    pub fn count(&self, check: &'static str) {
        *self.log.borrow_mut().1.checks.entry(check).or_default() += 1;
    }

    pub fn note(&self, text: impl FnOnce() -> String) {
        self.log.borrow_mut().0.line(self.now * 1000, text);
    }

    pub fn take_log(&self) -> (Trace, Coverage) {
        self.log.take()
    }

    pub fn name(&self, id: ContainerId) -> String {
        self.fleet.container(id).map_or_else(|| id.short(), |vm| vm.name.clone())
    }

    pub fn host_name(&self, id: Option<HostId>) -> &str {
        id.and_then(|id| self.fleet.host(id)).map_or("no host", |host| &host.facts.name)
    }

    /// Returns the host on which the container VM has its allocation.
    pub fn host_of(&self, id: ContainerId) -> Option<HostId> {
        self.fleet.container(id)?.state.charged().map(|(host, _)| host)
    }

    pub fn pick<T: Clone>(&mut self, from: impl IntoIterator<Item = T>) -> Option<T> {
        self.rng.pick(&Vec::from_iter(from)).cloned()
    }
}
