//! Carries out the plans of services. Each service has its own job, so that a slow image copy delays
//! no other service.
//!
//! A service is planned when it or one of its tasks changes, when its plan's timer expires, and in a
//! periodic sweep, which covers the changes of hosts.

use super::tasks;
use crate::access::Caller;
use crate::controllers::driver::{Controller, PAUSE_AFTER_PANIC, Pass, PassError};
use crate::socket_relay::DockerSockets;
use crate::task_template::sample_task;
use crate::{Cause, Context, ErrorKind, OperationError, Operations, View, clock};
use berth_model::command::Principal;
use berth_model::service::{Service, ServiceStep, TaskPhase};
use berth_model::view::SYSTEM_ENDPOINT;
use berth_model::{ServiceId, Timestamp};
use berth_scheduler::Fleet;
use berth_scheduler_core::services::{ServicePlan, plan, plan_with_sample};
use futures_util::future::{BoxFuture, FutureExt as _};
use futures_util::stream::{FuturesUnordered, StreamExt};
use rand::seq::SliceRandom as _;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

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

struct Services {
    operations: Arc<Operations>,
    schedule: Schedule,
    sweep: Instant,
    jobs: FuturesUnordered<BoxFuture<'static, (ServiceId, Option<Placing>)>>,
}

impl Operations {
    /// Spawns all controllers on the current runtime. Later calls with the same shared state do nothing.
    pub fn start_controllers(self: &Arc<Self>) {
        self.controllers.start();
        let operations = Arc::clone(self);
        let create = move |_| Services {
            operations: operations.clone(),
            schedule: Schedule::default(),
            sweep: Instant::now(),
            jobs: FuturesUnordered::new(),
        };
        self.controllers.services_started.call_once(|| {
            self.controllers.spawn(create);
            let operations = Arc::clone(self);
            self.controllers.spawn(move |_| DockerSockets::new(operations.clone()));
        });
    }
}

impl Controller for Services {
    const NAME: &str = "services";
    const PERIOD: Duration = SWEEP;
    const AFTER_CHANGE: Option<Duration> = Some(Duration::ZERO);
    /// Large services must leave the CPU to the scheduler.
    const IDLE_RATIO: u32 = 3;

    async fn pass(&mut self, pass: &Pass) -> Result<(), PassError> {
        if pass.fleet.roll_call().is_some() {
            self.schedule.forget();
            return Ok(());
        }
        let is_sweep = self.sweep <= Instant::now();
        if is_sweep {
            self.sweep = Instant::now() + SWEEP;
        }
        self.schedule.follow(&pass.fleet, is_sweep);
        for (id, job) in self.schedule.take_due(&self.operations, pass) {
            self.jobs.push(pass.spawn(job.run()).map(move |it| (id, it.flatten())).boxed());
        }
        Ok(())
    }

    /// Jobs end here, before the next pass reads the fleet, so that its plans include their commands.
    async fn woken(&mut self) {
        let next = self.schedule.next().map_or(self.sweep, |due| due.min(self.sweep));
        tokio::select! {
            biased;
            Some((id, result)) = self.jobs.next() => self.schedule.finish(id, result),
            () = tokio::time::sleep_until(next), if self.schedule.seen.is_some() => {}
            else => std::future::pending().await,
        }
        while let Some(Some((id, result))) = self.jobs.next().now_or_never() {
            self.schedule.finish(id, result);
        }
    }

    /// Jobs run to their end, because they remove the volumes of tasks that they could not create.
    fn step_down(&mut self, _: Self) {
        self.schedule.forget();
    }
}

impl Schedule {
    fn forget(&mut self) {
        *self = Schedule { busy: std::mem::take(&mut self.busy), ..Schedule::default() };
    }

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
    fn take_due(&mut self, operations: &Arc<Operations>, pass: &Pass) -> Vec<(ServiceId, Job)> {
        let fleet = &pass.fleet;
        let (now, time, mut jobs) = (Instant::now(), clock::now(), Vec::new());
        let due = self.due.iter().filter(|(id, due)| **due <= now && !self.busy.contains(id));
        let mut due: Vec<(Instant, ServiceId)> = due.map(|(id, due)| (*due, *id)).collect();
        due.sort_unstable();
        for (_, id) in due {
            if self.busy.len() >= JOBS_MAX {
                break;
            }
            let Some(mut plan) = pass.isolate(|| plan(fleet, id, time)) else {
                self.due.insert(id, now + PAUSE_AFTER_PANIC);
                continue;
            };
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
        let has_news = self.service().is_some_and(|service| service.problem != self.plan.problem);
        !self.plan.steps.is_empty()
            || self.plan.needs_sample
            || self.relocates
            || if self.places() { self.may_place } else { has_news }
    }

    /// Plans again, with a task of the current template, so that no task stops without a successor.
    async fn checked_plan(&self) -> Option<ServicePlan> {
        let (service, id) = (self.service()?, self.id);
        let next = self.view.fleet.tasks_of(id).find(|vm| {
            vm.task().is_some_and(|it| {
                it.phase == TaskPhase::Active && it.template != service.spec.template.id
            })
        });
        let slot = next.and_then(|vm| vm.task()).map_or(1, |it| it.slot);
        let names = sample_task(id, service.name(), slot, 0);
        let sample = tasks::plan(&self.context, &self.view, &service.spec.template, names).await;
        let sample = sample
            .and_then(|(task, _)| task.into_sample(&self.context, &self.view, next))
            .map_err(|error| error.message);
        let fleet = Arc::clone(&self.view.fleet);
        let planned = tokio::task::spawn_blocking(move || {
            plan_with_sample(&fleet, id, clock::now(), sample.as_ref().map_err(String::as_str))
        });
        match planned.await {
            Ok(plan) => Some(plan),
            // The driver reports the panic.
            Err(error) => std::panic::resume_unwind(error.try_into_panic().ok()?),
        }
    }

    async fn run(mut self) -> Option<Placing> {
        if self.plan.needs_sample {
            self.plan = Box::pin(self.checked_plan()).await?;
        }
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
            Ok(()) => plan.problem.clone(),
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
