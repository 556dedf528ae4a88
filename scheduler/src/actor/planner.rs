//! The planning loop for one shard of the waiting container VMs. It wakes when the fleet or the
//! leadership changes, plans while this replica is the leader, and keeps several `Place` commands
//! in flight. It has its own thread because planning is CPU-bound.

use super::clock::{self, Ticker};
use super::machine::{Leadership, PublishedState};
use super::proposer::{AppliedProposal, ProposeFailure, Proposer};
use super::{AbortOnPanic, Changed, changes};
use actix::{
    Actor, ActorContext, ActorFutureExt, AsyncContext, Context, StreamHandler, WrapFuture,
};
use berth_metrics::scheduler::SchedulerMetrics;
use berth_model::change::Change;
use berth_model::command::{CommandBody, Decision, PlaceItem, Planned, Principal};
use berth_model::{ContainerId, Rejection};
use berth_raft::ReplicaId;
use berth_scheduler_core::fleet::Fleet;
use berth_scheduler_core::planner::{Plan, PlanOutcome, Planner, Share};
use std::sync::Arc;
use std::time::Duration;

/// Pause after a batch of placement decisions failed to commit, so that a persistent error does not
/// cause a busy loop.
const PAUSE: Duration = Duration::from_millis(100);
/// Maximum number of `Place` commands in flight.
const OPEN_PLANS: usize = 4;
/// Interval at which an idle planner follows the fleet, so that it keeps no old state alive.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum time to wait for a committed command to appear in this replica's published fleet.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct PlannerActor {
    id: ReplicaId,
    share: Share,
    published: PublishedState,
    proposer: Proposer,
    metrics: SchedulerMetrics,
    planner: Planner,
    /// Random id of this planner within the cell. It changes when the planner's state is reset.
    planner_id: u64,
    /// Number of times that the planner's state was reset. Used to ignore the outcomes of plans
    /// that were proposed before the latest reset.
    reset_count: u64,
    pausing: bool,
    ticker: Ticker,
    /// Whether the planner has done any work since the last idle check.
    worked: bool,
    _guard: AbortOnPanic,
}

impl PlannerActor {
    pub fn new(
        id: ReplicaId,
        share: Share,
        published: PublishedState,
        proposer: Proposer,
        metrics: SchedulerMetrics,
    ) -> Self {
        Self {
            id,
            share,
            published,
            proposer,
            metrics,
            planner: Planner::new(share),
            planner_id: rand::random(),
            reset_count: 0,
            pausing: false,
            ticker: Ticker::new(),
            worked: false,
            _guard: AbortOnPanic,
        }
    }

    fn wake(&mut self, context: &mut Context<Self>) {
        let leadership = *self.published.reign.borrow();
        let fleet = Arc::clone(&self.published.fleet.borrow());
        match leadership {
            Leadership::Other { .. } => self.reset(),
            Leadership::Ours { .. } if self.pausing || fleet.roll_call().is_some() => {}
            Leadership::Ours { .. } => self.plan(&fleet, context),
        }
    }

    fn reset(&mut self) {
        self.planner = Planner::new(self.share);
        self.planner_id = rand::random();
        self.reset_count += 1;
    }

    fn plan(&mut self, fleet: &Arc<Fleet>, context: &mut Context<Self>) {
        if fleet.unplaced_count() == 0 && self.planner.open_plans() == 0 {
            return;
        }
        self.worked = true;
        while self.planner.open_plans() < OPEN_PLANS {
            let (started, now) = (clock::now(), self.ticker.ms());
            self.planner.follow(fleet, now);
            let synced = clock::now();
            let plan = self.planner.plan(fleet, now);
            self.metrics.mirror_synced((synced - started).as_secs_f64());
            self.metrics.plan_seconds.observe(synced.elapsed().as_secs_f64());
            self.count_refusals(&plan);
            self.report_disagreements(&plan);
            let more = plan.more;
            if plan.items.is_empty() {
                if more {
                    // More VMs are waiting, but let the actor handle other messages before it plans
                    // again. Explaining each refused placement scans every host, which is slow.
                    context.run_later(Duration::from_millis(1), |actor, context| {
                        actor.wake(context);
                    });
                }
                return;
            }
            self.propose(plan, context);
            if !more {
                return;
            }
        }
    }

    fn propose(&self, plan: Plan, context: &mut Context<Self>) {
        let Plan { number, planned_at, items, since, .. } = plan;
        let proposer = self.proposer.clone();
        let principal = Principal::Scheduler(self.id);
        let planned = Planned { at: planned_at, by: self.planner_id };
        let body = CommandBody::Place { planned, items: items.clone() };
        let mut applied = self.published.applied.clone();
        let proposal = async move {
            let outcome = proposer.propose(principal, body).await;
            if let Ok(AppliedProposal { index, .. }) = &outcome {
                let published = applied.wait_for(|applied| applied >= index);
                // Ignore a timeout. The planner then records this plan's outcome against a fleet
                // that lacks the plan, so the next plan may allocate the same capacity and be
                // rejected.
                let _ = tokio::time::timeout(PUBLISH_TIMEOUT, published).await;
            }
            outcome
        };
        let reset_count = self.reset_count;
        context.spawn(proposal.into_actor(self).map(move |outcome, actor, context| {
            if actor.reset_count == reset_count {
                actor.settle(number, &items, &since, outcome, context);
            }
        }));
    }

    fn settle(
        &mut self,
        number: u64,
        items: &[PlaceItem],
        since: &[u64],
        outcome: Result<AppliedProposal, ProposeFailure>,
        context: &mut Context<Self>,
    ) {
        let fleet = Arc::clone(&self.published.fleet.borrow());
        let now = self.ticker.ms();
        let any_accepted = match outcome {
            Ok(AppliedProposal { change: Change::Placed { items: answers }, .. }) => {
                let outcome = PlanOutcome::Applied(&answers);
                let conflicts = self.planner.settle(number, &outcome, &fleet, now);
                self.metrics.conflicts("container_vms", conflicts);
                self.count_placements(items, since, &answers)
            }
            Ok(AppliedProposal { change, .. }) => {
                tracing::error!(?change, "unexpected response to a placement plan");
                self.planner.settle(number, &PlanOutcome::Lost, &fleet, now);
                false
            }
            Err(error) => {
                tracing::warn!(%error, "cannot commit a placement plan; replanning");
                self.planner.settle(number, &PlanOutcome::Lost, &fleet, now);
                false
            }
        };
        if any_accepted {
            self.wake(context);
        } else if !self.pausing {
            self.pausing = true;
            context.run_later(PAUSE, |actor, context| {
                actor.pausing = false;
                actor.wake(context);
            });
        }
    }

    fn count_refusals(&self, plan: &Plan) {
        for explanation in &plan.refusals {
            for (filter, hosts) in &explanation.refused {
                self.metrics.refused(filter.name(), u64::from(*hosts));
            }
        }
    }

    fn report_disagreements(&self, plan: &Plan) {
        for (container, rejection) in &plan.disagreements {
            self.metrics.plan_disagreements.inc();
            tracing::error!(%container, %rejection, "the planner and validation disagree; this is a bug");
        }
    }

    /// Records metrics for a plan's placement decisions, and returns whether the state machine
    /// accepted any of them.
    fn count_placements(
        &mut self,
        items: &[PlaceItem],
        since: &[u64],
        answers: &[Result<ContainerId, Rejection>],
    ) -> bool {
        let now = self.ticker.ms();
        for ((item, since), answer) in items.iter().zip(since).zip(answers) {
            let outcome = match (&item.decision, answer) {
                (_, Err(rejection)) => {
                    tracing::debug!(
                        container = %item.container, %rejection,
                        "placement decision rejected"
                    );
                    "rejected"
                }
                (Decision::Datastore(_), Ok(_)) => "datastore",
                (Decision::Host { .. } | Decision::Bound { .. }, Ok(_)) => "host",
                (Decision::Displace { host, victims }, Ok(_)) => {
                    let (container, victims) = (item.container, victims.len());
                    tracing::info!(
                        %container, %host, victims,
                        "preempting lower-priority workloads"
                    );
                    "displace"
                }
                (Decision::Nowhere(explanation), Ok(_)) => {
                    tracing::info!(container = %item.container, %explanation, "no placement found");
                    "nowhere"
                }
            };
            self.metrics.placed(outcome);
            if outcome == "datastore" || outcome == "host" {
                let waited = Duration::from_millis(now.saturating_sub(*since));
                self.metrics.decided(outcome, waited.as_secs_f64());
            }
        }
        answers.iter().any(Result::is_ok)
    }

    /// Keeps the placement index of an idle leader current. Building it anew would make the next
    /// request's latency depend on the size of the cell.
    fn follow_if_idle(&mut self, context: &mut Context<Self>) {
        let idle = !std::mem::take(&mut self.worked) && self.planner.open_plans() == 0;
        let fleet = Arc::clone(&self.published.fleet.borrow());
        if idle && fleet.unplaced_count() == 0 && self.planner.has_index() {
            self.planner.follow(&fleet, self.ticker.ms());
        }
        context.run_later(IDLE_CHECK_INTERVAL, Self::follow_if_idle);
    }
}

impl Actor for PlannerActor {
    type Context = Context<Self>;

    fn started(&mut self, context: &mut Self::Context) {
        context.add_stream(changes(self.published.fleet.clone()));
        context.add_stream(changes(self.published.reign.clone()));
        context.run_later(IDLE_CHECK_INTERVAL, Self::follow_if_idle);
    }
}

impl StreamHandler<Changed> for PlannerActor {
    fn handle(&mut self, _: Changed, context: &mut Self::Context) {
        self.wake(context);
    }

    /// Stops the actor, because the replica has stopped.
    fn finished(&mut self, context: &mut Self::Context) {
        context.stop();
    }
}
