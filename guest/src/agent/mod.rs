//! The agent's event loop: it advances everything that is ready, then waits.
//!
//! ```text
//!  Idle ── Setup ──► Starting ── Ready ──► Running ── exit ──► Ending ── flushed ──► Closed
//!   │                   └─ failed, or died ──────────────────────────────────────────────► │
//!   └─ PowerOff ─► power off                     PowerOff, or linger timeout ─► power off ◄┘
//! ```
//!
//! A warm-up passes through the same states without a log, and returns to Idle.
//!
//! No step blocks. A process that writes endlessly, a full log and a disconnected host each stall
//! only their own data. Only `Setup` waits, for disks that are still being hot-plugged.

mod deferred_signals;
mod execs;
mod flush;
mod health;
mod lifecycle;
mod module_relay;
mod node;
mod streams;
mod volume_freeze;
mod warm_up;

use crate::boot::Machine;
use crate::clock::{self, WallClock};
use crate::container::Process;
use crate::devices::Uevents;
use crate::error::AgentError;
use crate::host_files::HostFiles;
use crate::network::Interfaces;
use crate::output::Output;
use crate::power::log_to_console;
use crate::root::Root;
use crate::source::{MAIN, Poller, Source, Token};
use crate::stall::StallWatch;
use crate::stdin::Stdin;
use berth_model::guest::{
    ExitCause, ExitStatus, GuestNics, GuestStatus, GuestToHost, LINGER_SECONDS, PROTOCOL_MAX,
    PROTOCOL_MIN,
};
use berth_wire::channel::Endpoint;
use deferred_signals::DeferredSignals;
use execs::ExecProcess;
use flush::Flush;
use health::{CHECK, Checks};
use rustix::fd::OwnedFd;
use std::collections::{BTreeMap, VecDeque};
use volume_freeze::Frozen;

const SECOND: u64 = 1_000_000_000;
/// How long a power-off waits for the container's main process to exit and for its output to be
/// logged.
const POWER_OFF_TIMEOUT: u64 = 5 * SECOND;
/// If the container's main process still exists this long after SIGKILL, the agent flushes the
/// disks, because the node may then power off the VM.
const STUCK_AFTER: u64 = 2 * SECOND;
const SIGKILL: u8 = 9;

pub struct Agent {
    poller: Poller,
    signals: Source,
    port: Source,
    /// The socket on which `modprobe` inside the guest requests kernel modules from the node.
    modules: Source,
    /// The log port, opened by `Setup`. A VM that only probes whether guests boot has no log port.
    log: Option<Source>,
    uevents: Uevents,
    endpoint: Endpoint,
    handshakes: u64,
    /// Messages that did not fit in the channel's flow-control window. The queue stays short: most
    /// messages are responses to the node, and for every other message type only the newest is
    /// kept.
    unsent: VecDeque<GuestToHost>,
    wall: WallClock,
    phase: Phase,
    /// Whether the running process is a warm-up run, which rehearses a container start, instead of
    /// the real container.
    warming_up: bool,
    output: Output,
    stdin: Stdin,
    deferred_signals: DeferredSignals,
    /// Exec processes, by the ID that the node allocated.
    execs: BTreeMap<u32, ExecProcess>,
    /// Round-robin cursor over the exec processes: the next pass of I/O starts at the exec with
    /// this ID, or at the next higher ID in use.
    next_exec: u32,
    /// Health check state. Set while a container with a health check runs.
    checks: Option<Checks>,
    interfaces: Interfaces,
    /// NIC configuration that the node sent before its `Setup` message. It is applied during
    /// `Setup`.
    nics: Option<Box<GuestNics>>,
    /// The data of secrets and configs, until `Setup` writes their files.
    secrets: crate::container::secrets::Received,
    host_files: Option<HostFiles>,
    /// Detects a container that stalls for lack of memory. Set only if the container has a memory
    /// limit.
    stalls: Option<StallWatch>,
    /// The cgroup freezer state that the node requested (true for frozen). Cleared once the
    /// container's cgroup reaches that state.
    freezing: Option<bool>,
    paused: bool,
    /// The time at which a timed cgroup freeze of the container (`Halt`) ends, even if no node is
    /// connected.
    halted_until: Option<u64>,
    /// Volumes whose file systems are temporarily frozen.
    frozen: Frozen,
    group: Option<OwnedFd>,
    /// Deadline after which the VM powers off even if the shutdown is incomplete.
    power_off_by: Option<u64>,
    /// Time at which the container's main process, which was sent SIGKILL, counts as stuck if it
    /// has not exited.
    stuck_at: Option<u64>,
    flush: Flush,
    /// Whether to write the container's exit status to its log. False if the container is stopped
    /// because its host shuts down.
    records_exit: bool,
    buffer: Vec<u8>,
}

enum Phase {
    Idle,
    Starting {
        container: Box<Process>,
        root: Root,
    },
    Running {
        container: Box<Process>,
        root: Root,
    },
    Ending {
        container: Box<Process>,
        root: Root,
        exit: ContainerExit,
        recorded: Option<ExitStatus>,
    },
    /// No process is running and no file system is mounted.
    Closed {
        status: GuestStatus,
        since: u64,
    },
}

/// How and when the container's main process exited.
#[derive(Clone, Copy)]
struct ContainerExit {
    cause: ExitCause,
    oom_killed: bool,
    time_ns: u64,
}

/// Executes the node's messages until the VM must power off. Returns the reason.
pub fn run(machine: Machine) -> Result<&'static str, AgentError> {
    let poller = Poller::new()?;
    let mut agent = Agent {
        signals: Source::register(&poller, Token::Signals, machine.signals)?,
        port: Source::register(&poller, Token::Agent, machine.agent)?,
        modules: module_relay::listen(&poller)?,
        log: None,
        poller,
        uevents: machine.uevents,
        endpoint: Endpoint::guest(PROTOCOL_MIN..=PROTOCOL_MAX),
        handshakes: 0,
        unsent: VecDeque::new(),
        wall: WallClock::default(),
        phase: Phase::Idle,
        warming_up: false,
        output: Output::new(0),
        stdin: Stdin::new(),
        deferred_signals: DeferredSignals::default(),
        execs: BTreeMap::new(),
        next_exec: 0,
        checks: None,
        interfaces: Interfaces::default(),
        nics: None,
        secrets: BTreeMap::new(),
        host_files: None,
        stalls: None,
        freezing: None,
        paused: false,
        halted_until: None,
        frozen: Frozen::default(),
        group: None,
        power_off_by: None,
        stuck_at: None,
        flush: Flush::default(),
        records_exit: true,
        // The buffer is as large as a pipe, so that one transfer can empty or fill the pipe. Each
        // transfer costs two context switches.
        buffer: vec![0; crate::container::PIPE],
    };
    loop {
        while agent.step()? {}
        if let Some(reason) = agent.finished() {
            return Ok(reason);
        }
        if let Some(log) = &agent.log {
            log.rearm(&agent.poller, Token::Log)?;
        }
        let timeout = agent.deadline().map(|deadline| deadline.saturating_sub(clock::uptime_ns()));
        for token in agent.poller.wait(timeout)? {
            agent.woken(token);
        }
    }
}

impl Agent {
    fn woken(&mut self, token: Token) {
        match token {
            Token::Signals => self.signals.woken(),
            Token::Agent => self.port.woken(),
            Token::Modules => self.modules.woken(),
            Token::Log => {
                if let Some(log) = &mut self.log {
                    log.woken();
                }
            }
            Token::MemoryStall => {
                if let Some(stalls) = &mut self.stalls {
                    stalls.woken(clock::uptime_ns());
                }
            }
            Token::Group => self.poll_freezer(),
            Token::Process(MAIN, end) => {
                if let Some(container) = self.container() {
                    container.woken(end);
                }
            }
            Token::Process(Some(CHECK), end) => {
                if let Some(checks) = &mut self.checks {
                    checks.woken(end);
                }
            }
            Token::Process(Some(exec), end) => {
                if let Some(process) = self.execs.get_mut(&exec) {
                    process.woken(end);
                }
            }
        }
    }

    /// Advances every component that is ready. Returns whether there was any progress.
    fn step(&mut self) -> Result<bool, AgentError> {
        let mut progressed = self.receive_from_node()?;
        progressed |= self.poll_container()?;
        progressed |= self.reap()?;
        progressed |= self.relay_module_request();
        self.deliver_signals();
        progressed |= self.pump_output();
        progressed |= self.pump_stdin();
        progressed |= self.pump_execs();
        progressed |= self.check_health();
        progressed |= self.end_halt();
        progressed |= self.thaw_expired();
        progressed |= self.interfaces.renew();
        self.flush_if_stuck();
        progressed |= self.flush.expire();
        progressed |= self.finish_exit()?;
        progressed |= self.flush_to_node();
        Ok(progressed)
    }

    fn container(&mut self) -> Option<&mut Process> {
        match &mut self.phase {
            Phase::Starting { container, .. }
            | Phase::Running { container, .. }
            | Phase::Ending { container, .. } => Some(container),
            Phase::Idle | Phase::Closed { .. } => None,
        }
    }

    /// Returns the earliest timer deadline, which bounds the wait for I/O.
    fn deadline(&self) -> Option<u64> {
        let container = match &self.phase {
            Phase::Closed { since, .. } => self.linger_until(*since),
            Phase::Starting { container, .. }
            | Phase::Running { container, .. }
            | Phase::Ending { container, .. } => container.deadline(),
            Phase::Idle => None,
        };
        let check = self.checks.as_ref().and_then(Checks::deadline);
        let exec = self.exec_deadline();
        let signal = self.deferred_signals.deadline();
        let (halt, freeze) = (self.halted_until, self.frozen.deadline());
        let lease = self.interfaces.deadline();
        let power_off = self.flush.deadline().or(self.power_off_by);
        [power_off, self.stuck_at, container, exec, check, signal, halt, freeze, lease]
            .into_iter()
            .flatten()
            .min()
    }

    /// Returns the time at which a guest whose container has ended powers off without a request
    /// from the node.
    ///
    /// Returns `None` if flushing the container's writes failed. The container's log does not
    /// record that failure, so the guest must stay up until a node has received the error.
    fn linger_until(&self, closed_at: u64) -> Option<u64> {
        self.flush.error.is_none().then_some(closed_at + LINGER_SECONDS * SECOND)
    }

    /// Whether the power-off deadline has passed.
    fn overdue(&self) -> bool {
        self.power_off_by.is_some_and(|by| clock::uptime_ns() >= by)
    }

    /// Returns the reason for powering off, or `None` if the VM must keep running.
    fn finished(&self) -> Option<&'static str> {
        const REQUESTED: &str = "requested by the node";
        if self.overdue() && self.flush.is_finished() {
            return Some("requested by the node; the shutdown timeout expired");
        }
        let requested = self.power_off_by.is_some();
        let delivered = self.unsent.is_empty() && self.endpoint.all_taken();
        match &self.phase {
            Phase::Idle => requested.then_some(REQUESTED),
            Phase::Closed { .. } if requested && delivered => Some(REQUESTED),
            Phase::Closed { since, .. } => {
                let lingered = self.linger_until(*since).is_some_and(|it| clock::uptime_ns() >= it);
                lingered.then_some("no node acknowledged the container's exit")
            }
            Phase::Starting { .. } | Phase::Running { .. } | Phase::Ending { .. } => None,
        }
    }
}

/// Logs a non-fatal error to the console, such as a node request that the kernel refused.
fn log_failure(outcome: Result<(), AgentError>) {
    if let Err(error) = outcome {
        log_to_console(&error.text());
    }
}
