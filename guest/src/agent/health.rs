//! Runs health checks, as execs without an attached client.
//!
//! Guarantees: one check runs at a time. A check that times out is killed with its process group
//! and counts as failed. No check runs while the container is frozen, and a check that a freeze
//! interrupted is not counted.

use super::{Agent, Phase, SIGKILL, log_failure};
use crate::clock;
use crate::container::{Process, StartResult};
use crate::health::HealthMonitor;
use crate::source::{End, Poller};
use berth_model::container::health::{CheckResult, Health, HealthCheck, HealthReport};
use berth_model::guest::{EARLY_EXIT_SINCE, ExitCause, GuestSpec, GuestToHost, ProcessSpec, Stdio};
use std::time::Duration;

/// Exec ID reserved for the health check. Nodes never allocate it.
pub(super) const CHECK: u32 = u32::MAX;

pub(super) struct Checks {
    process: ProcessSpec,
    timeout: Duration,
    monitor: HealthMonitor,
    /// Start time of the next health check, as guest uptime in nanoseconds.
    next: u64,
    halted: bool,
    running: Option<Running>,
}

struct Running {
    process: Process,
    started_at: u64,
    started_ns: u64,
    /// Time at which the running health check times out, as guest uptime in nanoseconds.
    deadline: u64,
    timed_out: bool,
    output: Vec<u8>,
    exit: Option<ExitCause>,
}

impl Checks {
    /// Creates the check state for a newly started container. Returns `None` if the container has
    /// no health check.
    pub fn new(spec: &GuestSpec) -> Option<Checks> {
        let check = spec.health.clone()?;
        let process = ProcessSpec {
            arguments: check.command.clone(),
            stdio: Stdio::Pipes { stdin: false },
            ..spec.process.clone()
        };
        let now = clock::uptime_ns();
        let timeout = Duration::from_millis(check.timeout_ms);
        let monitor = HealthMonitor::new(check, now);
        let next = monitor.next(now);
        Some(Checks { process, timeout, monitor, next, halted: false, running: None })
    }

    pub fn woken(&mut self, end: End) {
        if let Some(running) = &mut self.running {
            running.process.woken(end);
        }
    }

    /// Returns the timeout of the running check, or else the start time of the next check. Returns
    /// `None` while the container is frozen.
    pub fn deadline(&self) -> Option<u64> {
        let next = self.running.as_ref().map_or(self.next, |running| running.deadline);
        (!self.halted).then_some(next)
    }

    /// Records that the container was frozen or thawed. As in Docker, a full interval passes
    /// between a thaw and the next check.
    pub fn halt(&mut self, halted: bool) {
        if std::mem::replace(&mut self.halted, halted) == halted {
            return;
        }
        if let Some(running) = self.running.take().filter(|running| running.exit.is_none()) {
            log_failure(running.process.kill_with_group());
        }
        self.next = self.monitor.next(clock::uptime_ns());
    }

    /// Records the exit of `pid`. Returns whether it was the check's process.
    pub fn ended(&mut self, pid: i32, cause: ExitCause) -> bool {
        let Some(running) = &mut self.running else { return false };
        if i64::from(running.process.pid) != i64::from(pid) {
            return false;
        }
        running.exit = Some(cause);
        for end in [End::Status, End::Stdout, End::Stderr] {
            running.process.woken(end);
        }
        true
    }

    fn report(&self) -> GuestToHost {
        GuestToHost::Health(Box::new(self.monitor.report().clone()))
    }

    fn record(&mut self, started_at: u64, result: CheckResult) {
        self.monitor.record(result, started_at);
        self.next = self.monitor.next(clock::uptime_ns());
    }

    fn begin(&mut self, main: &Process, poller: &Poller) {
        let (started_at, started_ns) = (clock::uptime_ns(), clock::wall_ns());
        match main.start_exec(CHECK, &self.process, poller) {
            Ok(process) => {
                let deadline = self.monitor.check_deadline(started_at);
                let (output, exit) = (Vec::new(), None);
                self.running = Some(Running {
                    process,
                    started_at,
                    started_ns,
                    deadline,
                    timed_out: false,
                    output,
                    exit,
                });
            }
            Err(error) => {
                let result = CheckResult {
                    began_ns: started_ns,
                    ended_ns: started_ns,
                    code: -1,
                    output: error.text(),
                };
                self.record(started_at, result);
            }
        }
    }
}

impl Running {
    /// Reads the check's output. Once the check has finished, returns its exit code and any start
    /// error.
    fn poll(&mut self, poller: &Poller, buffer: &mut [u8]) -> Option<(i32, Option<String>)> {
        match self.process.poll_start(poller) {
            Ok(None | Some(StartResult::Ready)) => {}
            Ok(Some(StartResult::Failed(failure))) => return Some((-1, Some(failure.text))),
            Err(error) => {
                log_failure(self.process.kill(SIGKILL));
                return Some((-1, Some(error.text())));
            }
        }
        for source in [&mut self.process.stdout, &mut self.process.stderr] {
            while let Some(open) = source {
                match open.read(buffer) {
                    Ok(None) => break,
                    Ok(Some(0)) | Err(_) => *source = None,
                    Ok(Some(count)) => {
                        let room = HealthCheck::OUTPUT_MAX - self.output.len();
                        self.output.extend_from_slice(&buffer[..count.min(room)]);
                    }
                }
            }
        }
        // Finish when the health check's process exits, without waiting for EOF: its descendants
        // may keep the output pipe open.
        self.exit.map(|cause| (cause.code(), None))
    }
}

impl Agent {
    /// Reports that a container whose process has exited is no longer healthy. The report is sent at
    /// once, because the flush that precedes `Exited` blocks the agent while a datastore stalls.
    pub(super) fn withdraw_health(&mut self) {
        let last = match self.checks.take().map(|it| it.monitor.report().clone()) {
            Some(last) if last.health == Health::Healthy => last,
            None if self.endpoint.protocol() >= Some(EARLY_EXIT_SINCE) => HealthReport::default(),
            Some(_) | None => return,
        };
        let report = HealthReport { health: Health::Starting, ..last };
        self.send_to_node(GuestToHost::Health(Box::new(report)));
        self.flush_to_node();
    }

    pub(super) fn check_health(&mut self) -> bool {
        let container = match &self.phase {
            Phase::Running { container, .. } => container,
            Phase::Starting { .. } => return false,
            Phase::Idle | Phase::Ending { .. } | Phase::Closed { .. } => {
                self.checks = None;
                return false;
            }
        };
        let Some(checks) = self.checks.as_mut().filter(|checks| !checks.halted) else {
            return false;
        };
        let now = clock::uptime_ns();
        let Some(running) = &mut checks.running else {
            if now < checks.next {
                return false;
            }
            checks.begin(container, &self.poller);
            return true;
        };
        if now >= running.deadline && !running.timed_out {
            running.timed_out = true;
            running.deadline = u64::MAX;
            log_failure(running.process.kill_with_group());
        }
        let Some((code, failure)) = running.poll(&self.poller, &mut self.buffer) else {
            return false;
        };
        let (started_at, started_ns, timed_out) =
            (running.started_at, running.started_ns, running.timed_out);
        let captured = String::from_utf8_lossy(&running.output).into_owned();
        checks.running = None;
        let (code, output) = match (timed_out, failure) {
            (true, _) if captured.is_empty() => {
                (-1, format!("Health check exceeded timeout ({:?})", checks.timeout))
            }
            (true, _) => {
                (-1, format!("Health check exceeded timeout ({:?}): {captured}", checks.timeout))
            }
            (false, Some(failure)) => (code, failure),
            (false, None) => (code, captured),
        };
        checks.record(
            started_at,
            CheckResult { began_ns: started_ns, ended_ns: clock::wall_ns(), code, output },
        );
        let report = checks.report();
        self.send_to_node(report);
        true
    }

    /// Sends the current health report to a newly connected node.
    pub(super) fn send_health(&mut self) {
        if let Some(report) = self.checks.as_ref().map(Checks::report) {
            self.send_to_node(report);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_model::guest::Capabilities;
    use std::io::Read as _;
    use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
    use std::process::Command;

    #[test]
    fn container_freeze_discards_running_health_check_and_kills_its_children() {
        let mut child = Command::new("sh")
            .args(["-c", "(sleep 30; echo left) & echo; wait"])
            .process_group(0)
            .stdout(std::process::Stdio::piped())
            .spawn()
            .unwrap();
        let mut output = child.stdout.take().unwrap();
        // Wait for the shell's first byte of output, which shows that it has forked its background
        // child.
        output.read_exact(&mut [0]).unwrap();
        let process = Process::outside(&child, CHECK, &Poller::new().unwrap());
        let check = HealthCheck {
            command: vec!["true".to_owned()],
            interval_ms: 10_000,
            timeout_ms: 1_000,
            start_period_ms: 0,
            start_interval_ms: 10_000,
            retries: 1,
        };
        let mut checks = Checks {
            process: ProcessSpec {
                arguments: check.command.clone(),
                environment: Vec::new(),
                working_directory: String::new(),
                user: String::new(),
                capabilities: Capabilities::NONE,
                stdio: Stdio::Pipes { stdin: false },
                groups: Vec::new(),
                no_new_privileges: false,
                ulimits: Vec::new(),
                oom_score_adjustment: 0,
            },
            timeout: Duration::from_millis(check.timeout_ms),
            monitor: HealthMonitor::new(check, 0),
            next: 0,
            halted: false,
            running: Some(Running {
                process,
                started_at: 0,
                started_ns: 0,
                deadline: 1,
                timed_out: false,
                output: Vec::new(),
                exit: None,
            }),
        };
        checks.halt(true);
        assert_eq!(child.wait().unwrap().signal(), Some(i32::from(SIGKILL)));
        assert_eq!(std::io::read_to_string(output).unwrap(), "");
        assert_eq!((checks.running.is_none(), checks.deadline()), (true, None));
        checks.halt(false);
        assert!(checks.deadline().is_some_and(|next| next >= 10_000_000_000));
        assert_eq!(checks.report(), GuestToHost::Health(Box::default()));
    }
}
