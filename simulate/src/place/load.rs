//! Generates load on a scheduler. Each client waits for its response, and every published fleet is
//! examined to find when a container VM reached the requested state.

use super::{LIFECYCLE_IN_FLIGHT_MAX, Options, STALL_TIMEOUT};
use crate::clock::{self, milliseconds};
use crate::synthetic::SyntheticCell;
use berth_model::command::{CommandBody, Principal};
use berth_model::{ContainerId, ContainerVm, Subject, VmState};
use berth_scheduler::{Fleet, Scheduler};
use futures_util::stream::{self, StreamExt};
use serde::{Deserialize, Serialize};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// The result of one load phase.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LoadResult {
    /// For each accepted command, the latency from its submission to its response.
    pub commit_ms: Vec<f64>,
    /// Time from the first submission to the last response.
    pub commit_seconds: f64,
    /// For each container VM, the time from submitting its command until the fleet showed the VM in
    /// the requested state.
    pub reached_ms: Vec<f64>,
    /// Time from the first submission until the last container VM reached the requested state.
    pub reached_seconds: f64,
    pub failed: BTreeMap<String, u64>,
}

/// The latencies of container VMs that were started one at a time.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SingleVmTimes {
    /// Commit latencies of the create and start commands.
    pub commit_ms: Vec<f64>,
    /// Time from submitting the create until the container VM had a datastore.
    pub placed_ms: Vec<f64>,
    /// Time from submitting the create until the container VM was running.
    pub running_ms: Vec<f64>,
    pub failed: BTreeMap<String, u64>,
}

pub struct Load {
    pub scheduler: Scheduler,
    pub synthetic: SyntheticCell,
    pub options: Options,
}

impl Load {
    pub async fn record_images(&self) -> Result<(), String> {
        for image in self.synthetic.images() {
            self.submit(CommandBody::RecordImage(Box::new(image))).await?;
        }
        Ok(())
    }

    pub async fn create(&self, from: u32, to: u32) -> LoadResult {
        let body = |number| {
            let new = self.synthetic.container(number);
            (new.id, CommandBody::CreateContainer(Box::new(new)))
        };
        self.flood(from, to, body, is_placed).await
    }

    pub async fn start(&self, from: u32, to: u32) -> LoadResult {
        let body = |number| {
            let id = self.synthetic.container_id(number);
            (id, CommandBody::StartContainer { id })
        };
        self.flood(from, to, body, is_running).await
    }

    pub async fn one_at_a_time(&self, from: u32, to: u32) -> SingleVmTimes {
        let mut times = SingleVmTimes::default();
        for number in from..to {
            if let Err(reason) = self.create_and_start(number, &mut times).await {
                *times.failed.entry(reason).or_default() += 1;
            }
        }
        times
    }

    async fn create_and_start(&self, number: u32, times: &mut SingleVmTimes) -> Result<(), String> {
        let new = self.synthetic.container(number);
        let id = new.id;
        let started = clock::now();
        self.submit(CommandBody::CreateContainer(Box::new(new))).await?;
        times.commit_ms.push(milliseconds(started.elapsed()));
        self.reached(id, is_placed).await?;
        times.placed_ms.push(milliseconds(started.elapsed()));
        let starting = clock::now();
        self.submit(CommandBody::StartContainer { id }).await?;
        times.commit_ms.push(milliseconds(starting.elapsed()));
        self.reached(id, is_running).await?;
        times.running_ms.push(milliseconds(started.elapsed()));
        Ok(())
    }

    /// Creates a container VM. Retries on failure, because the command may have been lost when the
    /// leader crashed.
    pub async fn create_with_retries(&self, number: u32) -> Result<(), String> {
        const PAUSE: Duration = Duration::from_millis(5);
        let started = clock::now();
        loop {
            let new = self.synthetic.container(number);
            let id = new.id;
            let Err(reason) = self.submit(CommandBody::CreateContainer(Box::new(new))).await else {
                return Ok(());
            };
            // The command may have been committed even though its response was lost.
            if self.scheduler.watch().borrow().container(id).is_some() {
                return Ok(());
            }
            if started.elapsed() > STALL_TIMEOUT {
                return Err(reason);
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn reached(
        &self,
        id: ContainerId,
        condition: fn(&ContainerVm) -> bool,
    ) -> Result<(), String> {
        let mut fleets = self.scheduler.watch();
        let reached = fleets.wait_for(|fleet| fleet.container(id).is_some_and(condition));
        match tokio::time::timeout(STALL_TIMEOUT, reached).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err("the replica stopped".to_owned()),
            Err(_) => Err("it was not placed or did not run in time".to_owned()),
        }
    }

    pub(super) async fn submit(&self, body: CommandBody) -> Result<(), String> {
        self.submit_as(Principal::Local, self.endpoint(), body).await
    }

    async fn flood(
        &self,
        from: u32,
        to: u32,
        body: impl Fn(u32) -> (ContainerId, CommandBody),
        condition: fn(&ContainerVm) -> bool,
    ) -> LoadResult {
        let tracker = Tracker::default();
        tracker.seen.set(self.scheduler.watch().borrow().index());
        let started = clock::now();
        let (tracker, body) = (&tracker, &body);
        let load = async {
            stream::iter(from..to)
                .for_each_concurrent(
                    LIFECYCLE_IN_FLIGHT_MAX.min(self.options.in_flight as usize),
                    |number| async move {
                        let (id, body) = body(number);
                        let submitted = clock::now();
                        tracker.submitted(id, submitted);
                        match self.submit(body).await {
                            Ok(()) => tracker.committed(submitted),
                            Err(reason) => tracker.failed(id, reason),
                        }
                    },
                )
                .await;
            tracker.step.borrow_mut().commit_seconds = started.elapsed().as_secs_f64();
            tracker.all_answered();
        };
        tokio::join!(load, tracker.follow(self.scheduler.watch(), condition));
        let mut step = tracker.step.borrow().clone();
        step.reached_seconds =
            tracker.last_reached.borrow().map_or(0.0, |at| (at - started).as_secs_f64());
        step
    }
}

fn is_placed(vm: &ContainerVm) -> bool {
    vm.datastore.is_some()
}

fn is_running(vm: &ContainerVm) -> bool {
    match vm.state {
        VmState::Running { .. } => true,
        VmState::Pending { .. }
        | VmState::Created
        | VmState::Waiting { .. }
        | VmState::Starting { .. }
        | VmState::Exited { .. }
        | VmState::Removing { .. } => false,
    }
}

#[derive(Default)]
struct Tracker {
    step: RefCell<LoadResult>,
    /// Submission times of the container VMs that have not yet reached the requested state.
    waiting: RefCell<BTreeMap<ContainerId, Instant>>,
    /// The log index of the last fleet state that was examined.
    seen: Cell<u64>,
    last_reached: RefCell<Option<Instant>>,
    answered: RefCell<bool>,
    changed: Notify,
}

impl Tracker {
    fn submitted(&self, id: ContainerId, at: Instant) {
        self.waiting.borrow_mut().insert(id, at);
    }

    fn committed(&self, submitted: Instant) {
        self.step.borrow_mut().commit_ms.push(milliseconds(submitted.elapsed()));
    }

    fn failed(&self, id: ContainerId, reason: String) {
        self.waiting.borrow_mut().remove(&id);
        *self.step.borrow_mut().failed.entry(reason).or_default() += 1;
    }

    fn all_answered(&self) {
        *self.answered.borrow_mut() = true;
        self.changed.notify_one();
    }

    /// Watches the fleet until all container VMs reach the requested state or progress stalls.
    async fn follow(
        &self,
        mut fleets: berth_scheduler::Fleets,
        condition: fn(&ContainerVm) -> bool,
    ) {
        let mut progress = clock::now();
        loop {
            let fleet = Arc::clone(&fleets.borrow_and_update());
            if self.record_progress(&fleet, condition) {
                progress = clock::now();
            }
            if *self.answered.borrow() && self.waiting.borrow().is_empty() {
                return;
            }
            let left = STALL_TIMEOUT.saturating_sub(progress.elapsed());
            tokio::select! {
                changed = fleets.changed() => if changed.is_err() { break },
                () = self.changed.notified() => {}
                () = tokio::time::sleep(left) => break,
            }
        }
        let stalled = self.waiting.borrow().len() as u64;
        let reason = "it was not placed or did not run in time".to_owned();
        self.step.borrow_mut().failed.insert(reason, stalled);
    }

    /// Records the container VMs that reached the requested state since the last call. Returns
    /// whether there were any.
    fn record_progress(&self, fleet: &Fleet, condition: fn(&ContainerVm) -> bool) -> bool {
        let now = clock::now();
        let (mut waiting, mut step) = (self.waiting.borrow_mut(), self.step.borrow_mut());
        let changed: Vec<Subject> = match fleet.events_after(self.seen.replace(fleet.index())) {
            Ok(events) => events.map(|event| event.subject).collect(),
            Err(_) => waiting.keys().copied().map(Subject::ContainerVm).collect(),
        };
        let before = step.reached_ms.len();
        for subject in changed {
            if let Subject::ContainerVm(id) = subject
                && fleet.container(id).is_some_and(condition)
                && let Some(submitted) = waiting.remove(&id)
            {
                step.reached_ms.push(milliseconds(now.saturating_duration_since(submitted)));
            }
        }
        let any = step.reached_ms.len() > before;
        if any {
            *self.last_reached.borrow_mut() = Some(now);
        }
        any
    }
}
