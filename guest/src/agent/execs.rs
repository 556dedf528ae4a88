//! Execs: additional processes in the container, from start to exit.
//!
//! Each exec has its own flow-control credit in both directions. A client that does not read
//! therefore blocks only its own process, and never the agent. Execs share the channel round-robin,
//! so one with endless output cannot starve the others.

use super::health::CHECK;
use super::{Agent, Phase, SECOND, log_failure};
use crate::clock;
use crate::container::{PIPE, Process, StartResult};
use crate::error::AgentError;
use crate::power::log_to_console;
use crate::source::{End, Poller};
use crate::stdin::Stdin;
use berth_model::container::exec::{FromExec, OUTPUT_WINDOW, ToExec, output_cost};
use berth_model::container::guest_operation::GuestOperation;
use berth_model::guest::{ExitCause, GuestToHost, StartFailure};
use berth_model::stream::OutputStream;
use rustix::io::Errno;
use std::collections::BTreeMap;

/// Maximum number of concurrent execs.
const EXECS_MAX: usize = 1000;
/// Maximum output bytes per message. With its header, such a message fits in one channel frame.
const CHUNK_MAX: usize = 32_000;
/// Bytes of the flow-control window of the channel to the node that exec output must leave free for
/// other messages.
const RESERVE: usize = 64 << 10;
/// How long to wait for output after the exec's process has exited, if other processes keep its
/// pipes open. Docker does the same.
const OUTPUT_TIMEOUT: u64 = 2 * SECOND;
/// Maximum number of bytes that the pipes of an exited process can still hold.
const PIPE_REMAINDER_MAX: u64 = PIPE as u64 + (64 << 10);

/// The state of one exec.
pub(super) struct ExecProcess {
    process: Process,
    stdin: Stdin,
    /// Flow-control credit that this exec's output has used so far. `upto` is the total credit that
    /// the node has granted.
    sent: u64,
    upto: u64,
    /// The client has detached, so output is discarded.
    detached: bool,
    /// Whether the `Started` message for this exec has been sent to the node.
    started: bool,
    exit: Option<Exit>,
    /// Set for [`GuestOperation::Accept`].
    session: Option<u64>,
}

struct Exit {
    cause: ExitCause,
    /// Time at which the agent stops waiting for more output from the exited exec.
    deadline: u64,
    /// Number of output bytes that may still be read from the exec's pipes after its process has
    /// exited.
    remaining: u64,
}

impl Agent {
    pub(super) fn apply_exec_message(&mut self, exec: u32, message: ToExec) {
        let started = match message {
            ToExec::Start(process) => {
                self.interfaces.before_process_start(&process);
                self.start_exec(exec, None, |container, poller| {
                    container.start_exec(exec, &process, poller)
                })
            }
            ToExec::Errand(operation) => {
                let session = if let GuestOperation::Accept { session } = operation {
                    Some(session)
                } else {
                    None
                };
                let is_stale = |it: &&mut ExecProcess| {
                    it.session.zip(session).is_some_and(|(old, new)| old != new)
                };
                self.execs.values_mut().filter(is_stale).for_each(ExecProcess::detach);
                self.start_exec(exec, session, |container, poller| {
                    container.start_operation(exec, operation, poller)
                })
            }
            message @ (ToExec::Stdin(_)
            | ToExec::Eof
            | ToExec::Resize { .. }
            | ToExec::OutputCredit { .. }
            | ToExec::Leave) => {
                self.forward_to_exec(exec, message);
                Ok(())
            }
        };
        if let Err(failure) = started {
            self.send_to_node(GuestToHost::Exec { exec, said: FromExec::StartFailed(failure) });
        }
    }

    fn forward_to_exec(&mut self, exec: u32, message: ToExec) {
        // Ignore a message for an unknown exec: it may have exited before the node learned of the
        // exit.
        let Some(entry) = self.execs.get_mut(&exec) else { return };
        match message {
            ToExec::Start(_) | ToExec::Errand(_) => {}
            ToExec::Stdin(bytes) => entry.stdin.push(bytes),
            ToExec::Eof => entry.stdin.end(),
            ToExec::Resize { rows, columns } => entry.process.resize(rows, columns),
            ToExec::OutputCredit { upto } => entry.upto = entry.upto.max(upto),
            ToExec::Leave => entry.detach(),
        }
    }

    fn start_exec(
        &mut self,
        exec: u32,
        session: Option<u64>,
        start: impl FnOnce(&Process, &Poller) -> Result<Process, AgentError>,
    ) -> Result<(), StartFailure> {
        let refused = |text: &str| StartFailure { code: 128, text: text.to_string() };
        let Phase::Running { container, .. } = &self.phase else {
            return Err(refused("the container is not running"));
        };
        if self.execs.len() >= EXECS_MAX || self.execs.contains_key(&exec) || exec == CHECK {
            return Err(refused("too many exec processes are running in the container"));
        }
        let process = start(container, &self.poller)?;
        let entry = ExecProcess {
            process,
            stdin: Stdin::new(),
            sent: 0,
            upto: OUTPUT_WINDOW,
            detached: false,
            started: false,
            exit: None,
            session,
        };
        self.execs.insert(exec, entry);
        Ok(())
    }

    /// Detaches all execs, because the node that started them has restarted.
    pub(super) fn detach_execs(&mut self) {
        self.execs.values_mut().for_each(ExecProcess::detach);
    }

    pub(super) fn exec_exited(&mut self, pid: i32, cause: ExitCause) {
        if self.checks.as_mut().is_some_and(|checks| checks.ended(pid, cause)) {
            return;
        }
        let deadline = clock::uptime_ns() + OUTPUT_TIMEOUT;
        for entry in self.execs.values_mut() {
            // Match the reaped PID only against execs that have not exited yet. An exited exec
            // stays in the table until its output is drained, and its PID may have been reused.
            if entry.exit.is_none() && i64::from(entry.process.pid) == i64::from(pid) {
                entry.exit = Some(Exit { cause, deadline, remaining: PIPE_REMAINDER_MAX });
                for end in [End::Status, End::Stdout, End::Stderr] {
                    entry.process.woken(end);
                }
            }
        }
    }

    pub(super) fn pump_execs(&mut self) -> bool {
        let mut progressed = false;
        let mut all = std::mem::take(&mut self.execs);
        let container_exiting = !matches!(self.phase, Phase::Running { .. });
        retain_round_robin(&mut all, self.next_exec, |exec, entry| {
            match entry.receive_start(&self.poller) {
                None => {}
                Some(Ok(message)) => {
                    progressed = true;
                    entry.started = true;
                    self.send_to_node(GuestToHost::Exec { exec, said: message });
                }
                Some(Err(failure)) => {
                    progressed = true;
                    self.send_to_node(GuestToHost::Exec {
                        exec,
                        said: FromExec::StartFailed(failure),
                    });
                    return false;
                }
            }
            // Hold back the exec's output until `Started` has been sent, because the node drops
            // earlier output, such as the error message of a failed execve.
            let sent_output = entry.started && self.pump_exec_output(exec, entry);
            progressed |= sent_output | entry.pump_stdin();
            if let Some(upto) = entry.stdin.credit_to_report() {
                self.send_to_node(GuestToHost::Exec { exec, said: FromExec::StdinCredit { upto } });
            }
            match entry.final_exit_cause(sent_output, container_exiting) {
                None => true,
                Some(cause) => {
                    progressed = true;
                    self.send_to_node(GuestToHost::Exec { exec, said: FromExec::Exited(cause) });
                    false
                }
            }
        });
        self.execs = all;
        progressed
    }

    fn pump_exec_output(&mut self, exec: u32, entry: &mut ExecProcess) -> bool {
        let mut progressed = false;
        for stream in [OutputStream::Stdout, OutputStream::Stderr] {
            let room = if entry.detached {
                self.buffer.len()
            } else {
                self.fill_channel();
                // Leave no window for exec output while other messages to the node are queued, so
                // that those are sent first.
                let window = if self.unsent.is_empty() { self.endpoint.room() } else { 0 };
                let credit = output_within(entry.upto.saturating_sub(entry.sent));
                credit.min(window.saturating_sub(RESERVE)).min(self.buffer.len())
            };
            let Some(count) = entry.read(stream, &mut self.buffer[..room]) else { continue };
            progressed = true;
            if !entry.detached {
                self.next_exec = exec.saturating_add(1);
                for chunk in self.buffer[..count].chunks(CHUNK_MAX) {
                    entry.sent += output_cost(chunk.len());
                    let message = FromExec::Output { stream, bytes: chunk.to_vec() };
                    self.unsent.push_back(GuestToHost::Exec { exec, said: message });
                }
            }
        }
        progressed
    }

    /// Returns the earliest deadline of any exec: the end of the wait for output after an exit, or
    /// for the rest of a partial line.
    pub(super) fn exec_deadline(&self) -> Option<u64> {
        let now = clock::uptime_ns();
        let exits = self.execs.values().filter_map(|entry| entry.exit.as_ref());
        let exits = exits.map(|exit| exit.deadline).filter(|deadline| *deadline > now);
        exits.chain(self.execs.values().filter_map(|entry| entry.process.deadline())).min()
    }
}

/// Returns the number of output bytes that fit in the flow-control `credit`, allowing for the
/// overhead of each message.
fn output_within(credit: u64) -> usize {
    let (full_chunks, rest) = (credit / output_cost(CHUNK_MAX), credit % output_cost(CHUNK_MAX));
    usize::try_from(full_chunks * CHUNK_MAX as u64 + rest.saturating_sub(output_cost(0)))
        .unwrap_or(usize::MAX)
}

/// Like `BTreeMap::retain`, but visits the keys in order from `first` and then wraps around to the
/// lowest key.
fn retain_round_robin<T>(
    all: &mut BTreeMap<u32, T>,
    first: u32,
    mut keep: impl FnMut(u32, &mut T) -> bool,
) {
    all.retain(|number, one| *number < first || keep(*number, one));
    all.retain(|number, one| *number >= first || keep(*number, one));
}

impl ExecProcess {
    pub(super) fn woken(&mut self, end: End) {
        self.process.woken(end);
    }

    fn detach(&mut self) {
        self.detached = true;
        self.stdin.end();
    }

    /// Polls for the child process's report of whether it started the exec's program.
    fn receive_start(&mut self, poller: &Poller) -> Option<Result<FromExec, StartFailure>> {
        match self.process.poll_start(poller) {
            Ok(None) => None,
            Ok(Some(StartResult::Ready)) => {
                Some(Ok(FromExec::Started { pid: self.process.pid_inside() }))
            }
            Ok(Some(StartResult::Failed(failure))) => Some(Err(failure)),
            Err(error) => {
                log_failure(self.process.kill(super::SIGKILL));
                Some(Err(error.into()))
            }
        }
    }

    /// Reads output into `buffer`. Returns `None` if no output is available.
    fn read(&mut self, stream: OutputStream, buffer: &mut [u8]) -> Option<usize> {
        let ended = self.exit.is_some();
        let read = self.process.read_output(stream, buffer);
        let source = self.process.output(stream);
        let open = source.as_mut()?;
        match read {
            Ok(None) => None,
            Ok(Some(0)) => {
                *source = None;
                None
            }
            Ok(Some(count)) => {
                if let Some(exit) = &mut self.exit {
                    exit.remaining = exit.remaining.saturating_sub(count as u64);
                }
                Some(count)
            }
            // EIO means that no process has the terminal open at the moment.
            Err(Errno::IO) if !ended => {
                open.readable = false;
                None
            }
            Err(Errno::IO) => {
                *source = None;
                None
            }
            Err(error) => {
                log_to_console(&format!("read output: {error}"));
                *source = None;
                None
            }
        }
    }

    fn pump_stdin(&mut self) -> bool {
        if !self.process.takes_stdin() {
            self.stdin.discard();
            return false;
        }
        let terminal = self.process.has_terminal();
        let Some(pipe) = &mut self.process.stdin else { return false };
        if self.stdin.at_end() && !terminal {
            self.process.stdin = None;
            return true;
        }
        let mut progressed = false;
        // Keep writing until the stdin pipe is full. The exec's process may be scheduled before the
        // next iteration of the event loop, and should then find as much input as possible.
        while !self.stdin.front().is_empty() {
            match pipe.write_vectored(&self.stdin.pieces()) {
                Ok(None) => break,
                Ok(Some(count)) => self.stdin.consume(count),
                // The process has closed its stdin.
                Err(_) => {
                    self.process.stdin = None;
                    self.stdin.discard();
                    return true;
                }
            }
            progressed = true;
        }
        progressed
    }

    /// Returns the exec's exit cause once its process has exited and no more output is expected. If
    /// `container_exiting` is set, the wait for output ends as soon as none is pending.
    fn final_exit_cause(&self, sent_output: bool, container_exiting: bool) -> Option<ExitCause> {
        let exit = self.exit.as_ref()?;
        let late = clock::uptime_ns() >= exit.deadline;
        let drained = self.process.nothing_to_read();
        // A buffered partial line is flushed shortly, so it counts as pending output.
        let quiet = !sent_output && self.process.deadline().is_none();
        let over = self.process.output_ended()
            || (late && (drained || exit.remaining == 0))
            || (container_exiting && quiet);
        over.then_some(exit.cause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunked_output_uses_all_flow_control_credit_without_exceeding_it() {
        let cost = |length| {
            vec![(); length].chunks(CHUNK_MAX).map(|it| output_cost(it.len())).sum::<u64>()
        };
        for credit in (0..=OUTPUT_WINDOW).step_by(7) {
            let length = output_within(credit);
            assert!(cost(length) <= credit && cost(length + 1) > credit, "{credit}");
        }
    }

    #[test]
    fn round_robin_is_fair_when_only_one_message_fits_per_pass() {
        let mut all: BTreeMap<u32, u32> = [(3, 0), (5, 0), (900, 0)].into();
        let mut turn = 0;
        for _ in 0..6 {
            let mut room = true;
            retain_round_robin(&mut all, turn, |number, carried| {
                if std::mem::take(&mut room) {
                    *carried += 1;
                    turn = number + 1;
                }
                true
            });
        }
        assert_eq!(all.into_values().collect::<Vec<u32>>(), [2, 2, 2]);
    }

    #[test]
    fn round_robin_visits_each_key_once_from_any_start() {
        for first in [0, 2, 3, 9] {
            let mut all: BTreeMap<u32, ()> = [(1, ()), (2, ()), (3, ())].into();
            let mut visited = Vec::new();
            retain_round_robin(&mut all, first, |number, ()| {
                visited.push(number);
                number != 2
            });
            visited.sort_unstable();
            assert_eq!((visited.as_slice(), all.len()), (&[1, 2, 3][..], 2), "from {first}");
        }
    }
}
