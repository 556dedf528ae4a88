//! Merges the logs of a service's tasks, line by line.
//!
//! Guarantees: the lines of one task keep their order. A followed log includes new tasks, and resumes
//! after a task's stream has failed.
//!
//! Does not: order the lines of different tasks.

use crate::containers::logs::{Log, LogQuery};
use crate::containers::output::{ClientGone, OutputSink};
use crate::outcome::{self, SchedulerStopping};
use crate::{Context, OperationError};
use berth_docker_notation::service::task::host_of;
use berth_model::service::Service;
use berth_model::stream::OutputStream;
use berth_model::{
    ContainerId, ContainerVm, Epoch, HostId, LogDriver, ServiceId, Timestamp, VmState,
};
use berth_scheduler::Fleet;
use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

/// Maximum number of logs that are read at a time without following.
const STORED_MAX: usize = 16;
/// Maximum number of replicas of a followed service. Each running task needs its own stream, and a
/// slot has two tasks during an update.
const FOLLOWED_MAX: u32 = 256;
/// Minimum time between two searches for new tasks.
const PACE: Duration = Duration::from_millis(50);
const RETRY: Duration = Duration::from_secs(2);
/// Maximum time for which a log without following waits for the first task to run.
const FIRST_RUN: Duration = Duration::from_secs(1);
/// A longer line is passed on in parts.
const LINE_MAX: usize = 16 << 10;

pub struct TaskLine {
    pub task: ContainerId,
    pub host: Option<HostId>,
    pub stream: OutputStream,
    /// The time at which the line began.
    pub time_ns: u64,
    /// Ends with a newline, unless it is part of a very long line.
    pub text: Vec<u8>,
}

/// The log of all tasks of a service, or of one task.
#[derive(Clone, Copy)]
pub struct MergedLog {
    service: ServiceId,
    task: Option<ContainerId>,
    query: LogQuery,
}

/// Reads the log of one task.
struct Reader {
    task: ContainerId,
    host: Option<HostId>,
    query: LogQuery,
    /// The run up to which the log has been read completely.
    epoch: Option<Epoch>,
    /// The time of the newest output so far, and its value when the current stream was opened.
    newest_ns: Option<u64>,
    resumed_ns: Option<u64>,
    /// The incomplete lines of stdout and stderr.
    partial: [Option<TaskLine>; 2],
    lines: mpsc::Sender<TaskLine>,
}

impl MergedLog {
    pub fn new(
        fleet: &Fleet,
        service: &Service,
        task: Option<ContainerId>,
        query: LogQuery,
    ) -> Result<MergedLog, OperationError> {
        if query.follow && task.is_none() && service.spec.replicas > FOLLOWED_MAX {
            return Err(OperationError::bad(format!(
                "the log of more than {FOLLOWED_MAX} replicas cannot be followed; follow single \
                 tasks, or use the log driver syslog"
            )));
        }
        let log = MergedLog { service: service.id, task, query };
        let tasks = log.tasks(fleet);
        if !tasks.is_empty() && !tasks.into_iter().any(has_log) {
            let text = "configured logging driver does not support reading";
            return Err(OperationError::not_implemented(text));
        }
        Ok(log)
    }

    /// Sends the lines until the log ends. Fails at the end if a task's stored log was unreadable.
    pub async fn forward(
        self,
        context: &Context,
        lines: mpsc::Sender<TaskLine>,
    ) -> Result<(), OperationError> {
        match self.query.follow {
            true => self.follow(context, lines).await,
            false => self.read_stored(context, lines).await,
        }
    }

    async fn read_stored(
        self,
        context: &Context,
        lines: mpsc::Sender<TaskLine>,
    ) -> Result<(), OperationError> {
        self.await_first_run(context).await;
        let mut waiting = Vec::new();
        for vm in self.tasks(&context.newest()).into_iter().rev().filter(|vm| has_log(vm)) {
            waiting.push(Reader::new(vm.id, self.query, &lines));
        }
        let (mut open, mut outcome) = (FuturesUnordered::new(), Ok(()));
        loop {
            while open.len() < STORED_MAX
                && let Some(reader) = waiting.pop()
            {
                open.push(Reader::read(reader, context));
            }
            match open.next().await {
                Some((_, result)) => outcome = outcome.and(result),
                None => return outcome,
            }
        }
    }

    /// Scripts ask for the log straight after a create, which does not wait for the tasks.
    async fn await_first_run(self, context: &Context) {
        let mut fleets = context.operations.scheduler.watch();
        let has_run = outcome::settled(&mut fleets, 0, |fleet| {
            let is_idle = fleet.service(self.service).is_none_or(|it| it.spec.replicas == 0);
            (is_idle || self.tasks(fleet).into_iter().any(has_output)).then_some(())
        });
        let _ = tokio::time::timeout(FIRST_RUN, has_run).await;
    }

    async fn follow(
        self,
        context: &Context,
        lines: mpsc::Sender<TaskLine>,
    ) -> Result<(), OperationError> {
        let (mut fleets, mut open) =
            (context.operations.scheduler.watch(), FuturesUnordered::new());
        // A task's entry is `None` while its reader is in `open`.
        let mut readers: BTreeMap<ContainerId, Option<Reader>> = BTreeMap::new();
        let mut tail = self.query.tail;
        loop {
            let fleet = Arc::clone(&fleets.borrow_and_update());
            readers.retain(|id, _| fleet.container(*id).is_some());
            for vm in self.tasks(&fleet).into_iter().filter(|vm| has_log(vm) && has_output(vm)) {
                let new = || Some(Reader::new(vm.id, LogQuery { tail, ..self.query }, &lines));
                let idle = readers.entry(vm.id).or_insert_with(new);
                if open.len() < 2 * FOLLOWED_MAX as usize
                    && let Some(reader) = idle.take_if(|reader| reader.epoch != Some(vm.epoch))
                {
                    open.push(reader.read(context));
                }
            }
            // All output of a later task is new.
            tail = None;
            let has_ended = |id| fleet.container(id).is_none_or(ContainerVm::has_ended);
            let is_over = fleet.service(self.service).is_none() || self.task.is_some_and(has_ended);
            if is_over && open.is_empty() {
                return Ok(());
            }
            drop(fleet);
            let changed = async {
                tokio::time::sleep(PACE).await;
                fleets.changed().await
            };
            tokio::select! {
                Some((reader, _)) = open.next() => drop(readers.insert(reader.task, Some(reader))),
                changed = changed => changed.map_err(|_| SchedulerStopping)?,
            }
        }
    }

    fn tasks(self, fleet: &Fleet) -> Vec<&ContainerVm> {
        let mut tasks: Vec<&ContainerVm> = match self.task {
            Some(id) => fleet.container(id).into_iter().collect(),
            None => fleet.tasks_of(self.service).collect(),
        };
        tasks.retain(|vm| !is_being_removed(vm));
        tasks
    }
}

impl Reader {
    fn new(task: ContainerId, query: LogQuery, lines: &mpsc::Sender<TaskLine>) -> Reader {
        Reader {
            task,
            host: None,
            query,
            epoch: None,
            newest_ns: None,
            resumed_ns: None,
            partial: [None, None],
            lines: lines.clone(),
        }
    }

    /// Reads to the end of the task's current run, without the output of earlier calls.
    async fn read(mut self, context: &Context) -> (Reader, Result<(), OperationError>) {
        let mut result = self.forward(context).await;
        if context.newest().container(self.task).is_none_or(is_being_removed) {
            result = Ok(());
        }
        if result.is_err() && self.query.follow {
            tokio::time::sleep(RETRY).await;
        }
        (self, result)
    }

    async fn forward(&mut self, context: &Context) -> Result<(), OperationError> {
        let fleet = context.newest();
        let Some(vm) = fleet.container(self.task) else { return Ok(()) };
        if let Some(ns) = self.newest_ns {
            (self.query.since, self.query.tail) = (Some(Timestamp(ns / 1_000_000)), None);
        }
        (self.resumed_ns, self.host) = (self.newest_ns, host_of(vm));
        let (epoch, subject) = (vm.epoch, format!("task {}", vm.name));
        let log = Log::open(context, &fleet, vm, self.query).await;
        drop(fleet);
        if let Some(log) = log.map_err(|error| error.prefixed(&subject))?
            && let Ok(Err(error)) = log.forward(context, &mut *self).await
        {
            return Err(OperationError::from(error).prefixed(subject));
        }
        self.epoch = Some(epoch);
        Ok(())
    }

    async fn send(&self, line: TaskLine) -> Result<(), ClientGone> {
        self.lines.send(line).await.map_err(|_| ClientGone)
    }
}

impl OutputSink for Reader {
    async fn write(
        &mut self,
        stream: OutputStream,
        time_ns: u64,
        data: Bytes,
    ) -> Result<(), ClientGone> {
        if self.resumed_ns.is_some_and(|resumed| time_ns <= resumed) {
            return Ok(());
        }
        self.newest_ns = self.newest_ns.max(Some(time_ns));
        let (task, host, index) =
            (self.task, self.host, usize::from(stream == OutputStream::Stderr));
        let mut rest = &data[..];
        while !rest.is_empty() {
            let end = rest.iter().position(|byte| *byte == b'\n').map_or(rest.len(), |at| at + 1);
            let new = TaskLine { task, host, stream, time_ns, text: Vec::new() };
            let mut line = self.partial[index].take().unwrap_or(new);
            line.text.extend_from_slice(&rest[..end]);
            rest = &rest[end..];
            match line.text.ends_with(b"\n") || line.text.len() >= LINE_MAX {
                true => self.send(line).await?,
                false => self.partial[index] = Some(line),
            }
        }
        Ok(())
    }

    /// Ends the incomplete lines, so that the output of another task starts on its own line.
    async fn flush(&mut self) -> Result<(), ClientGone> {
        for partial in std::mem::take(&mut self.partial) {
            let Some(mut line) = partial else { continue };
            line.text.push(b'\n');
            self.send(line).await?;
        }
        Ok(())
    }

    async fn closed(&self) {
        self.lines.closed().await;
    }
}

fn has_log(vm: &ContainerVm) -> bool {
    vm.spec.log != LogDriver::None
}

/// Whether the task's current run has begun.
fn has_output(vm: &ContainerVm) -> bool {
    matches!(vm.state, VmState::Running { .. } | VmState::Exited { .. })
}

fn is_being_removed(vm: &ContainerVm) -> bool {
    matches!(vm.state, VmState::Removing { .. })
}
