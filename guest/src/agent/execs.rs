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
use crate::power::say;
use crate::source::{End, Poller};
use crate::stdin::Stdin;
use berth_model::container::exec::{FromExec, OUTPUT_WINDOW, ToExec, output_cost};
use berth_model::guest::{ExitCause, GuestToHost, StartFailure};
use berth_model::stream::OutputStream;
use rustix::io::Errno;
use std::collections::BTreeMap;

/// Maximum number of concurrent execs.
const EXECS_MAX: usize = 1000;
/// Maximum output bytes per message. With its header, such a message fits in one channel frame.
const PIECE: usize = 32_000;
/// Part of the channel's window that exec output leaves free for other messages.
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
    /// Output credit used so far. `upto` is the total credit granted.
    sent: u64,
    upto: u64,
    /// The client has detached, so output is discarded.
    left: bool,
    /// The node was sent `Started`.
    started: bool,
    exit: Option<Exit>,
}

struct Exit {
    cause: ExitCause,
    /// Deadline for waiting for further output.
    by: u64,
    /// Number of bytes that may still be read after the exit.
    rest: u64,
}

impl Agent {
    pub(super) fn apply_exec_message(&mut self, exec: u32, say: ToExec) {
        let started = match say {
            ToExec::Start(process) => {
                self.interfaces.admit(&process);
                self.start_exec(exec, |container, poller| {
                    container.start_beside(exec, &process, poller)
                })
            }
            ToExec::Errand(errand) => self
                .start_exec(exec, |container, poller| container.start_errand(exec, errand, poller)),
            say @ (ToExec::Stdin(_)
            | ToExec::Eof
            | ToExec::Resize { .. }
            | ToExec::OutputCredit { .. }
            | ToExec::Leave) => {
                self.forward_to_exec(exec, say);
                Ok(())
            }
        };
        if let Err(failure) = started {
            self.send_to_node(GuestToHost::Exec { exec, said: FromExec::StartFailed(failure) });
        }
    }

    fn forward_to_exec(&mut self, exec: u32, say: ToExec) {
        // The exec may already have exited without the node knowing yet.
        let Some(beside) = self.beside.get_mut(&exec) else { return };
        match say {
            ToExec::Start(_) | ToExec::Errand(_) => {}
            ToExec::Stdin(bytes) => beside.stdin.push(bytes),
            ToExec::Eof => beside.stdin.end(),
            ToExec::Resize { rows, columns } => beside.process.resize(rows, columns),
            ToExec::OutputCredit { upto } => beside.upto = beside.upto.max(upto),
            ToExec::Leave => beside.leave(),
        }
    }

    fn start_exec(
        &mut self,
        exec: u32,
        start: impl FnOnce(&Process, &Poller) -> Result<Process, AgentError>,
    ) -> Result<(), StartFailure> {
        let refused = |text: &str| StartFailure { code: 128, text: text.to_string() };
        let Phase::Running { container, .. } = &self.phase else {
            return Err(refused("the container is not running"));
        };
        if self.beside.len() >= EXECS_MAX || self.beside.contains_key(&exec) || exec == CHECK {
            return Err(refused("too many exec processes are running in the container"));
        }
        let process = start(container, &self.poller)?;
        let beside = ExecProcess {
            process,
            stdin: Stdin::new(),
            sent: 0,
            upto: OUTPUT_WINDOW,
            left: false,
            started: false,
            exit: None,
        };
        self.beside.insert(exec, beside);
        Ok(())
    }

    /// Detaches all execs, because the node that started them has restarted.
    pub(super) fn detach_execs(&mut self) {
        self.beside.values_mut().for_each(ExecProcess::leave);
    }

    pub(super) fn exec_exited(&mut self, pid: i32, cause: ExitCause) {
        if self.checks.as_mut().is_some_and(|checks| checks.ended(pid, cause)) {
            return;
        }
        let by = clock::uptime_ns() + OUTPUT_TIMEOUT;
        for beside in self.beside.values_mut() {
            // Skip execs that have already exited: they stay here until their output is drained,
            // and their PID may have been reused.
            if beside.exit.is_none() && i64::from(beside.process.pid) == i64::from(pid) {
                beside.exit = Some(Exit { cause, by, rest: PIPE_REMAINDER_MAX });
                for end in [End::Status, End::Stdout, End::Stderr] {
                    beside.process.woken(end);
                }
            }
        }
    }

    pub(super) fn pump_execs(&mut self) -> bool {
        let mut moved = false;
        let mut all = std::mem::take(&mut self.beside);
        let hurry = !matches!(self.phase, Phase::Running { .. });
        retain_in_turn(&mut all, self.turn, |exec, beside| {
            match beside.receive_start(&self.poller) {
                None => {}
                Some(Ok(said)) => {
                    moved = true;
                    beside.started = true;
                    self.send_to_node(GuestToHost::Exec { exec, said });
                }
                Some(Err(failure)) => {
                    moved = true;
                    self.send_to_node(GuestToHost::Exec {
                        exec,
                        said: FromExec::StartFailed(failure),
                    });
                    return false;
                }
            }
            // The node drops output that comes before `Started`, such as the message of a failed execve.
            let carried = beside.started && self.pump_exec_output(exec, beside);
            moved |= carried | beside.pump_stdin();
            if let Some(upto) = beside.stdin.credit_to_tell() {
                self.send_to_node(GuestToHost::Exec { exec, said: FromExec::StdinCredit { upto } });
            }
            match beside.over(carried, hurry) {
                None => true,
                Some(cause) => {
                    moved = true;
                    self.send_to_node(GuestToHost::Exec { exec, said: FromExec::Exited(cause) });
                    false
                }
            }
        });
        self.beside = all;
        moved
    }

    fn pump_exec_output(&mut self, exec: u32, beside: &mut ExecProcess) -> bool {
        let mut moved = false;
        for stream in [OutputStream::Stdout, OutputStream::Stderr] {
            let room = if beside.left {
                self.buffer.len()
            } else {
                self.fill_channel();
                // Queued messages are sent before new output.
                let window = if self.unsent.is_empty() { self.endpoint.room() } else { 0 };
                let credit = output_within(beside.upto.saturating_sub(beside.sent));
                credit.min(window.saturating_sub(RESERVE)).min(self.buffer.len())
            };
            let Some(count) = beside.read(stream, &mut self.buffer[..room]) else { continue };
            moved = true;
            if !beside.left {
                self.turn = exec.saturating_add(1);
                for piece in self.buffer[..count].chunks(PIECE) {
                    beside.sent += output_cost(piece.len());
                    let said = FromExec::Output { stream, bytes: piece.to_vec() };
                    self.unsent.push_back(GuestToHost::Exec { exec, said });
                }
            }
        }
        moved
    }

    /// Returns the earliest deadline of any exec: the end of the wait for output after an exit, or
    /// for the rest of a partial line.
    pub(super) fn exec_deadline(&self) -> Option<u64> {
        let now = clock::uptime_ns();
        let exits = self.beside.values().filter_map(|beside| beside.exit.as_ref());
        let exits = exits.map(|exit| exit.by).filter(|by| *by > now);
        exits.chain(self.beside.values().filter_map(|beside| beside.process.deadline())).min()
    }
}

/// The bytes of output that `credit` pays for.
fn output_within(credit: u64) -> usize {
    let (whole, rest) = (credit / output_cost(PIECE), credit % output_cost(PIECE));
    usize::try_from(whole * PIECE as u64 + rest.saturating_sub(output_cost(0)))
        .unwrap_or(usize::MAX)
}

/// Like `BTreeMap::retain`, but visits the keys in order from `first` and then wraps around to the
/// lowest key.
fn retain_in_turn<T>(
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

    fn leave(&mut self) {
        self.left = true;
        self.stdin.end();
    }

    /// Polls for the child's start result.
    fn receive_start(&mut self, poller: &Poller) -> Option<Result<FromExec, StartFailure>> {
        match self.process.news(poller) {
            Ok(None) => None,
            Ok(Some(StartResult::Ready)) => {
                Some(Ok(FromExec::Started { pid: self.process.pid_inside() }))
            }
            Ok(Some(StartResult::Failed(failure))) => Some(Err(failure)),
            Err(trouble) => {
                log_failure(self.process.kill(super::SIGKILL));
                Some(Err(trouble.into()))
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
                    exit.rest = exit.rest.saturating_sub(count as u64);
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
                say(&format!("read output: {error}"));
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
        let mut moved = false;
        // Fill the pipe, because the reader may be scheduled between two iterations of the event
        // loop.
        while !self.stdin.front().is_empty() {
            match pipe.write_vectored(&self.stdin.pieces()) {
                Ok(None) => break,
                Ok(Some(count)) => self.stdin.took(count),
                // The process has closed its stdin.
                Err(_) => {
                    self.process.stdin = None;
                    self.stdin.discard();
                    return true;
                }
            }
            moved = true;
        }
        moved
    }

    /// Returns the exit cause once no more output is expected. `container_exiting` ends the wait as
    /// soon as the output is idle.
    fn over(&self, carried: bool, hurry: bool) -> Option<ExitCause> {
        let exit = self.exit.as_ref()?;
        let late = clock::uptime_ns() >= exit.by;
        let dry = self.process.nothing_to_read();
        // A buffered partial line is flushed shortly, so it counts as pending output.
        let quiet = !carried && self.process.deadline().is_none();
        let over =
            self.process.output_ended() || (late && (dry || exit.rest == 0)) || (hurry && quiet);
        over.then_some(exit.cause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_in_pieces_uses_its_credit_and_no_more() {
        let cost =
            |length| vec![(); length].chunks(PIECE).map(|it| output_cost(it.len())).sum::<u64>();
        for credit in (0..=OUTPUT_WINDOW).step_by(7) {
            let length = output_within(credit);
            assert!(cost(length) <= credit && cost(length + 1) > credit, "{credit}");
        }
    }

    #[test]
    fn all_have_their_turn_where_there_is_room_for_one() {
        let mut all: BTreeMap<u32, u32> = [(3, 0), (5, 0), (900, 0)].into();
        let mut turn = 0;
        for _ in 0..6 {
            let mut room = true;
            retain_in_turn(&mut all, turn, |number, carried| {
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
    fn each_is_asked_once_whoever_begins() {
        for first in [0, 2, 3, 9] {
            let mut all: BTreeMap<u32, ()> = [(1, ()), (2, ()), (3, ())].into();
            let mut asked = Vec::new();
            retain_in_turn(&mut all, first, |number, ()| {
                asked.push(number);
                number != 2
            });
            asked.sort_unstable();
            assert_eq!((asked.as_slice(), all.len()), (&[1, 2, 3][..], 2), "from {first}");
        }
    }
}
