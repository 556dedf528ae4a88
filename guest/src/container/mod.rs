//! Starts the container's processes. The main process gets new namespaces, and execs join them. The
//! agent tracks each process by its pid and a few descriptors.
//!
//! ```text
//!  agent ── fork into namespaces ──► child: PID 1 of the container
//!                                     [`mounts`] its root, /proc, /dev …, and its [`volumes`]
//!        ◄── Terminal(master) ──────  [`terminal`] if it has one
//!        ◄── Failed | Ready ────────  user, capabilities, working directory, program
//!        ◄── End ───────────────────  exec
//! ```
//!
//! An exec only enters the existing namespaces ([`exec_child`]).
//!
//! The child reports over a socket, so a child that hangs on the image's files never blocks the
//! agent.

pub mod child_report;
mod client_records;
mod copies;
mod docker_socket;
mod exec_child;
pub mod file_server;
mod init;
mod lines;
mod mounts;
mod nfs;
mod populate;
mod reaper;
pub mod secrets;
mod terminal;
mod volumes;

use crate::error::{AgentError, ErrorContext as _};
use crate::source::{End, MAIN, Poller, ProcessNumber, Source, Token};
use crate::{clock, operation, syscalls};
use berth_model::container::guest_operation::GuestOperation;
use berth_model::guest::{GuestSpec, ProcessSpec, StartFailure, Stdio};
use berth_model::stream::OutputStream;
use child_report::ChildReport;
use lines::LineBuffer;
use rustix::fd::OwnedFd;
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};
use rustix::pipe::{PipeFlags, fcntl_setpipe_size, pipe_with};
use rustix::process::{Pid, PidfdFlags, Signal, kill_process, kill_process_group, pidfd_open};
use std::fs::File;
use std::os::unix::net::UnixListener;

/// Capacity of an exec's stdin and stdout pipes. Larger pipes mean fewer context switches between
/// the agent and the process.
pub const PIPE: usize = 256 << 10;

/// The descriptors that the child receives in addition to the spec.
pub struct ChildFds {
    pub reports: OwnedFd,
    /// The child's stdin, stdout and stderr. `None` if the process uses a terminal, which the child
    /// allocates itself.
    pub stdio: Option<[OwnedFd; 3]>,
}

/// An open file on a volume's NFS mount. It keeps the mount alive after the container has exited.
pub struct NfsMount {
    pub volume: String,
    pub file: OwnedFd,
}

pub struct Process {
    /// The PID in the agent's PID namespace.
    pub pid: u32,
    number: ProcessNumber,
    reports: Option<Source>,
    /// The PID in the container's namespace. Set once the child has reported that it is about to
    /// exec.
    ready: Option<u32>,
    /// The process's stdout. If the process has a terminal, this is the terminal's master side and
    /// carries all output.
    pub stdout: Option<Source>,
    pub stderr: Option<Source>,
    /// The agent's end of the process's stdin. `None` if stdin is closed, or if the child has not
    /// yet sent its terminal's master to the agent.
    pub stdin: Option<Source>,
    /// The main process's writable NFS mounts.
    pub nfs_mounts: Vec<NfsMount>,
    /// Source paths of the files uploaded to the endpoint (pushed files) that the main process
    /// mounts as read-only copies.
    copies: Vec<String>,
    docker_socket: Option<UnixListener>,
    terminal: bool,
    lines: LineBuffer,
    /// Whether the process was configured to accept stdin from the node.
    wants_stdin: bool,
}

/// The result of starting a process.
pub enum StartResult {
    Ready,
    Failed(StartFailure),
}

impl Process {
    /// Starts the container's main process.
    pub fn start(spec: &GuestSpec, poller: &Poller) -> Result<Process, AgentError> {
        let docker_socket = docker_socket::listen(spec)?;
        let (agent_fds, child_fds) = connect(spec.process.stdio)?;
        let pid = syscalls::fork_into_namespaces().during(|| "fork the container's process")?;
        if pid == 0 {
            init::run(spec, child_fds);
        }
        drop(child_fds);
        let copies = copies::of(spec).map(|copy| copy.source).collect();
        Ok(Process {
            copies,
            docker_socket,
            ..Process::new(pid, MAIN, spec.process.stdio, agent_fds, poller)?
        })
    }

    /// Starts an exec process in this process's namespaces.
    pub fn start_exec(
        &self,
        number: u32,
        process: &ProcessSpec,
        poller: &Poller,
    ) -> Result<Process, AgentError> {
        self.fork_exec_child(number, process.stdio, poller, |main, child_fds| {
            exec_child::run(process, main, child_fds)
        })
    }

    /// Starts a child that performs `operation` on this process's container. The child runs the
    /// agent's own code and executes no program.
    pub fn start_operation(
        &self,
        number: u32,
        operation: GuestOperation,
        poller: &Poller,
    ) -> Result<Process, AgentError> {
        let stdio = Stdio::Pipes { stdin: true };
        self.fork_exec_child(number, stdio, poller, |main, child_fds| {
            operation::run(operation, main, &self.copies, self.docker_socket.as_ref(), child_fds)
        })
    }

    fn fork_exec_child(
        &self,
        number: u32,
        stdio: Stdio,
        poller: &Poller,
        child: impl FnOnce(&OwnedFd, ChildFds),
    ) -> Result<Process, AgentError> {
        let main = i32::try_from(self.pid).ok().and_then(Pid::from_raw);
        let main = main.ok_or_else(|| AgentError::new("the container has no process"))?;
        let main = pidfd_open(main, PidfdFlags::empty()).during(|| "find the container")?;
        let (agent_fds, child_fds) = connect(stdio)?;
        for pipe in agent_fds.stdio[..2].iter().flatten() {
            // Best effort: if enlarging the pipe fails, the smaller pipe works too.
            let _ = fcntl_setpipe_size(pipe, PIPE);
        }
        let pid = syscalls::fork_for_exec(&main).during(|| "fork into the container")?;
        if pid == 0 {
            child(&main, child_fds);
            syscalls::exit_now(1);
        }
        drop(child_fds);
        Process::new(pid, Some(number), stdio, agent_fds, poller)
    }

    fn new(
        pid: u32,
        number: ProcessNumber,
        stdio: Stdio,
        agent_fds: AgentFds,
        poller: &Poller,
    ) -> Result<Process, AgentError> {
        let register = |end, fd: Option<OwnedFd>| {
            fd.map(|fd| Source::register(poller, Token::Process(number, end), fd)).transpose()
        };
        let (terminal, wants_stdin) = match stdio {
            Stdio::Pipes { stdin } => (false, stdin),
            Stdio::Terminal { stdin, .. } => (true, stdin),
        };
        let [stdin, stdout, stderr] = agent_fds.stdio;
        Ok(Process {
            pid,
            number,
            reports: register(End::Status, Some(agent_fds.reports))?,
            ready: None,
            stdin: register(End::Stdin, stdin)?,
            stdout: register(End::Stdout, stdout)?,
            stderr: register(End::Stderr, stderr)?,
            nfs_mounts: Vec::new(),
            copies: Vec::new(),
            docker_socket: None,
            terminal,
            lines: LineBuffer::default(),
            wants_stdin,
        })
    }

    /// Handles the setup reports that the forked child has sent. Returns whether the process
    /// started or failed, once that is known.
    pub fn poll_start(&mut self, poller: &Poller) -> Result<Option<StartResult>, AgentError> {
        while let Some(reports) = &mut self.reports {
            let Some(report) = child_report::receive(reports)? else { return Ok(None) };
            match report {
                ChildReport::Terminal(master) => {
                    set_nonblocking(&master)?;
                    if self.wants_stdin {
                        let second = rustix::io::fcntl_dupfd_cloexec(&master, 3)
                            .during(|| "duplicate the terminal")?;
                        self.stdin = Some(self.register(poller, End::Stdin, second)?);
                    }
                    self.stdout = Some(self.register(poller, End::Stdout, master)?);
                }
                ChildReport::NfsMount(mount) => self.nfs_mounts.push(mount),
                ChildReport::Ready => {
                    let is_main = self.number == MAIN;
                    self.ready = Some(if is_main { 1 } else { namespace_pid(self.pid) });
                }
                ChildReport::Failed(failure) => {
                    self.reports = None;
                    return Ok(Some(StartResult::Failed(failure)));
                }
                // As in Docker, a process counts as started only once its program has been
                // executed.
                ChildReport::End if self.ready.is_some() => {
                    self.reports = None;
                    return Ok(Some(StartResult::Ready));
                }
                ChildReport::End => {
                    self.reports = None;
                    let text = "the container's process died during setup".to_string();
                    return Ok(Some(StartResult::Failed(StartFailure { code: 128, text })));
                }
            }
        }
        Ok(None)
    }

    fn register(&self, poller: &Poller, end: End, fd: OwnedFd) -> Result<Source, AgentError> {
        Source::register(poller, Token::Process(self.number, end), fd)
    }

    pub fn woken(&mut self, end: End) {
        let source = match end {
            End::Status => &mut self.reports,
            End::Stdout => &mut self.stdout,
            End::Stderr => &mut self.stderr,
            End::Stdin => &mut self.stdin,
        };
        if let Some(source) = source {
            source.woken();
        }
    }

    /// Returns the PID in the container's namespace, or 0 if the process exited before the PID
    /// could be read.
    pub fn pid_inside(&self) -> u32 {
        self.ready.unwrap_or(0)
    }

    /// Whether the process has a terminal. Closing stdin has no effect on a terminal.
    pub fn has_terminal(&self) -> bool {
        self.terminal
    }

    /// Whether the process's stdin is open, or will be once the child has sent its terminal's
    /// master to the agent.
    pub fn takes_stdin(&self) -> bool {
        self.stdin.is_some() || (self.wants_stdin && self.terminal && self.reports.is_some())
    }

    /// Returns the source of an output stream, which is `None` after EOF.
    pub fn output(&mut self, stream: OutputStream) -> &mut Option<Source> {
        match stream {
            OutputStream::Stdout => &mut self.stdout,
            OutputStream::Stderr => &mut self.stderr,
        }
    }

    /// Reads output like [`Source::read`]. Terminal output is returned in whole lines, unless the
    /// rest of a line is slow to arrive.
    pub fn read_output(
        &mut self,
        stream: OutputStream,
        buffer: &mut [u8],
    ) -> Result<Option<usize>, Errno> {
        let source = match stream {
            OutputStream::Stdout => &mut self.stdout,
            OutputStream::Stderr => &mut self.stderr,
        };
        let Some(source) = source else { return Ok(None) };
        if self.terminal {
            return self.lines.read(clock::uptime_ns(), buffer, |part| source.read(part));
        }
        if buffer.is_empty() { Ok(None) } else { source.read(buffer) }
    }

    /// Returns the time at which a buffered partial line must be flushed, even without new output.
    pub fn deadline(&self) -> Option<u64> {
        self.lines.deadline()
    }

    pub fn resize(&self, rows: u16, columns: u16) {
        if let (true, Some(master)) = (self.terminal, &self.stdout) {
            terminal::resize(master, rows, columns);
        }
    }

    pub fn kill(&self, signal: u8) -> Result<(), AgentError> {
        syscalls::kill(self.pid, signal).during(|| format!("send signal {signal}"))
    }

    /// Kills the process and its whole process group.
    pub fn kill_with_group(&self) -> Result<(), AgentError> {
        let pid = i32::try_from(self.pid).ok().and_then(Pid::from_raw);
        let pid = pid.ok_or_else(|| AgentError::new("there is no process to kill"))?;
        // Kill the process directly first: just after the fork it has no process group of its own.
        for killed in [kill_process(pid, Signal::KILL), kill_process_group(pid, Signal::KILL)] {
            match killed {
                Ok(()) | Err(Errno::SRCH) => {}
                Err(error) => return Err(error).during(|| "kill a process group"),
            }
        }
        Ok(())
    }

    /// Whether neither stdout nor stderr is currently marked as having data to read.
    pub fn nothing_to_read(&self) -> bool {
        [&self.stdout, &self.stderr].into_iter().flatten().all(|source| !source.readable)
    }

    /// Whether all output streams have reached EOF.
    pub fn output_ended(&self) -> bool {
        self.stdout.is_none() && self.stderr.is_none()
    }
}

#[cfg(test)]
impl Process {
    /// Wraps a child that runs outside any container, for tests.
    pub fn outside(child: &std::process::Child, number: u32, poller: &Poller) -> Process {
        let stdio = Stdio::Pipes { stdin: false };
        let (ours, _given) = connect(stdio).unwrap();
        Process::new(child.id(), Some(number), stdio, ours, poller).unwrap()
    }
}

fn namespace_pid(pid: u32) -> u32 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let numbers = status.lines().find_map(|line| line.strip_prefix("NSpid:"));
    let inside = numbers.and_then(|numbers| numbers.split_whitespace().next_back());
    inside.and_then(|number| number.parse().ok()).unwrap_or(0)
}

/// The agent's ends of the descriptors that connect it to a process.
struct AgentFds {
    reports: OwnedFd,
    stdio: [Option<OwnedFd>; 3],
}

/// Creates the descriptors that connect the agent to a process. Returns the agent's ends and the
/// child's ends.
fn connect(stdio: Stdio) -> Result<(AgentFds, ChildFds), AgentError> {
    let flags = SocketFlags::CLOEXEC;
    let (reports, child_reports) =
        socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)
            .during(|| "create a socket to the container's process")?;
    set_nonblocking(&reports)?;
    let (ours, childs) = match stdio {
        Stdio::Terminal { .. } => ([None, None, None], None),
        Stdio::Pipes { stdin } => {
            let (ours, childs) = pipes(stdin)?;
            (ours, Some(childs))
        }
    };
    Ok((AgentFds { reports, stdio: ours }, ChildFds { reports: child_reports, stdio: childs }))
}

/// Creates the three stdio pipes. Returns the agent's non-blocking ends and the child's ends.
fn pipes(stdin: bool) -> Result<([Option<OwnedFd>; 3], [OwnedFd; 3]), AgentError> {
    let make = || pipe_with(PipeFlags::CLOEXEC).during(|| "create a pipe");
    let (stdout, childs_stdout) = make()?;
    let (stderr, childs_stderr) = make()?;
    set_nonblocking(&stdout)?;
    set_nonblocking(&stderr)?;
    let (stdin, childs_stdin) = if stdin {
        let (childs_stdin, stdin) = make()?;
        set_nonblocking(&stdin)?;
        (Some(stdin), childs_stdin)
    } else {
        let null = File::open("/dev/null").during(|| "open /dev/null")?;
        (None, null.into())
    };
    Ok(([stdin, Some(stdout), Some(stderr)], [childs_stdin, childs_stdout, childs_stderr]))
}

fn set_nonblocking(fd: &OwnedFd) -> Result<(), AgentError> {
    rustix::io::ioctl_fionbio(fd, true).during(|| "make a descriptor non-blocking")
}
