//! Supervises the processes of a local cell: starts or adopts them, watches them through pidfds,
//! and restarts them with backoff.
//!
//! The caller decides when the cell stops.

use super::cell_file::{CellFile, Process};
use super::launch::{launch, log_tail};
use super::process_id::ProcessIdentity;
use anyhow::{Context, Result, bail};
use berth_cli_base::clock;
use berth_cli_base::logging::LogFormat;
use rustix::process::Signal;
use std::collections::BTreeMap;
use std::process::Child;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, oneshot};

const BACKOFF_FIRST: Duration = Duration::from_millis(500);
const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// A process that ran for this long has its restart backoff reset.
const HEALTHY_AFTER: Duration = Duration::from_secs(60);

/// Position of a process in [`CellFile::processes`].
type Position = usize;

#[derive(Debug)]
enum Event {
    Ended { position: Position, exit_status: String },
    RestartDue { position: Position },
}

#[derive(Debug)]
struct Member {
    since: Instant,
    backoff: Duration,
    alive: bool,
}

#[derive(Debug)]
pub struct Members {
    log_format: LogFormat,
    members: BTreeMap<Position, Member>,
    started: Vec<Position>,
    events: mpsc::UnboundedReceiver<Event>,
    sender: mpsc::UnboundedSender<Event>,
}

impl Members {
    pub fn new(log_format: LogFormat) -> Self {
        // An unbounded channel is safe here, because each supervised process has at most one
        // pending event.
        let (sender, events) = mpsc::unbounded_channel();
        Self { log_format, members: BTreeMap::new(), started: Vec::new(), events, sender }
    }

    /// Starts supervising the cell's processes that an earlier `berth up` left running, and returns
    /// their number.
    pub fn adopt(&mut self, cell: &mut CellFile) -> Result<usize> {
        for position in 0..cell.processes.len() {
            if let Some(identity) = cell.processes[position].running() {
                cell.processes[position].pid = Some(identity.pid);
                self.add(position, identity, None)?;
            }
        }
        Ok(self.members.len())
    }

    /// Starts the processes that are not running.
    pub fn start_missing(&mut self, cell: &mut CellFile) -> Result<()> {
        for position in 0..cell.processes.len() {
            if !self.members.get(&position).is_some_and(|member| member.alive) {
                cell.processes[position].remove_kill_marker()?;
                self.start(cell, position)?;
                self.started.push(position);
            }
        }
        Ok(())
    }

    fn start(&mut self, cell: &mut CellFile, position: Position) -> Result<()> {
        let (child, identity) = launch(&cell.processes[position], self.log_format)?;
        cell.processes[position].pid = Some(identity.pid);
        self.add(position, identity, Some(child))
    }

    fn add(
        &mut self,
        position: Position,
        identity: ProcessIdentity,
        child: Option<Child>,
    ) -> Result<()> {
        let backoff = self.members.get(&position).map_or(BACKOFF_FIRST, |member| member.backoff);
        let member = Member { since: clock::now(), backoff, alive: true };
        self.members.insert(position, member);
        let sender = self.sender.clone();
        watch(move || {
            if let Err(error) = identity.wait(None) {
                tracing::warn!("{error:#}");
            }
            let exit_status = match child.map(|mut child| child.wait()) {
                Some(Ok(status)) => status.to_string(),
                Some(Err(error)) => format!("unknown status ({error})"),
                None => "unknown status (started by an earlier `berth up`)".to_owned(),
            };
            // Ignore the send error: the receiver of exit events is dropped once the supervisor
            // starts to shut the cell down.
            let _ignored = sender.send(Event::Ended { position, exit_status });
        })
    }

    /// Waits until any process exits, and returns an error that describes the exit. Cancel-safe.
    pub async fn first_loss(&mut self, cell: &CellFile) -> anyhow::Error {
        loop {
            match self.events.recv().await {
                Some(Event::Ended { position, exit_status }) => {
                    if let Some(member) = self.members.get_mut(&position) {
                        member.alive = false;
                    }
                    let process = &cell.processes[position];
                    return anyhow::anyhow!(
                        "{} exited with {exit_status}; last lines of {}:\n{}",
                        process.label(),
                        process.log.display(),
                        log_tail(process)
                    );
                }
                Some(Event::RestartDue { .. }) | None => {}
            }
        }
    }

    /// Reports and restarts exited processes until the future is dropped. Cancel-safe, except
    /// during a restart.
    pub async fn keep_alive(&mut self, cell: &mut CellFile, report: impl Fn(&CellFile, &str)) {
        while let Some(event) = self.events.recv().await {
            match event {
                Event::Ended { position, .. } if cell.processes[position].is_killed() => {
                    self.members.remove(&position);
                    let label = cell.processes[position].label();
                    report(cell, &format!("{label} was killed; `berth host revive` starts it"));
                    self.restart_after(position, BACKOFF_FIRST);
                }
                Event::RestartDue { position } if cell.processes[position].is_killed() => {
                    self.restart_after(position, BACKOFF_FIRST);
                }
                Event::Ended { position, exit_status } => {
                    let backoff = self.record_exit(position);
                    let label = cell.processes[position].label();
                    let text = format!(
                        "{label} exited with {exit_status}; restarting it in {} s",
                        backoff.as_secs_f32()
                    );
                    report(cell, &text);
                    self.restart_after(position, backoff);
                }
                Event::RestartDue { position } => match self.start(cell, position) {
                    Ok(()) => {
                        let label = cell.processes[position].label();
                        report(cell, &format!("{label} was restarted"));
                    }
                    Err(error) => {
                        let exit_status = format!("{error:#}");
                        let _ignored = self.sender.send(Event::Ended { position, exit_status });
                    }
                },
            }
        }
    }

    fn restart_after(&self, position: Position, delay: Duration) {
        let sender = self.sender.clone();
        actix_rt::spawn(async move {
            tokio::time::sleep(delay).await;
            let _ignored = sender.send(Event::RestartDue { position });
        });
    }

    /// Records the exit of a process, and returns the delay before its restart.
    fn record_exit(&mut self, position: Position) -> Duration {
        let Some(member) = self.members.get_mut(&position) else { return BACKOFF_FIRST };
        member.alive = false;
        if clock::now().duration_since(member.since) >= HEALTHY_AFTER {
            member.backoff = BACKOFF_FIRST;
        }
        let backoff = member.backoff;
        member.backoff = (backoff * 2).min(BACKOFF_MAX);
        backoff
    }

    /// Returns the processes that this `berth up` started, excluding processes that were already
    /// running.
    pub fn started<'a>(&self, cell: &'a CellFile) -> Vec<&'a Process> {
        self.started.iter().map(|position| &cell.processes[*position]).collect()
    }
}

/// Sends SIGTERM to all `processes`, then SIGKILL after `grace`. Returns the labels of the killed
/// processes.
pub async fn stop(processes: &[&Process], grace: Duration) -> Result<Vec<String>> {
    let mut forced = Vec::new();
    let running: Vec<(&Process, ProcessIdentity)> =
        processes.iter().filter_map(|process| Some((*process, process.running()?))).collect();
    for (_, identity) in &running {
        identity.signal(Signal::TERM)?;
    }
    let deadline = clock::now() + grace;
    for (process, identity) in &running {
        let left = deadline.saturating_duration_since(clock::now());
        if !ended_within(identity, left).await? {
            forced.push(process.label());
            identity.signal(Signal::KILL)?;
            if !ended_within(identity, Duration::from_secs(10)).await? {
                bail!("cannot kill {} (pid {})", process.label(), identity.pid);
            }
        }
    }
    for process in processes {
        if process.pid_file.exists() {
            std::fs::remove_file(&process.pid_file)
                .with_context(|| format!("cannot remove {}", process.pid_file.display()))?;
        }
    }
    Ok(forced)
}

/// Waits for a process to exit, whether or not it is a child. Returns false on timeout.
pub async fn ended_within(identity: &ProcessIdentity, limit: Duration) -> Result<bool> {
    let (sender, receiver) = oneshot::channel();
    let identity = identity.clone();
    watch(move || {
        let _ignored = sender.send(identity.wait(Some(limit)));
    })?;
    receiver.await.context("the thread that watches a process panicked")?
}

/// Spawns a detached thread that runs `work`, which blocks until a watched process exits. The
/// thread is never joined, so it may last until this program exits.
fn watch(work: impl FnOnce() + Send + 'static) -> Result<()> {
    std::thread::Builder::new()
        .name("process-watch".to_owned())
        .stack_size(128 << 10)
        .spawn(work)
        .map(drop)
        .context("cannot start a thread that watches a process")
}
