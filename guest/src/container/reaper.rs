//! `--init`: agent code stays PID 1 of the container. It forwards signals to the program, reaps
//! orphaned processes, and exits with the program's status.

use crate::power::log_to_console;
use crate::syscalls;
use rustix::fd::OwnedFd;
use rustix::process::{WaitOptions, getpid, setpgid, wait};
use rustix::termios::tcsetpgrp;

const SIGCHLD: i32 = 17;

/// The name of the init process under Docker Engine.
const NAME: &str = "/sbin/docker-init";

/// Sets this process's command line to Docker's init name, followed by the program's arguments. The
/// forked child gets its own name when it executes the program.
pub fn set_process_name(program: &[String]) {
    let words = [NAME, "--"].into_iter().chain(program.iter().map(String::as_str));
    let line: String = words.flat_map(|word| [word, "\0"]).collect();
    // The command line's string is leaked, because the kernel refers to its memory for the lifetime
    // of the process.
    if let Err(error) = syscalls::set_command_line(String::leak(line).as_bytes()) {
        log_to_console(&format!("set the name of the container's init process: {error}"));
    }
}

/// Forks. Returns `reports` in the child, which then executes the program. The parent becomes init
/// and never returns. With `terminal`, the child's process group becomes the foreground group and
/// receives keyboard signals.
pub fn run(terminal: bool, reports: OwnedFd) -> std::io::Result<OwnedFd> {
    let signals = syscalls::block_signals()?;
    let program = syscalls::fork()?;
    if program == 0 {
        setpgid(None, None)?;
        if terminal {
            tcsetpgrp(rustix::stdio::stdin(), getpid())?;
        }
        return Ok(reports);
    }
    // Close the parent's copy of the status socket, so that the socket closes when the child calls
    // exec.
    drop(reports);
    loop {
        match syscalls::next_signal(&signals) {
            Ok(SIGCHLD) => {
                if let Some(code) = reap(program) {
                    syscalls::exit_now(code);
                }
            }
            // Forward the signal to the container's program. An error is ignored: the program may
            // already have exited, and SIGCHLD then follows.
            Ok(signal) => drop(u8::try_from(signal).map(|signal| syscalls::kill(program, signal))),
            Err(_) => {}
        }
    }
}

/// Reaps all exited children. Returns the program's exit code if it has exited, using the shell
/// convention of 128 + signal.
fn reap(program: u32) -> Option<i32> {
    let mut code = None;
    while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG) {
        if i64::from(pid.as_raw_nonzero().get()) == i64::from(program) {
            code = status
                .exit_status()
                .or_else(|| status.terminating_signal().map(|signal| 128 + signal));
        }
    }
    code
}
