//! Carries out the plans of services. Each service has its own job, so that a slow image copy delays
//! no other service.
//!
//! A service is planned when it or one of its tasks changes, when its plan's timer expires, and in a
//! periodic sweep, which covers the changes of hosts.

use super::tasks;
use crate::access::Caller;
use crate::controllers::is_leader;
use crate::listener::stopped;
use crate::{Cause, Context, ErrorKind, OperationError, Operations, View, clock};
use berth_model::command::Principal;
use berth_model::service::{Service, ServiceStep};
use berth_model::view::SYSTEM_ENDPOINT;
use berth_model::{ServiceId, Timestamp};
use berth_scheduler::Fleet;
use berth_scheduler_core::services::{ServicePlan, plan};
use futures_util::stream::{FuturesUnordered, StreamExt};
use rand::seq::SliceRandom as _;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Minimum time between two passes, so that one pass covers a burst of changes.
const PACE: Duration = Duration::from_millis(10);
/// After a long pass, the pause is this many times as long, so that large services leave the CPU to the
/// scheduler.
const IDLE_RATIO: u32 = 3;
const SWEEP: Duration = Duration::from_secs(5);
/// The pause after a failure to create or start tasks doubles between these bounds.
const BACKOFF_MIN: Duration = Duration::from_millis(500);
const BACKOFF_MAX: Duration = Duration::from_secs(16);
/// Maximum number of concurrent jobs.
const JOBS_MAX: usize = 32;

/// The pause of a service whose tasks could not be created or started.
#[derive(Clone, Copy)]
struct Backoff {
    version: u64,
    length: Duration,
    until: Instant,
}

/// The leader's memory. Losing it only makes the next leader plan every service once.
#[derive(Default)]
struct Schedule {
    seen: Option<Arc<Fleet>>,
    due: BTreeMap<ServiceId, Instant>,
    busy: BTreeSet<ServiceId>,
    backoffs: BTreeMap<ServiceId, Backoff>,
    /// The services that the sweep has reached since their last job.
    swept: BTreeSet<ServiceId>,
}

impl Operations {
    /// Spawns all controllers on the current runtime, unless another server has done so.
    pub fn start_controllers(self: &Arc<Self>) {
        self.controllers.start();
        self.controllers.services_started.call_once(|| drop(tokio::spawn(run(Arc::clone(self)))));
    }
}

/// Runs until the controllers are stopped.
async fn run(operations: Arc<Operations>) {
    let (mut fleets, mut jobs) = (operations.scheduler.watch(), FuturesUnordered::new());
    let (mut schedule, mut sweep) = (Schedule::default(), Instant::now());
    loop {
        let fleet = Arc::clone(&fleets.borrow_and_update());
        let began = Instant::now();
        let is_sweep = sweep <= began;
        if is_sweep {
            sweep = Instant::now() + SWEEP;
        }
        if is_leader(&operations.controllers) && fleet.roll_call().is_none() {
            schedule.follow(&fleet, is_sweep);
            for (id, job) in schedule.take_due(&operations, &fleet) {
                let job = tokio::spawn(job.run());
                jobs.push(async move { (id, job.await.ok().flatten()) });
            }
        } else {
            schedule = Schedule { busy: schedule.busy, ..Schedule::default() };
        }
        let next = schedule.next().map_or(sweep, |due| due.min(sweep));
        tokio::time::sleep(PACE.max(began.elapsed() * IDLE_RATIO)).await;
        tokio::select! {
            biased;
            () = stopped(operations.stop.clone()) => return,
            Some((id, result)) = jobs.next() => schedule.finish(id, result),
            changed = fleets.changed() => if changed.is_err() { return },
            () = tokio::time::sleep_until(next) => {}
        }
        while let Some(Some((id, result))) = futures_util::FutureExt::now_or_never(jobs.next()) {
            schedule.finish(id, result);
        }
    }
}

impl Schedule {
    fn follow(&mut self, fleet: &Arc<Fleet>, is_sweep: bool) {
        let changed = match self.seen.replace(Arc::clone(fleet)).filter(|_| !is_sweep) {
            Some(seen) => fleet.services_changed(&seen),
            None => {
                self.backoffs.retain(|id, _| fleet.service(*id).is_some());
                self.swept = fleet.services_with_work();
                self.swept.clone()
            }
        };
        let now = Instant::now();
        self.due.extend(changed.into_iter().map(|id| (id, now)));
    }

    fn next(&self) -> Option<Instant> {
        let idle = self.due.iter().filter(|(id, _)| !self.busy.contains(id));
        idle.map(|(_, due)| *due).min().filter(|_| self.busy.len() < JOBS_MAX)
    }

    /// Plans the services that are due, and returns a job for each plan that has work.
    fn take_due(
        &mut self,
        operations: &Arc<Operations>,
        fleet: &Arc<Fleet>,
    ) -> Vec<(ServiceId, Job)> {
        let (now, time, mut jobs) = (Instant::now(), clock::now(), Vec::new());
        let due = self.due.iter().filter(|(id, due)| **due <= now && !self.busy.contains(id));
        let mut due: Vec<(Instant, ServiceId)> = due.map(|(id, due)| (*due, *id)).collect();
        due.sort_unstable();
        for (_, id) in due {
            if self.busy.len() >= JOBS_MAX {
                break;
            }
            let mut plan = plan(fleet, id, time);
            let backoff = self.backoffs.get(&id).filter(|it| it.version == plan.version);
            if backoff.is_some() {
                // A round may hold a single task. A task that cannot start must not always be it.
                plan.start.shuffle(&mut rand::rng());
            }
            let paused_until = backoff.map(|it| it.until).filter(|until| *until > now);
            let wait =
                |at: Timestamp| Duration::from_millis(at.0.saturating_sub(time.0)).min(SWEEP);
            match plan.wake_at.map(|at| now + wait(at)).into_iter().chain(paused_until).min() {
                Some(due) => self.due.insert(id, due),
                None => self.due.remove(&id),
            };
            let (may_place, is_sweep) = (paused_until.is_none(), self.swept.remove(&id));
            let job = Job::new(operations, fleet, id, plan, may_place, is_sweep);
            if let Some(job) = job.filter(Job::has_work) {
                self.busy.insert(id);
                jobs.push((id, job));
            }
        }
        jobs
    }

    fn finish(&mut self, id: ServiceId, result: Option<Placing>) {
        self.busy.remove(&id);
        let now = Instant::now();
        match result {
            Some(Placing::Failed { version }) => {
                let before = self.backoffs.get(&id).filter(|it| it.version == version);
                let length = before.map_or(BACKOFF_MIN, |it| (it.length * 2).min(BACKOFF_MAX));
                self.backoffs.insert(id, Backoff { version, length, until: now + length });
                self.due.insert(id, now);
            }
            Some(Placing::Succeeded) => drop(self.backoffs.remove(&id)),
            None => {}
        }
    }
}

/// Whether the scheduler failed, which says nothing about the service. A lack of room and an
/// unreachable host have the same kinds, but users must see them.
fn is_of_scheduler(error: &OperationError) -> bool {
    matches!(error.kind, ErrorKind::Unavailable | ErrorKind::TooMany)
        && matches!(
            error.cause.as_deref(),
            Some(Cause::Submit(_) | Cause::Read(_) | Cause::Stopping)
        )
}

/// The result of an attempt to create or start tasks.
enum Placing {
    Succeeded,
    Failed { version: u64 },
}

/// One plan of one service.
struct Job {
    context: Context,
    view: View,
    id: ServiceId,
    plan: ServicePlan,
    may_place: bool,
    relocates: bool,
}

impl Job {
    fn new(
        operations: &Arc<Operations>,
        fleet: &Arc<Fleet>,
        id: ServiceId,
        plan: ServicePlan,
        may_place: bool,
        is_sweep: bool,
    ) -> Option<Job> {
        let of_tasks = || Some(fleet.tasks_of(id).next()?.endpoint());
        let endpoint = fleet.service(id).map(|it| it.meta.endpoint).or_else(of_tasks)?;
        let name = fleet.endpoint(endpoint).map_or(SYSTEM_ENDPOINT, |it| &it.name).to_owned();
        let caller = Caller::admin(Principal::Scheduler(operations.scheduler.replica().id));
        let context = Context::new(Arc::clone(operations), caller, name);
        let view = View { fleet: Arc::clone(fleet), endpoint, shows_builder: false };
        let relocates = is_sweep && fleet.unplaced_count() > 0;
        Some(Job { context, view, id, plan, may_place, relocates })
    }

    fn service(&self) -> Option<&Service> {
        self.view.fleet.service(self.id)
    }

    fn places(&self) -> bool {
        !self.plan.add.is_empty() || !self.plan.start.is_empty()
    }

    fn has_work(&self) -> bool {
        let has_problem = self.service().is_some_and(|service| service.problem.is_some());
        !self.plan.steps.is_empty()
            || self.relocates
            || if self.places() { self.may_place } else { has_problem }
    }

    async fn run(self) -> Option<Placing> {
        let Job { context, view, plan, .. } = &self;
        let key = (self.id, plan.version);
        if !plan.steps.is_empty()
            && let Err(error) = tasks::advance(context, view, key, plan.steps.clone()).await
        {
            // Usually the fleet has changed since the plan, which brings a new plan.
            tracing::debug!(%error, service = %self.id.short(), "a step of a service failed");
        }
        let service = self.service()?;
        if self.relocates {
            tasks::relocate_refused(context, view, service).await;
        }
        if self.places() && !self.may_place {
            return None;
        }
        let placed = self.place(service).await;
        let is_stale =
            context.newest().service(self.id).is_none_or(|it| it.version() != plan.version);
        let problem = match &placed {
            Err(error) if is_stale || is_of_scheduler(error) => service.problem.clone(),
            Err(error) => Some(error.message.clone()),
            Ok(()) => None,
        };
        if problem != service.problem {
            let reported = tasks::advance(context, view, key, vec![ServiceStep::Report(problem)]);
            if let Err(error) = reported.await {
                tracing::debug!(%error, service = service.name(), "cannot record a service's problem");
            }
        }
        Some(match placed {
            Ok(()) => Placing::Succeeded,
            Err(error) => {
                tracing::info!(%error, service = service.name(), "cannot create or start a task");
                Placing::Failed { version: plan.version }
            }
        })
    }

    /// A task that cannot start must not keep the other slots empty, and the reverse.
    async fn place(&self, service: &Service) -> Result<(), OperationError> {
        let Job { context, view, plan, .. } = self;
        let started = match plan.start.is_empty() {
            true => Ok(()),
            false => tasks::start(context, view, service, &plan.start).await,
        };
        started.and(tasks::add(context, view, service, &plan.add).await)
    }
}
